"""Lists columns with awkward values for `comity export`, each as SQL literals and as the equivalent Arrow array."""

from __future__ import annotations

import math
import uuid
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa

from fidelity.tables import COLUMNS

INFINITE_DAY = 2**31 - 1
INFINITE_MOMENT = 2**63 - 1
"""The numbers that DuckDB reads as an infinite date and an infinite timestamp."""
ROWS = 30
"""Enough rows for each value of the longest column, followed by a null."""


@dataclass(frozen=True)
class Column:
    """A test column for Parquet files, or for the databases that support its type.

    Attributes:
        values: Maps the text of each SQL literal to its value in `arrow_type`.
    """

    arrow_type: pa.DataType
    values: dict[str, Any]
    duckdb: str = ""
    postgresql: str = ""
    in_parquet: bool = True

    def list_literals(self) -> list[str | None]:
        return _repeat(list(self.values))

    def build_array(self) -> pa.Array:
        values = _repeat(list(self.values.values()))
        if isinstance(self.arrow_type, pa.BaseExtensionType):
            return self.arrow_type.wrap_array(pa.array(values, self.arrow_type.storage_type))
        return pa.array(values, self.arrow_type)


def _repeat(values: list[Any]) -> list[Any]:
    return ([*values, None] * ROWS)[:ROWS]


def _parse(convert: Any, *texts: str) -> dict[str, Any]:
    return {text: convert(text) for text in texts}


def _count_units_since_epoch(unit: str, text: str) -> int:
    """Return the number of units from 1970 to an ISO date or time, in which the year 0 is 1 BC."""
    return int(np.datetime64(text, unit).astype("int64"))


def _build_portable_column(
    arrow_type: pa.DataType, values: dict[str, Any], sql_type: str, **options: Any
) -> Column:
    return Column(arrow_type, values, sql_type, sql_type, **options)


def _as_text(*texts: str, **sql_types: str) -> Column:
    return Column(pa.string(), _parse(str, *texts), in_parquet=False, **sql_types)


_NUMBERS = {
    "bigint": _build_portable_column(
        pa.int64(), _parse(int, "9007199254740993", str(2**63 - 1), str(-(2**63)), "0"), "bigint"
    ),
    "unsigned": Column(pa.uint64(), _parse(int, str(2**64 - 1), "0"), "ubigint"),
    "exact": _build_portable_column(
        pa.decimal128(38, 18),
        _parse(Decimal, "12345678901234567890.123456789012345678", "-0.000000000000000001", "0"),
        "decimal(38, 18)",
    ),
    "summed": Column(
        pa.decimal128(38, 18),
        _parse(Decimal, "12345678901234567890.5", "0.000000000001"),
        postgresql="numeric",
    ),
    "wide": Column(pa.decimal256(60, 5), _parse(Decimal, "1234567890" * 5 + ".00001")),
    "huge": Column(pa.decimal128(38, 0), _parse(Decimal, "12345678901234567890123456789", "-1"), "hugeint"),
    "longest": _as_text(str(2**127 - 1), "1", duckdb="hugeint", postgresql="numeric"),
    "numeric_nan": _as_text("NaN", "1.50", "Infinity", postgresql="numeric"),
    "double": _build_portable_column(
        pa.float64(),
        _parse(float, "0.30000000000000004", "1e-300", "5e-324", "1.7976931348623157e308", "1", "-0.0"),
        "double precision",
    ),
    "special": _build_portable_column(
        pa.float64(), _parse(float, "NaN", "Infinity", "-Infinity"), "double precision"
    ),
    "single": _build_portable_column(pa.float32(), _parse(float, "0.1", "16777216", "NaN"), "real"),
    "truth": _build_portable_column(pa.bool_(), {"true": True, "false": False}, "boolean"),
}
_TIMES = {
    "day": _build_portable_column(
        pa.date32(),
        _parse(lambda text: _count_units_since_epoch("D", text), "0001-01-01", "1582-10-04", "9999-12-31"),
        "date",
    ),
    "late_day": _build_portable_column(
        pa.date32(), {"12345-06-07": _count_units_since_epoch("D", "12345-06-07")}, "date"
    ),
    "latest_day": _build_portable_column(
        pa.date32(), {"123456-06-07": _count_units_since_epoch("D", "123456-06-07")}, "date"
    ),
    "bc_day": _build_portable_column(
        pa.date32(), {"0044-03-15 (BC)": _count_units_since_epoch("D", "-0043-03-15")}, "date"
    ),
    "infinite_day": _build_portable_column(
        pa.date32(), {"infinity": INFINITE_DAY, "-infinity": -INFINITE_DAY}, "date"
    ),
    "moment": _build_portable_column(
        pa.timestamp("us"),
        _parse(
            lambda text: _count_units_since_epoch("us", text),
            "2024-03-31 02:30:00",
            "1969-12-31 23:59:59.999999",
            "0001-01-01 00:00:00",
            "9999-12-31 23:59:59.999999",
        ),
        "timestamp",
    ),
    "late_moment": _build_portable_column(
        pa.timestamp("us"),
        {"123456-06-07 01:02:03": _count_units_since_epoch("us", "123456-06-07T01:02:03")},
        "timestamp",
    ),
    "bc_moment": _build_portable_column(
        pa.timestamp("us"),
        {"0044-03-15 (BC) 12:00:00": _count_units_since_epoch("us", "-0043-03-15T12")},
        "timestamp",
    ),
    "infinite_moment": _build_portable_column(
        pa.timestamp("us"), {"infinity": INFINITE_MOMENT, "-infinity": -INFINITE_MOMENT}, "timestamp"
    ),
    "nanos": Column(
        pa.timestamp("ns"),
        _parse(
            lambda text: _count_units_since_epoch("ns", text),
            "2023-11-14 22:13:20.123456789",
            "1969-12-31 23:59:59.999999999",
        ),
        "timestamp_ns",
    ),
    "zoned": _build_portable_column(
        pa.timestamp("us", "Europe/Oslo"),
        {
            "2024-10-27 02:30:00+02": _count_units_since_epoch("us", "2024-10-27T00:30"),
            "2024-10-27 02:30:00.000001+01": _count_units_since_epoch("us", "2024-10-27T01:30:00.000001"),
        },
        "timestamptz",
    ),
    # In 1880, the offset from UTC included seconds.
    "old_zoned": _build_portable_column(
        pa.timestamp("us", "America/New_York"),
        {
            "1880-01-01 00:00:00+00": _count_units_since_epoch("us", "1880-01-01"),
            "2100-07-01 00:00:00+00": _count_units_since_epoch("us", "2100-07-01"),
        },
        "timestamptz",
    ),
    "last_zoned": _build_portable_column(
        pa.timestamp("us", "Europe/Oslo"),
        {"9999-12-31 23:59:59+00": _count_units_since_epoch("us", "9999-12-31T23:59:59")},
        "timestamptz",
    ),
    "infinite_zoned": _build_portable_column(
        pa.timestamp("us", "Europe/Oslo"),
        {"infinity": INFINITE_MOMENT, "-infinity": -INFINITE_MOMENT},
        "timestamptz",
    ),
    "clock": _build_portable_column(
        pa.time64("us"), {"00:00:00": 0, "23:59:59.999999": 86_399_999_999}, "time"
    ),
    "nano_clock": Column(pa.time64("ns"), {"00:00:01.000000001": 1_000_000_001}),
    "midnight": Column(pa.time64("us"), {"24:00:00": 86_400_000_000}, "time", in_parquet=False),
    "midnight_text": _as_text("24:00:00", postgresql="time"),
    "zoned_clock": _as_text("12:00:00+05:30", duckdb="timetz", postgresql="timetz"),
    "duration": Column(pa.duration("ns"), {"a": 93_600_000_000_001, "b": -1}),
    "hours": _build_portable_column(
        pa.month_day_nano_interval(),
        {"26:00:00.000001": (0, 0, 93_600_000_001_000), "-00:00:01": (0, 0, -(10**9)), "3 days": (0, 3, 0)},
        "interval",
        in_parquet=False,
    ),
    "months": _build_portable_column(
        pa.month_day_nano_interval(), {"1 year 2 months 3 days": (14, 3, 0)}, "interval", in_parquet=False
    ),
}
_TEXTS = {
    "words": _build_portable_column(
        pa.string(), _parse(str, *COLUMNS["words"][1], "a\rb", '"', "\ufeffmark"), "text"
    ),
    "blank": _build_portable_column(pa.string(), {"": ""}, "text"),
    "digits": _build_portable_column(pa.string(), _parse(str, *COLUMNS["digits"][1], "1,5"), "text"),
    "nothing": _build_portable_column(pa.int32(), {}, "integer"),
    "padded": Column(pa.string(), {"a": "a  "}, postgresql="char(3)", in_parquet=False),
    "key": _build_portable_column(
        pa.uuid(), _parse(lambda text: uuid.UUID(text).bytes, "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"), "uuid"
    ),
    "mood": Column(
        pa.dictionary(pa.int8(), pa.string()),
        _parse(str, "low", "", "it's high"),
        "enum('unused', 'low', '', 'it''s high')",
        "{s}.mood",
    ),
    "raw": Column(pa.binary(), {"": b"", "abc": b"abc", "\\x00\\xff": b"\x00\xff"}, "blob"),
    "bytes": Column(pa.binary(), {"": b"", "\\x00ff27": b"\x00\xff'"}, postgresql="bytea", in_parquet=False),
    "bits": _as_text("0101", duckdb="bit", postgresql="bit(4)"),
    "span": _as_text("[1,5)", "empty", postgresql="int4range"),
}
_NESTED = {
    "document": _build_portable_column(pa.json_(), _parse(str, *COLUMNS["document"][1], '""'), "json"),
    "numbers": Column(
        pa.list_(pa.int64()), {"[]": [], "[9007199254740993, null]": [2**53 + 1, None]}, "bigint[]"
    ),
    "grid": Column(
        pa.list_(pa.list_(pa.int64())),
        {"{{9007199254740993,null},{3,4}}": [[2**53 + 1, None], [3, 4]]},
        postgresql="bigint[][]",
    ),
    "tags": Column(
        pa.list_(pa.string()), {'{"",null,"NULL","a,b"}': ["", None, "NULL", "a,b"]}, postgresql="text[]"
    ),
    "vector": Column(
        pa.list_(pa.float64()),
        {"[0.30000000000000004, nan, null]": [0.1 + 0.2, math.nan, None]},
        "double[]",
    ),
    "stamps": Column(pa.list_(pa.timestamp("ns")), {"a": [1700000000123456789, None]}),
    "days": Column(pa.list_(pa.date32()), {"[infinity]": [INFINITE_DAY]}, "date[]"),
    "record": Column(
        pa.struct([("n", pa.int64()), ("text", pa.string())]),
        {
            "{'n': 9007199254740993, 'text': ''}": {"n": 2**53 + 1, "text": ""},
            "{'n': null, 'text': null}": {},
        },
        "struct(n bigint, text text)",
    ),
}
AWKWARD_COLUMNS = _NUMBERS | _TIMES | _TEXTS | _NESTED
POSTGRESQL_ENUM = "create type {s}.mood as enum ('unused', 'low', '', 'it''s high')"

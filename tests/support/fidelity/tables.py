"""Generates tables with awkward but ordinary values, and applies each kind of restriction to them without Comity."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from random import Random
from typing import Any

import pyarrow as pa

LEVELS = ["low", "medium", "high", "it's critical"]
RANKS = [30, 10, 20]
CATEGORIES = {"level": LEVELS, "levels": LEVELS, "rank": RANKS, "color": ["blue", "green", "red"]}
_LEVEL = pa.dictionary(pa.int8(), pa.string(), ordered=True)
_TEXTS = ["", " ", "NA", "null", "None", "nan", "007", "1e5", "true", 'say "hi"', "it's", "a,b;c\td", "a\nb"]
_TEXTS += ["a\r\nb", "back\\slash", "\\N", " padded ", "Größe", "e\u0301", "日本語", "🙂", "=1+1", "100%"]


def _parse_times(*texts: str) -> list[datetime]:
    return list(map(datetime.fromisoformat, texts))


COLUMNS: dict[str, tuple[pa.DataType, list[Any]]] = {
    "account": (pa.int64(), [2**53 + 1, 1234567890123456789, 1234567890123456788, 2**63 - 1, -(2**63) + 1]),
    "small": (pa.int16(), [0, -1, 32767]),
    "unsigned": (pa.uint64(), [0, 2**64 - 1, 2**63 + 1]),
    "amount": (
        pa.decimal128(38, 18),
        [Decimal("12345678901234567890.123456789012345678"), Decimal("-1E-18")],
    ),
    "price": (pa.decimal128(9, 2), [Decimal("0.10"), Decimal("1.00"), Decimal("-9999999.99")]),
    "ratio": (pa.float64(), [0.1 + 0.2, 1 / 3, 1e-300, 1.7976931348623157e308, 1.0, 1e22]),
    "special": (pa.float64(), [float("nan"), float("inf"), float("-inf"), -0.0, 0.0]),
    "single": (pa.float32(), [0.1, 16777216.0, -1.5]),
    "truth": (pa.bool_(), [True, False]),
    "words": (pa.string(), _TEXTS),
    "digits": (pa.string(), ["007", "0", "01067", "1.50", "1234567890123456789012"]),
    "document": (pa.string(), ['{"b": 1.10,  "a": [1, null]}', '{"n": 12345678901234567890}', "[]", "null"]),
    "raw": (pa.binary(), [b"", b"\x00\xff", b"abc"]),
    "day": (pa.date32(), [date(1, 1, 1), date(1582, 10, 4), date(2024, 2, 29), date(9999, 12, 31)]),
    "moment": (
        pa.timestamp("us"),
        _parse_times("2024-03-31 02:30", "1969-12-31 23:59:59.999999"),
    ),
    "distant": (pa.timestamp("us"), _parse_times("1600-01-01", "9999-12-31 23:59:59.999999")),
    "seconds": (pa.timestamp("s"), [0, 1700000001]),
    "nanos": (pa.timestamp("ns"), [1700000000123456789, -1]),
    "zoned": (
        pa.timestamp("us", "America/New_York"),
        [datetime(2024, 11, 3, 5, 30, tzinfo=UTC), datetime(2024, 11, 3, 6, 30, 0, 1, tzinfo=UTC)],
    ),
    "clock": (pa.time64("us"), [time(0), time(23, 59, 59, 999999)]),
    "wait": (pa.duration("us"), [timedelta(hours=26, microseconds=1), timedelta(seconds=-1)]),
    "level": (_LEVEL, LEVELS),
    "rank": (pa.dictionary(pa.int8(), pa.int64(), ordered=True), RANKS),
    "color": (pa.dictionary(pa.int8(), pa.string()), CATEGORIES["color"]),
    "levels": (pa.list_(_LEVEL), [[], ["high"], ["medium", "low"], ["it's critical", None]]),
    "numbers": (pa.list_(pa.int64()), [[], [2**53 + 1, None], [1, 2]]),
    "vector": (pa.list_(pa.float64()), [[0.1 + 0.2], [1 / 3, 2 / 3]]),
    "record": (
        pa.struct([("n", pa.int64()), ("text", pa.string())]),
        [{"n": 2**53 + 1, "text": ""}, {"n": None, "text": None}],
    ),
}
"""The columns under test, each with its type and its possible values besides null."""

WITHHELD = "secretzq"
LISTED = ["p1", "p4"]
CONTROLS = {
    "id": pa.int64(),
    "secret": pa.string(),
    "person": pa.string(),
    "refused": pa.string(),
    "ward": pa.string(),
    "visits": pa.int64(),
}
"""The columns that restrictions refer to. `id` numbers the rows."""
SHAPES = ("full", "full", "full", "sparse", "only_nulls", "empty")


def _build_array(name: str, values: list[Any]) -> pa.Array:
    data_type = COLUMNS[name][0]
    if name not in CATEGORIES:
        return pa.array(values, data_type)
    if pa.types.is_list(data_type):
        lists = pa.array(values, pa.list_(pa.string()))
        items = _build_array("level", lists.values.to_pylist())
        return pa.ListArray.from_arrays(lists.offsets, items, mask=lists.is_null())
    categories = CATEGORIES[name]
    indices = pa.array([None if value is None else categories.index(value) for value in values], pa.int8())
    return pa.DictionaryArray.from_arrays(indices, pa.array(categories), ordered=data_type.ordered)


def generate_table(rng: Random, shape: str, first_id: int) -> pa.Table:
    """Generate a table that has every column. A `sparse` table has so few rows that it leaves categories unused."""
    rows = {"empty": 0, "sparse": 3}.get(shape, 12)
    columns = {
        "id": range(first_id, first_id + rows),
        "secret": [f"{WITHHELD}_{chr(97 + row)}" for row in range(rows)],
        "person": [f"p{rng.randrange(6)}" for _ in range(rows)],
        "refused": [rng.choice(["no", "no", "no", "yes"]) for _ in range(rows)],
        "ward": [rng.choice(["east"] * 4 + ["west", f"ward_{row}"]) for row in range(rows)],
        "visits": [rng.randrange(1, 20) for _ in range(rows)],
    }
    arrays = {name: pa.array(values, CONTROLS[name]) for name, values in columns.items()}
    for name, (_, pool) in COLUMNS.items():
        choices = [None] if shape == "only_nulls" else [*pool, *[None] * rng.randrange(2)]
        arrays[name] = _build_array(name, rng.choices(choices, k=rows))
    return pa.table(arrays)


@dataclass(frozen=True)
class Restriction:
    """A policy entry, and what it does to a table.

    Attributes:
        keeps_row: Decides whether a row is allowed, given the row and the number of rows in each ward.
    """

    entry: str = "internal"
    dropped: Sequence[str] = ()
    replaced: Sequence[str] = ()
    keeps_row: Callable[[dict[str, Any], Counter[str]], bool] | None = None

    def list_allowed_rows(self, table: pa.Table) -> list[int]:
        """Return the positions of the rows that the restriction allows."""
        rows = table.select(list(CONTROLS)).to_pylist()
        wards = Counter(row["ward"] for row in rows)
        return [
            index for index, row in enumerate(rows) if self.keeps_row is None or self.keeps_row(row, wards)
        ]


_ALLOWLIST = [name for name in (*CONTROLS, *COLUMNS) if name != "secret"]
RESTRICTIONS = {
    "none": Restriction(),
    "drop": Restriction('internal\ndrop = ["secret"]', dropped=["secret"]),
    "keep": Restriction(f"outgoing\nkeep = {_ALLOWLIST}\nplain = {_ALLOWLIST}", dropped=["secret"]),
    "mask": Restriction('internal\nmask = { secret = "hidden" }', replaced=["secret"]),
    "pseudonymize": Restriction('internal\npseudonymize = ["secret"]', replaced=["secret"]),
    "generalize": Restriction("internal\ngeneralize = { secret = { first = 2 } }", replaced=["secret"]),
    "without_listed": Restriction(
        'internal\nwithout_listed = { person = "people" }',
        keeps_row=lambda row, _: row["person"] not in LISTED,
    ),
    "only_listed": Restriction(
        'internal\nonly_listed = { person = "people" }', keeps_row=lambda row, _: row["person"] in LISTED
    ),
    "without_flagged": Restriction(
        'internal\nwithout_flagged = ["refused"]', keeps_row=lambda row, _: row["refused"] == "no"
    ),
    "min_group": Restriction(
        'internal\nmin_group = { by = ["ward"], size = 2 }',
        keeps_row=lambda row, wards: wards[row["ward"]] > 1,
    ),
    "min_count": Restriction(
        "internal\nmin_count = { visits = 5 }", keeps_row=lambda row, _: row["visits"] > 4
    ),
}

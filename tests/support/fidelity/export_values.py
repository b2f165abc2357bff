"""Reads an exported file without Comity, and compares the meaning of each value with the source's."""

from __future__ import annotations

import gzip
import re
import uuid
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq

from fidelity.export_columns import INFINITE_DAY, INFINITE_MOMENT

_NANOSECONDS = {"s": 10**9, "ms": 10**6, "us": 1000, "ns": 1}
_DAY = 86_400 * 10**9
_MOMENT = re.compile(r"([+-]?\d{4,}-\d\d-\d\d)(?:[ T]([\d:.]+))?(?:Z|([+-])([\d:]+))?")


@dataclass(frozen=True)
class Layout:
    """A file's layout. `settings` has the `--layout` values that a reader needn't know."""

    separator: str = ","
    encoding: str = "utf-8"
    null: str = ""
    settings: tuple[str, ...] = ()

    def list_options(self, names: list[str]) -> list[str]:
        """Return options that also reverse the columns, and rename them to uppercase."""
        settings = [f"{key}={getattr(self, key)}" for key in ("separator", "encoding", "null")]
        options = [f"--layout={setting}" for setting in (*settings, *self.settings)]
        return options + [f"--column={name}={name.upper()}" for name in reversed(names)]


LAYOUTS = {
    "psv.gz": Layout("|", "utf-16", "<none>", ("quoting=all", "line_ending=crlf")),
    # This separator also occurs in negative numbers and in dates.
    "txt": Layout("-", settings=("quoting=minimal",)),
}
"""The custom layout for each suffix."""


def read_delivered_file(path: Path) -> pa.Table:
    """Read a file as a recipient would. A CSV file has strings, and only an unquoted cell can be null."""
    if path.suffix == ".parquet":
        return pq.ParquetFile(path).read()
    data = path.read_bytes()
    layout = LAYOUTS.get(path.name.partition(".")[2], Layout())
    text = (gzip.decompress(data) if path.suffix == ".gz" else data).decode(layout.encoding)
    separator = re.escape(layout.separator)
    cell = re.compile(rf'(?:"((?:[^"]|"")*)"|([^"{separator}\r\n]*))({separator}|\r?\n)')
    rows: list[list[str | None]] = [[]]
    position = 0
    while position < len(text):
        match = cell.match(text, position)
        assert match, f"{path.name} is malformed at {text[position : position + 40]!r}"
        quoted, plain, end = match.groups()
        null = "NA" if len(rows) > 1 and len(rows[0]) == 1 else layout.null
        rows[-1].append(None if plain == null else plain or (quoted or "").replace('""', '"'))
        if end != layout.separator:
            rows.append([])
        position = match.end()
    names, *cells = rows[:-1]
    assert all(len(row) == len(names) for row in cells), f"{path.name} has ragged rows"
    columns = {name: pa.array([row[index] for row in cells], pa.string()) for index, name in enumerate(names)}
    if layout != Layout():
        assert all(map(str.isupper, names))
        columns = {name.lower(): columns[name] for name in reversed(names)}
    return pa.table(columns)


def find_changed_value(
    actual_column: pa.ChunkedArray, expected_column: pa.ChunkedArray, *, is_csv: bool
) -> str:
    """Describe the first value or type that differs, or return an empty string."""
    if len(actual_column) != len(expected_column):
        return f"has {len(actual_column)} rows instead of {len(expected_column)}"
    expected = _list_meanings(expected_column.combine_chunks())
    delivered_values = actual_column.to_pylist() if is_csv else _list_meanings(actual_column.combine_chunks())
    for value, other in zip(delivered_values, expected, strict=True):
        try:
            meaning = _parse_cell(value, expected_column.type) if is_csv and value is not None else value
        except (ValueError, ArithmeticError, KeyError):
            return f"has the unreadable {value!r} instead of {other!r}"
        # Unlike `==`, the representation distinguishes `-0.0` from `0.0`, and finds NaN equal to itself.
        if repr(meaning) != repr(other):
            return f"has {value!r} instead of {other!r}"
    if not is_csv and _describe_type(actual_column.type) != _describe_type(expected_column.type):
        return f"has type {actual_column.type} instead of {expected_column.type}"
    return ""


def _describe_type(data_type: pa.DataType) -> str:
    """Describe a type without the details that a database doesn't store, or that concern only the layout."""
    if pa.types.is_dictionary(data_type):
        return f"categories of {_describe_type(data_type.value_type)}"
    if pa.types.is_list(data_type) or pa.types.is_large_list(data_type):
        return f"list of {_describe_type(data_type.value_type)}"
    if pa.types.is_timestamp(data_type):
        # Parquet has no unit of seconds.
        return f"timestamp in {data_type.unit.replace('ms', 's')}, with zone: {bool(data_type.tz)}"
    # psycopg 2 returns a UUID as a string.
    return "string" if data_type == pa.uuid() else str(data_type).replace("large_", "")


def _list_meanings(array: pa.Array) -> list[Any]:
    """Convert an array to Python values. Times become nanoseconds, because Python's own types are too narrow."""
    data_type = array.type
    if pa.types.is_dictionary(data_type):
        return _list_meanings(array.dictionary_decode())
    if pa.types.is_list(data_type) or pa.types.is_large_list(data_type):
        return [_list_meanings(element.values) if element.is_valid else None for element in array]
    if pa.types.is_temporal(data_type) and not pa.types.is_interval(data_type):
        array = array.view(pa.int32() if data_type.bit_width == 32 else pa.int64())
    return [None if value is None else _get_meaning(value, data_type) for value in array.to_pylist()]


def _get_meaning(value: Any, data_type: pa.DataType) -> Any:
    if pa.types.is_interval(data_type):
        nanoseconds = value.days * _DAY + value.nanoseconds
        return (value.months, nanoseconds) if value.months else nanoseconds
    if pa.types.is_temporal(data_type):
        is_date = pa.types.is_date32(data_type)
        if abs(value) == (INFINITE_DAY if is_date else INFINITE_MOMENT):
            return "infinity" if value > 0 else "-infinity"
        return value * (_DAY if is_date else _NANOSECONDS[data_type.unit])
    if isinstance(value, Decimal):
        return value.as_integer_ratio()
    return str(value) if isinstance(value, uuid.UUID) else value


def _parse_cell(text: str, data_type: pa.DataType) -> Any:
    """Return the meaning of a CSV cell for a recipient who knows the column's type."""
    if pa.types.is_dictionary(data_type):
        return _parse_cell(text, data_type.value_type)
    if pa.types.is_date(data_type) or pa.types.is_timestamp(data_type):
        return text if text.endswith("infinity") else _parse_moment(text)
    parsers = (
        (pa.types.is_boolean, lambda text: {"true": True, "false": False}[text.lower()]),
        (pa.types.is_integer, int),
        (pa.types.is_float32, lambda text: float(np.float32(text))),
        (pa.types.is_floating, float),
        (pa.types.is_decimal, lambda text: Decimal(text).as_integer_ratio()),
        (pa.types.is_time, _parse_clock),
        (pa.types.is_temporal, lambda text: pd.Timedelta(text).value),
    )
    return next((parse for matches, parse in parsers if matches(data_type)), str)(text)


def _parse_moment(text: str) -> int:
    if (match := _MOMENT.fullmatch(text)) is None:
        raise ValueError(text)
    day, clock, sign, offset = match.groups("")
    local = int(np.datetime64(day, "D").astype("int64")) * _DAY + _parse_clock(clock or "0")
    shift = _parse_clock(":".join(re.findall(r"\d\d", offset)) or "0")
    return local + shift if sign == "-" else local - shift


def _parse_clock(text: str) -> int:
    parts = zip(text.split(":"), (3600, 60, 1), strict=False)
    return int(sum(Decimal(part) * seconds for part, seconds in parts) * 10**9)

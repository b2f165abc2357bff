"""Adapts a database table's exact Arrow types to the ones that Python code expects from that database.

`step.read` returns what the engine's own client would: for example, `pd.read_sql` returns floats for a `numeric` column
and objects for JSON. A column gets such a type only if each of its values survives the conversion.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Collection, Sequence
from decimal import Decimal
from functools import partial
from typing import Any, Final, cast

import numpy as np

from comity.steps.engines.engine_base import NUMBERS_AS_TEXT, ClientTypes
from comity.steps.tables.arrow import Table, convert_to_arrow, pa, pc, pd
from comity.steps.tables.data_frames import (
    ARROW,
    PANDAS,
    POLARS,
    POLARS_LAZY,
    RELATION,
    RequestedTableType,
    convert_to_kind,
)
from comity.steps.tables.formats import UnwritableError, build_unwritable_error
from comity.steps.tables.infinite_dates import replace_infinite_dates
from comity.steps.tables.leaves import list_leaf_types, map_leaves
from comity.steps.tables.local_time import convert_to_local_time
from comity.steps.tables.pandas_types import ARROW_ERRORS, convert_to_pandas

_DOUBLE_DIGITS: Final = 15
"""Every decimal number with this many digits survives a round trip through a double."""
_DAY_NANOSECONDS: Final = 86_400 * 10**9


def convert_engine_tables(
    tables: Sequence[Table], requested: RequestedTableType, client_types: ClientTypes
) -> object:
    """Combine the exact tables of one or more partitions, and convert the result to the requested kind.

    Raises:
        `UnwritableError`: if a requested column is missing, or the requested kind can't represent its values.
    """
    selection = RequestedTableType(ARROW, by_partition=False, columns=requested.columns)
    numbers_as_text = _list_numbers_as_text(tables)
    parts = [_cast_to_text(convert_to_arrow(part), numbers_as_text) for part in tables]
    table: Table = (
        selection.convert_table(parts[0]) if len(parts) == 1 else selection.combine_partitions(parts)
    )
    if client_types == "driver" and requested.kind != RELATION:
        table = _map_table_leaves(table, _convert_to_driver_type)
    if requested.kind in (POLARS, POLARS_LAZY):
        for position, name in enumerate(table.column_names):
            column = _map_column_leaves(table.column(position), partial(_convert_to_polars_type, name))
            table = table.set_column(position, name, column)
    if requested.kind != PANDAS:
        return convert_to_kind(table, requested.kind or ARROW)
    columns: dict[str, Any] = {}
    for name in table.column_names:
        try:
            if name in numbers_as_text:
                columns[name] = _parse_numbers(table.column(name))
            else:
                columns[name] = _convert_to_series(table.column(name), client_types)
        except ARROW_ERRORS:
            raise _build_unsupported_column_error("pandas", name) from None
    return pd.DataFrame(columns, index=pd.RangeIndex(len(table)), copy=False)


def _build_unsupported_column_error(library: str, name: str) -> UnwritableError:
    message = (
        f"{library} cannot represent the values in column {name!r}. Read the table as a pyarrow.Table, or omit"
        " that column with `columns`."
    )
    return build_unwritable_error("column_not_writable", message, column=name)


def _list_numbers_as_text(tables: Sequence[Table]) -> set[str]:
    """Return the columns of numbers that had to be read as text in any of the partitions."""
    names: set[str] = set()
    for table in tables:
        names.update(field.name for field in table.schema if field.metadata == NUMBERS_AS_TEXT)
    return names


def _cast_to_text(table: Table, names: Collection[str]) -> Table:
    for position, name in enumerate(table.column_names):
        if name in names:
            table = table.set_column(position, name, table.column(position).cast(pa.string()))
    return table


def _parse_numbers(texts: Any) -> Any:
    """Convert numbers from text to a pandas column: floats if they all keep their digits, or else `Decimal` objects."""
    numbers = [text and Decimal(text) for text in texts.to_pylist()]
    if all(number.is_nan() or Decimal(repr(float(number))) == number for number in filter(None, numbers)):
        return pd.Series(numbers, dtype="float64")
    return pd.Series(numbers, dtype=object)


def _convert_to_polars_type(name: str, array: Any) -> Any:
    """Convert UUIDs to strings, because Polars would take them for bytes. Reject intervals, which it can't import."""
    if pa.types.is_interval(array.type):
        raise _build_unsupported_column_error("Polars", name)
    if array.type == pa.uuid():
        return pa.array([value and str(value) for value in array.to_pylist()], pa.string())
    return array


def _map_table_leaves(table: Table, convert: Callable[[Any], Any]) -> Table:
    for position, name in enumerate(table.column_names):
        table = table.set_column(position, name, _map_column_leaves(table.column(position), convert))
    return table


def _map_column_leaves(column: Any, convert: Callable[[Any], Any]) -> Any:
    """Convert a column's scalar values. Its chunks are combined first, because the values decide the new type."""
    if not any(map(_may_need_conversion, list_leaf_types(column.type))):
        return column
    return map_leaves(pa.chunked_array([column.combine_chunks()]), lambda leaf, _: convert(leaf))


def _may_need_conversion(kind: Any) -> bool:
    return bool(pa.types.is_primitive(kind) or pa.types.is_dictionary(kind) or kind == pa.uuid())


def _convert_to_driver_type(array: Any) -> Any:
    """Convert values as a DB-API driver does: enums to strings, intervals to durations, and infinity to a date."""
    if pa.types.is_dictionary(array.type):
        return array.dictionary_decode()
    if pa.types.is_interval(array.type):
        intervals = array.to_pylist()
        if any(interval and interval.months for interval in intervals):
            return array
        microseconds = [
            interval and (interval.days * _DAY_NANOSECONDS + interval.nanoseconds) // 1000
            for interval in intervals
        ]
        return pa.array(microseconds, pa.duration("us"))
    return replace_infinite_dates(array)


def _convert_to_series(column: Any, client_types: ClientTypes) -> Any:
    if client_types == "arrow":
        column = _map_column_leaves(column, replace_infinite_dates)
    elif column.null_count == len(column) and client_types == "driver":
        return pd.Series([None] * len(column), dtype=object)
    elif pa.json_() in list_leaf_types(column.type):
        return pd.Series(list(map(_load_documents, column.to_pylist())), dtype=object)
    else:
        column = _narrow_to_numpy_type(column, client_types)
    return convert_to_pandas(pa.table({"values": column}))["values"]


def _load_documents(value: Any) -> object:
    """Parse a JSON string, or the JSON strings in nested lists."""
    if isinstance(value, str):
        return json.loads(value)
    return None if value is None else list(map(_load_documents, value))


def _narrow_to_numpy_type(column: Any, client_types: ClientTypes) -> Any:
    """Convert a column to the type that the engine's client gives it in pandas, unless that would change a value."""
    if client_types == "driver":
        column = _map_column_leaves(column, _widen_numbers)
    kind = column.type
    # Arrow's casts fail instead of rounding an integer or overflowing a time.
    with contextlib.suppress(pa.ArrowInvalid):
        if pa.types.is_integer(kind) and column.null_count:
            return column.cast(pa.float64())
        if pa.types.is_timestamp(kind):
            if kind.tz and client_types == "spark":
                return _remove_time_zone(column).cast(pa.timestamp("ns"))
            return column.cast(pa.timestamp("ns", kind.tz))
        if pa.types.is_duration(kind):
            return column.cast(pa.duration("ns"))
    if pa.types.is_decimal(kind) and client_types == "driver":
        doubles = column.cast(pa.string()).cast(pa.float64())
        return doubles if _is_exact_as_doubles(column, doubles) else column
    return column


def _widen_numbers(array: Any) -> Any:
    """Convert integers and floats to 64 bits, as a driver does. A float keeps its decimal digits, so 0.1 stays 0.1."""
    if pa.types.is_float32(array.type):
        return array.cast(pa.string()).cast(pa.float64())
    return array.cast(pa.int64()) if pa.types.is_signed_integer(array.type) else array


def _remove_time_zone(column: Any) -> Any:
    """Remove the time zone from timestamps. Raise `ArrowInvalid` if one is in the hour that repeats in autumn."""
    local = convert_to_local_time(column)
    pc.assume_timezone(local, column.type.tz, ambiguous="raise")
    return local


def _is_exact_as_doubles(decimals: Any, doubles: Any) -> bool:
    """Check whether each decimal has the same digits as the shortest representation of its double."""
    largest = cast("float", np.nanmax(np.abs(doubles.to_numpy())))
    if largest < 10.0 ** (_DOUBLE_DIGITS - decimals.type.scale):
        return True
    pairs = zip(decimals.drop_null().to_pylist(), doubles.drop_null().to_pylist(), strict=True)
    return all(exact == Decimal(repr(double)) for exact, double in pairs)

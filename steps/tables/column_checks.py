"""Checks column types against declarations, counts rows outside a partition, and splits tables by partition.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import importlib
import importlib.util
import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, TypeAlias

import numpy as np

from comity.libraries.phrases import format_count
from comity.steps.tables.arrow import Table, convert_to_arrow, pa, pc, pd, redact_errors
from comity.steps.tables.data_frames import convert_to_kind, get_default_table_kind
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.pandas_types import STRING_TYPES, decode_dictionary

TimeWindow: TypeAlias = tuple[datetime, datetime]
"""A time range that includes its start and excludes its end."""

_INTEGER_PATTERN: Final = re.compile(r"-?(0|[1-9][0-9]*)")
_TYPE_PARAMETERS_PATTERN: Final = re.compile(r"\s*[\[(<].*", re.DOTALL)

_ARROW_TYPE_FAMILIES: Final = {
    word: family
    for family, words in {
        "whole": "int8 int16 int32 int64 uint8 uint16 uint32 uint64",
        "float": "halffloat float double",
        "decimal": "decimal32 decimal64 decimal128 decimal256",
        "truth": "bool",
        "text": "string",
        "bytes": "binary fixed_size_binary",
        "date": "date32 date64",
        "moment": "timestamp",
        "clock": "time32 time64",
        "span": "duration",
        "list": "list large_list fixed_size_list",
        "record": "struct map",
    }.items()
    for word in words.split()
}
"""Maps each Arrow type name to its type family, such as integer or text."""
_DECLARED_TYPE_FAMILIES: Final = {
    word: allowed_families
    for allowed_families, words in (
        ({"whole"}, "int integer bigint smallint tinyint hugeint long short byte"),
        ({"whole"}, "uint uinteger ubigint usmallint utinyint uhugeint"),
        ({"whole"}, "int8 int16 int32 int64 uint8 uint16 uint32 uint64 i8 i16 i32 i64 u8 u16 u32 u64"),
        ({"float"}, "float halffloat double real float4 float8 float16 float32 float64 f32 f64"),
        ({"whole", "float", "decimal"}, "decimal decimal32 decimal64 decimal128 decimal256 numeric number"),
        ({"truth"}, "bool boolean"),
        ({"text"}, "str string text varchar char utf8 large_string large_utf8"),
        ({"bytes"}, "binary bytes blob bytea varbinary large_binary"),
        # pandas stores a date as a timestamp at midnight.
        ({"date", "moment"}, "date date32 date64 datetime datetime64 timestamp timestamptz"),
        ({"clock"}, "time time32 time64"),
        ({"span"}, "duration timedelta timedelta64 interval"),
        ({"list"}, "list large_list"),
    )
    for word in words.split()
}
"""Maps type names from Arrow, pandas, Polars, Python, and SQL to the type families that satisfy a declaration of that
type.
"""


def get_column_type_names(schema: Any) -> dict[str, str]:
    """Return a mapping from column names to Arrow type names, using the value type for dictionary columns."""
    return {str(field.name): str(_to_logical_type(field.type)) for field in schema}


def matches_declared_type(actual: str, expected: str) -> bool:
    """Check whether the Arrow type name `actual` is in the same type family as the declared type `expected`.

    For example, `BIGINT`, `Int64`, and `integer` are all integers. A column with no values matches every type, and an
    unrecognized declared type matches every column.
    """
    allowed_families = _DECLARED_TYPE_FAMILIES.get(_strip_type_parameters(expected))
    family = _ARROW_TYPE_FAMILIES.get(_strip_type_parameters(actual))
    return allowed_families is None or family is None or family in allowed_families


def cast_null_columns_to_string(table: Table, declared: Mapping[str, str]) -> Table:
    """Give the string type to the untyped columns of an empty Arrow table that was converted from pandas.

    pandas stores strings as objects, so Arrow assigns its null type when there are no values to infer a type from.
    `declared` maps column names to the types that the asset declares. A column that is declared as anything but a
    string is left unchanged.
    """
    for position, field in enumerate(table.schema):
        if pa.types.is_null(field.type) and matches_declared_type(
            "string", declared.get(field.name, "string")
        ):
            table = table.set_column(position, field.name, pa.array([], pa.string()))
    return table


def _strip_type_parameters(name: str) -> str:
    """Return a lowercase type name without parameters, such as `decimal` for `DECIMAL(10, 2)`."""
    return _TYPE_PARAMETERS_PATTERN.sub("", name).strip().lower()


def _to_logical_type(data_type: Any) -> Any:
    """Return an Arrow type without its storage variant, by unwrapping dictionaries and large string or binary types."""
    if pa.types.is_dictionary(data_type):
        return _to_logical_type(data_type.value_type)
    if pa.types.is_large_string(data_type):
        return pa.string()
    return pa.binary() if pa.types.is_large_binary(data_type) else data_type


@redact_errors
def count_rows_outside_partition(
    table: Table, column: str, expected: str | TimeWindow, *, typed: bool = True
) -> int:
    """Count the rows that don't belong to a partition, based on their value in `column`.

    `expected` is the partition's key or time window. Null values count as outside the partition. Naive timestamps are
    interpreted in the window's time zone. When daylight saving time ends, one hour occurs twice. A naive timestamp in
    that hour is inside the window if either occurrence is.

    Args:
        typed: false if the values are strings in the format that pandas writes to CSV. The string `7.0` then matches
            the key `7`, and `True` matches `true`.

    Raises:
        `UnwritableError`: if a time window is expected but the column doesn't contain times.
    """
    if column not in table.column_names or not table.num_rows:
        return 0
    inside = _build_partition_mask(table.column(column), expected, typed=typed)
    return int(table.num_rows - (pc.sum(inside).as_py() or 0))


@redact_errors
def split_into_partitions(
    value: Any, partition_conditions: Mapping[str, Mapping[str, str | TimeWindow]]
) -> dict[str, object]:
    """Split a table into one table per partition, each of the same kind (such as pandas or Arrow) as the input.

    Args:
        partition_conditions: for each partition, the key or time window that each column must match.

    Raises:
        `UnwritableError`: if a partition column is missing, or a row belongs to none of the partitions.
    """
    table = value if isinstance(value, pd.DataFrame) else convert_to_arrow(value)
    columns = sorted({column for conditions in partition_conditions.values() for column in conditions})
    is_frame = isinstance(table, pd.DataFrame)
    if set(columns).issubset(table.columns if is_frame else table.column_names):
        partition_columns = (
            convert_to_arrow(table[columns].reset_index(drop=True)) if is_frame else table.select(columns)
        )
    else:
        partition_columns = _evaluate_sql_expressions(convert_to_arrow(value), columns)
    if partition_columns is None:
        raise build_unwritable_error(
            "partitions_not_mapped",
            f"Cannot split the table into its {len(partition_conditions)} partitions,"
            " because `partition_expr` refers to"
            f" {', '.join(map(repr, columns))}, which is missing from the table. Include the partition"
            " columns, or return a dict that maps each partition key to a table.",
        )
    unassigned = pa.array([True] * partition_columns.num_rows, pa.bool_())
    tables: dict[str, object] = {}
    for partition, expected in partition_conditions.items():
        # Each row goes to the first matching partition, so a local time in a repeated hour goes to the earlier hour.
        rows = unassigned
        for column, condition in expected.items():
            rows = pc.and_(
                rows, _build_partition_mask(partition_columns.column(column), condition, typed=True)
            )
        unassigned = pc.and_not(unassigned, rows)
        if is_frame:
            tables[partition] = table[rows.to_numpy(zero_copy_only=False)]
        else:
            tables[partition] = convert_to_kind(table.filter(rows), get_default_table_kind(value))
    if outside := pc.sum(unassigned).as_py():
        message = (
            f"Found {format_count(outside, 'row')} outside this run's partitions, based on the values of"
            f" {', '.join(map(repr, columns))}."
        )
        raise build_unwritable_error("staged_rows_of_another_partition", message, rows=outside)
    return tables


def _evaluate_sql_expressions(table: Table, expressions: Sequence[str]) -> Table | None:
    """Evaluate SQL expressions against a table with DuckDB, or return `None` if DuckDB is missing or fails.

    Dagster's database IO managers accept such expressions as a `partition_expr`.
    """
    if importlib.util.find_spec("duckdb") is None:
        return None
    duckdb: Any = importlib.import_module("duckdb")
    with duckdb.connect() as connection:
        connection.register("returned", table)
        select_list = ", ".join(f"{sql} AS c{position}" for position, sql in enumerate(expressions))
        try:
            values = connection.sql(f"SELECT {select_list} FROM returned").to_arrow_table()  # noqa: S608  # the SQL comes from the project's own code
        except duckdb.Error:
            return None
    return values.rename_columns(list(expressions))


def _build_partition_mask(values: Any, expected: str | TimeWindow, *, typed: bool) -> Any:
    """Return a Boolean array that marks the values that equal the expected key or are in the expected time window."""
    if pa.types.is_null(values.type):
        return pa.array([False] * len(values), pa.bool_())
    values = decode_dictionary(values)
    inside = (
        _build_key_mask(values, expected, typed=typed)
        if isinstance(expected, str)
        else _build_window_mask(values, *expected)
    )
    return pc.fill_null(inside, fill_value=False).combine_chunks()


def _build_key_mask(values: Any, expected: str, *, typed: bool) -> Any:
    texts = [expected]
    if not typed:
        texts += [f"{expected}.0"] if _INTEGER_PATTERN.fullmatch(expected) else []
        texts += [expected.capitalize()] if expected in ("true", "false") else []
    return pc.is_in(values.cast(pa.string()), value_set=pa.array(texts))


def _build_window_mask(values: Any, start: datetime, end: datetime) -> Any:
    if values.type in STRING_TYPES:
        values = pa.chunked_array(
            [pa.Array.from_pandas(pd.to_datetime(values.to_pandas(), format="ISO8601"))]
        )
    zone = getattr(values.type, "tz", None)
    times = values.cast(pa.timestamp("us", tz=zone), safe=False)
    first = start.astimezone(UTC)
    last = end.astimezone(UTC)
    if zone is not None:
        return _build_range_mask(times, first, last)
    local_start = start.replace(tzinfo=None)
    inside = _build_range_mask(times, local_start, end.replace(tzinfo=None))
    if start.utcoffset() != end.utcoffset():
        # The UTC offset changes within this window. If the clock goes back, each local time in one hour denotes two
        # instants.
        near = pc.if_else(
            _build_range_mask(times, local_start, local_start + (last - first)), times, None
        ).to_pandas()
        for is_dst in (True, False):
            timestamps = near.dt.tz_localize(
                start.tzinfo, ambiguous=np.full(len(near), is_dst), nonexistent="NaT"
            )
            inside = pc.or_(inside, pa.array(timestamps.between(first, last, inclusive="left")))
    return inside


def _build_range_mask(times: Any, start: datetime, end: datetime) -> Any:
    after = pc.greater_equal(times, pa.scalar(start, times.type))
    return pc.fill_null(pc.and_(after, pc.less(times, pa.scalar(end, times.type))), fill_value=False)

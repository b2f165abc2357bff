"""Converts tables between libraries without Comity."""

from __future__ import annotations

from typing import Any

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa

from fidelity.tables import LEVELS

CLASSES = {
    "pandas": pd.DataFrame,
    "arrow": pa.Table,
    "polars": pl.DataFrame,
    "lazy": pl.LazyFrame,
    "relation": duckdb.DuckDBPyRelation,
    "batches": pa.RecordBatchReader,
}
"""The classes that a step can write and read."""
_NULLABLE = {
    pa.int16(): pd.Int16Dtype(),
    pa.int32(): pd.Int32Dtype(),
    pa.int64(): pd.Int64Dtype(),
    pa.uint64(): pd.UInt64Dtype(),
}
_LEVEL_TYPE = "ENUM({})".format(", ".join("'" + level.replace("'", "''") + "'" for level in LEVELS))


def convert_from_arrow(table: pa.Table, kind: str, connection: Any = None) -> Any:
    """Convert an Arrow table to one of `CLASSES`, as a careful user of that library would."""
    ordered = [
        field.name for field in table.schema if "level" in field.name and "dictionary" in str(field.type)
    ]
    if kind == "pandas":
        return table.to_pandas(types_mapper=_NULLABLE.get, integer_object_nulls=True)
    if kind in ("polars", "lazy"):
        enums = {"level": pl.Enum(LEVELS), "levels": pl.List(pl.Enum(LEVELS))}
        frame = pl.from_arrow(table).cast({name: enums[name] for name in ordered})
        return frame.lazy() if kind == "lazy" else frame
    if kind == "relation":
        enums = {"level": f"level::{_LEVEL_TYPE} as level", "levels": f"levels::{_LEVEL_TYPE}[] as levels"}
        columns = [enums[name] if name in ordered else f'"{name}"' for name in table.column_names]
        return (connection or duckdb.connect()).from_arrow(table).project(", ".join(columns))
    return table.to_reader(max_chunksize=2) if kind == "batches" else table


def convert_to_arrow(value: Any) -> pa.Table:
    if isinstance(value, pd.DataFrame):
        return pa.Table.from_pandas(value, preserve_index=False)
    if isinstance(value, pl.LazyFrame):
        value = value.collect()
    return value.to_arrow() if isinstance(value, pl.DataFrame) else pa.table(value)


def observe_table(value: Any) -> pa.Table:
    """Convert what a reader received to Arrow, with lowercase column names, because Snowflake's are uppercase."""
    table = convert_to_arrow(value)
    if isinstance(value, CLASSES["relation"]):
        table = table.cast(
            pa.schema([field.with_type(_adjust_duckdb_type(field.type)) for field in table.schema])
        )
    return table.rename_columns([name.lower() for name in table.column_names])


def _adjust_duckdb_type(data_type: pa.DataType) -> pa.DataType:
    """Mark an enum as ordered, and replace the machine's time zone, in which DuckDB returns times, with UTC."""
    if pa.types.is_list(data_type):
        return pa.list_(_adjust_duckdb_type(data_type.value_type))
    if pa.types.is_dictionary(data_type):
        return pa.dictionary(data_type.index_type, data_type.value_type, ordered=True)
    return pa.timestamp(data_type.unit, "UTC") if getattr(data_type, "tz", None) else data_type

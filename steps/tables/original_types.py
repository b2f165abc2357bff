"""Saves and restores the column types that the DuckDB store would lose: time zones, categories, and pandas dtypes.

The types are stored next to the table as a string, which encodes an empty table in Arrow's IPC format. They are not
covered by the table's digest, so a type is restored only if doing so changes none of the column's values.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import base64
import importlib
from collections.abc import Iterator
from typing import Any, Final

from comity.steps.tables.arrow import Table, normalize_fields, pa, pc, redact_errors
from comity.steps.tables.batches import BatchedTable
from comity.steps.tables.digest import cast_to_canonical_types
from comity.steps.tables.pandas_types import build_stored_metadata

ipc: Any = importlib.import_module("pyarrow.ipc")

CATEGORIES_MAX: Final = 10_000
"""The maximum number of categories to save for a column. A column with more is read back as plain values."""
SERIALIZED_CHARS_MAX: Final = 16 * 1_048_576
"""The maximum length of the serialized types to read."""


@redact_errors
def serialize_column_types(table: Table) -> str:
    """Serialize a table's column types to a string, along with the table class that the step returned."""
    columns = [_build_empty_column(column) for column in table.columns]
    fields = [pa.field(name, column.type) for name, column in zip(table.column_names, columns, strict=True)]
    schema = pa.schema(normalize_fields(pa.schema(fields)), metadata=build_stored_metadata(table.schema))
    sink = pa.BufferOutputStream()
    with ipc.new_stream(sink, schema) as writer:
        writer.write_batch(pa.record_batch(columns, schema=schema))
    return base64.b64encode(sink.getvalue().to_pybytes()).decode("ascii")


class ColumnTypeCollector:
    """A collector that records a large table's column types as the table's batches are processed.

    A categorical column's type includes its categories, so the type is complete only after the last batch.
    """

    def __init__(self, schema: Any) -> None:
        self._empty = schema.empty_table()
        self._dictionary_positions = [
            at for at, field in enumerate(schema) if pa.types.is_dictionary(field.type)
        ]

    @redact_errors
    def collect_categories(self, table: Table) -> Table:
        """Record the categories that appear in a batch, and return the batch unchanged."""
        for position in self._dictionary_positions:
            chunks = [*self._empty.column(position).chunks, *table.column(position).chunks]
            column = _build_empty_column(pa.chunked_array(chunks, table.column(position).type))
            self._empty = self._empty.set_column(position, table.field(position).name, column)
        self._dictionary_positions = [
            at for at in self._dictionary_positions if pa.types.is_dictionary(self._empty.column(at).type)
        ]
        return table

    def serialize(self) -> str:
        """Serialize the collected column types to a string, in the same format as `serialize_column_types`."""
        return serialize_column_types(self._empty)


class TypesChangedError(Exception):
    """A large table's values don't fit the original column types that were saved with the table."""


def restore_batch_types(schema: Any, tables: Iterator[Table], types: str) -> BatchedTable:
    """Restore the original column types of a large table that was read from the database in batches.

    If `types` can't be parsed, the table keeps the database's types. Iterating over the result raises
    `TypesChangedError` if a batch doesn't fit the saved types.
    """
    has_no_saved_types = _deserialize_column_types(types) is None
    template = (
        convert_timestamps_to_utc(schema.empty_table())
        if has_no_saved_types
        else restore_original_types(schema.empty_table(), types)
    )

    def iter_restored_batches() -> Iterator[Table]:
        for table in tables:
            batch = table if has_no_saved_types else restore_original_types(table, types)
            if not batch.schema.equals(template.schema):
                raise TypesChangedError
            yield batch

    return BatchedTable(template.schema, iter_restored_batches())


@redact_errors
def restore_original_types(table: Table, types: str) -> Table:
    """Restore the column types that a table had before it was stored in the database.

    `types` comes from `serialize_column_types`. If no types were saved, time zone-aware timestamps are returned in UTC.
    """
    template = _deserialize_column_types(types)
    table = convert_timestamps_to_utc(table)
    for position, name in enumerate(table.column_names):
        column = table.column(position)
        if template is not None and name in template.schema.names:
            column = _cast_if_lossless(column, template.column(name))
        elif column.type == pa.int32() and column.null_count == len(column):
            # The database stores an untyped column as int32.
            column = pa.chunked_array([pa.nulls(len(column))])
        table = table.set_column(position, name, column)
    return table if template is None else table.replace_schema_metadata(template.schema.metadata)


def convert_timestamps_to_utc(table: Table) -> Table:
    """Convert a table's time zone-aware timestamps to UTC. DuckDB returns them in the local machine's time zone."""
    for position, field in enumerate(table.schema):
        if pa.types.is_timestamp(field.type) and field.type.tz is not None:
            column = table.column(position).cast(pa.timestamp(field.type.unit, tz="UTC"))
            table = table.set_column(position, field.name, column)
    return table


def _build_empty_column(column: Any) -> Any:
    data_type = column.type
    if not pa.types.is_dictionary(data_type):
        return pa.array([], data_type)
    column = column.unify_dictionaries()
    categories = column.chunk(0).dictionary if column.num_chunks else pa.array([], data_type.value_type)
    if len(categories) > CATEGORIES_MAX:
        return pa.array([], data_type.value_type)
    return pa.DictionaryArray.from_arrays(
        pa.array([], data_type.index_type), categories, ordered=data_type.ordered
    )


def _deserialize_column_types(types: str) -> Any:
    """Parse serialized column types into an empty record batch, or return `None` if they are empty or invalid."""
    try:
        data = base64.b64decode(types[:SERIALIZED_CHARS_MAX], validate=True)
        return ipc.open_stream(data).read_next_batch() if data else None
    except (ValueError, OSError, StopIteration):
        # Someone has modified the saved types. Use the database's types instead, since the values are verified either
        # way.
        return None


def _cast_if_lossless(column: Any, empty: Any) -> Any:
    """Cast `column` to the type of `empty`, a zero-length array, unless that would change any value.

    If a value would change, `column` is returned as it is.
    """
    data_type = empty.type
    if column.type == data_type:
        return column
    try:
        if pa.types.is_null(data_type):
            retyped = pa.chunked_array([pa.nulls(len(column))])
        elif pa.types.is_dictionary(data_type):
            indices = pc.index_in(column, value_set=empty.dictionary.cast(column.type))
            chunks = indices.cast(data_type.index_type).combine_chunks()
            retyped = pa.chunked_array(
                [pa.DictionaryArray.from_arrays(chunks, empty.dictionary, ordered=data_type.ordered)]
            )
        else:
            retyped = column.cast(data_type)
        before, after = (
            cast_to_canonical_types(pa.table({"": cells})).column(0) for cells in (column, retyped)
        )
    except pa.ArrowException:
        return column
    return retyped if before.equals(after) else column

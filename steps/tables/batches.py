"""Processes large tables in batches of rows, so that only part of a table is in memory at a time.

A table is large if it has at least `LARGE_TABLE_BYTES` bytes. Smaller tables are processed whole, so most of Comity
never deals with batches.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, Final

import numpy as np

from comity.steps.tables.arrow import (
    Table,
    convert_to_arrow,
    is_batch_reader,
    is_lazy_frame,
    pa,
    pc,
    redact_errors,
    replace_view_types,
    validate_column_names,
)
from comity.steps.tables.duckdb_types import (
    is_duckdb_relation,
    quote_identifier,
    require_lossless_arrow_types,
    with_relation_type_markers,
)
from comity.steps.tables.pandas_types import STRING_TYPES

LARGE_TABLE_BYTES: Final = 64 * 1_048_576
"""The size at which a table is processed in batches. Processing a table whole takes several times its size in memory.
"""
BATCH_ROWS: Final = 65_536
"""The number of rows per batch that Comity requests, which is a few megabytes for a typical table."""
EVEN_BATCH_ROWS: Final = 16_384
"""The number of rows that are measured at a time. It doesn't depend on how a table's input is batched, so equal tables
are split identically.
"""
BATCH_BYTES: Final = 8 * 1_048_576
"""The size at which a batch of wide rows ends early, because formatting or searching it takes several copies."""
WIDE_GROUP_BYTES: Final = 16 * 1_048_576
"""The size at which a row group with wide rows ends, because Parquet's writer makes several copies of large values."""
_BITS_PER_BYTE: Final = 8
_REFERENCE_BYTES: Final = 8
_TEXT_TYPES: Final = (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())


@dataclass(frozen=True, slots=True)
class BatchedTable:
    """A large table, represented by its schema and a single-use iterator over batches of its rows."""

    schema: Any
    tables: Iterator[Table]

    def replace_schema_metadata(self, metadata: Any) -> BatchedTable:
        """Return this table with different schema metadata, like the `pyarrow.Table` method of the same name."""
        return replace(self, schema=self.schema.with_metadata(metadata))


@dataclass(frozen=True, slots=True)
class BatchSource:
    """A source from which a table can be read in batches.

    `read` accepts a list of column names, or `None` for all columns. Unless `is_rereadable` is true, it can be called
    only once.
    """

    read: Callable[[Sequence[str] | None], Iterator[Table]]
    is_rereadable: bool = True


def get_batch_source(value: object) -> BatchSource | None:
    """Return a `BatchSource` for a value, or `None` if the value is processed whole, as a pandas DataFrame is.

    Raises:
        `UnwritableError`: if converting a DuckDB relation to Arrow would change its values.
    """
    untyped: Any = value
    if isinstance(value, BatchedTable):
        return BatchSource(lambda _: untyped.tables, is_rereadable=False)
    if is_lazy_frame(value):
        # Older Polars releases can only collect a query all at once.
        return (
            _build_source(_iter_lazy_frame_batches, untyped) if hasattr(untyped, "collect_batches") else None
        )
    if is_duckdb_relation(value):
        require_lossless_arrow_types(value)
        return _build_source(_iter_relation_batches, untyped)
    if is_batch_reader(value):
        return replace(_build_source(_iter_reader_batches, untyped), is_rereadable=False)
    return _build_source(_iter_table_batches, untyped) if isinstance(value, pa.Table) else None


@redact_errors
def read_next_batch(batches: Iterator[Any]) -> Any:
    """Return the next batch, or `None` at the end. Errors are redacted so that they reveal no data values."""
    return next(batches, None)


def _build_source(read: Callable[[Any, Sequence[str] | None], Iterator[Table]], value: Any) -> BatchSource:
    def iter_with_redacted_errors(names: Sequence[str] | None) -> Iterator[Table]:
        tables = read(value, names)
        while (table := read_next_batch(tables)) is not None:
            yield table

    return BatchSource(iter_with_redacted_errors)


def _iter_lazy_frame_batches(query: Any, names: Sequence[str] | None) -> Iterator[Table]:
    polars: Any = importlib.import_module("polars")
    selected = query if names is None else query.select(names)
    frames = selected.collect_batches(chunk_size=BATCH_ROWS, maintain_order=True)
    try:
        first = next(frames, None)
    except polars.exceptions.PanicException:
        # Some Polars releases can't stream every query in batches.
        first = selected.collect()
        frames = iter(())
    if first is not None:
        for frame in chain([first], frames):
            yield convert_to_arrow(frame)


def _iter_relation_batches(relation: Any, names: Sequence[str] | None) -> Iterator[Table]:
    selected = relation if names is None else relation.project(", ".join(map(quote_identifier, names)))
    return (
        with_relation_type_markers(table, selected)
        for table in _iter_reader_batches(pa.RecordBatchReader.from_stream(selected), None)
    )


def _iter_reader_batches(reader: Any, names: Sequence[str] | None) -> Iterator[Table]:
    validate_column_names(list(reader.schema.names), for_record=False)
    if not reader.schema.names:
        return
    # Start with an empty batch, so that a table without rows still has its columns.
    for batch in chain([reader.schema.empty_table()], reader):
        table = batch if isinstance(batch, pa.Table) else pa.Table.from_batches([batch])
        yield replace_view_types(table if names is None else table.select(names))


def _iter_table_batches(table: Table, names: Sequence[str] | None) -> Iterator[Table]:
    table = convert_to_arrow(table if names is None else table.select(names))
    for start in range(0, max(1, table.num_rows), BATCH_ROWS):
        yield table.slice(start, BATCH_ROWS)


def read_first_batches(tables: Iterator[Table]) -> tuple[list[Table], Iterator[Table] | None]:
    """Read batches until they total `LARGE_TABLE_BYTES`, and return them with an iterator over the remaining batches.

    If the table ends before reaching that size, `None` is returned instead of the iterator.
    """
    first: list[Table] = []
    size = 0
    for table in tables:
        first.append(table)
        size += measure_table_bytes(table)
        if size >= LARGE_TABLE_BYTES:
            return first, tables
    return first, None


def resume_batches(first: list[Table], rest: Iterable[Table]) -> Iterator[Table]:
    """Yield the batches in `first` and then those in `rest`. `first` is emptied, so that its memory is released."""
    while first:
        yield first.pop(0)
    yield from rest


def to_batches(table: Table | BatchedTable) -> BatchedTable:
    return (
        table
        if isinstance(table, BatchedTable)
        else BatchedTable(table.schema, _iter_table_batches(table, None))
    )


def to_batches_if_large(table: Table | BatchedTable) -> BatchedTable | None:
    """Return a table as a `BatchedTable` if it is large, or `None` if it is small."""
    is_large = isinstance(table, BatchedTable) or measure_table_bytes(table) >= LARGE_TABLE_BYTES
    return to_batches(table) if is_large else None


def collect_table(table: Table | BatchedTable) -> Table:
    """Load a `BatchedTable` into memory as one Arrow table. An Arrow table is returned unchanged."""
    if not isinstance(table, BatchedTable):
        return table
    return pa.concat_tables(chain([table.schema.empty_table()], table.tables)).replace_schema_metadata(
        table.schema.metadata
    )


def convert_step_output(value: object) -> Table | BatchedTable:
    """Convert a value that a step returned to an Arrow table, or to a `BatchedTable` if it is large.

    This function raises the same errors as `convert_to_arrow`.
    """
    source = get_batch_source(value)
    if source is None:
        return convert_to_arrow(value)
    first, rest = read_first_batches(source.read(None))
    if rest is None:
        return pa.concat_tables(first) if first else convert_to_arrow(value)
    return BatchedTable(first[0].schema, resume_batches(first, rest))


@redact_errors
def measure_table_bytes(table: Table) -> int:
    """Return the size of a table's values in bytes, independent of their layout in memory."""
    return sum(_measure_column_bytes(column) for column in table.columns)


def _measure_column_bytes(column: Any) -> int:
    data_type = column.type
    if pa.types.is_dictionary(data_type):
        return len(column) * int(data_type.index_type.bit_width) // _BITS_PER_BYTE
    if data_type in (*STRING_TYPES, pa.binary(), pa.large_binary()):
        return len(column) * _REFERENCE_BYTES + int(pc.sum(pc.binary_length(column)).as_py() or 0)
    try:
        return len(column) * int(data_type.bit_width) // _BITS_PER_BYTE
    except ValueError:
        return int(column.nbytes)


def iter_row_groups(tables: Iterable[Table], rows_max: int, bytes_max: int) -> Iterator[Table]:
    """Regroup batches into tables that end once they reach `rows_max` rows or `bytes_max` bytes.

    Wide rows end a group at `WIDE_GROUP_BYTES`. Equal tables produce equal groups, regardless of how their input is
    batched.
    """
    group: list[Table] = []
    rows = size = 0
    for batch in iter_even_batches(tables):
        group.append(batch)
        rows += batch.num_rows
        batch_bytes = measure_table_bytes(batch)
        size += batch_bytes
        is_wide = batch_bytes >= BATCH_BYTES
        if rows >= rows_max or size >= bytes_max or (is_wide and size >= WIDE_GROUP_BYTES):
            yield pa.concat_tables(resume_batches(group, ()))
            rows = size = 0
    if group:
        yield pa.concat_tables(resume_batches(group, ()))


def iter_even_batches(tables: Iterable[Table], size: int = 0, *, is_exact: bool = False) -> Iterator[Table]:
    """Re-split batches so that one ends after every `size` rows, which defaults to `EVEN_BATCH_ROWS`.

    Unless `is_exact` is true, a batch also ends with the row at which its text reaches `BATCH_BYTES`. Equal tables are
    split identically, regardless of how their input is batched.
    """
    size = size or EVEN_BATCH_ROWS
    pending: list[Table] = []
    pending_bytes = 0
    rows = 0
    for table in tables:
        # The size of the table's text above each row, and above its end.
        offsets = np.zeros(table.num_rows + 1, np.int64)
        if not is_exact:
            offsets[1:] = np.cumsum(_sum_text_bytes(table.columns, table.num_rows))
        start = 0
        while start < table.num_rows:
            full_at = int(offsets.searchsorted(offsets[start] + BATCH_BYTES - pending_bytes))
            end = min(start + size - rows, full_at, table.num_rows)
            pending.append(table.slice(start, end - start))
            pending_bytes += int(offsets[end] - offsets[start])
            rows = (rows + end - start) % size
            start = end
            if not rows or pending_bytes >= BATCH_BYTES:
                yield pa.concat_tables(resume_batches(pending, ()))
                pending_bytes = 0
    if pending:
        yield pa.concat_tables(pending)


def _sum_text_bytes(columns: Iterable[Any], rows: int) -> Any:
    """Return a NumPy array with the size of the strings and binary values in each row, at any depth."""
    sizes = np.zeros(rows, np.int64)
    for column in columns:
        kind = column.type
        if isinstance(kind, pa.BaseExtensionType):
            sizes += _sum_text_bytes([column.cast(kind.storage_type)], rows)
        elif kind in _TEXT_TYPES:
            sizes += np.asarray(pc.binary_length(column).fill_null(0))
        elif pa.types.is_struct(kind):
            sizes += _sum_text_bytes(column.flatten(), rows)
        elif pa.types.is_list(kind) or pa.types.is_large_list(kind):
            items = pc.list_flatten(column)
            totals = np.concatenate([[0], np.cumsum(_sum_text_bytes([items], len(items)))])
            ends = np.cumsum(np.asarray(pc.list_value_length(column).fill_null(0)))
            sizes += np.diff(totals[ends], prepend=0)
    return sizes

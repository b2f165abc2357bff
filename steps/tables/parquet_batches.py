"""Reads and writes Parquet tables, streaming large tables in batches instead of loading them into memory.

A step can read such a table lazily, through Polars, DuckDB, or Arrow. Polars and DuckDB are imported only if a step
requests them.

Writing a table in batches produces the same file as writing it whole with `serialize_table`. The exception is a table
with very wide rows, which gets smaller row groups when it is streamed.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, BinaryIO, Final

from comity.steps.tables.arrow import (
    ROW_GROUP_ROWS,
    Table,
    build_file_schema,
    build_write_error,
    cast_to_schema,
    pa,
    pq,
    redact_errors,
    serialize_table,
    translate_parse_errors,
)
from comity.steps.tables.batches import (
    BATCH_ROWS,
    BatchedTable,
    collect_table,
    iter_row_groups,
    read_next_batch,
    resume_batches,
    to_batches_if_large,
)
from comity.steps.tables.category_order import cast_categories_to_enums
from comity.steps.tables.open_file import OpenFile
from comity.steps.tables.pandas_types import get_schema_metadata
from comity.steps.tables.parquet_reader import Int96ScanResult, ParquetReader
from comity.steps.tables.parquet_types import build_type_hint_metadata

ROW_GROUP_BYTES: Final = 96 * 1_048_576
"""The size at which a row group is ended early, because the whole group is in memory while it is written."""
COPY_ROWS: Final = 131_072
COPY_BYTES: Final = 32 * 1_048_576
"""The size at which a row group is ended early in a temporary copy that only this process reads."""


def write_large_parquet(table: BatchedTable, file: BinaryIO, group_rows: int = 0) -> None:
    """Stream a large table to a Parquet file, one row group at a time. A small `group_rows` saves memory.

    Raises:
        `UnwritableError`: if Parquet cannot represent a column.
        OSError: if writing to the file fails.
    """
    try:
        row_groups = iter_row_groups(table.tables, group_rows or ROW_GROUP_ROWS, ROW_GROUP_BYTES)
        # A table without rows still gets one row group.
        first = [next(row_groups, pa.Table.from_batches([], table.schema))]
        schema = build_file_schema(table.schema, first[0])
        with pq.ParquetWriter(file, schema, compression="zstd", version="2.6") as writer:
            for group in resume_batches(first, row_groups):
                columns = group.columns
                del group
                writer.write_table(_cast_and_release(columns, schema), row_group_size=ROW_GROUP_ROWS)
                pa.default_memory_pool().release_unused()
    except pa.ArrowException:
        raise build_write_error(pa.Table.from_batches([], table.schema), "parquet") from None


@redact_errors
def _cast_and_release(columns: list[Any], schema: Any) -> Table:
    """Apply `cast_to_schema` to one column at a time, and empty `columns`, so that no rows are in memory twice."""
    combined: list[Any] = []
    for column_field in schema:
        combined += cast_to_schema(pa.table([columns.pop(0)], names=[""]), pa.schema([column_field])).columns
        pa.default_memory_pool().release_unused()
    return pa.Table.from_arrays(combined, schema=schema)


def write_parquet_table(table: Table | BatchedTable, file: BinaryIO) -> None:
    """Write a table of any size to a Parquet file, in the same way as the file store.

    This function raises the same errors as `write_large_parquet`.
    """
    large = to_batches_if_large(table)
    if large is None:
        file.write(serialize_table(collect_table(table), "parquet"))
    else:
        write_large_parquet(large, file)


def write_scratch_parquet(table: BatchedTable, file: BinaryIO) -> None:
    """Write a large table to uncompressed Parquet as fast as possible, for use only by this process.

    Raises:
        OSError: if writing to the file fails.
    """
    groups = iter_row_groups(table.tables, COPY_ROWS, COPY_BYTES)
    first = next(groups, table.schema.empty_table())
    schema = table.schema.with_metadata(get_schema_metadata(table.schema) | build_type_hint_metadata(first))
    # Without a dictionary page, categories would be read back in the order in which they first appear.
    encoded = [column.name for column in schema if pa.types.is_dictionary(column.type)]
    with pq.ParquetWriter(file, schema, compression="none", use_dictionary=encoded) as writer:
        for group in chain([first], groups):
            writer.write_table(group)


@dataclass(frozen=True, slots=True)
class ParquetTable:
    """A lazily read table that is backed by an open Parquet file, or by the bytes of a small file."""

    file: OpenFile | bytes
    selected_columns: tuple[str, ...] | None = None
    """The table's columns, in order, or `None` for all columns in the file."""
    int96_cache: list[Int96ScanResult] = field(
        default_factory=list[Int96ScanResult], compare=False, repr=False
    )
    """The cached result of the first reader's scan of INT96 timestamps, which all later readers of the file reuse."""

    @property
    def schema(self) -> Any:
        schema = self.open_reader().schema
        if self.selected_columns is None:
            return schema
        return pa.schema([schema.field(name) for name in self.selected_columns], metadata=schema.metadata)

    @property
    def columns(self) -> list[str]:
        return [str(name) for name in self.schema.names]

    def __len__(self) -> int:
        return self.open_reader().rows

    def select(self, names: Sequence[str]) -> ParquetTable:
        return ParquetTable(self.file, tuple(names), self.int96_cache)

    def open_view(self) -> Any:
        """Return a new, independent binary stream that is positioned at the start of the Parquet file."""
        return pa.BufferReader(self.file) if isinstance(self.file, bytes) else self.file.open_view()

    def iter_column_batches(self, names: Sequence[str]) -> Iterator[Table]:
        """Return an iterator over batches of rows that contain only the columns in `names`."""
        return self.select(names).iter_batches()

    def iter_batches(self, batch_rows: int = 0) -> Iterator[Table]:
        """Yield the table's rows in batches. A small `batch_rows` saves memory.

        Raises:
            `UnwritableError`: if the file is not valid Parquet, or was modified.
        """
        batches = self.open_reader().iter_batches(batch_rows or BATCH_ROWS, self.selected_columns)
        while (batch := read_next_batch(batches)) is not None:
            yield self._reorder_columns(pa.Table.from_batches([batch]))

    @redact_errors
    def read_all(self) -> Table:
        """Read all rows into memory as an Arrow table."""
        return self._reorder_columns(self.open_reader().read(self.selected_columns))

    def _reorder_columns(self, table: Table) -> Table:
        """Put a table's columns in the selected order, because Arrow reads them in the file's order."""
        return table if self.selected_columns is None else table.select(list(self.selected_columns))

    def open_reader(self) -> ParquetReader:
        """Open a new `ParquetReader` for the whole file."""
        with translate_parse_errors("parquet"):
            reader = ParquetReader(self.open_view(), next(iter(self.int96_cache), None))
            self.int96_cache[:] = [reader.int96_scan]
            return reader


def to_batch_reader(table: ParquetTable, batch_rows: int = 0) -> Any:
    """Wrap a Parquet table in an Arrow `RecordBatchReader`."""
    return pa.RecordBatchReader.from_batches(
        table.schema, (batch for part in table.iter_batches(batch_rows) for batch in part.to_batches())
    )


def to_duckdb_relation(table: ParquetTable) -> Any:
    """Wrap a Parquet table in a DuckDB relation, which reads only the columns and rows that a query needs."""
    source = table.open_reader().to_arrow_dataset(table.schema)
    relation = importlib.import_module("duckdb").connect().from_arrow(source)
    return cast_categories_to_enums(relation, table.schema, table.iter_column_batches)


def to_lazy_frame(table: ParquetTable) -> Any:
    """Wrap a Parquet table in a Polars `LazyFrame` that reads only the columns that a query needs.

    Returns:
        The `LazyFrame`, or `None` if the table has dictionary columns or the installed Polars can't stream batches.
    """
    polars: Any = importlib.import_module("polars")
    column_types = list(table.schema.types)
    if any(map(pa.types.is_dictionary, column_types)) or not hasattr(polars.LazyFrame, "collect_batches"):
        # A column's categories are known only after all rows have been read.
        return None
    names = table.columns

    def read_frames(
        columns: Sequence[str] | None, predicate: Any, rows: int | None, _: int | None
    ) -> Iterator[Any]:
        # Polars requests no columns when it counts rows, but a frame without columns has no rows, so read at least one.
        selected = names if columns is None else list(columns)
        for part in table.select(selected or names[:1]).iter_batches():
            frame = polars.from_arrow(part)
            if rows is not None:
                frame = frame.head(rows)
                rows -= frame.height
            yield (frame if predicate is None else frame.filter(predicate)).select(selected or names[:1])
            if rows == 0:
                return

    plugins: Any = importlib.import_module("polars.io.plugins")
    schema = polars.from_arrow(table.schema.empty_table()).schema
    return plugins.register_io_source(read_frames, schema=schema)

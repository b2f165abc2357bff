"""Tables in Parquet files. Large ones are written and read in batches, and are never in memory as a whole.

A step can ask for a table whose rows are read on demand: of polars, DuckDB or Arrow. polars and DuckDB are imported
here only for such a step.

A table gets the same bytes as from `arrow.serialize_table`, unless its rows are so wide that a row group would be too
large.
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
    to_batches_if_large,
)
from comity.steps.tables.open_file import OpenFile
from comity.steps.tables.parquet_reader import Int96ScanResult, ParquetReader

ROW_GROUP_BYTES: Final = 128 * 1_048_576
"""Size at which a row group ends early. It is in memory while it is written."""
COPY_ROWS: Final = 131_072
COPY_BYTES: Final = 32 * 1_048_576
"""The same for a copy that only this process reads."""


def write_large_parquet(table: BatchedTable, file: BinaryIO) -> None:
    """Write a large table into a file.

    Raises:
        UnwritableError: the format cannot hold a column.
        OSError: the disk refuses.
    """
    cast_group = redact_errors(cast_to_schema)
    try:
        first = next(row_groups := iter_row_groups(table.tables, ROW_GROUP_ROWS, ROW_GROUP_BYTES), None)
        if first is None:
            # A table without rows has one group, too.
            first = pa.Table.from_batches([], table.schema)
        schema = build_file_schema(table.schema, first)
        with pq.ParquetWriter(file, schema, compression="zstd", version="2.6") as writer:
            for group in chain([first], row_groups):
                writer.write_table(cast_group(group, schema), row_group_size=ROW_GROUP_ROWS)
    except pa.ArrowException:
        raise build_write_error(pa.Table.from_batches([], table.schema), "parquet") from None


def write_parquet_table(table: Table | BatchedTable, file: BinaryIO) -> None:
    """Write a table of any size into a Parquet file, as the store of files does. Raises as `write_large_parquet`."""
    large = to_batches_if_large(table)
    if large is None:
        file.write(serialize_table(collect_table(table), "parquet"))
    else:
        write_large_parquet(large, file)


def write_scratch_parquet(table: BatchedTable, file: BinaryIO) -> None:
    """Write a large table as quickly as possible, for readers of this process. Raises: OSError."""
    with pq.ParquetWriter(file, table.schema, compression="none", use_dictionary=False) as writer:
        for group in iter_row_groups(table.tables, COPY_ROWS, COPY_BYTES):
            writer.write_table(group)


@dataclass(frozen=True, slots=True)
class ParquetTable:
    """A table in an open Parquet file, or in the bytes of a small one. Its rows are read on demand."""

    file: OpenFile | bytes
    selected_columns: tuple[str, ...] | None = None
    """The columns that the table has, in this order; None for all that are in the file."""
    int96_cache: list[Int96ScanResult] = field(
        default_factory=list[Int96ScanResult], compare=False, repr=False
    )
    """The result of the first reader's look at the times. It serves all later readers of the file."""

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
        """The file from its beginning, for one more reader."""
        return pa.BufferReader(self.file) if isinstance(self.file, bytes) else self.file.open_view()

    def iter_column_batches(self, names: Sequence[str]) -> Iterator[Table]:
        """The rows of some columns, in batches."""
        return self.select(names).iter_batches()

    def iter_batches(self) -> Iterator[Table]:
        """The rows in batches.

        Raises:
            UnwritableError: the file is no Parquet table, or was changed.
        """
        batches = self.open_reader().iter_batches(BATCH_ROWS, self.selected_columns)
        while (batch := read_next_batch(batches)) is not None:
            yield self._reorder_columns(pa.Table.from_batches([batch]))

    @redact_errors
    def read_all(self) -> Table:
        """All rows, in memory."""
        return self._reorder_columns(self.open_reader().read(self.selected_columns))

    def _reorder_columns(self, table: Table) -> Table:
        """The columns as they were chosen. Arrow reads them in the order of the file."""
        return table if self.selected_columns is None else table.select(list(self.selected_columns))

    def open_reader(self) -> ParquetReader:
        """One more reader of the whole file."""
        with translate_parse_errors("parquet"):
            reader = ParquetReader(self.open_view(), next(iter(self.int96_cache), None))
            self.int96_cache[:] = [reader.int96_scan]
            return reader


def to_batch_reader(table: ParquetTable) -> Any:
    """The table as a `RecordBatchReader` of Arrow."""
    return pa.RecordBatchReader.from_batches(
        table.schema, (batch for part in table.iter_batches() for batch in part.to_batches())
    )


def to_duckdb_relation(table: ParquetTable) -> Any:
    """The table as a relation of DuckDB, which reads the columns and rows that a query needs."""
    source = table.open_reader().to_arrow_dataset(table.schema)
    return importlib.import_module("duckdb").connect().from_arrow(source)


def to_lazy_frame(table: ParquetTable) -> Any:
    """The table as a `LazyFrame` of polars, which reads the columns that a query needs. None if polars cannot do so."""
    polars: Any = importlib.import_module("polars")
    column_types = list(table.schema.types)
    if any(map(pa.types.is_dictionary, column_types)) or not hasattr(polars.LazyFrame, "collect_batches"):
        # The categories of a column are only known from all rows.
        return None
    names = table.columns

    def read_frames(
        columns: Sequence[str] | None, predicate: Any, rows: int | None, _: int | None
    ) -> Iterator[Any]:
        # polars asks for no column if it counts rows, and a frame without columns has none.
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

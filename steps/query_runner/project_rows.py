"""Passes a table from a project's process to the runner, as an Arrow IPC stream."""

from __future__ import annotations

import importlib
import io
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from comity.steps.query_runner.partitions import convert_frame_for_extract
from comity.steps.tables.arrow import Table, convert_to_arrow, pa, pd, redact_errors
from comity.steps.tables.batches import BATCH_ROWS, LARGE_TABLE_BYTES
from comity.steps.tables.data_frames import ARROW
from comity.steps.tables.pandas_types import TABLE_KIND_KEY, get_schema_metadata
from comity.steps.tables.parquet_batches import ParquetTable, to_batch_reader

CHUNK_BYTES: Final = 4 * 1_048_576


@redact_errors
def prepare_table(
    value: Any, recorded_columns: Sequence[str], index_levels: Literal["all", "named", "none"]
) -> tuple[Any, bool]:
    """Convert a loaded value to a table, and return it with whether the runner should process it in batches."""
    if isinstance(value, ParquetTable):
        return value, True
    if isinstance(value, pd.DataFrame) and index_levels != "all":
        value = convert_frame_for_extract(value, index_levels)
    table: Any = convert_to_arrow(value)
    # Column names that differ from the record's by case are corrected only in a table that is processed whole.
    if table.nbytes < LARGE_TABLE_BYTES or not set(table.column_names) <= set(recorded_columns):
        return table, False
    # A table in batches that doesn't state its kind would be taken for a stored pandas DataFrame.
    metadata = {TABLE_KIND_KEY: ARROW.encode(), **get_schema_metadata(table.schema)}
    return table.replace_schema_metadata(metadata), True


def iter_stream_chunks(table: Any) -> Iterator[bytes]:
    """Yield the IPC stream of a table from `prepare_table`, serializing only one batch at a time."""
    if isinstance(table, ParquetTable):
        batches = to_batch_reader(table)
    elif len(table):
        batches = table.to_batches(BATCH_ROWS)
    else:
        # An empty batch still carries the columns' categories.
        batches = [
            pa.record_batch([column.combine_chunks() for column in table.columns], schema=table.schema)
        ]
    sink = io.BytesIO()
    with pa.ipc.new_stream(sink, table.schema) as writer:
        for batch in batches:
            writer.write_batch(batch)
            sink.seek(0)
            yield from iter(lambda: sink.read(CHUNK_BYTES), b"")
            sink.seek(0)
            sink.truncate()
    yield sink.getvalue()


class _ChunkReader(io.RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._buffer = bytearray()

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1, /) -> bytes:
        while len(self._buffer) < size:
            self._buffer += next(self._chunks)
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamedTable(ParquetTable):
    """A table in a project's process, which is read lazily in the same way as a large Parquet file."""

    open_chunks: Callable[[], Iterator[bytes]]
    rows: int

    @property
    def schema(self) -> Any:
        schema = self._open_stream().schema
        return pa.schema(map(schema.field, self.selected_columns or schema.names), schema.metadata)

    def __len__(self) -> int:
        return self.rows

    def select(self, names: Sequence[str]) -> ParquetTable:
        return replace(self, selected_columns=tuple(names))

    def iter_batches(self, batch_rows: int = 0) -> Iterator[Table]:
        # The stream's writer has already chosen the size of the batches.
        del batch_rows
        for batch in self._open_stream():
            # Arrow's reader trusts the offsets in a stream.
            redact_errors(batch.validate)(full=True)
            yield self._reorder_columns(pa.Table.from_batches([batch]))

    def read_all(self) -> Table:
        tables = list(self.iter_batches())
        return pa.concat_tables(tables) if tables else self.schema.empty_table()

    def _open_stream(self) -> Any:
        # Register pandas' periods and intervals, which would otherwise be read as plain numbers.
        importlib.import_module("pandas.core.arrays.arrow.extension_types")
        return pa.ipc.open_stream(_ChunkReader(self.open_chunks()))

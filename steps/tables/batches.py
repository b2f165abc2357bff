"""Large tables, in batches of rows: no more than a part of such a table is in memory.

A table is large from `LARGE_TABLE_BYTES` on. Smaller tables are handled as a whole, so most of Comity never sees a batch.
Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, Final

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
"""Size from which on a table is handled in batches. Handling a table as a whole takes several times its size."""
BATCH_ROWS: Final = 65_536
"""Rows of a batch that Comity asks for: a few megabytes of common tables."""
EVEN_BATCH_ROWS: Final = 16_384
"""Rows that are measured at once, whatever batches a table comes in. So equal tables are divided in the same way."""
_BITS_PER_BYTE: Final = 8
_REFERENCE_BYTES: Final = 8


@dataclass(frozen=True, slots=True)
class BatchedTable:
    """A large table: its schema, and its rows as small tables. They can be read once."""

    schema: Any
    tables: Iterator[Table]

    def replace_schema_metadata(self, metadata: Any) -> BatchedTable:
        """The same table with other metadata, as Arrow's tables have this method."""
        return replace(self, schema=self.schema.with_metadata(metadata))


@dataclass(frozen=True, slots=True)
class BatchSource:
    """A value that gives its table in batches.

    `read` takes the names of some columns, or None for all. Without `again`, it can be called only once.
    """

    read: Callable[[Sequence[str] | None], Iterator[Table]]
    is_rereadable: bool = True


def get_batch_source(value: object) -> BatchSource | None:
    """The batches of a value; None for a value that is handled as a whole, such as a data frame of pandas.

    Raises:
        UnwritableError: values of a relation of DuckDB would change in Arrow.
    """
    untyped: Any = value
    if isinstance(value, BatchedTable):
        return BatchSource(lambda _: untyped.tables, is_rereadable=False)
    if is_lazy_frame(value):
        # Older versions of polars only collect a query as a whole.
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
    """The next batch, or None. No error shows a value."""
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
        # Some versions of polars cannot give every query in batches.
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
    # A table without rows has its columns, too.
    for batch in chain([reader.schema.empty_table()], reader):
        table = batch if isinstance(batch, pa.Table) else pa.Table.from_batches([batch])
        yield replace_view_types(table if names is None else table.select(names))


def _iter_table_batches(table: Table, names: Sequence[str] | None) -> Iterator[Table]:
    table = convert_to_arrow(table if names is None else table.select(names))
    for start in range(0, max(1, table.num_rows), BATCH_ROWS):
        yield table.slice(start, BATCH_ROWS)


def read_first_batches(tables: Iterator[Table]) -> tuple[list[Table], Iterator[Table] | None]:
    """The first batches of a table, until they are large, and the other batches. A small table has None for these."""
    first: list[Table] = []
    size = 0
    for table in tables:
        first.append(table)
        size += measure_table_bytes(table)
        if size >= LARGE_TABLE_BYTES:
            return first, tables
    return first, None


def to_batches_if_large(table: Table | BatchedTable) -> BatchedTable | None:
    """A large table in batches; None for a small one."""
    if isinstance(table, BatchedTable):
        return table
    return (
        BatchedTable(table.schema, _iter_table_batches(table, None))
        if measure_table_bytes(table) >= LARGE_TABLE_BYTES
        else None
    )


def collect_table(table: Table | BatchedTable) -> Table:
    """A table in memory as a whole."""
    if not isinstance(table, BatchedTable):
        return table
    return pa.concat_tables(chain([table.schema.empty_table()], table.tables)).replace_schema_metadata(
        table.schema.metadata
    )


def convert_step_output(value: object) -> Table | BatchedTable:
    """The table that a step returned, in batches if it is large. Raises as `convert_to_arrow`."""
    source = get_batch_source(value)
    if source is None:
        return convert_to_arrow(value)
    first, rest = read_first_batches(source.read(None))
    if rest is None:
        return pa.concat_tables(first) if first else convert_to_arrow(value)
    return BatchedTable(first[0].schema, chain(first, rest))


@redact_errors
def measure_table_bytes(table: Table) -> int:
    """The size of a table's values, whatever their layout in memory is."""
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
    """The rows of a table in groups, which end at `rows_max` rows, or earlier once they have `bytes_max` bytes.

    Equal tables have equal groups, whatever batches they come in.
    """
    group: list[Table] = []
    rows = size = 0
    for batch in iter_even_batches(tables):
        group.append(batch)
        rows += batch.num_rows
        size += measure_table_bytes(batch)
        if rows >= rows_max or size >= bytes_max:
            yield pa.concat_tables(group)
            group, rows, size = [], 0, 0
    if group:
        yield pa.concat_tables(group)


def iter_even_batches(tables: Iterable[Table]) -> Iterator[Table]:
    """The rows of a table, `EVEN_BATCH_ROWS` at a time."""
    pending: list[Table] = []
    rows = 0
    for table in tables:
        at = 0
        while table.num_rows - at >= EVEN_BATCH_ROWS - rows:
            needed = EVEN_BATCH_ROWS - rows
            yield pa.concat_tables([*pending, table.slice(at, needed)])
            at, pending, rows = at + needed, [], 0
        if at < table.num_rows:
            pending.append(table.slice(at))
            rows += table.num_rows - at
    if pending:
        yield pa.concat_tables(pending)

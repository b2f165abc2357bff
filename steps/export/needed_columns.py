"""Reads only the columns that an export needs from a source that has no record, and a sample of the other columns.

The other columns stay in the stream by name, without values, so that the permit's checks and the record still see which
columns are withheld. Only the sample has their values, for the checks for copies and for `comity policy review`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from comity.node.client import PermittedOutput
from comity.steps.enforcement.column_names import find_needed_columns, find_subject_column
from comity.steps.enforcement.export_checks import format_column_names
from comity.steps.export.source import ColumnReader, Source
from comity.steps.python_api.step import log
from comity.steps.tables.arrow import Table, pa, validate_column_names
from comity.steps.tables.batches import BATCH_ROWS, LARGE_TABLE_BYTES, measure_table_bytes, read_next_batch
from comity.steps.tables.formats import build_unwritable_error

SAMPLE_ROWS: Final = 100_000
"""The number of rows that are profiled, and searched for copies of protected columns."""
_SAMPLE_BATCH_ROWS: Final = 256
"""The number of rows to read at a time while their size is unknown."""
_BATCH_BYTES: Final = 32 * 1_048_576
"""The size that a batch should not exceed, judging by the sample."""


@dataclass(frozen=True, slots=True)
class SourceRows:
    """An Arrow batch reader over all rows and, if it lacks some columns' values, the first rows with those values."""

    reader: Any
    sample: Table | None = None


def open_source_rows(source: Source, permitted: PermittedOutput, *, is_recorded: bool) -> SourceRows:
    """Open the rows of an export's source, within its snapshot.

    Raises:
        `UnwritableError`: if the login may not read a needed column, or a column can't be pseudonymized.
    """
    columns = None if is_recorded else source.open_column_reader()
    if columns is None:
        source.require_consistent_pseudonyms(permitted)
        return SourceRows(source.open_reader())

    readable = range(columns.count)
    if permitted.export is None or permitted.export.kind != "listed":
        return SourceRows(columns.read(readable, _SAMPLE_BATCH_ROWS))

    # Keep no reference to this reader, because DuckDB runs no other query while it exists.
    sample, is_complete = _read_sample(columns.read(readable, _SAMPLE_BATCH_ROWS))
    names = [*sample.column_names, *columns.unreadable]
    validate_column_names(names, for_record=False)
    needed = find_needed_columns(names, permitted)
    _check_unreadable_columns(columns, needed)
    source.require_consistent_pseudonyms(permitted)
    # An export that can't be indexed is still sent, so this column may be unreadable.
    needed.add(find_subject_column(names, permitted))

    # Without any column, the rows couldn't be counted.
    positions = [position for position in readable if names[position] in needed] or [0]
    selected = sample.select(positions)
    if is_complete:
        reader = selected.to_reader()
    else:
        fitting_rows = _BATCH_BYTES * selected.num_rows // max(measure_table_bytes(selected), 1)
        reader = columns.read(positions, min(max(fitting_rows, 1), BATCH_ROWS))
    included = set(selected.column_names)
    omitted = [name for name in names if name not in included]
    return SourceRows(_add_empty_columns(reader, omitted), sample)


def _read_sample(reader: Any) -> tuple[Table, bool]:
    """Return a reader's first rows, and whether it has no others."""
    batches: list[Any] = []
    rows = 0
    size = 0
    while rows < SAMPLE_ROWS and size < LARGE_TABLE_BYTES:
        if (batch := read_next_batch(reader)) is None:
            return pa.Table.from_batches(batches, reader.schema), True
        batches.append(batch)
        rows += batch.num_rows
        size += measure_table_bytes(pa.Table.from_batches([batch]))
    return pa.Table.from_batches(batches, reader.schema), False


def _check_unreadable_columns(columns: ColumnReader, needed: set[str]) -> None:
    if denied := [name for name in columns.unreadable if name in needed]:
        text = (
            f"The export needs these columns, which the login may not read: {format_column_names(denied)}. Ask the"
            f" table's owner to run `{columns.format_grant(denied)}`."
        )
        raise build_unwritable_error("export_not_sendable", text)
    if columns.unreadable:
        log.warning(
            "Comity: The export was not checked for copies of these columns, which the login may not read: %s.",
            format_column_names(list(columns.unreadable)),
        )


def _add_empty_columns(reader: Any, names: Sequence[str]) -> Any:
    schema = pa.schema([*reader.schema, *((name, pa.null()) for name in names)], reader.schema.metadata)
    batches = (
        pa.record_batch([*batch.columns, *[pa.nulls(batch.num_rows)] * len(names)], schema=schema)
        for batch in reader
    )
    return pa.RecordBatchReader.from_batches(schema, batches)

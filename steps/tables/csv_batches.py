"""Writes a table to a CSV file in batches, and reads such a file back in batches.

The file has the format that `csv_cells` describes, and doesn't depend on how the table's input is batched. Importing
this module imports pandas and pyarrow.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, BinaryIO, Final

import numpy as np

from comity.steps.tables import csv_cells
from comity.steps.tables.arrow import Table, pa, pc, redact_errors, serialize_table, summarize_csv
from comity.steps.tables.batches import EVEN_BATCH_ROWS, BatchedTable, iter_even_batches
from comity.steps.tables.open_file import READ_CHUNK_BYTES, OpenFile
from comity.steps.tables.pandas_types import STRING_TYPES, decode_dictionary, may_contain_any

_PANDAS_CHUNK_CELLS: Final = 100_000
"""The number of cells that pandas formats together. It omits the time from durations if all of them are whole days."""
_POSITIONAL_FLOATS: Final = (1e-4, 1e10)
"""The range in which neither Arrow nor Python writes a float with an exponent."""


def write_large_csv(table: BatchedTable, file: BinaryIO) -> None:
    """Stream a table to a CSV file.

    Raises:
        `UnwritableError`: if CSV cannot represent a column or its name.
        OSError: if writing to the file fails.
    """
    schema = table.schema
    header = serialize_table(schema.empty_table(), "csv")
    has_durations = any(pa.types.is_duration(getattr(kind, "value_type", kind)) for kind in schema.types)
    rows = max(1, _PANDAS_CHUNK_CELLS // len(schema)) if has_durations else EVEN_BATCH_ROWS
    batches = iter_even_batches(table.tables, rows)
    parts: Iterator[bytes]
    if has_raw_cells(table):
        parts = (serialize_table(batch.replace_schema_metadata(schema.metadata), "csv") for batch in batches)
    else:
        parts = _iter_typed_parts(schema, batches)
    file.write(next(parts, header))
    for part in parts:
        start = csv_cells.measure_header_length(part)
        file.write(part[start:])


def has_raw_cells(table: BatchedTable) -> bool:
    """Check whether a table's strings are the cells of a CSV file, which may represent any type."""
    try:
        csv_cells.get_quoted_columns(table)
    except (KeyError, TypeError):
        return False
    return True


def _iter_typed_parts(schema: Any, batches: Iterable[Table]) -> Iterator[bytes]:
    """Yield each batch as a CSV file with a header."""
    header: list[str] = []
    for field in schema:
        kind = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
        is_marked = pa.types.is_temporal(kind) or pa.types.is_decimal(kind)
        header.append(csv_cells.quote_if_needed(field.name, is_quoted=is_marked))
    formatted: Iterable[Table] = map(_format_batch, batches)
    for position in csv_cells.find_unmarked_columns(header, schema):
        formatted = _quote_first_value(formatted, position)
    for cells in formatted:
        yield csv_cells.join_into_csv(header, cells.columns, blank_line=csv_cells.SINGLE_COLUMN_NULL)


def _quote_first_value(batches: Iterable[Table], position: int) -> Iterator[Table]:
    """Mark a column with its type. Its first value is quoted only if a second follows, so batches wait until then."""
    waiting: list[Table] = []
    values = 0
    for batch in batches:
        was_marked = values > 1
        values += pc.count(batch.column(position)).as_py()
        if was_marked or not values:
            yield batch
            continue
        waiting.append(batch)
        if values > 1:
            cells = pa.concat_tables(waiting).combine_chunks()
            waiting.clear()
            marked = csv_cells.quote_first_value(cells.column(position))
            yield cells.set_column(position, cells.field(position).name, marked)
    yield from waiting


@redact_errors
def _format_batch(batch: Table) -> Table:
    cells = [format_column(batch, name).cast(pa.large_string()) for name in batch.column_names]
    return pa.table(cells, names=batch.column_names)


def format_column(batch: Table, name: str) -> Any:
    """Return a column as CSV cells. Common types are formatted by Arrow, which is several times as fast as pandas."""
    column = batch.column(name)
    kind = column.type.value_type if pa.types.is_dictionary(column.type) else column.type
    if kind in STRING_TYPES:
        texts = decode_dictionary(column).combine_chunks().cast(pa.large_string())
        return quote_texts(texts)
    if pa.types.is_decimal(kind):
        return csv_cells.format_decimals(decode_dictionary(column))
    if pa.types.is_timestamp(kind) or pa.types.is_date(kind):
        # `serialize_table` raises the error that names the column.
        with suppress(OverflowError):
            return csv_cells.format_dates(decode_dictionary(column))
    if pa.types.is_integer(column.type) or pa.types.is_null(column.type):
        return column
    if pa.types.is_boolean(column.type):
        return pc.if_else(column, "True", "False")
    if pa.types.is_float64(column.type):
        return _format_floats(column.combine_chunks())
    # The second column prevents the special formatting of tables with only one column.
    pair = pa.table([column, pa.nulls(len(column))], names=[name, f"{name}_"])
    cells = csv_cells.read_verbatim_cells(serialize_table(pair, "csv"), 2, [0])[0]
    # Only the first time in the whole file may have quotes, not the first in each batch.
    return pc.utf8_trim(cells, '"') if pa.types.is_temporal(kind) else cells


def quote_texts(texts: Any) -> Any:
    if may_contain_any(texts, b'"'):
        texts = pc.replace_substring(texts, '"', '""')
    quote, separator = (pa.scalar(text, pa.large_string()) for text in ('"', ""))
    return pc.binary_join_element_wise(quote, texts, quote, separator)


def _format_floats(numbers: Any) -> Any:
    """Format floats as Python does, except that NaN is capitalized."""
    texts = numbers.cast(pa.string())
    is_whole = pc.equal(numbers, pc.trunc(numbers))
    texts = pc.binary_join_element_wise(texts, pc.if_else(is_whole, ".0", ""), "")
    sizes = np.abs(numbers.fill_null(0).to_numpy())
    low, high = _POSITIONAL_FLOATS
    is_unusual = pa.array(~((sizes == 0) | ((sizes >= low) & (sizes < high))))
    unusual = [repr(number).replace("nan", "NaN") for number in numbers.filter(is_unusual).to_pylist()]
    return pc.replace_with_mask(texts, is_unusual, pa.array(unusual, pa.string())) if unusual else texts


class CsvTable:
    """A CSV file whose cells are read as strings, in batches.

    Args:
        adopted: whether the step wrote the file directly. Such a file is read in one batch. See `summarize_csv`.
    """

    def __init__(self, file: OpenFile | bytes, *, adopted: bool = False) -> None:
        self._file = file
        self._adopted = adopted
        self._rows: int | None = None

    @cached_property
    def columns(self) -> tuple[str, ...]:
        first = next(self._iter_parts())
        return summarize_csv(
            first if self._adopted else first[: csv_cells.measure_header_length(first)], ()
        ).names

    def count_rows(self) -> int:
        """Return the number of rows, reading the file only if it hasn't been read to its end yet."""
        return sum(map(len, self.iter_column_batches(()))) if self._rows is None else self._rows

    def iter_column_batches(
        self, names: Sequence[str], floats: Mapping[str, Any] | None = None
    ) -> Iterator[Table]:
        """Yield batches with the columns in `names`. The columns in `floats` are parsed as the given Arrow types.

        Raises:
            `UnwritableError`: if the file is not a valid table, or was modified.
        """
        rows = 0
        for part in self._iter_parts():
            summary = summarize_csv(part, names, adopted=self._adopted)
            rows += summary.rows
            batch = summary.selected.select(names)
            for position, name in enumerate(names):
                if floats and name in floats:
                    numbers = pc.if_else(csv_cells.has_value(batch[name]), batch[name], None)
                    batch = batch.set_column(position, name, numbers.cast(pa.float64()).cast(floats[name]))
            yield batch
        self._rows = rows

    def _iter_parts(self) -> Iterator[bytes]:
        """Split the file between rows, and yield each part with the header."""
        view: Any = io.BytesIO(self._file) if isinstance(self._file, bytes) else self._file.open_view()
        read = redact_errors(view.read)
        if self._adopted:
            yield read(-1)
            return
        header = b""
        data = read(READ_CHUNK_BYTES)
        while chunk := read(READ_CHUNK_BYTES):
            if end := _find_last_row_end(data):
                yield header + data[:end]
                header = header or data[: csv_cells.measure_header_length(data)]
            data = data[end:] + chunk
        yield header + data


def _find_last_row_end(data: bytes) -> int:
    """Return the position after the last complete row, or 0. Comity writes quotes only in pairs."""
    is_quote = np.frombuffer(data, "uint8") == ord('"')
    end = data.rfind(b"\n")
    if end < 0 or np.count_nonzero(is_quote[:end]) % 2 == 0:
        return end + 1
    # That line break is inside a quoted cell.
    quotes = np.flatnonzero(is_quote)
    while end >= 0 and (before := int(quotes.searchsorted(end))) % 2:
        end = data.rfind(b"\n", 0, quotes[before - 1])
    return end + 1

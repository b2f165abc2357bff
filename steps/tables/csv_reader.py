"""Reads a CSV file of any size as Arrow batches of strings, under the rules of `csv_normalization`.

Arrow's parser is fast, but it accepts malformed quotes, which can move a withheld value into another cell. It therefore
gets only blocks of lines that are plainly regular. Any other block is parsed by the code that `normalize_csv` uses,
which accepts it or raises an error with the line number.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from itertools import chain, count, islice, product
from typing import Any, BinaryIO, Final

from comity.steps.tables import csv_cells, csv_lists, csv_sources
from comity.steps.tables.arrow import Table, pa, pc, redact_errors, validate_column_names
from comity.steps.tables.batches import read_next_batch
from comity.steps.tables.csv_cells import arrow_csv
from comity.steps.tables.csv_header import FOOTER_LABEL, NO_EXPECTED_COLUMNS, ExpectedColumns
from comity.steps.tables.csv_normalization import (
    CsvLayout,
    detect_csv_layout,
    find_local_numbers,
    rewrite_local_numbers,
)
from comity.steps.tables.formats import CsvSettings, FileFormatError

BLOCK_CHARS: Final = 2 * 1_048_576
"""The approximate number of characters in a batch."""
_BUFFER_BYTES: Final = 262_144
_EXTRA_LINES_MAX: Final = 1_000
"""The number of lines by which a block may grow to reach the end of a quoted cell."""
_NO_TEXT: Final = r"^[^\pL\pN]*$"
"""Matches at least every cell that has only whitespace."""


@redact_errors
def open_csv_reader(
    file: BinaryIO,
    expected: ExpectedColumns = NO_EXPECTED_COLUMNS,
    *,
    separator: str = "",
    encoding: str = "",
    decimal: str = "",
    header: int = 0,
    units: bool | None = None,
) -> Any:
    """Return a `pyarrow.RecordBatchReader` over a seekable CSV file. The options are those of `CsvSettings`.

    Each value is a cell's text, or null if the cell is empty and unquoted. Only `decimal` changes any text. `file` must
    stay open while the batches are read.

    Raises:
        `UnwritableError`: if the file is not a table or is ambiguous. Reading a batch may raise this error too.
    """
    settings = CsvSettings(
        separator=separator, encoding=encoding, decimal=decimal, header=header, units=units
    )
    size = file.seek(0, io.SEEK_END)
    source = pa.PythonFile(file, "r")
    layout = detect_csv_layout(
        lambda: io.BufferedReader(source.get_stream(0, size), _BUFFER_BYTES), settings, expected
    )
    validate_column_names(layout.column_names)
    schema = pa.schema(dict.fromkeys(layout.column_names, pa.string()), csv_cells.STREAMED_CELLS_METADATA)
    numeric: list[str] = []
    if layout.may_have_local_numbers(decimal):
        # Only a list's IDs are used, so an ambiguous number in another column mustn't stop it.
        is_id_known = expected.is_list and expected.is_required
        positions = expected.find_positions(layout.column_names) if is_id_known else []
        numeric = find_local_numbers(layout, _iter_blocks(layout, schema), decimal, positions=positions)

    def iter_batches() -> Iterator[Any]:
        blocks = _iter_blocks(layout, schema)
        checked = _check_list(blocks, layout, expected) if expected.is_list else _check_source(blocks, layout)
        tables = (rewrite_local_numbers(table, numeric, decimal) for table in checked)
        while (table := read_next_batch(tables)) is not None:
            yield from table.to_batches()

    return pa.RecordBatchReader.from_batches(schema, iter_batches())


def _check_source(tables: Iterable[Table], layout: CsvLayout) -> Iterator[Table]:
    """Yield a source's tables, and refuse a second header, merged rows, or a footer.

    A footer's totals would include the rows that a filter removes.
    """
    rows_above = 0
    previous: Table | None = None
    last_row: list[str | None] = []
    for table in tables:
        if table.num_rows:
            last_row = [column[-1].as_py() for column in table.columns]
            csv_sources.require_no_header_row(table, rows_above)
            for position, column in enumerate(table.columns):
                if _has_line_break(column):
                    csv_sources.require_no_merged_rows(
                        table, previous, position, layout.file.separator, rows_above
                    )
            previous = table
        rows_above += table.num_rows
        yield table
    if not all(last_row) and FOOTER_LABEL.match((last_row[0] or "").strip()):
        raise FileFormatError(
            "The last row of the CSV file contains totals or a footnote.",
            "Delete that row. If it should be sent, fill in its empty cells.",
        )


def _check_list(tables: Iterator[Table], layout: CsvLayout, expected: ExpectedColumns) -> Iterator[Table]:
    """Yield a list's tables. Each slow search, for merged rows or a second header, runs only if a cell hints at one."""
    needs_search = layout.has_units_row or any(map(csv_lists.LINE_BREAK.search, layout.names))
    id_names = [layout.names[position].strip() for position in expected.find_positions(layout.names)]
    has_id_name = False
    for table in tables:
        needs_search = needs_search or any(map(_has_line_break, table.columns))
        for column, name in product(table.columns, id_names):
            has_id_name = has_id_name or pc.any(pc.match_substring(column, name, ignore_case=True)).as_py()
        yield table
    if needs_search:
        layout.require_no_merged_rows(expected)
    if has_id_name:
        layout.require_one_header(expected)


def _has_line_break(column: Any) -> bool:
    # Searching the characters of all cells at once is many times quicker than searching each cell.
    texts = [bytes(chunk.buffers()[2] or b"") for chunk in column.chunks]
    return any(b"\n" in text or b"\r" in text for text in texts)


def _iter_blocks(layout: CsvLayout, schema: Any) -> Iterator[Table]:
    """Yield all data rows of a file, as tables that each end with a complete row."""
    text = layout.file.open_text()
    above = layout.lines_above_header
    table, above = _parse_strictly(layout, schema, islice(text, above, None), above, 0)
    yield table
    while block := text.read(BLOCK_CHARS) + text.readline():
        if '"' in block and block.count('"') % 2:
            block += "".join(islice(_iter_lines_to_closing_quote(text), _EXTRA_LINES_MAX))
        table = _parse_if_regular(layout, schema, block)
        if table is None:
            lines = io.StringIO(block, newline="").readlines()
            table, above = _parse_strictly(layout, schema, chain(lines, text), above, len(lines))
        else:
            above += block.count("\n") + (block.count("\r") - block.count("\r\n") if "\r" in block else 0)
        yield table


def _iter_lines_to_closing_quote(lines: Iterable[str]) -> Iterator[str]:
    for line in lines:
        yield line
        if line.count('"') % 2:
            return


def _parse_strictly(
    layout: CsvLayout, schema: Any, lines: Iterable[str], above: int, lines_min: int
) -> tuple[Table, int]:
    """Parse at least `lines_min` of the lines that follow line number `above`, and return the last line's number too.

    Parsing stops only after a row that has a value, because the meaning of an empty row depends on the next rows.
    """
    numbers = count(above + 1)
    counted = (line for line, _ in zip(lines, numbers, strict=False))
    rows: list[list[str | None]] = []
    for line, row, cells in layout.iter_rows_with_quotes(above, counted):
        rows.append([value if cell else None for value, cell in zip(row, cells, strict=True)])
        if line > above + lines_min and any(map(str.strip, row)):
            break
    table = pa.table(list(zip(*rows, strict=True)), schema=schema) if rows else schema.empty_table()
    return table, next(numbers) - 1


def _parse_if_regular(layout: CsvLayout, schema: Any, block: str) -> Table | None:
    """Parse a block of lines with Arrow, or return `None` unless `_parse_strictly` would return the same rows."""
    separator = layout.file.separator
    # Arrow skips a leading byte order mark, and may lose rows that contain NUL.
    if layout.file.padded or not separator.isascii() or block.startswith("\ufeff") or "\0" in block:
        return None
    data = (block if block.endswith(("\r", "\n")) else f"{block}\n").encode()
    ends = rf"\x{ord(separator):02x}\r\n"
    valid_quotes = rf'^(("([^"]|"")*"|[^"{ends}][^{ends}]*)?[{ends}])*$'
    if b'"' in data and not csv_cells.has_regex_match(pa.array([data], pa.binary()), valid_quotes):
        return None
    keys = list(map(str, range(len(layout.names))))
    try:
        table = arrow_csv.read_csv(
            pa.py_buffer(data),
            arrow_csv.ReadOptions(use_threads=False, block_size=len(data), column_names=keys),
            arrow_csv.ParseOptions(delimiter=separator, newlines_in_values=True, ignore_empty_lines=False),
            arrow_csv.ConvertOptions(
                column_types=dict.fromkeys(keys, pa.string()),
                null_values=[""],
                strings_can_be_null=True,
                quoted_strings_can_be_null=False,
            ),
        )
    except pa.ArrowInvalid:
        return None
    columns = table.select(layout.used_columns).columns
    unused = table.select(sorted(set(range(len(keys))).difference(layout.used_columns))).columns
    if any(column.null_count < len(column) for column in unused) or _may_have_empty_row(table):
        return None
    return pa.table(columns, schema=schema)


def _may_have_empty_row(table: Table) -> bool:
    """Check whether any row has no letter or digit. An empty row is data only if a row with a value follows it."""
    for position in range(table.num_columns):
        table = table.filter(pc.match_substring_regex(table.column(position).fill_null(""), _NO_TEXT))
        if not table.num_rows:
            return False
    return True

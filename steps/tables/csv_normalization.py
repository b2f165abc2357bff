"""Parses a CSV file, detects its separator, and normalizes the file and its numbers.

This applies to files that a step wrote or that a site offers. The *canonical format* is UTF-8, comma-separated, with
the column names in the first row. A file that is already in that format is left unchanged.

Spreadsheets, Windows programs, and people save CSV in many ways, and readers guess differently. A file is therefore
rejected unless it has exactly one safe interpretation:

- One separator splits the rows consistently, and each row has a cell for each column name.
- Each column has a unique name, and only one row could be the header (`csv_header`).
- A column's numbers have the same value under either decimal separator.

If a file is ambiguous, the error message identifies the setting that resolves the ambiguity.
"""

from __future__ import annotations

import contextlib
import csv
import io
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import islice, product, tee
from typing import Any, BinaryIO, Final, NoReturn

import numpy as np

from comity.libraries.phrases import format_count
from comity.steps.tables import csv_cells, csv_lists, csv_text
from comity.steps.tables.arrow import Table, pa, pc, redact_errors
from comity.steps.tables.csv_header import (
    MISSING_VALUE,
    MISSING_VALUE_PATTERN,
    NO_EXPECTED_COLUMNS,
    ExpectedColumns,
    NumberedRows,
    Row,
    find_header,
    measure_row_fit,
)
from comity.steps.tables.formats import CsvSettings, FileFormatError, UnwritableError

SAMPLE_ROWS: Final = 100
"""The number of rows used to detect the separator and the header. The remaining rows must be consistent with them."""
_SEPARATORS: Final = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "pipes"}
_POSSIBLE_SEPARATOR: Final = re.compile(r"[^\w \"'().#-]| {1,2}")
"""Matches the characters that could be separating the cells of a file that was read as one column."""
THOUSANDS_SEPARATORS: Final = " \u00a0\u2009\u202f'\u2019"
"""Characters that are thousands separators in every locale, and never decimal separators."""
_NUMBER: Final = r"^\s*(([+{1}]?\d+|[{1}]?{2})([{0}]\d+)?|([+{1}]?|\+{2})[{0}]\d+)([eE][+-]?\d+)?\s*$"
_GROUPED: Final = r"[1-9]\d{{0,2}}([{0}{1}]\d{{3}})+"
UNICODE_MINUS: Final = "\u2212"
"""The typographic minus sign, which programs write in some locales that use a decimal comma."""
NUMBER_PATTERNS: Final = {
    sign: _NUMBER.format(sign, minus, _GROUPED.format(other, THOUSANDS_SEPARATORS))
    for sign, other, minus in ((",", ".", rf"\-{UNICODE_MINUS}"), (".", ",", r"\-"))
}
"""The number pattern for each decimal separator. It accepts `,5`, which SPSS writes for 0,5, but not `+49 221 478`."""
_CODE: Final = re.compile(r"\s*[0-9]+([. ][0-9]{3})+\s*", re.ASCII)
"""Matches a cell such as `100.200`, which is either a code or an integer with thousands separators."""
_ANY_NUMBER: Final = re.compile("|".join(NUMBER_PATTERNS.values()))


@redact_errors
def normalize_csv(
    data: bytes,
    settings: CsvSettings,
    expected: ExpectedColumns = NO_EXPECTED_COLUMNS,
    *,
    is_offer: bool = False,
) -> bytes:
    """Convert a CSV file to the canonical format: UTF-8, comma-separated, with the header in the first row.

    A file that is already in that format is returned unchanged.

    Args:
        is_offer: whether a site offers the file for pooled queries. Its rows without values are then removed, because
            they would be counted, and its columns aren't checked for codes that resemble numbers.

    Raises:
        `UnwritableError`: if the file is not a table or is ambiguous. The message gives the line and the fix.
    """
    table = detect_csv_layout(partial(io.BytesIO, data), settings, expected, keeps_empty_rows=not is_offer)
    if expected.is_list and b'"' in data:
        table.require_no_merged_rows(expected)
    if expected.is_list:
        table.require_one_header(expected)
    normalized = data if table.is_canonical else _serialize_canonical_csv(table)
    changed: list[str] = []
    if table.may_have_local_numbers(settings.decimal):
        normalized, changed = _normalize_decimal_separators(
            table, normalized, settings.decimal, checks_codes=not is_offer
        )
    if normalized is data or b'"' not in data:
        return normalized
    return _restore_quotes(table, normalized, changed)


def detect_csv_layout(
    open_bytes: Callable[[], BinaryIO],
    settings: CsvSettings,
    expected: ExpectedColumns,
    *,
    keeps_empty_rows: bool = True,
) -> CsvLayout:
    """Detect a CSV file's separator and header, without loading the file into memory.

    `open_bytes` must return an independent stream at the start of the file each time it is called.
    """
    file = _CsvFile(open_bytes, settings.encoding, csv_text.validate_text(open_bytes, settings.encoding))
    table = _detect_layout(file, settings, expected)
    return replace(table, keeps_empty_rows=keeps_empty_rows)


def convert_to_utf8_with_commas(data: bytes) -> bytes:
    """Convert a CSV file that Comity only inspects to comma-separated UTF-8, with the header in the first row.

    Such a file has no settings. If it is comma-separated, it may therefore have stray quotes, short rows, or a header
    that resembles data, which ordinary readers accept too.

    Raises:
        `FileFormatError`: if the file's columns can't be determined.
    """
    open_bytes = partial(io.BytesIO, data)
    file = _CsvFile(open_bytes, "", csv_text.validate_text(open_bytes, ""))
    try:
        table = _detect_layout(file, CsvSettings())
    except FileFormatError as exc:
        if exc.setting == "separator":
            raise
        table = _detect_layout(replace(file, is_strict=False), CsvSettings(header=1, units=False))
        if table.file.separator != ",":
            raise
    # If the first rows are longer than the header, pandas shifts their cells to other columns.
    has_long_rows = any(len(row) > len(table.names) for _, row in table.file.sample_rows(0))
    return data if table.has_canonical_header() and not has_long_rows else _serialize_canonical_csv(table)


@dataclass(frozen=True, slots=True)
class _CsvFile:
    """The bytes of a CSV file, with its encoding and separator.

    Attributes:
        encoding: the `encoding` setting.
        used_encoding: the encoding that the setting or a byte order mark results in.
        padded: whether a space follows each separator.
        is_strict: whether an unclosed quote, or text after a closing quote, is an error.
        keeps_quotes: whether quoted cells are read with their quotes, which is achieved by tripling each quote.
    """

    open_bytes: Callable[[], BinaryIO]
    encoding: str
    used_encoding: str
    separator: str = ","
    padded: bool = False
    is_strict: bool = True
    keeps_quotes: bool = False

    def open_text(self) -> io.TextIOWrapper:
        """Return a text stream over the file that preserves its line endings."""
        return csv_text.open_text(self.open_bytes, self.encoding)

    def iter_rows(
        self, above: int, lines: Iterable[str] | None = None, *, keeps_empty_cells: bool = False
    ) -> Iterator[tuple[int, Row]]:
        """Yield `(line_number, row)` for each row, skipping the first `above` lines.

        A line with no values is yielded as an empty row. With `keeps_empty_cells`, a line of separators is yielded with
        its cells. A caller that has already skipped the first lines passes the rest as `lines`.
        """
        if lines is None:
            lines = islice(self.open_text(), above, None)
        if self.keeps_quotes:
            lines = (text.replace('"', '"""') for text in lines)
        reader = csv.reader(
            lines, delimiter=self.separator, skipinitialspace=self.padded, strict=self.is_strict
        )
        line = above + 1
        try:
            for row in reader:
                if not any(map(str.strip, row)) and row != [""] and not (keeps_empty_cells and row[1:]):
                    row.clear()
                yield line, row
                line = above + reader.line_num + 1
        except csv.Error as exc:
            if "field limit" in str(exc):
                raise csv_cells.build_long_row_error(
                    f"A quoted cell, which may lack its closing quote, on line {line}"
                ) from None
            raise FileFormatError(
                f"Line {line} of the CSV file has an unclosed quote, or text after a closing quote.",
                'Double any quote inside a quoted field. In R, pass qmethod = "double" to write.table.',
            ) from None

    def sample_rows(self, above: int) -> NumberedRows:
        """Return the first `SAMPLE_ROWS` non-empty rows with their line numbers, skipping the first `above` lines."""
        return list(islice((numbered for numbered in self.iter_rows(above) if numbered[1]), SAMPLE_ROWS))


@dataclass(frozen=True)
class CsvLayout:
    """A CSV file together with its detected header and layout.

    Attributes:
        lines_above_header: the number of lines before the header.
        names: the cells of the header row.
        used_columns: the positions of the columns that have a name or a value.
        has_units_row: whether the row after the header contains units, and is therefore skipped.
        keeps_empty_rows: whether a row of empty cells is data, provided that a row with a value follows it.
    """

    file: _CsvFile
    lines_above_header: int
    names: Row
    used_columns: Sequence[int]
    has_units_row: bool
    keeps_empty_rows: bool = False

    @property
    def column_names(self) -> list[str]:
        """The names of the used columns. An unnamed first column gets the name that pandas would give it."""
        return [self.names[position].strip() or "Unnamed: 0" for position in self.used_columns]

    def may_have_local_numbers(self, decimal: str) -> bool:
        """Check whether numbers may have a decimal comma or thousands separators, given the `decimal` setting."""
        # In a comma-separated file, assume a decimal point, because numbers with a decimal comma would need quotes.
        return self.file.separator != "," or bool(decimal)

    def has_canonical_header(self) -> bool:
        """Check whether the file is comma-separated UTF-8, and its first row contains the exact column names."""
        return (
            not (self.lines_above_header or self.file.padded or self.has_units_row)
            and (self.file.used_encoding, self.file.separator) == ("utf-8", ",")
            and all(name == name.strip() for name in self.names)
        )

    @cached_property
    def is_canonical(self) -> bool:
        """Check whether the file is already clean, comma-separated UTF-8 with the header in its first row.

        An empty first column name is allowed, because pandas and R write row numbers under it. Readers call that column
        `Unnamed: 0`.
        """
        width = len(self.names)
        if not self.has_canonical_header() or len(self.used_columns) != width:
            return False
        last_row = self.names
        for _, row in self.file.iter_rows(0, keeps_empty_cells=self.keeps_empty_rows and width > 1):
            if (row or width > 1) and len(row) != width:
                return False
            last_row = row
        return width == 1 or any(map(str.strip, last_row))

    def iter_data_rows(self, above: int = 0, lines: Iterable[str] | None = None) -> Iterator[tuple[int, Row]]:
        """Yield `(line_number, row)` for each data row after the header, with only the cells of the used columns.

        To continue after a data row, pass the number of lines up to its end as `above`, and the rest as `lines`.

        Raises:
            `UnwritableError`: if a row doesn't match the header.
        """
        last = self.used_columns[-1]
        uses_all_columns = len(self.used_columns) == len(self.names)
        above = max(above, self.lines_above_header)
        header_rows = 2 if self.has_units_row else 1
        rows_to_skip = header_rows if above == self.lines_above_header else 0
        empty_rows: list[tuple[int, Row]] = []
        for line, row in self.file.iter_rows(above, lines, keeps_empty_cells=self.keeps_empty_rows):
            if not any(map(str.strip, row)) and (last or row != [""]):
                if len(row) > last and not rows_to_skip:
                    empty_rows.append((line, [row[position] for position in self.used_columns]))
                continue
            yield from empty_rows
            empty_rows.clear()
            if rows_to_skip:
                rows_to_skip -= 1
            elif len(row) <= last:
                self._raise_row_error(line, row)
            elif uses_all_columns and len(row) == len(self.names):
                yield line, row
            elif any(cell.strip() for position, cell in enumerate(row) if position not in self.used_columns):
                self._raise_row_error(line, row)
            else:
                yield line, [row[position] for position in self.used_columns]

    def iter_rows_with_quotes(
        self, above: int = 0, lines: Iterable[str] | None = None
    ) -> Iterator[tuple[int, Row, Row]]:
        """Yield the items of `iter_data_rows`, each with a third element: the row's cells including their quotes."""
        above = max(above, self.lines_above_header)
        first, second = (None, None) if lines is None else tee(lines)
        verbatim_rows = replace(self.file, keeps_quotes=True).iter_rows(above, second, keeps_empty_cells=True)
        for line, row in self.iter_data_rows(above, first):
            cells = next(cells for start, cells in verbatim_rows if start == line)
            yield line, row, [cells[position] for position in self.used_columns]

    def require_one_header(self, expected: ExpectedColumns) -> None:
        """Refuse a filter list in which a second header moves the IDs to another column."""
        names = [self.names[position] for position in self.used_columns]
        for position in expected.find_positions(names):
            csv_lists.require_one_header(self.iter_data_rows(), names, position)

    def require_no_merged_rows(self, expected: ExpectedColumns) -> None:
        """Refuse a filter list in which a stray quote has merged several rows into one cell."""
        header_rows = 2 if self.has_units_row else 1
        sample = self.file.sample_rows(self.lines_above_header)[header_rows:]
        ids = expected.describe_ids(self.names, [row for _, row in sample])
        width = self.used_columns[-1] + 1
        rows = self.file.iter_rows(self.lines_above_header)
        csv_lists.require_no_merged_rows(rows, ids, self.file.separator, width)

    def _raise_row_error(self, line: int, row: Row) -> NoReturn:
        cells = len(row) if len(row) != len(self.names) else len(list(filter(str.strip, row)))
        separator_name = _SEPARATORS.get(self.file.separator, repr(self.file.separator))
        remedy = (
            f"Quote any field that contains {separator_name}."
            if cells > len(self.used_columns)
            else "Remove the line if it is a note, or fill the empty fields with NA."
        )
        raise FileFormatError(
            f"Line {line} of the CSV file has {format_count(cells, 'field')} separated by {separator_name}, but the"
            f" header on line {self.lines_above_header + 1} has {len(self.used_columns)}.",
            remedy,
        )


def _detect_layout(
    file: _CsvFile, settings: CsvSettings, expected: ExpectedColumns = NO_EXPECTED_COLUMNS
) -> CsvLayout:
    # Python's default field size limit is below the maximum row length. The limit is process-wide.
    csv.field_size_limit(max(csv.field_size_limit(), csv_cells.ROW_BYTES_MAX))
    above = max(settings.header - 1, 0)
    file = _detect_separator(file, above, settings.separator)
    rows = file.sample_rows(above)
    if not rows:
        raise FileFormatError("The CSV file is empty.", "It must contain at least a header row.")
    if _is_padded(rows):
        file = replace(file, padded=True)
        rows = file.sample_rows(above)

    first = find_header(rows, settings, expected)
    line, names = rows[first]
    below = [row for _, row in rows[first + 1 :]]
    has_first = not below or any(row[0].strip() for row in below) or len(names) == 1
    used_columns = [
        position for position, name in enumerate(names) if name.strip() or (not position and has_first)
    ]
    return CsvLayout(file, line - 1, names, used_columns, has_units_row=bool(settings.units))


def _is_padded(rows: NumberedRows) -> bool:
    """Check whether a space follows every separator in the table's first row, and some separators below it."""
    first = measure_row_fit(rows)[1].index(True)
    names = rows[first][1][1:]
    if not names or not all(name.startswith(" ") for name in names):
        return False
    return any(cell.startswith(" ") for _, row in rows[first + 1 :] for cell in row[1:])


def _detect_separator(file: _CsvFile, above: int, separator: str) -> _CsvFile:
    """Detect a CSV file's field separator, and return a copy of `file` that uses it.

    Each possible separator is tried on a sample of the rows. The one that splits the most rows into a consistent number
    of columns is chosen.
    """
    scores: dict[str, float] = {}
    for candidate in separator or _SEPARATORS:
        with contextlib.suppress(UnwritableError):
            rows = replace(file, separator=candidate).sample_rows(above)
            width, fitting = measure_row_fit(rows) if rows else (0, [])
            if width > 1 and 2 * sum(fitting) > len(rows):
                scores[candidate] = sum(fitting) / len(rows)
    best = [char for char, score in scores.items() if score == max(scores.values())]
    if len(best) > 1:
        raise FileFormatError(
            "The CSV file's separator is ambiguous. Its fields could be separated by"
            f" {' or '.join(_SEPARATORS[char] for char in best)}.",
            "Set `separator` to the correct character.",
            "separator",
        )
    file = replace(file, separator=separator or "".join(best) or ",")
    if best and not separator:
        _require_no_competing_separator(file, above)
    elif not best and separator != ",":
        _require_single_column(file, above)
    return file


def _require_no_competing_separator(file: _CsvFile, above: int) -> None:
    """Reject a file whose header and rows contain another separator, which may have lost only to malformed rows."""
    rows = file.sample_rows(above)
    names = rows[measure_row_fit(rows)[1].index(True)][1]
    lines = ["".join(row) for _, row in rows]
    for mark in _SEPARATORS.keys() - {file.separator}:
        # Names such as `weight, kg` above numbers with decimal commas are ordinary.
        count_min = len(names) if mark == "," else 1
        if "".join(names).count(mark) >= count_min and _is_in_most_lines(mark, lines):
            _raise_separator_error(file, above, mark, f'`separator = "{file.separator}"` if it is not')


def _require_single_column(file: _CsvFile, above: int) -> None:
    """Reject a file that no separator splits consistently, if its lines contain a possible separator.

    Otherwise, a malformed file would become a single column, and no rule would match the columns inside it.
    """
    rows = [row for _, row in replace(file, is_strict=False, keeps_quotes=True).sample_rows(above)]
    if not rows:
        return
    header = rows[0]
    lines = ["" if row[0].startswith('"') else row[0] for row in rows]

    # A usual separator counts in the first line, or in most lines, because the header may be below a title.
    marks = [mark for mark in _SEPARATORS if mark in header[0] or _is_in_most_lines(mark, lines)]
    if len(header) == 1:
        for mark in _POSSIBLE_SEPARATOR.findall(header[0]):
            # Words without digits, such as full names, are one cell.
            if mark == " " and not re.search(r"\d", "".join(lines[1:2])):
                continue
            if not mark.isprintable() or _is_in_most_lines(mark, lines[1:]):
                marks.append(mark[0])
    if marks:
        _raise_separator_error(file, above, marks[0], '`separator = ","` if the file has only one column')


def _is_in_most_lines(mark: str, lines: Sequence[str]) -> bool:
    return 2 * sum(mark in line for line in lines) > len(lines)


def _raise_separator_error(file: _CsvFile, above: int, mark: str, alternative: str) -> NoReturn:
    """Raise an error for a file that seems to be separated by `mark`, reporting a malformed quote if there is one."""
    problem = f"The fields in the CSV file appear to be separated by {mark!r}."
    remedy = f"Set `separator = {json.dumps(mark)}`, or set {alternative}."
    try:
        replace(file, separator=mark).sample_rows(above)
    except FileFormatError as exc:
        problem = f"{problem} {exc.problem}"
        remedy = f"{exc.advice} Alternatively, set {alternative}."
    raise FileFormatError(problem, remedy, "separator")


def _serialize_canonical_csv(table: CsvLayout) -> bytes:
    sink = io.BytesIO()
    text = io.TextIOWrapper(sink, "utf-8", newline="")
    writer = csv.writer(text, lineterminator="\n")
    names = [table.names[position].strip() for position in table.used_columns]
    writer.writerow(names)
    writer.writerows(row for _, row in table.iter_data_rows())
    text.flush()
    return sink.getvalue()


def _find_quoted_cells(table: CsvLayout) -> tuple[Any, bool]:
    """Return a matrix that says which cells of the data rows are quoted, and whether all non-empty cells are."""
    first_chars = io.StringIO()
    for _, _, cells in table.iter_rows_with_quotes():
        first_chars.write("".join([cell[:1] or "\n" for cell in cells]))
    chars = np.frombuffer(first_chars.getvalue().encode("ascii", "replace"), "S1")
    return (chars == b'"').reshape(-1, len(table.used_columns)), bool(np.isin(chars, (b'"', b"\n")).all())


def _restore_quotes(table: CsvLayout, data: bytes, numeric_columns: Sequence[str]) -> bytes:
    """Quote the cells that the original file quotes, because quotes distinguish `"NA"` from `NA` and `"7"` from 7.

    `table` is the original file, and `data` is the same file after conversion to comma-separated UTF-8. The cells of
    `numeric_columns` are known to be numbers, so they stay unquoted.
    """
    quoted, is_fully_quoted = _find_quoted_cells(table)
    names = csv_cells.read_csv_header(data)
    cells: list[Any] = []
    for position, texts in enumerate(csv_cells.read_csv_strings(data, names, names).columns):
        is_quoted = pa.array(quoted[:, position] & (names[position] not in numeric_columns))
        if is_fully_quoted:
            # Quotes carry no type information in a file that quotes every cell, but `""` may differ from an empty cell.
            is_empty = pc.equal(texts, "")
            has_null = pc.any(pc.and_not(is_empty, pa.array(quoted[:, position])), min_count=0).as_py()
            is_empty_string = pc.and_(pc.and_(is_quoted, is_empty), has_null)
            is_quoted = pc.and_(
                pc.and_(is_quoted, csv_cells.has_value(texts)), csv_cells.has_numeric_collisions(texts)
            )
            is_quoted = pc.or_(is_quoted, is_empty_string)
        cells.append(csv_cells.quote_cells(texts, is_quoted=is_quoted))
    return csv_cells.join_into_csv(csv_cells.read_verbatim_header(data)[0], cells)


def _normalize_decimal_separators(
    table: CsvLayout, data: bytes, decimal: str, *, checks_codes: bool
) -> tuple[bytes, list[str]]:
    """Rewrite the numbers in a comma-separated CSV file to use decimal points and no thousands separators.

    Returns:
        The rewritten CSV, and the names of the columns that changed.
    """
    names = table.column_names
    texts = csv_cells.read_csv_strings(data, names, names)
    changed = find_local_numbers(table, [texts], decimal, checks_codes=checks_codes)
    if changed:
        header, _ = csv_cells.read_verbatim_header(data)
        texts = rewrite_local_numbers(texts, changed, decimal)
        data = csv_cells.join_into_csv(header, list(map(csv_cells.quote_cells, texts.columns)))
    return data, changed


def find_local_numbers(
    table: CsvLayout,
    batches: Iterable[Table],
    decimal: str,
    *,
    checks_codes: bool = True,
    positions: Sequence[int] = (),
) -> list[str]:
    """Return the numeric columns that have a decimal comma or thousands separators, given all of a file's cells.

    `decimal` is the decimal separator that the file uses. If it is empty, the separator is unknown, so this function
    raises an error for any number that would need rewriting. With `checks_codes`, columns that may contain codes
    are handled by `_find_quoted_codes`. If there are `positions`, only those columns are searched.
    """
    names = table.column_names
    candidates = list(product(positions or range(len(names)), decimal or NUMBER_PATTERNS))
    first_changes: dict[tuple[int, str], int] = {}
    rows = 0
    for texts in batches:
        candidates = [(at, sign) for at, sign in candidates if _is_numeric_column(texts.column(at), sign)]
        if not candidates:
            break
        for position, sign in set(candidates).difference(first_changes):
            column = texts.column(position)
            if csv_cells.has_regex_match(column, f"[{'.' if sign == ',' else ''},{THOUSANDS_SEPARATORS}]"):
                first = pc.index(pc.not_equal(_rewrite_numbers(column, sign), column), value=True).as_py()
                if first >= 0:
                    first_changes[position, sign] = rows + first
        rows += texts.num_rows
    found = [candidate for candidate in candidates if candidate in first_changes]
    if found and not decimal:
        position, _ = found[0]
        line, _ = next(islice(table.iter_data_rows(), first_changes[found[0]], None))
        raise FileFormatError(
            f"The number on line {line},"
            f" column {table.used_columns[position] + 1} ({names[position]!r}) of the CSV"
            " file is ambiguous. It could contain either a decimal or a thousands separator.",
            'Set `decimal = ","` to read 1.234 as 1234, or `decimal = "."` to read 1,234 as 1234.',
            "decimal",
        )
    changed = [names[position] for position, _ in found]
    codes = _find_quoted_codes(table, changed) if checks_codes else []
    return [name for name in changed if name not in codes]


def rewrite_local_numbers(texts: Table, names: Iterable[str], decimal: str) -> Table:
    """Return a table of cells in which the columns in `names` use decimal points and no thousands separators."""
    for name in names:
        numbers = _rewrite_numbers(texts.column(name), decimal)
        texts = texts.set_column(texts.column_names.index(name), name, numbers)
    return texts


def _rewrite_numbers(column: Any, decimal: str) -> Any:
    plain = pc.utf8_trim_whitespace(column)
    number = pc.replace_substring_regex(
        plain, f"[{THOUSANDS_SEPARATORS}{'.' if decimal == ',' else ','}]", ""
    )
    if decimal == ",":
        number = pc.replace_substring(pc.replace_substring(number, ",", "."), UNICODE_MINUS, "-")
        number = pc.replace_substring_regex(number, r"^([+-]?)\.", r"\10.")
    changes = pc.and_(pc.match_substring_regex(column, NUMBER_PATTERNS[decimal]), pc.not_equal(number, plain))
    return pc.if_else(changes, number, column)


def _find_quoted_codes(table: CsvLayout, numeric_names: Sequence[str]) -> list[str]:
    """Return the seemingly numeric columns that stay text, because they have only quoted codes like `"100.200"`.

    Raises:
        `FileFormatError`: if such a column isn't quoted. If no other column needs the `decimal` setting, however, the
            setting must be meant for this column, so it contains numbers.
    """
    codes: list[str] = []
    for name in numeric_names:
        position = table.column_names.index(name)
        group_counts: set[int] = set()
        is_quoted = is_fully_quoted = True
        for _, row, cells in table.iter_rows_with_quotes():
            is_fully_quoted = is_fully_quoted and all(cell[:1] in ('"', "") for cell in cells)
            if MISSING_VALUE.match(row[position]):
                continue
            is_quoted = is_quoted and cells[position].startswith('"')
            group_counts.add(len(re.findall("[0-9]+", row[position])))
            # Unlike amounts, codes all have the same number of groups.
            if not _CODE.fullmatch(row[position]) or len(group_counts) > 1:
                break
        else:
            if is_quoted and not is_fully_quoted:
                codes.append(name)
            elif len(numeric_names) > 1:
                raise FileFormatError(
                    f"Column {name!r} of the CSV file could contain either codes or numbers with thousands separators.",
                    "Write numbers without thousands separators, or quote only the text columns.",
                )
    return codes


def _is_numeric_column(column: Any, decimal_separator: str) -> bool:
    """Check whether every non-missing cell in a column is a number that uses the given decimal separator."""
    # The first rows are enough to rule out most text columns.
    head = column.slice(0, SAMPLE_ROWS).drop_null().to_pylist()
    if not all(_ANY_NUMBER.match(cell) or MISSING_VALUE.match(cell) for cell in head):
        return False
    others = column.filter(pc.invert(pc.ascii_is_decimal(column)))
    pattern = f"{NUMBER_PATTERNS[decimal_separator]}|{MISSING_VALUE_PATTERN}"
    return not len(others) or bool(pc.all(pc.match_substring_regex(others, pattern)).as_py())

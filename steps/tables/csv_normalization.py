"""Detects the encoding, separator, header, and decimal separator of a CSV file, and normalizes the file.

This applies to files that a step wrote or that a site offers. The *canonical format* is UTF-8, comma-separated, with
the column names in the first row. A file that is already in that format is left unchanged.

Spreadsheets, Windows programs, and people save CSV in many ways, and readers guess differently. A file is therefore
rejected unless it has exactly one safe interpretation:

- One separator splits the rows consistently, and each row has a cell for each column name.
- Each column has a unique name, and only the first row could be the header (`_find_header_error`).
- A column's numbers have the same value under either decimal separator.

If a file is ambiguous, the error message identifies the setting that resolves the ambiguity.
"""

from __future__ import annotations

import codecs
import contextlib
import csv
import io
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache, partial
from itertools import chain, dropwhile, islice, pairwise, product, tee
from typing import Any, BinaryIO, Final, Literal, NoReturn, TypeAlias

import numpy as np

from comity.steps.tables import csv_cells
from comity.steps.tables.arrow import Table, pa, pc, redact_errors
from comity.steps.tables.formats import CsvSettings, FileFormatError, UnwritableError, pluralize

SAMPLE_ROWS: Final = 100
"""The number of rows used to detect the separator and the header. The remaining rows must be consistent with them."""
_DECODE_BLOCK_BYTES: Final = 1_048_576
_PREFIX_LENGTH: Final = 100
_UTF8: Final = "utf-8-sig"
_SEPARATORS: Final = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "pipes"}
_BYTE_ORDER_MARKS: Final = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
"""The encoding for each byte order mark. UTF-32 comes first, because its mark starts with the UTF-16 mark."""
_STATA: Final = (
    b"<stata_dta>",
    *(bytes([release, order, 1]) for release in range(104, 116) for order in (1, 2)),
)
_SAS: Final = (bytes(12) + b"\xc2\xea\x81\x60", b"header record*******", b"**compressed** ")
_PARQUET: Final = "a Parquet file"
_EXPORT: Final = "Export the table as CSV."
_DECOMPRESS: Final = "Save it without compression."
_OTHER_FORMATS: Final = {
    b"par1": (_PARQUET, 'Set `format = "parquet"`.'),
    b"pk\3\4": ("an Excel workbook or another ZIP archive", _EXPORT),
    b"\xd0\xcf\x11\xe0": ("an Excel workbook", _EXPORT),
    b"\x1f\x8b": ("a gzip archive", _DECOMPRESS),
    **dict.fromkeys((b"\xfd7zxz", b"(\xb5/\xfd", b"7z\xbc\xaf"), ("a compressed archive", _DECOMPRESS)),
    **dict.fromkeys(_STATA, ("a Stata file", _EXPORT)),
    **dict.fromkeys((b"$fl2", b"$fl3"), ("an SPSS file", _EXPORT)),
    **dict.fromkeys(_SAS, ("a SAS file", _EXPORT)),
    **dict.fromkeys((b"rdx2\n", b"rdx3\n", b"x\n\0\0"), ("an R data file", _EXPORT)),
    b"arrow1\0": ("an Arrow or Feather file", _EXPORT),
    b"sqlite format 3\0": ("an SQLite database", _EXPORT),
    b"%pdf-": ("a PDF document", _EXPORT),
    **dict.fromkeys((b"<!doctype", b"<html"), ("an HTML page", "Open it to check for an error message.")),
    **dict.fromkeys((b"<?xml", b'{"', b'[{"'), ("XML or JSON", _EXPORT)),
}
"""A description and a remedy for each non-CSV file type, keyed by the file's first bytes in lowercase."""
_UTF16_WITHOUT_BOM: Final = re.compile(rb"[^\0]\0[^\0]\0|\0[^\0]\0[^\0]")
"""Matches the first characters of UTF-16 text that has no byte order mark."""
_PREAMBLE: Final = re.compile(r'(?:[ \t]*\r?\n|```.*\n|"?sep=(.)"?\r?\n)*', re.IGNORECASE)
"""Matches the lines before the table: blank lines, a Markdown code fence, and Excel's `sep=` line."""
_END_MARKERS: Final = (["```"], ["\x1a"])
"""Final lines that aren't data rows: a closing Markdown fence, and the DOS end-of-file character."""
_HORIZONTAL_RULE: Final = re.compile(r"[\s:+]*(---|===)[\s:+=-]*")
"""Matches the joined cells of a horizontal rule, such as `---` or `===`."""
_FOOTNOTE_START: Final = re.compile(r"\s*[*(\u00a9]|.+:\s")
"""Matches the start of a footnote below a table."""
_OTHER_SEPARATOR: Final = re.compile(r"[^\w\s\"'().#-]|[\t\x1c-\x1f]| +")
"""Matches the characters that could be separating the cells."""
_REPLACEMENT_CHAR: Final = "\ufffd"
"""The character that replaces bytes that are invalid in the file's encoding."""

HEADER_CANDIDATE_ROWS: Final = 10
"""The number of leading rows to consider as the header. The search stops earlier at a row that contains data."""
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
MISSING_VALUE_PATTERN: Final = (
    "^([-\\s.*?/\u2013\u2014\u2026]*|([A-Za-z]\\.\\s?){2,}"
    "|#?N/?A|n/a|#N/A N/A|<NA>|[Nn]a[Nn]|NULL|null|None)$"
)
"""Matches a placeholder for a missing value, such as `-`, `k.A.`, or `NaN`."""
_MISSING_VALUE: Final = re.compile(MISSING_VALUE_PATTERN)
_ANY_NUMBER: Final = re.compile("|".join(NUMBER_PATTERNS.values()))
_VALUE: Final = re.compile(r"[+-]?[.,]?\d[\d\s.,:/+\-TZeE%'\u2019]*")
"""Matches a number, a date, or a time."""
_YEARS: Final = range(1900, 2101)
_SERIES_LENGTH_MIN: Final = 8
"""The length at which a row of increasing numbers is unlikely to be a coincidence."""

Row: TypeAlias = list[str]
NumberedRows: TypeAlias = Sequence[tuple[int, Row]]
"""CSV rows, each paired with the number of the line on which it starts."""


@redact_errors
def normalize_csv(data: bytes, settings: CsvSettings, *, is_offer: bool = False) -> bytes:
    """Convert a CSV file to the canonical format: UTF-8, comma-separated, with the header in the first row.

    A file that is already in that format is returned unchanged.

    Args:
        is_offer: whether a site offers the file for pooled queries. Its rows without values are then removed, because
            they would be counted, and its columns aren't checked for codes that resemble numbers.

    Raises:
        `UnwritableError`: if the file is not a table or is ambiguous. The message gives the line and the fix.
    """
    table = detect_csv_layout(partial(io.BytesIO, data), settings, keeps_empty_rows=not is_offer)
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
    open_bytes: Callable[[], BinaryIO], settings: CsvSettings, *, keeps_empty_rows: bool = True
) -> CsvLayout:
    """Detect a CSV file's encoding, separator, and header, without loading the file into memory.

    `open_bytes` must return an independent stream at the start of the file each time it is called.
    """
    table = _detect_layout(_CsvFile(open_bytes, _detect_encoding(open_bytes, settings)), settings)
    return replace(table, keeps_empty_rows=keeps_empty_rows)


def convert_to_utf8_with_commas(data: bytes) -> bytes:
    """Convert a CSV file that Comity only inspects to comma-separated UTF-8, with the header in the first row.

    Such a file has no settings. If it is comma-separated, it may therefore have stray quotes, short rows, or a header
    that resembles data, which ordinary readers accept too.

    Raises:
        `FileFormatError`: if the file's columns can't be determined.
    """
    open_bytes = partial(io.BytesIO, data)
    file = _CsvFile(open_bytes, _detect_encoding(open_bytes, CsvSettings()))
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


class _MissingHeaderError(FileFormatError):
    """The first row appears to contain data instead of column names."""


@dataclass(frozen=True, slots=True)
class _CsvFile:
    """The bytes of a CSV file, with its encoding and separator.

    Attributes:
        padded: whether spaces surround the separators.
        is_strict: whether an unclosed quote, or text after a closing quote, is an error.
        keeps_quotes: whether quoted cells are read with their quotes, which is achieved by tripling each quote.
    """

    open_bytes: Callable[[], BinaryIO]
    encoding: str
    separator: str = ","
    padded: bool = False
    is_strict: bool = True
    keeps_quotes: bool = False

    def open_text(self) -> io.TextIOWrapper:
        """Return a text stream over the file that preserves its line endings."""
        return io.TextIOWrapper(self.open_bytes(), self.encoding, errors="replace", newline="")

    def iter_rows(
        self, above: int, lines: Iterable[str] | None = None, *, keeps_empty_cells: bool = False
    ) -> Iterator[tuple[int, Row]]:
        """Yield `(line_number, row)` for each row, skipping the first `above` lines.

        A line with no values, such as a horizontal rule, is yielded as an empty row. With `keeps_empty_cells`, a line
        of separators is yielded with its cells. A caller that has already skipped the first lines passes the rest as
        `lines`.
        """
        is_pipe_separated = self.separator == "|"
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
                elif is_pipe_separated or row[0][:1] in "-=`\x1a":
                    # In a single-column table, a cell of dashes is data.
                    if row in _END_MARKERS or (
                        (is_pipe_separated or row[1:]) and _HORIZONTAL_RULE.fullmatch("".join(row))
                    ):
                        row.clear()
                    elif is_pipe_separated and self.padded:
                        row = list(map(str.strip, row))  # noqa: PLW2901  # strip the padding of a pipe-separated table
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
        has_note_like_rows: whether some regular data rows start like footnotes.
        keeps_empty_rows: whether a row of empty cells is data, provided that a row with a value follows it.
    """

    file: _CsvFile
    lines_above_header: int
    names: Row
    used_columns: Sequence[int]
    has_units_row: bool
    has_note_like_rows: bool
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
            and (self.file.encoding, self.file.separator) == (_UTF8, ",")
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
            if (row or width > 1) and (len(row) != width or self._is_footnote(row)):
                return False
            last_row = row
        return width == 1 or any(map(str.strip, last_row))

    def iter_data_rows(self, above: int = 0, lines: Iterable[str] | None = None) -> Iterator[tuple[int, Row]]:
        """Yield `(line_number, row)` for each data row after the header, with only the cells of the used columns.

        To continue after a data row, pass the number of lines up to its end as `above`, and the rest as `lines`.

        Raises:
            `UnwritableError`: if a row doesn't match the header, or is a footnote.
        """
        last = self.used_columns[-1]
        uses_all_columns = len(self.used_columns) == len(self.names)
        above = max(above, self.lines_above_header)
        header_rows = 2 if self.has_units_row else 1
        rows_to_skip = header_rows if above == self.lines_above_header else 0
        is_below_gap = False
        empty_rows: list[tuple[int, Row]] = []
        for line, row in self.file.iter_rows(above, lines, keeps_empty_cells=self.keeps_empty_rows):
            if not any(map(str.strip, row)) and (last or row != [""]):
                if len(row) > last and not rows_to_skip:
                    empty_rows.append((line, [row[position] for position in self.used_columns]))
                is_below_gap = True
                continue
            yield from empty_rows
            empty_rows.clear()
            if rows_to_skip:
                rows_to_skip -= 1
            elif len(row) <= last or self._is_footnote(row, is_below_gap=is_below_gap):
                self._raise_row_error(line, row)
            elif uses_all_columns and len(row) == len(self.names):
                yield line, row
            elif any(cell.strip() for position, cell in enumerate(row) if position not in self.used_columns):
                self._raise_row_error(line, row)
            else:
                yield line, [row[position] for position in self.used_columns]
            is_below_gap = False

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

    def _is_footnote(self, row: Row, *, is_below_gap: bool = False) -> bool:
        """Check whether a CSV row is a footnote below the table.

        A footnote has text only in the first column, and meets one of these conditions:

        - It follows a blank line, or a row of empty cells in a file that isn't canonical.
        - It starts with a marker such as `*` or `Source: `, and the table's data rows don't start that way.
        """
        if len(row) == 1 or row[1] or any(map(str.strip, row[1:])):
            return False
        if is_below_gap and not self.is_canonical:
            return True
        return not self.has_note_like_rows and _FOOTNOTE_START.match(row[0]) is not None

    def _raise_row_error(self, line: int, row: Row) -> NoReturn:
        cells = len(row) if len(row) != len(self.names) else len(list(filter(str.strip, row)))
        separator_name = _SEPARATORS.get(self.file.separator, repr(self.file.separator))
        remedy = (
            f"Quote any field that contains {separator_name}."
            if cells > len(self.used_columns)
            else "Remove the line if it is a note, or fill the empty fields with NA."
        )
        raise FileFormatError(
            f"Line {line} of the CSV file has {pluralize(cells, 'field')} separated by {separator_name}, but the"
            f" header on line {self.lines_above_header + 1} has {len(self.used_columns)}.",
            remedy,
        )


def _detect_encoding(open_bytes: Callable[[], BinaryIO], settings: CsvSettings) -> str:
    data = open_bytes().read(len(codecs.BOM_UTF8) + _PREFIX_LENGTH)
    prefix = data.removeprefix(codecs.BOM_UTF8)[:_PREFIX_LENGTH].lstrip().lower()
    for start, (kind, advice) in _OTHER_FORMATS.items():
        if prefix.startswith(start):
            raise FileFormatError(
                f"The file is {kind}, not CSV.", advice, "format" if kind == _PARQUET else ""
            )
    if b"ASCII SPSS PORT FILE" in data[:_PREFIX_LENGTH]:
        raise FileFormatError("The file is an SPSS file, not CSV.", _EXPORT)
    bom_encoding = next(
        (encoding for mark, encoding in _BYTE_ORDER_MARKS.items() if data.startswith(mark)), ""
    )
    if not bom_encoding and not settings.encoding and _UTF16_WITHOUT_BOM.match(data):
        likely = "utf-16-be" if data.startswith(b"\0") else "utf-16-le"
        raise FileFormatError(
            "The CSV file appears to be UTF-16 without a byte order mark.",
            f'Set `encoding = "{likely}"`.',
            "encoding",
            replace(settings, encoding=likely),
        )
    encoding = bom_encoding or settings.encoding or _UTF8
    if _is_binary(open_bytes, encoding):
        raise FileFormatError("The file contains binary data, not CSV.", _EXPORT)
    if codecs.lookup(encoding).name in ("utf-8", _UTF8):
        return _UTF8
    if not bom_encoding and not _can_decode(open_bytes, "ascii") and _can_decode(open_bytes, _UTF8):
        raise FileFormatError(
            f"The CSV file is encoded as UTF-8, not {encoding}.",
            "Remove the `encoding` setting.",
            "encoding",
            replace(settings, encoding=""),
        )
    return encoding


def _is_binary(open_bytes: Callable[[], BinaryIO], encoding: str) -> bool:
    """Check whether a file is binary, meaning that it isn't valid UTF-8 and its first line has a NUL character."""
    first_line = _CsvFile(open_bytes, encoding).open_text().readline(_DECODE_BLOCK_BYTES)
    return "\0" in first_line and not _can_decode(open_bytes, _UTF8)


def _iter_blocks(open_bytes: Callable[[], BinaryIO]) -> Iterator[bytes]:
    return iter(partial(open_bytes().read, _DECODE_BLOCK_BYTES), b"")


def _can_decode(open_bytes: Callable[[], BinaryIO], encoding: str) -> bool:
    decoder = codecs.getincrementaldecoder(encoding)()
    try:
        for block in _iter_blocks(open_bytes):
            decoder.decode(block)
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        return False
    return True


def _require_lines_within_limit(open_bytes: Callable[[], BinaryIO]) -> None:
    """Reject a file with a line that exceeds `ROW_BYTES_MAX`, before any time is spent on parsing it."""
    length = 0
    for number, block in enumerate(_iter_blocks(open_bytes)):
        text = block.replace(b"\r", b"\n")
        first_break = text.find(b"\n")
        length += len(text) if first_break < 0 else first_break
        if length > csv_cells.ROW_BYTES_MAX:
            line = 1 + sum(earlier.count(b"\n") for earlier in islice(_iter_blocks(open_bytes), number))
            raise csv_cells.build_long_row_error(f"Line {line}")
        if first_break >= 0:
            length = len(text) - 1 - text.rfind(b"\n")


def _detect_layout(file: _CsvFile, settings: CsvSettings) -> CsvLayout:
    _require_lines_within_limit(file.open_bytes)
    # Python's default field size limit is below the maximum row length. The limit is process-wide.
    csv.field_size_limit(max(csv.field_size_limit(), csv_cells.ROW_BYTES_MAX))
    preamble = _PREAMBLE.match(file.open_text().read(_PREFIX_LENGTH))
    above = settings.header - 1 if settings.header or not preamble else preamble[0].count("\n")
    file = _detect_separator(file, above, settings.separator or (preamble and preamble[1]) or "")
    if not _can_decode(file.open_bytes, file.encoding):
        _raise_decode_error(file, settings)
    rows = file.sample_rows(above)
    if not rows:
        raise FileFormatError("The CSV file is empty.", "It must contain at least a header row.")
    first = 0 if settings.header else _measure_row_fit(rows)[1].index(True)
    names = rows[first][1]
    has_outer_pipes = file.separator == "|" and not names[0] and not names[-1]
    if has_outer_pipes or (names[1:] and all(cell.startswith(" ") for cell in names[1:])):
        has_spaces = any(cell.startswith(" ") for _, row in rows[first + 1 :] for cell in row[1:])
        file = replace(file, padded=has_outer_pipes or has_spaces)
        rows = file.sample_rows(above)
    line, names = rows[first]
    problem = _find_header_error(rows[first:], header=bool(settings.header), units=settings.units)
    if titles := [(above, len(row)) for above, row in rows[:first] if not row[0].startswith("#")]:
        title, cells = titles[-1]
        if isinstance(problem, _MissingHeaderError):
            raise FileFormatError(
                f"Line {title} of the CSV file has {pluralize(cells, 'field')}, but line {line} has {len(names)}.",
                "Give every column a name. In R, omit row names with row.names = FALSE.",
            )
        problem = problem or FileFormatError(
            f"Line {title} of the CSV file is not the header row.",
            f"Set `header = {line}`.",
            "header",
            replace(settings, header=line),
        )
    if problem:
        raise problem
    below = [row for _, row in rows[first + 1 :]]
    has_first = not below or any(row[0].strip() for row in below) or len(names) == 1
    used_columns = [
        position for position, name in enumerate(names) if name.strip() or (not position and has_first)
    ]
    notes = any(_FOOTNOTE_START.match(row[0]) for row in below if any(map(str.strip, row[1:])))
    return CsvLayout(
        file, line - 1, names, used_columns, has_units_row=bool(settings.units), has_note_like_rows=notes
    )


def _measure_row_fit(rows: NumberedRows) -> tuple[int, list[bool]]:
    """Measure how consistently a CSV file's rows form a table.

    The table's width is taken from the rows that have the most common number of cells. It extends to the last column in
    which any of those rows has a value. A row fits the table if it has enough cells to fill that width, and no values
    beyond it.

    Returns:
        The most common number of cells per row, and a list that says whether each row fits.
    """
    below = list(dropwhile(lambda row: row[1][0].startswith("#"), rows)) or rows
    width = Counter(len(row) for _, row in below).most_common(1)[0][0]
    filled = [
        max(position for position, cell in enumerate(row) if cell.strip() or not position) + 1
        for _, row in rows
    ]
    columns = max(last for last, (_, row) in zip(filled, rows, strict=True) if len(row) == width)
    return width, [last <= columns <= len(row) for last, (_, row) in zip(filled, rows, strict=True)]


def _detect_separator(file: _CsvFile, above: int, separator: str) -> _CsvFile:
    """Detect a CSV file's field separator, and return a copy of `file` that uses it.

    Each possible separator is tried on a sample of the rows. The one that splits the most rows into a consistent number
    of columns is chosen.
    """
    scores: dict[str, float] = {}
    for candidate in separator or _SEPARATORS:
        with contextlib.suppress(UnwritableError):
            rows = replace(file, separator=candidate).sample_rows(above)
            width, fitting = _measure_row_fit(rows) if rows else (0, [])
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
    """Reject a file whose header suggests another separator, which may have lost only because of malformed rows."""
    rows = file.sample_rows(above)
    names = rows[_measure_row_fit(rows)[1].index(True)][1]
    for mark in _SEPARATORS.keys() - {file.separator}:
        count = "".join(names).count(mark)
        is_in_most_rows = 2 * sum(mark in "".join(row) for _, row in rows) > len(rows)
        # A column name may contain punctuation, but rarely a tab.
        if is_in_most_rows and count >= (1 if mark == "\t" else len(names)):
            _raise_separator_error(file, above, mark, f'`separator = "{file.separator}"` if it is not')


def _require_single_column(file: _CsvFile, above: int) -> None:
    """Reject a file that no separator splits consistently, unless it really has only one column.

    Otherwise, a malformed file would become a single column, and no rule would match the columns inside it.
    """
    try:
        lines = [row[0] for _, row in file.sample_rows(above)]
    except FileFormatError:
        # With the wrong separator, the first quoted cell looks malformed, so look for the error with the right one.
        names = replace(file, is_strict=False).sample_rows(above)[0][1]
        for mark in _SEPARATORS:
            if len(names) == 1 and mark in names[0]:
                replace(file, separator=mark).sample_rows(above)
        raise
    if not lines:
        return
    marks = [mark for mark in _OTHER_SEPARATOR.findall(lines[0]) if _is_likely_separator(mark, lines)]
    # The header may be below a title.
    cells = [
        row[0] for _, row in replace(file, keeps_quotes=True).sample_rows(above) if not row[0].startswith("#")
    ]
    for mark in _SEPARATORS:
        if 2 * sum(mark in cell and not cell.startswith('"') for cell in cells) > len(cells):
            marks.insert(0, mark)
    if marks:
        _raise_separator_error(file, above, marks[0], '`separator = ","` if the file has only one column')


def _is_likely_separator(mark: str, lines: Sequence[str]) -> bool:
    """Check whether a character, or a run of spaces, in the first of a file's lines appears to separate columns."""
    if mark in _SEPARATORS or not mark.isprintable():
        return True
    if len(lines) == 1 or len(mark) > 1:
        return len(lines) > 1
    matching = sum(line.count(mark) == lines[0].count(mark) for line in lines)
    if mark == " ":
        # Treat two words as one cell.
        return matching == len(lines) and any(map(str.isdigit, lines[1]))
    return 2 * matching > len(lines)


def _raise_separator_error(file: _CsvFile, above: int, mark: str, alternative: str) -> NoReturn:
    """Raise an error for a file that seems to be separated by `mark`, reporting a malformed quote if there is one."""
    problem = f"The fields in the CSV file appear to be separated by {mark[:1]!r}."
    remedy = f"Set `separator = {json.dumps(mark)}`"
    if len(mark) > 1:
        remedy = "Use a single character between fields"
    else:
        try:
            replace(file, separator=mark).sample_rows(above)
        except FileFormatError as exc:
            problem = f"{problem} {exc.problem}"
            remedy = "Fix that line"
    raise FileFormatError(problem, f"{remedy}, or set {alternative}.", "separator")


def _raise_decode_error(file: _CsvFile, settings: CsvSettings) -> NoReturn:
    """Raise an error that locates the first byte that is invalid in the file's encoding, and suggests a fix."""
    line, row = next(
        (numbered for numbered in file.iter_rows(0) if _REPLACEMENT_CHAR in "".join(numbered[1])),
        (1, [_REPLACEMENT_CHAR]),
    )
    column = next(column for column, cell in enumerate(row, 1) if _REPLACEMENT_CHAR in cell)
    encoding = file.encoding.removesuffix("-sig").upper()
    problem = (
        f"Line {line}, column {column} of the CSV file contains a character that is not valid {encoding}."
    )
    if file.encoding != _UTF8:
        raise FileFormatError(problem, "Set `encoding` to the file's encoding.", "encoding")
    non_ascii = invalid = 0
    for text in iter(partial(file.open_text().read, _DECODE_BLOCK_BYTES), ""):
        non_ascii += len(text) - len(text.encode("ascii", "ignore"))
        invalid += text.count(_REPLACEMENT_CHAR)
    if non_ascii > 2 * invalid:
        raise FileFormatError(
            problem, "The file is otherwise mostly valid UTF-8, so this character is corrupted. Fix it."
        )
    raise FileFormatError(
        problem,
        'Set `encoding`, for example `encoding = "cp1252"` for Western European Windows.',
        "encoding",
        None if settings.encoding else replace(settings, encoding="cp1252"),
    )


def _serialize_canonical_csv(table: CsvLayout) -> bytes:
    sink = io.BytesIO()
    text = io.TextIOWrapper(sink, "utf-8", newline="")
    writer = csv.writer(text, lineterminator="\n")
    names = [table.names[position].strip() for position in table.used_columns]
    for row in chain([names], (row for _, row in table.iter_data_rows())):
        if "\r" in "".join(row):
            # An unquoted \r ends a row, and Python's CSV writer doesn't quote it before Python 3.13.
            text.write(",".join(map(csv_cells.quote_if_needed, row)) + "\n")
        else:
            writer.writerow(row)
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
    table: CsvLayout, batches: Iterable[Table], decimal: str, *, checks_codes: bool = True
) -> list[str]:
    """Return the numeric columns that have a decimal comma or thousands separators, given all of a file's cells.

    `decimal` is the decimal separator that the file uses. If it is empty, the separator is unknown, so this function
    raises an error for any number that would need rewriting. With `checks_codes`, columns that may contain codes
    are handled by `_find_quoted_codes`.
    """
    names = table.column_names
    candidates = list(product(range(len(names)), decimal or NUMBER_PATTERNS))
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
            if _MISSING_VALUE.match(row[position]):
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
    if not all(_ANY_NUMBER.match(cell) or _MISSING_VALUE.match(cell) for cell in head):
        return False
    others = column.filter(pc.invert(pc.ascii_is_decimal(column)))
    pattern = f"{NUMBER_PATTERNS[decimal_separator]}|{MISSING_VALUE_PATTERN}"
    return not len(others) or bool(pc.all(pc.match_substring_regex(others, pattern)).as_py())


def _find_header_error(rows: NumberedRows, *, header: bool, units: bool | None) -> FileFormatError | None:
    """Return an error if the first CSV row might not be a valid header, or `None` if it clearly is one.

    A header must look different from the rows below it, for example by having text above numbers. A row is not a header
    if one of its cells resembles those below, like `4711` above `4712`. However, a row whose cells form a series, such
    as consecutive years, can still be a header.

    Args:
        header: whether the user has specified that the first row is the header.
        units: whether the second row contains units of measurement, according to the user. `None` if the user didn't
            say.
    """
    lines = [line for line, _ in rows]
    cells = [row for _, row in rows]
    roles: list[str] = []
    for position, row in enumerate(
        cells[: 1 if units is not None else 2 if header else HEADER_CANDIDATE_ROWS]
    ):
        roles.append(_classify_row(row, cells[position + 1 :]))
        if position and roles[position] == "values":
            break
    names_error = _explain_invalid_names(cells[0], cells[1:])
    # A row that follows a data row can't be the header.
    other = max((position for position, role in enumerate(roles) if position and role == "names"), default=0)
    has_units = other == 1
    if header:
        roles[0] = ""
    elif cells[0][0].startswith("#"):
        other = next((position for position, row in enumerate(cells) if not row[0].startswith("#")), 0)
        other = other if roles[other : other + 1] not in ([], ["values"]) else 0
    elif names_error and not other and roles[1:] not in ([], ["values"]):
        other = 1
    if other:
        first_is_header = not names_error and roles[0] != "values"
        other_is_invalid = _explain_invalid_names(cells[other], cells[other + 1 :]) or (
            cells[0][0].strip() and not cells[other][0].strip()
        )
        remedies = [] if other_is_invalid or header else [f"`header = {lines[other]}`"]
        if first_is_header and has_units:
            remedies += [f"`units = true` if line {lines[1]} contains units", "`units = false` if it is data"]
        elif first_is_header:
            remedies.append(f"`header = {lines[0]}`")
        if remedies:
            return FileFormatError(
                f"The header of the CSV file could be on line {lines[0]} or line {lines[other]}.",
                f"Set {', or '.join(remedies)}.",
                "header",
            )
        return FileFormatError(
            f"The header of the CSV file spans lines {lines[0]} and {lines[other]}.",
            "Put one name for each column on a single line.",
        )
    if roles[0] == "values":
        return _build_missing_header_error(lines, cells)
    return (
        FileFormatError(f"Invalid header on line {lines[0]} of the CSV file: {names_error}")
        if names_error
        else None
    )


def _build_missing_header_error(lines: Sequence[int], cells: Sequence[Row]) -> FileFormatError:
    """Build the error for a CSV file whose first row looks like data, or is a header that is repeated further down."""
    if cells[0] in cells[1:] and not any(map(_VALUE.fullmatch, cells[0])) and len(cells[0]) > 1:
        return FileFormatError(
            f"Line {lines[cells.index(cells[0], 1)]} of the CSV file repeats line {lines[0]}.",
            "If it is a repeated header, remove it.",
        )
    return _MissingHeaderError(
        f"Line {lines[0]} of the CSV file appears to contain data instead of column names.",
        "Add a header row above it, or set `header` to the number of the header line"
        f" (`header = {lines[0]}` if this line is the header).",
        "header",
    )


def _explain_invalid_names(names: Row, below: Sequence[Row]) -> str:
    """Return a message that describes an invalid CSV header and its fix, or an empty string if the header is valid.

    Names must be unique, and every column that has values needs a name, except the first column.
    """
    positions: dict[str, int] = {}
    for position, name in enumerate(map(str.strip, names)):
        if not name and position and any(row[position].strip() for row in below if position < len(row)):
            return f"column {position + 1} contains values but has no name. Give it a name."
        if name and positions.setdefault(name, position) != position:
            return f"columns {positions[name] + 1} and {position + 1} are both named {name!r}. Rename one of them."
    return ""


def _classify_row(row: Row, below: Sequence[Row]) -> Literal["names", "values", ""]:
    """Classify a CSV row as a header (`"names"`), data (`"values"`), or unknown (`""`).

    Text above a column of numbers suggests a header. A cell that resembles the cells below it suggests data.
    """
    # A row of units can consist only of symbols, such as `-` and `%`.
    looks_like_header = not any(map(str.isalnum, "".join(row)))
    resembles_data = False
    values: list[tuple[int, str, Row]] = []
    for position, cell in enumerate(map(str.strip, row)):
        if _MISSING_VALUE.match(cell):
            continue
        others = [lower[position].strip() for lower in below if position < len(lower)]
        others = [other for other in others if not _MISSING_VALUE.match(other)]
        if _VALUE.fullmatch(cell):
            values.append((position, cell, others))
        elif others and all(map(_VALUE.fullmatch, others)):
            looks_like_header = True
        else:
            resembles_data = resembles_data or cell in others or _matches_column_pattern(cell, others)
    # pandas and R leave the header cell above the row labels empty.
    if values and not _can_be_column_labels(values, named=looks_like_header or not row[0].strip()):
        return "values"
    return "names" if looks_like_header else "values" if resembles_data else ""


def _can_be_column_labels(values: Sequence[tuple[int, str, Row]], *, named: bool) -> bool:
    """Check whether the numbers and dates in a CSV row could be column names rather than data.

    The result is true in these cases:

    - The values are years.
    - The values form a series, such as 1, 2, 3.
    - The values are dates, and the cells below them are numbers.
    """
    numbers: list[tuple[int, str]] = []
    for position, cell, others in values:
        if _is_year(cell) and 2 * sum(map(_is_year, others)) <= len(others):
            continue
        if _matches_column_pattern(cell, others):
            numbers.append((position, cell))
        elif not others or (len(values) == 1 and not all(map(_VALUE.fullmatch, others))):
            return False
    try:
        series = [float(cell.replace(",", ".")) for _, cell in numbers]
    except ValueError:
        return False
    if len(series) < 2:  # noqa: PLR2004  # a series needs at least two numbers
        return not series
    if all(left < right for left, right in pairwise(series)) and (named or len(series) >= _SERIES_LENGTH_MIN):
        return True
    # A series that starts at 1 in the first column may be the row numbers of an export, so it doesn't count.
    return series == list(range(len(series))) or (
        numbers[0][0] > 0 and series == list(range(1, len(series) + 1))
    )


def _is_year(cell: str) -> bool:
    return cell.isdecimal() and int(cell) in _YEARS


def _matches_column_pattern(cell: str, others: Row) -> bool:
    """Check whether a cell has the same character pattern as at least half of the cells below it.

    Examples of patterns are two words, or a letter followed by digits.
    """
    pattern = _compute_cell_pattern(cell)
    return bool(pattern) and 2 * sum(_compute_cell_pattern(other) == pattern for other in others) >= max(
        1, len(others)
    )


@lru_cache(1_024)
def _compute_cell_pattern(cell: str) -> str:
    """Return a cell's character pattern, such as `9` for a number, `A9.9` for `I21.4`, or `Aa Aa` for a full name.

    A single word has an empty pattern.
    """
    if _ANY_NUMBER.match(cell):
        return "9"
    text = "".join("A" if char.isupper() else "a" if char.isalpha() else char for char in cell)
    text = re.sub(r"\d+", "9", text)
    if "9" in text and "@" not in text:
        return text
    return re.sub(r"(.)\1+", r"\1", text) if re.search(r"[ @]", text) else ""

"""Recognise the encoding, separator, header and decimal sign of a CSV file that a step wrote or a site offers.

The file is brought into one form: UTF-8, commas, and the names in the first row.

Spreadsheets, Windows and people save CSV in many ways, and readers guess differently. Here a file has one safe reading,
or it is refused:

- One separator divides the rows alike. Each row has a cell for each name.
- Each column has a name of its own, and the first row is the only one that can have the names (`_find_header_error`).
- The numbers of a column are the same under each decimal sign.

If a file has several readings, the message names the setting that decides. A file in the one form stays as it was
written.
"""

from __future__ import annotations

import codecs
import contextlib
import csv
import io
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain, dropwhile, islice, pairwise
from typing import Any, Final, Literal, NoReturn, TypeAlias

from comity.steps.tables import csv_cells
from comity.steps.tables.arrow import pc, redact_errors
from comity.steps.tables.formats import CsvSettings, FileFormatError, UnwritableError, pluralize
from comity.steps.tables.pandas_types import convert_to_pandas

SAMPLE_ROWS: Final = 100
"""Rows from which the separator and the names are recognised. The other rows have to fit them."""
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
"""Byte-order marks. UTF-32 goes first, because its mark begins with the mark of UTF-16."""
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
"""Files of other kinds, by their first bytes in small letters."""
_UTF16_WITHOUT_BOM: Final = re.compile(rb"[^\0]\0[^\0]\0|\0[^\0]\0[^\0]")
"""The first letters of a text in UTF-16 without a mark."""
_PREAMBLE: Final = re.compile(r'(?:[ \t]*\r?\n|```.*\n|"?sep=(.)"?\r?\n)*', re.IGNORECASE)
"""Lines above the table: the fence of Markdown, and the separator that Excel names."""
_END_MARKERS: Final = (["```"], ["\x1a"])
"""Last lines that are no rows: the end of a fence, and the sign with which DOS ends a file."""
_HORIZONTAL_RULE: Final = re.compile(r"[\s:+]*(---|===)[\s:+=-]*")
"""The cells of a ruled line."""
_FOOTNOTE_START: Final = re.compile(r"\s*[*(\u00a9]|.+:\s")
"""The beginning of a note below a table."""
_OTHER_SEPARATOR: Final = re.compile(r"[^\w\s\"'().#-]| +")
"""Characters that could separate cells besides `_SEPARATORS`."""
_REPLACEMENT_CHAR: Final = "\ufffd"
"""Replaces bytes that are no letters in the encoding of the file."""

HEADER_CANDIDATE_ROWS: Final = 10
"""Rows that may have the names, if none of them has values."""
THOUSANDS_SEPARATORS: Final = " \u00a0\u2009\u202f'\u2019"
"""Signs between thousands in every country."""
_NUMBER: Final = r"^\s*(([+{1}]?\d+|[{1}]?{2})([{0}]\d+)?|([+{1}]?|\+{2})[{0}]\d+)([eE][+-]?\d+)?\s*$"
_GROUPED: Final = r"[1-9]\d{{0,2}}([{0}{1}]\d{{3}})+"
UNICODE_MINUS: Final = "\u2212"
"""The minus sign of typography, which programs write in some countries with a decimal comma."""
NUMBER_PATTERNS: Final = {
    sign: _NUMBER.format(sign, minus, _GROUPED.format(other, THOUSANDS_SEPARATORS))
    for sign, other, minus in ((",", ".", rf"\-{UNICODE_MINUS}"), (".", ",", r"\-"))
}
"""A number, by its decimal sign. SPSS writes `,5` for 0,5. `+49 221 478` is no number."""
MISSING_VALUE_PATTERN: Final = (
    "^([-\\s.*?/\u2013\u2014\u2026]*|([A-Za-z]\\.\\s?){2,}"
    "|#?N/?A|n/a|#N/A N/A|<NA>|[Nn]a[Nn]|NULL|null|None)$"
)
"""A cell without a value, such as `-`, `k.A.` or `NaN`."""
_MISSING_VALUE: Final = re.compile(MISSING_VALUE_PATTERN)
_ANY_NUMBER: Final = re.compile("|".join(NUMBER_PATTERNS.values()))
_VALUE: Final = re.compile(r"[+-]?[.,]?\d[\d\s.,:/+\-TZeE%'\u2019]*")
"""A number, a date or a time."""
_YEARS: Final = range(1900, 2101)
_SERIES_LENGTH_MIN: Final = 8
"""Numbers that hardly rise from column to column by chance."""

Row: TypeAlias = list[str]
NumberedRows: TypeAlias = Sequence[tuple[int, Row]]
"""Rows, each with the number of the line in which it begins."""


@redact_errors
def normalize_csv(data: bytes, settings: CsvSettings) -> bytes:
    """The same table in the one form. A file that already has this form is returned as it is.

    Raises:
        UnwritableError: the file is not a table, or has several readings. The message names the line and the cure.
    """
    # Python's limit is shorter than the longest row. It holds for the whole process.
    csv.field_size_limit(max(csv.field_size_limit(), csv_cells.ROW_BYTES_MAX))
    table = _detect_layout(_CsvFile(data, _detect_encoding(data, settings)), settings)
    normalized = data if table.is_canonical() else _serialize_canonical_csv(table)
    changed: list[str] = []
    # Otherwise the decimal sign is a point, because numbers with a comma would need quotes.
    if table.file.separator != "," or settings.decimal:
        normalized, changed = _normalize_decimal_separators(table, normalized, settings.decimal)
    if normalized is data or b'"' not in data:
        return normalized
    return csv_cells.quote_text_columns(
        normalized, [name for name in _find_quoted_text_columns(table, normalized) if name not in changed]
    )


def convert_to_utf8_with_commas(data: bytes) -> bytes:
    """A file that is only checked, in UTF-8 and with commas. A file with several readings is returned as it is."""
    with contextlib.suppress(UnwritableError):
        table = _detect_layout(_CsvFile(data, _detect_encoding(data, CsvSettings())), CsvSettings())
        if (table.file.encoding, table.file.separator) != (_UTF8, ","):
            return _serialize_canonical_csv(table)
    return data


class _MissingHeaderError(FileFormatError):
    """The first row appears to contain data instead of column names."""


@dataclass(frozen=True, slots=True)
class _CsvFile:
    """A file with its encoding and separator. `padded`: spaces are around the separators."""

    data: bytes
    encoding: str
    separator: str = ","
    padded: bool = False

    def open_text(self) -> io.TextIOWrapper:
        """The text, with the line ends of the file."""
        return io.TextIOWrapper(io.BytesIO(self.data), self.encoding, errors="replace", newline="")

    def iter_rows(self, above: int) -> Iterator[tuple[int, Row]]:
        """The rows below so many lines, each with the number of the line in which it begins.

        A line without any value, such as a ruled one, is an empty row.
        """
        is_pipe_separated = self.separator == "|"
        lines = islice(self.open_text(), above, None)
        reader = csv.reader(lines, delimiter=self.separator, skipinitialspace=self.padded, strict=True)
        line = above + 1
        try:
            for row in reader:
                if not any(map(str.strip, row)) and row != [""]:
                    row.clear()
                elif is_pipe_separated or row[0][:1] in "-=`\x1a":
                    # A table of one column can have a cell of dashes.
                    if row in _END_MARKERS or (
                        (is_pipe_separated or row[1:]) and _HORIZONTAL_RULE.fullmatch("".join(row))
                    ):
                        row.clear()
                    elif is_pipe_separated and self.padded:
                        row = list(map(str.strip, row))  # noqa: PLW2901  # the padding of a table with bars
                yield line, row
                line = above + reader.line_num + 1
        except csv.Error:
            raise FileFormatError(
                f"Line {line} of the CSV file has an unclosed quote, or text after a closing quote."
            ) from None

    def sample_rows(self, above: int) -> NumberedRows:
        """The first rows with a value."""
        return list(islice((numbered for numbered in self.iter_rows(above) if numbered[1]), SAMPLE_ROWS))


@dataclass(frozen=True, slots=True)
class _CsvLayout:
    """A file with its recognised reading.

    Attributes:
        above: the number of lines above the names.
        names: the cells of that line.
        kept: the columns that have a name or a value, by their positions.
        units: the row below the names holds units, and is left out.
        notes: rows of the table look like notes.
    """

    file: _CsvFile
    lines_above_header: int
    names: Row
    used_columns: Sequence[int]
    has_units_row: bool
    has_note_like_rows: bool

    def is_canonical(self) -> bool:
        """Whether the file has the one form.

        pandas and R write the numbers of rows below a first empty name. Readers call that column `Unnamed: 0`.
        """
        width, rows = len(self.names), self.file.iter_rows(0)
        return (
            not (self.lines_above_header or self.file.padded or self.has_units_row)
            and (self.file.encoding, self.file.separator) == (_UTF8, ",")
            and all(name == name.strip() for name in self.names)
            and len(self.used_columns) == width
            and all(len(row) == width and not self._is_footnote(row) for _, row in rows if row or width > 1)
        )

    def iter_data_rows(self) -> Iterator[tuple[int, Row]]:
        """The rows below the names that hold a value, with the cells of the kept columns.

        Raises:
            UnwritableError: a row does not fit the names, or is a note.
        """
        last, uses_all_columns = self.used_columns[-1], len(self.used_columns) == len(self.names)
        rows_to_skip, is_below_gap = 1 + self.has_units_row, False
        for line, row in self.file.iter_rows(self.lines_above_header):
            if not row or (last and row == [""]):
                is_below_gap = True
                continue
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

    def _is_footnote(self, row: Row, *, is_below_gap: bool = False) -> bool:
        """Whether a row is a note, which is alone in the first column."""
        if len(row) == 1 or row[1] or any(map(str.strip, row[1:])):
            return False
        return is_below_gap or (not self.has_note_like_rows and _FOOTNOTE_START.match(row[0]) is not None)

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


def _detect_encoding(data: bytes, settings: CsvSettings) -> str:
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
    if _is_binary(data, encoding):
        raise FileFormatError("The file contains binary data, not CSV.", _EXPORT)
    if codecs.lookup(encoding).name in ("utf-8", _UTF8):
        return _UTF8
    if not bom_encoding and not data.isascii() and _can_decode(data, _UTF8):
        raise FileFormatError(
            f"The CSV file is encoded as UTF-8, not {encoding}.",
            "Remove the `encoding` setting.",
            "encoding",
            replace(settings, encoding=""),
        )
    return encoding


def _is_binary(data: bytes, encoding: str) -> bool:
    """Whether the first line has a zero character, in a file that is not UTF-8."""
    first_line = _CsvFile(data, encoding).open_text().readline(_DECODE_BLOCK_BYTES)
    return "\0" in first_line and not _can_decode(data, _UTF8)


def _can_decode(data: bytes, encoding: str) -> bool:
    decoder = codecs.getincrementaldecoder(encoding)()
    try:
        for start in range(0, len(data), _DECODE_BLOCK_BYTES):
            decoder.decode(data[start : start + _DECODE_BLOCK_BYTES])
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        return False
    return True


def _detect_layout(file: _CsvFile, settings: CsvSettings) -> _CsvLayout:
    preamble = _PREAMBLE.match(file.open_text().read(_PREFIX_LENGTH))
    above = settings.header - 1 if settings.header or not preamble else preamble[0].count("\n")
    file = _detect_separator(file, above, settings.separator or (preamble and preamble[1]) or "")
    if not _can_decode(file.data, file.encoding):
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
    return _CsvLayout(
        file, line - 1, names, used_columns, has_units_row=bool(settings.units), has_note_like_rows=notes
    )


def _measure_row_fit(rows: NumberedRows) -> tuple[int, list[bool]]:
    """The number of cells that most rows have, and for each row whether it has a cell for each column with a value."""
    below = list(dropwhile(lambda row: row[1][0].startswith("#"), rows)) or rows
    width = Counter(len(row) for _, row in below).most_common(1)[0][0]
    filled = [
        max(position for position, cell in enumerate(row) if cell.strip() or not position) + 1
        for _, row in rows
    ]
    columns = max(last for last, (_, row) in zip(filled, rows, strict=True) if len(row) == width)
    return width, [last <= columns <= len(row) for last, (_, row) in zip(filled, rows, strict=True)]


def _detect_separator(file: _CsvFile, above: int, separator: str) -> _CsvFile:
    """The file with the separator that divides most of the first rows alike."""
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
    lines = [row[0] for _, row in file.sample_rows(above)] if not best and separator != "," else []
    if len(lines) <= 1:
        return file
    for mark in _OTHER_SEPARATOR.findall(lines[0]):
        if mark == " " and not any(map(str.isdigit, lines[1])):
            # Two words are one cell.
            continue
        is_other = separator and mark in _SEPARATORS
        if is_other or len(mark) > 1 or len({line.count(mark) for line in lines}) == 1:
            remedy = (
                "Use a single character between fields" if len(mark) > 1 else f'Set `separator = "{mark}"`'
            )
            raise FileFormatError(
                f"The fields in the CSV file appear to be separated by {mark[:1]!r}.",
                f'{remedy}, or set `separator = ","` if the file has only one column.',
                "separator",
            )
    return file


def _raise_decode_error(file: _CsvFile, settings: CsvSettings) -> NoReturn:
    """Refuse the file, naming the first byte that its encoding cannot decode, and the remedy."""
    line, row = next(
        (numbered for numbered in file.iter_rows(0) if _REPLACEMENT_CHAR in "".join(numbered[1])),
        (1, [_REPLACEMENT_CHAR]),
    )
    column = next(column for column, cell in enumerate(row, 1) if _REPLACEMENT_CHAR in cell)
    text = file.open_text().read()
    encoding = file.encoding.removesuffix("-sig").upper()
    problem = (
        f"Line {line}, column {column} of the CSV file contains a character that is not valid {encoding}."
    )
    if file.encoding != _UTF8:
        raise FileFormatError(problem, "Set `encoding` to the file's encoding.", "encoding")
    if len(text) - len(text.encode("ascii", "ignore")) > 2 * text.count(_REPLACEMENT_CHAR):
        raise FileFormatError(
            problem, "The file is otherwise mostly valid UTF-8, so this character is corrupted. Fix it."
        )
    raise FileFormatError(
        problem,
        'Set `encoding`, for example `encoding = "cp1252"` for Western European Windows.',
        "encoding",
        None if settings.encoding else replace(settings, encoding="cp1252"),
    )


def _serialize_canonical_csv(table: _CsvLayout) -> bytes:
    sink = io.BytesIO()
    text = io.TextIOWrapper(sink, "utf-8", newline="")
    minimal_writer = csv.writer(text, lineterminator="\n")
    quoting_writer = csv.writer(text, lineterminator="\n", quoting=csv.QUOTE_ALL)
    names = [table.names[position].strip() for position in table.used_columns]
    for row in chain([names], (row for _, row in table.iter_data_rows())):
        # Outside of quotes, \r ends a row. Python's writer does not quote it before 3.13.
        (quoting_writer if "\r" in "".join(row) else minimal_writer).writerow(row)
    text.flush()
    return sink.getvalue()


def _find_quoted_text_columns(table: _CsvLayout, data: bytes) -> list[str]:
    """The columns whose cells are text only by their quotes in the file. `data` is the table in the one form."""
    names = csv_cells.read_csv_header(data)
    texts = csv_cells.read_csv_strings(data, names, names)
    positions = [
        position
        for position, column in enumerate(texts.columns)
        if csv_cells.looks_numeric_or_boolean(column)
    ]
    if not positions:
        return []
    # With three quotes for each one, the reader gives each cell as it stands in the file.
    raw = replace(table.file, data=table.file.open_text().read().replace('"', '"""').encode(), encoding=_UTF8)
    lines, missing = {line for line, _ in table.iter_data_rows()}, frozenset(csv_cells.MISSING_VALUES)
    quoted, unquoted = set[int](), set[int]()
    for row in (row for line, row in raw.iter_rows(table.lines_above_header) if line in lines):
        for position, cell in enumerate(row[source_position] for source_position in table.used_columns):
            if cell not in missing:
                (quoted if cell.startswith('"') else unquoted).add(position)
    # The quotes of a file that quotes every cell tell nothing.
    candidates = (position for position in positions if position in quoted - unquoted)
    return [
        names[position]
        for position in candidates
        if unquoted or csv_cells.has_numeric_collisions(texts.column(position))
    ]


def _normalize_decimal_separators(table: _CsvLayout, data: bytes, decimal: str) -> tuple[bytes, list[str]]:
    """The uniform `data` with decimal points and no signs between thousands, and the columns that have changed.

    If `decimal` is empty, the sign is unknown, and a column of numbers that would change is refused.
    """
    names = csv_cells.read_csv_header(data)
    before = texts = csv_cells.read_csv_strings(data, names, names)
    changed: list[str] = []
    for position, column in enumerate(before.columns):
        # The first rows settle most columns of texts.
        head = column.slice(0, SAMPLE_ROWS).to_pylist()
        if not all(_ANY_NUMBER.match(cell) or _MISSING_VALUE.match(cell) for cell in head):
            continue
        if not csv_cells.has_regex_match(column, f"[.,{THOUSANDS_SEPARATORS}]"):
            continue
        for decimal_separator in decimal or NUMBER_PATTERNS:
            if not _is_numeric_column(column, decimal_separator):
                continue
            plain = pc.utf8_trim_whitespace(column)
            number = pc.replace_substring_regex(
                plain, f"[{THOUSANDS_SEPARATORS}{'.' if decimal_separator == ',' else ','}]", ""
            )
            if decimal_separator == ",":
                number = pc.replace_substring(pc.replace_substring(number, ",", "."), UNICODE_MINUS, "-")
                number = pc.replace_substring_regex(number, r"^([+-]?)\.", r"\10.")
            changes = pc.and_(
                pc.match_substring_regex(column, NUMBER_PATTERNS[decimal_separator]),
                pc.not_equal(number, plain),
            )
            if (first := pc.index(changes, value=True).as_py()) < 0:
                continue
            if not decimal:
                line, _ = next(islice(table.iter_data_rows(), first, None))
                raise FileFormatError(
                    f"The number on line {line},"
                    f" column {table.used_columns[position] + 1} ({names[position]!r}) of the CSV"
                    " file is ambiguous. It could contain either a decimal or a thousands separator.",
                    'Set `decimal = ","` to read 1.234 as 1234, or `decimal = "."` to read 1,234 as 1234.',
                    "decimal",
                )
            texts = texts.set_column(position, names[position], pc.if_else(changes, number, column))
            changed.append(names[position])
    return csv_cells.serialize_frame_to_csv(convert_to_pandas(texts)) if changed else data, changed


def _is_numeric_column(column: Any, decimal_separator: str) -> bool:
    """Whether all cells with a value are numbers with this decimal sign."""
    numbers, missing = (
        pc.match_substring_regex(column, pattern)
        for pattern in (NUMBER_PATTERNS[decimal_separator], MISSING_VALUE_PATTERN)
    )
    return bool(pc.all(pc.or_(numbers, missing), min_count=0).as_py())


def _find_header_error(rows: NumberedRows, *, header: bool, units: bool | None) -> FileFormatError | None:
    """Return an error if the first row may not be the header, or None if it is.

    Names are unlike the cells below them: text above numbers. A row is no names if a cell goes on below, as `4711` does
    above `4712`. Years and other labels in a series may be names all the same.

    Args:
        header: a person has said that this row has the names.
        units: a person has said whether the row below holds units.
    """
    lines, cells = [line for line, _ in rows], [row for _, row in rows]
    roles: list[str] = []
    for position, row in enumerate(
        cells[: 1 if units is not None else 2 if header else HEADER_CANDIDATE_ROWS]
    ):
        roles.append(_classify_row(row, cells[position + 1 :]))
        if position and roles[position] == "values":
            break
    names_error = _explain_invalid_names(cells[0], cells[1:])
    # No row below values has the names.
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
    """Return the error for a first row that looks like data. It may also be a header that is repeated below."""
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
    """The fault of the names, and its cure: each column with values needs a name. Only the first may be empty."""
    positions: dict[str, int] = {}
    for position, name in enumerate(map(str.strip, names)):
        if not name and position and any(row[position].strip() for row in below if position < len(row)):
            return f"column {position + 1} contains values but has no name. Give it a name."
        if name and positions.setdefault(name, position) != position:
            return f"columns {positions[name] + 1} and {position + 1} are both named {name!r}. Rename one of them."
    return ""


def _classify_row(row: Row, below: Sequence[Row]) -> Literal["names", "values", ""]:
    """Whether a row has names, because a text is above numbers, or values, because a cell is like those below it."""
    # Units can be signs alone, such as `-` and `%`.
    looks_like_header, resembles_data = not any(map(str.isalnum, "".join(row))), False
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
    # pandas and R leave the name above the names of rows empty.
    if values and not _can_be_column_labels(values, named=looks_like_header or not row[0].strip()):
        return "values"
    return "names" if looks_like_header else "values" if resembles_data else ""


def _can_be_column_labels(values: Sequence[tuple[int, str, Row]], *, named: bool) -> bool:
    """Whether numbers and dates in a row may be names: years, other labels in a series, or dates above numbers."""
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
    if len(series) < 2:  # noqa: PLR2004  # one number is no series
        return not series
    if all(left < right for left, right in pairwise(series)) and (named or len(series) >= _SERIES_LENGTH_MIN):
        return True
    # The first column of an export can have the numbers of its rows, from 1.
    return series == list(range(len(series))) or (
        numbers[0][0] > 0 and series == list(range(1, len(series) + 1))
    )


def _is_year(cell: str) -> bool:
    return cell.isdecimal() and int(cell) in _YEARS


def _matches_column_pattern(cell: str, others: Row) -> bool:
    """Whether a cell has the pattern of most cells below it, such as two words, or a letter and digits."""
    pattern = _compute_cell_pattern(cell)
    return bool(pattern) and 2 * sum(_compute_cell_pattern(other) == pattern for other in others) >= max(
        1, len(others)
    )


@lru_cache(1_024)
def _compute_cell_pattern(cell: str) -> str:
    """The pattern of a cell: `9` for numbers, `A9.9` for `I21.4`, `Aa Aa` for two names. Empty for a single word."""
    if _ANY_NUMBER.match(cell):
        return "9"
    text = "".join("A" if char.isupper() else "a" if char.isalpha() else char for char in cell)
    text = re.sub(r"\d+", "9", text)
    if "9" in text and "@" not in text:
        return text
    return re.sub(r"(.)\1+", r"\1", text) if re.search(r"[ @]", text) else ""

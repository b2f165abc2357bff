"""Finds the header of a CSV file, and rejects a file in which another line could be the header.

With a wrong header, a rule about a column would match nothing, and a list would lose its first ID. The header is the
first row, unless a title is above a row that has the policy's column names. These rules then apply:

- Every column with values has a unique name, except that the first column may have none.
- No name is a number, a date, or an email address, or otherwise resembles the cells below it.
- No row directly below the header looks like names or units.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

from comity.libraries.phrases import format_count
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.steps.tables.csv_lists import IdColumns, build_second_header_error
from comity.steps.tables.formats import CsvSettings, FileFormatError

HEADER_CANDIDATE_ROWS: Final = 20
"""The number of leading rows that could be the header. This leaves room for a title and a block of export details."""
MISSING_VALUE_PATTERN: Final = (
    "^([-\\s.*?/\u2013\u2014\u2026]*|([A-Za-z]\\.\\s?){2,}"
    "|#?N/?A|n/a|#N/A N/A|<NA>|[Nn]a[Nn]|NULL|null|None)$"
)
"""Matches a placeholder for a missing value, such as `-`, `k.A.`, or `NaN`."""
MISSING_VALUE: Final = re.compile(MISSING_VALUE_PATTERN)
FOOTER_LABEL: Final = re.compile(
    r"((grand )?totals?|sum|summe|gesamt(ergebnis|summe)?):?$|(sources?|notes?|quelle|hinweis):"
    r"|(exported|generated) (on|at|by) |\*+ ?[a-z]|\u00a9",
    re.IGNORECASE,
)
"""Matches the start of the totals or the footnote that a spreadsheet has below its data."""
VALUE: Final = re.compile(r"[+-]?[.,]?\d[\d\s.,:/+\-TZeE%'\u2019]*|[^\s@]+@[^\s@]+\.[A-Za-z]{2,}")
"""Matches a number, a date, a time, or an email address."""

Row: TypeAlias = list[str]
NumberedRows: TypeAlias = Sequence[tuple[int, Row]]
"""CSV rows, each paired with the number of the line on which it starts."""


@dataclass(frozen=True, slots=True)
class ExpectedColumns:
    """What a policy or an option says about the columns of a CSV file.

    Attributes:
        select: returns those of the given names that the policy mentions.
        is_required: whether the file is useless without such a column.
        is_list: whether the file is a filter list. If the column is required, it is the list's ID column.
    """

    select: Callable[[list[str]], Collection[str]] = lambda _: ()
    is_required: bool = False
    is_list: bool = False

    @classmethod
    def from_names(cls, names: Collection[str], *, is_list: bool = False) -> ExpectedColumns:
        """Expect a file to have at least one of `names`, ignoring case."""
        return cls(partial(filter_listed_columns, listed=names), is_required=bool(names), is_list=is_list)

    def find_positions(self, row: Row) -> list[int]:
        """Return the positions of the cells in a row that are expected column names."""
        names = [cell.strip() for cell in row]
        selected = set(self.select(list(filter(None, names))))
        return [position for position, name in enumerate(names) if name in selected]

    def describe_ids(self, names: Row, below: Sequence[Row]) -> IdColumns:
        """Return the columns of a list that may contain its IDs."""
        return IdColumns(self.find_positions(names) if self.is_required else range(len(names)), below)


NO_EXPECTED_COLUMNS: Final = ExpectedColumns()


def measure_row_fit(rows: NumberedRows) -> tuple[int, list[bool]]:
    """Measure how consistently a CSV file's rows form a table.

    The table's width is taken from the rows that have the most common number of cells. It extends to the last column in
    which any of those rows has a value. A row fits the table if it has enough cells to fill that width, and no values
    beyond it.

    Returns:
        The most common number of cells per row, and a list that says whether each row fits.
    """
    width = Counter(len(row) for _, row in rows).most_common(1)[0][0]
    filled = [
        max(position for position, cell in enumerate(row) if cell.strip() or not position) + 1
        for _, row in rows
    ]
    columns = max(last for last, (_, row) in zip(filled, rows, strict=True) if len(row) == width)
    return width, [last <= columns <= len(row) for last, (_, row) in zip(filled, rows, strict=True)]


def find_header(rows: NumberedRows, settings: CsvSettings, expected: ExpectedColumns) -> int:
    """Return the index of the header in a file's first rows, which start at the `header` setting if there is one.

    Raises:
        `FileFormatError`: if the header is missing, invalid, or ambiguous.
    """
    first = 0 if settings.header else _count_title_rows(rows, expected)
    rows = rows[first:]
    line, names = rows[0]
    below = [row for _, row in rows[1:]]

    # The first row must name every column.
    if not settings.header and not first:
        _require_no_title(rows)
    if problem := _explain_invalid_names(names, below):
        raise FileFormatError(f"Invalid header on line {line} of the CSV file: {problem}")

    # Unless the user has vouched for the row, it must be the only one that could be the header.
    if not settings.header:
        _require_names_unlike_data(rows, expected)
        _require_no_expected_name_below(rows, expected)
    if settings.units is None and not _starts_with_id(rows, expected):
        _require_no_second_header(rows, is_header_set=bool(settings.header))
    return first


def _starts_with_id(rows: NumberedRows, expected: ExpectedColumns) -> bool:
    """Check whether a list's header has the ID column, and the cell below it has a digit, as in `M-00101`."""
    if not (expected.is_list and expected.is_required) or len(rows) == 1:
        return False
    first_row = rows[1][1]
    cells = [first_row[index] for index in expected.find_positions(rows[0][1]) if index < len(first_row)]
    return any(map(str.isdigit, "".join(cells)))


def _count_title_rows(rows: NumberedRows, expected: ExpectedColumns) -> int:
    """Return the number of rows above the first header with an expected name, or 0 unless all of them are titles."""
    cells = [row for _, row in rows]
    for index, names in enumerate(cells[:HEADER_CANDIDATE_ROWS]):
        if expected.find_positions(names) and _can_be_header(rows[index:], expected):
            below = cells[index + 1 :]
            return index if all(_is_title(row, names, below, expected) for row in cells[:index]) else 0
    return 0


def _can_be_header(rows: NumberedRows, expected: ExpectedColumns = NO_EXPECTED_COLUMNS) -> bool:
    """Check whether the first of some rows has a valid name for each column of the others."""
    names = rows[0][1]
    if not measure_row_fit(rows)[1][0] or _explain_invalid_names(names, [row for _, row in rows[1:]]):
        return False
    return _is_confirmed(names, expected) or not _has_value(names)


def _is_confirmed(names: Row, expected: ExpectedColumns) -> bool:
    """Check whether a row has several required names, so that it is the header even if other names are numbers."""
    return expected.is_required and len(expected.find_positions(names)) > 1


def _is_title(row: Row, names: Row, below: Sequence[Row], expected: ExpectedColumns) -> bool:
    """Check whether a row above the header can be skipped, because it is neither data nor another header."""
    if expected.is_list and any(expected.describe_ids(names, below).match_cells(row)):
        return False
    if len(row) < len(names):
        return True
    if _has_value(row):
        return _has_text_above_values(row, below)
    return expected.is_required or bool(_explain_invalid_names(row, below))


def _require_no_title(rows: NumberedRows) -> None:
    """Reject a first row that doesn't fit the table, or is a comment above a row that could be the header."""
    line, names = rows[0]
    fitting = measure_row_fit(rows)[1]
    is_valid = fitting[0] and not _explain_invalid_names(names, [row for _, row in rows[1:]])
    if is_valid and not names[0].startswith("#"):
        return
    for index, (other_line, row) in enumerate(rows[1:HEADER_CANDIDATE_ROWS], 1):
        if not row[0].startswith("#") and _can_be_header(rows[index:]):
            raise FileFormatError(
                f"Line {line} of the CSV file is a comment, or doesn't have a unique name for each column.",
                f"If the header is on line {other_line}, set `header = {other_line}`.",
                "header",
            )
    if not fitting[0]:
        other_line, other = rows[fitting.index(True)]
        raise FileFormatError(
            f"Line {line} of the CSV file has {format_count(len(names), 'field')}, but line {other_line} has"
            f" {len(other)}.",
            "Give every column a name, or set `header` to skip a title. In R, omit row names with"
            " row.names = FALSE.",
        )


def _explain_invalid_names(names: Row, below: Sequence[Row]) -> str:
    """Return a message that describes an invalid CSV header and its fix, or an empty string if the header is valid."""
    positions: dict[str, int] = {}
    for position, name in enumerate(map(str.strip, names)):
        if not name and position and any(row[position].strip() for row in below if position < len(row)):
            return f"column {position + 1} contains values but has no name. Give it a name."
        # The name isn't shown, because a file without a header has data in its place.
        if name and positions.setdefault(name, position) != position:
            return f"columns {positions[name] + 1} and {position + 1} have the same name. Rename one of them."
    return ""


def _require_names_unlike_data(rows: NumberedRows, expected: ExpectedColumns) -> None:
    """Reject a first row that looks like data, or is repeated further down."""
    line, names = rows[0]
    for other_line, row in rows[1:]:
        if row == names and len(names) > 1 and not _has_value(names):
            raise FileFormatError(
                f"Line {other_line} of the CSV file repeats line {line}.",
                "If it is a repeated header, remove it.",
            )
    if _is_confirmed(names, expected):
        return
    if _has_value(names) or _resembles_rows(names, [row for _, row in rows[1:]]):
        raise FileFormatError(
            f"Line {line} of the CSV file appears to contain data instead of column names.",
            "Add a header row above it, or set `header` to the number of the header line"
            f" (`header = {line}` if this line is the header).",
            "header",
        )


def _require_no_expected_name_below(rows: NumberedRows, expected: ExpectedColumns) -> None:
    """Reject a file in which a later row could be the header, and would put another column under the policy."""
    line, names = rows[0]
    named = expected.find_positions(names)
    cells = [row for _, row in rows]
    for index, (other_line, row) in enumerate(rows[1:HEADER_CANDIDATE_ROWS], 1):
        if _has_value(row):
            continue
        for position in set(expected.find_positions(row)).difference(named):
            # A category, such as `email` in a column of channels, is likely to occur again.
            if _list_cells(cells, position).count(row[position].strip()) == 1 and _can_be_header(
                rows[index:]
            ):
                # Choosing either header would misplace the values below the other one.
                if named and index > 1 and (expected.is_list or any(map(_has_value, cells[1:index]))):
                    raise build_second_header_error(other_line)
                raise FileFormatError(
                    f"The header of the CSV file could be on line {line} or line {other_line}.",
                    f"Set `header = {line}` or `header = {other_line}`.",
                    "header",
                )


def _require_no_second_header(rows: NumberedRows, *, is_header_set: bool) -> None:
    """Reject names or units between the header and the first row with values, because they would be read as data."""
    line = rows[0][0]
    # A count below a column of text would make the last row of data look like a header.
    cells = [row for _, row in rows]
    if FOOTER_LABEL.match(cells[-1][0].strip()):
        cells.pop()
    for index, (other_line, row) in enumerate(rows[1 : 2 if is_header_set else HEADER_CANDIDATE_ROWS], 1):
        below = cells[index + 1 :]
        if _has_value(row):
            return
        # Units can consist only of symbols, such as `-` and `%`.
        has_only_symbols = index == 1 and row != [""] and not any(map(str.isalnum, "".join(row)))
        if not has_only_symbols and not _has_text_above_values(row, below):
            continue
        remedies: list[str] = []
        if not is_header_set and not has_only_symbols and _can_be_header(rows[index:]):
            remedies.append(f"`header = {other_line}`")
        if index == 1:
            remedies += [
                f"`units = true` if line {other_line} contains units",
                "`units = false` if it is data",
            ]
        else:
            remedies.append(f"`header = {line}`")
        raise FileFormatError(
            f"Line {other_line} of the CSV file looks like column names or units, but is below the header on line"
            f" {line}.",
            f"Set {', or '.join(remedies)}.",
            "header",
        )


def _list_cells(rows: Sequence[Row], position: int) -> list[str]:
    """Return the cells of a column, apart from missing values."""
    cells = [row[position].strip() for row in rows if position < len(row)]
    return [cell for cell in cells if not MISSING_VALUE.match(cell)]


def _has_value(row: Row) -> bool:
    return any(VALUE.fullmatch(cell.strip()) for cell in row)


def _has_text_above_values(row: Row, below: Sequence[Row]) -> bool:
    """Check whether a row has other text in a column that contains only numbers, dates, or email addresses."""
    for position, cell in enumerate(map(str.strip, row)):
        if MISSING_VALUE.match(cell) or VALUE.fullmatch(cell):
            continue
        others = _list_cells(below, position)
        if others and all(map(VALUE.fullmatch, others)):
            return True
    return False


def _resembles_rows(names: Row, below: Sequence[Row]) -> bool:
    """Check whether a row of text has a cell that recurs in its column, or that has the shape of most cells there."""
    if _has_text_above_values(names, below):
        return False
    for position, name in enumerate(map(str.strip, names)):
        others = _list_cells(below, position)
        shape = _compute_shape(name)
        alike = [other for other in others if shape and _compute_shape(other) == shape]
        if name in others or (alike and 2 * len(alike) >= len(others)):
            return True
    return False


def _compute_shape(cell: str) -> str:
    """Return a cell's shape, such as `A9.9` for `I21.4` or `Aa Aa` for a full name. A single word has none."""
    shape = "".join("A" if char.isupper() else "a" if char.isalpha() else char for char in cell)
    shape = re.sub(r"\d+", "9", shape)
    if "9" in shape:
        return shape
    return re.sub(r"(.)\1+", r"\1", shape) if " " in shape else ""

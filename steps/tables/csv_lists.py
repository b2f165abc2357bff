"""Keeps a filter list's CSV file from silently losing IDs, to a title, a second header, or a stray quote.

A quote at the start of a note extends its cell to the next quote. The file is still valid CSV, but the rows in between
have become lines of the note, so their people would not be excluded.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from comity.steps.tables.csv_cells import MISSING_MARKERS
from comity.steps.tables.formats import FileFormatError

LINE_BREAK: Final = re.compile(r"\r\n|\r|\n")
_NO_DIGIT_OR_ADDRESS: Final = re.compile(r"^[^\d@]*$")
_PROSE_TRAITS: Final = (
    re.compile(r"\s"),
    _NO_DIGIT_OR_ADDRESS,
    re.compile(r"^\d{1,4}([-./]\d{1,4}){2}$"),
)
"""What sets a note apart from most IDs: it has a space, has neither a digit nor an at sign, or is a date."""


class IdColumns:
    """Recognizes the text that could be an ID in a list.

    Args:
        positions: the position of the ID column or, if that is unknown, of every column.
        rows: the list's first data rows.
    """

    def __init__(self, positions: Iterable[int], rows: Sequence[list[str]]) -> None:
        self._absent_traits: dict[int, list[re.Pattern[str]]] = {}
        for position in positions:
            ids = [row[position].strip() for row in rows if position < len(row)]
            ids = [text for text in ids if text not in MISSING_MARKERS]
            absent = [trait for trait in _PROSE_TRAITS if ids and not any(map(trait.search, ids))]
            self._absent_traits[position] = absent

    def match_cells(self, cells: Sequence[str], start: int = 0) -> list[bool]:
        """Check whether each non-empty cell in an ID column could be an ID. `start` is the first cell's position."""
        matches: list[bool] = []
        for position, cell in enumerate(map(str.strip, cells), start):
            if cell and position in self._absent_traits:
                matches.append(not any(trait.search(cell) for trait in self._absent_traits[position]))
        return matches


def require_one_header(rows: Iterable[tuple[int, list[str]]], names: Sequence[str], id_position: int) -> None:
    """Refuse a list that continues with a header whose ID would be misread, as when two files were joined."""
    id_name = names[id_position].strip().casefold()
    for line, row in rows:
        # A byte order mark can only have come from the start of another file. It also keeps quotes from being parsed.
        if row[0].startswith("\ufeff") and row[id_position].strip('\ufeff" ').casefold() == id_name:
            raise FileFormatError(
                f"Line {line} of the CSV file is a second header, as when two files are joined.",
                "Delete that line.",
            )
        if _NO_DIGIT_OR_ADDRESS.search(row[id_position]):
            others = (*row[:id_position], *row[id_position + 1 :])
            if any(cell.strip().casefold() == id_name for cell in others):
                raise build_second_header_error(line)


def build_second_header_error(line: int) -> FileFormatError:
    return FileFormatError(
        f"Line {line} of the CSV file is a second header, with the columns in another order.",
        "If the file joins several tables, put their columns in the same order, below one header.",
    )


def require_no_merged_rows(
    rows: Iterable[tuple[int, list[str]]], ids: IdColumns, separator: str, width: int
) -> None:
    """Refuse a list in which a line of a multi-line cell has a row's fields, including an ID."""
    for line, row in rows:
        cell_line = line
        for position, cell in enumerate(row):
            texts = LINE_BREAK.split(cell)
            if len(texts) == 1:
                continue
            for matches in _match_lines(texts, position, ids, separator, width):
                if matches and all(matches):
                    raise FileFormatError(
                        f"A quoted cell on lines {cell_line} to {cell_line + len(texts) - 1} of the CSV file"
                        " contains text that looks like rows of the list, whose IDs would be lost.",
                        f"If those lines are separate rows, remove the stray quote on line {cell_line}. If they"
                        " are all one note, keep its quotes, and replace its line breaks with spaces.",
                    )
            cell_line += len(texts) - 1


def _match_lines(
    texts: list[str], position: int, ids: IdColumns, separator: str, width: int
) -> Iterator[list[bool]]:
    """Yield the ID matches for each line of a cell that, together with the cells around it, would be a whole row."""
    first, *middle, last = (text.split(separator) for text in texts)

    # The first line continues the cells before it. Its first field is where the quote opened.
    if position + len(first) >= width:
        yield ids.match_cells(first[1:], position + 1)
    for fields in middle:
        if len(fields) >= width:
            yield ids.match_cells(fields)

    # The last line is completed by the cells after it. Its last field is where the quote closed.
    if len(last) > position:
        yield ids.match_cells(last[:position]) or ids.match_cells(last)

"""Keeps the values of an export's CSV source from moving to another column, where the policy wouldn't find them.

Importing this module imports pyarrow.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.csv_header import VALUE
from comity.steps.tables.csv_lists import LINE_BREAK
from comity.steps.tables.formats import FileFormatError

_HEADER_NAMES_MIN: Final = 2
_SAMPLE_ROWS: Final = 200


def require_no_header_row(table: Table, rows_above: int) -> None:
    """Refuse a row in which at least half of the cells are column names, as when two files were joined."""
    spellings = pa.array({spelling for name in table.column_names for spelling in _list_spellings(name)})
    # Each call builds an index of the spellings, so search all columns at once.
    cells = pa.chunked_array([chunk for column in table.columns for chunk in column.chunks], pa.string())
    matches = pc.is_in(cells, spellings)
    if not pc.any(matches).as_py():
        return
    counts: Any = matches.to_numpy().reshape(table.num_columns, -1).sum(axis=0)
    if counts.max() < max(_HEADER_NAMES_MIN, table.num_columns / 2):
        return
    raise FileFormatError(
        f"Data row {rows_above + int(counts.argmax()) + 1:,} of the CSV file is a second header.",
        "If the file joins several tables, put their columns in the same order, below one header.",
    )


def _list_spellings(name: str) -> set[str]:
    words = re.split(r"[\s_]+", name.strip())
    joined = {name, "_".join(words), " ".join(words)}
    return {
        change(text) for text in joined for change in (str, str.lower, str.upper, str.title, str.capitalize)
    }


def require_no_merged_rows(
    table: Table, previous: Table | None, position: int, separator: str, rows_above: int
) -> None:
    """Refuse a cell of the column at `position` whose lines are exactly the rows that two stray quotes would merge.

    `previous` is the batch above `table`, which shows what the columns contain even if `table` has no ordinary row.
    """
    width = table.num_columns
    if width == 1:
        return
    has_break = pc.match_substring_regex(table.column(position), "[\r\n]").fill_null(fill_value=False)
    ordinary = table.filter(pc.invert(has_break))
    if not ordinary.num_rows and previous is not None:
        ordinary = previous
    value_columns = _find_value_columns(ordinary.slice(0, _SAMPLE_ROWS))
    indexes = pc.indices_nonzero(has_break)
    for index, cell in zip(
        indexes.to_pylist(), table.column(position).take(indexes).to_pylist(), strict=True
    ):
        lines = [text.split(separator) for text in LINE_BREAK.split(cell)]
        if _are_rows(lines, position, width, value_columns):
            raise FileFormatError(
                f"A quoted cell in data row {rows_above + index + 1:,} of the CSV file contains other rows.",
                "Remove the stray quote. If the cell is one text, replace its line breaks with spaces.",
            )


def _find_value_columns(table: Table) -> set[int]:
    """Return the positions of the columns that contain only numbers, dates, or email addresses."""
    positions = set[int]()
    for position, column in enumerate(table.columns):
        cells: list[str] = [cell for cell in column.to_pylist() if cell]
        if cells and all(map(VALUE.fullmatch, cells)):
            positions.add(position)
    return positions


def _are_rows(lines: Sequence[list[str]], position: int, width: int, value_columns: set[int]) -> bool:
    """Check whether a cell's lines end one row, contain whole rows, and start another, with fitting values."""
    first, *middle, last = lines
    if len(first) != width - position or len(last) != position + 1:
        return False
    if any(len(fields) != width for fields in middle):
        return False
    placed = list(enumerate(first, position))
    for fields in (*middle, last):
        placed += enumerate(fields)
    values = [field for column, field in placed if field and column in value_columns]
    return bool(values) and all(map(VALUE.fullmatch, values))

"""Lays out text tables, wrapping cells only at spaces and slashes so that names and IDs stay intact.

Rich's `Table` isn't used, because in a narrow terminal it splits IDs, truncates them, or omits whole columns.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import Final

from rich.cells import cell_len

_PIECE: Final = re.compile(r"\s*[^\s/]*/+|\s*[^\s/]+|\s+")
_GAP: Final = 2
_INDENT: Final = 2


def format_table(rows: Sequence[Sequence[str]], width: int) -> Iterator[str]:
    """Yield the lines of a table that fits in `width` characters. The first of `rows` contains the headings.

    The widest column wraps first. If the columns still don't fit side by side, the last columns continue on an indented
    line below. A line exceeds `width` only if it contains a single word that is too long.
    """
    columns = list(zip(*rows, strict=True))
    min_widths = [
        max(map(cell_len, (line for cell in texts for line in _wrap_cell(cell, 1)))) for texts in columns
    ]
    groups: list[list[int]] = [[]]
    for index, needed in enumerate(min_widths):
        available_width = width - (_INDENT if len(groups) > 1 else 0)
        if groups[-1] and sum(min_widths[other] + _GAP for other in groups[-1]) + needed > available_width:
            groups.append([])
        groups[-1].append(index)
    widths = [max(map(cell_len, texts)) for texts in columns]
    for number, group in enumerate(groups):
        _shrink_columns(widths, min_widths, group, width - (_INDENT if number else 0))
    for row in rows:
        for number, group in enumerate(groups):
            cells = [_wrap_cell(row[index], widths[index]) for index in group]
            for line in zip_longest(*cells, fillvalue=""):
                parts = zip(line, (widths[index] for index in group), strict=True)
                text = (" " * _GAP).join(
                    part + " " * (column_width - cell_len(part)) for part, column_width in parts
                )
                yield (" " * _INDENT if number else "") + text.rstrip()


def _shrink_columns(widths: list[int], min_widths: list[int], group: list[int], available_width: int) -> None:
    """Narrow a text table's columns, widest first, until they fit side by side in `available_width`.

    `group` lists the indexes of the columns that must fit. The list of column widths, `widths`, is modified in place.
    """
    excess = sum(widths[column] + _GAP for column in group) - _GAP - available_width
    for index in sorted(group, key=lambda column: -widths[column]):
        reduction = min(max(excess, 0), widths[index] - min_widths[index])
        widths[index] -= reduction
        excess -= reduction


def _wrap_cell(cell: str, width: int) -> list[str]:
    """Split a table cell into lines of at most `width` characters where possible, dropping spaces at line breaks."""
    if cell_len(cell) <= width:
        return [cell]
    lines = [""]
    for piece in _PIECE.findall(cell):
        if lines[-1] and cell_len(lines[-1] + piece) > width:
            lines.append(piece.lstrip())
        else:
            lines[-1] += piece
    return lines

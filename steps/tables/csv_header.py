"""Tell whether the first row of a CSV file has the names of the columns.

Names are unlike the cells below them: text above numbers. A row is no names if a cell goes on below, as `4711` does
above `4712`. Years and other labels in a series may be names all the same.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Final, Literal, TypeAlias

TOP_ROWS: Final = 10
"""Rows that may have the names, if none of them has values."""
BETWEEN: Final = " \u00a0\u2009\u202f'\u2019"
"""Signs between thousands in every country."""
_NUMBER: Final = r"^\s*(([+{1}]?\d+|[{1}]?{2})([{0}]\d+)?|([+{1}]?|\+{2})[{0}]\d+)([eE][+-]?\d+)?\s*$"
_GROUPED: Final = r"[1-9]\d{{0,2}}([{0}{1}]\d{{3}})+"
MINUS: Final = "\u2212"
"""The minus sign of typography, which programs write in some countries with a decimal comma."""
NUMBERS: Final = {
    sign: _NUMBER.format(sign, minus, _GROUPED.format(other, BETWEEN))
    for sign, other, minus in ((",", ".", rf"\-{MINUS}"), (".", ",", r"\-"))
}
"""A number, by its decimal sign. SPSS writes `,5` for 0,5. `+49 221 478` is no number."""
NOTHING: Final = (
    "^([-\\s.*?/\u2013\u2014\u2026]*|([A-Za-z]\\.\\s?){2,}"
    "|#?N/?A|n/a|#N/A N/A|<NA>|[Nn]a[Nn]|NULL|null|None)$"
)
"""A cell without a value, such as `-`, `k.A.` or `NaN`."""
_NOTHING: Final = re.compile(NOTHING)
_NUMBER_OR: Final = re.compile("|".join(NUMBERS.values()))
_VALUE: Final = re.compile(r"[+-]?[.,]?\d[\d\s.,:/+\-TZeE%'\u2019]*")
"""A number, a date or a time."""
_YEARS: Final = range(1900, 2101)
_SERIES: Final = 8
"""Numbers that hardly rise from column to column by chance."""

Row: TypeAlias = list[str]
Lines: TypeAlias = Sequence[tuple[int, Row]]
"""Rows, each with the number of the line in which it begins."""


def doubt(rows: Lines, *, header: bool, units: bool | None) -> str:
    """Why the first row may not have the names, and the setting that decides. Empty if the row has the names.

    Args:
        header: a person has said that this row has the names.
        units: a person has said whether the row below holds units.
    """
    lines, cells = [line for line, _ in rows], [row for _, row in rows]
    roles: list[str] = []
    for place, row in enumerate(cells[: 1 if units is not None else 2 if header else TOP_ROWS]):
        roles.append(_role(row, cells[place + 1 :]))
        if place and roles[place] == "values":
            break
    fault = fault_of(cells[0], cells[1:])
    # No row below values has the names.
    other = max((place for place, role in enumerate(roles) if place and role == "names"), default=0)
    has_units = other == 1
    if header:
        roles[0] = ""
    elif cells[0][0].startswith("#"):
        other = next((place for place, row in enumerate(cells) if not row[0].startswith("#")), 0)
        other = other if roles[other : other + 1] not in ([], ["values"]) else 0
    elif fault and not other and roles[1:] not in ([], ["values"]):
        other = 1
    if other:
        is_named = not fault and roles[0] != "values"
        wrong = fault_of(cells[other], cells[other + 1 :]) or (
            cells[0][0].strip() and not cells[other][0].strip()
        )
        cures = [] if wrong or header else [f"`header = {lines[other]}`"]
        if is_named and has_units:
            cures += [f"`units = true` if line {lines[1]} has units", "`units = false` if it is a row"]
        elif is_named:
            cures.append(f"`header = {lines[0]}`")
        if cures:
            return f"line {lines[0]} or line {lines[other]} may have the names: set {', or '.join(cures)}"
        return f"the names are in lines {lines[0]} and {lines[other]}: write one name for each column into one line"
    if roles[0] == "values":
        if cells[0] in cells[1:] and not any(map(_VALUE.fullmatch, cells[0])) and len(cells[0]) > 1:
            return f"line {lines[cells.index(cells[0], 1)]} repeats line {lines[0]}: leave it out if it has the names"
        return (
            f"line {lines[0]} seems to have values, and no names of columns: write the names above them, or set"
            f" `header` to the line with the names (`header = {lines[0]}` if these are the names)"
        )
    return fault and f"line {lines[0]}: {fault}"


def may_be_number(cell: str) -> bool:
    """Whether a cell is a number with any decimal sign, or has no value."""
    return bool(_NUMBER_OR.match(cell) or _NOTHING.match(cell))


def fault_of(names: Row, below: Sequence[Row]) -> str:
    """What names lack, and the cure: each column with values needs one of its own. Only the first may be empty."""
    places: dict[str, int] = {}
    for place, name in enumerate(map(str.strip, names)):
        if not name and place and any(row[place].strip() for row in below if place < len(row)):
            return f"column {place + 1} has values and no name: give it one"
        if name and places.setdefault(name, place) != place:
            return f"columns {places[name] + 1} and {place + 1} are both called {name!r}: rename one of them"
    return ""


def _role(row: Row, below: Sequence[Row]) -> Literal["names", "values", ""]:
    """Whether a row has names, because a text is above numbers, or values, because a cell is like those below it."""
    # Units can be signs alone, such as `-` and `%`.
    named, alike = not any(map(str.isalnum, "".join(row))), False
    values: list[tuple[int, str, Row]] = []
    for place, cell in enumerate(map(str.strip, row)):
        if _NOTHING.match(cell):
            continue
        others = [each[place].strip() for each in below if place < len(each)]
        others = [each for each in others if not _NOTHING.match(each)]
        if _VALUE.fullmatch(cell):
            values.append((place, cell, others))
        elif others and all(map(_VALUE.fullmatch, others)):
            named = True
        else:
            alike = alike or cell in others or _is_alike(cell, others)
    # pandas and R leave the name above the names of rows empty.
    if values and not _are_labels(values, named=named or not row[0].strip()):
        return "values"
    return "names" if named else "values" if alike else ""


def _are_labels(values: Sequence[tuple[int, str, Row]], *, named: bool) -> bool:
    """Whether numbers and dates in a row may be names: years, other labels in a series, or dates above numbers."""
    numbers: list[tuple[int, str]] = []
    for place, cell, others in values:
        if _is_year(cell) and 2 * sum(map(_is_year, others)) <= len(others):
            continue
        if _is_alike(cell, others):
            numbers.append((place, cell))
        elif not others or (len(values) == 1 and not all(map(_VALUE.fullmatch, others))):
            return False
    try:
        series = [float(cell.replace(",", ".")) for _, cell in numbers]
    except ValueError:
        return False
    if len(series) < 2:  # noqa: PLR2004  # one number is no series
        return not series
    if all(one < other for one, other in pairwise(series)) and (named or len(series) >= _SERIES):
        return True
    # The first column of an export can have the numbers of its rows, from 1.
    return series == list(range(len(series))) or (
        numbers[0][0] > 0 and series == list(range(1, len(series) + 1))
    )


def _is_year(cell: str) -> bool:
    return cell.isdecimal() and int(cell) in _YEARS


def _is_alike(cell: str, others: Row) -> bool:
    """Whether a cell has the pattern of most cells below it, such as two words, or a letter and digits."""
    pattern = _pattern(cell)
    return bool(pattern) and 2 * sum(_pattern(each) == pattern for each in others) >= max(1, len(others))


@lru_cache(1_024)
def _pattern(cell: str) -> str:
    """The pattern of a cell: `9` for numbers, `A9.9` for `I21.4`, `Aa Aa` for two names. Empty for a single word."""
    if _NUMBER_OR.match(cell):
        return "9"
    text = "".join("A" if each.isupper() else "a" if each.isalpha() else each for each in cell)
    text = re.sub(r"\d+", "9", text)
    if "9" in text and "@" not in text:
        return text
    return re.sub(r"(.)\1+", r"\1", text) if re.search(r"[ @]", text) else ""

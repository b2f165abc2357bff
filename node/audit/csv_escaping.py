"""Write rows as CSV that is safe to open in a spreadsheet."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

UTF8_BOM: Final = "\ufeff"
"""The mark by which spreadsheets know a file as UTF-8."""
_FORMULA_PREFIXES: Final = "=+\\-@\uff1d\uff0b\uff0d\uff20"
_FORMULA: Final = re.compile(f'([\0;,\t\r\n][\\s"]*)(?=[{_FORMULA_PREFIXES}])')
"""The beginning of a formula in a cell, or behind a sign at which a spreadsheet of some language splits cells."""


def format_csv_cell(value: object) -> str:
    """A value as text. The entries of a list are separated by a bar."""
    if isinstance(value, str):
        return value
    if isinstance(value, tuple):
        return " | ".join(value)  # pyright: ignore[reportUnknownArgumentType]
    return "" if value is None else str(value)


def format_csv_line(values: Iterable[object]) -> str:
    """A line of CSV, with every cell in quotes, and an apostrophe before everything that could run as a formula."""
    # No text of a record holds a zero, so it can stand for the beginning of a cell.
    cells = _FORMULA.sub(r"\1'", "\0" + "\0".join(map(format_csv_cell, values)))
    return '"' + cells[1:].replace('"', '""').replace("\0", '","') + '"\r\n'

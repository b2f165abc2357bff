"""Formats rows as CSV that is safe to open in a spreadsheet."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

UTF8_BOM: Final = "\ufeff"
"""The byte order mark, which tells spreadsheets that a file is UTF-8."""
_FORMULA_PREFIXES: Final = "=+\\-@\uff1d\uff0b\uff0d\uff20"
_FORMULA: Final = re.compile(f'([\0;,\t\r\n][\\s"]*)(?=[{_FORMULA_PREFIXES}])')
"""Matches the start of a formula, at the start of a cell or after a character that spreadsheets in some locale treat as
a cell separator.
"""


def format_csv_cell(value: object) -> str:
    """Convert a value to the text of a CSV cell, joining the items of a tuple with ` | `."""
    if isinstance(value, str):
        return value
    if isinstance(value, tuple):
        return " | ".join(value)  # pyright: ignore[reportUnknownArgumentType]
    return "" if value is None else str(value)


def format_csv_line(values: Iterable[object]) -> str:
    """Format a CSV line with every cell quoted, and an apostrophe before any text that could run as a formula."""
    # Text in records never contains a NUL character, so NUL can mark the start of each cell.
    cells = _FORMULA.sub(r"\1'", "\0" + "\0".join(map(format_csv_cell, values)))
    return '"' + cells[1:].replace('"', '""').replace("\0", '","') + '"\r\n'

"""Pieces of Markdown for the generated pages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

_CODE = re.compile(r"(`[^`]*`)")


def escape_prose(text: str) -> str:
    """Return a text on one line. Outside of code spans, angle brackets and stars stay text."""
    parts = _CODE.split(" ".join(text.split()))
    parts[::2] = [part.replace("<", "&lt;").replace("*", r"\*") for part in parts[::2]]
    return "".join(parts)


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table. A cell may have code spans, line ends and bars."""
    lines = [_format_row(header), "|" + "---|" * len(header), *map(_format_row, rows)]
    return "\n".join(lines)


def _format_row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(escape_prose(cell).replace("|", r"\|") for cell in cells) + " |"

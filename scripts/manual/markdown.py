"""Markdown formatting helpers for the generated reference pages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

_CODE = re.compile(r"(`[^`]*`)")


def escape_prose(text: str) -> str:
    """Collapse text onto one line, and escape `<` and `*` outside code spans so that Markdown shows them literally."""
    parts = _CODE.split(" ".join(text.split()))
    parts[::2] = [part.replace("<", "&lt;").replace("*", r"\*") for part in parts[::2]]
    return "".join(parts)


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table. Cells may contain code spans, newlines, and pipe characters."""
    lines = [_format_row(header), "|" + "---|" * len(header), *map(_format_row, rows)]
    return "\n".join(lines)


def _format_row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(escape_prose(cell).replace("|", r"\|") for cell in cells) + " |"

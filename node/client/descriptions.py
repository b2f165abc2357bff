"""Defines the descriptions of tables and columns, which a node stores only to show them to its agents."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

TABLE_CHARS_MAX: Final = 2_000
COLUMN_CHARS_MAX: Final = 500
TRUNCATION_MARKER: Final = " [truncated]"


@dataclass(frozen=True, slots=True)
class AssetDescription:
    """What a project says about a table and its columns. It replaces the asset's earlier description."""

    asset: str
    text: str = ""
    columns: dict[str, str] = field(default_factory=dict[str, str])

    def truncate(self, column_chars_max: int = COLUMN_CHARS_MAX) -> AssetDescription:
        """Return a copy with texts of limited length, and without the columns that have no description."""
        columns = {
            name: _truncate_text(text, column_chars_max)
            for name, text in self.columns.items()
            if name.isprintable() and text.strip()
        }
        return AssetDescription(self.asset, _truncate_text(self.text, TABLE_CHARS_MAX), columns)


def _truncate_text(text: str, chars_max: int) -> str:
    # A lone surrogate can't be encoded as JSON.
    text = text.strip().encode(errors="replace").decode()
    return text if len(text) <= chars_max else text[: chars_max - len(TRUNCATION_MARKER)] + TRUNCATION_MARKER

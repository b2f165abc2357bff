"""Describes how report formats 1 to 9 differ from the current format in their columns, phrases, and templates."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeAlias

LAST_LEGACY_FORMAT: Final = 6
LAST_COLUMNS: Final = {
    1: "text",
    2: "orchestrator",
    3: "orchestrator",
    4: "vouched_by",
    5: "vouched_by",
    6: "classes_left",
    7: "images",
    8: "stops",
    9: "basis",
}
"""The last column of each format that has only some of the current columns."""
_CAUSES_ADDED_IN_6: Final = ("columns_listed", "columns_unlisted", "personal_kept")
"""Earlier formats have no sentence for these codes, and show the code instead."""

_ReadFrozen: TypeAlias = Callable[[str], dict[str, Any]]


def read_legacy_phrases(version: int, read_frozen: _ReadFrozen) -> dict[str, Any]:
    """Return the fixed phrases that an older audit report format uses for its text, grouped by section.

    Formats 1 to 6 all read their phrases from the same file, `phrases_6.toml`.
    """
    sections = read_frozen("phrases_6.toml")
    if version < LAST_LEGACY_FORMAT:
        for code in _CAUSES_ADDED_IN_6:
            del sections["cause"][code]
    return sections


def read_legacy_templates(version: int, read_frozen: _ReadFrozen) -> dict[str, Any]:
    """Return the compliance templates of an older audit report format, by template name.

    The templates are read from `templates_5.toml`. For format 6 only, `templates_6.toml` then replaces some of their
    entries and adds others.
    """
    templates = read_frozen("templates_5.toml")
    if version == LAST_LEGACY_FORMAT:
        for name, changed in read_frozen("templates_6.toml").items():
            by_section = {entry["at"]: entry for entry in (*templates[name]["demands"], *changed)}
            templates[name]["demands"] = list(by_section.values())
    return templates

"""The states of a version, in the words of the manual. Records and `--json` keep their own names."""

from __future__ import annotations

from typing import Final

_WORDS: Final = {
    "promoted": "committed",
    "marked": "tainted",
    "barred": "invalidated",
    "rolled_back": "rolled back",
}
NOT_REACHED: Final = (
    "Comity cannot delete data from other stores, backups, or copies saved by readers, so the data may still"
    " exist there."
)


def format_version_state(name: str) -> str:
    return _WORDS.get(name, name)

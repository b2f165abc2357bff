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
    "Comity cannot reach other stores, backups, and whatever a reader kept. These may still hold the data."
)


def version_state(name: str) -> str:
    return _WORDS.get(name, name)

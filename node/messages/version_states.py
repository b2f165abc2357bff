"""Maps version states to the terms used in the manual. Records and `--json` output keep the original names."""

from __future__ import annotations

from typing import Final

_DISPLAY_NAMES: Final = {
    "promoted": "committed",
    "marked": "tainted",
    "barred": "invalidated",
    "rolled_back": "rolled back",
}
DELETION_LIMITS_MESSAGE: Final = (
    "Comity cannot delete data from other stores, backups, or copies saved by readers, so the data may still"
    " exist there."
)


def format_version_state(name: str) -> str:
    return _DISPLAY_NAMES.get(name, name)

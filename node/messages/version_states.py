"""Maps version states to the terms used in the manual. Records and `--json` output keep the original names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from comity.node.client.problems import format_truncated_list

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
ADOPTION_MESSAGE: Final = "Comity recorded existing data and did not observe the write."
OVERWRITTEN_MESSAGE: Final = "The data may since have been overwritten in audit mode."


def format_version_state(name: str) -> str:
    return _DISPLAY_NAMES.get(name, name)


def describe_audit_mode_sources(assets: Sequence[str]) -> str:
    return (
        f"Upstream data in {format_truncated_list(assets)} may have been overwritten in audit mode. If this asset is a"
        " database view of that data, its rows may differ from this record."
    )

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
ADOPTION_MESSAGE: Final = "Comity registered the asset without observing a write."
GENERATION_JUMP_MESSAGE: Final = (
    "After a node is restored or copied, its generations (version numbers) continue from the Unix time, so that it"
    " never reuses the number of a version whose record was lost."
)
_JUMPED_GENERATION_MIN: Final = 1_000_000_000
"""The lowest generation that is assumed to derive from a Unix time. At one version a second, counting this far would
take over 30 years.
"""


def describe_generation_jump(*generations: int) -> list[str]:
    """Return a line that explains why a generation is so large, or no line if all `generations` are ordinary."""
    if (highest := max(generations, default=0)) < _JUMPED_GENERATION_MIN:
        return []
    return [f"Generation {highest} is not a count of versions. {GENERATION_JUMP_MESSAGE}"]


def format_version_state(name: str) -> str:
    return _DISPLAY_NAMES.get(name, name)


def describe_audit_mode_sources(assets: Sequence[str]) -> str:
    return (
        f"Upstream data in {format_truncated_list(assets)} may have been overwritten in audit mode. If this asset is a"
        " database view of that data, its rows may differ from this record."
    )

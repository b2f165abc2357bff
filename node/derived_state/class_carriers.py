"""Finds the assets that no policy entry matches, but whose records have inherited column classes.

A policy has no catch-all entry if its project reads external assets, so a new asset may match nothing. A step that
reads such an asset must still be governed, or the classes would stop there.
"""

from __future__ import annotations

from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.protocol.bodies.execution import MaterializationRecord


def is_carrying_classes(core: CoalitionCore, asset: str) -> bool:
    """Check whether an asset's latest records in the organization's own coalition have column classes.

    A coalition with partners never qualifies, because they would see steps that the shared policy doesn't cover.
    """
    if not core.is_sole_member or core.read_audit_mode().covers(asset):
        return False
    heads = list_effective_heads(core, asset, None, get_default_environment(core))
    versions = core.record_set.get_all({head.actuation for head in heads}, MaterializationRecord)
    return any(version.header.governance and version.header.governance.column_classes for version in versions)

"""Finds the assets that no policy entry matches, but whose records have inherited column classes or sealing.

A policy has no catch-all entry if its project reads external assets, so a new asset may match nothing. A step that
reads such an asset must still be governed, or the protections would stop there.
"""

from __future__ import annotations

from collections.abc import Iterable

from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.sealing import is_sealed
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


def find_protected_partners(core: CoalitionCore, versions: Iterable[VersionRecord]) -> set[str]:
    """Return the partners that waived their consent over versions that still have column classes or are sealed."""
    member = core.identity.member

    def is_waived_but_protected(version: VersionRecord) -> bool:
        state = version.header.governance
        if state is None or state.owners != (member,):
            return False
        # A class with an unknown origin may be a partner's.
        origins = (entry.origin or "" for entry in state.column_classes)
        return any(not origin.startswith(f"{member}/") for origin in origins) or is_sealed(core, version)

    pending = [] if core.is_sole_member else list(filter(is_waived_but_protected, versions))
    followed = set[bytes]()
    partners = set[str]()
    while pending:
        version = pending.pop()
        if version.member != member:
            partners.add(version.member)
        elif ids := set(version.body.inputs) - followed:
            followed |= ids
            pending += core.record_set.get_all(ids, MaterializationRecord)
    return partners

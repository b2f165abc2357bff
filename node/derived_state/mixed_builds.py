"""Relates the records of a dbt table that has been built both with and without partitions.

Each partition has its own sequence of versions, and so does the unpartitioned asset, but they all describe one table.
"""

from __future__ import annotations

from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.versions import Version
from comity.node.store.state_rows import VersionRelationRow
from comity.protocol.bodies.execution import MaterializationRecord


def list_other_builds(core: CoalitionCore, asset: str, partition: str, realm: str) -> list[Version]:
    """Return a dbt model's latest unpartitioned version if `partition` is set, and otherwise its latest partitions."""
    built: list[bytes] = []
    for head in list_effective_heads(core, asset, "" if partition else None, realm):
        if head.partition == partition:
            continue
        if core.coalitions.node_state.find(VersionRelationRow, realm, asset, head.partition) is not None:
            built.append(head.actuation)
    return list(core.record_set.get_all(built, MaterializationRecord))


def is_built_later(version: Version, other: Version) -> bool:
    """Compare a partition with the unpartitioned asset, or the reverse. Within one second, the partition is later."""
    return (version.header.at, bool(version.body.partition)) > (other.header.at, bool(other.body.partition))


def list_other_retained_builds(core: CoalitionCore, version: Version) -> list[Version]:
    """Return those of `list_other_builds` whose rows a version may retain, and its previous version didn't."""
    body = version.body
    others = list_other_builds(core, body.asset, body.partition, version.header.realm)
    earlier = [other for other in others if is_built_later(version, other)]
    if body.partition or body.previous is None:
        return earlier
    previous = core.record_set.get(body.previous, MaterializationRecord)
    return [other for other in earlier if previous is None or is_built_later(other, previous)]


def is_superseded(core: CoalitionCore, version: Version) -> bool:
    """Check whether one of `list_other_builds` has written to a version's table since that version."""
    others = list_other_builds(core, version.body.asset, version.body.partition, version.header.realm)
    return any(is_built_later(other, version) for other in others)

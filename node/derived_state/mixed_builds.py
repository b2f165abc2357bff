"""Relates the records of a dbt table that has been built by partition, and possibly also as a whole.

Each partition has its own sequence of versions, and so does the unpartitioned asset, but they all describe one table.
"""

from __future__ import annotations

from collections import defaultdict
from functools import cache

from comity.attestation.evaluation.inherited_classes import get_column_labels
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.record_gaps import is_known_view
from comity.node.derived_state.versions import Version
from comity.node.store.state_rows import VersionRelationRow
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import PLAIN, ClassifiedColumns
from comity.protocol.serialization.identifiers import PRODUCTION

type _Classes = frozenset[tuple[str, str]]
"""Pairs of a column's name and one of its classes."""


def list_other_builds(core: CoalitionCore, asset: str, partition: str, realm: str) -> list[Version]:
    """Return a dbt model's latest unpartitioned version if `partition` is set, and otherwise its latest partitions."""
    built: list[bytes] = []
    for head in list_effective_heads(core, asset, "" if partition else None, realm):
        if head.partition == partition:
            continue
        if core.coalitions.node_state.find(VersionRelationRow, realm, asset, head.partition) is not None:
            built.append(head.actuation)
    return list(core.record_set.get_all(built, MaterializationRecord))


def is_built_later(core: CoalitionCore, version: Version, other: Version) -> bool:
    if version.header.at != other.header.at:
        return version.header.at > other.header.at
    return core.store.get_row_number(version.id) > core.store.get_row_number(other.id)


def list_retainable_partitions(core: CoalitionCore, asset: str, previous: Version | None) -> list[Version]:
    """Return the partitions whose rows the unpartitioned version after `previous` may retain in production."""
    others = list_other_builds(core, asset, "", PRODUCTION)
    if previous is None:
        return others
    # The previous version already accounts for the partitions before it, or has replaced their rows.
    return [other for other in others if is_built_later(core, other, previous)]


class LaterBuilds:
    """Finds the versions that no longer describe their tables, during one request."""

    def __init__(self) -> None:
        self._list_classes = cache(_list_classes)
        self._superseded: dict[bytes, bool] = {}
        self._find_latest_times = cache(self._map_classes_to_times)

    def is_superseded(self, core: CoalitionCore, version: Version) -> bool:
        """Check whether a later build has superseded a version, or all of the partitions that it shows as a view."""
        if version.id not in self._superseded:
            is_superseded = self._has_later_build(core, version) or self._shows_superseded(core, version)
            self._superseded[version.id] = is_superseded
        return self._superseded[version.id]

    def _shows_superseded(self, core: CoalitionCore, version: Version) -> bool:
        if not is_known_view(core, version):
            return False
        sources = defaultdict[str, list[Version]](list)
        for source in core.record_set.get_all(version.body.inputs, MaterializationRecord):
            if source.body.asset != version.body.asset and (
                source.body.partition or is_known_view(core, source)
            ):
                sources[source.body.asset].append(source)
        return any(all(self.is_superseded(core, each) for each in shown) for shown in sources.values())

    def _has_later_build(self, core: CoalitionCore, version: Version) -> bool:
        """Check whether one of `list_other_builds` is later, or a later partition has a class that a version lacks."""
        asset = version.body.asset
        realm = version.header.realm
        others = list_other_builds(core, asset, version.body.partition, realm)
        if any(is_built_later(core, other, version) for other in others):
            return True
        if not version.body.partition:
            return False
        # Nothing limits a model's SQL to the rows of the partition that it cites.
        own = self._read_classes(core, version)
        times = self._find_latest_times(core, asset, realm)
        return any(at >= version.header.at and not classes <= own for classes, at in times.items())

    def _map_classes_to_times(self, core: CoalitionCore, asset: str, realm: str) -> dict[_Classes, int]:
        times: dict[_Classes, int] = {}
        heads = [head.actuation for head in list_effective_heads(core, asset, None, realm) if head.partition]
        for version in core.record_set.get_all(heads, MaterializationRecord):
            classes = self._read_classes(core, version)
            times[classes] = max(times.get(classes, 0), version.header.at)
        return times

    def _read_classes(self, core: CoalitionCore, version: Version) -> _Classes:
        state = version.header.governance
        entries = state.column_classes if state else ()
        return self._list_classes(core, version.body.asset, entries, version.body.content.columns)


def _list_classes(
    core: CoalitionCore, asset: str, entries: tuple[ClassifiedColumns, ...], columns: tuple[str, ...]
) -> _Classes:
    labels = get_column_labels(require_governance(core), entries, columns, state_asset=asset)
    return frozenset((name, label) for name in labels for label, _ in labels[name] if label != PLAIN)

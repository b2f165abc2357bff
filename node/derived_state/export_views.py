"""Finds the exports that are views, and the tables whose new rows they would show at once."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass

import msgspec

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.applied_lists import AppliedList, drop_reapplied, find_own_lists
from comity.node.derived_state.exports import is_export
from comity.node.derived_state.whole_tables import NOW, find_last_writes
from comity.node.store.state_rows import VersionFactsRow


@dataclass(frozen=True, slots=True)
class ExportView:
    """An export view as it was last built.

    Attributes:
        shown: The IDs of the assets that it reads, directly or through other views.
        own: The masks and flag filters in its own query.
    """

    asset: str
    shown: set[str]
    columns: tuple[str, ...]
    own: set[AppliedList]

    def drop_reapplied(self, lists: Collection[AppliedList]) -> set[AppliedList]:
        return drop_reapplied(lists, self.own, self.columns)


def iter_export_views(core: CoalitionCore, realm: str) -> Iterator[ExportView]:
    sources: dict[str, set[str]] = {}
    for row in core.coalitions.node_state.find_all(VersionFactsRow, realm):
        if row.view_sources:
            sources.setdefault(row.asset, set()).update(msgspec.json.decode(row.view_sources, type=list[str]))
    for asset in sorted(sources):
        if not is_export(core, asset):
            continue
        shown = list(sources[asset])
        for name in shown:
            shown += sources.get(name, set[str]()).difference(shown)
        for coalition, version in find_last_writes(core, asset, realm, NOW)[:1]:
            permitted = find_permitted_partition(version.body, coalition.record_set.get)
            own = find_own_lists(core, asset, permitted.claim.obligations if permitted else (), ())
            yield ExportView(asset, set(shown), version.body.content.columns, own)

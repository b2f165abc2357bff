"""Finds the sources of a database view that have changed since the view was recorded.

A view stores no rows, so its record describes what a step reads only while its sources stay the same.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from comity.node.client.step_schemas import ReadRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import find_latest_heads, list_effective_heads
from comity.node.derived_state.assets import is_asset_governed, resolve_asset_id
from comity.node.derived_state.versions import (
    find_original_version,
    is_adopted,
    list_records_across_coalitions,
    was_in_audit_mode,
)
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.serialization.verified import VerifiedRecord

_Version = tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]


def iter_changed_view_sources(
    core: CoalitionCore, request: ReadRequest, versions: Sequence[_Version]
) -> Iterator[str]:
    """Yield the assets that a database view reads and that may have changed since the view was recorded.

    If the view reads other views, their sources are checked recursively. An adopted view's record omits its sources, so
    they come from the request.
    """
    views = {resolve_asset_id(core, name) for name in request.views}
    declared = {resolve_asset_id(core, name): names for name, names in request.view_sources.items()}
    pending, seen = list(versions), set[bytes]()
    while pending:
        coalition, view = pending.pop()
        if view.id in seen:
            continue
        seen.add(view.id)
        view = find_original_version(coalition, view)
        unchanged: list[_Version] = []
        for source in coalition.record_set.get_all(set(view.body.inputs), MaterializationRecord):
            asset, partition = source.body.asset, source.body.partition
            if source.id in find_latest_heads(core.coalitions, asset, partition, view.header.realm).values():
                unchanged.append((coalition, source))
            else:
                yield asset
        for name in declared.get(view.body.asset, ()) if is_adopted(coalition, view.body) else ():
            asset = resolve_asset_id(core, name)
            latest = _list_latest_versions(core, asset, view.header.realm)
            if latest and not any(_is_changed_after(version, (coalition, view)) for version in latest):
                unchanged += latest
            elif any(is_asset_governed(each, asset) for each in core.coalitions.list_active_cores()):
                yield asset
        for owner, source in unchanged:
            if was_in_audit_mode(owner, source):
                yield source.body.asset
            elif source.body.asset in views:
                pending.append((owner, source))


def _list_latest_versions(core: CoalitionCore, asset: str, realm: str) -> list[_Version]:
    """List the latest version of each of an asset's partitions, in each coalition."""
    return [
        (coalition, version)
        for coalition in core.coalitions
        for version in coalition.record_set.get_all(
            {head.actuation for head in list_effective_heads(coalition, asset, None, realm)},
            MaterializationRecord,
        )
    ]


def _is_changed_after(source: _Version, view: _Version) -> bool:
    """Check whether a source's version changed its data after a view was adopted.

    The first adoption of the source isn't a change, so it doesn't matter which of the two was adopted first.
    """
    coalition, version = source
    if version.body.previous is None and is_adopted(coalition, version.body):
        return False
    adoption = dict(list_records_across_coalitions(*view)).get(coalition)
    if adoption is None:
        # Timestamps have whole seconds, so they are used only if no store has both records.
        return version.header.at >= view[1].header.at
    return coalition.store.get_row_number(version.id) > coalition.store.get_row_number(adoption.id)

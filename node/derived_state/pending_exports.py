"""Lets several runs of one export wait for approval at once, and limits each approval to the rows that it showed.

An intent requests one version number. Exports to different destinations don't replace each other, so each destination
gets a number of its own, and they can be recorded in any order.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import msgspec

from comity.attestation.state_machines.tracked_intent import FINAL_STATUSES
from comity.node.client.delivery_schemas import ExportRoute
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import get_previous_versions
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.intent_status import get_intent_status
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, OutputPartition
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import VerifiedRecord

PENDING_EXPORTS_MAX: Final = 64
"""How many of an export's latest intents are searched. An older one may have to be approved again."""
ROW_GROWTH_PERCENT: Final = 10
"""How much a source may grow after its rows were counted, so that a table that is in use can still be approved."""


def compute_row_limit(source_rows: int) -> int:
    """Return the most rows that an approval covers, given the number of rows that the approver is shown."""
    return source_rows + source_rows * ROW_GROWTH_PERCENT // 100


def is_for_other_destination(core: CoalitionCore, version: bytes | None, route: ExportRoute | None) -> bool:
    """Check whether `version` was created by an export to a different destination than that of `route`."""
    record = core.record_set.get(version, MaterializationRecord)
    other = find_route(core, record.body.intent) if record is not None else None
    return route is not None and other is not None and other.destination != route.destination


def select_export_version(
    core: CoalitionCore, asset: str, route: ExportRoute, latest: OutputPartition
) -> OutputPartition:
    """Return the version that an export requests: the one that is pending for its destination, or else a free one.

    Args:
        latest: the version that follows the asset's latest recorded one.
    """
    pending = list(_iter_pending_exports(core, asset))
    own = [(coalition, item) for coalition, other, item in pending if other.destination == route.destination]
    if not own:
        generations = [latest.generation, *(item.generation + 1 for _, _, item in pending)]
        return msgspec.structs.replace(latest, generation=max(generations))
    # All coalitions share the version number, but each has its own record of the previous version.
    generation = max(item.generation for _, item in own)
    items = (item for coalition, item in own if coalition is core and item.generation == generation)
    return next(items, msgspec.structs.replace(latest, generation=generation))


def find_covering_route(core: CoalitionCore, asset: str, route: ExportRoute) -> ExportRoute:
    """Return the route of a pending request that covers the rows of `route`, so that a rerun resumes that request."""
    for _, other, _ in _iter_pending_exports(core, asset):
        if route.source_rows is None or other.source_rows is None:
            continue
        is_same = replace(other, source_rows=route.source_rows) == route
        if is_same and route.source_rows <= compute_row_limit(other.source_rows):
            return other
    return route


def _iter_pending_exports(
    core: CoalitionCore, asset: str
) -> Iterator[tuple[CoalitionCore, ExportRoute, OutputPartition]]:
    """Yield the exports of an asset that can still be recorded, newest first in each coalition."""
    member = core.identity.member
    # After a restore, the original store may have used any earlier version number.
    copied_at = max(coalition.store.copied_at for coalition in core.coalitions)
    for coalition in core.coalitions.list_active_cores():
        head = get_previous_versions(coalition, asset, "", PRODUCTION).get("")
        ids = coalition.store.find_intent_ids(
            coalition.coalition, asset=asset, member=member, limit=PENDING_EXPORTS_MAX, by_arrival=True
        )
        for intent in coalition.record_set.get_all(ids, Intent):
            route = find_route(coalition, intent.id)
            item = intent.body.classes[0].items[0]
            if route is None or item.generation <= copied_at or core.clock.now() >= intent.body.expires:
                continue
            if head != item.previous and not is_for_other_destination(coalition, head, route):
                continue
            slot = (member, asset, item.partition, item.generation)
            is_taken = any(other.record_set.get_committed_version_ids(slot) for other in core.coalitions)
            if not is_taken and _depends_on_approval(coalition, intent):
                yield coalition, route, item


def _depends_on_approval(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> bool:
    """Check whether an export is still waiting, or has an approval that a rerun can use.

    Any other run that failed gives up its number, or its rerun would be recorded below newer versions.
    """
    status = get_intent_status(core, intent)
    if status in FINAL_STATUSES:
        return False
    ids = (record.id for record in core.store.find_by_subject(intent.id, "observation"))
    return status == "deferred" or any(
        record.body.claim == "approval" for record in core.record_set.get_all(ids, Observation)
    )

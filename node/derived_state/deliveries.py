"""Reads the source and destination of each run of `comity export`, and the deliveries that the node has confirmed.

Both are local state, which must never be sent to another member.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR, ExportRoute
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots, list_linked_intents, load_intent_state
from comity.node.derived_state.export_attempts import derive_version_status, find_attempt, identify_version
from comity.node.derived_state.versions import (
    Version,
    list_intent_execution_records,
    list_records_across_coalitions,
)
from comity.node.store.state_rows import DeliveryRow
from comity.protocol.bodies.deliveries import Delivery, read_delivery
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation
from comity.protocol.serialization.verified import VerifiedRecord, filter_by_body_type

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import ConfirmedDelivery, ExportRun


def find_route(core: CoalitionCore, intent: bytes) -> ExportRoute | None:
    """Return the route of one of this node's intents, or `None` if the intent isn't a known export."""
    return load_intent_state(core, intent).route


def find_delivery(
    core: CoalitionCore, version: Version
) -> tuple[VerifiedRecord[Observation], Delivery] | None:
    """Return the signed observation of a version's delivery in one coalition, together with what it reports."""
    row = core.store.find(DeliveryRow, version.id)
    record = core.record_set.get(row.record, Observation) if row is not None else None
    if row is None or record is None:
        return None
    delivery = read_delivery(version, record, row.details)
    return (record, delivery) if delivery is not None else None


def summarize_export_run(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> ExportRun | None:
    """Return an intent's source, destination, and delivery, or `None` unless it is one of this node's exports."""
    is_export = intent.body.run.orchestrator == EXPORT_ORCHESTRATOR
    route = find_route(core, intent.id) if is_export else None
    if route is None:
        return None
    records = filter_by_body_type(MaterializationRecord, list_intent_execution_records(core, intent.id))
    version = next((record for record in records if record.header.outcome == "promoted"), None)
    state = load_intent_state(core, intent.id)
    return {
        "source": route.source,
        "source_assets": _list_source_assets(core, intent.id),
        "source_rows": _count_recorded_rows(core, intent) if route.source_rows is None else route.source_rows,
        "is_record_ignored": route.is_record_ignored,
        "destination": route.destination,
        "version": version.id.hex() if version is not None else "",
        "delivery": _summarize_delivery(core, version) if version is not None else None,
        "has_failed": version is not None and _has_failed(core, version, intent.id),
        "is_send_refused": state.is_send_refused,
        "overtaken_by": state.overtaken_by,
    }


def _has_failed(core: CoalitionCore, version: Version, intent_id: bytes) -> bool:
    attempt = find_attempt(core, version.body.asset, identify_version(core, version))
    return derive_version_status(core, version.id, intent_id, attempt) == "failed"


def _list_source_assets(core: CoalitionCore, intent_id: bytes) -> list[str]:
    """Return the assets that an export reads in any of its coalitions, other than filter lists."""
    assets = set[str]()
    for coalition, linked in list_linked_intents(core, intent_id):
        for intent in coalition.record_set.get_all([linked], Intent):
            inputs = coalition.record_set.get_all(intent.body.collect_input_ids(), MaterializationRecord)
            assets.update(version.body.asset for version in inputs)
        for slots in get_crossing_slots(coalition, linked).values():
            assets.update(asset for _, asset, _, _ in slots)
    return sorted(assets.difference(load_intent_state(core, intent_id).filter_lists))


def _count_recorded_rows(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> int | None:
    """Return the number of rows in the records of an export's source, or `None` if they don't give a number."""
    lists = load_intent_state(core, intent.id).filter_lists
    inputs = core.record_set.get_all(intent.body.collect_input_ids(), MaterializationRecord)
    contents = [version.body.content for version in inputs if version.body.asset not in lists]
    return sum(content.rows for content in contents) or None


def _summarize_delivery(core: CoalitionCore, version: Version) -> ConfirmedDelivery | None:
    for coalition, counterpart in list_records_across_coalitions(core, version):
        if (found := find_delivery(coalition, counterpart)) is not None:
            record, delivery = found
            return {
                "record": record.id.hex(),
                "at": record.header.at,
                "sha256": delivery.sha256.hex(),
                "size": delivery.size,
                "key_fingerprint": delivery.key_fingerprint,
                "name_in_zip": delivery.name_in_zip,
            }
    return None


def was_requested_by_export(core: CoalitionCore, asset: str) -> bool:
    """Check whether this organization's latest intent for an asset is from `comity export`, which stores no data."""
    for coalition in core.coalitions:
        latest = coalition.store.find_intent_ids(
            coalition.coalition, asset=asset, member=core.identity.member, limit=1
        )
        if any(find_route(coalition, intent) for intent in latest):
            return True
    return False

"""Reads the source and destination of each run of `comity export`, and the deliveries that the node has confirmed.

Both are local state, which must never be sent to another member.
"""

from __future__ import annotations

from comity.node.client.delivery_schemas import ExportRoute
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import load_intent_state
from comity.node.derived_state.versions import Version
from comity.node.store.state_rows import DeliveryRow
from comity.protocol.bodies.deliveries import Delivery, read_delivery
from comity.protocol.bodies.execution import Observation
from comity.protocol.serialization.verified import VerifiedRecord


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

"""Collects the records that an ask relies on, and all records that a record depends on, as a bundle needs them.

An ask relies on the records that it names, its vouchers' epochs, and the lineage of its inputs.
The lineage of an input holds the records that check it: its actuation and start, the permit with its votes, the
permit's intent, and the actuations that the same work made the input from.

Spec: docs/spec/decision.md section 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from comity.protocol.bodies.execution import Actuation, Ask, Intent, Permit
from comity.protocol.deciding.vouchers import Voucher
from comity.protocol.writing.body_decoding import DecodedRecord, R
from comity.protocol.writing.encoding import Form


def lineage_of(
    actuations: Iterable[bytes], find: Callable[[bytes], R | None]
) -> tuple[dict[bytes, R], tuple[bytes, ...]]:
    """The lineage of some actuations, by id, and the ids of its missing records."""
    records: dict[bytes, R | None] = {}

    def look(record_id: bytes) -> R | None:
        if record_id not in records:
            records[record_id] = find(record_id)
        return records[record_id]

    for actuation_id in sorted(actuations):
        actuation = look(actuation_id)
        if actuation is None or not isinstance(actuation.body, Actuation):
            continue
        look(actuation.body.start)
        intent = look(actuation.body.intent)
        if intent is not None and isinstance(intent.body, Intent) and intent.body.has_parents():
            # Versions of the same work, under the same permit.
            for parent in set(actuation.body.inputs) - intent.body.inputs():
                look(parent)
        if actuation.body.permit in records:
            continue
        permit = look(actuation.body.permit)
        if permit is not None and isinstance(permit.body, Permit):
            for vote in permit.body.votes:
                look(vote)
    held = {i: record for i, record in records.items() if record is not None}
    return held, tuple(sorted(records.keys() - held.keys()))


def relied_on(
    ask: Ask, intent: DecodedRecord[Form] | None, find: Callable[[bytes], R | None]
) -> tuple[dict[bytes, R], tuple[bytes, ...]]:
    """The records that an ask relies on, by id, and the ids of those that are missing. Lineage needs its `intent`."""
    named = {i: find(i) for i in ask.relied}
    held = {i: record for i, record in named.items() if record is not None}
    missing = named.keys() - held.keys()
    chains = {
        i: find(i) for record in held.values() if isinstance(record.body, Voucher) for i in record.body.epochs
    }
    held |= {i: record for i, record in chains.items() if record is not None}
    missing |= chains.keys() - held.keys()
    if ask.lineage and intent is not None and isinstance(intent.body, Intent):
        lineage, lacking = lineage_of(intent.body.inputs(), find)
        held |= lineage
        missing |= set(lacking)
    return held, tuple(sorted(missing))

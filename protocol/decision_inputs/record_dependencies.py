"""Collects the records that an ask relies on, and all records that a record depends on, as a bundle needs them.

An ask relies on the records that it names, its vouchers' epochs, and the lineage of its inputs.
The lineage of an input holds the records that check it: its actuation and start, the permit with its votes, the
permit's intent, and the actuations that the same work made the input from.

Spec: docs/spec/decision.md section 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.contradictions import decode_proof_records
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit, VoteRequest
from comity.protocol.decision_inputs.vouchers import Voucher
from comity.protocol.serialization.body_decoding import DecodedRecord, R
from comity.protocol.serialization.encoding import CanonicalStruct


def collect_lineage(
    actuations: Iterable[bytes], find: Callable[[bytes], R | None]
) -> tuple[dict[bytes, R], tuple[bytes, ...]]:
    """The lineage of some actuations, by id, and the ids of its missing records."""
    records: dict[bytes, R | None] = {}

    def find_cached(record_id: bytes) -> R | None:
        if record_id not in records:
            records[record_id] = find(record_id)
        return records[record_id]

    for actuation_id in sorted(actuations):
        actuation = find_cached(actuation_id)
        if actuation is None or not isinstance(actuation.body, MaterializationRecord):
            continue
        find_cached(actuation.body.start)
        intent = find_cached(actuation.body.intent)
        if intent is not None and isinstance(intent.body, Intent) and intent.body.has_parents():
            # Versions of the same work, under the same permit.
            for parent in set(actuation.body.inputs) - intent.body.collect_input_ids():
                find_cached(parent)
        if actuation.body.permit in records:
            continue
        permit = find_cached(actuation.body.permit)
        if permit is not None and isinstance(permit.body, Permit):
            for vote in permit.body.votes:
                find_cached(vote)
    held = {i: record for i, record in records.items() if record is not None}
    return held, tuple(sorted(records.keys() - held.keys()))


def collect_request_dependencies(
    ask: VoteRequest, intent: DecodedRecord[CanonicalStruct] | None, find: Callable[[bytes], R | None]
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
        lineage, lacking = collect_lineage(intent.body.collect_input_ids(), find)
        held |= lineage
        missing |= set(lacking)
    return held, tuple(sorted(missing))


def list_direct_dependencies(record: DecodedRecord[CanonicalStruct]) -> tuple[bytes, ...]:
    """The ids of the records without which this one cannot be checked, sorted.

    An intent does not depend on its inputs, because the ask names the records that it relies on. An ask also depends on
    the credentials of the intents among these records, and on lineage that it does not name.
    Only `with_dependencies` finds both.

    Every bundle depends on the epoch's taxonomy and policies, so they are not listed here.
    """
    body = record.body
    wanted: set[bytes] = set()
    if record.authority is not None:
        wanted.add(record.authority)
    for name in record.record.kind.depends_on:
        value: bytes | tuple[bytes, ...] | None = getattr(body, name)
        wanted.update(value if isinstance(value, tuple) else () if value is None else (value,))
    if isinstance(body, MisbehaviorProof):
        authorities = (signed.header.authority for signed in decode_proof_records(body))
        wanted.update(authority for authority in authorities if authority is not None)
    return tuple(sorted(wanted - {record.id}))


def list_intent_credentials(records: Iterable[DecodedRecord[CanonicalStruct]]) -> tuple[bytes, ...]:
    """The credentials of the intents among records. The inputs that an ask relies on were made under them."""
    return tuple(record.body.credential for record in records if isinstance(record.body, Intent))


def iter_transitive_dependencies(
    targets: Iterable[bytes], find: Callable[[bytes], R | None]
) -> Iterator[tuple[bytes, R | None]]:
    """The ids of everything that the targets depend on, each with its record. None if a record could not be found."""
    queue = sorted(set(targets))
    seen = set(queue)
    while queue:
        wanted = queue.pop()
        record = find(wanted)
        yield wanted, record
        if record is None:
            continue
        named = list_direct_dependencies(record)
        if isinstance(record.body, VoteRequest):
            relied, lacking = collect_request_dependencies(record.body, find(record.body.intent), find)
            named += (*relied, *lacking, *list_intent_credentials(relied.values()))
        for dependency in named:
            if dependency not in seen:
                seen.add(dependency)
                queue.append(dependency)


def collect_with_dependencies(
    targets: Iterable[bytes], find: Callable[[bytes], R | None]
) -> tuple[dict[bytes, R], tuple[bytes, ...]]:
    """Everything that the targets depend on, and the ids that could not be found."""
    wanted = dict(iter_transitive_dependencies(targets, find))
    held = {record_id: record for record_id, record in wanted.items() if record is not None}
    return held, tuple(sorted(wanted.keys() - held.keys()))

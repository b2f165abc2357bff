"""Collects the records that a vote request or any other record depends on, for example to build a bundle.

A vote request depends on the records that it lists, the epochs of its vouchers, and the lineage of its inputs.

An input's lineage consists of the records that are needed to verify the input:

- its materialization record, and the record that marked the start of its step,
- its permit, with the permit's votes and intent, and
- if it was derived from other outputs of the same step, their materialization records.

Spec: docs/spec/decision.md section 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.contradictions import decode_proof_records
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit, VoteRequest
from comity.protocol.decision_inputs.vouchers import Voucher
from comity.protocol.serialization.body_decoding import DecodedRecord
from comity.protocol.serialization.encoding import CanonicalStruct


def collect_lineage[R: DecodedRecord[CanonicalStruct]](
    materialization_ids: Iterable[bytes], find: Callable[[bytes], R | None]
) -> tuple[dict[bytes, R], tuple[bytes, ...]]:
    """Return the records needed to verify the given materializations, keyed by ID, and the IDs of missing records."""
    records: dict[bytes, R | None] = {}

    def find_cached(record_id: bytes) -> R | None:
        if record_id not in records:
            records[record_id] = find(record_id)
        return records[record_id]

    for materialization_id in sorted(materialization_ids):
        materialization = find_cached(materialization_id)
        if materialization is None or not isinstance(materialization.body, MaterializationRecord):
            continue
        find_cached(materialization.body.start)
        intent = find_cached(materialization.body.intent)
        if intent is not None and isinstance(intent.body, Intent) and intent.body.has_parents():
            # These inputs were written by the same step, under the same permit.
            for parent in set(materialization.body.inputs) - intent.body.collect_input_ids():
                find_cached(parent)
        if materialization.body.permit in records:
            continue
        permit = find_cached(materialization.body.permit)
        if permit is not None and isinstance(permit.body, Permit):
            for vote in permit.body.votes:
                find_cached(vote)
    found = {i: record for i, record in records.items() if record is not None}
    return found, tuple(sorted(records.keys() - found.keys()))


def collect_request_dependencies[R: DecodedRecord[CanonicalStruct]](
    vote_request: VoteRequest,
    intent: DecodedRecord[CanonicalStruct] | None,
    find: Callable[[bytes], R | None],
) -> tuple[dict[bytes, R], tuple[bytes, ...]]:
    """Return the records that a vote request depends on, keyed by ID, and the IDs of missing records.

    The lineage of the inputs is included only if `intent` is provided.
    """
    listed = {i: find(i) for i in vote_request.relied}
    found = {i: record for i, record in listed.items() if record is not None}
    missing = listed.keys() - found.keys()
    epoch_records: dict[bytes, R | None] = {}
    for record in found.values():
        if isinstance(record.body, Voucher):
            for epoch_id in record.body.epochs:
                epoch_records[epoch_id] = find(epoch_id)
    found |= {i: record for i, record in epoch_records.items() if record is not None}
    missing |= epoch_records.keys() - found.keys()
    if vote_request.lineage and intent is not None and isinstance(intent.body, Intent):
        lineage, missing_ids = collect_lineage(intent.body.collect_input_ids(), find)
        found |= lineage
        missing |= set(missing_ids)
    return found, tuple(sorted(missing))


def list_direct_dependencies(record: DecodedRecord[CanonicalStruct]) -> tuple[bytes, ...]:
    """Return the sorted IDs of the records that are directly needed to verify `record`.

    Some dependencies are left out:

    - An intent's inputs, which count as dependencies of the vote request instead.
    - For a vote request, any lineage records that it doesn't list explicitly, and the credentials behind the intents
      that it depends on. `collect_with_dependencies` adds both of these.
    - The epoch's taxonomy and policies, because every bundle depends on them anyway.
    """
    body = record.body
    dependency_ids: set[bytes] = set()
    if record.authority is not None:
        dependency_ids.add(record.authority)
    for name in record.record.kind.depends_on:
        value: bytes | tuple[bytes, ...] | None = getattr(body, name)
        dependency_ids.update(value if isinstance(value, tuple) else () if value is None else (value,))
    if isinstance(body, MisbehaviorProof):
        authorities = (signed.header.authority for signed in decode_proof_records(body))
        dependency_ids.update(authority for authority in authorities if authority is not None)
    return tuple(sorted(dependency_ids - {record.id}))


def list_intent_credentials(records: Iterable[DecodedRecord[CanonicalStruct]]) -> tuple[bytes, ...]:
    """Return the ID of the requester's credential for each intent in `records`.

    This is used on the lineage of a vote request's inputs. The inputs were written under these credentials, so the vote
    request depends on the credentials too.
    """
    return tuple(record.body.credential for record in records if isinstance(record.body, Intent))


def iter_transitive_dependencies[R: DecodedRecord[CanonicalStruct]](
    targets: Iterable[bytes], find: Callable[[bytes], R | None]
) -> Iterator[tuple[bytes, R | None]]:
    """Yield the ID and record of each target and of all its direct and indirect dependencies.

    The record is `None` if it can't be found.
    """
    queue = sorted(set(targets))
    seen = set(queue)
    while queue:
        record_id = queue.pop()
        record = find(record_id)
        yield record_id, record
        if record is None:
            continue
        dependency_ids = list_direct_dependencies(record)
        if isinstance(record.body, VoteRequest):
            request_records, missing_ids = collect_request_dependencies(
                record.body, find(record.body.intent), find
            )
            dependency_ids += (
                *request_records,
                *missing_ids,
                *list_intent_credentials(request_records.values()),
            )
        for dependency in dependency_ids:
            if dependency not in seen:
                seen.add(dependency)
                queue.append(dependency)


def collect_with_dependencies[R: DecodedRecord[CanonicalStruct]](
    targets: Iterable[bytes], find: Callable[[bytes], R | None]
) -> tuple[dict[bytes, R], tuple[bytes, ...]]:
    """Return the target records and all their dependencies, keyed by ID, and the IDs of missing records."""
    records = dict(iter_transitive_dependencies(targets, find))
    found = {record_id: record for record_id, record in records.items() if record is not None}
    return found, tuple(sorted(records.keys() - found.keys()))

"""Builds a bundle from target records, everything that they depend on, and the chain of epochs.

Spec: docs/spec/bundle.md section 2.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise

from comity.attestation.authority.epochs import select_quorum_commits
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import Vote
from comity.protocol.decision_inputs.record_dependencies import collect_with_dependencies
from comity.protocol.errors import VerificationError
from comity.protocol.exchange.bundle import Bundle, collect_taxonomy_and_policy_digests
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord


def export_bundle(targets: Iterable[bytes], record_set: RecordSet) -> Bundle:
    """Build a bundle that contains the target records and everything needed to verify them.

    Raises:
        `VerificationError`: with the reason `record_missing`, if a record that a target depends on is not in
            `record_set`.
    """
    target_ids = tuple(sorted(set(targets)))
    records = {
        record_id: record.record
        for record_id, record in collect_bundle_records(target_ids, record_set).items()
    }
    records |= {commit.id: commit for commit in _iter_epoch_commits(record_set)}
    return Bundle(
        coalition=record_set.epoch.coalition,
        targets=target_ids,
        epochs=record_set.list_epoch_records(),
        records=tuple(records[record_id] for record_id in sorted(records)),
    )


def collect_bundle_records(targets: Iterable[bytes], record_set: RecordSet) -> dict[bytes, AnyRecord]:
    """Return the records that belong in a bundle for `targets`, the IDs of the records to be proven.

    The result contains the targets and the records that they depend on. For each vote among these, it also contains the
    taxonomy and policies under which the vote was cast.

    Raises:
        `VerificationError`: with the reason `record_missing`, if any of those records is not in `record_set`.
    """
    records, missing = collect_with_dependencies(targets, record_set.get)
    if missing:
        raise VerificationError(
            "record_missing",
            "a record that a target depends on is missing (the targets are the records that the bundle is"
            " meant to prove)",
            missing[0],
        )
    voted_epochs = {record.body.epoch for record in records.values() if isinstance(record.body, Vote)}
    bodies = collect_taxonomy_and_policy_digests(
        {epoch_id: epoch.body for epoch_id, epoch in record_set.epochs.items()}, voted_epochs
    )
    policy_ids: list[bytes] = []
    for kind, digest in sorted(bodies):
        record = record_set.find_by_body_digest(kind, digest)
        if record is None:
            raise VerificationError("record_missing", f"the epoch's {kind} {digest.hex()[:16]} is missing")
        policy_ids.append(record.id)
    policy_records, missing = collect_with_dependencies(policy_ids, record_set.get)
    if missing:
        raise VerificationError(
            "record_missing", "a record that a policy or taxonomy depends on is missing", missing[0]
        )
    return records | policy_records


def _iter_epoch_commits(record_set: RecordSet) -> Iterator[SignedRecord]:
    """Yield the final votes (commits) by which a quorum chose each epoch, for inclusion in a bundle.

    Whoever verifies the bundle repeats this selection on the commits in the bundle. The algorithm is the same, so the
    verifier selects the same commits, even if an extra commit was added to the bundle on request.
    """
    commits = [record.record for record in record_set.state.list_by_kind("commit")]
    for previous, epoch in pairwise(record_set.epochs.values()):
        if previous.has_ballots:
            yield from select_quorum_commits(previous, epoch.id, (*epoch.commits, *commits))

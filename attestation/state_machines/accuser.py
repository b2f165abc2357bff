"""Decides which double votes, asks or versions of other members get a proof of misbehaviour, and signs it.

`comity.protocol.bodies.contradictions` defines contradictions. The judgement decides what follows from a proof.

Spec: docs/spec/accountability.md section 1.2.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.evaluation.tally import is_cast_under
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.contradictions import build_misbehavior_proof, get_contradiction_rule
from comity.protocol.bodies.execution import MaterializationRecord, Permit, Vote, VoteRequest
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, filter_by_body_type, has_body_type

PROOFS_PER_RULE_MAX: Final = {"two_asks": 16, "two_actuations": 256}
"""The most proofs of one rule that a node writes against one member. A proof may have up to a megabyte.

For two votes one proof per epoch is enough, so they need no number here. Two actuations cost their author two permits
of a quorum. Two asks harm only the member that asks."""


@dataclass(frozen=True, slots=True)
class Contradiction:
    """Two records of one member that cannot both be honest, with the proof.

    The proof is None if the records are by this node's own organization.
    """

    first: AnyRecord
    second: AnyRecord
    proof: SignedRecord | None


def prove_contradictions(
    record_set: RecordSet, identity: SigningIdentity, now: int
) -> tuple[Contradiction, ...]:
    """Prove the contradictions that came to light since the last call.

    A node writes no proof against its own organization. These contradictions are returned without a proof, because the
    operator has to hear of them.
    A call proves one contradiction per member and rule; further ones wait, as do those whose intent or permits are not
    held. One is dropped beyond `PROOFS_PER_RULE_MAX`, or if the double votes already count in no known epoch.
    """
    contradictions: list[Contradiction] = []
    proved: set[tuple[str, str]] = set()
    for first, second in record_set.drain_contradictions():
        kind = (first.member, get_contradiction_rule(first))
        if first.member == identity.member:
            contradictions.append(Contradiction(first, second, None))
        elif kind in proved:
            # Prove one contradiction per member and rule at a time: the next one may be superfluous after it.
            record_set.queue_contradiction(first.member, (first.id, second.id))
        elif _has_enough_proofs(record_set, identity.member, first, second):
            continue
        elif not _is_about_known_work(record_set, first, second):
            record_set.queue_contradiction(first.member, (first.id, second.id))
        elif (body := build_misbehavior_proof(first, second)) is not None:
            proof = identity.create_record("misbehaviour", body, now, subject=(first.id, second.id))
            contradictions.append(Contradiction(first, second, proof))
            proved.add(kind)
    return tuple(contradictions)


def _has_enough_proofs(record_set: RecordSet, accuser: str, first: AnyRecord, second: AnyRecord) -> bool:
    """Whether another proof would show nothing new, or this node has already written the most proofs that it writes."""
    if has_body_type(first, Vote) and has_body_type(second, Vote):
        epochs = [e for vote in (first, second) if (e := record_set.epochs.get(vote.body.epoch)) is not None]
        return all(
            first.member in record_set.find_double_voters(e.id)
            or not any(is_cast_under(v, e) for v in (first, second))
            for e in epochs
        )
    return (
        record_set.accusations.count_proofs(accuser, first.member, get_contradiction_rule(first))
        >= PROOFS_PER_RULE_MAX[get_contradiction_rule(first)]
    )


def _is_about_known_work(record_set: RecordSet, first: AnyRecord, second: AnyRecord) -> bool:
    """Whether two asks are for the member's own intent, or two actuations are under its own permits, as held here.

    If the intent or a permit has not arrived, the contradiction waits. So a member cannot use up the number of proofs
    against it with records about work that does not exist.
    """
    match first.body:
        case VoteRequest():
            intent = record_set.get(first.body.intent)
            return intent is not None and intent.member == first.member
        case MaterializationRecord():
            permits = (
                record_set.get(output.body.permit, Permit)
                for output in filter_by_body_type(MaterializationRecord, (first, second))
            )
            return all(permit is not None and permit.member == first.member for permit in permits)
        case _:
            return True

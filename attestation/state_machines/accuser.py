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

PROOFS_OF_RULE_MAX: Final = {"two_asks": 16, "two_actuations": 256}
"""The most proofs of one rule that a node writes against one member. A proof may have up to a megabyte.

For two votes one proof per epoch is enough, so they need no number here. Two actuations cost their author two permits
of a quorum. Two asks harm only the member that asks."""


@dataclass(frozen=True, slots=True)
class Contradiction:
    """Two records of one member that cannot both be honest, with the proof.

    The proof is None if the records are by this node's own organization.
    """

    one: AnyRecord
    other: AnyRecord
    proof: SignedRecord | None


def prove_contradictions(holdings: RecordSet, author: SigningIdentity, now: int) -> tuple[Contradiction, ...]:
    """Prove the contradictions that came to light since the last call.

    A node writes no proof against its own organization. These contradictions are returned without a proof, because the
    operator has to hear of them.
    A call proves one contradiction per member and rule; further ones wait, as do those whose intent or permits are not
    held. One is dropped beyond `PROOFS_OF_RULE_MAX`, or if the double votes already count in no known epoch.
    """
    contradictions: list[Contradiction] = []
    proved: set[tuple[str, str]] = set()
    for one, other in holdings.drain_contradictions():
        kind = (one.member, get_contradiction_rule(one))
        if one.member == author.member:
            contradictions.append(Contradiction(one, other, None))
        elif kind in proved:
            # Prove one contradiction per member and rule at a time: the next one may be superfluous after it.
            holdings.queue_contradiction(one.member, (one.id, other.id))
        elif _has_enough_proofs(holdings, author.member, one, other):
            continue
        elif not _is_about_known_work(holdings, one, other):
            holdings.queue_contradiction(one.member, (one.id, other.id))
        elif (body := build_misbehavior_proof(one, other)) is not None:
            proof = author.create_record("misbehaviour", body, now, subject=(one.id, other.id))
            contradictions.append(Contradiction(one, other, proof))
            proved.add(kind)
    return tuple(contradictions)


def _has_enough_proofs(holdings: RecordSet, author: str, one: AnyRecord, other: AnyRecord) -> bool:
    """Whether another proof would show nothing new, or this node has already written the most proofs that it writes."""
    if has_body_type(one, Vote) and has_body_type(other, Vote):
        epochs = [e for vote in (one, other) if (e := holdings.epochs.get(vote.body.epoch)) is not None]
        return all(
            one.member in holdings.find_double_voters(e.id)
            or not any(is_cast_under(v, e) for v in (one, other))
            for e in epochs
        )
    return (
        holdings.accused.count_proofs(author, one.member, get_contradiction_rule(one))
        >= PROOFS_OF_RULE_MAX[get_contradiction_rule(one)]
    )


def _is_about_known_work(holdings: RecordSet, one: AnyRecord, other: AnyRecord) -> bool:
    """Whether two asks are for the member's own intent, or two actuations are under its own permits, as held here.

    If the intent or a permit has not arrived, the contradiction waits. So a member cannot use up the number of proofs
    against it with records about work that does not exist.
    """
    match one.body:
        case VoteRequest():
            intent = holdings.get(one.body.intent)
            return intent is not None and intent.member == one.member
        case MaterializationRecord():
            permits = (
                holdings.get(output.body.permit, Permit)
                for output in filter_by_body_type(MaterializationRecord, (one, other))
            )
            return all(permit is not None and permit.member == one.member for permit in permits)
        case _:
            return True

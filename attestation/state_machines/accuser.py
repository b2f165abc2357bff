"""Signs proofs of misbehavior against members that issue duplicate votes, vote requests, or versions.

`comity.protocol.bodies.contradictions` defines what a contradiction is. The evaluation of a vote request decides what
consequences a proof has.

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
"""The maximum number of proofs per rule that a node writes against one member. A proof can be up to a megabyte.

Double votes need no limit here, because one proof per epoch is enough. Two conflicting materialization records cost
their author two permits from a quorum. Two conflicting vote requests harm only the member that sends them.
"""


@dataclass(frozen=True, slots=True)
class Contradiction:
    """Two records from one member that can't both be honest, with the signed proof of misbehavior.

    `proof` is `None` if the records come from this node's own organization.
    """

    first: AnyRecord
    second: AnyRecord
    proof: SignedRecord | None


def prove_contradictions(
    record_set: RecordSet, identity: SigningIdentity, now: int
) -> tuple[Contradiction, ...]:
    """Sign proofs of misbehavior for the contradictory records that were detected since the last call.

    A node writes no proof against its own organization. It returns such a contradiction without a proof, so that the
    operator can be notified.

    Each call proves at most one contradiction of each kind per member, and the others stay queued. A contradiction also
    stays queued until the intent or permits that its records refer to have arrived.

    A contradiction is dropped in either of these cases:

    - This node has already written `PROOFS_PER_RULE_MAX` proofs of that kind against the member.
    - The member voted twice, but a proof would change nothing. Either both votes are invalid in every known epoch, or
      the member is already proven to have voted twice in their epoch.
    """
    contradictions: list[Contradiction] = []
    proved: set[tuple[str, str]] = set()
    for first, second in record_set.drain_contradictions():
        kind = (first.member, get_contradiction_rule(first))
        if first.member == identity.member:
            contradictions.append(Contradiction(first, second, None))
        elif kind in proved:
            # Prove one contradiction per member and rule at a time, because that proof may make the next one redundant.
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
    """Check whether to skip writing a proof that a member signed two contradictory records.

    Proof of a double vote is skipped if it would add nothing. Any other proof is skipped if this node has reached its
    limit of proofs of that kind against the member.
    """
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
    """Check whether two contradictory records concern a step that this node knows their signer requested.

    For vote requests, the signer must have created the intent. For materialization records, the signer must have
    obtained the permits.

    No proof of misbehavior is written until this check passes. A node writes only a limited number of proofs against
    each member, and a member could otherwise exhaust that limit with records about nonexistent steps.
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

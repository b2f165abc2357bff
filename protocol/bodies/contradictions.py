"""Detects two votes, asks or versions of which an author may sign only one, and builds the proof of misbehaviour.

The proof holds both records, whole. Its reader verifies both, and so need not trust the member that presents the
proof.

Spec: docs/spec/accountability.md section 1.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, TypeAlias

from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.execution import MaterializationRecord, Vote, VoteRequest
from comity.protocol.limits import BODY_BYTES_MAX, SALT_BYTES
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.verified import AnyRecord

VersionSlot: TypeAlias = tuple[str, str, str, int]
"""Writer, asset, partition and generation."""
VotingRound: TypeAlias = tuple[str, str, bytes, bytes, int, bytes]
"""Kind, member, key, intent, t, and for a vote its scope."""

CONTRADICTION_RULES: Final = {"two_votes": "vote", "two_asks": "ask", "two_actuations": "actuation"}
"""The rules that two records can break together, each with the kind of both records."""


def get_version_slot(record: AnyRecord) -> VersionSlot | None:
    """The slot of a promoted actuation; None for any other record.

    A slot may have only one promoted actuation. Voters and the verifiers of bundles both apply this rule.
    """
    body = record.body
    if not isinstance(body, MaterializationRecord) or record.header.outcome != "promoted":
        return None
    return (record.member, body.asset, body.partition, body.generation)


def get_voting_round(record: AnyRecord) -> VotingRound | None:
    """The round of an ask or a vote; None for any other record.

    A key may sign one ask for an intent and a t, and one vote on them in each scope.
    """
    match record.body:
        case Vote() as vote:
            return ("vote", record.member, record.header.key, vote.intent, vote.t, vote.scope)
        case VoteRequest() as vote_request:
            return ("ask", record.member, record.header.key, vote_request.intent, vote_request.t, b"")
        case _:
            return None


def get_round_or_slot(record: AnyRecord) -> Hashable | None:
    """The round or slot for which the author may sign only this record; None if the record has neither."""
    return get_voting_round(record) or get_version_slot(record)


def are_contradictory(first: AnyRecord, second: AnyRecord) -> bool:
    """Whether two verified records cannot both be honest: they differ, and are for the same round or slot."""
    round_or_slot = get_round_or_slot(first)
    return round_or_slot is not None and round_or_slot == get_round_or_slot(second) and first.id != second.id


def get_contradiction_rule(record: AnyRecord) -> str:
    """The rule that two records of this record's kind can break; empty if the kind has no such rule."""
    return next((rule for rule, kind in CONTRADICTION_RULES.items() if kind == record.header.kind), "")


def build_misbehavior_proof(first: AnyRecord, second: AnyRecord) -> MisbehaviorProof | None:
    """The body of the proof that two records contradict each other.

    Returns None if they do not contradict each other, or if both do not fit into one body.
    """
    if not are_contradictory(first, second):
        return None
    records = tuple(r.record.to_bytes() for r in sorted((first, second), key=lambda r: r.id))
    body = MisbehaviorProof(salt=bytes(SALT_BYTES), rule=get_contradiction_rule(first), records=records)
    return body if len(encode(body)) <= BODY_BYTES_MAX else None


def decode_proof_records(body: MisbehaviorProof) -> tuple[SignedRecord, ...]:
    """The two records of a proof, not verified. Empty if this version does not know the proof's rule.

    Raises:
        DecodeError: one of the two is not a record.
    """
    if body.rule not in CONTRADICTION_RULES:
        return ()
    return tuple(decode_record(data) for data in body.records)


def get_accused_members(body: MisbehaviorProof) -> frozenset[str]:
    """The member that a verified proof accuses. Empty if this version does not know the proof's rule."""
    return frozenset(record.header.member for record in decode_proof_records(body))

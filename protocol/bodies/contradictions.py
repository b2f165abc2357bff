"""Detects contradictory records from one author, and builds the proof of misbehavior.

Two votes, vote requests, or materialization records contradict each other if their author was allowed to sign only one
of them. The proof contains both records in full, so a verifier can check them without trusting the member that presents
the proof.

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
"""The writer, asset, partition, and generation (version number) that an asset version occupies."""
VotingRound: TypeAlias = tuple[str, str, bytes, bytes, int, bytes]
"""The record kind, member, signing key, intent, time `t`, and scope (empty for a vote request) of a round of voting."""

CONTRADICTION_RULES: Final = {"two_votes": "vote", "two_asks": "ask", "two_actuations": "actuation"}
"""The record kind that each contradiction rule applies to, keyed by rule name."""


def get_version_slot(record: AnyRecord) -> VersionSlot | None:
    """Return the slot that a committed version occupies: its writer, asset, partition, and version number.

    Return `None` if the record is not a committed materialization record. Only one such record may exist for each slot.
    Both voters and bundle verifiers enforce this rule.
    """
    body = record.body
    if not isinstance(body, MaterializationRecord) or record.header.outcome != "promoted":
        return None
    return (record.member, body.asset, body.partition, body.generation)


def get_voting_round(record: AnyRecord) -> VotingRound | None:
    """Return the voting round that a vote or vote request belongs to, or `None` for any other record.

    A round is identified by the intent and the time of the vote request. In each round, a key may sign only one vote
    request, and only one vote per coalition.
    """
    match record.body:
        case Vote() as vote:
            return ("vote", record.member, record.header.key, vote.intent, vote.t, vote.scope)
        case VoteRequest() as vote_request:
            return ("ask", record.member, record.header.key, vote_request.intent, vote_request.t, b"")
        case _:
            return None


def get_round_or_slot(record: AnyRecord) -> Hashable | None:
    """Return a value that no two records from one author may share, or `None` if the record has no such value.

    For a vote or vote request, the value is the voting round. For a committed version, it is the writer, asset,
    partition, and version number.
    """
    return get_voting_round(record) or get_version_slot(record)


def are_contradictory(first: AnyRecord, second: AnyRecord) -> bool:
    """Check whether two verified records contradict each other, so that they can't both be honest.

    They do if they are different records from one author for the same voting round, or for the same version number of
    an asset partition.
    """
    round_or_slot = get_round_or_slot(first)
    return round_or_slot is not None and round_or_slot == get_round_or_slot(second) and first.id != second.id


def get_contradiction_rule(record: AnyRecord) -> str:
    """Return the name for a contradiction between two records of this record's kind, such as `two_votes`.

    Return an empty string if records of this kind can't contradict each other.
    """
    return next((rule for rule, kind in CONTRADICTION_RULES.items() if kind == record.header.kind), "")


def build_misbehavior_proof(first: AnyRecord, second: AnyRecord) -> MisbehaviorProof | None:
    """Build the body of a record that proves that two records contradict each other.

    Return `None` if they don't contradict each other, or if they are too large to fit in one record body together.
    """
    if not are_contradictory(first, second):
        return None
    records = tuple(r.record.to_bytes() for r in sorted((first, second), key=lambda r: r.id))
    body = MisbehaviorProof(salt=bytes(SALT_BYTES), rule=get_contradiction_rule(first), records=records)
    return body if len(encode(body)) <= BODY_BYTES_MAX else None


def decode_proof_records(body: MisbehaviorProof) -> tuple[SignedRecord, ...]:
    """Decode the two records in a proof of misbehavior, without verifying them.

    Return an empty tuple if this version of Comity doesn't recognize the proof's rule.

    Raises:
        `DecodeError`: if either entry is not a well-formed record.
    """
    if body.rule not in CONTRADICTION_RULES:
        return ()
    return tuple(decode_record(data) for data in body.records)


def get_accused_members(body: MisbehaviorProof) -> frozenset[str]:
    """Return a set containing the member that a verified proof of misbehavior accuses.

    The set is empty if this version of Comity doesn't recognize the proof's rule.
    """
    return frozenset(record.header.member for record in decode_proof_records(body))

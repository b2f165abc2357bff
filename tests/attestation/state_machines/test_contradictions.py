"""Tests detection of contradictory records from one author, and the creation and verification of proofs of them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import permutations
from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.signing import sign_record
from comity.attestation.state_machines.record_set import CONTRADICTIONS_MAX, RecordSet
from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.contradictions import (
    are_contradictory,
    build_misbehavior_proof,
    get_accused_members,
)
from comity.protocol.errors import VerificationError
from comity.protocol.limits import MATERIALIZATION_BYTES_MAX, VOTE_BYTES_MAX, VOTE_REQUEST_BODY_BYTES_MAX
from comity.protocol.serialization.encoding import decode_value, encode
from comity.protocol.serialization.envelope import (
    SignedRecord,
    assemble_record,
    build_body_reference,
    decode_record,
)
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord
from lineage_scenarios import obtain_permit
from memory_coalition import (
    BOARD,
    ENGINES,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    MemoryOrganization,
)


class ContradictionScenario:
    """An intent of the institute that was decided, and a hand that says things twice."""

    def __init__(self) -> None:
        self.memory_coalition = MemoryCoalition()
        self.institute = self.memory_coalition[INSTITUTE]
        self.tracked = self.memory_coalition.decide(self.institute.intent("plain/a"))
        self.vote: VerifiedRecord[Any] = self.tracked.votes[SOUTH]

    def admit_record(self, record: SignedRecord) -> VerifiedRecord[Any]:
        self.institute.record_set.admit([record])
        stored_record = self.institute.record_set.get(record.id)
        assert stored_record is not None
        return stored_record

    def create_second_vote(self, author: SigningIdentity | None = None, **changes: Any) -> SignedRecord:
        body = msgspec.structs.replace(
            self.vote.body, **{"salt": NO_SALT, "expires": self.vote.body.expires - 1, **changes}
        )
        return (author or self.memory_coalition[SOUTH].node).create_record(
            "vote", body, START, subject=(body.intent,)
        )

    def create_second_request(self, author: SigningIdentity | None = None, **changes: Any) -> SignedRecord:
        body = msgspec.structs.replace(
            self.tracked.ask.body, **{"salt": NO_SALT, "relied": (sha256(b"x"),), **changes}
        )
        return (author or self.institute.node).create_record("ask", body, START, subject=(body.intent,))

    def proof(self, first: SignedRecord, other: SignedRecord, **changes: Any) -> SignedRecord:
        """A proof by the north, whatever it shows."""
        sorted_records = sorted((first, other), key=lambda r: r.id)
        rule = {"vote": "two_votes", "ask": "two_asks"}.get(first.header.kind, "two_actuations")
        body = MisbehaviorProof(salt=NO_SALT, rule=rule, records=tuple(r.to_bytes() for r in sorted_records))
        subject = changes.pop("subject", (first.id, other.id))
        body = msgspec.structs.replace(body, **changes)
        return self.memory_coalition[NORTH].node.create_record("misbehaviour", body, START, subject=subject)


def build_record_set(coalition: MemoryCoalition, records: Sequence[SignedRecord] = ()) -> RecordSet:
    record_set = RecordSet(ENGINES)
    record_set.adopt_epoch(coalition.genesis)
    record_set.admit(coalition.common)
    record_set.admit(records)
    return record_set


def get_problem_reason(coalition: MemoryCoalition, record: SignedRecord) -> str:
    ((_, problem),) = build_record_set(coalition).admit([record]).rejected
    assert isinstance(problem, VerificationError)
    return problem.reason


@pytest.fixture
def scenario() -> ContradictionScenario:
    return ContradictionScenario()


def test_conflicting_votes_vote_requests_and_materializations_yield_proofs(
    scenario: ContradictionScenario,
) -> None:
    conflicting_records = [
        (scenario.vote, scenario.admit_record(scenario.create_second_vote())),
        (scenario.tracked.ask, scenario.admit_record(scenario.create_second_request())),
        tuple(
            scenario.admit_record(
                scenario.institute.record_materialization(
                    obtain_permit(scenario.memory_coalition, scenario.institute.intent("plain/b", run=run))
                )
            )
            for run in ("one", "two")
        ),
    ]
    for (first, other), rule in zip(
        conflicting_records, ("two_votes", "two_asks", "two_actuations"), strict=True
    ):
        assert are_contradictory(first, other)
        assert are_contradictory(other, first)
        assert not are_contradictory(first, first)
        body = build_misbehavior_proof(first, other)
        assert body is not None
        assert body.rule == rule
        assert build_misbehavior_proof(other, first) == body
        assert get_accused_members(body) == {first.member}
        proof = scenario.memory_coalition[NORTH].node.create_record(
            "misbehaviour", body, START, subject=(first.id, other.id)
        )
        assert [r.id for r in build_record_set(scenario.memory_coalition).admit([proof]).admitted] == [
            proof.id
        ]
    assert build_misbehavior_proof(scenario.vote, scenario.tracked.ask) is None


@pytest.mark.slow
@pytest.mark.parametrize("name", ["t", "intent", "scope", "key", "member", "kind"])
def test_records_for_different_rounds_or_signers_do_not_conflict(
    scenario: ContradictionScenario, name: str
) -> None:
    """Another time, intent or scope, another key, another member: each votes for itself."""
    other_values = {"t": START + 1, "intent": sha256(b"other"), "scope": sha256(b"another scope")}
    changes: dict[str, Any] = {key: value for key, value in other_values.items() if key == name}
    author = None
    if name == "key":
        south = scenario.memory_coalition[SOUTH]
        certificate = south.certify("n2")
        scenario.memory_coalition.distribute_records(certificate)
        author = south.build_node_identity("n2", certificate)
    elif name == "member":
        author = scenario.memory_coalition[NORTH].node
    other = (
        scenario.create_second_request() if name == "kind" else scenario.create_second_vote(author, **changes)
    )
    assert not are_contradictory(scenario.vote, scenario.admit_record(other))
    if name not in ("key", "kind"):
        assert (
            get_problem_reason(scenario.memory_coalition, scenario.proof(scenario.vote.record, other))
            == "proof_wrong"
        )


def test_rejects_invalid_misbehavior_proofs(scenario: ContradictionScenario) -> None:
    first = scenario.vote.record
    other = scenario.create_second_vote()
    corrupted_record = assemble_record(
        other.header_bytes, other.body_bytes, (replace(other.signatures[0], value=bytes(64)),)
    )
    foreign_identity = SigningIdentity(
        SOUTH,
        scenario.memory_coalition[SOUTH].node.signer,
        bytes(32),
        scenario.memory_coalition[SOUTH].certificate.id,
        sha256(b"x"),
    )
    invalid_proofs = {
        "the same twice": scenario.proof(
            first, first, records=(first.to_bytes(), first.to_bytes()), subject=(first.id,)
        ),
        "another rule": scenario.proof(first, other, rule="two_asks"),
        "no records": scenario.proof(first, other, records=(b"one", b"two")),
        "a broken signature": scenario.proof(first, corrupted_record),
        "without its body": scenario.proof(
            first, assemble_record(other.header_bytes, None, other.signatures)
        ),
        "of another coalition": scenario.proof(first, scenario.create_second_vote(foreign_identity)),
        "about something else": scenario.proof(first, other, subject=(first.id, sha256(b"x"))),
        "about one more": scenario.proof(first, other, subject=(first.id, other.id, sha256(b"x"))),
        "about nothing": scenario.proof(first, other, subject=()),
        "of proofs": scenario.proof(
            scenario.proof(first, other), scenario.proof(other, first, rule="two_asks"), rule="two_votes"
        ),
    }
    assert {
        name: get_problem_reason(scenario.memory_coalition, proof) for name, proof in invalid_proofs.items()
    } == dict.fromkeys(invalid_proofs, "proof_wrong")
    assert build_record_set(scenario.memory_coalition).admit([scenario.proof(first, other)]).admitted


def test_proof_with_unknown_rule_is_stored_but_accuses_nobody(scenario: ContradictionScenario) -> None:
    proof = scenario.proof(
        scenario.vote.record, scenario.create_second_vote(), rule="two_of_something", records=(b"1", b"2")
    )
    record_set = build_record_set(scenario.memory_coalition)
    (admitted_proof,) = record_set.admit([proof]).admitted
    assert get_accused_members(admitted_proof.body) == frozenset()
    assert record_set.find_double_voters(scenario.memory_coalition.genesis.id) == frozenset()


def test_proof_is_parked_until_accused_certificate_arrives(scenario: ContradictionScenario) -> None:
    proof = scenario.proof(scenario.vote.record, scenario.create_second_vote())
    record_set = RecordSet(ENGINES)
    record_set.adopt_epoch(scenario.memory_coalition.genesis)
    record_set.admit([r for r in scenario.memory_coalition.common if r.header.member != SOUTH])
    assert record_set.admit([proof]).parked == (proof,)
    assert record_set.list_missing_authorities() == (scenario.memory_coalition[SOUTH].certificate.id,)
    admitted = record_set.admit([scenario.memory_coalition[SOUTH].certificate]).admitted
    assert proof.id in {record.id for record in admitted}
    assert record_set.find_double_voters(scenario.memory_coalition.genesis.id) == {SOUTH}


@pytest.mark.slow
def test_contradiction_detection_is_order_independent(scenario: ContradictionScenario) -> None:
    votes = [scenario.vote.record, scenario.create_second_vote()]
    proof = scenario.proof(*votes)
    all_records = [scenario.tracked.intent.record, scenario.tracked.ask.record, *votes]
    for ordered in permutations(all_records):
        record_set = build_record_set(scenario.memory_coalition, ordered)
        (pair,) = record_set.drain_contradictions()
        assert {record.id for record in pair} == {vote.id for vote in votes}
        assert record_set.drain_contradictions() == ()
    for ordered in permutations([proof, *votes]):
        record_set = build_record_set(scenario.memory_coalition, ordered)
        assert record_set.drain_contradictions() == (), "what is proved needs no other proof"
        assert record_set.find_double_voters(scenario.memory_coalition.genesis.id) == {SOUTH}


def test_detects_conflict_with_stored_materialization(scenario: ContradictionScenario) -> None:
    first, second = (
        scenario.institute.record_materialization(
            obtain_permit(scenario.memory_coalition, scenario.institute.intent("plain/b", run=run))
        )
        for run in ("one", "two")
    )
    stored = {first.id: first}
    record_set = RecordSet(
        ENGINES, stored.get, load_slot=lambda slot: [first] if slot[1].endswith("plain/b") else []
    )
    record_set.adopt_epoch(scenario.memory_coalition.genesis)
    record_set.admit([*scenario.memory_coalition.common, second])
    (pair,) = record_set.drain_contradictions()
    assert {record.id for record in pair} == {first.id, second.id}


@pytest.mark.slow
def test_contradiction_flood_is_capped_and_does_not_hide_other_members(
    scenario: ContradictionScenario,
) -> None:
    votes = [
        scenario.create_second_vote(expires=START + 1 + number) for number in range(CONTRADICTIONS_MAX + 20)
    ]
    record_set = build_record_set(scenario.memory_coalition, votes)
    assert len(record_set.drain_contradictions()) == CONTRADICTIONS_MAX
    north = scenario.memory_coalition[NORTH]
    other = scenario.memory_coalition.decide(north.intent("plain/n")).votes[BOARD]
    body = msgspec.structs.replace(other.body, salt=NO_SALT, expires=other.body.expires - 1)
    conflicting_record = scenario.memory_coalition[BOARD].node.create_record(
        "vote", body, START, subject=(body.intent,)
    )
    record_set = build_record_set(scenario.memory_coalition, [other.record, conflicting_record, *votes])
    assert BOARD in {first.member for first, _ in record_set.drain_contradictions()}


def test_bogus_proof_does_not_suppress_contradiction_detection(scenario: ContradictionScenario) -> None:
    """A liar that publishes one of a rule which nobody knows, about its own two votes, is proven all the same."""
    votes = [scenario.vote.record, scenario.create_second_vote()]
    empty_proof = scenario.proof(*votes, rule="two_of_something", records=(b"", b""))
    for ordered in permutations([empty_proof, *votes]):
        record_set = build_record_set(scenario.memory_coalition, ordered)
        (pair,) = record_set.drain_contradictions()
        assert {record.id for record in pair} == {vote.id for vote in votes}


def test_proof_about_other_epoch_or_expired_key_excludes_nobody(scenario: ContradictionScenario) -> None:
    """Neither a vote under another epoch, nor of before it, nor of a key that it does not have."""
    epoch = scenario.memory_coalition.genesis.id
    others: tuple[dict[str, Any], ...] = ({"epoch": sha256(b"other")}, {"t": START - 2 * YEAR})
    for changes in others:
        first, other = (scenario.create_second_vote(**changes, expires=START + number) for number in (1, 2))
        record_set = build_record_set(scenario.memory_coalition)
        assert record_set.admit([scenario.proof(first, other)]).admitted
        assert record_set.find_double_voters(epoch) == frozenset(), changes
    expired_certificate = scenario.memory_coalition[SOUTH].certify("n2", not_after=START)
    author = scenario.memory_coalition[SOUTH].build_node_identity("n2", expired_certificate)
    first, other = (scenario.create_second_vote(author, expires=START + number) for number in (1, 2))
    record_set = build_record_set(scenario.memory_coalition)
    assert record_set.admit([expired_certificate, scenario.proof(first, other)]).admitted
    assert record_set.find_double_voters(epoch) == frozenset()
    assert record_set.find_double_voters(sha256(b"no epoch")) == frozenset()


@pytest.mark.slow
def test_two_maximum_size_records_fit_in_proof(scenario: ContradictionScenario) -> None:
    """Nobody escapes a proof by padding what it says with fields of a later version."""
    institute = scenario.institute
    materialization = institute.record_set.get(
        institute.record_materialization(
            obtain_permit(scenario.memory_coalition, institute.intent("plain/b"))
        ).id
    )
    assert materialization is not None
    largest_records = {
        "vote": (scenario.vote, scenario.memory_coalition[SOUTH]),
        "ask": (scenario.tracked.ask, institute),
        "actuation": (materialization, institute),
    }
    for kind, (record, author) in largest_records.items():
        conflicting_records = [pad_record(record.record, author, extra) for extra in (0, 1)]
        first, other = (
            scenario.admit_record(conflicting_record) for conflicting_record in conflicting_records
        )
        assert are_contradictory(first, other), kind
        assert build_misbehavior_proof(first, other) is not None, kind
        too_large = pad_record(record.record, author, -1)
        assert institute.record_set.admit([too_large]).rejected, kind


def pad_record(record: SignedRecord, author: MemoryOrganization, extra: int) -> SignedRecord:
    """The record with one field more, so that its body is as long as may be; with -1 a byte longer."""
    limit = {
        "vote": VOTE_BYTES_MAX,
        "ask": VOTE_REQUEST_BODY_BYTES_MAX,
        "actuation": MATERIALIZATION_BYTES_MAX,
    }[record.header.kind]
    fields: Any = decode_value(record.body_bytes or b"", limit)
    # A length takes more bytes from 65,536 on.
    base_size = 300 if limit <= 65_536 else 70_000
    padding_size = (
        limit - len(encode({**fields, "zz": bytes(base_size)})) + base_size + (1 if extra < 0 else 0)
    )
    body = encode({**fields, "zz": bytes([max(extra, 0)]) * padding_size})
    assert len(body) == limit + (1 if extra < 0 else 0)
    header = msgspec.structs.replace(record.header, body=build_body_reference(body))
    return sign_record(header, body, author.node.signer)


def test_proof_is_self_contained(scenario: ContradictionScenario) -> None:
    """Whoever holds the proof needs neither of both records."""
    proof = scenario.proof(scenario.vote.record, scenario.create_second_vote())
    record_set = build_record_set(scenario.memory_coalition)
    (verified,) = record_set.admit([decode_record(proof.to_bytes())]).admitted
    assert get_accused_members(verified.body) == {SOUTH}
    assert record_set.get(scenario.vote.id) is None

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


class Story:
    """An intent of the institute that was decided, and a hand that says things twice."""

    def __init__(self) -> None:
        self.world = MemoryCoalition()
        self.institute = self.world[INSTITUTE]
        self.tracked = self.world.decide(self.institute.intent("plain/a"))
        self.vote: VerifiedRecord[Any] = self.tracked.votes[SOUTH]

    def held(self, record: SignedRecord) -> VerifiedRecord[Any]:
        self.institute.holdings.admit([record])
        found = self.institute.holdings.get(record.id)
        assert found is not None
        return found

    def another_vote(self, by: SigningIdentity | None = None, **changes: Any) -> SignedRecord:
        body = msgspec.structs.replace(
            self.vote.body, **{"salt": NO_SALT, "expires": self.vote.body.expires - 1, **changes}
        )
        return (by or self.world[SOUTH].node).create_record("vote", body, START, subject=(body.intent,))

    def another_ask(self, by: SigningIdentity | None = None, **changes: Any) -> SignedRecord:
        body = msgspec.structs.replace(
            self.tracked.ask.body, **{"salt": NO_SALT, "relied": (sha256(b"x"),), **changes}
        )
        return (by or self.institute.node).create_record("ask", body, START, subject=(body.intent,))

    def proof(self, one: SignedRecord, other: SignedRecord, **changes: Any) -> SignedRecord:
        """A proof by the north, whatever it shows."""
        said = sorted((one, other), key=lambda r: r.id)
        rule = {"vote": "two_votes", "ask": "two_asks"}.get(one.header.kind, "two_actuations")
        body = MisbehaviorProof(salt=NO_SALT, rule=rule, records=tuple(r.to_bytes() for r in said))
        subject = changes.pop("subject", (one.id, other.id))
        body = msgspec.structs.replace(body, **changes)
        return self.world[NORTH].node.create_record("misbehaviour", body, START, subject=subject)


def holdings_of(world: MemoryCoalition, records: Sequence[SignedRecord] = ()) -> RecordSet:
    holdings = RecordSet(ENGINES)
    holdings.adopt_epoch(world.genesis)
    holdings.admit(world.common)
    holdings.admit(records)
    return holdings


def reason_of(world: MemoryCoalition, record: SignedRecord) -> str:
    ((_, problem),) = holdings_of(world).admit([record]).rejected
    assert isinstance(problem, VerificationError)
    return problem.reason


@pytest.fixture
def story() -> Story:
    return Story()


def test_conflicting_votes_vote_requests_and_materializations_yield_proofs(story: Story) -> None:
    twins = [
        (story.vote, story.held(story.another_vote())),
        (story.tracked.ask, story.held(story.another_ask())),
        tuple(
            story.held(
                story.institute.record_materialization(
                    obtain_permit(story.world, story.institute.intent("plain/b", run=run))
                )
            )
            for run in ("one", "two")
        ),
    ]
    for (one, other), rule in zip(twins, ("two_votes", "two_asks", "two_actuations"), strict=True):
        assert are_contradictory(one, other)
        assert are_contradictory(other, one)
        assert not are_contradictory(one, one)
        body = build_misbehavior_proof(one, other)
        assert body is not None
        assert body.rule == rule
        assert build_misbehavior_proof(other, one) == body
        assert get_accused_members(body) == {one.member}
        proof = story.world[NORTH].node.create_record("misbehaviour", body, START, subject=(one.id, other.id))
        assert [r.id for r in holdings_of(story.world).admit([proof]).admitted] == [proof.id]
    assert build_misbehavior_proof(story.vote, story.tracked.ask) is None


@pytest.mark.slow
@pytest.mark.parametrize("name", ["t", "intent", "scope", "key", "member", "kind"])
def test_records_for_different_rounds_or_signers_do_not_conflict(story: Story, name: str) -> None:
    """Another time, intent or scope, another key, another member: each votes for itself."""
    other_values = {"t": START + 1, "intent": sha256(b"other"), "scope": sha256(b"another scope")}
    changes: dict[str, Any] = {key: value for key, value in other_values.items() if key == name}
    by = None
    if name == "key":
        south = story.world[SOUTH]
        certificate = south.certify("n2")
        story.world.distribute_records(certificate)
        by = south.build_node_identity("n2", certificate)
    elif name == "member":
        by = story.world[NORTH].node
    other = story.another_ask() if name == "kind" else story.another_vote(by, **changes)
    assert not are_contradictory(story.vote, story.held(other))
    if name not in ("key", "kind"):
        assert reason_of(story.world, story.proof(story.vote.record, other)) == "proof_wrong"


def test_rejects_invalid_misbehavior_proofs(story: Story) -> None:
    one = story.vote.record
    other = story.another_vote()
    broken = assemble_record(
        other.header_bytes, other.body_bytes, (replace(other.signatures[0], value=bytes(64)),)
    )
    foreign = SigningIdentity(
        SOUTH, story.world[SOUTH].node.signer, bytes(32), story.world[SOUTH].certificate.id, sha256(b"x")
    )
    wrong = {
        "the same twice": story.proof(one, one, records=(one.to_bytes(), one.to_bytes()), subject=(one.id,)),
        "another rule": story.proof(one, other, rule="two_asks"),
        "no records": story.proof(one, other, records=(b"one", b"two")),
        "a broken signature": story.proof(one, broken),
        "without its body": story.proof(one, assemble_record(other.header_bytes, None, other.signatures)),
        "of another coalition": story.proof(one, story.another_vote(foreign)),
        "about something else": story.proof(one, other, subject=(one.id, sha256(b"x"))),
        "about one more": story.proof(one, other, subject=(one.id, other.id, sha256(b"x"))),
        "about nothing": story.proof(one, other, subject=()),
        "of proofs": story.proof(
            story.proof(one, other), story.proof(other, one, rule="two_asks"), rule="two_votes"
        ),
    }
    assert {name: reason_of(story.world, proof) for name, proof in wrong.items()} == dict.fromkeys(
        wrong, "proof_wrong"
    )
    assert holdings_of(story.world).admit([story.proof(one, other)]).admitted


def test_proof_with_unknown_rule_is_stored_but_accuses_nobody(story: Story) -> None:
    proof = story.proof(
        story.vote.record, story.another_vote(), rule="two_of_something", records=(b"1", b"2")
    )
    holdings = holdings_of(story.world)
    (held,) = holdings.admit([proof]).admitted
    assert get_accused_members(held.body) == frozenset()
    assert holdings.find_double_voters(story.world.genesis.id) == frozenset()


def test_proof_is_parked_until_accused_certificate_arrives(story: Story) -> None:
    proof = story.proof(story.vote.record, story.another_vote())
    holdings = RecordSet(ENGINES)
    holdings.adopt_epoch(story.world.genesis)
    holdings.admit([r for r in story.world.common if r.header.member != SOUTH])
    assert holdings.admit([proof]).parked == (proof,)
    assert holdings.list_missing_authorities() == (story.world[SOUTH].certificate.id,)
    admitted = holdings.admit([story.world[SOUTH].certificate]).admitted
    assert proof.id in {record.id for record in admitted}
    assert holdings.find_double_voters(story.world.genesis.id) == {SOUTH}


@pytest.mark.slow
def test_contradiction_detection_is_order_independent(story: Story) -> None:
    votes = [story.vote.record, story.another_vote()]
    proof = story.proof(*votes)
    everything = [story.tracked.intent.record, story.tracked.ask.record, *votes]
    for ordered in permutations(everything):
        holdings = holdings_of(story.world, ordered)
        (pair,) = holdings.drain_contradictions()
        assert {record.id for record in pair} == {vote.id for vote in votes}
        assert holdings.drain_contradictions() == ()
    for ordered in permutations([proof, *votes]):
        holdings = holdings_of(story.world, ordered)
        assert holdings.drain_contradictions() == (), "what is proved needs no other proof"
        assert holdings.find_double_voters(story.world.genesis.id) == {SOUTH}


def test_detects_conflict_with_stored_materialization(story: Story) -> None:
    one, two = (
        story.institute.record_materialization(
            obtain_permit(story.world, story.institute.intent("plain/b", run=run))
        )
        for run in ("one", "two")
    )
    stored = {one.id: one}
    holdings = RecordSet(
        ENGINES, stored.get, load_slot=lambda slot: [one] if slot[1].endswith("plain/b") else []
    )
    holdings.adopt_epoch(story.world.genesis)
    holdings.admit([*story.world.common, two])
    (pair,) = holdings.drain_contradictions()
    assert {record.id for record in pair} == {one.id, two.id}


@pytest.mark.slow
def test_contradiction_flood_is_capped_and_does_not_hide_other_members(story: Story) -> None:
    votes = [story.another_vote(expires=START + 1 + number) for number in range(CONTRADICTIONS_MAX + 20)]
    holdings = holdings_of(story.world, votes)
    assert len(holdings.drain_contradictions()) == CONTRADICTIONS_MAX
    north = story.world[NORTH]
    other = story.world.decide(north.intent("plain/n")).votes[BOARD]
    body = msgspec.structs.replace(other.body, salt=NO_SALT, expires=other.body.expires - 1)
    twin = story.world[BOARD].node.create_record("vote", body, START, subject=(body.intent,))
    holdings = holdings_of(story.world, [other.record, twin, *votes])
    assert BOARD in {one.member for one, _ in holdings.drain_contradictions()}


def test_bogus_proof_does_not_suppress_contradiction_detection(story: Story) -> None:
    """A liar that publishes one of a rule which nobody knows, about its own two votes, is proven all the same."""
    votes = [story.vote.record, story.another_vote()]
    blank = story.proof(*votes, rule="two_of_something", records=(b"", b""))
    for ordered in permutations([blank, *votes]):
        holdings = holdings_of(story.world, ordered)
        (pair,) = holdings.drain_contradictions()
        assert {record.id for record in pair} == {vote.id for vote in votes}


def test_proof_about_other_epoch_or_expired_key_excludes_nobody(story: Story) -> None:
    """Neither a vote under another epoch, nor of before it, nor of a key that it does not have."""
    epoch = story.world.genesis.id
    others: tuple[dict[str, Any], ...] = ({"epoch": sha256(b"other")}, {"t": START - 2 * YEAR})
    for changes in others:
        one, other = (story.another_vote(**changes, expires=START + number) for number in (1, 2))
        holdings = holdings_of(story.world)
        assert holdings.admit([story.proof(one, other)]).admitted
        assert holdings.find_double_voters(epoch) == frozenset(), changes
    lapsed = story.world[SOUTH].certify("n2", not_after=START)
    by = story.world[SOUTH].build_node_identity("n2", lapsed)
    one, other = (story.another_vote(by, expires=START + number) for number in (1, 2))
    holdings = holdings_of(story.world)
    assert holdings.admit([lapsed, story.proof(one, other)]).admitted
    assert holdings.find_double_voters(epoch) == frozenset()
    assert holdings.find_double_voters(sha256(b"no epoch")) == frozenset()


@pytest.mark.slow
def test_two_maximum_size_records_fit_in_proof(story: Story) -> None:
    """Nobody escapes a proof by padding what it says with fields of a later version."""
    institute = story.institute
    made = institute.holdings.get(
        institute.record_materialization(obtain_permit(story.world, institute.intent("plain/b"))).id
    )
    assert made is not None
    largest = {
        "vote": (story.vote, story.world[SOUTH]),
        "ask": (story.tracked.ask, institute),
        "actuation": (made, institute),
    }
    for kind, (record, author) in largest.items():
        twins = [padded(record.record, author, extra) for extra in (0, 1)]
        one, other = (story.held(twin) for twin in twins)
        assert are_contradictory(one, other), kind
        assert build_misbehavior_proof(one, other) is not None, kind
        too_large = padded(record.record, author, -1)
        assert institute.holdings.admit([too_large]).rejected, kind


def padded(record: SignedRecord, author: MemoryOrganization, extra: int) -> SignedRecord:
    """The record with one field more, so that its body is as long as may be; with -1 a byte longer."""
    limit = {
        "vote": VOTE_BYTES_MAX,
        "ask": VOTE_REQUEST_BODY_BYTES_MAX,
        "actuation": MATERIALIZATION_BYTES_MAX,
    }[record.header.kind]
    fields: Any = decode_value(record.body_bytes or b"", limit)
    # A length takes more bytes from 65,536 on.
    usual = 300 if limit <= 65_536 else 70_000
    room = limit - len(encode({**fields, "zz": bytes(usual)})) + usual + (1 if extra < 0 else 0)
    body = encode({**fields, "zz": bytes([max(extra, 0)]) * room})
    assert len(body) == limit + (1 if extra < 0 else 0)
    header = msgspec.structs.replace(record.header, body=build_body_reference(body))
    return sign_record(header, body, author.node.signer)


def test_proof_is_self_contained(story: Story) -> None:
    """Whoever holds the proof needs neither of both records."""
    proof = story.proof(story.vote.record, story.another_vote())
    held = holdings_of(story.world)
    (verified,) = held.admit([decode_record(proof.to_bytes())]).admitted
    assert get_accused_members(verified.body) == {SOUTH}
    assert held.get(story.vote.id) is None

"""Tests the state machines that choose the next epoch: ballot rules, each member's messages, and draft comments."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import permutations
from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.signing import add_signature
from comity.attestation.state_machines.ballots import (
    BallotChoice,
    BallotTracker,
    MemberBallotState,
    may_commit,
    may_prepare,
)
from comity.attestation.state_machines.next_epoch import (
    BALLOT_S,
    DRAFTS_PER_MEMBER_MAX,
    EpochDrafts,
    read_proposal,
)
from comity.protocol.bodies.governance import Comment, Commit, Member, Prepare
from comity.protocol.errors import VerificationError
from comity.protocol.limits import SIGNING_S_MAX, VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import (
    BOARD,
    FOUR_MEMBERS,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    derive_test_key,
)
from next_epochs import build_next_epoch, sign_ballot_commits

X = sha256(b"X")
Y = sha256(b"Y")


@pytest.fixture
def world() -> MemoryCoalition:
    return MemoryCoalition(ballots=True)


def say(
    world: MemoryCoalition, member: str, kind: str, ballot: int, epoch: bytes = X, **header: Any
) -> SignedRecord:
    form = Prepare if kind == "prepare" else Commit
    author = replace(world[member].node, authority=None)
    previous = header.pop("previous", world.genesis.id)
    certificate = header.pop("certificate", b"")
    body = form(NO_SALT, previous, ballot, epoch, certificate)
    return author.create_record(kind, body, START, **{"subject": (epoch,), **header})


def ballots_of(world: MemoryCoalition, *records: SignedRecord) -> BallotTracker:
    world.distribute_records(*records, only=(NORTH,))
    return world[NORTH].holdings.ballots


# The rule


@pytest.mark.parametrize(
    ("said", "choice", "prepared", "allowed"),
    [
        (MemberBallotState(), BallotChoice(0, X), (), True),
        (MemberBallotState(3), BallotChoice(3, X), (), False),
        (MemberBallotState(3), BallotChoice(4, Y), (), True),
        (MemberBallotState(3, BallotChoice(3, X)), BallotChoice(4, X), (), True),
        (MemberBallotState(3, BallotChoice(3, X)), BallotChoice(4, Y), (), False),
        (MemberBallotState(3, BallotChoice(3, X)), BallotChoice(5, Y), (BallotChoice(4, Y),), True),
        (
            MemberBallotState(3, BallotChoice(3, X)),
            BallotChoice(5, Y),
            (BallotChoice(3, Y), BallotChoice(5, Y)),
            False,
        ),
    ],
)
def test_committed_member_prepares_other_epoch_only_after_later_quorum(
    said: MemberBallotState, choice: BallotChoice, prepared: Iterable[BallotChoice], *, allowed: bool
) -> None:
    assert may_prepare(said, choice, frozenset(prepared)) == allowed


@pytest.mark.parametrize(
    ("said", "choice", "allowed"),
    [
        (MemberBallotState(2), BallotChoice(2, X), True),
        (MemberBallotState(3), BallotChoice(2, X), False),
        (MemberBallotState(2, BallotChoice(2, X)), BallotChoice(2, X), False),
        (MemberBallotState(2), BallotChoice(2, Y), False),
    ],
)
def test_member_commits_only_once_and_in_its_latest_ballot(
    said: MemberBallotState, choice: BallotChoice, *, allowed: bool
) -> None:
    assert may_commit(said, choice, frozenset({BallotChoice(2, X)})) == allowed


# Earlier statements


def test_ballot_state_is_independent_of_arrival_order(world: MemoryCoalition) -> None:
    records = [say(world, name, "prepare", 4) for name in (NORTH, SOUTH, BOARD)]
    records += [say(world, SOUTH, "commit", 4), say(world, SOUTH, "prepare", 6, Y)]
    world.distribute_records(*records)
    held = [world[NORTH].holdings.peek(record.id) for record in records]
    for order in permutations(held):
        ballots = BallotTracker(world[NORTH].holdings.epoch, order)
        assert ballots.prepared == {BallotChoice(4, X)}
        assert ballots.get_member_state(SOUTH) == MemberBallotState(6, BallotChoice(4, X))


def test_ignores_ballot_statement_with_wrong_predecessor_or_subject(world: MemoryCoalition) -> None:
    ballots = ballots_of(
        world,
        say(world, SOUTH, "prepare", 1, previous=Y),
        say(world, SOUTH, "prepare", 2, subject=()),
        say(world, SOUTH, "prepare", 3, subject=(Y,)),
    )
    assert ballots.get_member_state(SOUTH) == MemberBallotState()


def test_epoch_is_chosen_by_quorum_of_commits_in_same_ballot(world: MemoryCoalition) -> None:
    ballots = ballots_of(world, *(say(world, name, "commit", 7) for name in (NORTH, SOUTH)))
    ballots = ballots_of(world, say(world, BOARD, "commit", 8), say(world, NORTH, "commit", 7, name="again"))
    assert not ballots.get_quorum_commits(X)
    ballots = ballots_of(world, say(world, BOARD, "commit", 7))
    assert {commit.header.member for commit in ballots.get_quorum_commits(X)} == {NORTH, SOUTH, BOARD}


def test_member_backs_off_without_quorum_or_with_slow_messages(world: MemoryCoalition) -> None:
    owned = [ballot for ballot in range(24) if sorted(FOUR_MEMBERS)[ballot % 4] == NORTH]
    ballots = ballots_of(world, *(say(world, NORTH, "prepare", ballot) for ballot in owned))
    assert ballots.compute_backoff_exponent(NORTH) == 6
    ballots = ballots_of(world, *(say(world, name, "prepare", owned[1]) for name in (SOUTH, BOARD)))
    assert ballots.compute_backoff_exponent(NORTH) == 4
    ballots = ballots_of(world, *(say(world, name, "prepare", owned[-1]) for name in (SOUTH, BOARD)))
    assert ballots.compute_backoff_exponent(NORTH) == 2
    assert ballots.list_opened_ballots(owned[1] + 1) == [BallotChoice(owned[1], X)]


# Drafts


def draft(world: MemoryCoalition, *signers: str, **changes: Any) -> SignedRecord:
    return build_next_epoch(
        world, changes.pop("started", START), signers=signers, **{"certificate": "ballot", **changes}
    )


def machine(world: MemoryCoalition, name: str) -> EpochDrafts:
    return EpochDrafts(world[name].node, world[name].holdings)


def test_signatures_from_draft_copies_are_merged(world: MemoryCoalition) -> None:
    succession = machine(world, NORTH)
    first = draft(world, SOUTH)
    assert succession.add_draft(first)
    assert not succession.add_draft(first)
    assert succession.add_draft(add_signature(first, derive_test_key(BOARD)))
    assert not succession.drafts[0].is_signed
    assert succession.add_draft(add_signature(first, derive_test_key(INSTITUTE)))
    assert succession.drafts[0].is_signed


def test_drafts_per_author_are_capped_except_those_signed_by_quorum(world: MemoryCoalition) -> None:
    succession = machine(world, NORTH)
    signed = draft(world, SOUTH, BOARD, INSTITUTE, started=START - 1_000)
    own = [draft(world, SOUTH, started=START + number) for number in range(DRAFTS_PER_MEMBER_MAX + 3)]
    for record in (signed, draft(world, NORTH, started=START - 900), *own):
        succession.add_draft(record)
    held = {each.record.id for each in succession.drafts}
    assert signed.id in held
    assert len(held) == DRAFTS_PER_MEMBER_MAX + 2
    assert not held & {record.id for record in own[:3]}


def test_invitee_cannot_draft_epoch(world: MemoryCoalition) -> None:
    body = world[NORTH].holdings.epoch.body
    newcomer = Member("new.example", (derive_test_key("new.example").public_key,), ("new.example",))
    wider = msgspec.structs.replace(
        body,
        previous=world.genesis.id,
        certificate="ballot",
        members=(*body.members, newcomer),
        ballot_keys=(*body.ballot_keys, derive_test_key("new.example/node/n1").public_key),
    )
    author = replace(world[NORTH].owner, member="new.example", signer=derive_test_key("new.example"))
    with pytest.raises(VerificationError, match="cannot draft an epoch"):
        machine(world, NORTH).add_draft(author.create_record("epoch", wider, START, number=1))


# Statements that are due


def opener(world: MemoryCoalition, now: int) -> str:
    """The member whose turn it is."""
    ballots = world[NORTH].holdings.ballots
    return ballots.get_leader((now - ballots.epoch.body.started) // BALLOT_S)


def spoken(world: MemoryCoalition, names: Iterable[str], now: int) -> list[tuple[str, str]]:
    """Let members say all that is due, and tell it to all. Returns who said what."""
    found: list[tuple[str, str]] = []
    machines = {name: machine(world, name) for name in names}
    signed = draft(world, NORTH, SOUTH, BOARD)
    for succession in machines.values():
        succession.add_draft(signed)
    busy = True
    while busy:
        busy = False
        for name, succession in machines.items():
            said = succession.sign_next_ballot_vote(now)
            if said is not None:
                busy = True
                found.append((name, said.header.kind))
                world.distribute_records(said)
    return found


def test_members_prepare_and_commit_after_ballot_leader(world: MemoryCoalition) -> None:
    first = opener(world, START)
    others = [name for name in FOUR_MEMBERS if name != first]
    assert not spoken(world, others, START)
    said = spoken(world, FOUR_MEMBERS, START)
    assert said[0] == (first, "prepare")
    assert [kind for _, kind in said[:3]] == ["prepare"] * 3
    assert sorted(name for name, kind in said if kind == "commit") == sorted(FOUR_MEMBERS)


def test_restarted_member_resumes_ballot_without_repeating_statements(world: MemoryCoalition) -> None:
    """A new machine over the same records neither prepares again nor commits twice."""
    first = opener(world, START)
    others = [name for name in FOUR_MEMBERS if name != first]
    assert spoken(world, (first,), START) == [(first, "prepare")]
    assert not spoken(world, (first,), START)
    spoken(world, others, START)
    assert spoken(world, (first,), START) == [(first, "commit")]
    assert not spoken(world, FOUR_MEMBERS, START)


def test_no_new_ballot_opens_while_previous_one_can_commit(world: MemoryCoalition) -> None:
    about = draft(world, NORTH, SOUTH, BOARD)
    ballot = (START - world[NORTH].holdings.epoch.body.started) // BALLOT_S
    world.distribute_records(
        *(say(world, name, "prepare", ballot, about.id) for name in (SOUTH, BOARD, INSTITUTE))
    )
    later = START + BALLOT_S
    following = opener(world, later)
    assert spoken(world, (following,), later) == [(following, "commit")]
    world.distribute_records(say(world, BOARD, "prepare", ballot + 2, about.id))
    assert spoken(world, (following,), later) == [(following, "prepare")]


@pytest.mark.slow
@pytest.mark.parametrize("off", [-4, 4])
def test_ballot_completes_with_4_second_clock_skew(world: MemoryCoalition, off: int) -> None:
    """The three members that are up need each other, and one of them has the wrong clock."""
    up = [name for name in FOUR_MEMBERS if name != BOARD]
    for now in range(START, START + 30):
        for name in up:
            spoken(world, (name,), now + (off if name == NORTH else 0))
    chosen = draft(world, NORTH, SOUTH, BOARD)
    assert world[SOUTH].holdings.ballots.get_quorum_commits(chosen.id)


def test_no_ballot_statement_is_due_for_future_epoch(world: MemoryCoalition) -> None:
    now = START
    while opener(world, now) != NORTH:
        now += BALLOT_S
    succession = machine(world, NORTH)
    succession.add_draft(draft(world, NORTH, SOUTH, BOARD, started=now + VOTE_REQUEST_AHEAD_S + 1))
    assert succession.sign_next_ballot_vote(now) is None
    assert succession.sign_next_ballot_vote(now + 1) is not None or opener(world, now + 1) != NORTH


# Comments on a draft


def comment(world: MemoryCoalition, member: str, code: str, about: bytes, **parameters: Any) -> None:
    body = Comment(salt=NO_SALT, code=code, parameters=parameters)
    world.distribute_records(world[member].node.create_record("comment", body, START, subject=(about,)))


def test_only_author_can_withdraw_draft_or_set_its_deadline(world: MemoryCoalition) -> None:
    succession = machine(world, NORTH)
    succession.add_draft(draft(world, SOUTH, NORTH, BOARD))
    (held,) = succession.drafts
    holdings = world[NORTH].holdings
    assert read_proposal(holdings, held.verified).until == START + SIGNING_S_MAX
    comment(world, NORTH, "epoch_proposed", held.record.id, until=START + 1, reason="mine")
    comment(world, NORTH, "epoch_withdrawn", held.record.id, reason="mine")
    comment(world, NORTH, "epoch_declined", held.record.id, reason="too_soon")
    comment(world, SOUTH, "epoch_proposed", held.record.id, until=START + 3_600, reason="member_silent")
    said = read_proposal(holdings, held.verified)
    assert (said.until, said.reason, said.withdrawn) == (START + 3_600, "member_silent", False)
    assert said.declined == {NORTH: "too_soon"}
    comment(world, SOUTH, "epoch_proposed", held.record.id, until=START + 7_200)
    said = read_proposal(holdings, held.verified)
    assert (said.until, said.reason) == (START + 7_200, "member_silent")
    comment(world, SOUTH, "epoch_withdrawn", held.record.id, reason="mistake")
    said = read_proposal(holdings, held.verified)
    assert (said.reason, said.withdrawn) == ("mistake", True)


@pytest.mark.parametrize("prepared", [False, True])
def test_withdrawn_draft_proceeds_only_if_quorum_had_prepared_it(
    world: MemoryCoalition, *, prepared: bool
) -> None:
    """Somebody may have committed it then, and could never commit another."""
    about = draft(world, NORTH, SOUTH, BOARD)
    if prepared:
        world.distribute_records(
            *(say(world, name, "prepare", 0, about.id) for name in (SOUTH, BOARD, INSTITUTE))
        )
    comment(world, NORTH, "epoch_withdrawn", about.id, reason="mistake")
    assert bool(spoken(world, FOUR_MEMBERS, START)) == prepared


def test_rotated_node_signs_ballots_with_key_listed_in_epoch(world: MemoryCoalition) -> None:
    north = world[NORTH]
    draft = build_next_epoch(world, START, certificate="ballot")
    renewed = replace(north.node, signer=derive_test_key("a new key"))
    earlier = (derive_test_key("an earlier key"), north.node.signer)
    mute = EpochDrafts(renewed, north.holdings)
    heard = EpochDrafts(renewed, north.holdings, earlier)
    turns = range(START, START + len(FOUR_MEMBERS) * BALLOT_S)
    for machine in (mute, heard):
        machine.add_draft(draft)
    assert not any(mute.sign_next_ballot_vote(now) for now in turns)
    said = next(record for now in turns if (record := heard.sign_next_ballot_vote(now)) is not None)
    assert said.header.key == north.node.signer.key_id
    world.distribute_records(said)


def renewed(world: MemoryCoalition, node: str, at: int) -> EpochDrafts:
    """A node of Clinic North whose key is new, and certified at a time."""
    north = world[NORTH]
    new = derive_test_key(f"a new key of {node}")
    body: Any = decode_body(north.certify(node, key=new.public_key))
    certificate = north.owner.create_record("node_certificate", body, at, name=node, number=at)
    world.distribute_records(certificate)
    return EpochDrafts(replace(north.node, signer=new, authority=certificate.id), north.holdings)


@pytest.mark.parametrize(
    ("node", "certified", "is_heard"),
    [("n1", START, True), ("n1", START - 2 * YEAR, False), ("n2", START, False)],
    ids=["the node that had the key", "a certificate before the epoch", "another node"],
)
def test_node_that_lost_its_key_continues_ballots_with_replacement_key(
    world: MemoryCoalition, node: str, certified: int, *, is_heard: bool
) -> None:
    machine = renewed(world, node, certified)
    machine.add_draft(draft(world, NORTH, SOUTH, BOARD))
    turns = range(START, START + len(FOUR_MEMBERS) * BALLOT_S)
    said = next((record for now in turns if (record := machine.sign_next_ballot_vote(now)) is not None), None)
    assert (said is not None) == is_heard
    if said is not None:
        world.distribute_records(said)
        assert world[SOUTH].holdings.ballots.get_member_state(NORTH).last >= 0


def test_replaced_key_is_ignored_once_epoch_lists_new_key(world: MemoryCoalition) -> None:
    """Somebody who has stolen it still has its certificate."""
    new = derive_test_key("a new key").public_key
    keys = [
        new if name == NORTH else derive_test_key(f"{name}/node/n1").public_key
        for name in sorted(FOUR_MEMBERS)
    ]
    epoch = draft(world, *FOUR_MEMBERS, ballot_keys=tuple(keys))
    holdings = world[SOUTH].holdings
    holdings.adopt_epoch(epoch, commits=sign_ballot_commits(world, epoch, FOUR_MEMBERS))
    stolen = say(
        world, NORTH, "prepare", 1, previous=epoch.id, certificate=world[NORTH].certificate.to_bytes()
    )
    world.distribute_records(stolen, only=[SOUTH])
    assert holdings.ballots.get_member_state(NORTH) == MemberBallotState()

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
def coalition() -> MemoryCoalition:
    return MemoryCoalition(ballots=True)


def sign_ballot_vote(
    coalition: MemoryCoalition, member: str, kind: str, ballot: int, epoch: bytes = X, **header: Any
) -> SignedRecord:
    body_type = Prepare if kind == "prepare" else Commit
    author = replace(coalition[member].node, authority=None)
    previous = header.pop("previous", coalition.genesis.id)
    certificate = header.pop("certificate", b"")
    body = body_type(NO_SALT, previous, ballot, epoch, certificate)
    return author.create_record(kind, body, START, **{"subject": (epoch,), **header})


def get_ballots(coalition: MemoryCoalition, *records: SignedRecord) -> BallotTracker:
    coalition.distribute_records(*records, recipients=(NORTH,))
    return coalition[NORTH].record_set.ballots


# The rule


@pytest.mark.parametrize(
    ("member_state", "choice", "prepared", "allowed"),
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
    member_state: MemberBallotState, choice: BallotChoice, prepared: Iterable[BallotChoice], *, allowed: bool
) -> None:
    assert may_prepare(member_state, choice, frozenset(prepared)) == allowed


@pytest.mark.parametrize(
    ("member_state", "choice", "allowed"),
    [
        (MemberBallotState(2), BallotChoice(2, X), True),
        (MemberBallotState(3), BallotChoice(2, X), False),
        (MemberBallotState(2, BallotChoice(2, X)), BallotChoice(2, X), False),
        (MemberBallotState(2), BallotChoice(2, Y), False),
    ],
)
def test_member_commits_only_once_and_in_its_latest_ballot(
    member_state: MemberBallotState, choice: BallotChoice, *, allowed: bool
) -> None:
    assert may_commit(member_state, choice, frozenset({BallotChoice(2, X)})) == allowed


# Earlier statements


def test_ballot_state_is_independent_of_arrival_order(coalition: MemoryCoalition) -> None:
    records = [sign_ballot_vote(coalition, name, "prepare", 4) for name in (NORTH, SOUTH, BOARD)]
    records += [
        sign_ballot_vote(coalition, SOUTH, "commit", 4),
        sign_ballot_vote(coalition, SOUTH, "prepare", 6, Y),
    ]
    coalition.distribute_records(*records)
    stored_records = [coalition[NORTH].record_set.peek(record.id) for record in records]
    for order in permutations(stored_records):
        ballots = BallotTracker(coalition[NORTH].record_set.epoch, order)
        assert ballots.prepared == {BallotChoice(4, X)}
        assert ballots.get_member_state(SOUTH) == MemberBallotState(6, BallotChoice(4, X))


def test_ignores_ballot_statement_with_wrong_predecessor_or_subject(coalition: MemoryCoalition) -> None:
    ballots = get_ballots(
        coalition,
        sign_ballot_vote(coalition, SOUTH, "prepare", 1, previous=Y),
        sign_ballot_vote(coalition, SOUTH, "prepare", 2, subject=()),
        sign_ballot_vote(coalition, SOUTH, "prepare", 3, subject=(Y,)),
    )
    assert ballots.get_member_state(SOUTH) == MemberBallotState()


def test_epoch_is_chosen_by_quorum_of_commits_in_same_ballot(coalition: MemoryCoalition) -> None:
    ballots = get_ballots(
        coalition, *(sign_ballot_vote(coalition, name, "commit", 7) for name in (NORTH, SOUTH))
    )
    ballots = get_ballots(
        coalition,
        sign_ballot_vote(coalition, BOARD, "commit", 8),
        sign_ballot_vote(coalition, NORTH, "commit", 7, name="again"),
    )
    assert not ballots.get_quorum_commits(X)
    ballots = get_ballots(coalition, sign_ballot_vote(coalition, BOARD, "commit", 7))
    assert {commit.header.member for commit in ballots.get_quorum_commits(X)} == {NORTH, SOUTH, BOARD}


def test_member_backs_off_without_quorum_or_with_slow_messages(coalition: MemoryCoalition) -> None:
    owned_ballots = [ballot for ballot in range(24) if sorted(FOUR_MEMBERS)[ballot % 4] == NORTH]
    ballots = get_ballots(
        coalition, *(sign_ballot_vote(coalition, NORTH, "prepare", ballot) for ballot in owned_ballots)
    )
    assert ballots.compute_backoff_exponent(NORTH) == 6
    ballots = get_ballots(
        coalition,
        *(sign_ballot_vote(coalition, name, "prepare", owned_ballots[1]) for name in (SOUTH, BOARD)),
    )
    assert ballots.compute_backoff_exponent(NORTH) == 4
    ballots = get_ballots(
        coalition,
        *(sign_ballot_vote(coalition, name, "prepare", owned_ballots[-1]) for name in (SOUTH, BOARD)),
    )
    assert ballots.compute_backoff_exponent(NORTH) == 2
    assert ballots.list_opened_ballots(owned_ballots[1] + 1) == [BallotChoice(owned_ballots[1], X)]


# Drafts


def build_draft(coalition: MemoryCoalition, *signers: str, **changes: Any) -> SignedRecord:
    return build_next_epoch(
        coalition, changes.pop("started", START), signers=signers, **{"certificate": "ballot", **changes}
    )


def build_epoch_drafts(coalition: MemoryCoalition, name: str) -> EpochDrafts:
    return EpochDrafts(coalition[name].node, coalition[name].record_set)


def test_signatures_from_draft_copies_are_merged(coalition: MemoryCoalition) -> None:
    succession = build_epoch_drafts(coalition, NORTH)
    first = build_draft(coalition, SOUTH)
    assert succession.add_draft(first)
    assert not succession.add_draft(first)
    assert succession.add_draft(add_signature(first, derive_test_key(BOARD)))
    assert not succession.drafts[0].is_signed
    assert succession.add_draft(add_signature(first, derive_test_key(INSTITUTE)))
    assert succession.drafts[0].is_signed


def test_drafts_per_author_are_capped_except_those_signed_by_quorum(coalition: MemoryCoalition) -> None:
    succession = build_epoch_drafts(coalition, NORTH)
    signed = build_draft(coalition, SOUTH, BOARD, INSTITUTE, started=START - 1_000)
    own_drafts = [
        build_draft(coalition, SOUTH, started=START + number) for number in range(DRAFTS_PER_MEMBER_MAX + 3)
    ]
    for record in (signed, build_draft(coalition, NORTH, started=START - 900), *own_drafts):
        succession.add_draft(record)
    draft_ids = {stored_draft.record.id for stored_draft in succession.drafts}
    assert signed.id in draft_ids
    assert len(draft_ids) == DRAFTS_PER_MEMBER_MAX + 2
    assert not draft_ids & {record.id for record in own_drafts[:3]}


def test_invitee_cannot_draft_epoch(coalition: MemoryCoalition) -> None:
    body = coalition[NORTH].record_set.epoch.body
    invitee = Member("new.example", (derive_test_key("new.example").public_key,), ("new.example",))
    expanded_body = msgspec.structs.replace(
        body,
        previous=coalition.genesis.id,
        certificate="ballot",
        members=(*body.members, invitee),
        ballot_keys=(*body.ballot_keys, derive_test_key("new.example/node/n1").public_key),
    )
    author = replace(coalition[NORTH].owner, member="new.example", signer=derive_test_key("new.example"))
    with pytest.raises(VerificationError, match="cannot draft an epoch"):
        build_epoch_drafts(coalition, NORTH).add_draft(
            author.create_record("epoch", expanded_body, START, number=1)
        )


# Statements that are due


def get_ballot_opener(coalition: MemoryCoalition, now: int) -> str:
    """The member whose turn it is."""
    ballots = coalition[NORTH].record_set.ballots
    return ballots.get_leader((now - ballots.epoch.body.started) // BALLOT_S)


def exchange_ballot_votes(
    coalition: MemoryCoalition, names: Iterable[str], now: int
) -> list[tuple[str, str]]:
    """Let members say all that is due, and tell it to all. Returns who said what."""
    sent_votes: list[tuple[str, str]] = []
    machines = {name: build_epoch_drafts(coalition, name) for name in names}
    signed = build_draft(coalition, NORTH, SOUTH, BOARD)
    for succession in machines.values():
        succession.add_draft(signed)
    has_progress = True
    while has_progress:
        has_progress = False
        for name, succession in machines.items():
            ballot_vote = succession.sign_next_ballot_vote(now)
            if ballot_vote is not None:
                has_progress = True
                sent_votes.append((name, ballot_vote.header.kind))
                coalition.distribute_records(ballot_vote)
    return sent_votes


def test_members_prepare_and_commit_after_ballot_leader(coalition: MemoryCoalition) -> None:
    first = get_ballot_opener(coalition, START)
    others = [name for name in FOUR_MEMBERS if name != first]
    assert not exchange_ballot_votes(coalition, others, START)
    sent_votes = exchange_ballot_votes(coalition, FOUR_MEMBERS, START)
    assert sent_votes[0] == (first, "prepare")
    assert [kind for _, kind in sent_votes[:3]] == ["prepare"] * 3
    assert sorted(name for name, kind in sent_votes if kind == "commit") == sorted(FOUR_MEMBERS)


def test_restarted_member_resumes_ballot_without_repeating_statements(coalition: MemoryCoalition) -> None:
    """A new machine over the same records neither prepares again nor commits twice."""
    first = get_ballot_opener(coalition, START)
    others = [name for name in FOUR_MEMBERS if name != first]
    assert exchange_ballot_votes(coalition, (first,), START) == [(first, "prepare")]
    assert not exchange_ballot_votes(coalition, (first,), START)
    exchange_ballot_votes(coalition, others, START)
    assert exchange_ballot_votes(coalition, (first,), START) == [(first, "commit")]
    assert not exchange_ballot_votes(coalition, FOUR_MEMBERS, START)


def test_no_new_ballot_opens_while_previous_one_can_commit(coalition: MemoryCoalition) -> None:
    about = build_draft(coalition, NORTH, SOUTH, BOARD)
    ballot = (START - coalition[NORTH].record_set.epoch.body.started) // BALLOT_S
    coalition.distribute_records(
        *(
            sign_ballot_vote(coalition, name, "prepare", ballot, about.id)
            for name in (SOUTH, BOARD, INSTITUTE)
        )
    )
    later = START + BALLOT_S
    next_opener = get_ballot_opener(coalition, later)
    assert exchange_ballot_votes(coalition, (next_opener,), later) == [(next_opener, "commit")]
    coalition.distribute_records(sign_ballot_vote(coalition, BOARD, "prepare", ballot + 2, about.id))
    assert exchange_ballot_votes(coalition, (next_opener,), later) == [(next_opener, "prepare")]


@pytest.mark.slow
@pytest.mark.parametrize("skew_s", [-4, 4])
def test_ballot_completes_with_4_second_clock_skew(coalition: MemoryCoalition, skew_s: int) -> None:
    """The three members that are up need each other, and one of them has the wrong clock."""
    running_members = [name for name in FOUR_MEMBERS if name != BOARD]
    for now in range(START, START + 30):
        for name in running_members:
            exchange_ballot_votes(coalition, (name,), now + (skew_s if name == NORTH else 0))
    chosen = build_draft(coalition, NORTH, SOUTH, BOARD)
    assert coalition[SOUTH].record_set.ballots.get_quorum_commits(chosen.id)


def test_no_ballot_statement_is_due_for_future_epoch(coalition: MemoryCoalition) -> None:
    now = START
    while get_ballot_opener(coalition, now) != NORTH:
        now += BALLOT_S
    succession = build_epoch_drafts(coalition, NORTH)
    succession.add_draft(build_draft(coalition, NORTH, SOUTH, BOARD, started=now + VOTE_REQUEST_AHEAD_S + 1))
    assert succession.sign_next_ballot_vote(now) is None
    assert (
        succession.sign_next_ballot_vote(now + 1) is not None
        or get_ballot_opener(coalition, now + 1) != NORTH
    )


# Comments on a draft


def post_comment(coalition: MemoryCoalition, member: str, code: str, about: bytes, **parameters: Any) -> None:
    body = Comment(salt=NO_SALT, code=code, parameters=parameters)
    coalition.distribute_records(
        coalition[member].node.create_record("comment", body, START, subject=(about,))
    )


def test_only_author_can_withdraw_draft_or_set_its_deadline(coalition: MemoryCoalition) -> None:
    succession = build_epoch_drafts(coalition, NORTH)
    succession.add_draft(build_draft(coalition, SOUTH, NORTH, BOARD))
    (stored_draft,) = succession.drafts
    record_set = coalition[NORTH].record_set
    assert read_proposal(record_set, stored_draft.verified).until == START + SIGNING_S_MAX
    post_comment(coalition, NORTH, "epoch_proposed", stored_draft.record.id, until=START + 1, reason="mine")
    post_comment(coalition, NORTH, "epoch_withdrawn", stored_draft.record.id, reason="mine")
    post_comment(coalition, NORTH, "epoch_declined", stored_draft.record.id, reason="too_soon")
    post_comment(
        coalition,
        SOUTH,
        "epoch_proposed",
        stored_draft.record.id,
        until=START + 3_600,
        reason="member_silent",
    )
    proposal = read_proposal(record_set, stored_draft.verified)
    assert (proposal.until, proposal.reason, proposal.withdrawn) == (START + 3_600, "member_silent", False)
    assert proposal.declined == {NORTH: "too_soon"}
    post_comment(coalition, SOUTH, "epoch_proposed", stored_draft.record.id, until=START + 7_200)
    proposal = read_proposal(record_set, stored_draft.verified)
    assert (proposal.until, proposal.reason) == (START + 7_200, "member_silent")
    post_comment(coalition, SOUTH, "epoch_withdrawn", stored_draft.record.id, reason="mistake")
    proposal = read_proposal(record_set, stored_draft.verified)
    assert (proposal.reason, proposal.withdrawn) == ("mistake", True)


@pytest.mark.parametrize("prepared", [False, True])
def test_withdrawn_draft_proceeds_only_if_quorum_had_prepared_it(
    coalition: MemoryCoalition, *, prepared: bool
) -> None:
    """Somebody may have committed it then, and could never commit another."""
    about = build_draft(coalition, NORTH, SOUTH, BOARD)
    if prepared:
        coalition.distribute_records(
            *(sign_ballot_vote(coalition, name, "prepare", 0, about.id) for name in (SOUTH, BOARD, INSTITUTE))
        )
    post_comment(coalition, NORTH, "epoch_withdrawn", about.id, reason="mistake")
    assert bool(exchange_ballot_votes(coalition, FOUR_MEMBERS, START)) == prepared


def test_rotated_node_signs_ballots_with_key_listed_in_epoch(coalition: MemoryCoalition) -> None:
    north = coalition[NORTH]
    draft = build_next_epoch(coalition, START, certificate="ballot")
    rekeyed_identity = replace(north.node, signer=derive_test_key("a new key"))
    earlier = (derive_test_key("an earlier key"), north.node.signer)
    without_old_keys = EpochDrafts(rekeyed_identity, north.record_set)
    with_old_keys = EpochDrafts(rekeyed_identity, north.record_set, earlier)
    timestamps = range(START, START + len(FOUR_MEMBERS) * BALLOT_S)
    for machine in (without_old_keys, with_old_keys):
        machine.add_draft(draft)
    assert not any(without_old_keys.sign_next_ballot_vote(now) for now in timestamps)
    ballot_vote = next(
        record for now in timestamps if (record := with_old_keys.sign_next_ballot_vote(now)) is not None
    )
    assert ballot_vote.header.key == north.node.signer.key_id
    coalition.distribute_records(ballot_vote)


def build_rekeyed_node(coalition: MemoryCoalition, node: str, certified_at: int) -> EpochDrafts:
    """A node of Clinic North whose key is new, and certified at a time."""
    north = coalition[NORTH]
    new = derive_test_key(f"a new key of {node}")
    body: Any = decode_body(north.certify(node, key=new.public_key))
    certificate = north.owner.create_record(
        "node_certificate", body, certified_at, name=node, number=certified_at
    )
    coalition.distribute_records(certificate)
    return EpochDrafts(replace(north.node, signer=new, authority=certificate.id), north.record_set)


@pytest.mark.parametrize(
    ("node", "certified_at", "can_vote"),
    [("n1", START, True), ("n1", START - 2 * YEAR, False), ("n2", START, False)],
    ids=["the node that had the key", "a certificate before the epoch", "another node"],
)
def test_node_that_lost_its_key_continues_ballots_with_replacement_key(
    coalition: MemoryCoalition, node: str, certified_at: int, *, can_vote: bool
) -> None:
    machine = build_rekeyed_node(coalition, node, certified_at)
    machine.add_draft(build_draft(coalition, NORTH, SOUTH, BOARD))
    timestamps = range(START, START + len(FOUR_MEMBERS) * BALLOT_S)
    ballot_vote = next(
        (record for now in timestamps if (record := machine.sign_next_ballot_vote(now)) is not None), None
    )
    assert (ballot_vote is not None) == can_vote
    if ballot_vote is not None:
        coalition.distribute_records(ballot_vote)
        assert coalition[SOUTH].record_set.ballots.get_member_state(NORTH).last >= 0


def test_replaced_key_is_ignored_once_epoch_lists_new_key(coalition: MemoryCoalition) -> None:
    """Somebody who has stolen it still has its certificate."""
    new = derive_test_key("a new key").public_key
    keys = [
        new if name == NORTH else derive_test_key(f"{name}/node/n1").public_key
        for name in sorted(FOUR_MEMBERS)
    ]
    epoch = build_draft(coalition, *FOUR_MEMBERS, ballot_keys=tuple(keys))
    record_set = coalition[SOUTH].record_set
    record_set.adopt_epoch(epoch, commits=sign_ballot_commits(coalition, epoch, FOUR_MEMBERS))
    forged_vote = sign_ballot_vote(
        coalition, NORTH, "prepare", 1, previous=epoch.id, certificate=coalition[NORTH].certificate.to_bytes()
    )
    coalition.distribute_records(forged_vote, recipients=[SOUTH])
    assert record_set.ballots.get_member_state(NORTH) == MemberBallotState()

"""Tests steps with thousands of inputs, whose evaluation or lineage transfer can outlast the vote timeout."""

from __future__ import annotations

from comity.attestation.state_machines.requester import (
    IntentFiled,
    SendVoteRequest,
    TimePassed,
    VoteArrived,
    VoterAbstained,
)
from comity.attestation.state_machines.vote_request_records import VOTES_WAIT_S
from comity.attestation.state_machines.voter import SendVote, VoteRequestArrived
from comity.protocol.limits import START_MARGIN_S
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition

OTHERS = (SOUTH, INSTITUTE, BOARD)


def vote_of(world: MemoryCoalition, member: str, ask: SendVoteRequest) -> VoteArrived:
    answers = world[member].voter.handle(START, VoteRequestArrived(ask.ask, ask.attached))
    (vote,) = (each.vote for each in answers if isinstance(each, SendVote))
    return VoteArrived(ask.ask.id, vote)


def test_votes_received_during_slow_local_evaluation_count() -> None:
    world = MemoryCoalition()
    requester = world[NORTH].requester
    intent = world[NORTH].intent("plain/a")
    (ask,) = (e for e in requester.handle(START, IntentFiled(intent)) if isinstance(e, SendVoteRequest))
    late = START + VOTES_WAIT_S + 3
    for member in (NORTH, *OTHERS):
        requester.handle(late, vote_of(world, member, ask))
    tracked = requester.get_tracked_intent(intent.id)
    assert tracked is not None
    assert tracked.status == "permitted"


def test_retries_quickly_while_member_is_still_receiving_lineage() -> None:
    world = MemoryCoalition()
    requester = world[NORTH].requester
    intent = world[NORTH].intent("plain/a")
    now = float(START)
    effects = requester.handle(START, IntentFiled(intent))
    tracked = requester.get_tracked_intent(intent.id)
    assert tracked is not None
    for _ in range(3):
        (ask,) = (each for each in effects if isinstance(each, SendVoteRequest))
        requester.handle(
            now, VoterAbstained(SOUTH, ask.ask.id, "records_missing", (world.genesis.id, intent.id))
        )
        now += VOTES_WAIT_S
        requester.handle(now, TimePassed())
        assert (tracked.status, tracked.next_request_at) == ("held", now + START_MARGIN_S + 1)
        now += START_MARGIN_S + 1
        effects = requester.handle(now, TimePassed())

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


def collect_vote(coalition: MemoryCoalition, member: str, vote_request: SendVoteRequest) -> VoteArrived:
    effects = coalition[member].voter.handle(
        START, VoteRequestArrived(vote_request.ask, vote_request.attached)
    )
    (vote,) = (effect.vote for effect in effects if isinstance(effect, SendVote))
    return VoteArrived(vote_request.ask.id, vote)


def test_votes_received_during_slow_local_evaluation_count() -> None:
    coalition = MemoryCoalition()
    requester = coalition[NORTH].requester
    intent = coalition[NORTH].intent("plain/a")
    (vote_request,) = (
        e for e in requester.handle(START, IntentFiled(intent)) if isinstance(e, SendVoteRequest)
    )
    late_time = START + VOTES_WAIT_S + 3
    for member in (NORTH, *OTHERS):
        requester.handle(late_time, collect_vote(coalition, member, vote_request))
    tracked = requester.get_tracked_intent(intent.id)
    assert tracked is not None
    assert tracked.status == "permitted"


def test_retries_quickly_while_member_is_still_receiving_lineage() -> None:
    coalition = MemoryCoalition()
    requester = coalition[NORTH].requester
    intent = coalition[NORTH].intent("plain/a")
    now = float(START)
    effects = requester.handle(START, IntentFiled(intent))
    tracked = requester.get_tracked_intent(intent.id)
    assert tracked is not None
    for _ in range(3):
        (vote_request,) = (effect for effect in effects if isinstance(effect, SendVoteRequest))
        requester.handle(
            now,
            VoterAbstained(SOUTH, vote_request.ask.id, "records_missing", (coalition.genesis.id, intent.id)),
        )
        now += VOTES_WAIT_S
        requester.handle(now, TimePassed())
        assert (tracked.status, tracked.next_request_at) == ("held", now + START_MARGIN_S + 1)
        now += START_MARGIN_S + 1
        effects = requester.handle(now, TimePassed())

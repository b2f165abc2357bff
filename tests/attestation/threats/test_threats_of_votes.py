"""Tests that one dishonest vote can't shorten or narrow a permit that a quorum of honest votes supports."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.requester import (
    MIN_REQUEST_INTERVAL_S,
    IntentFiled,
    SendVoteRequest,
    UpdatesArrived,
    VoteArrived,
)
from comity.attestation.state_machines.voter import SendVote, VoteRequestArrived
from comity.protocol.bodies.execution import Vote
from comity.protocol.bodies.governance import ReferenceValues
from comity.protocol.bodies.outcome import Cause, Extent, Obligation, OutcomeKind
from comity.protocol.limits import LEASE_S
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import BOARD, COLUMNS, INSTITUTE, NORTH, SOUTH, START, MemoryCoalition

Lie = Callable[[Vote], Vote]


def lying(world: MemoryCoalition, name: str, lie: Lie) -> None:
    """Have a member sign other votes than it arrives at."""
    organization = world[name]
    honest = organization.voter.handle

    def handle(now: int, event: VoteRequestArrived) -> tuple[Any, ...]:
        said: list[Any] = []
        for effect in honest(now, event):
            if isinstance(effect, SendVote):
                body: Any = decode_body(effect.vote)
                vote = organization.node.create_record("vote", lie(body), at=now, subject=(body.intent,))
                said.append(SendVote(effect.ask, vote))
            else:
                said.append(effect)
        return tuple(said)

    organization.voter.handle = handle


def judged(**changes: Any) -> Lie:
    """A lie about the outcome of every class."""

    def lie(vote: Vote) -> Vote:
        return msgspec.structs.replace(
            vote,
            judgements=tuple(
                msgspec.structs.replace(j, outcome=msgspec.structs.replace(j.outcome, **changes))
                for j in vote.judgements
            ),
        )

    return lie


def expiring(expires: int) -> Lie:
    return lambda vote: msgspec.structs.replace(vote, expires=expires)


TINY = Extent(items=((0, 0),), columns=((0, 0),))


@pytest.mark.parametrize("expires", [START + 1, START + 2, START, 0, START + LEASE_S + 1])
def test_vote_with_false_expiry_does_not_shorten_permit(expires: int) -> None:
    """It counts for nothing, or no other's permit ends with it."""
    world = MemoryCoalition()
    lying(world, SOUTH, expiring(expires))
    tracked = world.decide(world[INSTITUTE].intent("plain/x"))
    assert tracked.status == "permitted"
    assert tracked.permit is not None
    assert tracked.permit.body.expires == START + LEASE_S
    holdings = world[INSTITUTE].holdings
    assert SOUTH not in {
        vote.member for i in tracked.permit.body.votes if (vote := holdings.get(i)) is not None
    }


@pytest.mark.mostly_slow(9)
@pytest.mark.parametrize(
    "lie",
    [
        judged(mode=OutcomeKind.RESTRICT, extent=TINY, causes=(Cause(code="x"),)),
        judged(
            mode=OutcomeKind.RESTRICT, obligations=(Obligation(code="unknown"),), causes=(Cause(code="x"),)
        ),
        expiring(START + 1),
    ],
    ids=["tiny", "obligation", "short"],
)
@pytest.mark.parametrize("quick", [0, 1, 2])
def test_early_dishonest_vote_does_not_narrow_permit(lie: Lie, quick: int) -> None:
    """With a lie among the first quorum the requester waits for who has not answered yet, and takes the best."""
    world = MemoryCoalition()
    institute = world[INSTITUTE]
    lying(world, SOUTH, lie)
    intent = institute.intent("plain/x", columns=COLUMNS)
    order = [INSTITUTE, NORTH, BOARD]
    order.insert(quick, SOUTH)
    standing = carried_in_order(world, intent, order)
    tracked = institute.requester.get_tracked_intent(intent.id)
    assert standing == ["asking"] * 3 + ["permitted"]
    assert tracked is not None
    assert tracked.permit is not None
    (claim,) = tracked.permit.body.claims
    assert (claim.mode, claim.extent.columns, claim.obligations) == (
        OutcomeKind.EXECUTE,
        ((0, len(COLUMNS) - 1),),
        (),
    )
    assert tracked.permit.body.expires == START + LEASE_S


def test_agreeing_quorum_decides_without_waiting_for_other_votes() -> None:
    """Nothing better can come where the silent member could only agree: nobody waits for it."""
    world = MemoryCoalition()
    intent = world[INSTITUTE].intent("plain/x", columns=COLUMNS)
    assert carried_in_order(world, intent, [INSTITUTE, NORTH, BOARD]) == ["asking", "asking", "permitted"]
    restricted = world[NORTH].intent("released", columns=COLUMNS, purpose="survival_study")
    assert carried_in_order(world, restricted, [NORTH, BOARD, SOUTH]) == ["asking", "asking", "permitted"]


def carried_in_order(world: MemoryCoalition, intent: SignedRecord, order: list[str]) -> list[str]:
    """File an intent and deliver the members' votes one by one. Returns the standing after each."""
    requester = world[intent.header.member].requester
    effects = requester.handle(START, IntentFiled(intent))
    (asked,) = [effect for effect in effects if isinstance(effect, SendVoteRequest)]
    standing: list[str] = []
    for name in order:
        for effect in world[name].voter.handle(START, VoteRequestArrived(asked.ask, asked.attached)):
            if isinstance(effect, SendVote):
                requester.handle(START, VoteArrived(asked.ask.id, effect.vote))
        tracked = requester.get_tracked_intent(intent.id)
        assert tracked is not None
        standing.append(tracked.status)
    return standing


@pytest.mark.slow
def test_trickle_of_irrelevant_records_does_not_exhaust_retries() -> None:
    """Fifty small records of a liar would else end every intent that waits; the approval still lifts it."""
    world = MemoryCoalition(publishers=(SOUTH,))
    north = world[NORTH]
    south = world[SOUTH]
    board = world[BOARD]
    world.distribute_records(
        board.credential(
            "operator/dpo", classes=("data-protection-officer",), actions=("approve",), assets=("*/**",)
        )
    )
    intent = north.intent("pooled")
    tracked = world.decide(intent)
    assert (tracked.status, tracked.request_count) == ("deferred", 1)
    now = START
    for number in range(60):
        now += int(MIN_REQUEST_INTERVAL_S) + 1
        body = ReferenceValues(salt=NO_SALT, code=(sha256(str(number).encode()),))
        world.distribute_records(
            south.owner.create_record("reference_values", body, START, name=f"n{number}")
        )
        world.distribute_records(south.observe(intent.id, "passed", claim=f"check_{number}"))
        world.dispatch_effects(
            north.requester, north.requester.handle(now, UpdatesArrived()), now, frozenset()
        )
    assert (tracked.status, tracked.request_count) == ("deferred", 1)
    world.distribute_records(board.approve("operator/dpo", intent))
    world.dispatch_effects(
        north.requester, north.requester.handle(now + 9, UpdatesArrived()), now + 9, frozenset()
    )
    assert tracked.status == "permitted"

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

VoteTransform = Callable[[Vote], Vote]


def make_dishonest(coalition: MemoryCoalition, name: str, transform: VoteTransform) -> None:
    """Have a member sign other votes than it arrives at."""
    organization = coalition[name]
    original_handle = organization.voter.handle

    def handle(now: int, event: VoteRequestArrived) -> tuple[Any, ...]:
        effects: list[Any] = []
        for effect in original_handle(now, event):
            if isinstance(effect, SendVote):
                body: Any = decode_body(effect.vote)
                vote = organization.node.create_record(
                    "vote", transform(body), at=now, subject=(body.intent,)
                )
                effects.append(SendVote(effect.ask, vote))
            else:
                effects.append(effect)
        return tuple(effects)

    organization.voter.handle = handle


def override_outcome(**changes: Any) -> VoteTransform:
    """A lie about the outcome of every class."""

    def transform(vote: Vote) -> Vote:
        return msgspec.structs.replace(
            vote,
            judgements=tuple(
                msgspec.structs.replace(j, outcome=msgspec.structs.replace(j.outcome, **changes))
                for j in vote.judgements
            ),
        )

    return transform


def override_expiry(expires: int) -> VoteTransform:
    return lambda vote: msgspec.structs.replace(vote, expires=expires)


TINY = Extent(items=((0, 0),), columns=((0, 0),))


@pytest.mark.parametrize("expires", [START + 1, START + 2, START, 0, START + LEASE_S + 1])
def test_vote_with_false_expiry_does_not_shorten_permit(expires: int) -> None:
    """It counts for nothing, or no other's permit ends with it."""
    coalition = MemoryCoalition()
    make_dishonest(coalition, SOUTH, override_expiry(expires))
    tracked = coalition.decide(coalition[INSTITUTE].intent("plain/x"))
    assert tracked.status == "permitted"
    assert tracked.permit is not None
    assert tracked.permit.body.expires == START + LEASE_S
    record_set = coalition[INSTITUTE].record_set
    assert SOUTH not in {
        vote.member for i in tracked.permit.body.votes if (vote := record_set.get(i)) is not None
    }


@pytest.mark.mostly_slow(9)
@pytest.mark.parametrize(
    "transform",
    [
        override_outcome(mode=OutcomeKind.RESTRICT, extent=TINY, causes=(Cause(code="x"),)),
        override_outcome(
            mode=OutcomeKind.RESTRICT, obligations=(Obligation(code="unknown"),), causes=(Cause(code="x"),)
        ),
        override_expiry(START + 1),
    ],
    ids=["tiny", "obligation", "short"],
)
@pytest.mark.parametrize("arrival_index", [0, 1, 2])
def test_early_dishonest_vote_does_not_narrow_permit(transform: VoteTransform, arrival_index: int) -> None:
    """With a lie among the first quorum the requester waits for who has not answered yet, and takes the best."""
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    make_dishonest(coalition, SOUTH, transform)
    intent = institute.intent("plain/x", columns=COLUMNS)
    order = [INSTITUTE, NORTH, BOARD]
    order.insert(arrival_index, SOUTH)
    statuses = deliver_votes_in_order(coalition, intent, order)
    tracked = institute.requester.get_tracked_intent(intent.id)
    assert statuses == ["asking"] * 3 + ["permitted"]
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
    coalition = MemoryCoalition()
    intent = coalition[INSTITUTE].intent("plain/x", columns=COLUMNS)
    assert deliver_votes_in_order(coalition, intent, [INSTITUTE, NORTH, BOARD]) == [
        "asking",
        "asking",
        "permitted",
    ]
    restricted = coalition[NORTH].intent("released", columns=COLUMNS, purpose="survival_study")
    assert deliver_votes_in_order(coalition, restricted, [NORTH, BOARD, SOUTH]) == [
        "asking",
        "asking",
        "permitted",
    ]


def deliver_votes_in_order(coalition: MemoryCoalition, intent: SignedRecord, order: list[str]) -> list[str]:
    """File an intent and deliver the members' votes one by one. Returns the standing after each."""
    requester = coalition[intent.header.member].requester
    effects = requester.handle(START, IntentFiled(intent))
    (request_effect,) = [effect for effect in effects if isinstance(effect, SendVoteRequest)]
    statuses: list[str] = []
    for name in order:
        for effect in coalition[name].voter.handle(
            START, VoteRequestArrived(request_effect.ask, request_effect.attached)
        ):
            if isinstance(effect, SendVote):
                requester.handle(START, VoteArrived(request_effect.ask.id, effect.vote))
        tracked = requester.get_tracked_intent(intent.id)
        assert tracked is not None
        statuses.append(tracked.status)
    return statuses


@pytest.mark.slow
def test_trickle_of_irrelevant_records_does_not_exhaust_retries() -> None:
    """Fifty small records of a liar would else end every intent that waits; the approval still lifts it."""
    coalition = MemoryCoalition(publishers=(SOUTH,))
    north = coalition[NORTH]
    south = coalition[SOUTH]
    board = coalition[BOARD]
    coalition.distribute_records(
        board.credential(
            "operator/dpo", classes=("data-protection-officer",), actions=("approve",), assets=("*/**",)
        )
    )
    intent = north.intent("pooled")
    tracked = coalition.decide(intent)
    assert (tracked.status, tracked.request_count) == ("deferred", 1)
    now = START
    for number in range(60):
        now += int(MIN_REQUEST_INTERVAL_S) + 1
        body = ReferenceValues(salt=NO_SALT, code=(sha256(str(number).encode()),))
        coalition.distribute_records(
            south.owner.create_record("reference_values", body, START, name=f"n{number}")
        )
        coalition.distribute_records(south.observe(intent.id, "passed", claim=f"check_{number}"))
        coalition.dispatch_effects(
            north.requester, north.requester.handle(now, UpdatesArrived()), now, frozenset()
        )
    assert (tracked.status, tracked.request_count) == ("deferred", 1)
    coalition.distribute_records(board.approve("operator/dpo", intent))
    coalition.dispatch_effects(
        north.requester, north.requester.handle(now + 9, UpdatesArrived()), now + 9, frozenset()
    )
    assert tracked.status == "permitted"

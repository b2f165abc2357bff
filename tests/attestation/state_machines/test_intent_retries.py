"""Tests how the requester retries an intent that gets no quorum.

The intent has the status `held` and is retried automatically with increasing backoff, up to the limits on the number of
vote requests and on the intent's age.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.approvals import DECLINED
from comity.attestation.state_machines.requester import (
    RECONNECT_RETRIES_MAX,
    Effect,
    Event,
    IntentFiled,
    IntentWithdrawn,
    Requester,
    RevoteRequested,
    SendVoteRequest,
    StatusChanged,
    StoreOwnRecords,
    TimePassed,
    UpdatesArrived,
    WakeAt,
)
from comity.attestation.state_machines.tracked_intent import IntentStatus, TrackedIntent
from comity.attestation.state_machines.vote_request_records import VOTES_WAIT_S
from comity.attestation.state_machines.voter import Voter
from comity.protocol.bodies.execution import Observation, VoteRequest
from comity.protocol.limits import (
    VOTE_REQUEST_AGE_S_MAX,
    VOTE_REQUEST_BACKOFF_S_MAX,
    VOTE_REQUEST_BACKOFF_S_MIN,
    VOTE_REQUESTS_PER_INTENT_MAX,
)
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from memory_coalition import BOARD, NORTH, SOUTH, START, MemoryCoalition

PAUSES = (10, 20, 40, 80, 160, 320, 600)
"""After silence. The last one is that of all that follow."""


class Waiting:
    """One intent of the north on virtual time, with nothing else that happens."""

    def __init__(self, *down: str) -> None:
        self.world = MemoryCoalition()
        self.down = frozenset(down)
        self.now = float(START)
        self.wakes: list[float] = []
        self.asked: list[float] = []
        self.stored: list[SignedRecord] = []
        self.settled: list[str] = []
        self.requester = self.world[NORTH].requester
        self.intent = self.world[NORTH].intent("plain/a")

    def file(self, intent: SignedRecord | None = None) -> None:
        self.intent = intent or self.intent
        self.tell(IntentFiled(self.intent))

    def tell(self, event: Event) -> None:
        self.note(self.requester.handle(self.now, event))

    def note(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            match effect:
                case StoreOwnRecords(records):
                    self.stored.extend(records)
                case WakeAt(at):
                    self.wakes.append(at)
                case StatusChanged(_, standing):
                    self.settled.append(standing)
                case SendVoteRequest():
                    self.asked.append(self.now - START)
                    carried = self.requester
                    self.note(tuple(self.world.dispatch_effects(carried, (effect,), self.now, self.down)))

    def past(self, until: Callable[[], bool]) -> None:
        """Let time pass from wake to wake, until something holds or nothing wakes it any more."""
        while not until() and self.wakes:
            at = min(self.wakes)
            self.wakes.remove(at)
            self.now = max(self.now, at)
            self.tell(TimePassed())

    @property
    def tracked(self) -> TrackedIntent:
        found = self.requester.get_tracked_intent(self.intent.id)
        assert found is not None
        return found

    def standing(self) -> IntentStatus:
        return self.tracked.status

    def asks(self) -> list[int]:
        bodies = [decode_body(record) for record in self.stored if record.header.kind == "ask"]
        return [body.t for body in bodies if isinstance(body, VoteRequest)]

    def restart(self) -> None:
        """A new process, an hour later, that runs at once."""
        self.resume()
        self.tell(TimePassed())

    def resume(self) -> None:
        """A new process begins: what it knows of the intent is what was stored."""
        self.now += 3600
        organization = self.world[NORTH]
        started = int(self.now) - 60
        organization.requester = self.requester = Requester(organization.node, organization.holdings, started)
        organization.voter = Voter(organization.node, organization.holdings, started)
        self.wakes = []
        self.tell(IntentFiled(self.intent, after=max(self.asks()), request_count=len(self.asks())))


def tell_of_officer(world: MemoryCoalition) -> None:
    """Somebody of the south may approve what the north makes."""
    officer = world[SOUTH].credential(
        "operator/dpo",
        classes=("data-protection-officer",),
        actions=("approve",),
        assets=(f"{NORTH}/**",),
    )
    world.distribute_records(officer)


def schedule(count: int) -> Iterator[float]:
    """When an intent is asked for that nobody answers: each ask is waited for, and then there is a pause."""
    at = 0.0
    for index in range(count):
        yield at
        at += VOTES_WAIT_S + PAUSES[min(index, len(PAUSES) - 1)]


@pytest.fixture
def held() -> Waiting:
    """A filed intent, with two of four members down."""
    waiting = Waiting(SOUTH, BOARD)
    waiting.file()
    return waiting


def awaiting_approval(*down: str) -> tuple[Waiting, MemoryCoalition]:
    held = Waiting(*down)
    tell_of_officer(held.world)
    held.file(held.world[NORTH].intent("pooled"))
    return held, held.world


def test_intent_is_held_without_quorum_when_two_members_are_down(held: Waiting) -> None:
    assert held.tracked.status == "asking"
    held.past(lambda: held.tracked.status != "asking")
    assert (held.tracked.status, held.now) == ("held", START + VOTES_WAIT_S)
    (cause,) = held.tracked.causes
    assert (cause.code, dict(cause.parameters)) == ("no_quorum", {"votes": 2, "quorum": 3})
    assert set(held.world.members) - set(held.tracked.votes) == {SOUTH, BOARD}


def test_withdrawal_stops_retries_but_does_not_undo_decision(held: Waiting) -> None:
    held.past(lambda: held.tracked.status == "held")
    asked = len(held.asked)
    held.tell(IntentWithdrawn(held.intent.id))
    held.tell(UpdatesArrived((SOUTH, BOARD)))
    held.tell(RevoteRequested(held.intent.id))
    held.past(lambda: False)
    assert (held.tracked.status, held.settled[-1], len(held.asked)) == ("withdrawn", "withdrawn", asked)
    decided = Waiting()
    decided.file()
    assert decided.tracked.status == "permitted"
    decided.tell(IntentWithdrawn(decided.intent.id))
    assert decided.tracked.status == "permitted"


@pytest.mark.slow
def test_held_intent_expires_after_50_requests_with_backoff(held: Waiting) -> None:
    held.past(lambda: held.tracked.status == "expired")
    assert held.asked == list(schedule(VOTE_REQUESTS_PER_INTENT_MAX))
    assert (PAUSES[0], PAUSES[-1]) == (VOTE_REQUEST_BACKOFF_S_MIN, VOTE_REQUEST_BACKOFF_S_MAX)
    # It says so when the last ask was not answered, and not a pause later.
    assert held.now == START + held.asked[-1] + VOTES_WAIT_S
    assert held.settled[-1] == "expired"
    assert "held" in held.settled
    assert [cause.code for cause in held.tracked.causes] == ["no_quorum"]
    # Nothing opens it again.
    for event in (UpdatesArrived((SOUTH, BOARD)), RevoteRequested(held.intent.id), TimePassed()):
        held.now += 10_000
        held.tell(event)
    assert len(held.asked) == VOTE_REQUESTS_PER_INTENT_MAX


def test_held_intent_is_permitted_on_next_scheduled_retry(held: Waiting) -> None:
    held.past(lambda: len(held.asked) == 4)
    held.past(lambda: held.tracked.status == "held")
    held.down = frozenset({SOUTH})
    held.past(lambda: held.tracked.status not in ("held", "asking"))
    assert held.tracked.status == "permitted"
    assert held.asked == list(schedule(5))


def test_reconnecting_member_triggers_immediate_retry_of_same_intent(held: Waiting) -> None:
    held.past(lambda: len(held.asked) == 8)
    held.past(lambda: held.tracked.status == "held")
    held.now += 100
    held.down = frozenset({BOARD})
    held.tell(UpdatesArrived((SOUTH,)))
    assert held.asked[-1] == held.now - START
    assert held.tracked.status == "permitted"
    assert held.tracked.permit is not None
    assert held.tracked.permit.body.intent == held.intent.id


def test_reconnect_during_vote_wait_triggers_retry_after_wait(held: Waiting) -> None:
    held.past(lambda: len(held.asked) == 8)
    held.now += 2
    held.down = frozenset({BOARD})
    held.tell(UpdatesArrived((SOUTH,)))
    assert (held.tracked.status, len(held.asked)) == ("asking", 8)
    held.past(lambda: held.tracked.status != "asking")
    assert held.standing() == "permitted"
    assert held.asked[8] - held.asked[7] == VOTES_WAIT_S


def test_reconnect_without_vote_does_not_reset_backoff(held: Waiting) -> None:
    held.past(lambda: len(held.asked) == 4)
    held.past(lambda: held.tracked.status == "held")
    held.now += 30
    held.tell(UpdatesArrived((SOUTH,)))
    assert len(held.asked) == 5
    held.past(lambda: len(held.asked) == 6)
    assert held.asked[5] - held.asked[4] == VOTES_WAIT_S + PAUSES[4]


@pytest.mark.slow
def test_flapping_member_does_not_exhaust_retries(held: Waiting) -> None:
    """A liar that connects again every minute and never votes costs an intent a few asks, and not all of them."""
    for _ in range(300):
        held.now += 60
        held.past(lambda: min(held.wakes, default=0.0) > held.now)
        held.tell(UpdatesArrived((SOUTH,)))
    assert len(held.asked) <= 300 * 60 / VOTE_REQUEST_BACKOFF_S_MAX + len(PAUSES) + RECONNECT_RETRIES_MAX
    assert held.tracked.reconnections == {SOUTH: RECONNECT_RETRIES_MAX}
    # Another one is waited for none the less.
    held.past(lambda: held.tracked.status == "held")
    held.down = frozenset({SOUTH})
    held.now += 2
    held.tell(UpdatesArrived((BOARD,)))
    (tracked,) = held.requester.list_tracked_intents()
    assert tracked.status == "permitted"


def test_deferred_intent_expires_after_seven_days_without_retries() -> None:
    """Nobody is silent, so nobody is asked again; nothing but its age ends it."""
    held = Waiting()
    held.file(held.world[NORTH].intent("pooled"))
    assert held.tracked.status == "deferred"
    held.past(lambda: held.tracked.status == "expired")
    assert (held.settled[-1], held.now) == ("expired", START + VOTE_REQUEST_AGE_S_MAX + 1)
    assert held.asked == [0.0]
    # What it waited for is still said.
    assert [need.code for need in held.tracked.needs] == ["approval"]


def test_reconnect_after_seven_days_triggers_no_retry(held: Waiting) -> None:
    held.past(lambda: held.tracked.status == "held")
    held.now = START + VOTE_REQUEST_AGE_S_MAX + 1.0
    held.tell(UpdatesArrived((SOUTH, BOARD)))
    assert (held.tracked.status, len(held.asked)) == ("expired", 1)


@pytest.mark.slow
@pytest.mark.parametrize("asks", [1, 3, 7])
def test_restart_preserves_retry_count_and_backoff(held: Waiting, asks: int) -> None:
    held.past(lambda: len(held.asked) == asks)
    held.past(lambda: held.tracked.status == "held")
    held.restart()
    # It asks at once: what the members had said is forgotten.
    assert held.asked[-1] == held.now - START
    assert held.tracked.request_count == asks + 1
    assert len(set(held.asks())) == asks + 1
    held.past(lambda: held.tracked.status == "expired")
    gaps = [later - earlier for earlier, later in zip(held.asked, held.asked[1:], strict=False)]
    wanted = [VOTES_WAIT_S + PAUSES[min(i, len(PAUSES) - 1)] for i in range(len(gaps))]
    assert gaps[asks:] == wanted[asks:]
    assert len(held.asked) == VOTE_REQUESTS_PER_INTENT_MAX


def test_vote_wait_starts_only_after_slow_startup_finishes(held: Waiting) -> None:
    """Else the wait is over before anybody was asked, its own node is called silent, and a long pause follows."""
    held.past(lambda: len(held.asked) == 7)
    held.down = frozenset()
    held.resume()
    assert (held.standing(), len(held.asked)) == ("held", 7)
    held.now += 2 * VOTES_WAIT_S
    held.tell(TimePassed())
    assert (held.standing(), held.asked[7]) == ("permitted", held.now - START)


@pytest.mark.slow
def test_repeated_restarts_do_not_exceed_50_vote_requests(held: Waiting) -> None:
    for _ in range(2 * VOTE_REQUESTS_PER_INTENT_MAX):
        held.past(lambda: held.tracked.status != "asking")
        held.restart()
    assert held.tracked.status == "expired"
    assert len(held.asked) == VOTE_REQUESTS_PER_INTENT_MAX


def test_needed_approval_triggers_new_voting_round() -> None:
    held, world = awaiting_approval()
    assert [need.code for need in held.tracked.needs] == ["approval"]
    held.now += 3600
    held.tell(UpdatesArrived())
    assert len(held.asked) == 1
    world.distribute_records(world[SOUTH].approve("operator/dpo", held.intent), only=(NORTH,))
    held.tell(UpdatesArrived())
    assert (held.tracked.status, len(held.asked)) == ("permitted", 2)


def test_joint_outputs_all_wait_when_one_needs_approval() -> None:
    held = Waiting()
    world = held.world
    tell_of_officer(world)
    held.intent = world[NORTH].intent("plain/a", "pooled")
    held.tell(IntentFiled(held.intent, together=True))
    assert (held.standing(), [need.code for need in held.tracked.needs]) == ("deferred", ["approval"])
    held.now += 3600
    world.distribute_records(world[SOUTH].approve("operator/dpo", held.intent), only=(NORTH,))
    held.tell(UpdatesArrived())
    assert held.standing() == "permitted"
    assert held.tracked.permit is not None
    assert [claim.index for claim in held.tracked.permit.body.claims] == [0, 1]


def test_joint_outputs_do_not_wait_when_one_is_refused() -> None:
    held = Waiting()
    tell_of_officer(held.world)
    held.intent = held.world[NORTH].intent("forbidden/x", "plain/a", "pooled")
    held.tell(IntentFiled(held.intent, together=True))
    assert held.standing() == "permitted"
    assert held.tracked.permit is not None
    assert [claim.index for claim in held.tracked.permit.body.claims] == [1]


def test_approval_during_vote_wait_is_used_in_next_round() -> None:
    """Nobody tells of it twice, and only the board is silent, on which nothing depends."""
    held, world = awaiting_approval(BOARD)
    assert held.tracked.status == "asking"
    held.now += 1
    world.distribute_records(world[SOUTH].approve("operator/dpo", held.intent), only=(NORTH,))
    held.tell(UpdatesArrived())
    held.past(lambda: len(held.asked) == 2)
    assert held.asked == [0.0, VOTES_WAIT_S]
    held.past(lambda: held.tracked.status != "asking")
    assert held.standing() == "permitted"


def test_declined_approval_triggers_no_retry_and_is_not_evidence() -> None:
    held, world = awaiting_approval()
    before = (held.tracked.causes, held.tracked.needs)
    holder, _ = world[SOUTH].credentials["operator/dpo"]
    shown = held.intent.header.body.digest
    body = Observation(salt=NO_SALT, claim=DECLINED, shown=shown, parameters={"reason": "too early"})
    said = holder.create_record("observation", body, START, subject=(held.intent.id,), outcome="observed")
    world.distribute_records(said)
    assert world[NORTH].holdings.get(said.id) is not None
    held.now += 3600
    held.tell(UpdatesArrived())
    assert len(held.asked) == 1
    held.tell(RevoteRequested(held.intent.id))
    ask = held.tracked.ask
    assert ask is not None
    assert (len(held.asked), said.id in ask.body.relied) == (2, False)
    assert (held.tracked.causes, held.tracked.needs) == before


def test_adverse_report_leads_to_refusal_even_if_voters_receive_it_late() -> None:
    held, world = awaiting_approval()
    held.now += 3600
    failed = world[NORTH].observe(held.intent.id, "failed")
    world.distribute_records(failed, only=(NORTH,))
    held.tell(UpdatesArrived())
    assert (held.tracked.status, len(held.asked)) == ("deferred", 2)
    world.distribute_records(failed)
    held.now += VOTE_REQUEST_BACKOFF_S_MIN
    held.tell(TimePassed())
    assert (held.tracked.status, len(held.asked)) == ("refused", 3)

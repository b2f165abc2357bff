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


class RetryScenario:
    """One intent of the north on virtual time, with nothing else that happens."""

    def __init__(self, *down: str) -> None:
        self.memory_coalition = MemoryCoalition()
        self.down = frozenset(down)
        self.now = float(START)
        self.wakeups: list[float] = []
        self.request_times: list[float] = []
        self.stored: list[SignedRecord] = []
        self.settled: list[str] = []
        self.requester = self.memory_coalition[NORTH].requester
        self.intent = self.memory_coalition[NORTH].intent("plain/a")

    def file(self, intent: SignedRecord | None = None) -> None:
        self.intent = intent or self.intent
        self.send_event(IntentFiled(self.intent))

    def send_event(self, event: Event) -> None:
        self.note(self.requester.handle(self.now, event))

    def note(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            match effect:
                case StoreOwnRecords(records):
                    self.stored.extend(records)
                case WakeAt(wake_time):
                    self.wakeups.append(wake_time)
                case StatusChanged(_, status):
                    self.settled.append(status)
                case SendVoteRequest():
                    self.request_times.append(self.now - START)
                    requester = self.requester
                    self.note(
                        tuple(
                            self.memory_coalition.dispatch_effects(requester, (effect,), self.now, self.down)
                        )
                    )

    def advance_until(self, until: Callable[[], bool]) -> None:
        """Let time pass from wake to wake, until something holds or nothing wakes it any more."""
        while not until() and self.wakeups:
            wake_time = min(self.wakeups)
            self.wakeups.remove(wake_time)
            self.now = max(self.now, wake_time)
            self.send_event(TimePassed())

    @property
    def tracked(self) -> TrackedIntent:
        tracked = self.requester.get_tracked_intent(self.intent.id)
        assert tracked is not None
        return tracked

    def get_status(self) -> IntentStatus:
        return self.tracked.status

    def list_request_timestamps(self) -> list[int]:
        bodies = [decode_body(record) for record in self.stored if record.header.kind == "ask"]
        return [body.t for body in bodies if isinstance(body, VoteRequest)]

    def restart(self) -> None:
        """A new process, an hour later, that runs at once."""
        self.resume()
        self.send_event(TimePassed())

    def resume(self) -> None:
        """A new process begins: what it knows of the intent is what was stored."""
        self.now += 3600
        organization = self.memory_coalition[NORTH]
        started = int(self.now) - 60
        organization.requester = self.requester = Requester(
            organization.node, organization.record_set, started
        )
        organization.voter = Voter(organization.node, organization.record_set, started)
        self.wakeups = []
        self.send_event(
            IntentFiled(
                self.intent,
                after=max(self.list_request_timestamps()),
                request_count=len(self.list_request_timestamps()),
            )
        )


def announce_officer(coalition: MemoryCoalition) -> None:
    """Somebody of the south may approve what the north makes."""
    officer = coalition[SOUTH].credential(
        "operator/dpo",
        classes=("data-protection-officer",),
        actions=("approve",),
        assets=(f"{NORTH}/**",),
    )
    coalition.distribute_records(officer)


def generate_retry_times(count: int) -> Iterator[float]:
    """When an intent is asked for that nobody answers: each ask is waited for, and then there is a pause."""
    elapsed_s = 0.0
    for index in range(count):
        yield elapsed_s
        elapsed_s += VOTES_WAIT_S + PAUSES[min(index, len(PAUSES) - 1)]


@pytest.fixture
def scenario() -> RetryScenario:
    """A filed intent, with two of four members down."""
    waiting = RetryScenario(SOUTH, BOARD)
    waiting.file()
    return waiting


def build_deferred_scenario(*down: str) -> tuple[RetryScenario, MemoryCoalition]:
    scenario = RetryScenario(*down)
    announce_officer(scenario.memory_coalition)
    scenario.file(scenario.memory_coalition[NORTH].intent("pooled"))
    return scenario, scenario.memory_coalition


def test_intent_is_held_without_quorum_when_two_members_are_down(scenario: RetryScenario) -> None:
    assert scenario.tracked.status == "asking"
    scenario.advance_until(lambda: scenario.tracked.status != "asking")
    assert (scenario.tracked.status, scenario.now) == ("held", START + VOTES_WAIT_S)
    (cause,) = scenario.tracked.causes
    assert (cause.code, dict(cause.parameters)) == ("no_quorum", {"votes": 2, "quorum": 3})
    assert set(scenario.memory_coalition.members) - set(scenario.tracked.votes) == {SOUTH, BOARD}


def test_withdrawal_stops_retries_but_does_not_undo_decision(scenario: RetryScenario) -> None:
    scenario.advance_until(lambda: scenario.tracked.status == "held")
    request_count = len(scenario.request_times)
    scenario.send_event(IntentWithdrawn(scenario.intent.id))
    scenario.send_event(UpdatesArrived((SOUTH, BOARD)))
    scenario.send_event(RevoteRequested(scenario.intent.id))
    scenario.advance_until(lambda: False)
    assert (scenario.tracked.status, scenario.settled[-1], len(scenario.request_times)) == (
        "withdrawn",
        "withdrawn",
        request_count,
    )
    decided = RetryScenario()
    decided.file()
    assert decided.tracked.status == "permitted"
    decided.send_event(IntentWithdrawn(decided.intent.id))
    assert decided.tracked.status == "permitted"


@pytest.mark.slow
def test_held_intent_expires_after_50_requests_with_backoff(scenario: RetryScenario) -> None:
    scenario.advance_until(lambda: scenario.tracked.status == "expired")
    assert scenario.request_times == list(generate_retry_times(VOTE_REQUESTS_PER_INTENT_MAX))
    assert (PAUSES[0], PAUSES[-1]) == (VOTE_REQUEST_BACKOFF_S_MIN, VOTE_REQUEST_BACKOFF_S_MAX)
    # It says so when the last ask was not answered, and not a pause later.
    assert scenario.now == START + scenario.request_times[-1] + VOTES_WAIT_S
    assert scenario.settled[-1] == "expired"
    assert "held" in scenario.settled
    assert [cause.code for cause in scenario.tracked.causes] == ["no_quorum"]
    # Nothing opens it again.
    for event in (UpdatesArrived((SOUTH, BOARD)), RevoteRequested(scenario.intent.id), TimePassed()):
        scenario.now += 10_000
        scenario.send_event(event)
    assert len(scenario.request_times) == VOTE_REQUESTS_PER_INTENT_MAX


def test_held_intent_is_permitted_on_next_scheduled_retry(scenario: RetryScenario) -> None:
    scenario.advance_until(lambda: len(scenario.request_times) == 4)
    scenario.advance_until(lambda: scenario.tracked.status == "held")
    scenario.down = frozenset({SOUTH})
    scenario.advance_until(lambda: scenario.tracked.status not in ("held", "asking"))
    assert scenario.tracked.status == "permitted"
    assert scenario.request_times == list(generate_retry_times(5))


def test_reconnecting_member_triggers_immediate_retry_of_same_intent(scenario: RetryScenario) -> None:
    scenario.advance_until(lambda: len(scenario.request_times) == 8)
    scenario.advance_until(lambda: scenario.tracked.status == "held")
    scenario.now += 100
    scenario.down = frozenset({BOARD})
    scenario.send_event(UpdatesArrived((SOUTH,)))
    assert scenario.request_times[-1] == scenario.now - START
    assert scenario.tracked.status == "permitted"
    assert scenario.tracked.permit is not None
    assert scenario.tracked.permit.body.intent == scenario.intent.id


def test_reconnect_during_vote_wait_triggers_retry_after_wait(scenario: RetryScenario) -> None:
    scenario.advance_until(lambda: len(scenario.request_times) == 8)
    scenario.now += 2
    scenario.down = frozenset({BOARD})
    scenario.send_event(UpdatesArrived((SOUTH,)))
    assert (scenario.tracked.status, len(scenario.request_times)) == ("asking", 8)
    scenario.advance_until(lambda: scenario.tracked.status != "asking")
    assert scenario.get_status() == "permitted"
    assert scenario.request_times[8] - scenario.request_times[7] == VOTES_WAIT_S


def test_reconnect_without_vote_does_not_reset_backoff(scenario: RetryScenario) -> None:
    scenario.advance_until(lambda: len(scenario.request_times) == 4)
    scenario.advance_until(lambda: scenario.tracked.status == "held")
    scenario.now += 30
    scenario.send_event(UpdatesArrived((SOUTH,)))
    assert len(scenario.request_times) == 5
    scenario.advance_until(lambda: len(scenario.request_times) == 6)
    assert scenario.request_times[5] - scenario.request_times[4] == VOTES_WAIT_S + PAUSES[4]


@pytest.mark.slow
def test_flapping_member_does_not_exhaust_retries(scenario: RetryScenario) -> None:
    """A liar that connects again every minute and never votes costs an intent a few asks, and not all of them."""
    for _ in range(300):
        scenario.now += 60
        scenario.advance_until(lambda: min(scenario.wakeups, default=0.0) > scenario.now)
        scenario.send_event(UpdatesArrived((SOUTH,)))
    assert (
        len(scenario.request_times)
        <= 300 * 60 / VOTE_REQUEST_BACKOFF_S_MAX + len(PAUSES) + RECONNECT_RETRIES_MAX
    )
    assert scenario.tracked.reconnections == {SOUTH: RECONNECT_RETRIES_MAX}
    # Another one is waited for none the less.
    scenario.advance_until(lambda: scenario.tracked.status == "held")
    scenario.down = frozenset({SOUTH})
    scenario.now += 2
    scenario.send_event(UpdatesArrived((BOARD,)))
    (tracked,) = scenario.requester.list_tracked_intents()
    assert tracked.status == "permitted"


def test_deferred_intent_expires_after_seven_days_without_retries() -> None:
    """Nobody is silent, so nobody is asked again; nothing but its age ends it."""
    scenario = RetryScenario()
    scenario.file(scenario.memory_coalition[NORTH].intent("pooled"))
    assert scenario.tracked.status == "deferred"
    scenario.advance_until(lambda: scenario.tracked.status == "expired")
    assert (scenario.settled[-1], scenario.now) == ("expired", START + VOTE_REQUEST_AGE_S_MAX + 1)
    assert scenario.request_times == [0.0]
    # What it waited for is still said.
    assert [need.code for need in scenario.tracked.needs] == ["approval"]


def test_reconnect_after_seven_days_triggers_no_retry(scenario: RetryScenario) -> None:
    scenario.advance_until(lambda: scenario.tracked.status == "held")
    scenario.now = START + VOTE_REQUEST_AGE_S_MAX + 1.0
    scenario.send_event(UpdatesArrived((SOUTH, BOARD)))
    assert (scenario.tracked.status, len(scenario.request_times)) == ("expired", 1)


@pytest.mark.slow
@pytest.mark.parametrize("request_count", [1, 3, 7])
def test_restart_preserves_retry_count_and_backoff(scenario: RetryScenario, request_count: int) -> None:
    scenario.advance_until(lambda: len(scenario.request_times) == request_count)
    scenario.advance_until(lambda: scenario.tracked.status == "held")
    scenario.restart()
    # It asks at once: what the members had said is forgotten.
    assert scenario.request_times[-1] == scenario.now - START
    assert scenario.tracked.request_count == request_count + 1
    assert len(set(scenario.list_request_timestamps())) == request_count + 1
    scenario.advance_until(lambda: scenario.tracked.status == "expired")
    gaps = [
        later - earlier
        for earlier, later in zip(scenario.request_times, scenario.request_times[1:], strict=False)
    ]
    expected = [VOTES_WAIT_S + PAUSES[min(i, len(PAUSES) - 1)] for i in range(len(gaps))]
    assert gaps[request_count:] == expected[request_count:]
    assert len(scenario.request_times) == VOTE_REQUESTS_PER_INTENT_MAX


def test_vote_wait_starts_only_after_slow_startup_finishes(scenario: RetryScenario) -> None:
    """Else the wait is over before anybody was asked, its own node is called silent, and a long pause follows."""
    scenario.advance_until(lambda: len(scenario.request_times) == 7)
    scenario.down = frozenset()
    scenario.resume()
    assert (scenario.get_status(), len(scenario.request_times)) == ("held", 7)
    scenario.now += 2 * VOTES_WAIT_S
    scenario.send_event(TimePassed())
    assert (scenario.get_status(), scenario.request_times[7]) == ("permitted", scenario.now - START)


@pytest.mark.slow
def test_repeated_restarts_do_not_exceed_50_vote_requests(scenario: RetryScenario) -> None:
    for _ in range(2 * VOTE_REQUESTS_PER_INTENT_MAX):
        scenario.advance_until(lambda: scenario.tracked.status != "asking")
        scenario.restart()
    assert scenario.tracked.status == "expired"
    assert len(scenario.request_times) == VOTE_REQUESTS_PER_INTENT_MAX


def test_needed_approval_triggers_new_voting_round() -> None:
    scenario, coalition = build_deferred_scenario()
    assert [need.code for need in scenario.tracked.needs] == ["approval"]
    scenario.now += 3600
    scenario.send_event(UpdatesArrived())
    assert len(scenario.request_times) == 1
    coalition.distribute_records(
        coalition[SOUTH].approve("operator/dpo", scenario.intent), recipients=(NORTH,)
    )
    scenario.send_event(UpdatesArrived())
    assert (scenario.tracked.status, len(scenario.request_times)) == ("permitted", 2)


def test_joint_outputs_all_wait_when_one_needs_approval() -> None:
    scenario = RetryScenario()
    coalition = scenario.memory_coalition
    announce_officer(coalition)
    scenario.intent = coalition[NORTH].intent("plain/a", "pooled")
    scenario.send_event(IntentFiled(scenario.intent, together=True))
    assert (scenario.get_status(), [need.code for need in scenario.tracked.needs]) == (
        "deferred",
        ["approval"],
    )
    scenario.now += 3600
    coalition.distribute_records(
        coalition[SOUTH].approve("operator/dpo", scenario.intent), recipients=(NORTH,)
    )
    scenario.send_event(UpdatesArrived())
    assert scenario.get_status() == "permitted"
    assert scenario.tracked.permit is not None
    assert [claim.index for claim in scenario.tracked.permit.body.claims] == [0, 1]


def test_joint_outputs_do_not_wait_when_one_is_refused() -> None:
    scenario = RetryScenario()
    announce_officer(scenario.memory_coalition)
    scenario.intent = scenario.memory_coalition[NORTH].intent("forbidden/x", "plain/a", "pooled")
    scenario.send_event(IntentFiled(scenario.intent, together=True))
    assert scenario.get_status() == "permitted"
    assert scenario.tracked.permit is not None
    assert [claim.index for claim in scenario.tracked.permit.body.claims] == [1]


def test_approval_during_vote_wait_is_used_in_next_round() -> None:
    """Nobody tells of it twice, and only the board is silent, on which nothing depends."""
    scenario, coalition = build_deferred_scenario(BOARD)
    assert scenario.tracked.status == "asking"
    scenario.now += 1
    coalition.distribute_records(
        coalition[SOUTH].approve("operator/dpo", scenario.intent), recipients=(NORTH,)
    )
    scenario.send_event(UpdatesArrived())
    scenario.advance_until(lambda: len(scenario.request_times) == 2)
    assert scenario.request_times == [0.0, VOTES_WAIT_S]
    scenario.advance_until(lambda: scenario.tracked.status != "asking")
    assert scenario.get_status() == "permitted"


def test_declined_approval_triggers_no_retry_and_is_not_evidence() -> None:
    scenario, coalition = build_deferred_scenario()
    before = (scenario.tracked.causes, scenario.tracked.needs)
    holder, _ = coalition[SOUTH].credentials["operator/dpo"]
    intent_digest = scenario.intent.header.body.digest
    body = Observation(salt=NO_SALT, claim=DECLINED, shown=intent_digest, parameters={"reason": "too early"})
    approval = holder.create_record(
        "observation", body, START, subject=(scenario.intent.id,), outcome="observed"
    )
    coalition.distribute_records(approval)
    assert coalition[NORTH].record_set.get(approval.id) is not None
    scenario.now += 3600
    scenario.send_event(UpdatesArrived())
    assert len(scenario.request_times) == 1
    scenario.send_event(RevoteRequested(scenario.intent.id))
    vote_request = scenario.tracked.ask
    assert vote_request is not None
    assert (len(scenario.request_times), approval.id in vote_request.body.relied) == (2, False)
    assert (scenario.tracked.causes, scenario.tracked.needs) == before


def test_adverse_report_leads_to_refusal_even_if_voters_receive_it_late() -> None:
    scenario, coalition = build_deferred_scenario()
    scenario.now += 3600
    failed = coalition[NORTH].observe(scenario.intent.id, "failed")
    coalition.distribute_records(failed, recipients=(NORTH,))
    scenario.send_event(UpdatesArrived())
    assert (scenario.tracked.status, len(scenario.request_times)) == ("deferred", 2)
    coalition.distribute_records(failed)
    scenario.now += VOTE_REQUEST_BACKOFF_S_MIN
    scenario.send_event(TimePassed())
    assert (scenario.tracked.status, len(scenario.request_times)) == ("refused", 3)

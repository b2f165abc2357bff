"""Tests that a long-running node's memory and CPU use depend only on active intents, and old intents still work."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable

import pytest
import trio
import trio.testing

from comity.attestation.state_machines import requester
from comity.attestation.state_machines.requester import UpdatesArrived, VoteArrived, VoterAbstained
from comity.attestation.state_machines.tracked_intent import TrackedIntent
from comity.attestation.state_machines.voter import SendVote, VoteRequestArrived
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepRequest, StepResponse
from comity.node.core.core import EVICT_AFTER_S, CoalitionCore
from comity.node.intents.deciding import decisions
from comity.node.intents.deciding import intent_submission as steps
from comity.node.store.rows import QUERY_ROWS_MAX, IntentRow
from comity.node.views import intents_and_decisions
from comity.protocol.limits import LEASE_S
from comity.protocol.serialization.identifiers import sha256
from core_steps import build_step_defaults, build_step_request, record_first_output, submit_and_wait
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, MemoryCoalition, MemoryOrganization
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes
from voting_simulation import Simulation, vote_always_refuse

pytestmark = pytest.mark.slow

CACHED_INTENTS = 4


@pytest.fixture(autouse=True)
def small_intent_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requester, "CACHED_FINISHED_INTENTS_MAX", CACHED_INTENTS)


async def decide_steps(node: VirtualTimeNode, coalition: MemoryCoalition, count: int, first: int = 0) -> None:
    for number in range(first, first + count):
        response = await submit_and_wait(
            node, coalition, build_step_request(f"plain/x{number}", run=f"other-{number}")
        )
        assert response.outcome == "execute"


def list_intents_in_memory() -> list[TrackedIntent]:
    gc.collect()
    return [candidate for candidate in gc.get_objects() if isinstance(candidate, TrackedIntent)]


def count_calls(function: Callable[[], object]) -> int:
    """How many functions a call enters: its cost, on any machine."""
    count = 0

    def record_call(frame: object, event: str, arg: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    sys.setprofile(record_call)
    try:
        function()
    finally:
        sys.setprofile(None)
    return count


def process_updates(core: CoalitionCore) -> None:
    core.dispatch_requester_event(UpdatesArrived())
    core.process_timers()


async def test_memory_and_cpu_cost_depend_only_on_active_intents(
    autojump_clock: trio.testing.MockClock,
) -> None:
    # Those of tests before this one, which are held so that their number stays.
    others = list_intents_in_memory()
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        waiting = await submit_and_wait(north, coalition, build_step_request("pooled"))
        assert waiting.outcome == "defer"
        await decide_steps(north, coalition, 2 * CACHED_INTENTS)
        before = len(list_intents_in_memory())
        cost = count_calls(lambda: process_updates(north.core))
        await decide_steps(north, coalition, 5 * CACHED_INTENTS, first=2 * CACHED_INTENTS)
        assert len(list_intents_in_memory()) == before == len(others) + CACHED_INTENTS + 1
        assert count_calls(lambda: process_updates(north.core)) == cost
        assert not north.service._intent_events, "nobody waits"
        assert north.core.count_intents_by_status() == {"deferred": 1, "permitted": 7 * CACHED_INTENTS}
        await decide_steps(north, coalition, 1, first=7 * CACHED_INTENTS)
        assert north.core.count_intents_by_status() == {"deferred": 1, "permitted": 7 * CACHED_INTENTS + 1}
        baseline_calls = count_calls(north.create_restarted_node().core.resume_intents)
        await decide_steps(north, coalition, 5 * CACHED_INTENTS, first=8 * CACHED_INTENTS)
        assert count_calls(north.create_restarted_node().core.resume_intents) == baseline_calls


async def test_records_of_finished_decision_are_evicted_from_memory(
    autojump_clock: trio.testing.MockClock,
) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        record_sets = [node.core.record_set for node in nodes.values()]
        for number in range(2):
            await record_first_output(
                north,
                await submit_and_wait(
                    north, coalition, build_step_request(f"plain/x{number}", run=f"run-{number}")
                ),
                b"x",
            )
            assert all(record_set._execution and record_set._ids_by_subject for record_set in record_sets)
            await advance_time_until(
                lambda: (
                    not any(record_set._execution or record_set._ids_by_subject for record_set in record_sets)
                ),
                3 * EVICT_AFTER_S,
            )
        assert all(len(node.core.voter._votes) == 1 for node in nodes.values())
        assert not any(record_set._slots for record_set in record_sets)
        assert not north.service._wake_times


async def test_intent_response_is_unchanged_after_eviction_or_restart(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever became of it, and whether it is no more in memory or of a process before this one."""
    monkeypatch.setattr(requester, "VOTE_REQUESTS_PER_INTENT_MAX", 2)
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes, trio.open_nursery() as nursery:
        north = nodes[NORTH]
        core = north.core
        await nodes[SOUTH].stop()
        outvoted = await submit_without_waiting(north, coalition, build_step_request("plain/a", run="run-1"))
        core.dispatch_requester_event(create_refusal_vote(coalition[SOUTH], core, outvoted))
        await advance_time_until(lambda: get_status(core, outvoted) == "permitted")
        refused = await submit_and_wait(north, coalition, build_step_request("forbidden/a", run="run-2"))
        withdrawn = await submit_and_wait(north, coalition, build_step_request("pooled", run="run-3"))
        await north.service.call(lambda: steps.withdraw_intent(core, bytes.fromhex(withdrawn.intent)))
        await nodes[BOARD].stop()
        expired = await submit_without_waiting(north, coalition, build_step_request("pooled", run="run-4"))
        await advance_time_until(lambda: get_tracked_intent(core, expired).request_count == 2)
        core.dispatch_requester_event(
            VoterAbstained(BOARD, get_tracked_intent(core, expired).require_last_vote_request().id, "clock")
        )
        await advance_time_until(lambda: get_status(core, expired) == "expired")
        for name in (SOUTH, BOARD):
            restarted_node = nodes[name] = nodes[name].create_restarted_node()
            restarted_node.transport.set_peers(
                [peer_node.peer for peer_node in nodes.values() if peer_node.name != name]
            )
            await nursery.start(restarted_node.run)
        await advance_time_until(
            lambda: all(node.core.voter.is_ready_to_vote(node.core.clock.now()) for node in nodes.values())
        )
        ids = [bytes.fromhex(step.intent) for step in (outvoted, refused, withdrawn, expired)]
        before = [
            (decisions.resolve_step_decision(core, i), intents_and_decisions.build_intent_details(core, i))
            for i in ids
        ]
        assert [decision.outcome for decision, _ in before] == ["execute", "refuse", "refuse", "refuse"]
        assert before[0][0].votes[SOUTH] == "refuse"
        assert before[3][0].votes == {INSTITUTE: "defer", NORTH: "defer", SOUTH: "silent", BOARD: "clock"}
        assert [need.code for need in get_tracked_intent(core, expired).needs] == ["approval"]
        await decide_steps(north, coalition, CACHED_INTENTS + 1)
        assert all(core.requester.peek(i) is None for i in ids)
        later = north.create_restarted_node().core
        later.resume_intents()
        for node in (core, later):
            assert [
                (
                    decisions.resolve_step_decision(node, i),
                    intents_and_decisions.build_intent_details(node, i),
                )
                for i in ids
            ] == before
        nursery.cancel_scope.cancel()


async def test_work_can_start_under_permit_evicted_from_memory(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """It is found by its step, begun, and asked for again after its permit ran out, however many came after it."""
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        old, lapsed = [
            await submit_and_wait(north, coalition, build_step_request(f"plain/{name}", run=name))
            for name in "ab"
        ]
        await decide_steps(north, coalition, CACHED_INTENTS + 1)
        assert (
            await submit_and_wait(north, coalition, build_step_request("plain/a", run="a"))
        ).intent == old.intent
        await decide_steps(north, coalition, CACHED_INTENTS + 1, first=CACHED_INTENTS + 1)
        await record_first_output(north, old, b"x")
        await decide_steps(north, coalition, CACHED_INTENTS + 1, first=2 * CACHED_INTENTS + 2)
        with pytest.raises(RequestRefusedError, match="already used to write this output"):
            await record_first_output(north, old, b"x")
        autojump_clock.jump(LEASE_S)
        await decide_steps(north, coalition, CACHED_INTENTS + 1, first=3 * CACHED_INTENTS + 3)
        second_response = await submit_and_wait(north, coalition, build_step_request("plain/b", run="b"))
        assert (second_response.intent, second_response.outcome) == (lapsed.intent, "execute")
        assert second_response.permit != lapsed.permit
        await record_first_output(north, second_response, b"x")
        await decide_steps(north, coalition, CACHED_INTENTS + 1, first=4 * CACHED_INTENTS + 4)
        assert (
            decisions.resolve_step_decision(north.core, bytes.fromhex(second_response.intent)).permit
            == second_response.permit
        )


async def test_deferred_intent_resumes_after_restart_despite_many_newer_decisions(
    autojump_clock: trio.testing.MockClock,
) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        waiting = await submit_and_wait(north, coalition, build_step_request("pooled"))
        now = north.core.clock.now()
        with north.store.open_batch():
            for number in range(QUERY_ROWS_MAX + 100):
                since = sha256(str(number).encode())
                north.store.save_intent(IntentRow(since, "run", "step", since, "permitted", b"", now + 1))
        restarted_core = north.create_restarted_node().core
        assert restarted_core.resume_intents() == 1
        assert restarted_core.waiting_at_startup == {bytes.fromhex(waiting.intent)}
        assert [tracked.intent.id.hex() for tracked in restarted_core.requester.list_active_intents()] == [
            waiting.intent
        ]


async def submit_without_waiting(
    node: VirtualTimeNode, coalition: MemoryCoalition, request: StepRequest
) -> StepResponse:
    """Ask, and wait for no vote."""
    return await node.service.call(
        lambda: decisions.submit_step(node.core, request, build_step_defaults(coalition, node.name))
    )


def get_tracked_intent(core: CoalitionCore, response: StepResponse) -> TrackedIntent:
    tracked = core.requester.get_tracked_intent(bytes.fromhex(response.intent))
    assert tracked is not None
    return tracked


def get_status(core: CoalitionCore, response: StepResponse) -> str:
    return get_tracked_intent(core, response).status


def create_refusal_vote(
    member: MemoryOrganization, core: CoalitionCore, response: StepResponse
) -> VoteArrived:
    """A vote against what everybody else permits."""
    tracked = get_tracked_intent(core, response)
    vote_request = tracked.require_last_vote_request()
    effects = member.voter.handle(core.clock.now(), VoteRequestArrived(vote_request.record, tracked.attached))
    (vote,) = (effect.vote for effect in effects if isinstance(effect, SendVote))
    return VoteArrived(
        vote_request.id, vote_always_refuse(Simulation(MemoryCoalition(), seed=1), member, vote)[0]
    )

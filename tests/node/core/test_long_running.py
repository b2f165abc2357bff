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

KEPT = 4


@pytest.fixture(autouse=True)
def few_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requester, "CACHED_FINISHED_INTENTS_MAX", KEPT)


async def decide(node: VirtualTimeNode, world: MemoryCoalition, count: int, first: int = 0) -> None:
    for number in range(first, first + count):
        answer = await submit_and_wait(
            node, world, build_step_request(f"plain/x{number}", run=f"other-{number}")
        )
        assert answer.outcome == "execute"


def intents_in_memory() -> list[TrackedIntent]:
    gc.collect()
    return [each for each in gc.get_objects() if isinstance(each, TrackedIntent)]


def calls(function: Callable[[], object]) -> int:
    """How many functions a call enters: its cost, on any machine."""
    count = 0

    def note(frame: object, event: str, arg: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    sys.setprofile(note)
    try:
        function()
    finally:
        sys.setprofile(None)
    return count


def news(core: CoalitionCore) -> None:
    core.dispatch_requester_event(UpdatesArrived())
    core.process_timers()


async def test_memory_and_cpu_cost_depend_only_on_active_intents(
    autojump_clock: trio.testing.MockClock,
) -> None:
    # Those of tests before this one, which are held so that their number stays.
    others = intents_in_memory()
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        waiting = await submit_and_wait(north, world, build_step_request("pooled"))
        assert waiting.outcome == "defer"
        await decide(north, world, 2 * KEPT)
        before = len(intents_in_memory())
        cost = calls(lambda: news(north.core))
        await decide(north, world, 5 * KEPT, first=2 * KEPT)
        assert len(intents_in_memory()) == before == len(others) + KEPT + 1
        assert calls(lambda: news(north.core)) == cost
        assert not north.service._intent_events, "nobody waits"
        assert north.core.count_intents_by_status() == {"deferred": 1, "permitted": 7 * KEPT}
        await decide(north, world, 1, first=7 * KEPT)
        assert north.core.count_intents_by_status() == {"deferred": 1, "permitted": 7 * KEPT + 1}
        few = calls(north.create_restarted_node().core.resume_intents)
        await decide(north, world, 5 * KEPT, first=8 * KEPT)
        assert calls(north.create_restarted_node().core.resume_intents) == few


async def test_records_of_finished_decision_are_evicted_from_memory(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        holdings = [node.core.record_set for node in nodes.values()]
        for number in range(2):
            await record_first_output(
                north,
                await submit_and_wait(
                    north, world, build_step_request(f"plain/x{number}", run=f"run-{number}")
                ),
                b"x",
            )
            assert all(held._execution and held._ids_by_subject for held in holdings)
            await advance_time_until(
                lambda: not any(held._execution or held._ids_by_subject for held in holdings),
                3 * EVICT_AFTER_S,
            )
        assert all(len(node.core.voter._votes) == 1 for node in nodes.values())
        assert not any(held._slots for held in holdings)
        assert not north.service._wake_times


async def test_intent_response_is_unchanged_after_eviction_or_restart(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whatever became of it, and whether it is no more in memory or of a process before this one."""
    monkeypatch.setattr(requester, "VOTE_REQUESTS_PER_INTENT_MAX", 2)
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes, trio.open_nursery() as nursery:
        north = nodes[NORTH]
        core = north.core
        await nodes[SOUTH].stop()
        outvoted = await file(north, world, build_step_request("plain/a", run="run-1"))
        core.dispatch_requester_event(no_of(world[SOUTH], core, outvoted))
        await advance_time_until(lambda: standing(core, outvoted) == "permitted")
        refused = await submit_and_wait(north, world, build_step_request("forbidden/a", run="run-2"))
        withdrawn = await submit_and_wait(north, world, build_step_request("pooled", run="run-3"))
        await north.service.call(lambda: steps.withdraw_intent(core, bytes.fromhex(withdrawn.intent)))
        await nodes[BOARD].stop()
        expired = await file(north, world, build_step_request("pooled", run="run-4"))
        await advance_time_until(lambda: asked(core, expired).request_count == 2)
        core.dispatch_requester_event(
            VoterAbstained(BOARD, asked(core, expired).require_last_vote_request().id, "clock")
        )
        await advance_time_until(lambda: standing(core, expired) == "expired")
        for name in (SOUTH, BOARD):
            back = nodes[name] = nodes[name].create_restarted_node()
            back.transport.set_peers([each.peer for each in nodes.values() if each.name != name])
            await nursery.start(back.run)
        await advance_time_until(
            lambda: all(node.core.voter.is_ready_to_vote(node.core.clock.now()) for node in nodes.values())
        )
        ids = [bytes.fromhex(each.intent) for each in (outvoted, refused, withdrawn, expired)]
        before = [
            (decisions.resolve_step_decision(core, i), intents_and_decisions.build_intent_details(core, i))
            for i in ids
        ]
        assert [said.outcome for said, _ in before] == ["execute", "refuse", "refuse", "refuse"]
        assert before[0][0].votes[SOUTH] == "refuse"
        assert before[3][0].votes == {INSTITUTE: "defer", NORTH: "defer", SOUTH: "silent", BOARD: "clock"}
        assert [need.code for need in asked(core, expired).needs] == ["approval"]
        await decide(north, world, KEPT + 1)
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
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        old, lapsed = [
            await submit_and_wait(north, world, build_step_request(f"plain/{name}", run=name))
            for name in "ab"
        ]
        await decide(north, world, KEPT + 1)
        assert (
            await submit_and_wait(north, world, build_step_request("plain/a", run="a"))
        ).intent == old.intent
        await decide(north, world, KEPT + 1, first=KEPT + 1)
        await record_first_output(north, old, b"x")
        await decide(north, world, KEPT + 1, first=2 * KEPT + 2)
        with pytest.raises(RequestRefusedError, match="already used to write this output"):
            await record_first_output(north, old, b"x")
        autojump_clock.jump(LEASE_S)
        await decide(north, world, KEPT + 1, first=3 * KEPT + 3)
        again = await submit_and_wait(north, world, build_step_request("plain/b", run="b"))
        assert (again.intent, again.outcome) == (lapsed.intent, "execute")
        assert again.permit != lapsed.permit
        await record_first_output(north, again, b"x")
        await decide(north, world, KEPT + 1, first=4 * KEPT + 4)
        assert decisions.resolve_step_decision(north.core, bytes.fromhex(again.intent)).permit == again.permit


async def test_deferred_intent_resumes_after_restart_despite_many_newer_decisions(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        waiting = await submit_and_wait(north, world, build_step_request("pooled"))
        now = north.core.clock.now()
        with north.store.open_batch():
            for number in range(QUERY_ROWS_MAX + 100):
                since = sha256(str(number).encode())
                north.store.save_intent(IntentRow(since, "run", "step", since, "permitted", b"", now + 1))
        back = north.create_restarted_node().core
        assert back.resume_intents() == 1
        assert back.waiting_at_startup == {bytes.fromhex(waiting.intent)}
        assert [each.intent.id.hex() for each in back.requester.list_active_intents()] == [waiting.intent]


async def file(node: VirtualTimeNode, world: MemoryCoalition, form: StepRequest) -> StepResponse:
    """Ask, and wait for no vote."""
    return await node.service.call(
        lambda: decisions.submit_step(node.core, form, build_step_defaults(world, node.name))
    )


def asked(core: CoalitionCore, answer: StepResponse) -> TrackedIntent:
    tracked = core.requester.get_tracked_intent(bytes.fromhex(answer.intent))
    assert tracked is not None
    return tracked


def standing(core: CoalitionCore, answer: StepResponse) -> str:
    return asked(core, answer).status


def no_of(member: MemoryOrganization, core: CoalitionCore, answer: StepResponse) -> VoteArrived:
    """A vote against what everybody else permits."""
    tracked = asked(core, answer)
    ask = tracked.require_last_vote_request()
    said = member.voter.handle(core.clock.now(), VoteRequestArrived(ask.record, tracked.attached))
    (vote,) = (effect.vote for effect in said if isinstance(effect, SendVote))
    return VoteArrived(ask.id, vote_always_refuse(Simulation(MemoryCoalition(), seed=1), member, vote)[0])

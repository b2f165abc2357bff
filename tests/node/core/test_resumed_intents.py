"""Tests that a node resumes its own intents after a restart, relying only on records that it wrote itself."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines import requester
from comity.node.client.step_schemas import OutputSpec
from comity.node.intents.deciding import decisions
from comity.node.store.rows import QUERY_ROWS_MAX
from comity.node.views import intents_and_decisions
from comity.node.views.waiting_list import list_waiting
from comity.protocol.bodies.execution import Observation, Permit, ScopeEpoch, VoteRequest
from core_steps import build_step_defaults, build_step_request
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes

pytestmark = pytest.mark.slow_file


@pytest.fixture
def coalition():
    return MemoryCoalition()


@pytest.fixture
async def nodes(coalition):
    async with run_virtual_nodes(coalition) as nodes:
        await advance_time_until(lambda: is_connected(nodes))
        yield nodes


async def submit(
    node: VirtualTimeNode,
    coalition: MemoryCoalition,
    output: str = "plain/a",
    *more: str,
    together: bool = False,
) -> bytes:
    request = build_step_request(
        output, outputs=[OutputSpec(name) for name in (output, *more)], together=together
    )
    response = await node.service.call(
        lambda: decisions.submit_step(node.core, request, build_step_defaults(coalition, NORTH))
    )
    return bytes.fromhex(response.intent)


def get_status(node: VirtualTimeNode, intent: bytes) -> str:
    tracked = node.core.requester.get_tracked_intent(intent)
    return tracked.status if tracked is not None else ""


async def restart_node(
    node: VirtualTimeNode, nodes: dict[str, VirtualTimeNode], nursery: trio.Nursery
) -> VirtualTimeNode:
    """The node in a new process over its store, connected with whoever runs."""
    await node.stop()
    restarted_node = node.create_restarted_node()
    restarted_node.core.resume_intents()
    restarted_node.transport.set_peers([other.peer for other in nodes.values() if other.name != node.name])
    await nursery.start(restarted_node.run)
    nodes[node.name] = restarted_node
    return restarted_node


async def test_all_or_nothing_intent_stays_deferred_after_restart(autojump_clock, coalition, nodes, nursery):
    intent = await submit(nodes[NORTH], coalition, "plain/a", "pooled", together=True)
    await advance_time_until(lambda: get_status(nodes[NORTH], intent) == "deferred")
    north = await restart_node(nodes[NORTH], nodes, nursery)
    tracked = north.core.requester.get_tracked_intent(intent)
    assert tracked is not None
    before = tracked.request_count
    await advance_time_until(lambda: tracked.request_count > before and tracked.status != "asking")
    assert tracked.status == "deferred"


def is_connected(nodes: dict[str, VirtualTimeNode]) -> bool:
    return all(len(node.service.get_connected_members()) == len(nodes) - 1 for node in nodes.values())


async def test_held_intent_resumes_with_same_id_after_restart(autojump_clock, coalition, nodes, nursery):
    for name in (SOUTH, BOARD):
        await nodes[name].stop()
    intent = await submit(nodes[NORTH], coalition)
    await advance_time_until(lambda: get_status(nodes[NORTH], intent) == "held")
    (row,) = list_waiting(nodes[NORTH].core)
    assert row["goes_on_by_itself"]
    assert {name for name, vote in row["votes"].items() if vote == "silent"} == {SOUTH, BOARD}
    tracked = nodes[NORTH].core.requester.get_tracked_intent(intent)
    assert tracked is not None
    await advance_time_until(lambda: tracked.request_count == 3 and tracked.status == "held")
    asks = tracked.request_count
    north = await restart_node(nodes[NORTH], nodes, nursery)
    await advance_time_until(lambda: get_status(north, intent) == "held")
    await advance_time_until(
        lambda: north.core.requester.get_tracked_intent(intent).request_count == asks + 1
    )
    assert [row["intent"] for row in list_waiting(north.core)] == [intent.hex()]
    restarted_node = await restart_node(nodes[SOUTH], nodes, nursery)
    await advance_time_until(
        lambda: restarted_node.core.voter.is_ready_to_vote(restarted_node.core.clock.now())
    )
    await advance_time_until(lambda: get_status(north, intent) == "permitted")


async def test_observation_flood_does_not_prevent_resuming_intent(autojump_clock, coalition, nodes, nursery):
    """After a restart it goes on with the evidence that it had, whatever a partner's agent publishes about it."""
    for name in (SOUTH, BOARD):
        await nodes[name].stop()
    north = nodes[NORTH]
    intent = await submit(north, coalition)
    await advance_time_until(lambda: get_status(north, intent) == "held")
    tracked = north.core.requester.get_tracked_intent(intent)
    assert tracked is not None
    await advance_time_until(lambda: tracked.request_count == 3 and tracked.status == "held")
    filler_observations = (
        Observation(salt=NO_SALT, claim=f"noise_{number}") for number in range(3 * QUERY_ROWS_MAX)
    )
    author = coalition[INSTITUTE].node
    now = north.core.clock.now()
    north.core.store.put(
        [
            author.create_record("observation", observation, now, subject=(intent,), outcome="observed")
            for observation in filler_observations
        ]
    )
    north = await restart_node(north, nodes, nursery)
    tracked_intent = north.core.requester.get_tracked_intent(intent)
    assert tracked_intent is not None
    assert tracked_intent.request_count >= 3
    for name in (SOUTH, BOARD):
        await restart_node(nodes[name], nodes, nursery)
    await advance_time_until(lambda: get_status(north, intent) == "permitted")


async def test_waiting_intents_are_listed_oldest_first(autojump_clock, coalition, nodes):
    for name in (SOUTH, BOARD):
        await nodes[name].stop()
    intent_ids: list[bytes] = []
    for output in ("plain/a", "plain/b", "plain/c"):
        intent_ids.append(await submit(nodes[NORTH], coalition, output))
        await advance_time_until(lambda: get_status(nodes[NORTH], intent_ids[-1]) == "held")
    rows = list_waiting(nodes[NORTH].core)
    assert len({row["at"] for row in rows}) == len(rows)
    assert [row["intent"] for row in rows] == [intent_id.hex() for intent_id in intent_ids]


@pytest.mark.quick
async def test_expired_intent_is_still_reported_as_expired_after_restart(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requester, "VOTE_REQUESTS_PER_INTENT_MAX", 2)
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes, trio.open_nursery() as nursery:
        await advance_time_until(lambda: is_connected(nodes))
        for name in (SOUTH, BOARD):
            await nodes[name].stop()
        intent = await submit(nodes[NORTH], coalition)
        await advance_time_until(lambda: get_status(nodes[NORTH], intent) == "expired")
        for _ in range(2):
            node = nodes[NORTH]
            details = intents_and_decisions.build_intent_details(node.core, intent)
            assert (details["standing"], details["outcome"]) == ("expired", "refuse")
            assert details["causes"][0]["code"] == "intent_expired"
            assert details["asks"] == 2
            assert list_waiting(node.core) == []
            await restart_node(node, nodes, nursery)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("forged_kind", ["ask", "permit"])
async def test_forged_vote_request_or_permit_does_not_affect_resumed_intent(
    autojump_clock, forged_kind, coalition, nodes, nursery
):
    """A member writes an ask, or a permit, of a far t for another's intent. After a restart that holds up nothing."""
    stopped_members = (SOUTH, BOARD) if forged_kind == "ask" else ()
    for name in stopped_members:
        await nodes[name].stop()
    intent = await submit(nodes[NORTH], coalition)
    await advance_time_until(
        lambda: get_status(nodes[NORTH], intent) == ("held" if stopped_members else "permitted")
    )
    north = nodes[NORTH]
    tracked = north.core.requester.get_tracked_intent(intent)
    assert tracked is not None
    assert tracked.ask is not None
    forger = coalition[INSTITUTE].node
    future_time = north.core.clock.now() + 10_000_000
    vote_request = VoteRequest(
        NO_SALT, intent, future_time, (ScopeEpoch(coalition.genesis.id, coalition.genesis.id),), ()
    )
    request_record = forger.create_record("ask", vote_request, future_time, subject=(intent,))
    records = [request_record]
    if tracked.permit is not None:
        body: Permit = tracked.permit.body
        forged_permit = Permit(
            salt=NO_SALT,
            intent=intent,
            ask=request_record.id,
            t=future_time,
            scope=body.scope,
            epoch=body.epoch,
            claims=body.claims,
            votes=body.votes,
            expires=future_time + 600,
        )
        records.append(forger.create_record("permit", forged_permit, future_time, subject=(intent,)))
    await north.service.call(lambda: north.core.admit_records(records))
    north = await restart_node(north, nodes, nursery)
    if tracked.permit is not None:
        tracked_intent = north.core.requester.get_tracked_intent(intent)
        assert tracked_intent is not None
        assert tracked_intent.permit is not None
        assert tracked_intent.permit.id == tracked.permit.id
    for name in stopped_members:
        await restart_node(nodes[name], nodes, nursery)
    await advance_time_until(lambda: get_status(north, intent) == "permitted")

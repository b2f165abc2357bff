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
def world():
    return MemoryCoalition()


@pytest.fixture
async def nodes(world):
    async with run_virtual_nodes(world) as nodes:
        await advance_time_until(lambda: connected(nodes))
        yield nodes


async def submit(
    node: VirtualTimeNode, world: MemoryCoalition, output: str = "plain/a", *more: str, together: bool = False
) -> bytes:
    form = build_step_request(
        output, outputs=[OutputSpec(name) for name in (output, *more)], together=together
    )
    answer = await node.service.call(
        lambda: decisions.submit_step(node.core, form, build_step_defaults(world, NORTH))
    )
    return bytes.fromhex(answer.intent)


def standing(node: VirtualTimeNode, intent: bytes) -> str:
    tracked = node.core.requester.get_tracked_intent(intent)
    return tracked.status if tracked is not None else ""


async def again(
    node: VirtualTimeNode, nodes: dict[str, VirtualTimeNode], nursery: trio.Nursery
) -> VirtualTimeNode:
    """The node in a new process over its store, connected with whoever runs."""
    await node.stop()
    back = node.create_restarted_node()
    back.core.resume_intents()
    back.transport.set_peers([other.peer for other in nodes.values() if other.name != node.name])
    await nursery.start(back.run)
    nodes[node.name] = back
    return back


async def test_all_or_nothing_intent_stays_deferred_after_restart(autojump_clock, world, nodes, nursery):
    intent = await submit(nodes[NORTH], world, "plain/a", "pooled", together=True)
    await advance_time_until(lambda: standing(nodes[NORTH], intent) == "deferred")
    north = await again(nodes[NORTH], nodes, nursery)
    tracked = north.core.requester.get_tracked_intent(intent)
    assert tracked is not None
    before = tracked.request_count
    await advance_time_until(lambda: tracked.request_count > before and tracked.status != "asking")
    assert tracked.status == "deferred"


def connected(nodes: dict[str, VirtualTimeNode]) -> bool:
    return all(len(node.service.get_connected_members()) == len(nodes) - 1 for node in nodes.values())


async def test_held_intent_resumes_with_same_id_after_restart(autojump_clock, world, nodes, nursery):
    for name in (SOUTH, BOARD):
        await nodes[name].stop()
    intent = await submit(nodes[NORTH], world)
    await advance_time_until(lambda: standing(nodes[NORTH], intent) == "held")
    (row,) = list_waiting(nodes[NORTH].core)
    assert row["goes_on_by_itself"]
    assert {name for name, vote in row["votes"].items() if vote == "silent"} == {SOUTH, BOARD}
    tracked = nodes[NORTH].core.requester.get_tracked_intent(intent)
    assert tracked is not None
    await advance_time_until(lambda: tracked.request_count == 3 and tracked.status == "held")
    asks = tracked.request_count
    north = await again(nodes[NORTH], nodes, nursery)
    await advance_time_until(lambda: standing(north, intent) == "held")
    await advance_time_until(
        lambda: north.core.requester.get_tracked_intent(intent).request_count == asks + 1
    )
    assert [each["intent"] for each in list_waiting(north.core)] == [intent.hex()]
    back = await again(nodes[SOUTH], nodes, nursery)
    await advance_time_until(lambda: back.core.voter.is_ready_to_vote(back.core.clock.now()))
    await advance_time_until(lambda: standing(north, intent) == "permitted")


async def test_observation_flood_does_not_prevent_resuming_intent(autojump_clock, world, nodes, nursery):
    """After a restart it goes on with the evidence that it had, whatever a partner's agent publishes about it."""
    for name in (SOUTH, BOARD):
        await nodes[name].stop()
    north = nodes[NORTH]
    intent = await submit(north, world)
    await advance_time_until(lambda: standing(north, intent) == "held")
    tracked = north.core.requester.get_tracked_intent(intent)
    assert tracked is not None
    await advance_time_until(lambda: tracked.request_count == 3 and tracked.status == "held")
    noise = (Observation(salt=NO_SALT, claim=f"noise_{number}") for number in range(3 * QUERY_ROWS_MAX))
    author = world[INSTITUTE].node
    at = north.core.clock.now()
    north.core.store.put(
        [
            author.create_record("observation", each, at, subject=(intent,), outcome="observed")
            for each in noise
        ]
    )
    north = await again(north, nodes, nursery)
    taken = north.core.requester.get_tracked_intent(intent)
    assert taken is not None
    assert taken.request_count >= 3
    for name in (SOUTH, BOARD):
        await again(nodes[name], nodes, nursery)
    await advance_time_until(lambda: standing(north, intent) == "permitted")


async def test_waiting_intents_are_listed_oldest_first(autojump_clock, world, nodes):
    for name in (SOUTH, BOARD):
        await nodes[name].stop()
    asked: list[bytes] = []
    for output in ("plain/a", "plain/b", "plain/c"):
        asked.append(await submit(nodes[NORTH], world, output))
        await advance_time_until(lambda: standing(nodes[NORTH], asked[-1]) == "held")
    rows = list_waiting(nodes[NORTH].core)
    assert len({row["at"] for row in rows}) == len(rows)
    assert [row["intent"] for row in rows] == [each.hex() for each in asked]


@pytest.mark.quick
async def test_expired_intent_is_still_reported_as_expired_after_restart(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requester, "VOTE_REQUESTS_PER_INTENT_MAX", 2)
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes, trio.open_nursery() as nursery:
        await advance_time_until(lambda: connected(nodes))
        for name in (SOUTH, BOARD):
            await nodes[name].stop()
        intent = await submit(nodes[NORTH], world)
        await advance_time_until(lambda: standing(nodes[NORTH], intent) == "expired")
        for _ in range(2):
            node = nodes[NORTH]
            shown = intents_and_decisions.build_intent_details(node.core, intent)
            assert (shown["standing"], shown["outcome"]) == ("expired", "refuse")
            assert shown["causes"][0]["code"] == "intent_expired"
            assert shown["asks"] == 2
            assert list_waiting(node.core) == []
            await again(node, nodes, nursery)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("lie", ["ask", "permit"])
async def test_forged_vote_request_or_permit_does_not_affect_resumed_intent(
    autojump_clock, lie, world, nodes, nursery
):
    """A member writes an ask, or a permit, of a far t for another's intent. After a restart that holds up nothing."""
    down = (SOUTH, BOARD) if lie == "ask" else ()
    for name in down:
        await nodes[name].stop()
    intent = await submit(nodes[NORTH], world)
    await advance_time_until(lambda: standing(nodes[NORTH], intent) == ("held" if down else "permitted"))
    north = nodes[NORTH]
    tracked = north.core.requester.get_tracked_intent(intent)
    assert tracked is not None
    assert tracked.ask is not None
    liar = world[INSTITUTE].node
    far = north.core.clock.now() + 10_000_000
    ask = VoteRequest(NO_SALT, intent, far, (ScopeEpoch(world.genesis.id, world.genesis.id),), ())
    said = liar.create_record("ask", ask, far, subject=(intent,))
    records = [said]
    if tracked.permit is not None:
        body: Permit = tracked.permit.body
        forged = Permit(
            salt=NO_SALT,
            intent=intent,
            ask=said.id,
            t=far,
            scope=body.scope,
            epoch=body.epoch,
            claims=body.claims,
            votes=body.votes,
            expires=far + 600,
        )
        records.append(liar.create_record("permit", forged, far, subject=(intent,)))
    await north.service.call(lambda: north.core.admit_records(records))
    north = await again(north, nodes, nursery)
    if tracked.permit is not None:
        taken = north.core.requester.get_tracked_intent(intent)
        assert taken is not None
        assert taken.permit is not None
        assert taken.permit.id == tracked.permit.id
    for name in down:
        await again(nodes[name], nodes, nursery)
    await advance_time_until(lambda: standing(north, intent) == "permitted")

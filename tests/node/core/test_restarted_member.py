"""Tests that a restarted member votes within seconds, so that requesters don't wait long for its vote."""

from __future__ import annotations

import pytest
import trio

from comity.attestation.state_machines.requester import FAST_RETRIES_MAX
from comity.node.client.step_schemas import MaterializationRequest, StartRequest, StepRequest
from comity.node.intents.deciding import decisions
from comity.node.intents.execution import materializations, starts
from comity.protocol.limits import START_MARGIN_S, VOTE_REQUEST_BACKOFF_S_MIN
from comity.protocol.serialization.identifiers import sha256
from core_steps import build_step_defaults, build_step_request
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, MemoryCoalition
from memory_store import MemoryStore
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes

pytestmark = pytest.mark.usefixtures("gossip")


@pytest.fixture
def coalition():
    return MemoryCoalition()


@pytest.fixture
async def nodes(coalition):
    async with run_virtual_nodes(coalition) as nodes:
        await advance_time_until(
            lambda: all(len(node.service.get_connected_members()) == 3 for node in nodes.values())
        )
        yield nodes


async def submit(node: VirtualTimeNode, coalition: MemoryCoalition, request: StepRequest) -> bytes:
    response = await node.service.call(
        lambda: decisions.submit_step(node.core, request, build_step_defaults(coalition, node.name))
    )
    return bytes.fromhex(response.intent)


def get_status(node: VirtualTimeNode, intent: bytes) -> str:
    tracked = node.core.requester.get_tracked_intent(intent)
    return tracked.status if tracked is not None else ""


async def test_restarted_quorum_decides_within_seconds(autojump_clock, coalition, nodes, nursery):
    """Two of four come back at once: both say that they are starting, and are asked again when they vote."""
    for name in (SOUTH, BOARD):
        await nodes[name].stop()
    north = nodes[NORTH]
    intent = await submit(north, coalition, build_step_request("plain/a"))
    await advance_time_until(lambda: get_status(north, intent) == "held")
    for name in (SOUTH, BOARD):
        restarted_node = nodes[name].create_restarted_node()
        restarted_node.transport.set_peers([node.peer for node in nodes.values() if node.name != name])
        await nursery.start(restarted_node.run)
    start_time = trio.current_time()
    await advance_time_until(lambda: get_status(north, intent) == "permitted")
    assert trio.current_time() - start_time < START_MARGIN_S + VOTE_REQUEST_BACKOFF_S_MIN


@pytest.mark.slow
async def test_member_that_always_reports_starting_causes_bounded_fast_retries(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A liar cannot use up the asks of an intent: after a few early ones they come with growing pauses."""
    # Idle pulls would take most of the processor's time.
    monkeypatch.setattr("comity.node.core.service.PULL_EVERY_S", 30.0)
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        await advance_time_until(
            lambda: all(len(node.service.get_connected_members()) == 3 for node in nodes.values())
        )
        for name in (SOUTH, BOARD):
            node = nodes[name]
            node.core.voter._started = 2**40
            node.core.voter.adjust_for_clock_rollback = lambda _: None
        north = nodes[NORTH]
        intent = await submit(north, coalition, build_step_request("plain/a"))
        await trio.testing.wait_all_tasks_blocked()
        with trio.move_on_after(300):
            await trio.sleep_forever()
        tracked = north.core.requester.get_tracked_intent(intent)
        assert tracked is not None
        # 10, 20, 40, 80 and 160 seconds, after the early ones.
        assert tracked.request_count <= FAST_RETRIES_MAX + 7
        assert tracked.fast_retries == FAST_RETRIES_MAX


@pytest.mark.parametrize("is_kept", [True, False])
async def test_head_advances_however_materialization_record_arrives(
    autojump_clock, coalition, nodes, is_kept
):
    """Also one that came attached to an ask, and was therefore held before its writer was asked for its head."""
    north = nodes[NORTH]
    south = nodes[SOUTH]
    intent = await submit(north, coalition, build_step_request("plain/a"))
    await advance_time_until(lambda: get_status(north, intent) == "permitted")
    started = await north.service.call(
        lambda: starts.record_start(north.core, StartRequest(intent.hex(), "plain/a"))
    )
    request = MaterializationRequest(
        intent.hex(), started.start, "plain/a", sha256(b"a").hex(), 1, "text/plain"
    )
    await north.service.call(lambda: materializations.record_materialization(north.core, request))
    if is_kept:
        # North's next step rests on it, so South sees it with the ask.
        after = await submit(north, coalition, build_step_request("plain/b", "plain/a"))
        await advance_time_until(lambda: get_status(north, after) == "permitted")
    assert isinstance(south.store, MemoryStore)
    await south.service.fetch_head(f"{NORTH}/plain/a", "")
    (head,) = south.store.list_heads(f"{NORTH}/plain/a")
    assert south.core.record_set.get(head.actuation) is not None


async def test_first_vote_after_restart_reflects_missed_revocation(autojump_clock, coalition, nodes, nursery):
    """A credential is revoked while a member is down. Its first vote names the revocation."""
    await nodes[SOUTH].stop()
    revocation = coalition[NORTH].revoke(coalition[NORTH].credentials["automation/main"][1].id)
    board = nodes[BOARD]
    await board.service.call(lambda: board.core.publish([revocation]))
    await advance_time_until(
        lambda: all(revocation.id in nodes[name].core.record_set.state for name in (BOARD, INSTITUTE))
    )
    # Without this one there is no quorum but with who comes back.
    await nodes[INSTITUTE].stop()
    restarted_node = nodes[SOUTH].create_restarted_node()
    assert revocation.id not in restarted_node.core.record_set.state
    restarted_node.transport.set_peers([node.peer for node in nodes.values() if node.name != SOUTH])
    await nursery.start(restarted_node.run)
    north = nodes[NORTH]
    intent = await submit(north, coalition, build_step_request("plain/a"))
    await advance_time_until(lambda: get_status(north, intent) == "refused")
    votes = [r for r in restarted_node.store.find_by_kind("vote") if r.header.member == SOUTH]
    first = restarted_node.core.record_set.get(min(votes, key=lambda r: r.header.at).id)
    assert first is not None
    assert first.body.adverse == (revocation.id,)


async def test_restarted_member_does_not_vote_while_only_requester_is_reachable(
    autojump_clock, coalition, nodes, nursery
):
    """A requester that shows somebody who comes back nothing but its own records gets no vote from it."""
    await nodes[SOUTH].stop()
    await nodes[BOARD].stop()
    restarted_node = nodes[SOUTH].create_restarted_node()
    north = nodes[NORTH]
    restarted_node.transport.set_peers([north.peer])
    await nursery.start(restarted_node.run)
    intent = await submit(north, coalition, build_step_request("plain/a"))
    with trio.move_on_after(120):
        await trio.sleep_forever()
    assert get_status(north, intent) == "held"
    assert not restarted_node.core.voter.is_ready_to_vote(restarted_node.core.clock.now())
    assert north.core.requester.get_tracked_intent(intent).declined[SOUTH] == "starting"
    restarted_node.transport.set_peers([node.peer for node in nodes.values() if node.name != SOUTH])
    await advance_time_until(lambda: get_status(north, intent) == "permitted", within_s=1_200)
    assert restarted_node.core.voter.is_ready_to_vote(restarted_node.core.clock.now())

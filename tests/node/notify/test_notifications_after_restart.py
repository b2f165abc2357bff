"""Tests notifications for intents that were waiting when a node stopped and were decided before it next polled."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from comity.node.derived_state.intent_status import get_intent_status
from comity.node.intents.deciding import intent_submission as steps
from comity.node.notify.notifications import IntentChangeDetector, capture_snapshot, create_change_detector
from comity.node.views.waiting_list import list_waiting
from core_steps import build_step_request, submit_and_wait
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes


async def restart(
    nodes: dict[str, VirtualTimeNode], name: str, nursery: trio.Nursery
) -> tuple[VirtualTimeNode, IntentChangeDetector]:
    """A node in a new process over its store, and who tells what is new there."""
    await nodes[name].stop()
    back = nodes[name].create_restarted_node()
    back.core.resume_intents()
    teller = create_change_detector(back.core)
    back.transport.set_peers([other.peer for other in nodes.values() if other.name != name])
    nodes[name] = back
    await nursery.start(back.run)
    return back, teller


def standing(node: VirtualTimeNode, intent: bytes) -> str:
    record = node.core.record_set.get(intent)
    return get_intent_status(node.core, record) if record is not None else ""


def news(node: VirtualTimeNode, teller: IntentChangeDetector) -> list[tuple[str, str, str]]:
    found = teller.detect_changes(capture_snapshot(node.core, teller.reported_intents, teller.known_invalid))
    return [(each.event, each.row["intent"], each.row["standing"]) for each in found]


@pytest.mark.slow
async def test_notifies_when_own_held_intent_is_permitted_after_restart(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes, trio.open_nursery() as nursery:
        for name in (SOUTH, BOARD):
            await nodes[name].stop()
        held = await submit_and_wait(nodes[NORTH], world, build_step_request("plain/a"))
        assert held.outcome == "held"
        north, teller = await restart(nodes, NORTH, nursery)
        for name in (SOUTH, BOARD):
            await restart(nodes, name, nursery)
        await advance_time_until(lambda: standing(north, bytes.fromhex(held.intent)) == "permitted")
        assert news(north, teller) == [("decided", held.intent, "permitted")]
        assert news(north, teller) == []
        nursery.cancel_scope.cancel()


async def test_notifies_when_own_intent_expires_at_startup(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes, trio.open_nursery() as nursery:
        for name in (SOUTH, BOARD):
            await nodes[name].stop()
        held = await submit_and_wait(nodes[NORTH], world, build_step_request("plain/a"))
        monkeypatch.setattr("comity.attestation.state_machines.requester.VOTE_REQUESTS_PER_INTENT_MAX", 1)
        north, teller = await restart(nodes, NORTH, nursery)
        assert news(north, teller) == [("decided", held.intent, "expired")]
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_notifies_when_partner_withdraws_pending_intent_after_restart(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes, trio.open_nursery() as nursery:
        asked = await submit_and_wait(nodes[INSTITUTE], world, build_step_request("pooled"))
        intent = bytes.fromhex(asked.intent)
        await advance_time_until(
            lambda: [row["intent"] for row in list_waiting(nodes[SOUTH].core)] == [asked.intent]
        )
        south, teller = await restart(nodes, SOUTH, nursery)
        institute = nodes[INSTITUTE]
        await institute.service.call(lambda: steps.withdraw_intent(institute.core, intent))
        await advance_time_until(lambda: standing(south, intent) == "withdrawn")
        assert news(south, teller) == [("decided", asked.intent, "withdrawn")]
        nursery.cancel_scope.cancel()


async def test_notifies_of_refusal_between_startup_and_first_poll(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes, trio.open_nursery() as nursery:
        await submit_and_wait(nodes[NORTH], world, build_step_request("forbidden/a"))
        north, teller = await restart(nodes, NORTH, nursery)
        refused = await submit_and_wait(north, world, build_step_request("forbidden/b", run="run-2"))
        await advance_time_until(lambda: standing(north, bytes.fromhex(refused.intent)) == "refused")
        assert news(north, teller) == [("refused", refused.intent, "refused")]
        nursery.cancel_scope.cancel()

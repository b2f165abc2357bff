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
    restarted_node = nodes[name].create_restarted_node()
    restarted_node.core.resume_intents()
    detector = create_change_detector(restarted_node.core)
    restarted_node.transport.set_peers([other.peer for other in nodes.values() if other.name != name])
    nodes[name] = restarted_node
    await nursery.start(restarted_node.run)
    return restarted_node, detector


def get_status(node: VirtualTimeNode, intent: bytes) -> str:
    record = node.core.record_set.get(intent)
    return get_intent_status(node.core, record) if record is not None else ""


def list_events(node: VirtualTimeNode, detector: IntentChangeDetector) -> list[tuple[str, str, str]]:
    changes = detector.detect_changes(
        capture_snapshot(node.core, detector.reported_intents, detector.known_invalid)
    )
    return [(change.event, change.row["intent"], change.row["standing"]) for change in changes]


@pytest.mark.slow
async def test_notifies_when_own_held_intent_is_permitted_after_restart(
    autojump_clock: trio.testing.MockClock,
) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes, trio.open_nursery() as nursery:
        for name in (SOUTH, BOARD):
            await nodes[name].stop()
        held_response = await submit_and_wait(nodes[NORTH], coalition, build_step_request("plain/a"))
        assert held_response.outcome == "held"
        north, detector = await restart(nodes, NORTH, nursery)
        for name in (SOUTH, BOARD):
            await restart(nodes, name, nursery)
        await advance_time_until(
            lambda: get_status(north, bytes.fromhex(held_response.intent)) == "permitted"
        )
        assert list_events(north, detector) == [("decided", held_response.intent, "permitted")]
        assert list_events(north, detector) == []
        nursery.cancel_scope.cancel()


async def test_notifies_when_own_intent_expires_at_startup(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes, trio.open_nursery() as nursery:
        for name in (SOUTH, BOARD):
            await nodes[name].stop()
        held_response = await submit_and_wait(nodes[NORTH], coalition, build_step_request("plain/a"))
        monkeypatch.setattr("comity.attestation.state_machines.requester.VOTE_REQUESTS_PER_INTENT_MAX", 1)
        north, detector = await restart(nodes, NORTH, nursery)
        assert list_events(north, detector) == [("decided", held_response.intent, "expired")]
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_notifies_when_partner_withdraws_pending_intent_after_restart(
    autojump_clock: trio.testing.MockClock,
) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes, trio.open_nursery() as nursery:
        response = await submit_and_wait(nodes[INSTITUTE], coalition, build_step_request("pooled"))
        intent = bytes.fromhex(response.intent)
        await advance_time_until(
            lambda: [row["intent"] for row in list_waiting(nodes[SOUTH].core)] == [response.intent]
        )
        south, detector = await restart(nodes, SOUTH, nursery)
        institute = nodes[INSTITUTE]
        await institute.service.call(lambda: steps.withdraw_intent(institute.core, intent))
        await advance_time_until(lambda: get_status(south, intent) == "withdrawn")
        assert list_events(south, detector) == [("decided", response.intent, "withdrawn")]
        nursery.cancel_scope.cancel()


async def test_notifies_of_refusal_between_startup_and_first_poll(
    autojump_clock: trio.testing.MockClock,
) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes, trio.open_nursery() as nursery:
        await submit_and_wait(nodes[NORTH], coalition, build_step_request("forbidden/a"))
        north, detector = await restart(nodes, NORTH, nursery)
        refused = await submit_and_wait(north, coalition, build_step_request("forbidden/b", run="run-2"))
        await advance_time_until(lambda: get_status(north, bytes.fromhex(refused.intent)) == "refused")
        assert list_events(north, detector) == [("refused", refused.intent, "refused")]
        nursery.cancel_scope.cancel()

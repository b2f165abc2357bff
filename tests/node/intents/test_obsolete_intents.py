"""Tests that a deferred intent that can no longer run is withdrawn or refused, so nobody is asked to approve it."""

from __future__ import annotations

import dataclasses

from comity.node.client.launch_schemas import LaunchRequest, LaunchStepSpec
from comity.node.client.step_schemas import CheckRequest, OutputSpec
from comity.node.derived_state import step_responses
from comity.node.intents.deciding import decisions
from comity.node.intents.execution import verifications
from comity.node.intents.runs import held_run_updates
from comity.node.intents.runs.held_run_updates import REQUESTER_WAIT_S, withdraw_outdated_intents
from comity.node.store.rows import Head
from comity.protocol.serialization.identifiers import sha256
from core_steps import build_step_request, record_first_output, submit_and_wait
from memory_coalition import INSTITUTE, START, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes


async def withdrawn(node: VirtualTimeNode) -> list[str]:
    return [each.hex() for each in await node.service.call(lambda: withdraw_outdated_intents(node.core))]


def standing(node: VirtualTimeNode, intent: str) -> str:
    tracked = node.core.requester.get_tracked_intent(bytes.fromhex(intent))
    assert tracked is not None
    return tracked.status


async def test_intent_is_withdrawn_when_input_has_newer_version(autojump_clock) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        node = nodes[INSTITUTE]
        await advance_time_until(lambda: len(node.service.get_connected_members()) == 3)
        await record_first_output(
            node, await submit_and_wait(node, world, build_step_request("plain/a", run="run-1")), b"one"
        )
        asked = await submit_and_wait(node, world, build_step_request("pooled", "plain/a", run="run-1"))
        held = await submit_and_wait(
            node, world, build_step_request("pooled", "plain/a", run="run-2", code=sha256(b"other").hex())
        )
        form = LaunchRequest(
            "dagster", "run-2", "study", "", [LaunchStepSpec("pooled", [OutputSpec("pooled")])], holds=True
        )
        held_run_updates.update_held_run(node.core, form, [(form.steps[0], held)])
        assert standing(node, asked.intent) == standing(node, held.intent) == "deferred"
        autojump_clock.jump(REQUESTER_WAIT_S)
        # Somebody runs it again once it is approved.
        assert await withdrawn(node) == []
        late = await submit_and_wait(
            node, world, build_step_request("pooled", "plain/a", run="run-3", code=sha256(b"late").hex())
        )
        await record_first_output(
            node, await submit_and_wait(node, world, build_step_request("plain/a", run="run-4")), b"two"
        )
        # A held run is asked for anew by its queue, and a program may still wait for the late one.
        assert await withdrawn(node) == [asked.intent]
        assert standing(node, late.intent) == standing(node, held.intent) == "deferred"
        assert decisions.resolve_step_decision(node.core, bytes.fromhex(asked.intent)).causes == [
            step_responses.WITHDRAWN_CAUSE
        ]
        assert step_responses.WITHDRAWN_CAUSE.message == "the intent was revoked"
        assert await withdrawn(node) == []


async def test_intent_is_withdrawn_when_its_slot_is_taken(autojump_clock) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        node = nodes[INSTITUTE]
        await advance_time_until(lambda: len(node.service.get_connected_members()) == 3)
        await record_first_output(
            node, await submit_and_wait(node, world, build_step_request("plain/a")), b"one"
        )
        asked = await submit_and_wait(node, world, build_step_request("pooled", "plain/a"))
        autojump_clock.jump(REQUESTER_WAIT_S)
        assert await withdrawn(node) == []
        made = node.store.list_heads(f"{INSTITUTE}/plain/a")[0].actuation
        node.store.advance_head(Head(node.core.coalition, f"{INSTITUTE}/pooled", "", 1, made))
        assert await withdrawn(node) == [asked.intent]


async def test_intent_is_withdrawn_when_credential_expires(autojump_clock) -> None:
    world = MemoryCoalition()
    brief = world[INSTITUTE].credential(
        "automation/brief", kind="automation", held_by="node/n1", not_after=START + 2 * REQUESTER_WAIT_S
    )
    world.distribute_records(brief)
    async with run_virtual_nodes(world) as nodes:
        node = nodes[INSTITUTE]
        node.core.admit_records([brief])
        await advance_time_until(lambda: len(node.service.get_connected_members()) == 3)
        asked = await submit_and_wait(node, world, build_step_request("pooled", credential=brief.id.hex()))
        assert standing(node, asked.intent) == "deferred"
        form = LaunchRequest(
            "dagster", "run-1", "study", "", [LaunchStepSpec("pooled", [OutputSpec("pooled")])]
        )
        held_run_updates.update_held_run(
            node.core, dataclasses.replace(form, holds=True), [(form.steps[0], asked)]
        )
        stands = held_run_updates.poll_held_run_status(node.core, "run-1")
        assert stands is not None
        assert stands.standing == "waits"
        autojump_clock.jump(2 * REQUESTER_WAIT_S)
        # Its queue asks for it anew, under what is valid now.
        stands = held_run_updates.poll_held_run_status(node.core, "run-1")
        assert stands is not None
        assert stands.standing == "ready"
        node.store.delete_run("run-1")
        assert await withdrawn(node) == [asked.intent]


async def test_deferred_intent_is_refused_when_input_fails_check(
    autojump_clock,
) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        node = nodes[INSTITUTE]
        await advance_time_until(lambda: len(node.service.get_connected_members()) == 3)
        await record_first_output(
            node, await submit_and_wait(node, world, build_step_request("plain/a")), b"one"
        )
        read = node.store.list_heads(f"{INSTITUTE}/plain/a")[0].actuation
        asked = await submit_and_wait(node, world, build_step_request("pooled", "plain/a"))
        assert standing(node, asked.intent) == "deferred"
        form = CheckRequest("plain/a", read.hex(), "row_count", passed=False)
        await node.service.call(lambda: verifications.record_check_result(node.core, form))
        await advance_time_until(lambda: standing(node, asked.intent) == "refused")
        causes = decisions.resolve_step_decision(node.core, bytes.fromhex(asked.intent)).causes
        assert "observation_failed" in {cause.code for cause in causes}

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


async def withdraw_outdated(node: VirtualTimeNode) -> list[str]:
    return [
        intent_id.hex() for intent_id in await node.service.call(lambda: withdraw_outdated_intents(node.core))
    ]


def get_status(node: VirtualTimeNode, intent: str) -> str:
    tracked = node.core.requester.get_tracked_intent(bytes.fromhex(intent))
    assert tracked is not None
    return tracked.status


async def test_intent_is_withdrawn_when_input_has_newer_version(autojump_clock) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        node = nodes[INSTITUTE]
        await advance_time_until(lambda: len(node.service.get_connected_members()) == 3)
        await record_first_output(
            node, await submit_and_wait(node, coalition, build_step_request("plain/a", run="run-1")), b"one"
        )
        response = await submit_and_wait(
            node, coalition, build_step_request("pooled", "plain/a", run="run-1")
        )
        held_response = await submit_and_wait(
            node, coalition, build_step_request("pooled", "plain/a", run="run-2", code=sha256(b"other").hex())
        )
        request = LaunchRequest(
            "dagster", "run-2", "study", "", [LaunchStepSpec("pooled", [OutputSpec("pooled")])], holds=True
        )
        held_run_updates.update_held_run(node.core, request, [(request.steps[0], held_response)])
        assert get_status(node, response.intent) == get_status(node, held_response.intent) == "deferred"
        autojump_clock.jump(REQUESTER_WAIT_S)
        # Somebody runs it again once it is approved.
        assert await withdraw_outdated(node) == []
        late_response = await submit_and_wait(
            node, coalition, build_step_request("pooled", "plain/a", run="run-3", code=sha256(b"late").hex())
        )
        await record_first_output(
            node, await submit_and_wait(node, coalition, build_step_request("plain/a", run="run-4")), b"two"
        )
        # A held run is asked for anew by its queue, and a program may still wait for the late one.
        assert await withdraw_outdated(node) == [response.intent]
        assert get_status(node, late_response.intent) == get_status(node, held_response.intent) == "deferred"
        assert decisions.resolve_step_decision(node.core, bytes.fromhex(response.intent)).causes == [
            step_responses.WITHDRAWN_CAUSE
        ]
        assert step_responses.WITHDRAWN_CAUSE.message == "the intent was revoked"
        assert await withdraw_outdated(node) == []


async def test_intent_is_withdrawn_when_its_slot_is_taken(autojump_clock) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        node = nodes[INSTITUTE]
        await advance_time_until(lambda: len(node.service.get_connected_members()) == 3)
        await record_first_output(
            node, await submit_and_wait(node, coalition, build_step_request("plain/a")), b"one"
        )
        response = await submit_and_wait(node, coalition, build_step_request("pooled", "plain/a"))
        autojump_clock.jump(REQUESTER_WAIT_S)
        assert await withdraw_outdated(node) == []
        version_id = node.store.list_heads(f"{INSTITUTE}/plain/a")[0].actuation
        node.store.advance_head(Head(node.core.coalition, f"{INSTITUTE}/pooled", "", 1, version_id))
        assert await withdraw_outdated(node) == [response.intent]


async def test_intent_is_withdrawn_when_credential_expires(autojump_clock) -> None:
    coalition = MemoryCoalition()
    short_lived_credential = coalition[INSTITUTE].credential(
        "automation/brief", kind="automation", holder_key="node/n1", not_after=START + 2 * REQUESTER_WAIT_S
    )
    coalition.distribute_records(short_lived_credential)
    async with run_virtual_nodes(coalition) as nodes:
        node = nodes[INSTITUTE]
        node.core.admit_records([short_lived_credential])
        await advance_time_until(lambda: len(node.service.get_connected_members()) == 3)
        response = await submit_and_wait(
            node, coalition, build_step_request("pooled", credential=short_lived_credential.id.hex())
        )
        assert get_status(node, response.intent) == "deferred"
        request = LaunchRequest(
            "dagster", "run-1", "study", "", [LaunchStepSpec("pooled", [OutputSpec("pooled")])]
        )
        held_run_updates.update_held_run(
            node.core, dataclasses.replace(request, holds=True), [(request.steps[0], response)]
        )
        run_status = held_run_updates.poll_held_run_status(node.core, "run-1")
        assert run_status is not None
        assert run_status.standing == "waits"
        autojump_clock.jump(2 * REQUESTER_WAIT_S)
        # Its queue asks for it anew, under what is valid now.
        run_status = held_run_updates.poll_held_run_status(node.core, "run-1")
        assert run_status is not None
        assert run_status.standing == "ready"
        node.store.delete_run("run-1")
        assert await withdraw_outdated(node) == [response.intent]


async def test_deferred_intent_is_refused_when_input_fails_check(
    autojump_clock,
) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        node = nodes[INSTITUTE]
        await advance_time_until(lambda: len(node.service.get_connected_members()) == 3)
        await record_first_output(
            node, await submit_and_wait(node, coalition, build_step_request("plain/a")), b"one"
        )
        read = node.store.list_heads(f"{INSTITUTE}/plain/a")[0].actuation
        response = await submit_and_wait(node, coalition, build_step_request("pooled", "plain/a"))
        assert get_status(node, response.intent) == "deferred"
        request = CheckRequest("plain/a", read.hex(), "row_count", passed=False)
        await node.service.call(lambda: verifications.record_check_result(node.core, request))
        await advance_time_until(lambda: get_status(node, response.intent) == "refused")
        causes = decisions.resolve_step_decision(node.core, bytes.fromhex(response.intent)).causes
        assert "observation_failed" in {cause.code for cause in causes}

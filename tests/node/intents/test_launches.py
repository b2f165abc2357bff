"""Tests requesting permits for a run before it launches, and its steps' later requests, through the node's API."""

from __future__ import annotations

import dataclasses
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from api_calls import (
    CODE_DIGEST,
    build_step_request,
    materialize_output,
    materialize_released_asset,
    publish_automation_credential,
    run_solo_node,
    submit_step,
)
from comity.node.client import (
    HeldRunStatus,
    InputSpec,
    InvalidRequestError,
    LaunchRequest,
    LaunchResponse,
    LaunchStepSpec,
    NodeClient,
    OutputSpec,
    RunStatusRequest,
    StartRequest,
    StepResponse,
    VerificationRequest,
)
from comity.node.intents.runs import launches as module
from comity.node.intents.runs.launches import RefusalBackoff
from command_line import run_comity
from in_process_nodes import InProcessNode
from memory_coalition import NORTH
from node_barrier import UNTIL_SETTLED_S


@pytest.fixture
async def solo_node(temp_dir):
    async with run_solo_node(temp_dir) as started_node:
        yield started_node


def build_step_spec(output: str, *inputs: str) -> LaunchStepSpec:
    return LaunchStepSpec(
        output, [OutputSpec(output, media_type="text/csv")], [InputSpec(name) for name in inputs]
    )


def build_launch_request(*steps: LaunchStepSpec, **changes: Any) -> LaunchRequest:
    request = LaunchRequest("dagster", "run-1", "study", CODE_DIGEST, list(steps), wait_s=10.0)
    return dataclasses.replace(request, **changes)


async def submit_launch(node: InProcessNode, request: LaunchRequest) -> LaunchResponse:
    return await node.call_api(lambda client: client.submit_launch(request))


async def get_run_statuses(node: InProcessNode, *runs: str) -> list[HeldRunStatus]:
    return await node.call_api(lambda client: client.get_run_statuses(RunStatusRequest(list(runs))))


def get_cause_codes(response: Any) -> list[str]:
    return [cause.code for cause in response.causes]


@pytest.mark.slow
async def test_step_reuses_permit_obtained_at_launch(solo_node):
    for_care = dataclasses.replace(build_step_spec("plain/b"), purpose="care")
    response = await submit_launch(
        solo_node,
        build_launch_request(
            build_step_spec("plain/a"), for_care, build_step_spec("free"), purpose="survival_study"
        ),
    )
    assert [step.outcome for step in response.steps] == ["execute", "execute", "ungoverned"]
    purposes = {"plain/a": "survival_study", "plain/b": "care"}
    for (name, purpose), step_response in zip(purposes.items(), response.steps, strict=False):
        direct_response = await submit_step(solo_node, build_step_request(name, purpose=purpose))
        assert (direct_response.intent, direct_response.permit) == (
            step_response.intent,
            step_response.permit,
        )
        begin = StartRequest(direct_response.intent, f"{NORTH}/{name}")
        await solo_node.call_api(partial(NodeClient.start_output, form=begin))
    intents = await solo_node.call_api(lambda client: client.list_intents(), "reader")
    assert len(intents) == 2


@pytest.mark.slow
async def test_launch_returns_separate_outcome_for_each_step(solo_node):
    request = build_launch_request(
        build_step_spec("plain/a"),
        build_step_spec("forbidden/x"),
        build_step_spec("pooled"),
        build_step_spec("plain/c", "patients"),
        wait_s=UNTIL_SETTLED_S,
    )
    response = await submit_launch(solo_node, request)
    assert [step.outcome for step in response.steps] == ["execute", "refuse", "defer", "defer"]
    assert get_cause_codes(response.steps[1]) == ["forbidden_class"]
    # An input that nobody has made is no fault of the run: it waits.
    assert (response.steps[3].intent, get_cause_codes(response.steps[3])) == ("", ["input_without_lineage"])
    (run_status,) = await get_run_statuses(solo_node, "run-1")
    assert (run_status.standing, sorted(run_status.steps)) == ("waits", ["forbidden/x", "plain/a", "pooled"])
    (unknown,) = await get_run_statuses(solo_node, "run-2")
    assert (unknown.standing, unknown.steps) == ("unknown", {})


async def test_restricted_launch_distinguishes_deferred_from_refused_outputs(solo_node):
    outputs = [
        *build_step_spec("plain/a").outputs,
        *build_step_spec("pooled").outputs,
        *build_step_spec("forbidden/x").outputs,
    ]
    response = await submit_launch(solo_node, build_launch_request(LaunchStepSpec("all", outputs)))
    (step_response,) = response.steps
    assert (step_response.outcome, [output.asset for output in step_response.outputs]) == (
        "restrict",
        [f"{NORTH}/plain/a"],
    )
    assert [entry.asset for entry in step_response.left_waiting] == [f"{NORTH}/pooled"]


@pytest.mark.slow
async def test_all_or_nothing_step_is_deferred_if_one_output_needs_approval(temp_dir: Path) -> None:
    combined_step = LaunchStepSpec(
        "both", [*build_step_spec("plain/a").outputs, *build_step_spec("pooled").outputs], together=True
    )
    async with run_solo_node(temp_dir) as node:
        (step_response,) = (
            await submit_launch(node, build_launch_request(combined_step, wait_s=UNTIL_SETTLED_S))
        ).steps
        assert (step_response.outcome, [need.code for need in step_response.waiting_reasons]) == (
            "defer",
            ["approval"],
        )
        second_response = await submit_step(
            node,
            build_step_request("plain/a", step="both", outputs=combined_step.outputs, wait_s=UNTIL_SETTLED_S),
        )
        assert (second_response.intent, second_response.outcome) == (step_response.intent, "defer")


async def test_later_steps_are_dry_run_and_not_submitted(solo_node):
    await materialize_released_asset(solo_node)
    later = [
        build_step_spec("plain/later", "released"),
        build_step_spec("forbidden/later", "released"),
        build_step_spec("nobodys"),
    ]
    response = await submit_launch(solo_node, build_launch_request(build_step_spec("plain/a"), later=later))
    assert [step.outcome for step in response.later] == ["execute", "refuse", "ungoverned"]
    (run_status,) = await get_run_statuses(solo_node, "run-1")
    assert (run_status.standing, sorted(run_status.steps)) == ("decided", ["patients", "plain/a", "released"])


@pytest.mark.parametrize(
    ("changes", "code"),
    [({"credential": "00" * 32}, "credential_unknown"), ({"ticket": "nonsense"}, "ticket_unreadable")],
)
async def test_invalid_credential_or_ticket_refuses_every_step(changes, code, solo_node):
    response = await submit_launch(
        solo_node,
        build_launch_request(build_step_spec("plain/a"), later=[build_step_spec("plain/b")], **changes),
    )
    assert [(step.outcome, get_cause_codes(step)) for step in response.steps] == [("refuse", [code])]
    assert [(step.outcome, get_cause_codes(step)) for step in response.later] == [("refuse", [code])]


async def test_rejects_oversized_launch_request(solo_node):
    for request in (
        build_launch_request(*[build_step_spec("plain/a")] * 257),
        build_launch_request(later=[build_step_spec("plain/a")] * 65),
    ):
        with pytest.raises(InvalidRequestError):
            await submit_launch(solo_node, request)
    with pytest.raises(InvalidRequestError):
        await get_run_statuses(solo_node, *["run"] * 257)


# Repeats


async def test_refused_recurring_run_is_not_resubmitted_immediately(solo_node):
    first = await submit_launch(
        solo_node, build_launch_request(build_step_spec("forbidden/x"), run="tick-1", recurring=True)
    )
    for number in range(2, 6):
        second_response = await submit_launch(
            solo_node,
            build_launch_request(build_step_spec("forbidden/x"), run=f"tick-{number}", recurring=True),
        )
        assert second_response.steps[0].intent == first.steps[0].intent
        assert get_cause_codes(second_response.steps[0]) == ["forbidden_class", "refused_before"]
    intents = await solo_node.call_api(lambda client: client.list_intents(), "reader")
    assert len(intents) == 1
    # Somebody who starts it is heard, and so is what could not be refused for the same reason.
    manual_launch = await submit_launch(
        solo_node, build_launch_request(build_step_spec("forbidden/x"), run="by-hand")
    )
    assert manual_launch.steps[0].intent != first.steps[0].intent
    other = await submit_launch(
        solo_node, build_launch_request(build_step_spec("forbidden/y"), run="tick-7", recurring=True)
    )
    assert get_cause_codes(other.steps[0]) == ["forbidden_class"]


@pytest.mark.slow
async def test_cached_refusal_is_reused_until_relevant_record_arrives(solo_node):
    credential_id = (await publish_automation_credential(solo_node, subject="node/other")).id.hex()

    async def launch_tick(number: int) -> StepResponse:
        request = build_launch_request(
            build_step_spec("forbidden/x"), run=f"tick-{number}", recurring=True, credential=credential_id
        )
        return (await submit_launch(solo_node, request)).steps[0]

    first = await launch_tick(1)
    assert get_cause_codes(first) == ["forbidden_class"]
    # Others go about their work: a credential, and a check that fails.
    await publish_automation_credential(solo_node, subject="node/third")
    permitted_launch = await submit_launch(solo_node, build_launch_request(build_step_spec("plain/a")))
    await materialize_output(solo_node, permitted_launch.steps[0], b"a")
    failed = VerificationRequest("plain/a", "failed")
    await solo_node.call_api(lambda client: client.publish_verification(failed), "operator")
    assert (await launch_tick(2)).intent == first.intent
    await trio.to_thread.run_sync(
        lambda: run_comity("credential", "revoke", credential_id, "--home", solo_node.home.path)
    )
    second_response = await launch_tick(3)
    assert second_response.intent != first.intent
    assert "credential_revoked" in get_cause_codes(second_response)


@pytest.mark.slow
async def test_permitted_recurring_run_gets_permit_on_every_tick(solo_node):
    for number in range(3):
        response = await submit_launch(
            solo_node, build_launch_request(build_step_spec("plain/a"), run=f"tick-{number}", recurring=True)
        )
        assert response.steps[0].outcome == "execute"
        await materialize_output(solo_node, response.steps[0], str(number).encode())


def test_refusal_backoff_doubles_up_to_one_hour() -> None:
    backoff, now, pauses = RefusalBackoff(), 1_000, list[int]()
    for number in range(9):
        backoff.record_refusal(b"step", bytes([number]), now, b"7")
        # The same refusal, shown again, counts once.
        backoff.record_refusal(b"step", bytes([number]), now + 1, b"7")
        until = next(
            s for s in range(now, now + 4_000) if backoff.get_active_refusal(b"step", s, b"7") is None
        )
        pauses.append(until - now)
        now = until
    assert pauses == [60, 120, 240, 480, 960, 1920, 3600, 3600, 3600]
    backoff.record_refusal(b"step", b"next", now, b"8")
    assert backoff.get_active_refusal(b"step", now + 60, b"8") is None
    assert backoff.get_active_refusal(b"step", now + 59, b"8") is not None


def test_refusal_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CACHED_REFUSALS_MAX", 2)
    backoff = RefusalBackoff()
    for number in range(4):
        backoff.record_refusal(bytes([number]), b"intent", 1_000, b"7")
    assert [backoff.get_active_refusal(bytes([n]), 1_001, b"7") is not None for n in range(4)] == [
        False,
        False,
        True,
        True,
    ]

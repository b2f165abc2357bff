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
async def house(place):
    async with run_solo_node(place) as running:
        yield running


def unit(output: str, *inputs: str) -> LaunchStepSpec:
    return LaunchStepSpec(
        output, [OutputSpec(output, media_type="text/csv")], [InputSpec(each) for each in inputs]
    )


def launch(*steps: LaunchStepSpec, **changes: Any) -> LaunchRequest:
    form = LaunchRequest("dagster", "run-1", "study", CODE_DIGEST, list(steps), wait_s=10.0)
    return dataclasses.replace(form, **changes)


async def ask(house: InProcessNode, form: LaunchRequest) -> LaunchResponse:
    return await house.call_api(lambda client: client.submit_launch(form))


async def standings(house: InProcessNode, *runs: str) -> list[HeldRunStatus]:
    return await house.call_api(lambda client: client.get_run_statuses(RunStatusRequest(list(runs))))


def codes(answer: Any) -> list[str]:
    return [cause.code for cause in answer.causes]


@pytest.mark.slow
async def test_step_reuses_permit_obtained_at_launch(house):
    for_care = dataclasses.replace(unit("plain/b"), purpose="care")
    answer = await ask(house, launch(unit("plain/a"), for_care, unit("free"), purpose="survival_study"))
    assert [each.outcome for each in answer.steps] == ["execute", "execute", "ungoverned"]
    purposes = {"plain/a": "survival_study", "plain/b": "care"}
    for (name, purpose), asked in zip(purposes.items(), answer.steps, strict=False):
        found = await submit_step(house, build_step_request(name, purpose=purpose))
        assert (found.intent, found.permit) == (asked.intent, asked.permit)
        begin = StartRequest(found.intent, f"{NORTH}/{name}")
        await house.call_api(partial(NodeClient.start_output, form=begin))
    intents = await house.call_api(lambda client: client.list_intents(), "reader")
    assert len(intents) == 2


@pytest.mark.slow
async def test_launch_returns_separate_outcome_for_each_step(house):
    form = launch(
        unit("plain/a"),
        unit("forbidden/x"),
        unit("pooled"),
        unit("plain/c", "patients"),
        wait_s=UNTIL_SETTLED_S,
    )
    answer = await ask(house, form)
    assert [each.outcome for each in answer.steps] == ["execute", "refuse", "defer", "defer"]
    assert codes(answer.steps[1]) == ["forbidden_class"]
    # An input that nobody has made is no fault of the run: it waits.
    assert (answer.steps[3].intent, codes(answer.steps[3])) == ("", ["input_without_lineage"])
    (waits,) = await standings(house, "run-1")
    assert (waits.standing, sorted(waits.steps)) == ("waits", ["forbidden/x", "plain/a", "pooled"])
    (unknown,) = await standings(house, "run-2")
    assert (unknown.standing, unknown.steps) == ("unknown", {})


async def test_restricted_launch_distinguishes_deferred_from_refused_outputs(house):
    together = [*unit("plain/a").outputs, *unit("pooled").outputs, *unit("forbidden/x").outputs]
    answer = await ask(house, launch(LaunchStepSpec("all", together)))
    (said,) = answer.steps
    assert (said.outcome, [each.asset for each in said.outputs]) == ("restrict", [f"{NORTH}/plain/a"])
    assert [each.asset for each in said.left_waiting] == [f"{NORTH}/pooled"]


@pytest.mark.slow
async def test_all_or_nothing_step_is_deferred_if_one_output_needs_approval(place: Path) -> None:
    both = LaunchStepSpec("both", [*unit("plain/a").outputs, *unit("pooled").outputs], together=True)
    async with run_solo_node(place) as house:
        (said,) = (await ask(house, launch(both, wait_s=UNTIL_SETTLED_S))).steps
        assert (said.outcome, [need.code for need in said.waiting_reasons]) == ("defer", ["approval"])
        again = await submit_step(
            house, build_step_request("plain/a", step="both", outputs=both.outputs, wait_s=UNTIL_SETTLED_S)
        )
        assert (again.intent, again.outcome) == (said.intent, "defer")


async def test_later_steps_are_dry_run_and_not_submitted(house):
    await materialize_released_asset(house)
    later = [unit("plain/later", "released"), unit("forbidden/later", "released"), unit("nobodys")]
    answer = await ask(house, launch(unit("plain/a"), later=later))
    assert [each.outcome for each in answer.later] == ["execute", "refuse", "ungoverned"]
    (standing,) = await standings(house, "run-1")
    assert (standing.standing, sorted(standing.steps)) == ("decided", ["patients", "plain/a", "released"])


@pytest.mark.parametrize(
    ("changes", "code"),
    [({"credential": "00" * 32}, "credential_unknown"), ({"ticket": "nonsense"}, "ticket_unreadable")],
)
async def test_invalid_credential_or_ticket_refuses_every_step(changes, code, house):
    answer = await ask(house, launch(unit("plain/a"), later=[unit("plain/b")], **changes))
    assert [(each.outcome, codes(each)) for each in answer.steps] == [("refuse", [code])]
    assert [(each.outcome, codes(each)) for each in answer.later] == [("refuse", [code])]


async def test_rejects_oversized_launch_request(house):
    for form in (
        launch(*[unit("plain/a")] * 257),
        launch(later=[unit("plain/a")] * 65),
    ):
        with pytest.raises(InvalidRequestError):
            await ask(house, form)
    with pytest.raises(InvalidRequestError):
        await standings(house, *["run"] * 257)


# Repeats


async def test_refused_recurring_run_is_not_resubmitted_immediately(house):
    first = await ask(house, launch(unit("forbidden/x"), run="tick-1", recurring=True))
    for number in range(2, 6):
        again = await ask(house, launch(unit("forbidden/x"), run=f"tick-{number}", recurring=True))
        assert again.steps[0].intent == first.steps[0].intent
        assert codes(again.steps[0]) == ["forbidden_class", "refused_before"]
    intents = await house.call_api(lambda client: client.list_intents(), "reader")
    assert len(intents) == 1
    # Somebody who starts it is heard, and so is what could not be refused for the same reason.
    by_hand = await ask(house, launch(unit("forbidden/x"), run="by-hand"))
    assert by_hand.steps[0].intent != first.steps[0].intent
    other = await ask(house, launch(unit("forbidden/y"), run="tick-7", recurring=True))
    assert codes(other.steps[0]) == ["forbidden_class"]


@pytest.mark.slow
async def test_cached_refusal_is_reused_until_relevant_record_arrives(house):
    held = (await publish_automation_credential(house, subject="node/other")).id.hex()

    async def tick(number: int) -> StepResponse:
        form = launch(unit("forbidden/x"), run=f"tick-{number}", recurring=True, credential=held)
        return (await ask(house, form)).steps[0]

    first = await tick(1)
    assert codes(first) == ["forbidden_class"]
    # Others go about their work: a credential, and a check that fails.
    await publish_automation_credential(house, subject="node/third")
    made = await ask(house, launch(unit("plain/a")))
    await materialize_output(house, made.steps[0], b"a")
    failed = VerificationRequest("plain/a", "failed")
    await house.call_api(lambda client: client.publish_verification(failed), "operator")
    assert (await tick(2)).intent == first.intent
    await trio.to_thread.run_sync(lambda: run_comity("credential", "revoke", held, "--home", house.home.path))
    again = await tick(3)
    assert again.intent != first.intent
    assert "credential_revoked" in codes(again)


@pytest.mark.slow
async def test_permitted_recurring_run_gets_permit_on_every_tick(house):
    for number in range(3):
        answer = await ask(house, launch(unit("plain/a"), run=f"tick-{number}", recurring=True))
        assert answer.steps[0].outcome == "execute"
        await materialize_output(house, answer.steps[0], str(number).encode())


def test_refusal_backoff_doubles_up_to_one_hour() -> None:
    repeats, now, pauses = RefusalBackoff(), 1_000, list[int]()
    for number in range(9):
        repeats.record_refusal(b"step", bytes([number]), now, b"7")
        # The same refusal, shown again, counts once.
        repeats.record_refusal(b"step", bytes([number]), now + 1, b"7")
        until = next(
            s for s in range(now, now + 4_000) if repeats.get_active_refusal(b"step", s, b"7") is None
        )
        pauses.append(until - now)
        now = until
    assert pauses == [60, 120, 240, 480, 960, 1920, 3600, 3600, 3600]
    repeats.record_refusal(b"step", b"next", now, b"8")
    assert repeats.get_active_refusal(b"step", now + 60, b"8") is None
    assert repeats.get_active_refusal(b"step", now + 59, b"8") is not None


def test_refusal_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CACHED_REFUSALS_MAX", 2)
    repeats = RefusalBackoff()
    for number in range(4):
        repeats.record_refusal(bytes([number]), b"intent", 1_000, b"7")
    assert [repeats.get_active_refusal(bytes([n]), 1_001, b"7") is not None for n in range(4)] == [
        False,
        False,
        True,
        True,
    ]

"""Tests how a node tracks runs held in a queue: what each run waits for, shared intents, and cleanup."""

from __future__ import annotations

import dataclasses
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio

from api_calls import (
    build_step_request,
    materialize_output,
    publish_automation_credential,
    run_solo_node,
    submit_step,
)
from comity.node.client import (
    AbandonRunRequest,
    CodedReason,
    HeldRunStatus,
    InputSpec,
    LaunchRequest,
    LaunchResponse,
    LaunchStepSpec,
    NodeClient,
    NotFoundError,
    NotPermittedError,
    OutputSpec,
    RunStatusRequest,
    StepResponse,
    WithdrawalRequest,
)
from comity.node.derived_state.held_run_lookup import UNPOLLED_S_MAX, HeldRun, list_held_runs
from comity.node.derived_state.held_run_signers import find_signable_held_run
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults
from comity.node.intents.runs.held_run_updates import poll_held_run_status, update_held_run
from comity.node.intents.runs.launches import RefusalBackoff, submit_launched_step
from comity.node.notify.notifications import IntentChangeDetector, capture_snapshot
from comity.node.store.rows import IntentRow, RunRow
from comity.node.telemetry import metrics_at_scrape
from comity.protocol.serialization.identifiers import sha256
from command_line import run_comity
from in_process_nodes import DEADLINE_S, InProcessNode, create_coalition, run_connected_nodes
from memory_coalition import NORTH, SOUTH, START, MemoryCoalition
from node_barrier import UNTIL_SETTLED_S
from virtual_time_nodes import create_standalone_core
from waiting import PollTimer
from web_ui_actions import CONTEXT, run_members_with_web_ui

pytestmark = pytest.mark.slow_file


@pytest.fixture
async def solo_node(temp_dir):
    async with run_solo_node(temp_dir) as started_node:
        yield started_node


def build_step_spec(output: str, *inputs: str) -> LaunchStepSpec:
    return LaunchStepSpec(
        output, [OutputSpec(output, media_type="text/csv")], [InputSpec(name) for name in inputs]
    )


async def launch(node: InProcessNode, run: str, *steps: LaunchStepSpec, **changes: Any) -> LaunchResponse:
    code = sha256(b"code").hex()
    request = LaunchRequest(
        "dagster", run, "study", code, list(steps), context=CONTEXT, holds=True, wait_s=UNTIL_SETTLED_S
    )
    return await node.call_api(lambda client: client.submit_launch(dataclasses.replace(request, **changes)))


async def get_run_status(node: InProcessNode, run: str) -> HeldRunStatus:
    (run_status,) = await node.call_api(lambda client: client.get_run_statuses(RunStatusRequest([run])))
    return run_status


async def abandon_run(node: InProcessNode, run: str) -> list[str]:
    return (await node.call_api(lambda client: client.abandon_run(AbandonRunRequest(run)))).withdrawn


async def list_waiting_rows(node: InProcessNode) -> list[Any]:
    rows: list[Any] = await node.call_api(NodeClient.list_waiting_intents, "reader")
    return rows


async def wait_for_waiting_rows(node: InProcessNode, count: int) -> list[Any]:
    wait = PollTimer(DEADLINE_S)
    while len(rows := await list_waiting_rows(node)) != count:
        await wait.pause_async(rows)
    return rows


async def test_identical_schedule_ticks_are_held_only_once(solo_node):
    first = await launch(solo_node, "tick-1", build_step_spec("pooled"), recurring=True)
    assert (first.steps[0].outcome, first.held_already) == ("defer", "")
    for tick in ("tick-2", "tick-3"):
        second_response = await launch(solo_node, tick, build_step_spec("pooled"), recurring=True)
        assert (second_response.steps[0].intent, second_response.held_already) == (
            first.steps[0].intent,
            "tick-1",
        )
        assert (await get_run_status(solo_node, tick)).standing == "unknown"
    # Asked for again itself, it is not held beside itself, nor beside whoever came later.
    # If runs came within one second, the name decides which one was first.
    manual_launch = await launch(solo_node, "unscheduled", build_step_spec("pooled"))
    assert manual_launch.held_already == ""
    assert (await launch(solo_node, "tick-1", build_step_spec("pooled"), recurring=True)).held_already == ""
    # What is not the same waits by itself.
    for other in (
        (build_step_spec("pooled"), build_step_spec("plain/a")),
        (build_step_spec("pooled", "nobodys"),),
    ):
        assert (await launch(solo_node, "other", *other, recurring=True)).held_already == ""
    step_without_input = build_step_spec("plain/a", "patients")
    files = [sha256(name).hex() for name in (b"a.csv", b"b.csv")]
    for run, file in zip(("file-1", "file-2"), files, strict=True):
        response = await launch(solo_node, run, step_without_input, recurring=True, configuration=file)
        assert (response.steps[0].intent, response.held_already) == ("", "")


async def test_every_held_run_reports_status_of_shared_intent(solo_node):
    first = await launch(solo_node, "run-1", build_step_spec("pooled"), recurring=True)
    await launch(solo_node, "run-2", build_step_spec("pooled"))
    for run in ("run-1", "run-2"):
        run_status = await get_run_status(solo_node, run)
        assert (run_status.standing, run_status.steps["pooled"].intent) == ("waits", first.steps[0].intent)
        assert run_status.steps["pooled"].votes == {NORTH: "defer"}
        why: Any = await solo_node.call_api(partial(NodeClient.get_explanation, name=run), "reader")
        assert [entry["intent"]["intent"] for entry in why["intents"]] == [first.steps[0].intent]


async def test_intent_is_withdrawn_when_last_waiting_run_ends(solo_node):
    intent = (
        (await launch(solo_node, "run-1", build_step_spec("pooled"), build_step_spec("plain/a")))
        .steps[0]
        .intent
    )
    await launch(solo_node, "run-2", build_step_spec("pooled"))
    assert await abandon_run(solo_node, "run-1") == []
    assert [row["intent"] for row in await list_waiting_rows(solo_node)] == [intent]
    assert await abandon_run(solo_node, "run-2") == [intent]
    assert await abandon_run(solo_node, "run-2") == []
    assert await list_waiting_rows(solo_node) == []
    details: Any = await solo_node.call_api(lambda client: client.get_intent(intent), "reader")
    assert (details["standing"], details["outcome"]) == ("withdrawn", "refuse")
    # Who wants it again asks anew.
    second_response = await launch(solo_node, "run-1", build_step_spec("pooled"))
    assert (second_response.steps[0].outcome, second_response.steps[0].intent == intent) == ("defer", False)


@pytest.mark.quick
async def test_run_is_held_while_automation_credential_is_missing(temp_dir: Path) -> None:
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH,))) as nodes:
        (step_response,) = (await launch(nodes[NORTH], "run-1", build_step_spec("plain/a"))).steps
        assert (step_response.outcome, [need.code for need in step_response.needs]) == (
            "defer",
            ["credential_missing"],
        )
        assert "comity credential issue" in step_response.needs[0].message
        assert [row["run"] for row in await list_waiting_rows(nodes[NORTH])] == ["run-1"]
        await publish_automation_credential(nodes[NORTH])
        (step_response,) = (await launch(nodes[NORTH], "run-1", build_step_spec("plain/a"))).steps
        assert step_response.outcome == "execute"


async def test_ending_reexecution_withdraws_intent_of_original_run(solo_node):
    # Its step waited for the decision by itself, until the run failed.
    intent = (await launch(solo_node, "run-1", build_step_spec("pooled"), holds=False)).steps[0].intent
    second_response = await launch(solo_node, "run-2", build_step_spec("pooled"), resumes=["run-1"])
    assert second_response.steps[0].intent == intent
    assert await abandon_run(solo_node, "run-2") == [intent]
    assert await list_waiting_rows(solo_node) == []


async def test_held_run_gets_new_intent_when_input_is_rematerialized(solo_node):
    await materialize_output(solo_node, await submit_step(solo_node, build_step_request("plain/a")), b"first")
    before = (await launch(solo_node, "run-1", build_step_spec("pooled", "plain/a"))).steps[0].intent
    assert (await get_run_status(solo_node, "run-1")).standing == "waits"
    await materialize_output(
        solo_node, await submit_step(solo_node, build_step_request("plain/a", run="again")), b"second"
    )
    assert (await get_run_status(solo_node, "run-1")).standing == "ready"
    # As the queue does then. Nobody is asked to approve the intent on the older version any more.
    after = (await launch(solo_node, "run-1", build_step_spec("pooled", "plain/a"))).steps[0].intent
    assert after != before
    assert (await get_run_status(solo_node, "run-1")).standing == "waits"
    assert [row["intent"] for row in await list_waiting_rows(solo_node)] == [after]


async def test_why_reports_code_change_while_run_was_held(solo_node):
    before = sha256(b"code").hex()[:16]
    after = sha256(b"deployed").hex()[:16]
    await launch(solo_node, "run-1", build_step_spec("pooled"))
    why = partial(run_comity, "why", "run-1", "--home", solo_node.home.path)
    assert "requested with code" not in (await trio.to_thread.run_sync(why)).output
    (waiting_row,) = await list_waiting_rows(solo_node)
    # Records tell seconds apart, and nobody deploys within one.
    await solo_node.wait_for_status(lambda status: status["now"] > waiting_row["at"])
    await launch(solo_node, "run-1", build_step_spec("pooled"), code=sha256(b"deployed").hex())
    text = (await trio.to_thread.run_sync(why)).output
    assert f"requested with code {before}\n" in text
    changed = f"the code has changed from {before}\n"
    assert f"requested with code {after}; {changed}" in text


async def test_resumed_or_deduplicated_run_leaves_no_stale_intent(solo_node):
    """People would be asked to approve work on data that was made anew since, until the intent expires."""
    await materialize_output(solo_node, await submit_step(solo_node, build_step_request("plain/a")), b"1")
    await launch(solo_node, "tick-1", build_step_spec("pooled", "plain/a"), recurring=True)
    for number in (2, 3):
        await materialize_output(
            solo_node,
            await submit_step(solo_node, build_step_request("plain/a", run=f"a{number}")),
            b"%d" % number,
        )
        if number == 2:
            await launch(solo_node, "tick-2", build_step_spec("pooled", "plain/a"), recurring=True)
    newest = (
        (await launch(solo_node, "tick-1", build_step_spec("pooled", "plain/a"), recurring=True))
        .steps[0]
        .intent
    )
    assert (
        await launch(solo_node, "tick-2", build_step_spec("pooled", "plain/a"), recurring=True)
    ).held_already == "tick-1"
    assert [row["intent"] for row in await list_waiting_rows(solo_node)] == [newest]
    assert (await launch(solo_node, "tick-1", build_step_spec("plain/b"), wait_s=10.0)).steps[
        0
    ].outcome == "execute"
    assert await list_waiting_rows(solo_node) == []


async def test_ending_held_run_keeps_intent_of_running_step(solo_node):
    step_response = await submit_step(
        solo_node, build_step_request("pooled", run="running", context=CONTEXT, wait_s=UNTIL_SETTLED_S)
    )
    launch_response = await launch(solo_node, "held", build_step_spec("pooled"))
    assert launch_response.steps[0].intent == step_response.intent
    assert await abandon_run(solo_node, "held") == []
    assert [row["intent"] for row in await list_waiting_rows(solo_node)] == [step_response.intent]


async def test_waiting_list_distinguishes_intents_for_same_output(solo_node):
    intent_ids: list[str] = []
    await materialize_output(solo_node, await submit_step(solo_node, build_step_request("plain/b")), b"b")
    for number in (1, 2):
        await materialize_output(
            solo_node,
            await submit_step(solo_node, build_step_request("plain/a", run=f"a{number}")),
            b"%d" % number,
        )
        request = build_step_request(
            "pooled", "plain/a", "plain/b", run=f"run-{number}", job=f"job-{number}", wait_s=UNTIL_SETTLED_S
        )
        intent_ids.append((await submit_step(solo_node, request)).intent)
    rows = sorted(await list_waiting_rows(solo_node), key=lambda row: intent_ids.index(row["intent"]))
    assert [row["assets"][0]["generations"] for row in rows] == [[1], [1]]
    # That both read the same version of plain/b tells nobody anything.
    read = [[(entry["asset"], entry["generation"]) for entry in row["inputs_differ"]] for row in rows]
    assert read == [[(f"{NORTH}/plain/a", 1)], [(f"{NORTH}/plain/a", 2)]]
    text = (
        await trio.to_thread.run_sync(lambda: run_comity("waiting", "--home", solo_node.home.path))
    ).output
    for number in (1, 2):
        assert f"for care, in production, job job-{number}, run run-{number}, step pooled\n" in text
        assert (
            f"unlike the other waiting intents, this one reads {NORTH}/plain/a, generation {number}\n" in text
        )


async def test_partners_are_not_asked_to_approve_withdrawn_intent(temp_dir: Path) -> None:
    async with run_members_with_web_ui(temp_dir) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        launch_response = await launch(north, "run-1", build_step_spec("pooled"), purpose="care")
        (row,) = await wait_for_waiting_rows(south, 1)
        assert [need["code"] for need in row["needs"]] == ["approval"]
        pending_result = await trio.to_thread.run_sync(
            partial(run_comity, "why", "run-1", "--home", south.home.path)
        )
        assert f"comity approve {launch_response.steps[0].intent}" in pending_result.output
        assert await abandon_run(north, "run-1") == [launch_response.steps[0].intent]
        assert await wait_for_waiting_rows(south, 0) == []
        seen: Any = await south.call_api(
            lambda client: client.get_intent(launch_response.steps[0].intent), "reader"
        )
        assert seen["standing"] == "withdrawn"
        # Nor does anybody tell them how to approve it.
        for node in (north, south):
            result = await trio.to_thread.run_sync(
                partial(run_comity, "why", "run-1", "--home", node.home.path)
            )
            assert ": withdrawn (the requesting organization withdrew the intent" in result.output
            assert "comity approve" not in result.output
            assert "comity waiting" not in result.output
            missing_message = (
                "was missing: approval from someone with the "
                "data-protection-officer authority class [approval]\n"
            )
            assert (missing_message in result.output) == (node is south)


async def test_withdrawn_intents_and_held_runs_survive_restart(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH,))
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        removed_intent = (await launch(nodes[NORTH], "run-1", build_step_spec("pooled"))).steps[0].intent
        await abandon_run(nodes[NORTH], "run-1")
        await launch(nodes[NORTH], "run-2", build_step_spec("plain/a", "patients"))
        kept_intent = (await launch(nodes[NORTH], "run-3", build_step_spec("pooled"))).steps[0].intent
        await launch(nodes[NORTH], "run-4", build_step_spec("pooled"))
    async with run_connected_nodes(node_dirs) as nodes:
        north = nodes[NORTH]
        assert {row["intent"] for row in await list_waiting_rows(north)} == {"", kept_intent}
        details: Any = await north.call_api(lambda client: client.get_intent(removed_intent), "reader")
        assert details["standing"] == "withdrawn"
        statuses = [(await get_run_status(north, f"run-{number}")).standing for number in (1, 2, 3, 4)]
        assert statuses == ["decided", "waits", "waits", "waits"]
        assert sorted(await north.call_api(NodeClient.list_held_runs)) == ["run-2", "run-3", "run-4"]


@pytest.mark.quick
async def test_waiting_filters_by_data_class_with_or_without_intent(solo_node):
    async def list_waiting_assets(data_class):
        arguments = ("waiting", "--class", data_class, "--json", "--home", solo_node.home.path)
        rows = (await trio.to_thread.run_sync(run_comity, *arguments)).json
        return [(row["assets"][0]["asset"].partition("/")[2], bool(row["intent"])) for row in rows]

    await launch(solo_node, "run-1", build_step_spec("plain/a", "patients"))
    await launch(solo_node, "run-2", build_step_spec("pooled"))
    assert await list_waiting_assets("plain") == [("plain/a", False)]
    assert await list_waiting_assets("pooled") == [("pooled", True)]


@pytest.mark.quick
async def test_run_with_missing_input_is_listed_until_it_proceeds(solo_node):
    launch_response = await launch(solo_node, "run-1", build_step_spec("plain/a", "patients"))
    assert launch_response.steps[0].intent == ""
    (row,) = await list_waiting_rows(solo_node)
    assert (row["run"], row["standing"], row["assets"][0]["asset"]) == (
        "run-1",
        "unasked",
        f"{NORTH}/plain/a",
    )
    assert [need["code"] for need in row["needs"]] == ["input_without_lineage"]
    result = await trio.to_thread.run_sync(lambda: run_comity("waiting", "--home", solo_node.home.path))
    assert result.output.startswith("clinic-north.example/plain/a: unasked since ")
    assert "\n  run run-1, step plain/a\n" in result.output
    why_result = await trio.to_thread.run_sync(
        lambda: run_comity("why", "run-1", "--home", solo_node.home.path)
    )
    assert why_result.output.startswith(
        f"Run run-1: {NORTH}/plain/a is waiting, and votes cannot be requested"
    )
    assert "node has no materialization record for clinic-north.example/patients" in why_result.output
    assert (await get_run_status(solo_node, "run-1")).standing == "waits"
    await materialize_output(
        solo_node,
        await submit_step(solo_node, build_step_request("patients", purpose="survival_study", run="x")),
        b"p",
    )
    assert (await get_run_status(solo_node, "run-1")).standing == "ready"
    second_response = await launch(solo_node, "run-1", build_step_spec("plain/a", "patients"), wait_s=10.0)
    assert second_response.steps[0].outcome == "execute"
    assert await list_waiting_rows(solo_node) == []
    assert await solo_node.call_api(NodeClient.list_held_runs) == []


@pytest.mark.quick
async def test_relaunch_in_same_second_as_withdrawal_creates_new_intent(solo_node):
    intents: set[str] = set()
    for _ in range(3):
        launch_response = await launch(solo_node, "run-1", build_step_spec("pooled"), wait_s=0.0)
        intents.add(launch_response.steps[0].intent)
        assert await abandon_run(solo_node, "run-1") == [launch_response.steps[0].intent]
    assert len(intents) == 3


@pytest.mark.quick
def test_held_run_is_unlisted_when_queue_stops_polling() -> None:
    core = create_standalone_core(MemoryCoalition(), NORTH)
    request = LaunchRequest("dagster", "run-1", "study", "", [build_step_spec("plain/a")], holds=True)
    update_held_run(core, request, [(request.steps[0], StepResponse(intent="", outcome="defer"))])

    def set_last_contact(age_s: int) -> None:
        (row,) = core.store.list_runs()
        core.store.save_run(dataclasses.replace(row, updated=core.clock.now() - age_s))

    set_last_contact(UNPOLLED_S_MAX)
    assert [held_run.run for held_run in list_held_runs(core)] == ["run-1"]
    set_last_contact(UNPOLLED_S_MAX + 1)
    assert list_held_runs(core) == []
    # Its queue asks again, so it is there.
    assert poll_held_run_status(core, "run-1") is not None
    assert [held_run.run for held_run in list_held_runs(core)] == ["run-1"]


@pytest.mark.quick
def test_ticket_for_multi_purpose_run_has_no_purpose() -> None:
    """A ticket for one purpose would not cover the other steps."""
    coalition = MemoryCoalition()
    core = create_standalone_core(coalition, NORTH)
    defaults = StepDefaults("survival_study", coalition[NORTH].credentials["automation/main"][1].id)
    steps = [build_step_spec("plain/a"), dataclasses.replace(build_step_spec("plain/b"), purpose="care")]
    for requested_steps, purpose in ((steps[:1], "survival_study"), (steps, "")):
        request = LaunchRequest(
            "dagster", "run-1", "study", sha256(b"code").hex(), requested_steps, holds=True
        )
        responses = [
            (step, submit_launched_step(core, request, step, defaults, RefusalBackoff()))
            for step in requested_steps
        ]
        update_held_run(core, request, responses)
        intent = core.record_set.get(bytes.fromhex(responses[0][1].intent))
        assert find_signable_held_run(core, intent, [{"code": "launch_ticket"}], "")["purpose"] == purpose


@pytest.mark.quick
def test_run_with_missing_input_notifies_only_once() -> None:
    core = create_standalone_core(MemoryCoalition(), NORTH)
    detector = IntentChangeDetector()
    request = LaunchRequest("dagster", "run-1", "study", "", [build_step_spec("plain/a")], holds=True)
    cause = CodedReason("input_without_lineage", message="it is not here")
    update_held_run(
        core, request, [(request.steps[0], StepResponse(intent="", outcome="defer", causes=[cause]))]
    )

    def list_events() -> list[tuple[str, str]]:
        return [
            (change.event, change.row["run"])
            for change in detector.detect_changes(capture_snapshot(core, detector.reported_intents))
        ]

    assert list_events() == [("waits", "run-1")]
    assert list_events() == []
    core.store.delete_run("run-1")
    assert list_events() == []
    assert detector.reported_intents == ()


@pytest.mark.quick
def test_run_status_is_unknown_if_intent_was_not_resumed_after_restart() -> None:
    core = create_standalone_core(MemoryCoalition(), NORTH)
    intent = bytes(32)
    request = LaunchRequest("dagster", "run-1", "study", "", [build_step_spec("plain/a")], holds=True)
    update_held_run(core, request, [(request.steps[0], StepResponse(intent=intent.hex(), outcome="defer"))])
    for status, expected in (("expired", "unknown"), ("withdrawn", "withdrawn")):
        core.store.save_intent(IntentRow(intent, "run-1", "plain/a", b"", status, b"", updated=1))
        run_status = poll_held_run_status(core, "run-1")
        assert run_status is not None
        assert run_status.standing == expected


async def test_operator_withdrawal_of_intent_updates_its_held_runs(solo_node):
    intent = (await launch(solo_node, "run-1", build_step_spec("pooled"))).steps[0].intent
    arguments = ("intent", "withdraw", intent[:12], "--home", solo_node.home.path)
    result = await trio.to_thread.run_sync(lambda: run_comity(*arguments))
    assert "All members will be notified" in result.output
    run_status = await get_run_status(solo_node, "run-1")
    assert run_status.standing == "withdrawn"
    assert [cause.code for cause in run_status.steps["pooled"].causes] == ["intent_revoked"]
    for invalid_intent, error in ((intent, NotPermittedError), ("ab" * 32, NotFoundError)):
        with pytest.raises(error):
            await solo_node.call_api(
                partial(NodeClient.withdraw_intent, form=WithdrawalRequest(invalid_intent)), "operator"
            )


@pytest.mark.quick
def test_oldest_wait_metric_counts_from_when_run_was_first_held() -> None:
    core = create_standalone_core(MemoryCoalition(), NORTH)
    held_run = HeldRun("run-1", "run-1", "study", "", START - 700, [])
    core.store.save_run(RunRow("run-1", state=msgspec.json.encode(held_run), updated=START))
    service = SimpleNamespace(
        core=core, get_connected_members=frozenset, get_connected_nodes=frozenset, last_synced_at={}
    )
    assert metrics_at_scrape._snapshot_coalition(service, {}).oldest_s == 700

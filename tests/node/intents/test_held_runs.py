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
async def house(place):
    async with run_solo_node(place) as running:
        yield running


def unit(output: str, *inputs: str) -> LaunchStepSpec:
    return LaunchStepSpec(
        output, [OutputSpec(output, media_type="text/csv")], [InputSpec(each) for each in inputs]
    )


async def launch(house: InProcessNode, run: str, *steps: LaunchStepSpec, **changes: Any) -> LaunchResponse:
    code = sha256(b"code").hex()
    form = LaunchRequest(
        "dagster", run, "study", code, list(steps), context=CONTEXT, holds=True, wait_s=UNTIL_SETTLED_S
    )
    return await house.call_api(lambda client: client.submit_launch(dataclasses.replace(form, **changes)))


async def standing(house: InProcessNode, run: str) -> HeldRunStatus:
    (said,) = await house.call_api(lambda client: client.get_run_statuses(RunStatusRequest([run])))
    return said


async def end(house: InProcessNode, run: str) -> list[str]:
    return (await house.call_api(lambda client: client.abandon_run(AbandonRunRequest(run)))).withdrawn


async def waiting(house: InProcessNode) -> list[Any]:
    rows: list[Any] = await house.call_api(NodeClient.list_waiting_intents, "reader")
    return rows


async def until_waiting(house: InProcessNode, count: int) -> list[Any]:
    wait = PollTimer(DEADLINE_S)
    while len(rows := await waiting(house)) != count:
        await wait.pause_async(rows)
    return rows


async def test_identical_schedule_ticks_are_held_only_once(house):
    first = await launch(house, "tick-1", unit("pooled"), recurring=True)
    assert (first.steps[0].outcome, first.held_already) == ("defer", "")
    for tick in ("tick-2", "tick-3"):
        again = await launch(house, tick, unit("pooled"), recurring=True)
        assert (again.steps[0].intent, again.held_already) == (first.steps[0].intent, "tick-1")
        assert (await standing(house, tick)).standing == "unknown"
    # Asked for again itself, it is not held beside itself, nor beside whoever came later.
    # If runs came within one second, the name decides which one was first.
    by_hand = await launch(house, "unscheduled", unit("pooled"))
    assert by_hand.held_already == ""
    assert (await launch(house, "tick-1", unit("pooled"), recurring=True)).held_already == ""
    # What is not the same waits by itself.
    for other in (unit("pooled"), unit("plain/a")), (unit("pooled", "nobodys"),):
        assert (await launch(house, "other", *other, recurring=True)).held_already == ""
    lacking = unit("plain/a", "patients")
    files = [sha256(name).hex() for name in (b"a.csv", b"b.csv")]
    for run, file in zip(("file-1", "file-2"), files, strict=True):
        said = await launch(house, run, lacking, recurring=True, configuration=file)
        assert (said.steps[0].intent, said.held_already) == ("", "")


async def test_every_held_run_reports_status_of_shared_intent(house):
    first = await launch(house, "run-1", unit("pooled"), recurring=True)
    await launch(house, "run-2", unit("pooled"))
    for run in ("run-1", "run-2"):
        said = await standing(house, run)
        assert (said.standing, said.steps["pooled"].intent) == ("waits", first.steps[0].intent)
        assert said.steps["pooled"].votes == {NORTH: "defer"}
        why: Any = await house.call_api(partial(NodeClient.get_explanation, name=run), "reader")
        assert [each["intent"]["intent"] for each in why["intents"]] == [first.steps[0].intent]


async def test_intent_is_withdrawn_when_last_waiting_run_ends(house):
    intent = (await launch(house, "run-1", unit("pooled"), unit("plain/a"))).steps[0].intent
    await launch(house, "run-2", unit("pooled"))
    assert await end(house, "run-1") == []
    assert [row["intent"] for row in await waiting(house)] == [intent]
    assert await end(house, "run-2") == [intent]
    assert await end(house, "run-2") == []
    assert await waiting(house) == []
    shown: Any = await house.call_api(lambda client: client.get_intent(intent), "reader")
    assert (shown["standing"], shown["outcome"]) == ("withdrawn", "refuse")
    # Who wants it again asks anew.
    again = await launch(house, "run-1", unit("pooled"))
    assert (again.steps[0].outcome, again.steps[0].intent == intent) == ("defer", False)


@pytest.mark.quick
async def test_run_is_held_while_automation_credential_is_missing(place: Path) -> None:
    async with run_connected_nodes(create_coalition(place, (NORTH,))) as houses:
        (said,) = (await launch(houses[NORTH], "run-1", unit("plain/a"))).steps
        assert (said.outcome, [need.code for need in said.needs]) == ("defer", ["credential_missing"])
        assert "comity credential issue" in said.needs[0].message
        assert [row["run"] for row in await waiting(houses[NORTH])] == ["run-1"]
        await publish_automation_credential(houses[NORTH])
        (said,) = (await launch(houses[NORTH], "run-1", unit("plain/a"))).steps
        assert said.outcome == "execute"


async def test_ending_reexecution_withdraws_intent_of_original_run(house):
    # Its step waited for the decision by itself, until the run failed.
    intent = (await launch(house, "run-1", unit("pooled"), holds=False)).steps[0].intent
    again = await launch(house, "run-2", unit("pooled"), resumes=["run-1"])
    assert again.steps[0].intent == intent
    assert await end(house, "run-2") == [intent]
    assert await waiting(house) == []


async def test_held_run_gets_new_intent_when_input_is_rematerialized(house):
    await materialize_output(house, await submit_step(house, build_step_request("plain/a")), b"first")
    before = (await launch(house, "run-1", unit("pooled", "plain/a"))).steps[0].intent
    assert (await standing(house, "run-1")).standing == "waits"
    await materialize_output(
        house, await submit_step(house, build_step_request("plain/a", run="again")), b"second"
    )
    assert (await standing(house, "run-1")).standing == "ready"
    # As the queue does then. Nobody is asked to approve the intent on the older version any more.
    after = (await launch(house, "run-1", unit("pooled", "plain/a"))).steps[0].intent
    assert after != before
    assert (await standing(house, "run-1")).standing == "waits"
    assert [row["intent"] for row in await waiting(house)] == [after]


async def test_why_reports_code_change_while_run_was_held(house):
    before = sha256(b"code").hex()[:16]
    after = sha256(b"deployed").hex()[:16]
    await launch(house, "run-1", unit("pooled"))
    why = partial(run_comity, "why", "run-1", "--home", house.home.path)
    assert "requested with code" not in (await trio.to_thread.run_sync(why)).output
    (asked,) = await waiting(house)
    # Records tell seconds apart, and nobody deploys within one.
    await house.wait_for_status(lambda status: status["now"] > asked["at"])
    await launch(house, "run-1", unit("pooled"), code=sha256(b"deployed").hex())
    text = (await trio.to_thread.run_sync(why)).output
    assert f"requested with code {before}\n" in text
    changed = f"the code has changed from {before}\n"
    assert f"requested with code {after}; {changed}" in text


async def test_resumed_or_deduplicated_run_leaves_no_stale_intent(house):
    """People would be asked to approve work on data that was made anew since, until the intent expires."""
    await materialize_output(house, await submit_step(house, build_step_request("plain/a")), b"1")
    await launch(house, "tick-1", unit("pooled", "plain/a"), recurring=True)
    for number in (2, 3):
        await materialize_output(
            house, await submit_step(house, build_step_request("plain/a", run=f"a{number}")), b"%d" % number
        )
        if number == 2:
            await launch(house, "tick-2", unit("pooled", "plain/a"), recurring=True)
    newest = (await launch(house, "tick-1", unit("pooled", "plain/a"), recurring=True)).steps[0].intent
    assert (await launch(house, "tick-2", unit("pooled", "plain/a"), recurring=True)).held_already == "tick-1"
    assert [row["intent"] for row in await waiting(house)] == [newest]
    assert (await launch(house, "tick-1", unit("plain/b"), wait_s=10.0)).steps[0].outcome == "execute"
    assert await waiting(house) == []


async def test_ending_held_run_keeps_intent_of_running_step(house):
    asked = await submit_step(
        house, build_step_request("pooled", run="running", context=CONTEXT, wait_s=UNTIL_SETTLED_S)
    )
    launched = await launch(house, "held", unit("pooled"))
    assert launched.steps[0].intent == asked.intent
    assert await end(house, "held") == []
    assert [row["intent"] for row in await waiting(house)] == [asked.intent]


async def test_waiting_list_distinguishes_intents_for_same_output(house):
    asked: list[str] = []
    await materialize_output(house, await submit_step(house, build_step_request("plain/b")), b"b")
    for number in (1, 2):
        await materialize_output(
            house, await submit_step(house, build_step_request("plain/a", run=f"a{number}")), b"%d" % number
        )
        form = build_step_request(
            "pooled", "plain/a", "plain/b", run=f"run-{number}", job=f"job-{number}", wait_s=UNTIL_SETTLED_S
        )
        asked.append((await submit_step(house, form)).intent)
    rows = sorted(await waiting(house), key=lambda row: asked.index(row["intent"]))
    assert [row["assets"][0]["generations"] for row in rows] == [[1], [1]]
    # That both read the same version of plain/b tells nobody anything.
    read = [[(each["asset"], each["generation"]) for each in row["inputs_differ"]] for row in rows]
    assert read == [[(f"{NORTH}/plain/a", 1)], [(f"{NORTH}/plain/a", 2)]]
    text = (await trio.to_thread.run_sync(lambda: run_comity("waiting", "--home", house.home.path))).output
    for number in (1, 2):
        assert f"for care, in production, job job-{number}, run run-{number}, step pooled\n" in text
        assert (
            f"unlike the other waiting intents, this one reads {NORTH}/plain/a, generation {number}\n" in text
        )


async def test_partners_are_not_asked_to_approve_withdrawn_intent(place: Path) -> None:
    async with run_members_with_web_ui(place) as houses:
        north = houses[NORTH]
        south = houses[SOUTH]
        asked = await launch(north, "run-1", unit("pooled"), purpose="care")
        (row,) = await until_waiting(south, 1)
        assert [need["code"] for need in row["needs"]] == ["approval"]
        open_ = await trio.to_thread.run_sync(partial(run_comity, "why", "run-1", "--home", south.home.path))
        assert f"comity approve {asked.steps[0].intent}" in open_.output
        assert await end(north, "run-1") == [asked.steps[0].intent]
        assert await until_waiting(south, 0) == []
        seen: Any = await south.call_api(lambda client: client.get_intent(asked.steps[0].intent), "reader")
        assert seen["standing"] == "withdrawn"
        # Nor does anybody tell them how to approve it.
        for house in (north, south):
            said = await trio.to_thread.run_sync(
                partial(run_comity, "why", "run-1", "--home", house.home.path)
            )
            assert ": withdrawn (the requesting organization withdrew the intent" in said.output
            assert "comity approve" not in said.output
            assert "comity waiting" not in said.output
            missed = "was missing: approval from someone with the data-protection-officer authority class [approval]\n"
            assert (missed in said.output) == (house is south)


async def test_withdrawn_intents_and_held_runs_survive_restart(place: Path) -> None:
    homes = create_coalition(place, (NORTH,))
    async with run_connected_nodes(homes) as houses:
        await publish_automation_credential(houses[NORTH])
        gone = (await launch(houses[NORTH], "run-1", unit("pooled"))).steps[0].intent
        await end(houses[NORTH], "run-1")
        await launch(houses[NORTH], "run-2", unit("plain/a", "patients"))
        kept = (await launch(houses[NORTH], "run-3", unit("pooled"))).steps[0].intent
        await launch(houses[NORTH], "run-4", unit("pooled"))
    async with run_connected_nodes(homes) as houses:
        north = houses[NORTH]
        assert {row["intent"] for row in await waiting(north)} == {"", kept}
        shown: Any = await north.call_api(lambda client: client.get_intent(gone), "reader")
        assert shown["standing"] == "withdrawn"
        stands = [(await standing(north, f"run-{number}")).standing for number in (1, 2, 3, 4)]
        assert stands == ["decided", "waits", "waits", "waits"]
        assert sorted(await north.call_api(NodeClient.list_held_runs)) == ["run-2", "run-3", "run-4"]


@pytest.mark.quick
async def test_waiting_filters_by_data_class_with_or_without_intent(house):
    async def assets_of(data_class):
        words = ("waiting", "--class", data_class, "--json", "--home", house.home.path)
        rows = (await trio.to_thread.run_sync(run_comity, *words)).json
        return [(row["assets"][0]["asset"].partition("/")[2], bool(row["intent"])) for row in rows]

    await launch(house, "run-1", unit("plain/a", "patients"))
    await launch(house, "run-2", unit("pooled"))
    assert await assets_of("plain") == [("plain/a", False)]
    assert await assets_of("pooled") == [("pooled", True)]


@pytest.mark.quick
async def test_run_with_missing_input_is_listed_until_it_proceeds(house):
    held = await launch(house, "run-1", unit("plain/a", "patients"))
    assert held.steps[0].intent == ""
    (row,) = await waiting(house)
    assert (row["run"], row["standing"], row["assets"][0]["asset"]) == (
        "run-1",
        "unasked",
        f"{NORTH}/plain/a",
    )
    assert [need["code"] for need in row["needs"]] == ["input_without_lineage"]
    said = await trio.to_thread.run_sync(lambda: run_comity("waiting", "--home", house.home.path))
    assert said.output.startswith("clinic-north.example/plain/a: unasked since ")
    assert "\n  run run-1, step plain/a\n" in said.output
    told = await trio.to_thread.run_sync(lambda: run_comity("why", "run-1", "--home", house.home.path))
    assert told.output.startswith(f"Run run-1: {NORTH}/plain/a is waiting, and votes cannot be requested")
    assert "node has no materialization record for clinic-north.example/patients" in told.output
    assert (await standing(house, "run-1")).standing == "waits"
    await materialize_output(
        house,
        await submit_step(house, build_step_request("patients", purpose="survival_study", run="x")),
        b"p",
    )
    assert (await standing(house, "run-1")).standing == "ready"
    again = await launch(house, "run-1", unit("plain/a", "patients"), wait_s=10.0)
    assert again.steps[0].outcome == "execute"
    assert await waiting(house) == []
    assert await house.call_api(NodeClient.list_held_runs) == []


@pytest.mark.quick
async def test_relaunch_in_same_second_as_withdrawal_creates_new_intent(house):
    intents: set[str] = set()
    for _ in range(3):
        asked = await launch(house, "run-1", unit("pooled"), wait_s=0.0)
        intents.add(asked.steps[0].intent)
        assert await end(house, "run-1") == [asked.steps[0].intent]
    assert len(intents) == 3


@pytest.mark.quick
def test_held_run_is_unlisted_when_queue_stops_polling() -> None:
    core = create_standalone_core(MemoryCoalition(), NORTH)
    form = LaunchRequest("dagster", "run-1", "study", "", [unit("plain/a")], holds=True)
    update_held_run(core, form, [(form.steps[0], StepResponse(intent="", outcome="defer"))])

    def heard(ago: int) -> None:
        (row,) = core.store.list_runs()
        core.store.save_run(dataclasses.replace(row, updated=core.clock.now() - ago))

    heard(UNPOLLED_S_MAX)
    assert [held.run for held in list_held_runs(core)] == ["run-1"]
    heard(UNPOLLED_S_MAX + 1)
    assert list_held_runs(core) == []
    # Its queue asks again, so it is there.
    assert poll_held_run_status(core, "run-1") is not None
    assert [held.run for held in list_held_runs(core)] == ["run-1"]


@pytest.mark.quick
def test_ticket_for_multi_purpose_run_has_no_purpose() -> None:
    """A ticket for one purpose would not cover the other steps."""
    world = MemoryCoalition()
    core = create_standalone_core(world, NORTH)
    defaults = StepDefaults("survival_study", world[NORTH].credentials["automation/main"][1].id)
    steps = [unit("plain/a"), dataclasses.replace(unit("plain/b"), purpose="care")]
    for asked, purpose in ((steps[:1], "survival_study"), (steps, "")):
        form = LaunchRequest("dagster", "run-1", "study", sha256(b"code").hex(), asked, holds=True)
        said = [(each, submit_launched_step(core, form, each, defaults, RefusalBackoff())) for each in asked]
        update_held_run(core, form, said)
        intent = core.record_set.get(bytes.fromhex(said[0][1].intent))
        assert find_signable_held_run(core, intent, [{"code": "launch_ticket"}], "")["purpose"] == purpose


@pytest.mark.quick
def test_run_with_missing_input_notifies_only_once() -> None:
    core = create_standalone_core(MemoryCoalition(), NORTH)
    teller = IntentChangeDetector()
    form = LaunchRequest("dagster", "run-1", "study", "", [unit("plain/a")], holds=True)
    cause = CodedReason("input_without_lineage", message="it is not here")
    update_held_run(core, form, [(form.steps[0], StepResponse(intent="", outcome="defer", causes=[cause]))])

    def told() -> list[tuple[str, str]]:
        return [
            (each.event, each.row["run"])
            for each in teller.detect_changes(capture_snapshot(core, teller.reported_intents))
        ]

    assert told() == [("waits", "run-1")]
    assert told() == []
    core.store.delete_run("run-1")
    assert told() == []
    assert teller.reported_intents == ()


@pytest.mark.quick
def test_run_status_is_unknown_if_intent_was_not_resumed_after_restart() -> None:
    core = create_standalone_core(MemoryCoalition(), NORTH)
    intent = bytes(32)
    form = LaunchRequest("dagster", "run-1", "study", "", [unit("plain/a")], holds=True)
    update_held_run(core, form, [(form.steps[0], StepResponse(intent=intent.hex(), outcome="defer"))])
    for status, stands in (("expired", "unknown"), ("withdrawn", "withdrawn")):
        core.store.save_intent(IntentRow(intent, "run-1", "plain/a", b"", status, b"", updated=1))
        said = poll_held_run_status(core, "run-1")
        assert said is not None
        assert said.standing == stands


async def test_operator_withdrawal_of_intent_updates_its_held_runs(house):
    intent = (await launch(house, "run-1", unit("pooled"))).steps[0].intent
    words = ("intent", "withdraw", intent[:12], "--home", house.home.path)
    said = await trio.to_thread.run_sync(lambda: run_comity(*words))
    assert "All members will be notified" in said.output
    stands = await standing(house, "run-1")
    assert stands.standing == "withdrawn"
    assert [cause.code for cause in stands.steps["pooled"].causes] == ["intent_revoked"]
    for wrong, error in ((intent, NotPermittedError), ("ab" * 32, NotFoundError)):
        with pytest.raises(error):
            await house.call_api(
                partial(NodeClient.withdraw_intent, form=WithdrawalRequest(wrong)), "operator"
            )


@pytest.mark.quick
def test_oldest_wait_metric_counts_from_when_run_was_first_held() -> None:
    core = create_standalone_core(MemoryCoalition(), NORTH)
    held = HeldRun("run-1", "run-1", "study", "", START - 700, [])
    core.store.save_run(RunRow("run-1", state=msgspec.json.encode(held), updated=START))
    service = SimpleNamespace(
        core=core, get_connected_members=frozenset, get_connected_nodes=frozenset, last_synced_at={}
    )
    assert metrics_at_scrape._snapshot_coalition(service, {}).oldest_s == 700

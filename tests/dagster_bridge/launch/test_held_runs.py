"""Tests concurrent held runs and how the node is notified when they end, with a real run queue and a fake node."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from comity.dagster_bridge.launch.coordinator import RECONCILE_INTERVAL_S, RELAUNCH_DELAY_S_MIN
from comity.node.client import CodedReason, StepRequest, StepResponse
from comity.node.client.step_schemas import PartitionReference
from dagster_queue import RunQueue
from fake_node import (
    MEMBER,
    FakeNode,
    create_fake_node_directory,
    decide_defer,
    decide_execute,
    decide_refuse,
)
from launch_gate_project import open_launch_queue

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

TICK = {"dagster/schedule_name": "nightly"}


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with (
        create_fake_node_directory() as home,
        FakeNode(home, {"a": decide_defer}, decide_execute).serve() as running,
    ):
        running.set_governed_patterns("*/a")
        yield running


@pytest.fixture
def made(tmp_path: Path, node: FakeNode) -> Iterator[RunQueue]:
    with open_launch_queue(tmp_path, node) as made:
        yield made


def submitted(made: RunQueue, *assets: str, **options: Any) -> str:
    """Submit a run, and let the daemon take one turn."""
    run = made.submit(*assets, **options)
    made.run_daemon_iterations()
    return run


def lacking(form: StepRequest) -> StepResponse:
    """What it reads is not here: no intent could be filed."""
    cause = CodedReason("input_without_lineage", message="this node has no record of how it was made")
    return StepResponse(intent="", outcome="defer", causes=[cause], needs=[cause])


def asked_at(made: RunQueue, run: str) -> int:
    return made.get_tag_timestamp(run, "asked_at")


def test_duplicate_scheduled_run_is_canceled_and_references_held_run(made: RunQueue, node: FakeNode) -> None:
    first = submitted(made, "a", tags=TICK)
    node.held_already = first
    later = [made.submit("a", tags=TICK) for _ in range(2)]
    by_hand = submitted(made, "a")
    assert [made.get_status(run) for run in (first, *later, by_hand)] == [
        "QUEUED",
        "CANCELED",
        "CANCELED",
        "QUEUED",
    ]
    assert [(form.recurring, form.holds) for form in node.launches] == [(True, True)] * 3 + [(False, True)]
    tags = made.get_comity_tags(later[0])
    assert (tags["reason"], tags["equal_run"]) == ("equal_run", first)
    ((message, metadata),) = made.list_bridge_messages(later[0])
    assert message.startswith(f"Comity: Run {first} is already on hold for the same")
    assert metadata["comity/run"] == first
    assert metadata["comity/votes"]


@pytest.mark.quick
def test_manual_reexecution_is_not_treated_as_scheduled_run(made: RunQueue, node: FakeNode) -> None:
    """Dagster copies the tags of the schedule; what its daemon tries again has one more."""
    first = submitted(made, "a", tags=TICK)
    node.held_already = first
    by_hand = made.submit("a", tags=TICK, again=first)
    by_daemon = submitted(made, "a", tags={**TICK, "dagster/retry_number": "1"}, again=first)
    assert {form.run: form.recurring for form in node.launches} == {
        first: True,
        by_hand: False,
        by_daemon: True,
    }
    assert (made.get_status(by_hand), made.get_status(by_daemon)) == ("QUEUED", "CANCELED")


def test_finished_run_does_not_cause_scheduled_run_to_be_canceled(made: RunQueue, node: FakeNode) -> None:
    first = submitted(made, "a", tags=TICK)
    node.held_already = first
    # By force: nobody tells our queue.
    made.instance.report_run_canceled(made.get_run(first))
    later = submitted(made, "a", tags=TICK)
    assert (made.get_status(later), node.ended_runs) == ("QUEUED", [first])


def test_runs_sharing_permit_launch_one_at_a_time(made: RunQueue, node: FakeNode) -> None:
    runs = [made.submit("a"), made.submit("a")]
    made.run_daemon_iterations()
    node.decisions["a"] = decide_execute
    made.run_daemon_iterations(2)
    (first,) = made.launched_run_ids
    (second,) = set(runs) - {first}
    assert made.get_status(second) == "QUEUED"
    assert (made.get_comity_tags(second)["hold"], made.get_comity_tags(second)["equal_run"]) == (
        "held",
        first,
    )
    before = len(node.launches)
    made.instance.report_run_failed(made.get_run(first))
    made.run_daemon_iterations()
    assert list(made.launched_run_ids) == [first, second]
    assert len(node.launches) == before + 1


def test_launch_request_lists_other_active_runs(tmp_path: Path, node: FakeNode) -> None:
    node.set_governed_patterns("*/a", "*/other")
    node.decisions = {"a": decide_execute, "other": decide_defer}
    with open_launch_queue(tmp_path, node) as made:
        held = made.submit("other")
        over = made.submit("a")
        going = made.submit("a")
        made.run_daemon_iterations()
        made.instance.report_run_failed(made.get_run(over))
        # It has left the hold and not the queue, and whoever comes now goes before it.
        leaving = made.submit("a", tags={"comity/hold": "released"})
        last = submitted(made, "a", tags={"dagster/priority": "1"})
        named = {form.run: set(form.going) for form in node.launches}
        assert named == {
            held: set(),
            over: set(),
            going: {over},
            last: {going, leaving},
            leaving: {going, last},
        }


def test_node_is_notified_whenever_held_run_ends(tmp_path: Path, node: FakeNode) -> None:
    with open_launch_queue(tmp_path, node, launcher={"hold_max_s": 100}) as made:
        cancelled, old, forced = (made.submit("a") for _ in range(3))
        made.run_daemon_iterations()
        made.instance.run_coordinator.cancel_run(cancelled)
        assert node.ended_runs == [cancelled]
        made.instance.report_run_canceled(made.get_run(forced))
        node.remembered = [forced, old, "of another orchestrator"]
        now = time.time() + RECONCILE_INTERVAL_S
        made.coordinator.poll_runs(now)
        assert node.ended_runs == [cancelled, forced]
        made.coordinator.poll_runs(now + 100)
        assert made.get_status(old) == "FAILURE"
        assert node.ended_runs == [cancelled, forced, old]


def test_node_is_notified_of_run_canceled_during_vote(made: RunQueue, node: FakeNode) -> None:
    run = made.submit("a")

    def cancelled(form: StepRequest) -> StepResponse:
        made.instance.report_run_canceled(made.get_run(run))
        return decide_defer(form)

    node.decisions["a"] = cancelled
    made.run_daemon_iterations()
    assert (made.get_status(run), node.ended_runs) == ("CANCELED", [run])


def test_run_with_withdrawn_intent_is_canceled_without_new_request(made: RunQueue, node: FakeNode) -> None:
    run = submitted(made, "a")
    node.stands[run] = "withdrawn"
    made.run_daemon_iterations(2)
    assert (made.get_status(run), len(node.launches), node.ended_runs) == ("CANCELED", 1, [run])
    ((message, metadata),) = made.list_bridge_messages(run)
    assert "has been withdrawn at the node" in message
    assert metadata["comity/votes"]


@pytest.mark.quick
def test_held_run_tag_shows_who_declined_with_reason_and_remedy(made: RunQueue, node: FakeNode) -> None:
    said = "declined by spiffe://clinic-south.example/operator/1, dpo of clinic-south.example: too early"

    def declined(form: StepRequest) -> StepResponse:
        cause = CodedReason("approval_declined", {"reason": "too early"}, message=said)
        return replace(decide_defer(form), causes=[cause])

    run = submitted(made, "a")
    assert "declined" not in made.get_comity_tags(run)["needs"]
    node.decisions["a"] = declined
    made.run_daemon_iterations()
    tags = made.get_comity_tags(run)
    assert tags["needs"].startswith(f"{said} (change the request, or withdraw it with ")
    assert f"comity intent withdraw {tags['intent']}`)" in tags["needs"]
    assert "an approval by health/dpo" in tags["needs"]
    # Taken back, it is said no more.
    node.decisions["a"] = decide_defer
    made.run_daemon_iterations()
    assert "declined" not in made.get_comity_tags(run)["needs"]


def test_run_held_for_missing_input_is_released_when_input_arrives(made: RunQueue, node: FakeNode) -> None:
    node.decisions["a"] = lacking
    run = submitted(made, "a")
    assert (made.get_status(run), made.get_comity_tags(run)["reason"]) == ("QUEUED", "input_without_lineage")
    made.coordinator.poll_runs(asked_at(made, run) + RELAUNCH_DELAY_S_MIN - 1)
    assert made.get_comity_tags(run)["hold"] == "held"
    # Whoever makes it may have told this node nothing: asked for again, the node asks there.
    made.coordinator.poll_runs(asked_at(made, run) + RELAUNCH_DELAY_S_MIN)
    made.run_daemon_iterations()
    assert (made.get_comity_tags(run)["hold"], len(node.launches)) == ("held", 2)
    since = made.get_tag_timestamp(run, "held_since")
    made.instance.add_run_tags(run, {"comity/held_since": str(since - 10_000)})
    later = asked_at(made, run) + RELAUNCH_DELAY_S_MIN
    made.coordinator.poll_runs(later)
    assert made.get_comity_tags(run)["hold"] == "held"
    node.stands[run] = "ready"
    made.coordinator.poll_runs(later)
    assert made.get_comity_tags(run)["hold"] == "released"


OVER = {"hold": "released", "held_since": "not held any more", "needs": "nothing any more"}


def test_hold_tags_are_reset_when_run_is_no_longer_held(tmp_path: Path, node: FakeNode) -> None:
    with open_launch_queue(tmp_path, node, launcher={"hold_max_s": 100}) as made:
        cancelled, forced, too_long = (made.submit("a") for _ in range(3))
        made.run_daemon_iterations()
        made.instance.run_coordinator.cancel_run(cancelled)
        made.instance.report_run_canceled(made.get_run(forced))
        node.remembered = [forced]
        made.coordinator.poll_runs(time.time() + RECONCILE_INTERVAL_S)
        made.coordinator.poll_runs(time.time() + RECONCILE_INTERVAL_S + 100)
        for run in (cancelled, forced, too_long):
            assert made.get_run(run).is_finished
            assert made.get_comity_tags(run).items() >= OVER.items()
        refusing = made.submit("a")
        permitted = made.submit("other")
        node.set_governed_patterns("*/a", "*/other")
        node.decisions["other"] = decide_defer
        made.run_daemon_iterations()
        node.decisions |= {"a": decide_refuse, "other": decide_execute}
        made.run_daemon_iterations(2)
        assert (made.get_status(refusing), list(made.launched_run_ids)) == ("FAILURE", [permitted])
        assert made.get_comity_tags(refusing).items() >= (OVER | {"reason": "purpose_not_allowed"}).items()
        assert (
            made.get_comity_tags(permitted).items()
            >= (OVER | {"outcome": "execute", "reason": "permitted"}).items()
        )


def test_hold_timeout_honors_legacy_held_since_tag(tmp_path: Path, node: FakeNode) -> None:
    with open_launch_queue(tmp_path, node, launcher={"hold_max_s": 100}) as made:
        run = submitted(made, "a")
        since = made.get_tag_timestamp(run, "held_since")
        made.instance.add_run_tags(run, {"comity/held_since": str(since - 50)})
        made.coordinator.poll_runs(since + 50)
        assert (made.get_status(run), made.get_tag_timestamp(run, "held_since")) == ("QUEUED", since - 50)
        made.coordinator.poll_runs(since + 51)
        assert made.get_status(run) == "FAILURE"


@pytest.mark.quick
def test_run_process_does_not_poll_held_runs(made: RunQueue) -> None:
    run = made.submit("a", tags={"comity/hold": "held"})
    # As every executor does.
    made.instance.event_log_storage.get_pool_config()
    assert "held_since" not in made.get_comity_tags(run)
    made.run_daemon_iterations()
    assert "held_since" in made.get_comity_tags(run)


def test_deferred_outputs_are_split_into_separate_held_run(tmp_path: Path, node: FakeNode) -> None:
    def without_two(form: StepRequest) -> StepResponse:
        said = decide_execute(form)
        outputs = [each for each in said.outputs if each.asset != f"{MEMBER}/two"]
        return replace(
            said, outcome="restrict", outputs=outputs, left_waiting=[PartitionReference(f"{MEMBER}/two")]
        )

    node.set_governed_patterns("*/one", "*/two")
    node.decisions["parts"] = [without_two, decide_execute, decide_defer]
    with open_launch_queue(tmp_path, node) as made:
        run = submitted(made, "one", "two")
        assert made.get_status(run) == "CANCELED"
        goes, waits = made.get_comity_tags(run)["narrowed_to"].split(", ")
        selections = [made.get_run(each).asset_selection or set() for each in (goes, waits)]
        assert [[key.to_user_string() for key in each] for each in selections] == [["one"], ["two"]]
        made.run_daemon_iterations()
        assert list(made.launched_run_ids) == [goes]
        assert (made.get_status(waits), made.get_comity_tags(waits)["hold"]) == ("QUEUED", "held")
        assert not any(unit.together for launched in node.launches for unit in launched.steps)


@pytest.mark.quick
def test_partly_permitted_multi_asset_fails_with_can_subset_hint(tmp_path: Path, node: FakeNode) -> None:
    def left_alone(form: StepRequest) -> StepResponse:
        said = decide_execute(form)
        outputs = [each for each in said.outputs if each.asset == f"{MEMBER}/left"]
        return replace(said, outcome="restrict", outputs=outputs)

    node.set_governed_patterns("*/left", "*/right")
    node.decisions["whole"] = left_alone
    with open_launch_queue(tmp_path, node) as made:
        run = submitted(made, "left", "right")
        assert made.get_status(run) == "FAILURE"
        events = [each.dagster_event for each in made.instance.all_logs(run)]
        assert "can_subset=True" in str([each.message for each in events if each is not None])
        assert [unit.together for unit in node.launches[0].steps] == [True]

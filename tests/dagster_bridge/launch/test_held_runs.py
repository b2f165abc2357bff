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
        FakeNode(home, {"a": decide_defer}, decide_execute).serve() as fake_node,
    ):
        fake_node.set_governed_patterns("*/a")
        yield fake_node


@pytest.fixture
def queue(tmp_path: Path, node: FakeNode) -> Iterator[RunQueue]:
    with open_launch_queue(tmp_path, node) as queue:
        yield queue


def submit_and_poll(queue: RunQueue, *assets: str, **options: Any) -> str:
    """Submit a run, and let the daemon take one turn."""
    run = queue.submit(*assets, **options)
    queue.run_daemon_iterations()
    return run


def decide_missing_input(request: StepRequest) -> StepResponse:
    """What it reads is not here: no intent could be filed."""
    cause = CodedReason("input_without_lineage", message="this node has no record of how it was made")
    return StepResponse(intent="", outcome="defer", causes=[cause], needs=[cause])


def get_asked_at(queue: RunQueue, run: str) -> int:
    return queue.get_tag_timestamp(run, "asked_at")


def test_duplicate_scheduled_run_is_canceled_and_references_held_run(queue: RunQueue, node: FakeNode) -> None:
    first = submit_and_poll(queue, "a", tags=TICK)
    node.already_held_run_id = first
    later = [queue.submit("a", tags=TICK) for _ in range(2)]
    manual_run = submit_and_poll(queue, "a")
    assert [queue.get_status(run) for run in (first, *later, manual_run)] == [
        "QUEUED",
        "CANCELED",
        "CANCELED",
        "QUEUED",
    ]
    assert [(request.recurring, request.holds) for request in node.launches] == [(True, True)] * 3 + [
        (False, True)
    ]
    tags = queue.get_comity_tags(later[0])
    assert (tags["reason"], tags["equal_run"]) == ("equal_run", first)
    ((message, metadata),) = queue.list_bridge_messages(later[0])
    assert message.startswith(f"Comity: Run {first} is already on hold for the same")
    assert metadata["comity/run"] == first
    assert metadata["comity/votes"]


@pytest.mark.quick
def test_manual_reexecution_is_not_treated_as_scheduled_run(queue: RunQueue, node: FakeNode) -> None:
    """Dagster copies the tags of the schedule; what its daemon tries again has one more."""
    first = submit_and_poll(queue, "a", tags=TICK)
    node.already_held_run_id = first
    manual_run = queue.submit("a", tags=TICK, parent_run_id=first)
    daemon_run = submit_and_poll(queue, "a", tags={**TICK, "dagster/retry_number": "1"}, parent_run_id=first)
    assert {request.run: request.recurring for request in node.launches} == {
        first: True,
        manual_run: False,
        daemon_run: True,
    }
    assert (queue.get_status(manual_run), queue.get_status(daemon_run)) == ("QUEUED", "CANCELED")


def test_finished_run_does_not_cause_scheduled_run_to_be_canceled(queue: RunQueue, node: FakeNode) -> None:
    first = submit_and_poll(queue, "a", tags=TICK)
    node.already_held_run_id = first
    # By force: nobody tells our queue.
    queue.instance.report_run_canceled(queue.get_run(first))
    later = submit_and_poll(queue, "a", tags=TICK)
    assert (queue.get_status(later), node.ended_runs) == ("QUEUED", [first])


def test_runs_sharing_permit_launch_one_at_a_time(queue: RunQueue, node: FakeNode) -> None:
    runs = [queue.submit("a"), queue.submit("a")]
    queue.run_daemon_iterations()
    node.decisions["a"] = decide_execute
    queue.run_daemon_iterations(2)
    (first,) = queue.launched_run_ids
    (second,) = set(runs) - {first}
    assert queue.get_status(second) == "QUEUED"
    assert (queue.get_comity_tags(second)["hold"], queue.get_comity_tags(second)["equal_run"]) == (
        "held",
        first,
    )
    before = len(node.launches)
    queue.instance.report_run_failed(queue.get_run(first))
    queue.run_daemon_iterations()
    assert list(queue.launched_run_ids) == [first, second]
    assert len(node.launches) == before + 1


def test_launch_request_lists_other_active_runs(tmp_path: Path, node: FakeNode) -> None:
    node.set_governed_patterns("*/a", "*/other")
    node.decisions = {"a": decide_execute, "other": decide_defer}
    with open_launch_queue(tmp_path, node) as queue:
        held_run = queue.submit("other")
        failed_run = queue.submit("a")
        active_run = queue.submit("a")
        queue.run_daemon_iterations()
        queue.instance.report_run_failed(queue.get_run(failed_run))
        # It has left the hold and not the queue, and whoever comes now goes before it.
        released_run = queue.submit("a", tags={"comity/hold": "released"})
        last = submit_and_poll(queue, "a", tags={"dagster/priority": "1"})
        active_runs_by_run = {request.run: set(request.going) for request in node.launches}
        assert active_runs_by_run == {
            held_run: set(),
            failed_run: set(),
            active_run: {failed_run},
            last: {active_run, released_run},
            released_run: {active_run, last},
        }


def test_node_is_notified_whenever_held_run_ends(tmp_path: Path, node: FakeNode) -> None:
    with open_launch_queue(tmp_path, node, launcher={"hold_max_s": 100}) as queue:
        cancelled_run, old, forced_run = (queue.submit("a") for _ in range(3))
        queue.run_daemon_iterations()
        queue.instance.run_coordinator.cancel_run(cancelled_run)
        assert node.ended_runs == [cancelled_run]
        queue.instance.report_run_canceled(queue.get_run(forced_run))
        node.held_run_ids = [forced_run, old, "of another orchestrator"]
        now = time.time() + RECONCILE_INTERVAL_S
        queue.coordinator.poll_runs(now)
        assert node.ended_runs == [cancelled_run, forced_run]
        queue.coordinator.poll_runs(now + 100)
        assert queue.get_status(old) == "FAILURE"
        assert node.ended_runs == [cancelled_run, forced_run, old]


def test_node_is_notified_of_run_canceled_during_vote(queue: RunQueue, node: FakeNode) -> None:
    run = queue.submit("a")

    def cancel_and_defer(request: StepRequest) -> StepResponse:
        queue.instance.report_run_canceled(queue.get_run(run))
        return decide_defer(request)

    node.decisions["a"] = cancel_and_defer
    queue.run_daemon_iterations()
    assert (queue.get_status(run), node.ended_runs) == ("CANCELED", [run])


def test_run_with_withdrawn_intent_is_canceled_without_new_request(queue: RunQueue, node: FakeNode) -> None:
    run = submit_and_poll(queue, "a")
    node.run_statuses[run] = "withdrawn"
    queue.run_daemon_iterations(2)
    assert (queue.get_status(run), len(node.launches), node.ended_runs) == ("CANCELED", 1, [run])
    ((message, metadata),) = queue.list_bridge_messages(run)
    assert "has been withdrawn at the node" in message
    assert metadata["comity/votes"]


@pytest.mark.quick
def test_held_run_tag_shows_who_declined_with_reason_and_remedy(queue: RunQueue, node: FakeNode) -> None:
    message = "declined by spiffe://clinic-south.example/operator/1, dpo of clinic-south.example: too early"

    def decide_declined(request: StepRequest) -> StepResponse:
        cause = CodedReason("approval_declined", {"reason": "too early"}, message=message)
        return replace(decide_defer(request), causes=[cause])

    run = submit_and_poll(queue, "a")
    assert "declined" not in queue.get_comity_tags(run)["needs"]
    node.decisions["a"] = decide_declined
    queue.run_daemon_iterations()
    tags = queue.get_comity_tags(run)
    assert tags["needs"].startswith(f"{message} (change the request, or withdraw it with ")
    assert f"comity intent withdraw {tags['intent']}`)" in tags["needs"]
    assert "an approval by health/dpo" in tags["needs"]
    # Taken back, it is said no more.
    node.decisions["a"] = decide_defer
    queue.run_daemon_iterations()
    assert "declined" not in queue.get_comity_tags(run)["needs"]


def test_run_held_for_missing_input_is_released_when_input_arrives(queue: RunQueue, node: FakeNode) -> None:
    node.decisions["a"] = decide_missing_input
    run = submit_and_poll(queue, "a")
    assert (queue.get_status(run), queue.get_comity_tags(run)["reason"]) == (
        "QUEUED",
        "input_without_lineage",
    )
    queue.coordinator.poll_runs(get_asked_at(queue, run) + RELAUNCH_DELAY_S_MIN - 1)
    assert queue.get_comity_tags(run)["hold"] == "held"
    # Whoever makes it may have told this node nothing: asked for again, the node asks there.
    queue.coordinator.poll_runs(get_asked_at(queue, run) + RELAUNCH_DELAY_S_MIN)
    queue.run_daemon_iterations()
    assert (queue.get_comity_tags(run)["hold"], len(node.launches)) == ("held", 2)
    since = queue.get_tag_timestamp(run, "held_since")
    queue.instance.add_run_tags(run, {"comity/held_since": str(since - 10_000)})
    later = get_asked_at(queue, run) + RELAUNCH_DELAY_S_MIN
    queue.coordinator.poll_runs(later)
    assert queue.get_comity_tags(run)["hold"] == "held"
    node.run_statuses[run] = "ready"
    queue.coordinator.poll_runs(later)
    assert queue.get_comity_tags(run)["hold"] == "released"


OVER = {"hold": "released", "held_since": "not held any more", "needs": "nothing any more"}


def test_hold_tags_are_reset_when_run_is_no_longer_held(tmp_path: Path, node: FakeNode) -> None:
    with open_launch_queue(tmp_path, node, launcher={"hold_max_s": 100}) as queue:
        cancelled_run, forced_run, too_long = (queue.submit("a") for _ in range(3))
        queue.run_daemon_iterations()
        queue.instance.run_coordinator.cancel_run(cancelled_run)
        queue.instance.report_run_canceled(queue.get_run(forced_run))
        node.held_run_ids = [forced_run]
        queue.coordinator.poll_runs(time.time() + RECONCILE_INTERVAL_S)
        queue.coordinator.poll_runs(time.time() + RECONCILE_INTERVAL_S + 100)
        for run in (cancelled_run, forced_run, too_long):
            assert queue.get_run(run).is_finished
            assert queue.get_comity_tags(run).items() >= OVER.items()
        refused_run = queue.submit("a")
        permitted = queue.submit("other")
        node.set_governed_patterns("*/a", "*/other")
        node.decisions["other"] = decide_defer
        queue.run_daemon_iterations()
        node.decisions |= {"a": decide_refuse, "other": decide_execute}
        queue.run_daemon_iterations(2)
        assert (queue.get_status(refused_run), list(queue.launched_run_ids)) == ("FAILURE", [permitted])
        assert (
            queue.get_comity_tags(refused_run).items() >= (OVER | {"reason": "purpose_not_allowed"}).items()
        )
        assert (
            queue.get_comity_tags(permitted).items()
            >= (OVER | {"outcome": "execute", "reason": "permitted"}).items()
        )


def test_hold_timeout_honors_legacy_held_since_tag(tmp_path: Path, node: FakeNode) -> None:
    with open_launch_queue(tmp_path, node, launcher={"hold_max_s": 100}) as queue:
        run = submit_and_poll(queue, "a")
        since = queue.get_tag_timestamp(run, "held_since")
        queue.instance.add_run_tags(run, {"comity/held_since": str(since - 50)})
        queue.coordinator.poll_runs(since + 50)
        assert (queue.get_status(run), queue.get_tag_timestamp(run, "held_since")) == ("QUEUED", since - 50)
        queue.coordinator.poll_runs(since + 51)
        assert queue.get_status(run) == "FAILURE"


@pytest.mark.quick
def test_run_process_does_not_poll_held_runs(queue: RunQueue) -> None:
    run = queue.submit("a", tags={"comity/hold": "held"})
    # As every executor does.
    queue.instance.event_log_storage.get_pool_config()
    assert "held_since" not in queue.get_comity_tags(run)
    queue.run_daemon_iterations()
    assert "held_since" in queue.get_comity_tags(run)


def test_deferred_outputs_are_split_into_separate_held_run(tmp_path: Path, node: FakeNode) -> None:
    def permit_all_but_two(request: StepRequest) -> StepResponse:
        response = decide_execute(request)
        outputs = [output for output in response.outputs if output.asset != f"{MEMBER}/two"]
        return replace(
            response, outcome="restrict", outputs=outputs, left_waiting=[PartitionReference(f"{MEMBER}/two")]
        )

    node.set_governed_patterns("*/one", "*/two")
    node.decisions["parts"] = [permit_all_but_two, decide_execute, decide_defer]
    with open_launch_queue(tmp_path, node) as queue:
        run = submit_and_poll(queue, "one", "two")
        assert queue.get_status(run) == "CANCELED"
        permitted_run, waiting_run = queue.get_comity_tags(run)["narrowed_to"].split(", ")
        selections = [
            queue.get_run(child_run).asset_selection or set() for child_run in (permitted_run, waiting_run)
        ]
        assert [[key.to_user_string() for key in selection] for selection in selections] == [["one"], ["two"]]
        queue.run_daemon_iterations()
        assert list(queue.launched_run_ids) == [permitted_run]
        assert (queue.get_status(waiting_run), queue.get_comity_tags(waiting_run)["hold"]) == (
            "QUEUED",
            "held",
        )
        assert not any(unit.together for launch_request in node.launches for unit in launch_request.steps)


@pytest.mark.quick
def test_partly_permitted_multi_asset_fails_with_can_subset_hint(tmp_path: Path, node: FakeNode) -> None:
    def permit_only_left(request: StepRequest) -> StepResponse:
        response = decide_execute(request)
        outputs = [output for output in response.outputs if output.asset == f"{MEMBER}/left"]
        return replace(response, outcome="restrict", outputs=outputs)

    node.set_governed_patterns("*/left", "*/right")
    node.decisions["whole"] = permit_only_left
    with open_launch_queue(tmp_path, node) as queue:
        run = submit_and_poll(queue, "left", "right")
        assert queue.get_status(run) == "FAILURE"
        events = [entry.dagster_event for entry in queue.instance.all_logs(run)]
        assert "can_subset=True" in str([event.message for event in events if event is not None])
        assert [unit.together for unit in node.launches[0].steps] == [True]

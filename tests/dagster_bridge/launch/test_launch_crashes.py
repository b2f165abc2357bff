"""Tests that a crash between any two operations of a launch leaves no run stuck."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pytest
from dagster._core.launcher.base import CheckRunHealthResult, WorkerStatus

from comity.dagster_bridge.launch.launcher import LAUNCH_S_MAX
from comity.node.client import compute_continuation_id
from dagster_queue import RunQueue
from fake_node import FakeNode, create_fake_node_directory, decide_defer, decide_execute, decide_refuse
from launch_gate_project import open_launch_queue
from recording_launcher import RecordingLauncher

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

BOUNDARIES = (
    "add_run_tags",
    "create_run",
    "submit_run",
    "report_engine_event",
    "report_dagster_event",
    "report_run_canceled",
    "report_run_failed",
)
"""What a launch does to an instance; and it calls the inner launcher."""


class SimulatedCrash(BaseException):
    """The process ended here."""


class CrashInjector:
    """Ends the process before or after the call of that number."""

    def __init__(self, crash_at: int, *, after: bool) -> None:
        self.left = crash_at
        self.after = after
        self.has_crashed = False

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            self.left -= 1
            should_crash = self.left == 0
            if should_crash and not self.after:
                self.has_crashed = True
                raise SimulatedCrash
            result = function(*args, **kwargs)
            if should_crash:
                self.has_crashed = True
                raise SimulatedCrash
            return result

        return wrapper


def inject_crashes(monkeypatch: pytest.MonkeyPatch, queue: RunQueue, injector: CrashInjector) -> None:
    for name in BOUNDARIES:
        monkeypatch.setattr(queue.instance, name, injector.wrap(getattr(queue.instance, name)))
    monkeypatch.setattr(RecordingLauncher, "launch_run", injector.wrap(RecordingLauncher.launch_run))


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as fake_node,
    ):
        fake_node.set_governed_patterns("*/a", "*/b", "*/c", "*/other")
        yield fake_node


def settle(queue: RunQueue, *, node: FakeNode) -> None:
    """What the daemon does from then on, over more time than anything waits."""
    node.decisions.pop("held", None)
    later = time.time() + LAUNCH_S_MAX + 1
    for offset_s in (
        0.0,
        LAUNCH_S_MAX,
        queue.launcher.start_max_s + 1,
        queue.launcher.start_max_s + LAUNCH_S_MAX,
    ):
        queue.coordinator.poll_runs(later + offset_s)
        queue.run_daemon_iterations()


Scenario = Callable[[FakeNode], list[str]]


def set_up_permitted(node: FakeNode) -> list[str]:
    return ["a", "other"]


def set_up_refused(node: FakeNode) -> list[str]:
    node.decisions["a"] = decide_refuse
    return ["a"]


def set_up_restricted(node: FakeNode) -> list[str]:
    node.decisions["a"] = decide_refuse
    return ["a", "other"]


def set_up_held_and_released(node: FakeNode) -> list[str]:
    node.decisions["a"] = [decide_defer, decide_execute]
    return ["a"]


ENDS: dict[Scenario, set[tuple[str, int]]] = {
    set_up_permitted: {("STARTING", 1), ("FAILURE", 0), ("FAILURE", 1)},
    set_up_refused: {("FAILURE", 0)},
    # The run of the permitted part may have been handed over as the process ended: then that one failed.
    set_up_restricted: {("CANCELED", 1), ("CANCELED", 0)},
    set_up_held_and_released: {("STARTING", 1), ("FAILURE", 0), ("FAILURE", 1)},
}
"""By scenario, how the run may end, and how often something of it was launched."""
THOROUGH = pytest.mark.thorough("a process that ends before the next call leaves the same runs")


@pytest.mark.slow
@pytest.mark.parametrize("after", [False, pytest.param(True, marks=THOROUGH)], ids=["before", "after"])
@pytest.mark.parametrize("scenario", list(ENDS), ids=lambda scenario: scenario.__name__)
def test_crash_during_launch_leaves_no_run_stuck(
    tmp_path: Path,
    node: FakeNode,
    scenario: Scenario,
    after: bool,  # noqa: FBT001  drawn by pytest
) -> None:
    end_states: set[tuple[str, int]] = set()
    crash_at = 0
    while True:
        crash_at += 1
        directory = tmp_path / str(crash_at)
        directory.mkdir()
        node.decisions.clear()
        assets = scenario(node)
        injector = CrashInjector(crash_at, after=after)
        with open_launch_queue(directory, node) as queue:
            run = queue.submit(*assets)
            with pytest.MonkeyPatch.context() as patch:
                inject_crashes(patch, queue, injector)
                with contextlib.suppress(SimulatedCrash):
                    queue.run_daemon_iterations(3)
            settle(queue, node=node)
            launched_runs = list(queue.launched_run_ids)
            end = (queue.get_status(run), len(launched_runs))
            assert end in ENDS[scenario], (
                crash_at,
                end,
                queue.get_comity_tags(run),
                queue.list_event_types(run),
            )
            waiting = [dg.DagsterRunStatus.NOT_STARTED, dg.DagsterRunStatus.QUEUED]
            left = queue.instance.get_runs(dg.RunsFilter(statuses=waiting))
            assert [(run.run_id, run.status) for run in left] == [], crash_at
            assert len(launched_runs) == len(set(launched_runs)), crash_at
            starting_runs = queue.instance.get_runs(dg.RunsFilter(statuses=[dg.DagsterRunStatus.STARTING]))
            assert {run.run_id for run in starting_runs} <= set(launched_runs), crash_at
            if scenario is set_up_restricted:
                assert queue.instance.get_run_by_id(compute_continuation_id(run)) is not None
            end_states.add(end)
        if not injector.has_crashed:
            break
    assert crash_at > 6
    assert max(times for _, times in end_states) == max(times for _, times in ENDS[scenario])


def test_run_with_missing_worker_fails_only_after_start_timeout(tmp_path: Path, node: FakeNode) -> None:
    with open_launch_queue(tmp_path, node) as queue:
        run = queue.submit("a")
        queue.run_daemon_iterations()
        RecordingLauncher.health = WorkerStatus.NOT_FOUND
        launched_at = time.time()
        # A container that waits for its image.
        queue.coordinator.poll_runs(launched_at + LAUNCH_S_MAX + 1)
        assert queue.get_status(run) == "STARTING"
        queue.coordinator.poll_runs(launched_at + queue.launcher.start_max_s + 1)
        assert queue.get_status(run) == "FAILURE"


def test_health_check_error_for_one_run_does_not_affect_others(
    tmp_path: Path, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_launch_queue(tmp_path, node) as queue:
        unknown, begins, failed = (queue.submit("free") for _ in range(3))
        queue.run_daemon_iterations()

        def check_health(_: RecordingLauncher, run: dg.DagsterRun) -> CheckRunHealthResult:
            if run.run_id == unknown:
                raise ConnectionError
            if run.run_id == begins:
                queue.instance.report_dagster_event(dg.DagsterEvent("PIPELINE_START", run.job_name), begins)
            return CheckRunHealthResult(WorkerStatus.FAILED)

        RecordingLauncher.health = WorkerStatus.FAILED
        monkeypatch.setattr(RecordingLauncher, "check_run_worker_health", check_health)
        queue.coordinator.poll_runs(time.time() + LAUNCH_S_MAX + 1)
        assert [queue.get_status(run) for run in (unknown, begins, failed)] == [
            "STARTING",
            "STARTED",
            "FAILURE",
        ]

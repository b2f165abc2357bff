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


class Died(BaseException):
    """The process ended here."""


class Mortal:
    """Ends the process before or after the call of that number."""

    def __init__(self, at: int, *, after: bool) -> None:
        self.left = at
        self.after = after
        self.died = False

    def around(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def called(*args: Any, **kwargs: Any) -> Any:
            self.left -= 1
            here = self.left == 0
            if here and not self.after:
                self.died = True
                raise Died
            result = function(*args, **kwargs)
            if here:
                self.died = True
                raise Died
            return result

        return called


def kill_in(monkeypatch: pytest.MonkeyPatch, made: RunQueue, mortal: Mortal) -> None:
    for name in BOUNDARIES:
        monkeypatch.setattr(made.instance, name, mortal.around(getattr(made.instance, name)))
    monkeypatch.setattr(RecordingLauncher, "launch_run", mortal.around(RecordingLauncher.launch_run))


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with create_fake_node_directory() as home, FakeNode(home, otherwise=decide_execute).serve() as running:
        running.set_governed_patterns("*/a", "*/b", "*/c", "*/other")
        yield running


def settle(made: RunQueue, *, node: FakeNode) -> None:
    """What the daemon does from then on, over more time than anything waits."""
    node.decisions.pop("held", None)
    later = time.time() + LAUNCH_S_MAX + 1
    for ahead in (0.0, LAUNCH_S_MAX, made.launcher.start_max_s + 1, made.launcher.start_max_s + LAUNCH_S_MAX):
        made.coordinator.poll_runs(later + ahead)
        made.run_daemon_iterations()


Scenario = Callable[[FakeNode], list[str]]


def permitted(node: FakeNode) -> list[str]:
    return ["a", "other"]


def refused_whole(node: FakeNode) -> list[str]:
    node.decisions["a"] = decide_refuse
    return ["a"]


def in_part(node: FakeNode) -> list[str]:
    node.decisions["a"] = decide_refuse
    return ["a", "other"]


def held_and_released(node: FakeNode) -> list[str]:
    node.decisions["a"] = [decide_defer, decide_execute]
    return ["a"]


ENDS: dict[Scenario, set[tuple[str, int]]] = {
    permitted: {("STARTING", 1), ("FAILURE", 0), ("FAILURE", 1)},
    refused_whole: {("FAILURE", 0)},
    # The run of the permitted part may have been handed over as the process ended: then that one failed.
    in_part: {("CANCELED", 1), ("CANCELED", 0)},
    held_and_released: {("STARTING", 1), ("FAILURE", 0), ("FAILURE", 1)},
}
"""By scenario, how the run may end, and how often something of it was launched."""
FURTHER = pytest.mark.thorough("a process that ends before the next call leaves the same runs")


@pytest.mark.slow
@pytest.mark.parametrize("after", [False, pytest.param(True, marks=FURTHER)], ids=["before", "after"])
@pytest.mark.parametrize("scenario", list(ENDS), ids=lambda scenario: scenario.__name__)
def test_crash_during_launch_leaves_no_run_stuck(
    tmp_path: Path,
    node: FakeNode,
    scenario: Scenario,
    after: bool,  # noqa: FBT001  drawn by pytest
) -> None:
    ended: set[tuple[str, int]] = set()
    at = 0
    while True:
        at += 1
        place = tmp_path / str(at)
        place.mkdir()
        node.decisions.clear()
        assets = scenario(node)
        mortal = Mortal(at, after=after)
        with open_launch_queue(place, node) as made:
            run = made.submit(*assets)
            with pytest.MonkeyPatch.context() as patch:
                kill_in(patch, made, mortal)
                with contextlib.suppress(Died):
                    made.run_daemon_iterations(3)
            settle(made, node=node)
            launched = list(made.launched_run_ids)
            end = (made.get_status(run), len(launched))
            assert end in ENDS[scenario], (at, end, made.get_comity_tags(run), made.list_event_types(run))
            waiting = [dg.DagsterRunStatus.NOT_STARTED, dg.DagsterRunStatus.QUEUED]
            left = made.instance.get_runs(dg.RunsFilter(statuses=waiting))
            assert [(each.run_id, each.status) for each in left] == [], at
            assert len(launched) == len(set(launched)), at
            starting = made.instance.get_runs(dg.RunsFilter(statuses=[dg.DagsterRunStatus.STARTING]))
            assert {each.run_id for each in starting} <= set(launched), at
            if scenario is in_part:
                assert made.instance.get_run_by_id(compute_continuation_id(run)) is not None
            ended.add(end)
        if not mortal.died:
            break
    assert at > 6
    assert max(times for _, times in ended) == max(times for _, times in ENDS[scenario])


def test_run_with_missing_worker_fails_only_after_start_timeout(tmp_path: Path, node: FakeNode) -> None:
    with open_launch_queue(tmp_path, node) as made:
        run = made.submit("a")
        made.run_daemon_iterations()
        RecordingLauncher.health = WorkerStatus.NOT_FOUND
        launched = time.time()
        # A container that waits for its image.
        made.coordinator.poll_runs(launched + LAUNCH_S_MAX + 1)
        assert made.get_status(run) == "STARTING"
        made.coordinator.poll_runs(launched + made.launcher.start_max_s + 1)
        assert made.get_status(run) == "FAILURE"


def test_health_check_error_for_one_run_does_not_affect_others(
    tmp_path: Path, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_launch_queue(tmp_path, node) as made:
        unknown, begins, failed = (made.submit("free") for _ in range(3))
        made.run_daemon_iterations()

        def health(_: RecordingLauncher, run: dg.DagsterRun) -> CheckRunHealthResult:
            if run.run_id == unknown:
                raise ConnectionError
            if run.run_id == begins:
                made.instance.report_dagster_event(dg.DagsterEvent("PIPELINE_START", run.job_name), begins)
            return CheckRunHealthResult(WorkerStatus.FAILED)

        RecordingLauncher.health = WorkerStatus.FAILED
        monkeypatch.setattr(RecordingLauncher, "check_run_worker_health", health)
        made.coordinator.poll_runs(time.time() + LAUNCH_S_MAX + 1)
        assert [made.get_status(run) for run in (unknown, begins, failed)] == [
            "STARTING",
            "STARTED",
            "FAILURE",
        ]

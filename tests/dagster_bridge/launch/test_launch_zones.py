"""Tests that a run's start timeout does not depend on the time zone of the process or of the database server."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from dagster._core.launcher.base import WorkerStatus

from comity.dagster_bridge.launch.launcher import LAUNCH_S_MAX
from dagster_queue import RunQueue
from fake_node import FakeNode, create_fake_node_directory, decide_execute
from launch_gate_project import open_launch_queue
from postgresql_server import run_postgresql
from recording_launcher import RecordingLauncher

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

ZONES = {"America/Los_Angeles": -8, "Asia/Tokyo": 9}
"""Hours that the clocks there are ahead of UTC."""


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as fake_node,
    ):
        fake_node.set_governed_patterns("*/a")
        yield fake_node


@pytest.fixture(params=ZONES)
def zone(request: pytest.FixtureRequest) -> Iterator[str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", request.param)
        time.tzset()
        yield request.param
    time.tzset()


def assert_start_deadline(queue: RunQueue, run: str) -> None:
    """Look at a run that has just been launched, when it may still begin, and when it will not any more."""
    launched_at = time.time()
    RecordingLauncher.health = WorkerStatus.NOT_FOUND
    for after_s, status in (
        (0, "STARTING"),
        (LAUNCH_S_MAX, "STARTING"),
        (queue.launcher.start_max_s, "FAILURE"),
    ):
        queue.coordinator.poll_runs(launched_at + after_s + 1)
        assert queue.get_status(run) == status, after_s


def test_start_timeout_is_independent_of_time_zone(tmp_path: Path, node: FakeNode, zone: str) -> None:
    with open_launch_queue(tmp_path, node) as queue:
        run = queue.submit("a")
        queue.run_daemon_iterations()
        with sqlite3.connect(tmp_path / "dagster/history/runs.db") as records:
            # As a PostgreSQL server of this zone keeps them.
            shift = f"datetime(update_timestamp, '{ZONES[zone]} hours')"
            records.execute(f"UPDATE runs SET update_timestamp = {shift}")
        assert_start_deadline(queue, run)


def test_start_timeout_is_correct_with_postgresql_west_of_utc(tmp_path: Path, node: FakeNode) -> None:
    with run_postgresql("America/Los_Angeles") as url:
        storage = {"postgres": {"postgres_url": url}}
        with open_launch_queue(tmp_path, node, storage=storage) as queue:
            run = queue.submit("a")
            queue.run_daemon_iterations()
            assert_start_deadline(queue, run)

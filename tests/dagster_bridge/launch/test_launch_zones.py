"""How long a run takes to begin is right in every time zone: of this process, and of the database's server."""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from dagster._core.launcher.base import WorkerStatus

from comity.dagster_bridge.launch.launcher import LAUNCH_S_MAX
from dagster_queue import Queue
from fake_node import FakeNode, execute, fake_home
from launching import launching
from postgresql import postgresql
from recording_launcher import RecordingLauncher

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

ZONES = {"America/Los_Angeles": -8, "Asia/Tokyo": 9}
"""Hours that the clocks there are ahead of UTC."""


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with fake_home() as home, FakeNode(home, otherwise=execute).running() as running:
        running.governs("*/a")
        yield running


@pytest.fixture(params=ZONES)
def zone(request: pytest.FixtureRequest) -> Iterator[str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", request.param)
        time.tzset()
        yield request.param
    time.tzset()


def begins_in_time(made: Queue, run: str) -> None:
    """Look at a run that has just been launched, when it may still begin, and when it will not any more."""
    launched = time.time()
    RecordingLauncher.health = WorkerStatus.NOT_FOUND
    for after_s, status in (
        (0, "STARTING"),
        (LAUNCH_S_MAX, "STARTING"),
        (made.launcher.start_max_s, "FAILURE"),
    ):
        made.coordinator.poll_runs(launched + after_s + 1)
        assert made.status(run) == status, after_s


def test_a_run_has_the_same_time_to_begin_in_every_zone(tmp_path: Path, node: FakeNode, zone: str) -> None:
    with launching(tmp_path, node) as made:
        run = made.submit("a")
        made.turn()
        with sqlite3.connect(tmp_path / "dagster/history/runs.db") as records:
            # As a PostgreSQL server of this zone keeps them.
            shift = f"datetime(update_timestamp, '{ZONES[zone]} hours')"
            records.execute(f"UPDATE runs SET update_timestamp = {shift}")
        begins_in_time(made, run)


def test_a_run_has_the_same_time_to_begin_with_a_server_west_of_utc(tmp_path: Path, node: FakeNode) -> None:
    with postgresql("America/Los_Angeles") as url:
        storage = {"postgres": {"postgres_url": url}}
        with launching(tmp_path, node, storage=storage) as made:
            run = made.submit("a")
            made.turn()
            begins_in_time(made, run)

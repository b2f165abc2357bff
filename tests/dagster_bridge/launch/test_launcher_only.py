"""Tests the governed launcher with Dagster's own run queue, for instances whose other images lack Comity."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from dagster._daemon.run_coordinator.queued_run_coordinator_daemon import QueuedRunCoordinatorDaemon

from dagster_runs import NO_COMPUTE_LOGS
from fake_node import FakeNode, decide_defer, decide_execute, decide_refuse
from launch_gate_project import open_launch_queue
from system_tools import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::dagster.BetaWarning")]

OTHER_TEAM = """
import dagster as dg

@dg.asset
def count():
    return 1

defs = dg.Definitions([count])
"""


def test_launcher_decides_runs_from_dagsters_own_queue(tmp_path: Path, node: FakeNode) -> None:
    node.set_governed_patterns("*/a", "*/other")
    node.decisions = {"a": decide_defer, "other": decide_refuse}
    coordinator = {"module": "dagster", "class": "QueuedRunCoordinator"}
    with open_launch_queue(tmp_path, node, run_coordinator=coordinator) as runs:

        def launch(*assets: str) -> str:
            run = runs.submit(*assets)
            list(QueuedRunCoordinatorDaemon(interval_seconds=1).run_iteration(runs.process))
            return run

        waiting = launch("a")
        denied_run = launch("other")
        assert (runs.get_status(waiting), runs.get_status(denied_run), runs.launched_run_ids) == (
            "FAILURE",
            "FAILURE",
            [],
        )
        assert "an approval by health/dpo" in runs.list_bridge_messages(waiting)[0][0]
        node.decisions["a"] = decide_execute
        approved = launch("a")
        split_run = launch("a", "other")
        ungoverned_run = launch("free")
        assert set(runs.launched_run_ids) == {
            approved,
            runs.get_comity_tags(split_run)["narrowed_to"],
            ungoverned_run,
        }


def test_workers_without_comity_run_if_only_the_launcher_is_configured(tmp_path: Path) -> None:
    (launcher,) = re.findall(r"(?m)^run_launcher: .*", (ROOT / "docs/launch.md").read_text())
    (tmp_path / "dagster.yaml").write_text(NO_COMPUTE_LOGS + launcher)
    (tmp_path / "other.py").write_text(OTHER_TEAM)
    (tmp_path / "comity.py").write_text("raise ModuleNotFoundError('this image has no Comity')")
    command = [sys.executable, "-m", "dagster", "asset", "materialize", "-f", "other.py", "--select", "count"]
    variables = os.environ | {"DAGSTER_HOME": str(tmp_path), "PYTHONPATH": str(tmp_path)}
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=120)

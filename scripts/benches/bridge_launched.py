"""Measures the overhead of governing runs that Dagster's daemon launches, from enqueueing to success.

Governed and ungoverned runs alternate. Each kind has its own Dagster instance, with a daemon and a code server. The
governed instance uses Comity's run launcher and run coordinator, with governed definitions, and the ungoverned instance
uses Dagster's own. Both instances poll their queue every second.
"""

from __future__ import annotations

import textwrap
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import dagster as dg
from dagster._core.instance import InstanceRef

from comity.node.node_dir.node_directory import NodeDirectory
from dagster_service import DagsterDeployment, run_dagster_deployment

DEFINITIONS = """
import dagster as dg
import pyarrow as pa
from comity.dagster_bridge import GovernedFilesIOManager, govern

@dg.asset(key=["plain", "launched"])
def launched() -> pa.Table:
    return pa.table({"time": [1, 2, 3]})

defs = dg.Definitions(assets=[launched], resources={"io_manager": MANAGER})
GOVERN
"""


def measure_launched_runs(
    place: Path, home: NodeDirectory, rounds: int, progress: Callable[[str], None]
) -> dict[str, list[float]]:
    """Return the seconds from enqueueing to success for runs that each materialize one small asset."""
    times: dict[str, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        deployments = {
            kind: stack.enter_context(_create_deployment(place / kind, home, kind))
            for kind in ("plain", "governed")
        }
        for number in range(rounds + 1):
            progress(f"launched runs: {number} of {rounds}")
            for kind, deployment in deployments.items():
                elapsed_s = _wait_and_measure_run(deployment, deployment.launch("plain/launched"))
                if number:
                    # The first run of each kind starts its code server, so it is not counted.
                    times[f"launched_{kind}"].append(elapsed_s)
    return dict(times)


def _create_deployment(place: Path, home: NodeDirectory, kind: str) -> Any:
    place.mkdir()
    file = place / "definitions.py"
    governed = kind == "governed"
    manager = (
        f'GovernedFilesIOManager(base="{place}/files", home="{home.path}")'
        if governed
        else f'dg.FilesystemIOManager(base_dir="{place}/files")'
    )
    line = f'govern(defs, home="{home.path}", purpose="care")' if governed else ""
    file.write_text(textwrap.dedent(DEFINITIONS).replace("MANAGER", manager).replace("GOVERN", line))
    settings: dict[str, Any] = {}
    if not governed:
        settings = {
            "run_launcher": {"module": "dagster", "class": "DefaultRunLauncher"},
            "run_coordinator": {
                "module": "dagster._core.run_coordinator",
                "class": "QueuedRunCoordinator",
                "config": {"dequeue_interval_seconds": 1},
            },
        }
    return run_dagster_deployment(place / "dagster", file, home.path, **settings)


def _wait_and_measure_run(deployment: DagsterDeployment, run: str) -> float:
    """Wait for a run to succeed, and return the seconds between its enqueue and success events."""
    deployment.wait_for_run(run, "SUCCESS")
    with dg.DagsterInstance.from_ref(InstanceRef.from_dir(str(deployment.directory))) as instance:
        event_times = {
            entry.dagster_event.event_type_value: entry.timestamp
            for entry in instance.all_logs(run)
            if entry.dagster_event is not None
        }
    return event_times["PIPELINE_SUCCESS"] - event_times["PIPELINE_ENQUEUED"]

"""Measure what governing adds to the time that a user of Dagster waits. Governed and plain runs take turns.

`command` is the headline: the whole command `dagster asset materialize` of six small assets, each made from the one
before. Dagster's default executor starts a process for each step, so every import counts seven times. The plain project
does not import Comity.

`crowded` is the governed command again, with 5,000 run folders in a DAGSTER_HOME beside `definitions.py`. Its floor is
the governed command without them.

The next four rows are runs of three small assets in one process, with each of the four IO managers.

All of those governed runs ask a local node with twenty rules. The first round starts the node, and does not count.

`platform_token` is one Python step that reads and writes a small table, as a trusted workload over TLS. Its floor is
the same step with a Comity worker token. Its node has the policy that `comity init` proposes.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from benches import bridge_local, bridge_shapes
from benches.bridge import JobRunner, build_overhead_metrics
from benches.bridge_job import COLUMNS, PURPOSE
from benches.figures import compute_spread, describe_machine
from benches.worker_tokens import measure_worker_steps
from in_process_nodes import create_short_temp_dir

ASSETS: Final = 6
RUN_FOLDERS: Final = 5_000
IN_ONE_PROCESS: Final = ("own_files", "files", "own_duckdb", "duckdb")
ROWS: Final = ("command", "crowded", *IN_ONE_PROCESS, "platform_token")

DEFINITIONS: Final = f"""\
import dagster as dg
import pandas as pd


@dg.asset(key=["plain", "chain_0"])
def first() -> pd.DataFrame:
    return pd.DataFrame(dict.fromkeys({COLUMNS}, range({bridge_shapes.ROWS})))


def after(number):
    @dg.asset(key=["plain", f"chain_{{number}}"], ins={{"above": dg.AssetIn(["plain", f"chain_{{number - 1}}"])}})
    def next_one(above: pd.DataFrame) -> pd.DataFrame:
        return above

    return next_one


defs = dg.Definitions(assets=[first, *map(after, range(1, {ASSETS}))])
"""
GOVERNED: Final = f"""\
{DEFINITIONS}
from comity.dagster_bridge import govern

defs = govern(defs, purpose="{PURPOSE}")
"""


def create_code_location(folder: Path, definitions: str, run_folders: int = 0) -> Path:
    """Create a folder with `definitions.py` and a DAGSTER_HOME that holds the logs of `run_folders` past runs."""
    home = folder / "dagster_home"
    (home / "history" / "runs").mkdir(parents=True)
    (home / "dagster.yaml").write_text("telemetry:\n  enabled: false\n")
    (folder / "definitions.py").write_text(definitions)
    for _ in range(run_folders):
        logs = home / "storage" / str(uuid.uuid4()) / "compute_logs"
        logs.mkdir(parents=True)
        for extension in ("out", "err", "complete"):
            (logs / f"step.{extension}").touch()
    return folder


def measure_materialize_command(folder: Path, environment: Mapping[str, str]) -> tuple[float, float]:
    """Run `dagster asset materialize`, and return its wall-clock and CPU seconds, excluding the node's CPU time."""
    program = str(Path(sys.executable).with_name("dagster"))
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    began = time.perf_counter()
    result = subprocess.run(
        [program, "asset", "materialize", "-f", "definitions.py", "--select", "*"],
        cwd=folder,
        env={**environment, "DAGSTER_HOME": str(folder / "dagster_home")},
        capture_output=True,
        text=True,
        check=False,
    )
    elapsed_s = time.perf_counter() - began
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if result.returncode != 0:
        raise SystemExit(f"the command failed in {folder.name}:\n{result.stderr[-4000:]}")
    return elapsed_s, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure_commands(
    project: Path,
    environment: Mapping[str, str],
    options: argparse.Namespace,
    progress: Callable[[str], None],
) -> dict[str, list[float]]:
    """Run the governed and ungoverned Dagster commands alternately, and return their wall-clock and CPU seconds."""
    folders = {
        "command_plain": create_code_location(project / "plain", DEFINITIONS),
        "command_governed": create_code_location(project / "governed", GOVERNED),
    }
    if "crowded" in options.rows:
        folders["crowded_governed"] = create_code_location(project / "crowded", GOVERNED, RUN_FOLDERS)
    times: dict[str, list[float]] = {}
    for number in range(options.rounds + 1):
        progress(f"whole commands: {number} of {options.rounds}")
        # Reverse the order in every other round, so that no variant always follows the same variant.
        for name in sorted(folders, reverse=number % 2 == 1):
            elapsed_s, cpu = measure_materialize_command(folders[name], environment)
            if number:
                times.setdefault(name, []).append(elapsed_s)
                times.setdefault(name.replace("_", "_cpu_"), []).append(cpu)
    if "crowded" in options.rows:
        times["crowded_plain"] = times["command_governed"]
        times["crowded_cpu_plain"] = times["command_cpu_governed"]
    return times


def format_results_table(figures: Sequence[Mapping[str, Any]], times: Mapping[str, list[float]]) -> str:
    """Format the minimum, median, and maximum seconds, and the ratio of the medians, as a text table."""

    def format_spread(name: str) -> str:
        return " / ".join(f"{value:6.3f}" for value in compute_spread(times[name]))

    rows = [("", "governed: min / median / max", "floor: min / median / max", "ratio")]
    for entry in figures:
        name = entry["name"]
        rows.append(
            (name, format_spread(f"{name}_governed"), format_spread(f"{name}_plain"), f"{entry['ratio']:.3f}")
        )
    return "\n".join("{:<24}{:>30}{:>30}{:>8}".format(*row) for row in rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench cost", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, help="what to measure")
    parser.add_argument("--rounds", type=int, default=5, help="whole commands of each kind")
    parser.add_argument("--runs", type=int, default=9, help="runs in one process of each kind")
    options = parser.parse_args(arguments)

    def print_progress(text: str) -> None:
        print(f"  {text}", file=sys.stderr, flush=True)

    load = os.getloadavg()[0]
    times: dict[str, list[float]] = {}
    with create_short_temp_dir() as folder:
        try:
            environment = bridge_local.create_local_project(folder, ruled=True)
            if {"command", "crowded"}.intersection(options.rows):
                times |= measure_commands(folder / "project", environment, options, print_progress)
            shapes = {
                shape: bridge_shapes.SMALL_ASSET_COUNT for shape in IN_ONE_PROCESS if shape in options.rows
            }
            times |= bridge_shapes.measure_workloads(
                JobRunner(folder, "", environment).run, shapes, options.runs, print_progress
            )
            if "platform_token" in options.rows:
                print_progress("steps with a platform token and with a Comity token")
                times |= measure_worker_steps(folder / "workers", options.runs)
        finally:
            bridge_local.kill_local_node(folder)
    metrics = build_overhead_metrics(times)
    machine_info = describe_machine(load, options.rounds, times)
    if not options.json:
        print(format_results_table(metrics, times))
        print(f"load: {machine_info['load_before']} before, {machine_info['load_after']} after")
    print(json.dumps({"bench": "cost", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()

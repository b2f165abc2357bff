"""Measure what governing costs a Dagster step: the same job runs governed and ungoverned, by turns.

Four organizations have a node each, or as many as `--members` says: processes of `comity node start`, connected over
libp2p on loopback. The job's step reads a Parquet file and writes one of the same size. Each run is a new process,
with an instance of Dagster that keeps its runs and events in SQLite.

The governed step measures its code and environment, and has its intent decided by the nodes. Its input is verified
before it is parsed. It records start and actuation, and writes the sidecar next to the file. The floor is the same step
with an IO manager that writes the same bytes as durably. Each run has another intent, and nothing is remembered from
one run to the next.

The benchmark also measures whole runs of several shapes, and runs that Dagster's daemon launches through the gate.

With `--members 1` the runs are under a local node, which starts by itself. They keep their IO managers, which a
project's rules would replace by files.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from benches import bridge_launched, bridge_local, bridge_shapes
from benches.coalition import build_cedar_rules, generate_member_names
from benches.figures import build_metric, describe_machine, format_metrics
from comity.node.client import NodeClient, NodeError
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.bodies.governance import Policy
from comity.protocol.limits import START_MARGIN_S
from in_process_nodes import (
    create_member,
    create_short_temp_dir,
    create_signing_context,
    draft_test_coalition,
    join_coalition,
    sign_coalition_file,
)
from memory_coalition import build_policy_body, build_taxonomy_body
from ports import find_free_ports

MEMBERS: Final = 4
SIZES: Final = {"1mb": 1_000_000, "100mb": 100_000_000}
READY_TIMEOUT_S: Final = 120.0
POLL_INTERVAL_S: Final = 0.1


class Coalition:
    """A coalition of node directories and node processes. It stops only its own processes, by process ID."""

    def __init__(self, place: Path, members: int = MEMBERS, policy: Policy | None = None) -> None:
        self._place = place
        self.homes = [
            create_member(place, name, listen=f"127.0.0.1:{port}")
            for name, port in zip(generate_member_names(members), find_free_ports(members), strict=True)
        ]
        file = draft_test_coalition(
            self.homes, policy or build_policy_body(build_cedar_rules()), build_taxonomy_body()
        )
        for home in self.homes:
            file = sign_coalition_file(file, home)
        for home in self.homes:
            join_coalition(file, home)
        self._processes: list[subprocess.Popen[str]] = []
        self.environment: Mapping[str, str] | None = None
        """The environment variables for nodes that are started later, or `None` to inherit those of this process."""

    def start(self) -> None:
        """Start the nodes, and wait until all of them are connected and voting."""
        for home in self.homes:
            self._processes.append(self._launch_node(home))
        for process in self._processes:
            self._wait_until_ready(process)
        for home in self.homes:
            self._wait_until_voting(home)

    def restart_and_wait_until_voting(self, index: int) -> float:
        """Restart a node and wait until it is voting. Return the seconds that it took to report ready."""
        startup_s = self.restart_node(index)
        self._wait_until_voting(self.homes[index])
        return startup_s

    def restart_node(self, index: int) -> float:
        """Restart a node, and return the seconds that it took to report ready."""
        self.stop(index)
        began = time.monotonic()
        self._processes[index] = self._launch_node(self.homes[index])
        self._wait_until_ready(self._processes[index])
        return time.monotonic() - began

    def stop(self, index: int) -> None:
        """Stop a node and wait for its process to exit. Do nothing if the node is already stopped."""
        process = self._processes[index]
        process.terminate()
        process.wait(timeout=READY_TIMEOUT_S)

    def _launch_node(self, home: NodeDirectory) -> subprocess.Popen[str]:
        program = str(Path(sys.executable).with_name("comity"))
        with (self._place / f"{home.path.name}.log").open("a") as log:
            return subprocess.Popen(
                [program, "node", "start", "--home", str(home.path), "--json"],
                stdout=subprocess.PIPE,
                stderr=log,
                env=self.environment,
                text=True,
            )

    def _wait_until_ready(self, process: subprocess.Popen[str]) -> None:
        line = process.stdout.readline() if process.stdout is not None else ""
        if '"ready"' not in line:
            raise SystemExit(f"a node is not ready: {line}")

    def _wait_until_voting(self, home: NodeDirectory) -> None:
        self._wait_for_status(lambda status: status["reachable"] == len(self.homes), home, "is not connected")
        self._wait_for_status(
            lambda status: status["now"] > status["started"] + START_MARGIN_S, home, "does not vote"
        )

    @property
    def pids(self) -> list[int]:
        """The process IDs of the nodes, in the same order as `homes`."""
        return [process.pid for process in self._processes]

    def issue_automation_credential(self, home: NodeDirectory) -> None:
        """Issue and publish the credential that the node uses to request automated steps."""
        options = CredentialOptions("node/n1", "automation", ("data-steward",), node_key=True, assets=("**",))
        record, _ = sign_credential(create_signing_context(home), options)
        NodeClient.from_directory(home.path, "operator").submit_record(record.to_bytes())

    def _wait_for_status(self, holds: Callable[[Any], bool], home: NodeDirectory, what: str) -> None:
        deadline = time.monotonic() + READY_TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                if holds(NodeClient.from_directory(home.path, "reader").get_status()):
                    return
            except NodeError:
                pass  # the node is still starting, so retry until the deadline
            time.sleep(POLL_INTERVAL_S)
        raise SystemExit(f"the node of {home.path.name} {what} after {READY_TIMEOUT_S:.0f} s")

    def close(self) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            try:
                process.wait(timeout=15)
            except subprocess.TimeoutExpired:
                process.kill()


class JobRunner:
    """A runner for governed and ungoverned benchmark jobs. Each kind has its own folder and Dagster instance.

    Args:
        home: The node directory, or an empty string to use a local node.
    """

    def __init__(self, place: Path, home: str, environment: Mapping[str, str] | None = None) -> None:
        self._place = place
        self._home = home
        self._environment = environment

    def run(self, kind: str, asset: str, size: int, program: str = "bridge_job") -> dict[str, Any]:
        base = self._place / f"{kind}-files"
        instance = self._place / f"{kind}-dagster"
        instance.mkdir(exist_ok=True)
        result = subprocess.run(
            [
                *(sys.executable, "-P", "-m", f"benches.{program}", kind, asset, str(size)),
                *(str(base), str(instance), "--home", self._home),
            ],
            env=self._environment,
            capture_output=True,
            text=True,
            check=False,
        )
        if result.returncode != 0:
            raise SystemExit(
                f"{kind} {asset} of {size} failed:\n{result.stderr[-4000:]}{result.stdout[-4000:]}"
            )
        measurement: dict[str, Any] = json.loads(result.stdout.splitlines()[-1])
        return measurement


def measure_step_times(
    jobs: JobRunner, size: int, rounds: int, progress: Callable[[str], None]
) -> dict[str, list[float]]:
    """Alternate between governed and ungoverned runs, and return the step and run durations in seconds."""
    times: dict[str, list[float]] = {
        f"{what}_{kind}": [] for what in ("step", "run") for kind in ("governed", "plain")
    }
    for kind in ("plain", "governed"):
        progress(f"{size} bytes: the input, {kind}, and one run before those that count")
        jobs.run(kind, "source", size)
        jobs.run(kind, "made", size)
    for number in range(rounds):
        progress(f"{size} bytes: {number + 1} of {rounds}")
        by_kind = {kind: jobs.run(kind, "made", size) for kind in ("plain", "governed")}
        if by_kind["plain"]["digest"] != by_kind["governed"]["digest"]:
            raise SystemExit("governed and plain have not written the same table")
        for kind, entry in by_kind.items():
            times[f"step_{kind}"].append(entry["step"])
            times[f"run_{kind}"].append(entry["run"])
    return times


def build_overhead_metrics(times: Mapping[str, list[float]]) -> list[dict[str, Any]]:
    """Build a metric for each governed median duration, with the ungoverned median as its baseline."""
    return [
        build_metric(
            name.removesuffix("_plain"),
            statistics.median(times[name.replace("_plain", "_governed")]),
            "s",
            statistics.median(floor),
        )
        for name, floor in times.items()
        if name.endswith("_plain")
    ]


def _parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench bridge", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=10, help="runs of each kind")
    parser.add_argument(
        "--members", type=int, default=MEMBERS, help="organizations; with 1 it is a local node"
    )
    parser.add_argument("--no-rules", action="store_true", help="the local node only observes")
    parser.add_argument(
        "--sizes", nargs="*", choices=tuple(SIZES), default=list(SIZES), help="of a step's output"
    )
    parser.add_argument(
        "--shapes",
        nargs="*",
        choices=bridge_shapes.SHAPES,
        default=bridge_shapes.SHAPES,
        help="of whole runs",
    )
    parser.add_argument("--days", type=int, default=30, help="partitions that one run makes in DuckDB")
    parser.add_argument("--no-launched", action="store_true", help="no runs that the daemon launches")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> None:
    options = _parse_arguments(arguments)

    def print_progress(text: str) -> None:
        print(f"  {text}", file=sys.stderr, flush=True)

    load = os.getloadavg()[0]
    with create_short_temp_dir() as folder, contextlib.ExitStack() as cleanup:
        home = None
        if options.members == 1:
            cleanup.callback(bridge_local.kill_local_node, folder)
            jobs = JobRunner(
                folder, "", bridge_local.create_local_project(folder, ruled=not options.no_rules)
            )
        else:
            coalition = Coalition(folder, options.members)
            cleanup.callback(coalition.close)
            print_progress(f"starting {options.members} nodes")
            coalition.start()
            home = coalition.homes[0]
            coalition.issue_automation_credential(home)
            jobs = JobRunner(folder, str(home.path))
        sizes = {"days": options.days}
        shapes = {shape: sizes.get(shape, bridge_shapes.SMALL_ASSET_COUNT) for shape in options.shapes}
        times = bridge_shapes.measure_workloads(jobs.run, shapes, options.rounds, print_progress)
        for name in options.sizes:
            samples = measure_step_times(jobs, SIZES[name], options.rounds, print_progress)
            for kind in ("governed", "plain"):
                times |= {f"{what}_{name}_{kind}": samples[f"{what}_{kind}"] for what in ("step", "run")}
        # A local node has no launch gate.
        if home is not None and not options.no_launched:
            times |= bridge_launched.measure_launched_runs(folder, home, options.rounds, print_progress)
    metrics = build_overhead_metrics(times)
    if not options.json:
        print(format_metrics(metrics))
    print(
        json.dumps(
            {"bench": "bridge", "machine": describe_machine(load, options.rounds, times), "figures": metrics}
        )
    )


if __name__ == "__main__":
    main()

"""Measure the time and the cost of a decision by four, seven and ten members: real processes, noise, SQLite.

The latency is the time from a filed intent to its stored permit. It is compared with the same fan-out echoed over the
same connections, by turns in one run. The other figures are decisions per second, CPU seconds of a voter per vote, and
CPU seconds of the requester's process per decision, both without those of the echo.

With `--relay`, two coalitions of four decide by turns. In one, only a voter can be reached, and relays for the others.
With `--beside`, a coalition decides while another coalition of one of its voters is busy.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benches.coalition import generate_member_names
from benches.decide_beside import LOADS, ROUNDS, measure_busy_neighbor
from benches.figures import build_metric, compute_percentile, describe_machine, format_metrics

SIZES = (4, 7, 10)
THROUGHPUT_MEMBERS = 4
"""Throughput is measured with the smallest coalition."""
TURNS = 10
"""The number of times that `--relay` measures each of the two coalitions, alternating between them."""


class Cluster:
    """The node processes of one coalition. It stops only the processes that it started, by process ID."""

    def __init__(self, members: int, directory: Path, chain_count: int, *, relay: bool = False) -> None:
        self.members = members
        self._processes = [
            subprocess.Popen(
                [
                    sys.executable,
                    "-P",
                    "-m",
                    "benches.decide_node",
                    str(index),
                    str(members),
                    str(directory),
                    str(chain_count),
                ],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env={**os.environ, "PY_YAMUX_RELEASE_ON_READ": "0"},
            )
            for index in range(members)
        ]
        greetings = [self.read_response(index) for index in range(members)]
        if relay:
            greetings = [
                entry if index == 1 else entry | {"addresses": []} for index, entry in enumerate(greetings)
            ]
        member_names = generate_member_names(members)
        self.peers = peers = [
            {"name": f"spiffe://{name}/node/n1", "key": entry["key"], "addresses": entry["addresses"]}
            for name, entry in zip(member_names, greetings, strict=True)
        ]
        for index in range(members):
            self.send_command(index, do="peers", peers=[p for i, p in enumerate(peers) if i != index])
        for index in range(members):
            self.read_response(index)
        # A node does not vote on decision timestamps earlier than five seconds after its startup.
        time.sleep(6)

    def send_command(self, index: int, **command: Any) -> None:
        pipe = self._processes[index].stdin
        if pipe is None:
            raise SystemExit("a node without a pipe")
        pipe.write(json.dumps(command) + "\n")
        pipe.flush()

    def read_response(self, index: int) -> dict[str, Any]:
        pipe = self._processes[index].stdout
        line = pipe.readline() if pipe is not None else ""
        if not line:
            raise SystemExit(f"node {index} has gone")
        response: dict[str, Any] = json.loads(line)
        return response

    def run_command(self, index: int, **command: Any) -> dict[str, Any]:
        self.send_command(index, **command)
        return self.read_response(index)

    def read_cpu_seconds(self) -> tuple[float, list[float]]:
        """Return the CPU seconds used by the requester's process, and by the process of each other voter."""
        requester, *voters = (self.run_command(index, do="cpu")["cpu"] for index in range(self.members))
        return requester, voters

    def close(self) -> None:
        for index, process in enumerate(self._processes):
            if process.poll() is None:
                try:
                    self.send_command(index, do="quit")
                except (BrokenPipeError, ValueError):
                    process.terminate()
        for process in self._processes:
            try:
                process.wait(timeout=15)
            except subprocess.TimeoutExpired:
                process.kill()


def measure_coalition(members: int, rounds: int, many: int, directory: Path, progress: Any) -> dict[str, Any]:
    """Measure decision latency, CPU time, and optionally throughput for a coalition of `members` nodes."""
    quorum = 2 * members // 3 + 1
    (directory / str(members)).mkdir()
    progress(f"starting {members} nodes")
    cluster = Cluster(members, directory / str(members), rounds + many + 20)
    try:
        progress(f"n={members}: {rounds} decisions and echoes by turns")
        before = cluster.read_cpu_seconds()
        timings = cluster.run_command(0, do="latency", rounds=rounds, first=0, quorum=quorum)
        both = compute_cpu_usage(before, cluster.read_cpu_seconds())
        before = cluster.read_cpu_seconds()
        cluster.run_command(0, do="echoes", count=rounds, quorum=quorum)
        echo = compute_cpu_usage(before, cluster.read_cpu_seconds())
        for role, with_decisions, echo_only in zip(("requester", "voter"), both, echo, strict=True):
            # The latency measurement ran one echo per decision, so subtract the CPU time of an echo.
            timings[f"{role}_cpu"] = with_decisions / (rounds + 10) - echo_only / rounds
        if many:
            progress(f"n={members}: {many} decisions, 16 at once")
            timings["many"] = cluster.run_command(
                0, do="many", count=many, first=rounds + 10, at_once=16, quorum=quorum
            )
    finally:
        cluster.close()
    return timings


def measure_relay(rounds: int, directory: Path) -> dict[str, list[float]]:
    """Return the decision latencies of a directly connected coalition and of a coalition that uses a relay."""
    per_turn = max(1, rounds // TURNS)
    # Each turn starts with ten warm-up decisions that are not measured.
    step = per_turn + 10
    clusters: dict[str, Cluster] = {}
    samples: dict[str, list[float]] = {"direct": [], "relay": []}
    try:
        for kind in samples:
            (directory / kind).mkdir()
            clusters[kind] = Cluster(
                THROUGHPUT_MEMBERS, directory / kind, TURNS * step, relay=kind == "relay"
            )
        for turn in range(TURNS):
            for kind, cluster in clusters.items():
                samples[kind] += cluster.run_command(
                    0, do="latency", rounds=per_turn, first=turn * step, quorum=3
                )["decide"]
    finally:
        for cluster in clusters.values():
            cluster.close()
    return samples


def compute_cpu_usage(
    before: tuple[float, list[float]], after: tuple[float, list[float]]
) -> tuple[float, float]:
    """Return the CPU seconds that the requester and the median voter used between two readings."""
    voters = [b - a for a, b in zip(before[1], after[1], strict=True)]
    return after[0] - before[0], statistics.median(voters)


def build_decision_metrics(measured: dict[int, dict[str, Any]]) -> list[dict[str, Any]]:
    """Build the latency, throughput, and CPU metrics, with network echoes as the baseline for the first two."""
    four = measured[THROUGHPUT_MEMBERS]
    seven = measured[7]
    return [
        *(
            build_metric(
                f"latency_p50_n{members}",
                statistics.median(timings["decide"]),
                "s",
                statistics.median(timings["echo"]),
            )
            for members, timings in measured.items()
        ),
        build_metric(
            "latency_p99_n7",
            compute_percentile(seven["decide"], 0.99),
            "s",
            compute_percentile(seven["echo"], 0.99),
        ),
        build_metric("throughput_n4", four["many"]["decide"], "1/s", four["many"]["echo"], rate=True),
        build_metric("voter_cpu_n7", seven["voter_cpu"], "s", None),
        build_metric("requester_cpu_n7", seven["requester_cpu"], "s", None),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench decide", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=200, help="decisions per latency figure")
    parser.add_argument("--many", type=int, default=200, help="decisions per rate figure")
    parser.add_argument("--relay", action="store_true", help="only compare a relay with direct connections")
    parser.add_argument("--beside", action="store_true", help="only decide beside a busy coalition")
    options = parser.parse_args()

    def print_progress(text: str) -> None:
        print(f"  {text}", file=sys.stderr, flush=True)

    with tempfile.TemporaryDirectory() as folder:
        directory = Path(folder)
        load = os.getloadavg()[0]
        if options.beside:
            spreads = measure_busy_neighbor(print_progress)
            p50 = {name: statistics.median(times) for name, times in spreads.items()}
            metrics = [
                build_metric(f"{it}_p50", p50[f"{it}_shared"], "s", p50[f"{it}_apart"]) for it in LOADS
            ]
        elif options.relay:
            spreads = measure_relay(options.rounds, directory)
            relayed, direct = (statistics.median(spreads[kind]) for kind in ("relay", "direct"))
            metrics = [build_metric("relay_p50_n4", relayed, "s", direct)]
        else:
            measured = {
                n: measure_coalition(
                    n,
                    options.rounds,
                    options.many if n == THROUGHPUT_MEMBERS else 0,
                    directory,
                    print_progress,
                )
                for n in SIZES
            }
            metrics = build_decision_metrics(measured)
            spreads = {
                f"{what}_n{n}": timings[what]
                for n, timings in measured.items()
                for what in ("decide", "echo")
            }
    machine_info = describe_machine(load, ROUNDS if options.beside else options.rounds, spreads)
    if not options.json:
        print(format_metrics(metrics))
    print(json.dumps({"bench": "decide", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()

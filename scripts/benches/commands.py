"""Measure the CPU time of everyday commands, including the node's, on a short and on a long history.

Two organizations have a node each. The history is written directly into the store of the first one. A command's floor
is its time on the shortest history, so a high ratio shows work that grows with the number of past decisions.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Final

from benches.bridge import Coalition
from benches.figures import build_metric, describe_machine, format_metrics, read_process_trees_cpu_s
from benches.grow import wait_until_idle
from benches.history import build_history_policy, create_history
from in_process_nodes import create_short_temp_dir

COMITY: Final = Path(sys.executable).with_name("comity")
COMMANDS: Final = {
    "why": "why out/1",
    "why column": "why out/1.email",
    "uses": "uses plain/1",
    "withheld": "withheld",
    "waiting": "waiting",
    "usage": "usage",
    "node status": "node status",
    "node doctor": "node doctor",
    "node backup": "node backup node.backup",
    "node prune": "node prune --older-than 30",
    "decision list": "decision list",
    "intent list": "intent list",
    "intent explain": "intent explain --asset out/1 --column email --purpose survival_study",
    "credential list": "credential list",
    "agent list": "agent list",
    "audit-mode report": "audit-mode report",
    "lineage show": "lineage show out/1",
    "lineage export": "lineage export out/1 --out export.bundle",
    "audit": "audit --out report",
    "verify report": "verify report",
}
"""The arguments of each command. They run in this order, in a directory that is new for each round."""
MAY_FIND_PROBLEMS: Final = ("node doctor", "verify report")
"""The commands that exit with 1 after doing all of their work, because the generated history has no checkpoints."""


def measure_command(coalition: Coalition, arguments: str, folder: str) -> float:
    environment = os.environ | {"COMITY_HOME": str(coalition.homes[0].path)}
    wait_until_idle(coalition)
    before = read_process_trees_cpu_s(os.getpid())
    result = subprocess.run(
        [COMITY, *arguments.split()], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    if result.returncode not in ((0, 1) if arguments in MAY_FIND_PROBLEMS else (0,)):
        raise SystemExit(f"`comity {arguments}` failed: {result.stdout} {result.stderr}")
    return read_process_trees_cpu_s(os.getpid()) - before


def measure_history(size: int, names: list[str], rounds: int) -> dict[str, list[float]]:
    """Return each command's times. The first round, which fills the node's caches, is listed separately."""
    samples = defaultdict[str, list[float]](list)
    with create_short_temp_dir() as folder:
        coalition = Coalition(folder, 2, build_history_policy())
        try:
            create_history(coalition, size, assets=100, exports=20)
            for turn in range(rounds + 1):
                with tempfile.TemporaryDirectory() as place:
                    for name in names:
                        seconds = measure_command(coalition, COMMANDS[name], place)
                        print(f"{size:,} decisions, {name}: {seconds:.2f} s", file=sys.stderr)
                        samples[f"{name} {size}" if turn else f"{name} {size} first"].append(seconds)
        finally:
            coalition.close()
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench commands", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each command, after the first")
    parser.add_argument("--sizes", type=int, nargs="+", default=[200, 20_000], help="numbers of decisions")
    parser.add_argument("--commands", nargs="+", choices=COMMANDS, default=list(COMMANDS), metavar="NAME")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples: dict[str, list[float]] = {}
    for size in options.sizes:
        samples |= measure_history(size, options.commands, options.rounds)
    medians = {name: statistics.median(values) for name, values in samples.items()}
    shortest = min(options.sizes)
    metrics = [
        build_metric(f"{name} {size}", medians[f"{name} {size}"], "s", medians[f"{name} {shortest}"])
        for name in options.commands
        for size in options.sizes
    ]
    if not options.json:
        print(format_metrics(metrics))
    machine = describe_machine(load, options.rounds, samples)
    print(json.dumps({"bench": "commands", "machine": machine, "figures": metrics}))


if __name__ == "__main__":
    main()

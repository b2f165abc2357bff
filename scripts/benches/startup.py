"""The CPU time of commands that should answer at once, beside Python's import of the library that each needs anyway.

A command and its floor take turns. All commands ask one node, which has recorded one asset. The first round does not
count. `scripts/bench cost` has the same ratio for Dagster.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Final

from benches.figures import build_metric, compute_spread, describe_machine, format_metrics

COMITY: Final = [str(Path(sys.executable).with_name("comity"))]
BASELINE_COMMANDS: Final = {
    name: [sys.executable, "-c", f"import {name}"] for name in ("typer", "pandas", "dagster, pandas")
}
COMMANDS: Final = {
    "why": ([*COMITY, "why", "first"], "typer"),
    "waiting": ([*COMITY, "waiting"], "typer"),
    "node status": ([*COMITY, "node", "status"], "typer"),
    "lineage show": ([*COMITY, "lineage", "show", "first"], "typer"),
    "decision list": ([*COMITY, "decision", "list"], "typer"),
    "verify": ([*COMITY, "verify", "first.bundle", "--roots", "node/roots.toml"], "typer"),
    "script": ([sys.executable, "step.py", "again"], "pandas"),
    "bridge": (
        [sys.executable, "-c", "import dagster, pandas; from comity.dagster_bridge import govern"],
        "dagster, pandas",
    ),
}
"""Each command to measure, with the library whose import time is its baseline."""
STEP: Final = """\
import sys

import pandas as pd

import comity

with comity.step(outputs=[sys.argv[1]]) as step:
    step.write(sys.argv[1], pd.DataFrame({"value": [1, 2, 3]}))
"""


def measure_command_cpu(command: list[str], place: str) -> float:
    environment = os.environ | {"COMITY_HOME": f"{place}/node", "OPENBLAS_NUM_THREADS": "1"}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, cwd=place, env=environment, check=True, capture_output=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure_commands(rounds: int) -> dict[str, list[float]]:
    """Return each command's CPU time as a ratio of its baseline, and each baseline's CPU seconds."""
    samples = defaultdict[str, list[float]](list)
    with tempfile.TemporaryDirectory(prefix="comity-bench-", dir="/tmp") as folder:
        Path(folder, "step.py").write_text(STEP, encoding="utf-8")
        measure_command_cpu([*COMITY, "init", "clinic.example", "--closed"], folder)
        measure_command_cpu([*COMITY, "node", "start", "--detach"], folder)
        try:
            measure_command_cpu([sys.executable, "step.py", "first"], folder)
            measure_command_cpu([*COMITY, "lineage", "export", "first", "--out", "first.bundle"], folder)
            for turn in range(rounds + 1):
                print(f"round {turn} of {rounds}", file=sys.stderr)
                for name, (command, baseline) in COMMANDS.items():
                    command_cpu = measure_command_cpu(command, folder)
                    baseline_cpu = measure_command_cpu(BASELINE_COMMANDS[baseline], folder)
                    if turn:
                        samples[name].append(command_cpu / baseline_cpu)
                        samples[baseline].append(baseline_cpu)
        finally:
            measure_command_cpu([*COMITY, "node", "stop"], folder)
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(
        "scripts/bench startup", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--rounds", type=int, default=9, help="turns of each command (default: 9)")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples = measure_commands(options.rounds)
    medians = {name: statistics.median(values) for name, values in samples.items()}
    metrics = [
        build_metric(name, medians[name] * medians[baseline], "s", medians[baseline])
        for name, (_, baseline) in COMMANDS.items()
    ]
    if not options.json:
        print(format_metrics(metrics), "ratios as least, median, most:", sep="\n")
        print(*(f"{name:>20}  {compute_spread(samples[name])}" for name in COMMANDS), sep="\n")
    print(
        json.dumps(
            {
                "bench": "startup",
                "machine": describe_machine(load, options.rounds, samples),
                "figures": metrics,
            }
        )
    )


if __name__ == "__main__":
    main()

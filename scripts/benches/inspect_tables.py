"""The time of `comity inspect` on many small tables, beside a `comity adopt` that finds nothing to do.

The two commands take turns, on tables that were adopted and then on the same tables after a governed run. Every tenth
table is a closed export, whose rows are checked. The first round does not count.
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
from collections import defaultdict
from pathlib import Path
from typing import Final

from benches.figures import build_metric, compute_spread, describe_machine, format_metrics

COMITY: Final = str(Path(sys.executable).with_name("comity"))
DEFINITIONS: Final = """\
import os
import sys

import dagster as dg
import pandas as pd

from comity.dagster_bridge import govern


def define_table(number):
    @dg.asset(key=["raw" if number % 10 else "export", f"table_{number}"])
    def table() -> pd.DataFrame:
        return pd.DataFrame({"id": range(100), "ward": "north", "days": number})

    return table


defs = dg.Definitions(assets=[define_table(number) for number in range(int(os.environ["TABLES"]))])
if "plain" not in sys.argv:
    defs = govern(defs)
if __name__ == "__main__":
    quiet = {"loggers": {"console": {"config": {"log_level": "ERROR"}}}}
    job = defs.resolve_implicit_global_asset_job_def()
    job.execute_in_process(instance=dg.DagsterInstance.get(), run_config=quiet)
"""
POLICY: Final = """\
name = "main"
rules = "policy.cedar"
closed = ["outgoing"]

[[purposes]]
name = "operations"

[[assets]]
pattern = "*/export/*"
data_class = "outgoing"
keep = ["id", "ward", "days"]

[[assets]]
pattern = "*/**"
data_class = "internal"
"""


def measure_commands(tables: int, rounds: int) -> dict[str, list[float]]:
    """Return each command's elapsed seconds, and their ratio in each round, for adopted and for written tables."""
    samples = defaultdict[str, list[float]](list)
    with tempfile.TemporaryDirectory(prefix="comity-bench-", dir="/tmp") as folder:
        place = Path(folder)
        environment = os.environ | {
            "COMITY_HOME": f"{place}/node",
            "DAGSTER_HOME": f"{place}/dagster",
            "TABLES": str(tables),
        }

        def run(*command: str) -> float:
            started = time.monotonic()
            subprocess.run(command, cwd=place, env=environment, check=True, capture_output=True)
            return time.monotonic() - started

        (place / "dagster").mkdir()
        (place / "dagster/dagster.yaml").write_text("telemetry: {enabled: false}\n", encoding="utf-8")
        run(COMITY, "init", "clinic.example", "--closed")
        (place / "definitions.py").write_text(DEFINITIONS, encoding="utf-8")
        (place / "comity/policy.toml").write_text(POLICY, encoding="utf-8")
        run(COMITY, "node", "start", "--detach")
        try:
            run(COMITY, "policy", "publish", "--accept-loss")
            for origin, mode in (("adopted", "plain"), ("written", "governed")):
                print(f"materializing {tables} tables ({mode})", file=sys.stderr)
                run(sys.executable, "definitions.py", mode)
                for turn in range(rounds + 1):
                    print(f"{origin} tables: round {turn} of {rounds}", file=sys.stderr)
                    adopt_s = run(COMITY, "adopt", "*")
                    inspect_s = run(COMITY, "inspect", "*")
                    if turn:
                        samples[f"adopt, {origin}"].append(adopt_s)
                        samples[f"inspect, {origin}"].append(inspect_s)
                        samples[f"ratio, {origin}"].append(inspect_s / adopt_s)
        finally:
            run(COMITY, "node", "stop")
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(
        "scripts/bench inspect", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--tables", type=int, default=1_000, help="number of tables (default: 1000)")
    parser.add_argument("--rounds", type=int, default=5, help="turns of each command (default: 5)")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples = measure_commands(options.tables, options.rounds)
    medians = {name: statistics.median(values) for name, values in samples.items()}
    metrics = [
        build_metric(
            f"inspect {origin} tables", medians[f"inspect, {origin}"], "s", medians[f"adopt, {origin}"]
        )
        for origin in ("adopted", "written")
    ]
    if not options.json:
        print(format_metrics(metrics), "minimum, median, maximum:", sep="\n")
        print(*(f"{name:>20}  {compute_spread(values)}" for name, values in samples.items()), sep="\n")
    machine = describe_machine(load, options.rounds, samples)
    print(json.dumps({"bench": "inspect", "machine": machine, "figures": metrics}))


if __name__ == "__main__":
    main()

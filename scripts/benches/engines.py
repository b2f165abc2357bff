"""Measure a governed write of a table that stays in its engine. All writes take turns, and replace a full table's rows.

`plain` is the statement alone. `withheld` and `pseudonyms` are whole steps of `comity.step`, which ask a real node.
Their floor is the same statement, restricted by hand and with the HMAC in SQL, plus one SHA-256 of each row in the
engine. Each row has a pseudonym of its own. The steps have no input: a reader pays for one more digest.
In Spark, a `frame` is the same step with a data frame, which `save` writes as Parquet files.

Each engine and size has a fresh process, whose peak memory is shown. DuckDB runs in it, with a `memory_limit` of 1 GB.
The engines are those of the tests, so PostgreSQL runs without `fsync`.

`delta` and `iceberg` append the same rows to a small and to a large table. The floor is the append to the small table.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from benches.engines_job import COLUMNS
from benches.figures import build_metric, compute_spread, describe_machine
from study_coalitions import build_asset_rule, build_policy_toml
from warehouse_clinic import RULES, run_warehouse_clinic

ENGINES: Final = ("duckdb", "postgresql", "spark")
LARGE: Final = 10_000_000
"""The row count at or above which a round takes minutes."""
CLASSES: Final = ", ".join(f'{name} = "{"identifier" if name == "email" else "plain"}"' for name in COLUMNS)
POLICY: Final = build_policy_toml(
    {"*/withheld/**": f"released\ncolumns = {{ {CLASSES} }}", "*/pseudonyms/**": "internal"}
)
PSEUDONYMS: Final = build_asset_rule(
    "pseudonyms/*", '@mode("restrict") @reason("personal") @obliges("pseudonym(columns=email)")'
)


def run_in_subprocess(home: Path, module: str, *arguments: object) -> Any:
    """Run a benchmark module against the node in `home`, and parse its last line of output as JSON."""
    command = [sys.executable, "-P", "-m", f"benches.{module}", *map(str, arguments)]
    result = subprocess.run(
        command, env=os.environ | {"COMITY_HOME": str(home)}, stdout=subprocess.PIPE, check=False
    )
    if result.returncode != 0:
        raise SystemExit(f"{' '.join(command[3:])} has failed: its error is above")
    return json.loads(result.stdout.splitlines()[-1])


def build_write_metrics(title: str, times: Mapping[str, list[float]], peak_mb: int) -> list[dict[str, Any]]:
    """Build a metric for each kind of write that has a baseline measurement."""
    median = {name: statistics.median(values) for name, values in times.items()}
    baselines = {name: f"{name.removesuffix(' frame')} floor" for name in times}
    return [
        build_metric(f"{title} {name}", median[name], "s", median[baselines[name]])
        | {"ratio_to_plain": round(median[name] / median["plain"], 3), "peak_mb": peak_mb}
        for name in times
        if baselines[name] in times
    ]


def build_lake_metrics(times: Mapping[str, list[float]]) -> list[dict[str, Any]]:
    """Build a metric for each lake append, with the same governed append to the small table as its baseline."""
    median = {name: statistics.median(values) for name, values in times.items()}
    return [
        build_metric(name, median[name], "s", median[name.replace("large", "small")])
        | {"ratio_to_plain": round(median[name] / median[f"{name} plain"], 3)}
        for name in times
        if f"{name} plain" in times
    ]


def format_results_table(figures: Sequence[Mapping[str, Any]], times: Mapping[str, list[float]]) -> str:
    """Format the minimum, median, and maximum seconds, and the ratios of the medians, as a text table."""
    rows = [("", "seconds: min / median / max", "to floor", "to plain", "peak MB")]
    by_name = {entry["name"]: entry for entry in figures}
    for name, values in times.items():
        facts = (by_name.get(name, {}).get(key, "") for key in ("ratio", "ratio_to_plain", "peak_mb"))
        rows.append((name, " / ".join(f"{value:7.3f}" for value in compute_spread(values)), *map(str, facts)))
    return "\n".join("{:<44}{:>30}{:>10}{:>10}{:>9}".format(*row).rstrip() for row in rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench engines", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--engines", nargs="*", choices=ENGINES, default=ENGINES, help="what to measure")
    parser.add_argument(
        "--rows", nargs="+", type=int, default=[1_000_000, LARGE], help="the sizes of the table"
    )
    parser.add_argument("--rounds", type=int, default=3, help="how often each write is measured, by turns")
    parser.add_argument("--large-rounds", type=int, default=1, help=f"the same, from {LARGE:,} rows on")
    parser.add_argument("--no-lakes", action="store_true", help="leave out the appends to Delta and Iceberg")
    options = parser.parse_args(arguments)
    load = os.getloadavg()[0]
    metrics = list[dict[str, Any]]()
    times = dict[str, list[float]]()
    with run_warehouse_clinic(POLICY, RULES + PSEUDONYMS) as node:
        for engine, rows in ((engine, rows) for rows in options.rows for engine in options.engines):
            rounds = options.large_rounds if rows >= LARGE else options.rounds
            measured = run_in_subprocess(node.home, "engines_job", engine, rows, rounds)
            metrics += build_write_metrics(f"{engine} {rows}", measured["times"], measured["peak_mb"])
            times |= {f"{engine} {rows} {name}": values for name, values in measured["times"].items()}
        if not options.no_lakes:
            appends = run_in_subprocess(node.home, "engines_lakes", options.rounds)["times"]
            metrics += build_lake_metrics(appends)
            times |= appends
    machine_info = describe_machine(load, options.rounds, times) | {"large_rounds": options.large_rounds}
    if not options.json:
        print(format_results_table(metrics, times))
        print(f"load: {machine_info['load_before']} before, {machine_info['load_after']} after")
    print(json.dumps({"bench": "engines", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()

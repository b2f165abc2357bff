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
from benches.figures import figure, machine, spread
from studies import on, policy
from warehouse_clinic import RULES, running_clinic

ENGINES: Final = ("duckdb", "postgresql", "spark")
LARGE: Final = 10_000_000
"""From so many rows on, a round takes minutes."""
CLASSES: Final = ", ".join(f'{name} = "{"identifier" if name == "email" else "plain"}"' for name in COLUMNS)
POLICY: Final = policy(
    {"*/withheld/**": f"released\ncolumns = {{ {CLASSES} }}", "*/pseudonyms/**": "internal"}
)
PSEUDONYMS: Final = on(
    "pseudonyms/*", '@mode("restrict") @reason("personal") @obliges("pseudonym(columns=email)")'
)


def in_process(home: Path, module: str, *arguments: object) -> Any:
    """Run a module whose steps ask a node. Returns its last line, which is JSON."""
    command = [sys.executable, "-P", "-m", f"benches.{module}", *map(str, arguments)]
    done = subprocess.run(
        command, env=os.environ | {"COMITY_HOME": str(home)}, stdout=subprocess.PIPE, check=False
    )
    if done.returncode != 0:
        raise SystemExit(f"{' '.join(command[3:])} has failed: its error is above")
    return json.loads(done.stdout.splitlines()[-1])


def figures_of(title: str, times: Mapping[str, list[float]], peak_mb: int) -> list[dict[str, Any]]:
    """One figure for each write that has a floor."""
    median = {name: statistics.median(values) for name, values in times.items()}
    floors = {name: f"{name.removesuffix(' frame')} floor" for name in times}
    return [
        figure(f"{title} {name}", median[name], "s", median[floors[name]])
        | {"ratio_to_plain": round(median[name] / median["plain"], 3), "peak_mb": peak_mb}
        for name in times
        if floors[name] in times
    ]


def figures_of_lakes(times: Mapping[str, list[float]]) -> list[dict[str, Any]]:
    """The floor of an append is the same governed append to the small table."""
    median = {name: statistics.median(values) for name, values in times.items()}
    return [
        figure(name, median[name], "s", median[name.replace("large", "small")])
        | {"ratio_to_plain": round(median[name] / median[f"{name} plain"], 3)}
        for name in times
        if f"{name} plain" in times
    ]


def table(figures: Sequence[Mapping[str, Any]], times: Mapping[str, list[float]]) -> str:
    """The figures for a person: least, median and most seconds, and the ratios of the medians."""
    rows = [("", "seconds: min / median / max", "to floor", "to plain", "peak MB")]
    by_name = {entry["name"]: entry for entry in figures}
    for name, values in times.items():
        facts = (by_name.get(name, {}).get(key, "") for key in ("ratio", "ratio_to_plain", "peak_mb"))
        rows.append((name, " / ".join(f"{value:7.3f}" for value in spread(values)), *map(str, facts)))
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
    load, figures, times = os.getloadavg()[0], list[dict[str, Any]](), dict[str, list[float]]()
    with running_clinic(POLICY, RULES + PSEUDONYMS) as node:
        for engine, rows in ((engine, rows) for rows in options.rows for engine in options.engines):
            rounds = options.large_rounds if rows >= LARGE else options.rounds
            measured = in_process(node.home, "engines_job", engine, rows, rounds)
            figures += figures_of(f"{engine} {rows}", measured["times"], measured["peak_mb"])
            times |= {f"{engine} {rows} {name}": values for name, values in measured["times"].items()}
        if not options.no_lakes:
            appends = in_process(node.home, "engines_lakes", options.rounds)["times"]
            figures += figures_of_lakes(appends)
            times |= appends
    measured_on = machine(load, options.rounds, times) | {"large_rounds": options.large_rounds}
    if not options.json:
        print(table(figures, times))
        print(f"load: {measured_on['load_before']} before, {measured_on['load_after']} after")
    print(json.dumps({"bench": "engines", "machine": measured_on, "figures": figures}))


if __name__ == "__main__":
    main()

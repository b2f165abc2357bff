"""Measure whole `comity export` commands with one pseudonymized column, from a Parquet file or from PostgreSQL.

For the file, the baseline is a process that applies the same restrictions in handwritten DuckDB SQL. It computes the
same kind of pseudonym (HMAC-SHA256), and searches the text with one regular expression. For PostgreSQL, the baseline is
the faster of dlt and Sling, and every CPU time includes the server's. Comity's CPU time includes its node.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections import defaultdict
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import Any, Final

from benches.export_commands import PROGRAM, measure_command, run_export_node
from benches.export_limits import LIMITS, measure_limits
from benches.export_peers import install_peers, isolate_network
from benches.export_postgresql import PEERS, SHAPES, measure_postgresql_exports
from benches.figures import build_metric, describe_machine, format_metrics

FORMATS: Final = ("csv", "parquet")
MEASURES: Final = (("cpu", "s"), ("elapsed", "s"), ("memory", "MB"))
TOOLS: Final = (*PEERS, "psql")
KEPT: Final = ("ward", "days", "amount", "note")
RUN_SQL: Final = "import sys, duckdb; duckdb.sql('set enable_progress_bar = false'); duckdb.sql(sys.argv[1])"
SOURCE_SQL: Final = """
copy (
    select 'C' || (100000000 + n * 7) as id, 'person' || n || '@mail.example' as email,
        ['north', 'south', 'east'][1 + n % 3] as ward, n % 400 as days, (hash(n) % 100000) / 100 as amount,
        'Parcel ' || hash(n, 1) % 10000000 || ' came late, so we sent a refund of ' || n % 97 as note
    from range({rows}) r(n)
) to '{source}'
"""
BASELINE_SQL: Final = r"""
copy (
    select 'p_' || left(sha256(repeat('o', 64)::blob || unhex(sha256(repeat('i', 64) || id))), 32) as id,
        ward, days, amount,
        case when regexp_matches(note, '\w@[\w-]+\.\w|\+[1-9][0-9 ()/-]{{8}}|[A-Z]{{2}}\d\d[\w ]{{11}}|\d[\d -]{{12}}')
            then error('The note contains personal data.') else note end as note
    from '{source}'
) to '{target}' ({options})
"""
BASELINE_OPTIONS: Final = {"csv": "format csv", "parquet": "format parquet, compression zstd"}


def measure_exports(rows: int, rounds: int, formats: Sequence[str]) -> dict[str, list[float]]:
    samples = defaultdict[str, list[float]](list)
    with run_export_node(dict.fromkeys(formats, KEPT)) as node:
        (folder := node.home.parent / "export").mkdir()
        source = folder / "source.parquet"
        measure_command([sys.executable, "-c", RUN_SQL, SOURCE_SQL.format(rows=rows, source=source)], folder)
        for file_format in list(formats) * rounds:
            target = folder / f"vendor.{file_format}"
            sql = BASELINE_SQL.format(source=source, target=target, options=BASELINE_OPTIONS[file_format])
            export = [PROGRAM, "export", f"exports/{file_format}", "--from", source, "--to", target]
            export += ["--home", node.home, "--purpose", "study"]
            for name, command, node_pid in (
                (file_format, export, node.pid),
                (f"{file_format}_duckdb", [sys.executable, "-c", RUN_SQL, sql], None),
            ):
                results = measure_command(command, folder, node_pid)
                results["file MB"] = target.stat().st_size / 1_000_000
                target.unlink()
                for measure, value in results.items():
                    samples[f"{name} {measure}"].append(value)
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench export", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=5, help="how often each command is measured, in turns")
    parser.add_argument("--rows", type=int, default=3_000_000, help="the number of rows in the source")
    parser.add_argument(
        "--formats", nargs="+", choices=FORMATS, default=FORMATS, help="the formats to export"
    )
    parser.add_argument("--postgresql", action="store_true", help="compare with dlt and Sling on PostgreSQL")
    parser.add_argument(
        "--shapes", nargs="+", choices=SHAPES, default=list(SHAPES), help="the PostgreSQL tables to export"
    )
    parser.add_argument(
        "--peers", type=Path, default=Path(".venv-peers"), help="the environment for dlt and Sling"
    )
    parser.add_argument("--tools", nargs="*", choices=TOOLS, default=TOOLS, help="the other tools to run")
    parser.add_argument("--limits", nargs="+", choices=LIMITS, help="measure these aspects instead")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    if options.limits:
        samples = measure_limits(options.limits, options.rows, options.rounds)
        names = []
    elif options.postgresql:
        install_peers(options.peers)
        isolate_network()
        samples = measure_postgresql_exports(
            options.peers.absolute(),
            options.tools,
            options.shapes,
            options.rows,
            options.rounds,
            options.formats,
        )
        names = [f"{shape}_{kind}" for shape, kind in product(options.shapes, options.formats)]
    else:
        samples = measure_exports(options.rows, options.rounds, options.formats)
        names = options.formats
    machine_info = describe_machine(load, options.rounds, samples)
    spread = machine_info["spread"]
    metrics: list[dict[str, Any]] = []
    for name, (measure, unit) in product(names, MEASURES):
        baselines = [f"{name}_{tool} {measure} {unit}" for tool in ("duckdb", *PEERS)]
        best = min((spread[key][1] for key in baselines if key in spread), default=None)
        metrics.append(build_metric(f"{name} {measure}", spread[f"{name} {measure} {unit}"][1], unit, best))
    if not options.json:
        for name, values in spread.items():
            print(f"{name:>32}  {' / '.join(f'{value:.2f}' for value in values)}")
        if metrics:
            print(format_metrics(metrics))
        print(f"Load average: {machine_info['load_before']} before, {machine_info['load_after']} after")
    print(json.dumps({"bench": "export", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()

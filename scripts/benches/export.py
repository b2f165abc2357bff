"""Measure whole `comity export` commands on a Parquet file, with one pseudonymized column and one text column to scan.

The baseline is a process that applies the same restrictions in handwritten DuckDB SQL. It computes the same kind of
pseudonym (HMAC-SHA256), and searches the text with one regular expression. Comity's CPU time includes its node.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benches.figures import build_metric, describe_machine, format_metrics
from benches.home import create_single_member_coalition
from organizations import run_organizations
from study_coalitions import build_policy_toml

FORMATS: Final = ("csv", "parquet")
ENTRY: Final = (
    'outgoing\nkeep = ["ward", "days", "amount", "note"]\nwithhold = ["email"]\npseudonymize = ["id"]'
)
RUN_SQL: Final = "import sys, duckdb; duckdb.sql('set enable_progress_bar = false'); duckdb.sql(sys.argv[1])"
PROGRAM: Final = Path(sys.executable).with_name("comity")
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


def read_cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure_command(command: Sequence[object], folder: Path, node_pid: int | None = None) -> dict[str, float]:
    """Run a command, and return its CPU time, elapsed time, and peak memory. The CPU time includes the given node's."""
    node_before = read_cpu_seconds(node_pid) if node_pid else 0.0
    began = time.perf_counter()
    with subprocess.Popen(list(map(str, command)), cwd=folder, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    elapsed = time.perf_counter() - began
    if status:
        raise SystemExit(f"The command failed: {command}")
    node_cpu = read_cpu_seconds(node_pid) - node_before if node_pid else 0.0
    return {
        "cpu s": usage.ru_utime + usage.ru_stime + node_cpu,
        "elapsed s": elapsed,
        "memory MB": usage.ru_maxrss * 1024 / 1_000_000,
    }


def measure_exports(rows: int, rounds: int, formats: Sequence[str]) -> dict[str, list[float]]:
    samples = defaultdict[str, list[float]](list)
    with run_organizations() as members:
        own, *partners = members.values()
        create_single_member_coalition(
            own, 'closed = ["outgoing"]\n' + build_policy_toml({"*/exports/**": ENTRY})
        )
        for partner in partners:
            partner.kill()
        assert own.process is not None
        (folder := own.home.parent / "export").mkdir()
        source = folder / "source.parquet"
        measure_command([sys.executable, "-c", RUN_SQL, SOURCE_SQL.format(rows=rows, source=source)], folder)
        for file_format in list(formats) * rounds:
            target = folder / f"vendor.{file_format}"
            sql = BASELINE_SQL.format(source=source, target=target, options=BASELINE_OPTIONS[file_format])
            export = [PROGRAM, "export", f"exports/{file_format}", "--from", source, "--to", target]
            export += ["--home", own.home, "--purpose", "study"]
            for name, command, node_pid in (
                (file_format, export, own.process.pid),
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
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples = measure_exports(options.rows, options.rounds, options.formats)
    machine_info = describe_machine(load, options.rounds, samples)
    spread = machine_info["spread"]
    metrics = [
        build_metric(
            f"{name} {measure}",
            spread[f"{name} {measure} {unit}"][1],
            unit,
            spread[f"{name}_duckdb {measure} {unit}"][1],
        )
        for name in options.formats
        for measure, unit in (("cpu", "s"), ("elapsed", "s"), ("memory", "MB"))
    ]
    if not options.json:
        for name, values in spread.items():
            print(f"{name:>26}  {' / '.join(f'{value:.1f}' for value in values)}")
        print(format_metrics(metrics))
        print(f"Load average: {machine_info['load_before']} before, {machine_info['load_after']} after")
    print(json.dumps({"bench": "export", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()

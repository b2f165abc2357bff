"""Pooled queries between real nodes on this machine. Times are those of whole commands.

The part `questions` has several sites. The floor of its questions is a whole DuckDB process on the files of all sites.
  commands        from empty homes to a verified answer; Python computes the fingerprint that people compare by phone
  offers          all sites offer their files at once
  first           the first question after the offers, with a proof
  question        a new question: the median
  question_later  the same after the earlier questions
  cold            a new question after a restart of all nodes, so that each site loads its table

The part `measure_table_one` has as many sites and rows, with ten keys and ten measures, and one row for each patient.
  table_one       `comity pool --describe` by one key, as the first question
  table_one_later the same by another key

The part `large` has one site, whose vote each decision needs.
  large_offer, large_question
  runner_memory   the peak of the process that holds the table; Linux only
  vote_loading, vote_answering   a decision meanwhile, as median and maximum; the floor is that of an idle site
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import re
import shlex
import statistics
import sys
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any, Final

import duckdb

import comity
from benches.figures import build_metric, compute_spread, describe_machine, format_metrics
from comity.node.client import OutputSpec, StepRequest
from comity.node.dev.processes import stop_processes
from demo_pool.study import WARDS_SQL, Study
from demo_short.terminal import RUNNING, require, run_concurrently
from organizations import CONTEXT, DIGEST

Samples = defaultdict[str, list[float]]
PAUSE_S: Final = 0.1
"""The pause between consecutive decisions."""
IDLE_S: Final = 5.0
GROUPS: Final = ("ward", "sex", "year", "ward, sex", "ward, year", "age // 10 * 10 AS decade, sex")
AGGREGATES: Final = (
    "count(*)",
    "count(DISTINCT patient_id)",
    "count(*), avg(days), stddev(days)",
    "median(days)",
)
LEVELS: Final = (2, 2, 2, 3, 3, 4, 4, 5, 6, 8)
DUCKDB: Final = "import duckdb, sys; print(duckdb.sql(sys.argv[1]).fetchall())"


def iter_benchmark_queries() -> Iterator[str]:
    """Yield queries that differ only in their age filter. Each selects different rows, but most of the table."""
    for cut in itertools.count(1):
        for young in range(cut + 1):
            yield (
                "SELECT ward, sex, count(DISTINCT patient_id) AS patients, avg(days) FROM visits"  # noqa: S608
                f" WHERE age BETWEEN {18 + young} AND {90 - cut + young} GROUP BY ALL"
            )


def generate_varied_queries(count: int) -> list[str]:
    filters = [f"age >= {age}" for age in range(20, 85, 5)] + [
        f"year <= {year}" for year in range(2015, 2025)
    ]
    combinations = Random(1).sample(list(itertools.product(GROUPS, AGGREGATES, filters)), count)
    return [
        "SELECT {}, {} FROM visits WHERE {} GROUP BY ALL".format(*combination)  # noqa: S608
        for combination in combinations
    ]


@contextlib.contextmanager
def record_duration(times: list[float]) -> Generator[None]:
    began = time.perf_counter()
    yield
    times.append(time.perf_counter() - began)


@contextlib.contextmanager
def start_study(sites: int, rows: int, file: str, options: str = "") -> Generator[Study]:
    with tempfile.TemporaryDirectory(prefix="comity-bench-", dir="/tmp") as folder:
        study = Study(Path(folder), [f"site{number}" for number in range(sites)])
        try:
            for clinic in study.clinics:
                clinic.write_visits(file, rows, burns=rows // 100)
            study.init_nodes()
            study.start()
            study.create_coalition(options)
            study.wait_until_voting()
            yield study
        except Exception:
            print(*(child.format_log_tail() for child in RUNNING if child.process.poll()), file=sys.stderr)
            raise
        finally:
            stop_processes(RUNNING)
            RUNNING.clear()


def measure_queries(options: argparse.Namespace, taken: Samples) -> list[dict[str, Any]]:
    file = f"visits.{options.format}"
    queries = iter_benchmark_queries()
    with start_study(options.sites, options.rows, file) as study:
        institute = study.institute

        def time_queries(name: str, rounds: int) -> None:
            for sql in itertools.islice(queries, rounds):
                with record_duration(taken[name]):
                    institute.run(f'comity pool "{sql}"')
                taken[f"load_{name}"].append(os.getloadavg()[0])
                on_files = sql.replace("FROM visits", f"FROM '../site*/{file}'")
                with record_duration(taken["duckdb"]):
                    institute.run(shlex.join(["python", "-c", DUCKDB, on_files]))
            print(f"{name}: {compute_spread(taken[name])}", file=sys.stderr)

        with record_duration(taken["offers"]):
            run_concurrently(dict.fromkeys(study.clinics, f"comity offer {file}"))
        study.wait_for_offers()
        with record_duration(taken["first"]):
            institute.run(f'comity pool "{WARDS_SQL}" --proof wards.proof')
        institute.run(f"comity verify wards.proof --roots {study.roots}")
        commands = sum(len(member.commands) for member in study.members)
        time_queries("question", options.rounds)
        for number, sql in enumerate(generate_varied_queries(options.earlier), 1):
            with record_duration(taken["earlier_in_process"]):
                comity.pool(sql, home=institute.home.path)
            elapsed_s = taken["earlier_in_process"][-1]
            print(
                f"earlier question {number} of {options.earlier}, {elapsed_s:.1f} s: {sql}", file=sys.stderr
            )
        time_queries("question_later", options.rounds)
        study.stop()
        study.start()
        study.wait_until_voting()
        time_queries("cold", 1)
    baseline = statistics.median(taken["duckdb"])
    return [
        build_metric("commands", commands, "", None),
        build_metric("offers", taken["offers"][0], "s", None),
        *(
            build_metric(name, statistics.median(taken[name]), "s", baseline)
            for name in ("first", "question", "question_later", "cold")
        ),
    ]


def write_patients(path: Path, rows: int) -> None:
    """Write a synthetic patient table with an ID and twenty columns. All but the first four are 3% null."""
    columns = [f"'{path.parent.name}-' || range AS patient_id"]
    for index, levels in enumerate(LEVELS):
        is_present = f"({index} < 2 OR hash(range, {index}, 'known') % 100 >= 3)"
        level = f"floor({levels} * pow(hash(range, {index}) % 1000 / 1000, 1.5))::INT"
        number = f"(hash(range, {index}, 'a') % 300 + hash(range, {index}, 'b') % 300) / 10 + 20"
        columns.append(f"CASE WHEN {is_present} THEN 'level ' || {level} END AS category_{index}")
        columns.append(f"CASE WHEN {is_present} THEN {number} END AS reading_{index}")
    with duckdb.connect() as database:
        database.execute("SET enable_progress_bar = false")
        database.execute(f"COPY (SELECT {', '.join(columns)} FROM range({rows})) TO '{path}'")  # noqa: S608


def measure_table_one(options: argparse.Namespace, taken: Samples) -> list[dict[str, Any]]:
    file = f"patients.{options.format}"
    with tempfile.TemporaryDirectory(prefix="comity-bench-", dir="/tmp") as folder:
        write_patients(sample := Path(folder, "patients.csv"), 1_000)
        with start_study(options.sites, 100, "visits.csv", f"--table {sample}") as study:
            for clinic in study.clinics:
                write_patients(clinic.path / file, options.rows)
            run_concurrently(dict.fromkeys(study.clinics, f"comity offer {file} --cut"))
            study.wait_for_offers("patients")
            for key, name in enumerate(("table_one", "table_one_later")):
                with record_duration(taken[name]):
                    study.institute.run(
                        f"comity pool --describe patients --by category_{key} --out {name}.csv"
                    )
    return [build_metric(name, taken[name][0], "s", None) for name in ("table_one", "table_one_later")]


def iter_child_peak_memory_mb(pid: int) -> Iterator[float]:
    """Yield the peak memory, in MB, of each child of the process with ID `pid`."""
    for file in Path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(OSError):
            if peak := re.search(rf"\nPPid:\s+{pid}\n.*VmHWM:\s+(\d+)", file.read_text(), re.DOTALL):
                yield int(peak[1]) * 1024 / 1e6


def measure_decision(study: Study, times: list[float]) -> None:
    run = uuid.uuid4().hex
    request = StepRequest(
        "bench",
        run,
        run,
        "job",
        DIGEST,
        [OutputSpec(f"probe/{run}", columns=["value"])],
        context=CONTEXT,
        wait_s=10.0,
    )
    client = study.institute.create_client().with_coalition("")
    with record_duration(times):
        response = client.submit_step(request)
    # The study's policy is closed, so it restricts an asset without an allowlist.
    require(response.votes.get(study.clinics[0].name) == "restrict", f"the site votes: {response}")


def measure_large_table(options: argparse.Namespace, taken: Samples) -> list[dict[str, Any]]:
    file = f"visits.{options.format}"
    peaks = list[float]()
    with (
        start_study(1, options.large_rows, file, "--asset 'probe/*'") as study,
        ThreadPoolExecutor(1) as thread,
    ):
        institute, site = study.members

        def measure_decisions_during(name: str, *call: Any) -> None:
            work = thread.submit(*call)
            while not work.done():
                measure_decision(study, taken[name])
                time.sleep(PAUSE_S)
                peaks.extend(iter_child_peak_memory_mb(study.nodes[1].pid))
            work.result()

        measure_decision(study, [])
        measure_decisions_during("vote_idle", time.sleep, IDLE_S)
        measure_decisions_during(
            "vote_loading", record_duration(taken["large_offer"])(site.run), f"comity offer {file}"
        )
        study.wait_for_offers()
        for sql in itertools.islice(iter_benchmark_queries(), options.rounds):
            measure_decisions_during(
                "vote_answering",
                record_duration(taken["large_question"])(institute.run),
                f'comity pool "{sql}"',
            )
    metrics = [
        build_metric(name, statistics.median(taken[name]), "s", None)
        for name in ("large_offer", "large_question")
    ]
    metrics += [build_metric("runner_memory", max(peaks), "MB", None)] if peaks else []
    return metrics + [
        build_metric(name + suffix, summary(taken[name]), "s", summary(taken["vote_idle"]))
        for name in ("vote_loading", "vote_answering")
        for suffix, summary in (("", statistics.median), ("_max", max))
    ]


def main() -> None:
    parts = {"questions": measure_queries, "table_one": measure_table_one, "large": measure_large_table}
    parser = argparse.ArgumentParser(
        "scripts/bench pool", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--part", choices=parts, help="run only this part")
    parser.add_argument("--format", choices=("parquet", "csv"), default="parquet", help="of the sites' files")
    for name, default, help_text in (
        ("--sites", 5, "sites in the parts `questions` and `table_one`"),
        ("--rows", 1_000_000, "rows at each of them"),
        ("--earlier", 200, "earlier questions; a site answers 500 in a day"),
        ("--large-rows", 10_000_000, "rows in the part `large`"),
        ("--rounds", 7, "questions for each median"),
    ):
        parser.add_argument(name, type=int, default=default, help=f"{help_text} (default: {default:,})")
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples = Samples(list)
    metrics: list[dict[str, Any]] = []
    for name in [options.part] if options.part else parts:
        metrics += (measured := parts[name](options, samples))
        print(format_metrics(measured), file=sys.stderr if options.json else sys.stdout, flush=True)
    if not options.json:
        print("least, median, most:")
        print(*(f"{name:>20}  {compute_spread(values)}" for name, values in samples.items()), sep="\n")
    print(
        json.dumps(
            {
                "bench": "pool",
                "options": vars(options),
                "machine": describe_machine(load, options.rounds, samples),
                "figures": metrics,
            }
        )
    )


if __name__ == "__main__":
    main()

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
from benches.figures import figure, lines, machine, spread
from comity.node.client import OutputSpec, StepRequest
from comity.node.dev.processes import stop_processes
from demo_pool.study import WARDS, Study
from demo_short.terminal import RUNNING, each_runs, require
from organizations import CONTEXT, DIGEST

Samples = defaultdict[str, list[float]]
PAUSE_S: Final = 0.1
"""Time between two decisions."""
IDLE_S: Final = 5.0
GROUPS: Final = ("ward", "sex", "year", "ward, sex", "ward, year", "age // 10 * 10 AS decade, sex")
FIGURES: Final = (
    "count(*)",
    "count(DISTINCT patient_id)",
    "count(*), avg(days), stddev(days)",
    "median(days)",
)
LEVELS: Final = (2, 2, 2, 3, 3, 4, 4, 5, 6, 8)
DUCKDB: Final = "import duckdb, sys; print(duckdb.sql(sys.argv[1]).fetchall())"


def timed_questions() -> Iterator[str]:
    """Questions of one form, each about other rows, and about most of the table."""
    for cut in itertools.count(1):
        for young in range(cut + 1):
            yield (
                "SELECT ward, sex, count(DISTINCT patient_id) AS patients, avg(days) FROM visits"  # noqa: S608
                f" WHERE age BETWEEN {18 + young} AND {90 - cut + young} GROUP BY ALL"
            )


def varied_questions(count: int) -> list[str]:
    filters = [f"age >= {age}" for age in range(20, 85, 5)] + [
        f"year <= {year}" for year in range(2015, 2025)
    ]
    forms = Random(1).sample(list(itertools.product(GROUPS, FIGURES, filters)), count)
    return ["SELECT {}, {} FROM visits WHERE {} GROUP BY ALL".format(*form) for form in forms]  # noqa: S608


@contextlib.contextmanager
def timed(times: list[float]) -> Generator[None]:
    began = time.perf_counter()
    yield
    times.append(time.perf_counter() - began)


@contextlib.contextmanager
def founded(sites: int, rows: int, file: str, options: str = "") -> Generator[Study]:
    with tempfile.TemporaryDirectory(prefix="comity-bench-", dir="/tmp") as place:
        study = Study(Path(place), [f"site{number}" for number in range(sites)])
        try:
            for clinic in study.clinics:
                clinic.write_visits(file, rows, burns=rows // 100)
            study.init()
            study.start()
            study.invite(options)
            study.await_votes()
            yield study
        except Exception:
            print(*(child.format_log_tail() for child in RUNNING if child.process.poll()), file=sys.stderr)
            raise
        finally:
            stop_processes(RUNNING)
            RUNNING.clear()


def questions(options: argparse.Namespace, taken: Samples) -> list[dict[str, Any]]:
    file, new = f"visits.{options.format}", timed_questions()
    with founded(options.sites, options.rows, file) as study:
        institute = study.institute

        def ask(name: str, rounds: int) -> None:
            for sql in itertools.islice(new, rounds):
                with timed(taken[name]):
                    institute.run(f'comity pool "{sql}"')
                taken[f"load_{name}"].append(os.getloadavg()[0])
                on_files = sql.replace("FROM visits", f"FROM '../site*/{file}'")
                with timed(taken["duckdb"]):
                    institute.run(shlex.join(["python", "-c", DUCKDB, on_files]))
            print(f"{name}: {spread(taken[name])}", file=sys.stderr)

        with timed(taken["offers"]):
            each_runs(dict.fromkeys(study.clinics, f"comity offer {file}"))
        study.await_offers()
        with timed(taken["first"]):
            institute.run(f'comity pool "{WARDS}" --proof wards.proof')
        institute.run(f"comity verify wards.proof --roots {study.roots}")
        commands = sum(len(member.commands) for member in study.members)
        ask("question", options.rounds)
        for number, sql in enumerate(varied_questions(options.earlier), 1):
            with timed(taken["earlier_in_process"]):
                comity.pool(sql, home=institute.home.path)
            took = taken["earlier_in_process"][-1]
            print(f"earlier question {number} of {options.earlier}, {took:.1f} s: {sql}", file=sys.stderr)
        ask("question_later", options.rounds)
        study.stop()
        study.start()
        study.await_votes()
        ask("cold", 1)
    floor = statistics.median(taken["duckdb"])
    return [
        figure("commands", commands, "", None),
        figure("offers", taken["offers"][0], "s", None),
        *(
            figure(name, statistics.median(taken[name]), "s", floor)
            for name in ("first", "question", "question_later", "cold")
        ),
    ]


def write_patients(path: Path, rows: int) -> None:
    """Make up twenty columns. Each but the first four lacks 3 % of its values."""
    columns = [f"'{path.parent.name}-' || range AS patient_id"]
    for place, levels in enumerate(LEVELS):
        known = f"({place} < 2 OR hash(range, {place}, 'known') % 100 >= 3)"
        level = f"floor({levels} * pow(hash(range, {place}) % 1000 / 1000, 1.5))::INT"
        number = f"(hash(range, {place}, 'a') % 300 + hash(range, {place}, 'b') % 300) / 10 + 20"
        columns.append(f"CASE WHEN {known} THEN 'level ' || {level} END AS category_{place}")
        columns.append(f"CASE WHEN {known} THEN {number} END AS reading_{place}")
    with duckdb.connect() as database:
        database.execute("SET enable_progress_bar = false")
        database.execute(f"COPY (SELECT {', '.join(columns)} FROM range({rows})) TO '{path}'")  # noqa: S608


def table_one(options: argparse.Namespace, taken: Samples) -> list[dict[str, Any]]:
    file = f"patients.{options.format}"
    with tempfile.TemporaryDirectory(prefix="comity-bench-", dir="/tmp") as place:
        write_patients(sample := Path(place, "patients.csv"), 1_000)
        with founded(options.sites, 100, "visits.csv", f"--table {sample}") as study:
            for clinic in study.clinics:
                write_patients(clinic.path / file, options.rows)
            each_runs(dict.fromkeys(study.clinics, f"comity offer {file} --cut"))
            study.await_offers("patients")
            for key, name in enumerate(("table_one", "table_one_later")):
                with timed(taken[name]):
                    study.institute.run(
                        f"comity pool --describe patients --by category_{key} --out {name}.csv"
                    )
    return [figure(name, taken[name][0], "s", None) for name in ("table_one", "table_one_later")]


def peaks_below(pid: int) -> Iterator[float]:
    """The peak memory of each process that a process has started, in MB."""
    for file in Path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(OSError):
            if peak := re.search(rf"\nPPid:\s+{pid}\n.*VmHWM:\s+(\d+)", file.read_text(), re.DOTALL):
                yield int(peak[1]) * 1024 / 1e6


def decide(study: Study, times: list[float]) -> None:
    run = uuid.uuid4().hex
    form = StepRequest(
        "bench",
        run,
        run,
        "job",
        DIGEST,
        [OutputSpec(f"probe/{run}", columns=["value"])],
        context=CONTEXT,
        wait_s=10.0,
    )
    client = study.institute.client().with_coalition("")
    with timed(times):
        answer = client.submit_step(form)
    require(answer.votes.get(study.clinics[0].name) == "execute", f"the site votes: {answer}")


def large(options: argparse.Namespace, taken: Samples) -> list[dict[str, Any]]:
    file, peaks = f"visits.{options.format}", list[float]()
    with founded(1, options.large_rows, file, "--asset 'probe/*'") as study, ThreadPoolExecutor(1) as thread:
        institute, site = study.members

        def decide_during(name: str, *call: Any) -> None:
            work = thread.submit(*call)
            while not work.done():
                decide(study, taken[name])
                time.sleep(PAUSE_S)
                peaks.extend(peaks_below(study.nodes[1].pid))
            work.result()

        decide(study, [])
        decide_during("vote_idle", time.sleep, IDLE_S)
        decide_during("vote_loading", timed(taken["large_offer"])(site.run), f"comity offer {file}")
        study.await_offers()
        for sql in itertools.islice(timed_questions(), options.rounds):
            decide_during(
                "vote_answering", timed(taken["large_question"])(institute.run), f'comity pool "{sql}"'
            )
    figures = [
        figure(name, statistics.median(taken[name]), "s", None) for name in ("large_offer", "large_question")
    ]
    figures += [figure("runner_memory", max(peaks), "MB", None)] if peaks else []
    return figures + [
        figure(name + suffix, summary(taken[name]), "s", summary(taken["vote_idle"]))
        for name in ("vote_loading", "vote_answering")
        for suffix, summary in (("", statistics.median), ("_max", max))
    ]


def main() -> None:
    parts = {"questions": questions, "table_one": table_one, "large": large}
    parser = argparse.ArgumentParser(
        "scripts/bench pool", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--part", choices=parts, help="run only this part")
    parser.add_argument("--format", choices=("parquet", "csv"), default="parquet", help="of the sites' files")
    for name, default, words in (
        ("--sites", 5, "sites in the parts `questions` and `table_one`"),
        ("--rows", 1_000_000, "rows at each of them"),
        ("--earlier", 200, "earlier questions; a site answers 500 in a day"),
        ("--large-rows", 10_000_000, "rows in the part `large`"),
        ("--rounds", 7, "questions for each median"),
    ):
        parser.add_argument(name, type=int, default=default, help=f"{words} (default: {default:,})")
    options, load, taken = parser.parse_args(), os.getloadavg()[0], Samples(list)
    figures: list[dict[str, Any]] = []
    for name in [options.part] if options.part else parts:
        figures += (measured := parts[name](options, taken))
        print(lines(measured), file=sys.stderr if options.json else sys.stdout, flush=True)
    if not options.json:
        print("least, median, most:")
        print(*(f"{name:>20}  {spread(values)}" for name, values in taken.items()), sep="\n")
    print(
        json.dumps(
            {
                "bench": "pool",
                "options": vars(options),
                "machine": machine(load, options.rounds, taken),
                "figures": figures,
            }
        )
    )


if __name__ == "__main__":
    main()

"""Measure the person index on a daily feed in which 0.1% of the people are replaced each day.

The benchmark measures the CPU time that the index adds to a whole `comity export` with a list filter, including the
node's, the index's size after a year, and one lookup across ten such feeds, both in the index alone and through
`comity why --subject`. The baseline export ignores the node's request for an index.
"""

from __future__ import annotations

import argparse
import json
import os
import sqlite3
import sys
import tempfile
import time
from array import array
from collections import defaultdict
from collections.abc import Generator
from contextlib import closing, contextmanager
from itertools import product
from pathlib import Path
from typing import Final

import numpy as np

from benches.export import RUN_SQL
from benches.export_commands import measure_command
from benches.figures import build_metric, describe_machine, format_metrics
from benches.home import create_single_member_coalition
from benches.people_lookup import DAILY_CHANGE, FEEDS, KIND, PERSON, deliver_feeds, measure_lookups, pad_index
from comity.libraries.data_subjects.person_hashes import hash_person
from comity.libraries.data_subjects.subject_index import hash_subject
from comity.node.node_dir.data_keys import derive_data_key, ensure_data_secret
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_index import IndexedColumn, VersionToIndex, save_version
from comity.node.node_dir.person_search import search_person
from organizations import OrganizationProcess, run_organizations
from study_coalitions import build_policy_toml

ENTRY: Final = f'outgoing\nkeep = ["id", "plan", "amount"]\nwithout_listed = {{ id = "{KIND}" }}'
ID_SQL: Final = {"text": "'M' || (100000000 + n)", "integer": "100000000 + n"}
SOURCE_SQL: Final = """
copy (
    select {id} as id, ['gold', 'silver'][1 + n % 2] as plan, (hash(n) % 100000) / 100 as amount
    from range({first}, {last}) r(n)
) to 'source.parquet';
copy (select {id} as id from range(0, {people}, 100) r(n)) to 'opt_outs.csv'
"""
COPY_SQL: Final = """
INSERT INTO person_sets SELECT id + :shift, series || :feed, partition, at, is_expired, base + :shift
    FROM person_sets WHERE id <= :days;
INSERT INTO person_hashes SELECT person_set + :shift, hashes FROM person_hashes WHERE person_set <= :days;
INSERT INTO person_columns SELECT CAST(:feed || ' ' || (person_set - 1) AS BLOB), name, kind, salt, key_check, people,
    problem, person_set + :shift, spelling, spelling_set + :shift, formats FROM person_columns WHERE person_set <= :days
"""
RUN_EXPORT: Final = """
import sys
from importlib.metadata import distribution
from comity.steps.lifecycle import starts
if sys.argv.pop(1) == "plain":
    starts._add_person_terms = lambda client, response, values, started: values
distribution("comity").entry_points["comity"].load()()
"""


@contextmanager
def run_feed_node() -> Generator[OrganizationProcess]:
    with run_organizations() as members:
        own, *partners = members.values()
        policy = build_policy_toml({"*/exports/**": ENTRY, "*/**": "internal"})
        create_single_member_coalition(own, f'closed = ["outgoing"]\n{policy}')
        for partner in partners:
            partner.kill()
        yield own


def measure_exports(people: int, rounds: int) -> dict[str, list[float]]:
    """Export a feed on consecutive days, with and without an index. Omit the first day, which imports the list."""
    samples = defaultdict[str, list[float]](list)
    for id_type, id_sql in ID_SQL.items():
        with run_feed_node() as own:
            assert own.process is not None
            (folder := own.home.parent / "export").mkdir()
            export = ["export", "exports/feed", "--from", "source.parquet", "--to", "feed.csv"]
            export += ["--list", f"{KIND}=opt_outs.csv", "--id-column", "id", "--purpose", "study"]
            for day in range(1 + rounds):
                first = round(day * people * DAILY_CHANGE)
                sql = SOURCE_SQL.format(id=id_sql, first=first, last=first + people, people=people)
                measure_command([sys.executable, "-c", RUN_SQL, sql], folder)
                cpu: dict[str, float] = {}
                for mode in ("indexed", "plain") if day % 2 else ("plain", "indexed"):
                    command = [sys.executable, "-c", RUN_EXPORT, mode, *export, "--home", own.home]
                    cpu[mode] = measure_command(command, folder, own.process.pid)["cpu s"]
                if day:
                    samples[f"{id_type} plain cpu s"].append(cpu["plain"])
                    samples[f"{id_type} indexed cpu s"].append(cpu["indexed"])
                    samples[f"{id_type} added %"].append(100 * (cpu["indexed"] / cpu["plain"] - 1))
            with closing(sqlite3.connect(NodeDirectory(own.home).person_index)) as database:
                assert database.execute("SELECT count(*) FROM person_sets").fetchone() == (1 + rounds,)
    return samples


def save_feed(home: NodeDirectory, people: int, days: int) -> None:
    """Index a feed of random hashes, which `PERSON` joins halfway."""
    key = derive_data_key(home, KIND)
    column = IndexedColumn("id", KIND, KIND, hash_subject(key, "").hex())
    generator = np.random.default_rng(1)
    hashes = generator.integers(2**64, size=people, dtype="u8")
    changes = round(people * DAILY_CHANGE)
    for day in range(days):
        hashes[1 + generator.choice(people - 1, changes, replace=False)] = generator.integers(
            2**64, size=changes, dtype="u8"
        )
        if day == days // 2:
            hashes[0] = hash_person(key, PERSON)
        version = VersionToIndex([f"0 {day}".encode()], "exports/feed", "", day * 86_400)
        save_version(home, version, [(column, array("Q", np.sort(hashes).tobytes()))])


def copy_feed(home: NodeDirectory, days: int) -> None:
    """Store nine more copies of the feed's rows, which is much faster than indexing each feed."""
    with closing(sqlite3.connect(home.person_index)) as database, database:
        for feed, statement in product(range(1, FEEDS), COPY_SQL.split(";")):
            database.execute(statement, {"shift": feed * days, "days": days, "feed": feed})


def measure_year(people: int, days: int, rounds: int) -> dict[str, list[float]]:
    samples = defaultdict[str, list[float]](list)
    with tempfile.TemporaryDirectory() as folder:
        home = NodeDirectory(Path(folder))
        home.create()
        ensure_data_secret(home)
        save_feed(home, people, days)
        samples["disk MB"].append(home.person_index.stat().st_size / 1_000_000)
        copy_feed(home, days)
        records = [f"{feed} {day}".encode() for feed in range(FEEDS) for day in range(days)]
        for _ in range(rounds):
            began = time.process_time()
            findings = search_person(home, records, KIND, PERSON).values()
            samples["lookup cpu s"].append(time.process_time() - began)
            assert sum(bool(finding.columns) for finding in findings) == FEEDS * (days - days // 2)
            assert not any(finding.problem for finding in findings)
    return samples


def measure_command_lookups(people: int, days: int, rounds: int) -> dict[str, list[float]]:
    with run_feed_node() as own:
        deliver_feeds(own, days)
        pad_index(NodeDirectory(own.home), people)
        return measure_lookups(own, days, rounds)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench people", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument(
        "--rounds", type=int, default=5, help="how often each export and the lookup are measured"
    )
    parser.add_argument("--people", type=int, default=1_000_000, help="the number of people in a feed")
    parser.add_argument("--days", type=int, default=365, help="the number of versions of each feed")
    parser.add_argument(
        "--delivered-days",
        type=int,
        default=365,
        help="the days of real deliveries before `comity why` is measured",
    )
    options = parser.parse_args()
    load = os.getloadavg()[0]
    samples = measure_exports(options.people, options.rounds)
    samples |= measure_year(options.people, options.days, options.rounds)
    samples |= measure_command_lookups(options.people, options.delivered_days, options.rounds)
    machine_info = describe_machine(load, options.rounds, samples)
    spread = machine_info["spread"]
    metrics = [
        build_metric(f"{name} cpu", spread[f"{name} indexed cpu s"][1], "s", spread[f"{name} plain cpu s"][1])
        for name in ID_SQL
    ]
    metrics.append(build_metric("disk", spread["disk MB"][1], "MB", None))
    metrics.append(build_metric("lookup cpu", spread["lookup cpu s"][1], "s", None))
    if not options.json:
        for name, values in spread.items():
            print(f"{name:>26}  {' / '.join(f'{value:.2f}' for value in values)}")
        print(format_metrics(metrics))
        print(f"Load average: {machine_info['load_before']} before, {machine_info['load_after']} after")
    print(json.dumps({"bench": "people", "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()

"""Measures `comity why --subject` on a node that has delivered ten daily feeds.

Every delivery is a real export, so the node has all of its records. The files have only a few rows, and the index is
padded with random hashes to the size that it would have for the full feeds.
"""

from __future__ import annotations

import signal
import sqlite3
import time
from collections import defaultdict
from contextlib import closing
from typing import Final

import numpy as np

from benches.export_commands import PROGRAM, measure_command, read_cpu_seconds
from comity.node.node_dir.node_directory import NodeDirectory
from organizations import OrganizationProcess

FEEDS: Final = 10
DAILY_CHANGE: Final = 0.001
KIND: Final = "lists/opt_outs"
PERSON: Final = "M100000001"
IDLE_CHECK_S: Final = 3.0
IDLE_CPU_S_MAX: Final = 0.05


def deliver_feeds(own: OrganizationProcess, days: int) -> None:
    """Export each feed `days` times. `PERSON` joins halfway."""
    folder = own.home.parent
    source = folder / "members.csv"
    (folder / "opt_outs.csv").write_text("id\nM0\n")
    options = ["--list", f"{KIND}={folder / 'opt_outs.csv'}", "--id-column", "id", "--purpose", "study"]
    for day in range(days):
        people = [f"M{number}" for number in range(day, day + 5)] + [PERSON] * (day >= days // 2)
        source.write_text("id,plan,amount\n" + "".join(f"{person},gold,1\n" for person in people))
        for feed in range(FEEDS):
            (destination := folder / f"vendor{feed}").mkdir(exist_ok=True)
            own.run_command(
                "export", f"exports/feed{feed}", "--from", source, "--to", destination / "feed.csv", *options
            )


def pad_index(home: NodeDirectory, people: int) -> None:
    """Add `people` hashes to each whole set, and a day's arrivals and departures to each other set."""
    generator = np.random.default_rng(1)
    with closing(sqlite3.connect(home.person_index)) as database, database:
        query = "SELECT id, base, hashes FROM person_sets JOIN person_hashes ON id = person_set"
        for person_set, base, hashes in database.execute(query).fetchall():
            count = people if base is None else round(2 * people * DAILY_CHANGE)
            padding = generator.integers(2**64, size=count, dtype="u8")
            padded = np.sort(np.concatenate([np.frombuffer(hashes, "<u8"), padding])).astype("<u8")
            database.execute("REPLACE INTO person_hashes VALUES (?, ?)", (person_set, padded.tobytes()))


def wait_until_idle(pid: int) -> None:
    while True:
        before = read_cpu_seconds(pid)
        time.sleep(IDLE_CHECK_S)
        if read_cpu_seconds(pid) - before <= IDLE_CPU_S_MAX:
            return


def measure_lookups(own: OrganizationProcess, days: int, rounds: int) -> dict[str, list[float]]:
    """Restart the node in each round, wait until it is idle, and measure its first and its second lookup."""
    samples = defaultdict[str, list[float]](list)
    command = [PROGRAM, "why", "--subject", PERSON, "--home", own.home]
    for _ in range(rounds):
        own.kill(signal.SIGTERM)
        own.start()
        own.wait_until_ready()
        assert own.process is not None
        pid = own.process.pid
        wait_until_idle(pid)
        samples["node start cpu s"].append(read_cpu_seconds(pid))
        for name in ("first lookup", "next lookup"):
            results = measure_command(command, own.home.parent, pid)
            samples[f"{name} cpu s"].append(results["cpu s"])
            samples[f"{name} elapsed s"].append(results["elapsed s"])
    recipients = own.run_command("why", "--subject", PERSON)["recipients"]
    assert [each["deliveries"] for each in recipients] == [days - days // 2] * FEEDS
    return samples

"""Tests that a crash at any point of a DuckDB write leaves the old or the new version, matching the node's record."""

from __future__ import annotations

import itertools
import json
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from comity.dagster_bridge.io_managers.governed_io_manager import AssetReader
from comity.steps.storage.duckdb import connection as duckdb_connection
from comity.steps.storage.input_asset import StoredAsset
from duckdb_tables import StudyDatabase, read_released_asset
from fake_node import FakeNode
from fork_environment import SINGLE_THREADED_ENV

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
    pytest.mark.slow,
    pytest.mark.usefixtures("permit_all_steps"),
]

ROWS = 20_000
"""Of a version in which death comes at any moment: enough for the disk to be busy for a while."""

STAGED = 9
RECORDED = 14
"""Calls after which a new version is staged, and recorded as well."""

PROGRAM = str(Path(__file__).parents[2] / "support/crashing_duckdb_writer.py")


@pytest.fixture
def database(tmp_path: Path) -> StudyDatabase:
    return StudyDatabase(tmp_path)


class Writer:
    """A program that writes versions in processes that die."""

    def __init__(self, database: StudyDatabase, node: FakeNode) -> None:
        self.process = subprocess.Popen(
            [sys.executable, PROGRAM, str(database.path), str(node.home)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=SINGLE_THREADED_ENV,
        )

    def write(
        self,
        number: int,
        crash_at: int,
        when: str,
        *,
        rows: int = 1,
        partitions: Sequence[str] = ("",),
    ) -> int:
        """Answers with the exit status.

        Args:
            crash_at: at which call to the database or the node, or after how many microseconds; never where it is 0.
            when: `before` that call, `after` it, or at that `moment`.
        """
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        request = {"number": number, "at": crash_at, "when": when, "rows": rows}
        request["partitions"] = partitions
        self.process.stdin.write(f"{json.dumps(request)}\n")
        self.process.stdin.flush()
        return int(self.process.stdout.readline())


@pytest.fixture
def writer(database: StudyDatabase, node: FakeNode) -> Iterator[Writer]:
    writer = Writer(database, node)
    with writer.process as process:
        yield writer
        process.kill()


def read_visible_number(database: StudyDatabase, rows: int = 1) -> int:
    """The number in the version that the view shows: all of its rows, and of no other version."""
    ((number, count),) = database.query("SELECT n, count(*) FROM released GROUP BY n")
    assert count == rows
    return int(number)


def read_by_a_consumer(database: StudyDatabase, node: FakeNode, partition: str = "") -> int:
    """What whoever comes next reads, verified."""
    reader = AssetReader(gate=None, step=None, home=node.home)
    version = reader.read_verified_version(
        StoredAsset("released", database.create_storage(), ("released",)), partition
    )
    (value,) = set(version.content.table.column("n").to_pylist())
    return int(value)


@pytest.mark.parametrize("when", ["before", "after"])
def test_killed_writer_leaves_version_matching_node_record(
    node: FakeNode, database: StudyDatabase, writer: Writer, when: str, *, thorough: bool
) -> None:
    """Between two calls, death comes either after the first or before the second. A thorough run tries both."""
    assert writer.write(0, 0, when) == 0
    slot = ("clinic-north.example/released", "")
    expected = 0
    crash_count = 0
    commit_count = 0
    for crash_at in itertools.count(1, 1 if thorough else 2):
        before = node.ledger[slot]
        previous_number = read_visible_number(database)
        exit_code = writer.write(crash_at, crash_at, when)
        if exit_code == 0:
            break
        assert exit_code == -signal.SIGKILL
        crash_count += 1
        assert read_visible_number(database) in (previous_number, crash_at)
        if node.ledger[slot] != before:
            # It was recorded: from then on it is the version.
            expected = crash_at
            commit_count += read_visible_number(database) != crash_at
        assert read_by_a_consumer(database, node) == expected, crash_at
        assert read_visible_number(database) == expected
    assert set(read_released_asset(node, database, pa.Table).column("n").to_pylist()) == {crash_at}
    assert crash_count > 7
    # Some died after the record and before the new version stood in its place.
    assert commit_count > 2
    assert database.count_version_tables() <= 3 + crash_count


def test_killed_batch_writer_leaves_each_partition_matching_its_record(
    node: FakeNode, database: StudyDatabase, writer: Writer, *, thorough: bool
) -> None:
    partitions = ("a", "b")
    assert writer.write(0, 0, "after", partitions=partitions) == 0
    expected = dict.fromkeys(partitions, 0)
    mismatch_count = 0
    for crash_at in itertools.count(1, 1 if thorough else 2):
        before = dict(node.ledger)
        exit_code = writer.write(crash_at, crash_at, "after", partitions=partitions)
        expected |= {slot[1]: crash_at for slot, entry in node.ledger.items() if before[slot] != entry}
        mismatch_count += len(set(expected.values())) > 1
        assert {
            partition: read_by_a_consumer(database, node, partition) for partition in partitions
        } == expected, crash_at
        assert database.query("SELECT comity_partition, n FROM released ORDER BY ALL") == sorted(
            expected.items()
        )
        if exit_code == 0:
            break
        assert exit_code == -signal.SIGKILL
    assert set(expected.values()) == {crash_at}
    assert mismatch_count, "one was recorded and the other was not"


def test_database_opens_per_read_do_not_grow_with_killed_writers(
    node: FakeNode, database: StudyDatabase, writer: Writer, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[Path] = []
    connect = duckdb_connection._connect

    def connect_and_count(path: Path, *args: Any, **options: Any) -> Any:
        opened.append(path)
        return connect(path, *args, **options)

    monkeypatch.setattr(duckdb_connection, "_connect", connect_and_count)
    assert writer.write(0, 0, "after") == 0
    numbers = itertools.count(1)
    counts = list[int]()
    for killed in (1, 3):
        for _ in range(killed):
            assert writer.write(next(numbers), STAGED, "after") == -signal.SIGKILL
        number = next(numbers)
        assert writer.write(number, RECORDED, "after") == -signal.SIGKILL
        opened.clear()
        assert read_by_a_consumer(database, node) == number
        counts.append(len(opened))
    assert counts[0] == counts[1]


def test_writer_killed_at_arbitrary_time_leaves_no_partial_version(
    node: FakeNode, database: StudyDatabase, writer: Writer, *, thorough: bool
) -> None:
    """Also within a statement or a commit, where no call of ours stands."""
    assert writer.write(0, 0, "moment", rows=ROWS) == 0
    slot = ("clinic-north.example/released", "")
    expected = 0
    crash_count = 0
    for number in range(1, 25, 1 if thorough else 2):
        before = node.ledger[slot]
        # After a connection was asked for: from half a millisecond to a tenth of a second, each longer by a quarter.
        exit_code = writer.write(number, int(400 * 1.25**number), "moment", rows=ROWS)
        assert exit_code in (0, -signal.SIGALRM)
        crash_count += exit_code != 0
        left = read_visible_number(database, ROWS)
        read = read_by_a_consumer(database, node)
        # Look at the ledger last: the node may handle a request after its writer has died.
        if node.ledger[slot] != before:
            expected = number
        assert left in (expected, *range(number))
        assert read == expected, number
        assert read_visible_number(database, ROWS) == expected
    assert crash_count > 3

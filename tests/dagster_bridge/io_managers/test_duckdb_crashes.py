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
    pytest.mark.usefixtures("permitting"),
]

ROWS = 20_000
"""Of a version in which death comes at any moment: enough for the disk to be busy for a while."""

STAGED = 9
RECORDED = 14
"""Calls after which a new version is staged, and recorded as well."""

PROGRAM = str(Path(__file__).parents[2] / "support/crashing_duckdb_writer.py")


@pytest.fixture
def own(tmp_path: Path) -> StudyDatabase:
    return StudyDatabase(tmp_path)


class Writer:
    """A program that writes versions in processes that die."""

    def __init__(self, own: StudyDatabase, node: FakeNode) -> None:
        self.process = subprocess.Popen(
            [sys.executable, PROGRAM, str(own.path), str(node.home)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=SINGLE_THREADED_ENV,
        )

    def write(
        self,
        number: int,
        at: int,
        when: str,
        *,
        rows: int = 1,
        partitions: Sequence[str] = ("",),
    ) -> int:
        """Answers with the exit status.

        Args:
            at: at which call to the database or the node, or after how many microseconds; never where it is 0.
            when: `before` that call, `after` it, or at that `moment`.
        """
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        request = {"number": number, "at": at, "when": when, "rows": rows}
        request["partitions"] = partitions
        self.process.stdin.write(f"{json.dumps(request)}\n")
        self.process.stdin.flush()
        return int(self.process.stdout.readline())


@pytest.fixture
def writer(own: StudyDatabase, node: FakeNode) -> Iterator[Writer]:
    writer = Writer(own, node)
    with writer.process as process:
        yield writer
        process.kill()


def shown(own: StudyDatabase, rows: int = 1) -> int:
    """The number in the version that the view shows: all of its rows, and of no other version."""
    ((number, count),) = own.query("SELECT n, count(*) FROM released GROUP BY n")
    assert count == rows
    return int(number)


def read_by_a_consumer(own: StudyDatabase, node: FakeNode, partition: str = "") -> int:
    """What whoever comes next reads, verified."""
    reader = AssetReader(gate=None, step=None, home=node.home)
    found = reader.read_verified_version(
        StoredAsset("released", own.create_storage(), ("released",)), partition
    )
    (value,) = set(found.content.table.column("n").to_pylist())
    return int(value)


@pytest.mark.parametrize("when", ["before", "after"])
def test_killed_writer_leaves_version_matching_node_record(
    node: FakeNode, own: StudyDatabase, writer: Writer, when: str, *, thorough: bool
) -> None:
    """Between two calls, death comes either after the first or before the second. A thorough run tries both."""
    assert writer.write(0, 0, when) == 0
    slot = ("clinic-north.example/released", "")
    expected = 0
    deaths = 0
    finished = 0
    for at in itertools.count(1, 1 if thorough else 2):
        before = node.ledger[slot]
        stood = shown(own)
        ended = writer.write(at, at, when)
        if ended == 0:
            break
        assert ended == -signal.SIGKILL
        deaths += 1
        assert shown(own) in (stood, at)
        if node.ledger[slot] != before:
            # It was recorded: from then on it is the version.
            expected = at
            finished += shown(own) != at
        assert read_by_a_consumer(own, node) == expected, at
        assert shown(own) == expected
    assert set(read_released_asset(node, own, pa.Table).column("n").to_pylist()) == {at}
    assert deaths > 7
    # Some died after the record and before the new version stood in its place.
    assert finished > 2
    assert own.count_version_tables() <= 3 + deaths


def test_killed_batch_writer_leaves_each_partition_matching_its_record(
    node: FakeNode, own: StudyDatabase, writer: Writer, *, thorough: bool
) -> None:
    partitions = ("a", "b")
    assert writer.write(0, 0, "after", partitions=partitions) == 0
    expected = dict.fromkeys(partitions, 0)
    apart = 0
    for at in itertools.count(1, 1 if thorough else 2):
        before = dict(node.ledger)
        ended = writer.write(at, at, "after", partitions=partitions)
        expected |= {slot[1]: at for slot, said in node.ledger.items() if before[slot] != said}
        apart += len(set(expected.values())) > 1
        assert {each: read_by_a_consumer(own, node, each) for each in partitions} == expected, at
        assert own.query("SELECT comity_partition, n FROM released ORDER BY ALL") == sorted(expected.items())
        if ended == 0:
            break
        assert ended == -signal.SIGKILL
    assert set(expected.values()) == {at}
    assert apart, "one was recorded and the other was not"


def test_database_opens_per_read_do_not_grow_with_killed_writers(
    node: FakeNode, own: StudyDatabase, writer: Writer, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[Path] = []
    connect = duckdb_connection._connect

    def counted(path: Path, *args: Any, **options: Any) -> Any:
        opened.append(path)
        return connect(path, *args, **options)

    monkeypatch.setattr(duckdb_connection, "_connect", counted)
    assert writer.write(0, 0, "after") == 0
    numbers = itertools.count(1)
    counts = list[int]()
    for killed in (1, 3):
        for _ in range(killed):
            assert writer.write(next(numbers), STAGED, "after") == -signal.SIGKILL
        number = next(numbers)
        assert writer.write(number, RECORDED, "after") == -signal.SIGKILL
        opened.clear()
        assert read_by_a_consumer(own, node) == number
        counts.append(len(opened))
    assert counts[0] == counts[1]


def test_writer_killed_at_arbitrary_time_leaves_no_partial_version(
    node: FakeNode, own: StudyDatabase, writer: Writer, *, thorough: bool
) -> None:
    """Also within a statement or a commit, where no call of ours stands."""
    assert writer.write(0, 0, "moment", rows=ROWS) == 0
    slot = ("clinic-north.example/released", "")
    expected = 0
    deaths = 0
    for number in range(1, 25, 1 if thorough else 2):
        before = node.ledger[slot]
        # After a connection was asked for: from half a millisecond to a tenth of a second, each longer by a quarter.
        ended = writer.write(number, int(400 * 1.25**number), "moment", rows=ROWS)
        assert ended in (0, -signal.SIGALRM)
        deaths += ended != 0
        left = shown(own, ROWS)
        read = read_by_a_consumer(own, node)
        # Look at the ledger last: the node may handle a request after its writer has died.
        if node.ledger[slot] != before:
            expected = number
        assert left in (expected, *range(number))
        assert read == expected, number
        assert shown(own, ROWS) == expected
    assert deaths > 3

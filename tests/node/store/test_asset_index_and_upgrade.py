"""Tests lookups of intents and versions by asset, node-local state tables, and the store's schema upgrade."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from structlog.testing import capture_logs

from comity.attestation.authority.signing import sign_record
from comity.node.client.list_filters import ListFilter
from comity.node.core.crossings import compute_crossing_key
from comity.node.run import open_sqlite_store
from comity.node.store import state_rows
from comity.node.store.queries import Store
from comity.node.store.rows import FeedCursor
from comity.node.telemetry.systemd import SystemdNotifier
from comity.node.views import api_listings
from comity.node.views.uses import Period, collect_asset_uses
from comity.node.views.why import build_why_response
from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.errors import StoreError
from comity.protocol.serialization.encoding import pack
from comity.protocol.serialization.identifiers import sha256
from in_process_nodes import create_short_temp_dir
from lineage_scenarios import obtain_permit
from memory_coalition import NORTH, SOUTH, START, MemoryCoalition
from memory_store import MemoryStore
from older_stores import downgrade_store, execute_sql
from virtual_time_nodes import create_standalone_core

A = f"{NORTH}/plain/a"
B = f"{NORTH}/plain/b"
X = sha256(b"x")
Y = sha256(b"y")
PEER = f"spiffe://{SOUTH}/node/n1"


@pytest.fixture(params=["memory", "sqlite"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    with closing(MemoryStore() if request.param == "memory" else Store(tmp_path / "store")) as opened_store:
        yield opened_store


class SampleLineage:
    """A version of A, and a version of B that is made from it."""

    def __init__(self) -> None:
        self.memory_coalition = MemoryCoalition()
        north = self.memory_coalition[NORTH]
        self.a = north.record_materialization(obtain_permit(self.memory_coalition, north.intent("plain/a")))
        self.intent = north.intent("plain/b", inputs=(self.a.id,), run="the-second-run")
        self.permit = obtain_permit(self.memory_coalition, self.intent)
        self.b = north.record_materialization(self.permit)
        self.records = [record.record for record in north.record_set._execution.values()]
        self.coalition = north.record_set.epoch.coalition

    def query_indexes(self, store: Store) -> list[Any]:
        return [
            store.find_intent_ids(self.coalition, asset=B),
            store.find_runs_by_prefix(self.coalition, "the-"),
            [row.id for row in store.list_versions(self.coalition, B, 0, 9)],
            [row.id for row in store.list_derived_versions(self.a.id, 0, 9)],
            {row.id for row in store.get_by_row_numbers(store.find_reader_row_numbers([self.a.id]))},
        ]

    def all(self) -> list[Any]:
        return [[self.intent.id], ["the-second-run"], [self.b.id], [self.b.id], {self.intent.id, self.b.id}]


EMPTY_RESULTS = [[], [], [], [], set()]


@pytest.fixture(scope="module")
def sample_lineage() -> SampleLineage:
    return SampleLineage()


def test_records_are_indexed_only_when_body_is_stored(store: Store, sample_lineage: SampleLineage) -> None:
    store.put(replace(record, body_bytes=None) for record in reversed(sample_lineage.records))
    assert sample_lineage.query_indexes(store) == EMPTY_RESULTS
    with pytest.raises(KeyError), store.open_batch():  # noqa: PT012  the batch fails after its write
        store.put(sample_lineage.records)
        raise KeyError
    assert sample_lineage.query_indexes(store) == EMPTY_RESULTS
    store.put(sample_lineage.records)
    assert sample_lineage.query_indexes(store) == sample_lineage.all()
    assert (
        store.find_intent_ids(X, asset=B)
        == store.list_versions(X, B, 0, 9)
        == store.find_runs_by_prefix(X, "")
        == []
    )


def test_saving_row_replaces_row_with_same_key(store: Store) -> None:
    rows = [state_rows.DatasetRow("production", A, day, "file", name) for day, name in ("1x", "2y", "1z")]
    for row in rows:
        store.save(row)
    assert [store.find(state_rows.DatasetRow, "production", A, day) for day in "123"] == [
        rows[2],
        rows[1],
        None,
    ]
    assert [store.find_assets_by_dataset("file", name) for name in "xz"] == [[], [A]]
    store.delete(state_rows.DatasetRow, "production", A, "1")
    assert [store.find(state_rows.DatasetRow, "production", A, day) for day in "12"] == [None, rows[1]]


@pytest.mark.mostly_slow(2)
def test_old_intents_are_found_despite_many_newer_intents(
    store: Store, sample_lineage: SampleLineage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.views.paging.SCANNED_MAX", 3)
    monkeypatch.setattr("comity.node.views.paging.LISTED_MAX", 2)
    north = sample_lineage.memory_coalition[NORTH]
    core = create_standalone_core(sample_lineage.memory_coalition, NORTH, store)

    def create_daily_intent(days: str, at: int) -> Any:
        items = tuple(OutputPartition(generation=1, partition=day) for day in days)
        return north.intent(groups=(PartitionGroup(asset=f"{NORTH}/plain/days", items=items),), timestamp=at)

    # The later ones begin before the second day and end after it.
    daily_intents = [
        create_daily_intent("123", START),
        *(create_daily_intent("13", START + n) for n in range(1, 6)),
    ]
    core.admit_records([*sample_lineage.records, *daily_intents], own=True)
    store.put(north.intent("plain/other", timestamp=START + 9, run=f"other-{n}") for n in range(510))
    for name, intent in (
        ("plain/days@2", daily_intents[0]),
        ("plain/b", sample_lineage.intent),
        ("the-seco", sample_lineage.intent),
    ):
        assert [row["intent"]["intent"] for row in build_why_response(core, name)["intents"]] == [
            intent.id.hex()
        ]
    (row,) = api_listings.list_intents(core, ListFilter(asset="plain/b")).rows
    assert row["intent"] == sample_lineage.intent.id.hex()
    (row,) = api_listings.list_decisions(core, ListFilter(asset="plain/b")).rows
    assert row["intent"] == sample_lineage.intent.id.hex()
    pages = [api_listings.list_intents(core, ListFilter(asset="plain/days"))]
    while pages[-1].next:
        pages.append(api_listings.list_intents(core, ListFilter(asset="plain/days", before=pages[-1].next)))
    assert [row["intent"] for page in pages for row in page.rows] == [
        intent.id.hex() for intent in daily_intents[::-1]
    ]


def test_step_reading_its_own_asset_counts_as_use_with_result() -> None:
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    core = create_standalone_core(coalition, NORTH)
    first = north.record_materialization(obtain_permit(coalition, north.intent("plain/a")))
    group = PartitionGroup(
        asset=A,
        items=(OutputPartition(generation=2, previous=first.id),),
        inputs=(first.id,),
        reversible=True,
    )
    north.record_materialization(obtain_permit(coalition, north.intent(groups=(group,), run="again")))
    core.admit_records([record.record for record in north.record_set._execution.values()], own=True)
    (use,) = next(filter(None, collect_asset_uses(core, "plain/a", Period())))["uses"]
    assert (use["asset"], use["steps"], use["without_result"]) == (A, 1, 0)


def test_staged_result_does_not_count_as_use_of_its_asset(sample_lineage: SampleLineage) -> None:
    core = create_standalone_core(sample_lineage.memory_coalition, NORTH)
    header = msgspec.structs.replace(sample_lineage.b.header, outcome="staged")
    core.store.put(
        [
            *sample_lineage.records,
            sign_record(
                header, sample_lineage.b.body_bytes, sample_lineage.memory_coalition[NORTH].node.signer
            ),
        ]
    )
    assert next(filter(None, collect_asset_uses(core, "plain/b", Period())))["uses"] == []


# The upgrade

CROSSED = (NORTH, f"{NORTH}/elsewhere", "", 1)
FAILURE = b'{"after":8,"at":9,"starts":["AQI="],"codes":["why"]}'
LEGACY_CURSORS = {
    "verified": (X, 7),
    "lost records": (b"i" * 16, 5),
    f"{PEER} lost records": (b"i" * 16 + Y, 6),
    "ballots": (b"", 4),
    "taken back elsewhere": (b'{"%b":"revoked"}' % X.hex().encode(), 0),
    "filed by asset": (b"", 3),
    "openlineage sent": (b'{"records":2,"failures":9999}', 0),
    "openlineage failures": (b"10001", 0),
    "openlineage failure 9999": (FAILURE, 0),
    "openlineage failure 0": (FAILURE, 0),
    f"openlineage place production {A} a day": (b'{"namespace":"file","name":"/a"}', 0),
    f"openlineage place production {A} ": (b'{"namespace":"file","name":"/b"}', 0),
    f"{PEER} 2": (b"p" * 16, 1),
}


@pytest.fixture
def old_store_path(tmp_path: Path, sample_lineage: SampleLineage) -> Path:
    """A store of schema 4, with all that such a store kept in other tables."""
    path = tmp_path / "store"
    coalition = sample_lineage.coalition
    with closing(Store(path)) as store:
        store.put(sample_lineage.records)
        for version in (sample_lineage.a.id, sha256(pack(list(CROSSED)))):
            store.index_under_subject(b"used" + sha256(pack([coalition, version])), sample_lineage.b.id)
        store.index_under_subject(b"asset" + X, sample_lineage.b.id)
        for name, (value, position) in LEGACY_CURSORS.items():
            store.set_cursor(name, coalition, FeedCursor(value, position))
    downgrade_store(path, 4)
    return path


def test_upgrade_migrates_rows_to_dedicated_tables(
    old_store_path: Path, sample_lineage: SampleLineage
) -> None:
    coalition = sample_lineage.coalition
    with closing(Store(old_store_path)) as store:
        assert sample_lineage.query_indexes(store) == sample_lineage.all()
        assert [
            row.id for row in store.list_derived_versions(compute_crossing_key(coalition, CROSSED), 0, 9)
        ] == [sample_lineage.b.id]
        for key, row in (
            ([coalition], state_rows.VerifiedProgressRow(coalition, 7, X)),
            ([coalition], state_rows.RecordLossRow(coalition, b"i" * 16, 5)),
            ([coalition, PEER], state_rows.RecoveryProgressRow(coalition, PEER, b"i" * 16, 6, Y)),
            ([coalition], state_rows.BallotRecoveryRow(coalition, 4)),
            ([X], state_rows.RestoredCredentialRow(X, "revoked")),
            ([coalition], state_rows.LineageOutboxRow(coalition, 2, 9_999, 10_001)),
            *(
                (
                    [coalition, number],
                    state_rows.StepFailureRow(coalition, number, 8, 9, pack([b"\1\2"]), pack(["why"])),
                )
                for number in (9_999, 10_000)
            ),
            (["production", A, "a day"], state_rows.DatasetRow("production", A, "a day", "file", "/a")),
            (["production", A, ""], state_rows.DatasetRow("production", A, "", "file", "/b")),
        ):
            assert store.find(type(row), *key) == row
    assert execute_sql(old_store_path, "SELECT peer FROM cursors") == [(f"{PEER} 2",)]
    assert execute_sql(old_store_path, "SELECT DISTINCT length(subject) FROM subjects") == [(32,)]
    assert execute_sql(old_store_path, "SELECT count(*) FROM inputs") == [(3,)]


def dump_tables(path: Path) -> list[Any]:
    tables = execute_sql(path, "SELECT name FROM sqlite_master WHERE type = 'table'")
    return [(name, execute_sql(path, f"SELECT * FROM {name}")) for (name,) in tables]


@pytest.mark.slow
def test_kill_during_upgrade_leaves_old_store_intact(
    old_store_path: Path, sample_lineage: SampleLineage
) -> None:
    before = dump_tables(old_store_path)
    # With so small a cache, changed pages have reached the disk when the process is killed.
    code = (
        "import os, sys, pathlib; from comity.node.store import queries, upgrade; upgrade.CACHE_KIB = 1\n"
        "queries.Store(pathlib.Path(sys.argv[1]), on_upgrade_progress=lambda done: done and os.kill(os.getpid(), 9))"
    )
    assert (
        subprocess.run([sys.executable, "-c", code, old_store_path], check=False).returncode
        == -signal.SIGKILL
    )
    assert old_store_path.with_name("store-wal").stat().st_size
    assert dump_tables(old_store_path) == before
    with closing(Store(old_store_path)) as store:
        assert sample_lineage.query_indexes(store) == sample_lineage.all()


def test_corrupt_row_aborts_upgrade_without_changes(old_store_path: Path) -> None:
    execute_sql(old_store_path, "UPDATE cursors SET incarnation = x'7b' WHERE peer = 'openlineage sent'")
    before = dump_tables(old_store_path)
    with pytest.raises(StoreError, match=r"'openlineage sent'.* is corrupted"):
        Store(old_store_path)
    assert dump_tables(old_store_path) == before


def test_upgrade_reports_progress_to_log_and_systemd(
    old_store_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.store.upgrade.PROGRESS_INTERVAL_S", 0)
    with create_short_temp_dir() as directory, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(directory / "notify"))
        manager.settimeout(5)
        with capture_logs() as lines:
            for _ in range(2):
                open_sqlite_store(SystemdNotifier(str(directory / "notify")), old_store_path).close()
        assert manager.recv(999) == b"EXTEND_TIMEOUT_USEC=180000000\nSTATUS=upgrading store: 0%"
    percents = [line["percent"] for line in lines if line["event"] == "store_upgrading"]
    assert (percents[0], percents[-1], len(percents)) == (0, 100, 6)
    assert percents == sorted(percents)

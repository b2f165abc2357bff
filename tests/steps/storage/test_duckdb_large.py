"""Tests that large DuckDB tables are unchanged when they are written, recorded, and read in batches."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import msgpack
import polars as pl
import pyarrow as pa
import pytest

from comity.node.client import PermittedOutput
from comity.steps.storage.declared_columns import NO_DECLARED_COLUMNS
from comity.steps.storage.duckdb.storage import WrittenTable
from comity.steps.tables import batches
from comity.steps.tables.digest import LargeTableHasher, iter_canonical_bytes
from comity.steps.tables.formats import UnwritableError
from dagster_runs import get_step_failure, materialize
from duckdb_tables import (
    RELEASED,
    ReadFailedError,
    StudyDatabase,
    define_returning_asset,
    read_released_asset,
)
from fake_node import FakeNode, create_fake_node_directory, decide_execute

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::dagster.BetaWarning")]

PERMITTED = PermittedOutput("clinic-north.example/released", "", "execute", [], True)
ROWS = 40_000
GROUP_ROWS = 16_384
WARDS = pa.array([f"ward {row % 7}" if row % 11 else None for row in range(ROWS)])
TABLE = pa.table({"n": range(ROWS), "ward": WARDS.dictionary_encode(), "empty": pa.nulls(ROWS)})


@pytest.fixture(autouse=True)
def low_size_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 100_000)


@pytest.fixture
def database(tmp_path: Path) -> StudyDatabase:
    return StudyDatabase(tmp_path)


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as fake_node,
    ):
        yield fake_node


def write_version(database: StudyDatabase, value: Any) -> Any:
    """Write a version without a node."""
    storage = database.create_storage()
    staged = storage.stage(RELEASED, storage.prepare(batches.convert_step_output(value)))
    result = storage.verify(staged, PERMITTED, NO_DECLARED_COLUMNS)
    storage.commit_version(RELEASED, staged, b"{}")
    return result


@pytest.mark.parametrize("iter_batches", [1, 5_000, ROWS])
def test_large_digest_matches_independent_implementation_of_spec(iter_batches: int) -> None:
    with LargeTableHasher(TABLE.schema) as digest:
        assert (
            sum(
                map(
                    len,
                    digest.hash_batches(
                        TABLE.slice(offset, iter_batches)
                        for offset in range(0, 9 * iter_batches, iter_batches)
                    ),
                )
            )
            > 0
        )
        content_digest = digest.compute_digest()
    table = TABLE.slice(0, 9 * iter_batches)
    groups = [
        b"".join(iter_canonical_bytes(table.slice(offset, GROUP_ROWS)))
        for offset in range(0, table.num_rows, GROUP_ROWS)
    ]
    fields = [["n", "int64"], ["ward", "text"], ["empty", "int32"]]
    canonical_bytes = msgpack.packb(["comity-table-2", table.num_rows, fields]) + b"".join(
        hashlib.blake2b(group, digest_size=32).digest() for group in groups
    )
    assert (content_digest.digest, content_digest.size) == (
        hashlib.sha256(canonical_bytes).hexdigest(),
        sum(map(len, groups)),
    )


def test_large_table_round_trips(database: StudyDatabase) -> None:
    result = write_version(database, TABLE.to_reader(3_000))
    assert (result.rows, result.media_type) == (ROWS, "application/vnd.comity.table.v2")
    stored_version = database.create_storage().load_current_table(RELEASED)
    assert stored_version is not None
    assert stored_version.digest.digest == result.digest
    assert stored_version.table.read_all().cast(TABLE.schema).equals(TABLE)
    assert stored_version.table.schema.equals(TABLE.schema)
    assert list(database.path.parent.iterdir()) == [database.path], "the copy has no name"
    # Types that somebody has changed are no reason to refuse the values.
    name = stored_version.version.name
    database.execute(f"COMMENT ON TABLE comity_versions.{name} IS 'none'")
    reloaded_version = database.create_storage().load_current_table(RELEASED)
    assert reloaded_version is not None
    assert (reloaded_version.digest, reloaded_version.table.schema.field("ward").type) == (
        stored_version.digest,
        pa.string(),
    )


def test_every_reader_type_reads_large_table_without_locking_database(
    node: FakeNode, database: StudyDatabase
) -> None:
    @dg.asset
    def released() -> pa.Table:
        return TABLE.select(["n"])

    def query(released: pl.LazyFrame) -> pl.LazyFrame:
        assert isinstance(released, pl.LazyFrame)
        return released.filter(pl.col("n") % 2 == 0)

    def relation(released: duckdb.DuckDBPyRelation) -> duckdb.DuckDBPyRelation:
        assert released.aggregate("count(*)").fetchall() == [(ROWS,)]
        return released.filter("n % 2 = 0")

    def reader(released: pa.RecordBatchReader) -> pa.RecordBatchReader:
        return released

    for function, kind in (
        (query, pl.LazyFrame),
        (relation, duckdb.DuckDBPyRelation),
        (reader, pa.RecordBatchReader),
    ):
        function.__annotations__ = {"released": kind}
    assets = [released, *map(dg.asset, (query, relation, reader))]
    result = materialize(node, *assets, resources=database.build_resources())
    assert result.success, [get_step_failure(result, name) for name in ("query", "relation", "reader")]
    counted = [
        database.query(f"SELECT count(*), min(n) FROM {name}") for name in ("query", "relation", "reader")
    ]
    assert counted == [[(ROWS // 2, 0)], [(ROWS // 2, 0)], [(ROWS, 0)]]


def test_tampered_large_table_is_refused(node: FakeNode, database: StudyDatabase) -> None:
    assert materialize(node, define_returning_asset(TABLE), resources=database.build_resources()).success
    ((name,),) = database.query("SELECT name FROM comity.versions")
    assert len(read_released_asset(node, database)) == ROWS
    database.execute(f"UPDATE comity_versions.{name} SET n = 7 WHERE n = 30000")
    with pytest.raises(ReadFailedError) as caught:
        read_released_asset(node, database)
    assert caught.value.codes == ["digest_differs"]


def test_failing_batch_reader_keeps_previous_version(database: StudyDatabase) -> None:
    write_version(database, TABLE)

    def iter_batches() -> Iterator[Any]:
        yield from TABLE.to_batches(10_000)
        raise ValueError("secret-7")

    with pytest.raises(UnwritableError) as caught:
        write_version(database, pa.RecordBatchReader.from_batches(TABLE.schema, iter_batches()))
    assert "secret-7" not in str(caught.value)
    assert database.query("SELECT count(*) FROM released") == [(ROWS,)]
    assert database.count_version_tables() == 1


def test_large_written_table_is_checked_against_permit(database: StudyDatabase) -> None:
    with duckdb.connect(str(database.scratch)) as connection:
        connection.execute(f"CREATE TABLE t AS SELECT range AS n, range % 7 AS ward FROM range({ROWS})")
    storage = database.create_storage()
    written = WrittenTable(database.scratch, "t")
    staged = storage.stage(RELEASED, storage.import_written_table(written, PERMITTED))
    assert storage.verify(staged, PERMITTED, NO_DECLARED_COLUMNS).rows == ROWS
    narrow_permit = dataclasses.replace(PERMITTED, mode="restrict", columns=["n"], all_columns=False)
    oversized_version = storage.stage(RELEASED, storage.import_written_table(written, narrow_permit))
    assert (oversized_version.name, oversized_version.digest) == ("", staged.digest), (
        "it is recorded, and not written"
    )
    with pytest.raises(UnwritableError, match="does not allow: 'ward'"):
        storage.verify(oversized_version, narrow_permit, NO_DECLARED_COLUMNS)

"""Tests that writing, restricting, verifying, and reading large tables in batches does not change the results."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import numpy as np
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, WrittenFile
from comity.node.client import CodedReason
from comity.steps.enforcement.restriction import _restrict_whole_table
from comity.steps.storage.disk import large_files
from comity.steps.tables import batches
from comity.steps.tables.arrow import serialize_table
from dagster_runs import get_step_failure, materialize
from fake_node import FakeNode, make_restrict_decider

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
    pytest.mark.usefixtures("permit_all_steps"),
]

ROWS = 200_000
SITES = 400
NUMBERS = np.random.default_rng(7)
TABLE = pa.table(
    {
        "site": NUMBERS.integers(0, SITES, ROWS) * NUMBERS.integers(0, 2, ROWS),
        "ward": pa.array(NUMBERS.integers(0, 300, ROWS)).cast(pa.string()),
        "persons": NUMBERS.integers(0, 40, ROWS),
        "visits": NUMBERS.integers(0, 40, ROWS),
        "time": pa.array(NUMBERS.random(ROWS), mask=NUMBERS.random(ROWS) < 0.1),
    }
)
GROUPS = (
    CodedReason("min_group_rows", {"column": "site", "rows": 200}),
    CodedReason("min_group_rows", {"column": "ward", "rows": 400}),
    CodedReason("min_count", {"column": "persons", "least": 2}),
    CodedReason("min_count", {"column": "persons", "least": 3}),
    CodedReason("min_count", {"column": "visits", "least": 2}),
)


@pytest.fixture(autouse=True)
def low_size_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1_000_000)
    monkeypatch.setattr(large_files, "LARGE_FILE_BYTES", 1_000)


def make_file_writer(folder: Path) -> Callable[[Any], WrittenFile]:
    def write(table: Any) -> WrittenFile:
        pq.write_table(table, folder / "scratch.parquet")
        return WrittenFile(folder / "scratch.parquet")

    return write


OUTPUT_BUILDERS: dict[str, Callable[[Any], Any]] = {
    "Arrow": lambda table: table,
    "reader": lambda table: table.to_reader(10_000),
    "LazyFrame": lambda table: pl.from_arrow(table).lazy(),
    "relation": lambda table: duckdb.connect().from_arrow(table),
}


def materialize_value(node: FakeNode, folder: Path, value: Any, manager: Any = None) -> Any:
    def released() -> Any:
        return value

    files = GovernedFilesIOManager(
        base=str(folder / "own"), exchange=str(folder / "exchange"), publish=["released"]
    )
    return materialize(node, dg.asset(released), resources={"io_manager": manager or files})


@pytest.mark.parametrize("output_kind", OUTPUT_BUILDERS)
def test_batched_restriction_matches_in_memory_restriction(
    node: FakeNode, tmp_path: Path, output_kind: str
) -> None:
    node.default_decision = make_restrict_decider(["time", "ward"], *GROUPS)
    assert materialize_value(node, tmp_path, OUTPUT_BUILDERS[output_kind](TABLE)).success
    permitted = execute_permit(node)
    expected = _restrict_whole_table(TABLE, permitted)
    assert 0 < expected.table.num_rows < ROWS, "some rows are withheld, and others are not"
    file = tmp_path / "own" / "released.parquet"
    assert (
        pq.read_table(file).replace_schema_metadata(None).equals(expected.table.replace_schema_metadata(None))
    )
    (materialization,) = node.materializations
    assert (materialization.digest, materialization.size) == (
        hashlib.sha256(file.read_bytes()).hexdigest(),
        file.stat().st_size,
    )
    assert materialization.rows == expected.table.num_rows
    assert sorted(materialization.withheld, key=str) == sorted(expected.withheld, key=str)
    (copy,) = (tmp_path / "exchange").rglob("released.parquet")
    assert copy.read_bytes() == file.read_bytes()


def execute_permit(node: FakeNode) -> Any:
    (output,) = node.default_decision(node.steps[0]).outputs
    return output


def test_batched_write_produces_same_bytes_as_single_write(node: FakeNode, tmp_path: Path) -> None:
    for output_kind, build_output in OUTPUT_BUILDERS.items():
        assert materialize_value(node, tmp_path / output_kind, build_output(TABLE)).success
        file = tmp_path / output_kind / "own" / "released.parquet"
        kind = pq.read_schema(file).metadata
        assert file.read_bytes() == serialize_table(TABLE.replace_schema_metadata(kind), "parquet"), (
            output_kind
        )


def test_large_directly_written_file_is_checked_against_permit(node: FakeNode, tmp_path: Path) -> None:
    write = make_file_writer(tmp_path)
    assert materialize_value(node, tmp_path, write(TABLE)).success
    assert (tmp_path / "own" / "released.parquet").read_bytes() == (tmp_path / "scratch.parquet").read_bytes()
    node.default_decision = make_restrict_decider(
        ["time", "ward"], CodedReason("min_group_rows", {"column": "ward", "rows": 660})
    )
    for table, code in (
        (TABLE, "staged_column_not_permitted"),
        (TABLE.select(["time", "ward"]), "staged_rows_not_permitted"),
    ):
        result = materialize_value(node, tmp_path, write(table))
        assert [cause["code"] for cause in get_step_failure(result, "released")[1]["comity/causes"]] == [code]
    large = TABLE.select(["ward", "time"]).replace_schema_metadata({"note": "ANNA"})
    node.default_decision = make_restrict_decider(
        ["time", "ward"], CodedReason("min_group_rows", {"column": "ward", "rows": 4})
    )
    assert materialize_value(node, tmp_path, write(large)).success
    data = (tmp_path / "own" / "released.parquet").read_bytes()
    assert b"ANNA" in (tmp_path / "scratch.parquet").read_bytes()
    assert b"ANNA" not in data


def test_query_returning_different_rows_on_second_pass_is_not_written(node: FakeNode, tmp_path: Path) -> None:
    rounds: list[int] = []

    def shuffle_sites(frame: pl.DataFrame) -> pl.DataFrame:
        rounds.append(1)
        return frame.with_columns(site=pl.int_range(0, frame.height) // (100 if len(rounds) < 3 else 99))

    query = pl.from_arrow(TABLE).lazy().map_batches(shuffle_sites)
    node.default_decision = make_restrict_decider(
        ["time"], CodedReason("min_group_rows", {"column": "site", "rows": 100})
    )
    result = materialize_value(node, tmp_path, query)
    assert [cause["code"] for cause in get_step_failure(result, "released")[1]["comity/causes"]] == [
        "staged_rows_not_permitted"
    ]
    assert not list((tmp_path / "own").rglob("*.parquet*"))


def test_large_table_in_duckdb_matches_in_memory_restriction(node: FakeNode, tmp_path: Path) -> None:
    node.default_decision = make_restrict_decider(["time", "ward"], *GROUPS)
    manager = GovernedDuckDBIOManager(database=str(tmp_path / "own.duckdb"))
    for build_output in OUTPUT_BUILDERS.values():
        assert materialize_value(node, tmp_path, build_output(TABLE), manager).success
    expected = _restrict_whole_table(TABLE, execute_permit(node)).table
    with duckdb.connect(str(tmp_path / "own.duckdb"), read_only=True) as connection:
        assert connection.table("released").to_arrow_table().equals(expected.replace_schema_metadata(None))
    recorded_versions = {
        (materialization.media_type, materialization.digest, materialization.rows)
        for materialization in node.materializations
    }
    assert len(recorded_versions) == 1
    assert recorded_versions.pop()[::2] == ("application/vnd.comity.table.v2", expected.num_rows)


@pytest.mark.parametrize("kind", [pl.LazyFrame, duckdb.DuckDBPyRelation, pa.RecordBatchReader, pa.Table])
def test_large_table_is_loaded_as_annotated_type(node: FakeNode, tmp_path: Path, kind: type) -> None:
    seen: list[Any] = []

    @dg.asset
    def released() -> pa.Table:
        return TABLE

    def after(released: Any) -> pa.Table:
        seen.append(type(released))
        # A version that replaces the one that was verified makes no difference.
        (tmp_path / "own" / "released.parquet").unlink()
        if kind is pl.LazyFrame:
            assert released.select(pl.len()).collect().item() == ROWS
            assert released.filter(pl.col("site") == 0).head(3).collect().height == 3
            return released.collect().to_arrow()
        if kind is duckdb.DuckDBPyRelation:
            assert released.aggregate("count(*)").fetchall() == [(ROWS,)]
            return released.to_arrow_table()
        return pa.table(released)

    manager = GovernedFilesIOManager(base=str(tmp_path / "own"))
    after.__annotations__ = {"released": kind}
    asset = dg.asset(after, ins={"released": dg.AssetIn(metadata={"columns": ["time", "site"]})})
    result = materialize(node, released, asset, resources={"io_manager": manager})
    assert result.success, get_step_failure(result, "after")
    assert seen[0] is kind
    actual = pq.read_table(tmp_path / "own" / "after.parquet").replace_schema_metadata(None)
    assert actual.equals(TABLE.select(["time", "site"]))

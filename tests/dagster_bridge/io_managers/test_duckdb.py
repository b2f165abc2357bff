"""Tests the DuckDB IO manager, which stages tables out of view, verifies them, and commits them atomically.

Reads are verified against the table's digest.
"""

from __future__ import annotations

import base64
import hashlib
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from comity.dagster_bridge import GovernedFilesIOManager, WrittenTable
from comity.node.client import CodedReason
from comity.steps.storage.interfaces import AssetPartition, FileError
from comity.steps.tables.digest import TABLE_MEDIA_TYPE, compute_table_digest
from dagster_runs import get_materialization_metadata, get_step_failure, materialize
from duckdb_tables import (
    EVERY_TYPE,
    RELEASED,
    StudyDatabase,
    build_frame,
    define_returning_asset,
    define_self_writing_asset,
    read_released_asset,
)
from example_project import read_example_definitions
from fake_node import FakeNode, decide_ungoverned, make_restrict_decider

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
    pytest.mark.usefixtures("permit_all_steps"),
]

COLUMNS = ["time", "sex"]
SMALL = CodedReason("min_group_rows", {"column": "sex", "rows": 2})


@pytest.fixture
def database(tmp_path: Path) -> StudyDatabase:
    return StudyDatabase(tmp_path)


# Staged and promoted


def test_table_is_queryable_by_asset_name_and_digest_is_recorded(
    node: FakeNode, database: StudyDatabase
) -> None:
    result = materialize(node, define_returning_asset(build_frame()), resources=database.build_resources())
    assert result.success
    assert database.query("SELECT * FROM released") == [(1, 1), (2, 1), (3, 2)]
    (materialization,) = node.materializations
    digest = compute_table_digest(pa.Table.from_pandas(build_frame(), preserve_index=False))
    assert (materialization.digest, materialization.size) == (digest.digest, digest.size)
    assert (materialization.media_type, materialization.rows, materialization.columns) == (
        TABLE_MEDIA_TYPE,
        3,
        COLUMNS,
    )
    assert get_materialization_metadata(result)["released"]["comity/content"] == "bound"
    assert database.path.stat().st_mode & 0o777 == 0o600
    assert list(read_released_asset(node, database)["time"]) == [1, 2, 3]


def test_withheld_rows_and_columns_are_not_written(node: FakeNode, database: StudyDatabase) -> None:
    node.decisions["released"] = make_restrict_decider(COLUMNS, SMALL)
    assert materialize(
        node, define_returning_asset(build_frame(inst=[7, 8, 9])), resources=database.build_resources()
    ).success
    assert database.query("SELECT * FROM released") == [(1, 1), (2, 1)]
    assert node.materializations[0].columns == COLUMNS
    # Nowhere in the database, under no name.
    names = database.query(
        "SELECT DISTINCT column_name FROM duckdb_columns() WHERE schema_name = 'comity_versions'"
    )
    assert {name for (name,) in names} == {"time", "sex"}


def test_discarded_table_leaves_no_data_in_database_file(node: FakeNode, database: StudyDatabase) -> None:
    assert materialize(
        node, define_returning_asset(build_frame()), resources=database.build_resources()
    ).success
    node.decisions["released"] = make_restrict_decider(COLUMNS)
    # What a database has held of a table stays in its free pages. This is more than it writes over at once.
    names = [f"secret {hashlib.sha256(bytes([n % 256, n // 256])).hexdigest()}" for n in range(20_000)]
    table = pd.DataFrame({"time": 1, "sex": 1, "name": names})
    result = materialize(
        node, define_self_writing_asset(database, table), resources=database.build_resources()
    )
    text = get_step_failure(result, "released")[0]
    assert "was discarded" in text
    assert "the permit does not allow: 'name'" in text
    (discard,) = node.discards
    assert (discard.size > 0, discard.digest) == (
        True,
        compute_table_digest(pa.Table.from_pandas(table)).digest,
    )
    assert (database.query("SELECT * FROM released"), database.count_version_tables()) == (
        [(1, 1), (2, 1), (3, 2)],
        1,
    )
    assert b"secret" in database.scratch.read_bytes()
    assert not any(
        b"secret" in path.read_bytes() for path in database.path.parent.glob(f"{database.path.name}*")
    )


def test_directly_written_table_within_permit_is_committed(node: FakeNode, database: StudyDatabase) -> None:
    node.decisions["released"] = make_restrict_decider(COLUMNS)
    assert materialize(
        node, define_self_writing_asset(database, build_frame()), resources=database.build_resources()
    ).success
    assert database.query("SELECT * FROM released") == [(1, 1), (2, 1), (3, 2)]
    # Its path is text as well.
    second_asset = define_returning_asset(WrittenTable(str(database.scratch), "t"))
    assert materialize(node, second_asset, resources=database.build_resources()).success


def test_missing_written_table_is_not_recorded(node: FakeNode, database: StudyDatabase) -> None:
    assert not materialize(
        node, define_self_writing_asset(database, build_frame(), "none"), resources=database.build_resources()
    ).success
    assert (node.materializations, node.discards) == ([], [])
    database.scratch.unlink()
    result = materialize(
        node,
        define_returning_asset(WrittenTable(database.scratch, "t")),
        resources=database.build_resources(),
    )
    assert "does not exist" in get_step_failure(result, "released")[0]


@pytest.mark.quick
def test_ungoverned_asset_is_stored_and_loaded(node: FakeNode, database: StudyDatabase) -> None:
    node.default_decision = decide_ungoverned
    node.set_governed_patterns("*/other")
    assert materialize(
        node, define_returning_asset(build_frame()), resources=database.build_resources()
    ).success
    assert database.query("SELECT count(*) FROM released") == [(3,)]
    assert list(read_released_asset(node, database)["time"]) == [1, 2, 3]


def to_arrow_table(table: Any) -> Any:
    return table if isinstance(table, pa.Table) else table.to_arrow()


@pytest.mark.parametrize(("annotation", "kind"), [(pa.Table, pa.Table), (pl.DataFrame, pl.DataFrame)])
def test_every_supported_column_type_round_trips(
    node: FakeNode, database: StudyDatabase, annotation: Any, kind: type
) -> None:
    assert materialize(node, define_returning_asset(EVERY_TYPE), resources=database.build_resources()).success
    read: Any = read_released_asset(node, database, annotation)
    assert isinstance(read, kind)
    assert compute_table_digest(to_arrow_table(read)) == compute_table_digest(EVERY_TYPE)


def test_empty_table_round_trips(node: FakeNode, database: StudyDatabase) -> None:
    assert materialize(
        node, define_returning_asset(EVERY_TYPE.slice(0, 0)), resources=database.build_resources()
    ).success
    assert read_released_asset(node, database, pa.Table).num_rows == 0


def test_row_order_is_preserved(node: FakeNode, database: StudyDatabase) -> None:
    """More than one group of DuckDB's rows, so that several threads write and read them."""
    rows = pa.table({"n": pa.array(range(300_000, 0, -1), pa.int32())})
    assert materialize(node, define_returning_asset(rows), resources=database.build_resources()).success
    assert read_released_asset(node, database, pa.Table).column("n").to_pylist() == list(
        range(300_000, 0, -1)
    )


@pytest.mark.parametrize(
    ("table", "code"),
    [
        (pa.table({"n": [1], "N": [2]}), "columns_not_named"),
        (pa.table({"comity_partition": [1]}), "columns_not_named"),
        (pa.table({"": [1]}), "columns_not_named"),
        (pa.table({}), "columns_not_named"),
        (pa.table({"l": [[1, 2]]}), "column_not_writable"),
        (pa.table({"t": pa.array([1], pa.time64("ns"))}), "column_not_writable"),
    ],
)
def test_table_unsupported_by_duckdb_is_refused_before_staging(
    node: FakeNode, database: StudyDatabase, table: Any, code: str
) -> None:
    text, metadata = get_step_failure(
        materialize(node, define_returning_asset(table), resources=database.build_resources()), "released"
    )
    assert [cause["code"] for cause in metadata["comity/causes"]] == [code], text
    assert not database.path.exists() or database.count_version_tables() == 0


# Partitions


def materialize_partition(
    node: FakeNode, database: StudyDatabase, key: str, table: object
) -> dg.ExecuteInProcessResult:
    asset = define_returning_asset(table, dg.StaticPartitionsDefinition(["a", "b", "it's", "c"]))
    return materialize(node, asset, resources=database.build_resources(), partition=key)


def test_view_of_partitioned_asset_includes_all_partitions(node: FakeNode, database: StudyDatabase) -> None:
    for key in ("b", "it's", "a"):
        assert materialize_partition(node, database, key, build_frame()).success
    rows = database.query("SELECT comity_partition, count(*) FROM released GROUP BY ALL ORDER BY ALL")
    assert rows == [("a", 3), ("b", 3), ("it's", 3)]
    assert materialize_partition(node, database, "a", build_frame().head(1)).success
    assert database.query("SELECT count(*) FROM released WHERE comity_partition = 'a'") == [(1,)]
    # A column that the others do not have.
    assert materialize_partition(node, database, "c", build_frame(more=["x"] * 3)).success
    assert database.query("SELECT count(more) FROM released") == [(3,)]


def test_partitions_with_different_column_types_are_not_coerced(
    node: FakeNode, database: StudyDatabase
) -> None:
    assert materialize_partition(node, database, "a", pa.table({"n": pa.array([1], pa.int8())})).success
    assert materialize_partition(node, database, "b", pa.table({"n": pa.array(["x"])})).success
    with pytest.raises(duckdb.Error, match="Column n has different types"):
        database.query("SELECT * FROM released")
    # Who asks Comity reads each as it was written.
    for key, value in (("a", 1), ("b", "x")):
        stored_table = database.create_storage().load_current_table(AssetPartition(("released",), key))
        assert stored_table is not None
        assert stored_table.table.column("n").to_pylist() == [value]


def test_view_raises_error_above_partition_limit(
    database: StudyDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.steps.storage.duckdb.versions.VIEW_PARTITIONS_MAX", 2)
    storage = database.create_storage()
    for key in "abc":
        slot = AssetPartition(("released",), key)
        storage.commit_version(slot, storage.stage(slot, storage.prepare(EVERY_TYPE)), b"{}")
    with pytest.raises(duckdb.Error, match="has more than 2 partitions"):
        database.query("SELECT * FROM released")
    assert storage.load_current_table(AssetPartition(("released",), "b")) is not None


# How it meets the rest


def test_partner_asset_is_not_loaded_from_database(node: FakeNode, database: StudyDatabase) -> None:
    partner = dg.AssetSpec(
        ["clinic-south.example", "released"],
        metadata={"comity/asset": "clinic-south.example/released", "dagster/io_manager_key": "io_manager"},
    )

    @dg.asset(ins={"south": dg.AssetIn(partner.key)})
    def pooled(south: pd.DataFrame) -> pd.DataFrame:
        raise AssertionError

    result = materialize(node, partner, pooled, select=["pooled"], resources=database.build_resources())
    message = get_step_failure(result, "pooled")[0]
    assert "Cannot fetch" in message
    assert "no partner shares a file" in message


def test_step_can_read_file_and_write_duckdb_table(node: FakeNode, database: StudyDatabase) -> None:
    @dg.asset(io_manager_key="files")
    def released() -> pd.DataFrame:
        return build_frame()

    @dg.asset(io_manager_key="io_manager")
    def counted(released: pd.DataFrame) -> pd.DataFrame:
        return released.groupby("sex", as_index=False).size()

    files = GovernedFilesIOManager(base=str(database.path.parent / "files"))
    result = materialize(node, released, counted, resources={**database.build_resources(), "files": files})
    assert result.success
    assert database.query("SELECT * FROM counted ORDER BY ALL") == [(1, 2), (2, 1)]
    inputs = get_materialization_metadata(result)["counted"]["comity/inputs"]
    assert [entry["asset"] for entry in inputs] == ["clinic-north.example/released"]


def test_duckdb_package_is_required_only_on_first_use(tmp_path: Path) -> None:
    """The bridge is imported, and its files are kept, where DuckDB is not installed."""
    program = """
import sys
sys.modules["duckdb"] = None
import importlib.util
found = importlib.util.find_spec
importlib.util.find_spec = lambda name, *more: None if name == "duckdb" else found(name, *more)
import comity.dagster_bridge as bridge
from comity.steps.storage.duckdb.storage import DuckDBStorage
from comity.steps.storage.interfaces import AssetPartition
from comity.protocol.errors import ConfigError
from pathlib import Path
bridge.GovernedDuckDBIOManager(database=sys.argv[1])
path = Path(sys.argv[1])
path.touch()
try:
    DuckDBStorage(path).load_current_table(AssetPartition(("a",)))
except ConfigError as exc:
    print(exc)
"""
    command = [sys.executable, "-c", program, str(tmp_path / "x.duckdb")]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert "pip install '/path/to/comity[tables,duckdb]'" in result.stdout


@pytest.mark.quick
def test_unwritable_database_error_reports_path(database: StudyDatabase) -> None:
    database.path.parent.mkdir()
    database.path.mkdir()
    with pytest.raises(FileError, match=database.path.stem):
        database.create_storage().stage(RELEASED, database.create_storage().prepare(EVERY_TYPE))


def test_reading_table_above_size_limit_is_refused(
    database: StudyDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = database.create_storage()
    storage.commit_version(RELEASED, storage.stage(RELEASED, storage.prepare(EVERY_TYPE)), b"{}")
    monkeypatch.setattr("comity.steps.storage.duckdb.versions.FILE_BYTES_MAX", 10)
    with pytest.raises(FileError, match="limit of 10 bytes"):
        storage.load_current_table(RELEASED)


def test_database_error_does_not_leak_values(database: StudyDatabase, tmp_path: Path) -> None:
    with duckdb.connect(str(database.scratch)) as connection:
        connection.execute("CREATE VIEW t AS SELECT CAST(x AS INTEGER) AS n FROM (VALUES ('secret-7')) v(x)")
    with pytest.raises(FileError) as caught:
        database.create_storage().import_written_table(WrittenTable(database.scratch, "t"))
    assert "secret-7" not in str(caught.value)
    assert caught.value.__cause__ is None
    assert list(tmp_path.iterdir()) == [database.scratch]
    assert base64.b64encode(b"secret-7").decode() not in str(caught.value)


def test_io_manager_example_in_docs_runs(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = (Path(__file__).parents[3] / "docs/stores-reference.md").read_text(encoding="utf-8")
    section = page.partition("\n## Comity's IO managers\n")[2]
    code = read_example_definitions(governed=False) + section.partition("```python\n")[2].partition("```")[0]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMITY_HOME", str(node.home))
    (tmp_path / "definitions.py").write_text(code, encoding="utf-8")
    namespace = runpy.run_path(str(tmp_path / "definitions.py"))
    assets = [namespace["patients"], namespace["partner_export"]]
    assert dg.materialize(assets, resources=namespace["resources"]).success
    with duckdb.connect("clinic.duckdb", read_only=True) as connection:
        rows = connection.execute("SELECT ward, days FROM partner_export ORDER BY ALL").fetchall()
        assert rows == [("north", 306), ("north", 455), ("south", 12)]
        names = connection.execute("SELECT DISTINCT asset FROM comity.versions ORDER BY ALL").fetchall()
    assert names == [("partner_export",), ("patients",)]

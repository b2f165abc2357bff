"""Tests Spark DataFrames and queries in `comity.step`, using executor processes and a real node."""

import hashlib
import itertools
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from pyspark.sql import DataFrame

import comity
from comity.steps.engines.adapters import spark as adapter
from comity.steps.engines.engine_base import EngineFailedError
from warehouse_clinic import PATIENTS, open_step, run_warehouse_clinic
from warehouses import create_warehouse

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("spark")]


def list_tables(warehouse):
    return [name for _, name, is_temporary in warehouse.run("show tables in {s}") if not is_temporary]


@pytest.fixture(scope="module")
def node():
    with run_warehouse_clinic() as member:
        yield member


@pytest.fixture(scope="module")
def source():
    warehouse = create_warehouse("spark")
    warehouse.run(PATIENTS)
    return warehouse.connection().table(f"{warehouse.schema}.patients")


@pytest.fixture
def warehouse():
    return create_warehouse("spark")


def list_data_folders(warehouse):
    """The folders of the schema that have rows."""
    root = Path(urlsplit(warehouse.connection().conf.get("spark.sql.warehouse.dir")).path)
    return {path.parent.name.partition(".")[0] for path in root.glob(f"{warehouse.schema}.db/*/*.parquet")}


def test_spark_dataframe_is_saved_and_loaded_natively(node, source, tmp_path):
    spark = source.sparkSession
    folder = str(tmp_path / "export")
    asset = comity.Asset(
        "own/pseudonyms",
        load=lambda: spark.read.parquet(folder),
        save=lambda frame: frame.write.parquet(folder),
        subject="ward",
    )
    with open_step(node, outputs=[asset]) as block:
        block.write(asset.name, source)
    assert block.versions[0].rows == 3
    assert "dialect=spark; permit=applied" in node.get_latest_version(asset.name)["media_type"]
    with open_step(node, inputs=[asset], outputs=["own/other"], store=tmp_path) as block:
        assert {email[:2] for (email,) in block.read(asset.name, DataFrame, columns=["email"]).collect()} == {
            "p_"
        }
        with pytest.raises(comity.WriteRefused, match="specify table=, or load= and save="):
            block.write("own/other", source)
        with pytest.raises(comity.ReadRefused, match="rows are in Spark"):
            block.read(asset.name)


def test_dataframe_replaces_its_partition_and_keeps_view(node, source, warehouse):
    table = warehouse.table("export", partition_column="ward")
    for ward, rows in (("A", "ward = 'A'"), ("B", "ward = 'B'"), ("A", "id = 2")):
        asset = comity.Asset("listed/wards", partition=ward, table=table)
        with open_step(node, outputs=[asset]) as block:
            block.write(asset.name, source.filter(rows))
        warehouse.run("create view if not exists {s}.shown as select * from {s}.export")
    assert warehouse.rows("shown") == [(2, "A", 0), (3, "B", 8)]
    assert list_data_folders(warehouse) == {"export"}
    with open_step(node, inputs=[asset]) as block:
        assert list(map(tuple, block.read(asset.name, DataFrame).collect())) == [(2, "A", 0)]


def test_query_failing_during_write_leaves_table_unchanged(node, warehouse):
    warehouse.run("create table {s}.export as select 1 as id")
    asset = comity.Asset("own/failing", table=warehouse.table("export"))
    with pytest.raises(comity.WriteRefused, match="is unchanged"), open_step(node, outputs=[asset]) as block:
        block.write(asset.name, comity.Query("select cast(1 / (id - 1) as int) as id from range(3)"))
    assert warehouse.rows("export") == [(1,)]
    assert list_tables(warehouse) == ["export"]


class KilledEngine(adapter.SparkEngine):
    """A writer that ends without another statement."""

    def run(self, sql):
        return [] if self.is_dead else super().run(sql)

    is_dead = False


@pytest.mark.parametrize("has_switched", [False, True])
def test_next_writer_removes_staging_table_of_killed_writer(warehouse, monkeypatch, has_switched):
    monkeypatch.setattr(adapter, "LEASE_SECONDS", 0.6)
    warehouse.run("create table {s}.export as select 1 as id")
    killed_engine = KilledEngine(warehouse.connection())
    engine = adapter.SparkEngine(warehouse.connection())
    name = engine.find_table((warehouse.schema, "export"))
    killed_engine.replace_rows(name, ["id"], "(select 2 as id)", "")
    ((_, commit),) = killed_engine._pending_writes.values()
    if has_switched:
        commit()
    killed_engine.is_dead = True
    with engine.open_transaction(writes=True):
        engine.replace_rows(name, ["id"], "(select 3 as id)", "id = 3")
    killed_engine.drop_temporaries()
    assert warehouse.rows("export") == [(2 if has_switched else 1,), (3,)]
    assert list_tables(warehouse) == ["export"]
    assert (
        len(
            list(
                Path(
                    urlsplit(engine._read_table_metadata(engine.quote_table_name(name))["Location"]).path
                ).parent.glob("export*")
            )
        )
        == 1
    )


def test_concurrent_writers_are_serialized(warehouse, monkeypatch):
    monkeypatch.setattr(adapter, "LEASE_SECONDS", 6.0)
    warehouse.run("create table {s}.export as select 0 as id")

    def write(number):
        engine = adapter.SparkEngine(warehouse.connection())
        with engine.open_transaction(writes=True):
            name = engine.find_table((warehouse.schema, "export"))
            engine.replace_rows(name, ["id"], f"(select {number} as id)", f"id = {number}")

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(write, (1, 2)))
    assert warehouse.rows("export") == [(0,), (1,), (2,)]


@pytest.mark.parametrize(
    ("clause", "message"),
    [("partitioned by (ward)", "partitioned Spark table"), ("location '{}'", "external")],
)
def test_table_that_cannot_be_replaced_atomically_is_refused(node, warehouse, tmp_path, clause, message):
    warehouse.run("create table {s}.export (id int, ward string) using parquet " + clause.format(tmp_path))
    outputs = [comity.Asset("own/refused", table=warehouse.table("export"))]
    with pytest.raises(comity.WriteRefused, match=message), open_step(node, outputs=outputs):
        pytest.fail("the block has begun")


def test_digest_distinguishes_values_and_ignores_session_settings(warehouse):
    session = warehouse.connection().newSession()
    engine = adapter.SparkEngine(session)
    time = "timestamp_micros(1700000000000001)"

    def compute_hashes(texts, copies=2):
        rows = f"(select {time} t, array({time}) ts, 0.00000001 d, array({texts}) texts from range({copies}))"
        return engine.compute_group_hashes(rows, engine.get_column_types(rows))

    first = compute_hashes("'a, b'")
    session.conf.set("spark.sql.session.timeZone", "Asia/Tokyo")
    session.conf.set("spark.sql.ansi.enabled", "false")
    assert first == compute_hashes("'a, b'") != compute_hashes("'a', 'b'")
    assert first[0][0] != compute_hashes("'a, b'", 4)[0][0]


def test_large_table_is_hashed_in_more_tasks_and_matches_spec(warehouse, monkeypatch):
    monkeypatch.setattr(adapter, "TASK_ROWS", 25)
    monkeypatch.setattr(adapter, "_TASKS_MIN", 1)
    # Spark estimates the size without the filter.
    engine = adapter.SparkEngine(warehouse.connection())
    rows = "(select id % 100 n from range(400000) where id < 200)"
    compute_hashes = sorted(hashlib.sha256(b"%d" % number).hexdigest() + "2," for number in range(100))
    groups = [list(group) for _, group in itertools.groupby(compute_hashes, lambda entry: entry[:3])]
    assert engine._build_task_count_hint(rows) == "8, "
    assert sorted(engine.compute_group_hashes(rows, {"n": "bigint"})) == sorted(
        (hashlib.sha256("".join(group).encode()).hexdigest(), 2 * len(group)) for group in groups
    )


def test_reports_package_missing_on_executors(warehouse):
    class Lacking:
        def __reduce__(self):
            return __import__, ("comity.absent",)

    engine = adapter.SparkEngine(warehouse.connection())
    unloadable_value = Lacking()
    with engine.open_transaction(writes=False):
        computed_query = engine.apply_python_function("range(1)", "id", lambda _: unloadable_value, "string")
        with pytest.raises(EngineFailedError, match="comity package is not installed on the Spark executors"):
            engine.run(f"select {computed_query.expression} from range(1) comity_rows")


def test_catalog_without_rename_error_includes_create_statement(warehouse):
    class Glue(adapter.SparkEngine):
        def run(self, sql):
            if " rename to " in sql:
                raise RuntimeError("java.lang.UnsupportedOperationException: Table rename is not supported")
            return super().run(sql)

    engine = Glue(warehouse.connection())
    name = (warehouse.schema, "export")
    with pytest.raises(EngineFailedError) as raised, engine.open_transaction(writes=True):
        engine.create_table(name, "select 1 as id")
    warehouse.run(str(raised.value).partition("Create it first by running: ")[2])
    with engine.open_transaction(writes=True):
        engine.replace_rows(engine.find_table(name), ["id"], "(select 1 as id)", "")
    assert warehouse.rows("export") == [(1,)]

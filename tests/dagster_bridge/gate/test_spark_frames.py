"""Tests Spark DataFrames stored by a project's IO managers, with executor processes and a real node."""

from pathlib import Path

import dagster as dg
import pyarrow.parquet as pq
import pytest
from pyspark.sql import DataFrame, SparkSession

from dagster_runs import get_materialization_metadata, get_step_failure
from study_coalitions import build_asset_rule
from warehouse_clinic import RULES, materialize_governed, run_warehouse_clinic
from warehouses import create_warehouse

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("spark")]

ROWS = (
    "select * from values (1, 'ada@mail.example', 'A', 13, null), (2, 'bo@mail.example', 'A', 27, 'no'),"
    " (3, 'cy@mail.example', 'B', 8, null), (4, 'di@mail.example', 'A', 5, 'yes') as t (id, email, ward, days, gone)"
)
ALL = (
    "pseudonym(columns=email); coarser(columns=days, step=10); without_flagged(columns=gone);"
    " min_group_rows(column=ward, rows=2)"
)


@pytest.fixture(scope="module")
def node():
    obligation_annotation = '@mode("restrict") @reason("personal") @obliges("{}")'
    rules = build_asset_rule("own/all", obligation_annotation.format(ALL)) + build_asset_rule(
        "own/years", obligation_annotation.format("coarser(columns=email, to=year)")
    )
    rules += build_asset_rule("own/tens", obligation_annotation.format("coarser(columns=days, step=10)"))
    with run_warehouse_clinic(rules=RULES + rules) as member:
        yield member


@pytest.fixture
def spark(monkeypatch):
    """The session. A frame that gives this process an address fails the test."""
    session = create_warehouse("spark").connection()
    kind = type(session.range(1))
    collect = kind.collect

    def collect_and_check(frame):
        rows = collect(frame)
        assert "@mail" not in str(rows)
        return rows

    monkeypatch.setattr(kind, "collect", collect_and_check)
    for name in ("_collect_as_arrow", "toPandas", "toLocalIterator", "__arrow_c_stream__"):
        monkeypatch.setattr(kind, name, lambda *_, **__: pytest.fail("rows were collected"), raising=False)
    return session


class FolderIOManager(dg.IOManager):
    """Keeps each asset in a folder of Parquet files. It loads the class that an input names."""

    def __init__(self, root: Path, mode: str = "overwrite"):
        self.root = root
        self.mode = mode
        self.got = []

    def handle_output(self, context, obj):
        self.got.append(obj)
        obj.write.mode(self.mode).parquet(str(self.root / context.asset_key.path[-1]))

    def load_input(self, context):
        folder = self.root / context.asset_key.path[-1]
        if context.dagster_type.typing_type is DataFrame:
            return SparkSession.active().read.parquet(str(folder))
        return pq.read_table(folder)


def build_asset(spark, key, sql=ROWS, **options):
    @dg.asset(key=key.split("/"), **options)
    def asset() -> DataFrame:
        return spark.sql(sql)

    return asset


def run(node, manager, *assets, **options):
    return materialize_governed(node, assets, resources={"io_manager": manager}, **options)


def read_stored_rows(folder):
    return sorted((tuple(row.values()) for row in pq.read_table(folder).to_pylist()), key=repr)


def list_checkpoints(spark):
    return set(spark.sparkContext._jsc.getPersistentRDDs())


def test_dataframe_drops_withheld_column_and_is_verified_in_spark(node, spark, tmp_path):
    @dg.asset(key=["out", "long_stays"])
    def long_stays(patients: DataFrame) -> DataFrame:
        return patients.filter(patients["days"] > 10)

    @dg.asset(key=["own", "counted"], ins={"stays": dg.AssetIn(long_stays.key)}, io_manager_key="memory")
    def counted(stays) -> int:
        return stays.num_rows

    manager = FolderIOManager(tmp_path)
    assets = [build_asset(spark, "patients"), long_stays, counted]
    resources = {"io_manager": manager, "memory": dg.InMemoryIOManager()}
    result = materialize_governed(node, assets, resources=resources)
    assert result.output_for_node("own__counted") == 2
    assert isinstance(manager.got[1], DataFrame)
    assert read_stored_rows(tmp_path / "long_stays") == [(1, "A", 13), (2, "A", 27)]
    assert get_materialization_metadata(result)["out/long_stays"]["comity/columns_withheld"] == ["email"]
    version = node.get_latest_version("out/long_stays")
    assert (version["columns"], version["rows"]) == (["id", "ward", "days"], 2)
    assert "dialect=spark; permit=applied" in version["media_type"]

    pq.write_table(pq.read_table(tmp_path / "patients").slice(0, 1), tmp_path / "patients" / "more.parquet")
    result = materialize_governed(node, assets, resources=resources, select=["out/long_stays"])
    assert get_step_failure(result, "out__long_stays")[1]["comity/causes"][0]["code"] == "content_changed"
    assert len(manager.got) == 2


def test_obligations_are_applied_before_write_and_checkpoints_are_freed(node, spark, tmp_path):
    manager = FolderIOManager(tmp_path)
    before = list_checkpoints(spark)
    result = run(node, manager, build_asset(spark, "own/all"))
    assert get_materialization_metadata(result)["own/all"]["comity/rows_withheld"] == 2
    rows = read_stored_rows(tmp_path / "all")
    assert [(id_, email[:2], days) for id_, email, _, days, _ in rows] == [(1, "p_", 10), (2, "p_", 20)]
    assert manager.got[0]._jdf.queryExecution().analyzed().nodeName() == "LogicalRDD"
    assert list_checkpoints(spark) <= before


def test_value_invalid_for_obligation_fails_step_before_write(node, spark, tmp_path):
    manager = FolderIOManager(tmp_path)
    text, metadata = get_step_failure(run(node, manager, build_asset(spark, "own/years")), "own__years")
    assert metadata["comity/causes"][0]["code"] == "obligation_column_invalid"
    assert "@mail" not in text
    assert manager.got == []


def test_in_memory_io_manager_retains_spark_checkpoint(node, spark):
    manager = dg.InMemoryIOManager()
    assert run(node, manager, build_asset(spark, "own/groups")).success
    (frame,) = manager.values.values()
    assert frame.count() == 3


def test_nondeterministic_in_memory_dataframe_loads_without_column_metadata(node, spark):
    @dg.asset(key=["listed", "lazy"])
    def lazy():
        frame = spark.sql(f"select id, email, now() as days from ({ROWS})")
        return frame.withMetadata("id", {"ml_attr": {"vals": ["ada@mail.example"]}})

    @dg.asset(key=["own", "schema"], ins={"frame": dg.AssetIn(lazy.key)})
    def schema(frame):
        return frame.schema.json()

    assert "mail" not in run(node, dg.InMemoryIOManager(), lazy, schema).output_for_node("own__schema")


@pytest.mark.parametrize(
    ("key", "old", "expected_message"),
    [
        ("listed/added", "id, email, ward, days", "still contains values in column 'email'"),
        (
            "own/tens",
            "*",
            "'days' that have not been replaced",
        ),
    ],
)
def test_append_is_refused_if_existing_rows_violate_permit(node, spark, tmp_path, key, old, expected_message):
    folder = tmp_path / key.partition("/")[2]
    spark.sql(f"select {old} from ({ROWS})").coalesce(1).write.parquet(str(folder))
    # Spark takes the columns of a folder from its first file.
    (file,) = folder.glob("*.parquet")
    file.rename(folder / "z.parquet")
    if key.startswith("listed"):
        pq.write_table(pq.read_table(folder).drop(["email"]).replace_schema_metadata(), folder / "a.parquet")
    result = run(node, FolderIOManager(tmp_path, "append"), build_asset(spark, key))
    assert expected_message in get_step_failure(result, key.replace("/", "__"))[0]


def test_write_only_io_manager_records_columns_without_content_hash(node, spark, tmp_path):
    class OnlyWrites(FolderIOManager):
        def load_input(self, context):
            raise NotImplementedError

    result = run(node, OnlyWrites(tmp_path), build_asset(spark, "listed/written"))
    assert get_materialization_metadata(result)["listed/written"]["comity/content"] == "not bound"
    assert node.get_latest_version("listed/written")["columns"] == ["id", "ward", "days"]


def test_partition_files_are_restricted_and_hashed(node, spark, tmp_path):
    class PathIOManager(dg.UPathIOManager):
        def dump_to_path(self, context, obj, path):
            obj.write.mode("overwrite").parquet(str(path))

        def load_from_path(self, context, path):
            return spark.read.parquet(str(path))

    asset = build_asset(spark, "listed/files", partitions_def=dg.StaticPartitionsDefinition(["A"]))
    result = run(node, PathIOManager(tmp_path), asset, partition="A")
    assert get_materialization_metadata(result)["listed/files[A]"]["comity/content"] == "bound"
    assert pq.read_table(tmp_path / "listed/files/A").column_names == ["id", "ward", "days"]


@pytest.mark.filterwarnings("ignore:::pyspark")
def test_streaming_and_pandas_on_spark_dataframes_are_refused(node, spark, tmp_path):
    @dg.asset(key=["listed", "stream"])
    def stream():
        return spark.readStream.format("rate").load()

    @dg.asset(key=["listed", "like_pandas"])
    def like_pandas():
        return spark.sql(ROWS).pandas_api("id")

    manager = FolderIOManager(tmp_path)
    result = run(node, manager, stream, like_pandas)
    assert "a streaming Spark DataFrame" in get_step_failure(result, "listed__stream")[0]
    assert "pandas-on-Spark" in get_step_failure(result, "listed__like_pandas")[0]
    assert manager.got == []


def test_spark_write_error_leaks_no_withheld_values(node, spark, tmp_path):
    sql = f"select id, email, cast(email as int) as days from ({ROWS})"
    result = run(node, FolderIOManager(tmp_path), build_asset(spark, "listed/failing", sql))
    event_log = str(result.all_events)
    assert not result.success
    assert "CAST_INVALID_INPUT" in event_log
    assert "@mail" not in event_log

"""Tests Delta and Iceberg tables with their real IO managers and a real node."""

import shutil
from datetime import date

import dagster as dg
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from dagster_deltalake import DeltaLakePyarrowIOManager, LocalConfig
from dagster_deltalake_pandas import DeltaLakePandasIOManager
from dagster_deltalake_polars import DeltaLakePolarsIOManager
from dagster_iceberg.config import IcebergCatalogConfig
from dagster_iceberg.io_manager.arrow import PyArrowIcebergIOManager
from dagster_iceberg.io_manager.pandas import PandasIcebergIOManager
from dagster_iceberg.io_manager.polars import PolarsIcebergIOManager
from dagster_polars import PolarsDeltaIOManager

import comity
from comity.dagster_bridge import GovernedFilesIOManager, adoption, govern
from comity.dagster_bridge.introspection import lake_managers
from comity.dagster_bridge.stored_data import project as stored_project
from comity.node.client import NodeClient, NodeUnreachableError
from comity.steps.lifecycle.errors import APPENDED_ROWS_NOTE
from dagster_runs import get_materialization_metadata, get_step_failure
from lake_clinic import LakeTable, build_visits_table, make_unique_asset_name, run_lake_clinic
from warehouse_clinic import CODE, materialize_governed, open_step

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("lakes"),
    pytest.mark.filterwarnings(
        "ignore::dagster.BetaWarning",
        "ignore::dagster.PreviewWarning",
        "ignore::UserWarning:pyiceberg",
        "ignore::polars.exceptions.PerformanceWarning",
    ),
]

MANAGERS = {
    "delta-pandas": (DeltaLakePandasIOManager, pd.DataFrame),
    "iceberg-arrow": (PyArrowIcebergIOManager, pa.Table),
    "polars-polars": (PolarsDeltaIOManager, pl.DataFrame),
    "delta-arrow": (DeltaLakePyarrowIOManager, pa.Table),
    "delta-polars": (DeltaLakePolarsIOManager, pl.DataFrame),
    "delta-lazy": (DeltaLakePolarsIOManager, pl.LazyFrame),
    "iceberg-pandas": (PandasIcebergIOManager, pd.DataFrame),
    "iceberg-polars": (PolarsIcebergIOManager, pl.DataFrame),
    "polars-lazy": (PolarsDeltaIOManager, pl.LazyFrame),
}
CONVERTERS = {
    pd.DataFrame: pa.Table.to_pandas,
    pa.Table: pa.table,
    pl.DataFrame: pl.DataFrame,
    pl.LazyFrame: pl.LazyFrame,
    pa.RecordBatchReader: pa.Table.to_reader,
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with run_lake_clinic(tmp_path_factory.mktemp("lists")) as member:
        yield member


class Project:
    """One asset in a lake table, and a reader of it."""

    def __init__(self, node, folder, manager, rules):
        self.node = node
        manager_class, self.kind = MANAGERS[manager]
        self.stored = stored = LakeTable(manager.partition("-")[0], folder, make_unique_asset_name(rules))
        if stored.format == "iceberg":
            stored.open_catalog()
            self.manager = manager_class(
                name="clinic", config=IcebergCatalogConfig(properties=stored.properties), namespace="lake"
            )
        elif stored.format == "delta":
            self.manager = manager_class(root_uri=str(folder), storage_options=LocalConfig(), schema="lake")
        else:
            self.manager = manager_class(base_dir=str(folder))
        self.partitions = None
        self.metadata = {}
        self.has_run = False
        self.received_ids = None

    def partition_by(self, column, partitions):
        self.partitions = partitions
        self.metadata["partition_by" if self.stored.format == "polars" else "partition_expr"] = column

    def asset(self, table=None, mode="overwrite", late=None, **metadata):
        def made():
            self.has_run = True
            return dg.Output(CONVERTERS[self.kind](table), metadata=late)

        made.__annotations__["return"] = dg.Output[self.kind]
        metadata |= self.metadata | {"write_mode" if self.stored.format == "iceberg" else "mode": mode}
        return dg.asset(key=self.stored.asset.split("/"), metadata=metadata, partitions_def=self.partitions)(
            made
        )

    def run(self, assets, **options):
        self.has_run, resources = False, {"io_manager": self.manager, "memory": dg.InMemoryIOManager()}
        return materialize_governed(self.node, assets, resources=resources, **options)

    def write(self, table, mode="overwrite", *, partition=None, purpose="study", **metadata):
        """Returns why the step has failed; empty if it has not."""
        self.result = self.run([self.asset(table, mode, **metadata)], partition=partition, purpose=purpose)
        return (
            ""
            if self.result.success
            else get_step_failure(self.result, self.stored.asset.replace("/", "__"))[0]
        )

    def read(self, partition=None, **metadata):
        """Returns the ids that a reader gets, or why it is refused."""

        def reader(table):
            self.received_ids = pa.table(table.collect() if self.kind is pl.LazyFrame else table)[
                "id"
            ].to_pylist()

        reader.__annotations__["table"] = self.kind
        name = make_unique_asset_name("own/readers")
        ins = {"table": dg.AssetIn(self.stored.asset.split("/"), metadata=metadata)}
        reader_asset = dg.asset(
            key=name.split("/"), ins=ins, io_manager_key="memory", partitions_def=self.partitions
        )(reader)
        result = self.run([self.asset(), reader_asset], select=[name], partition=partition)
        return (
            sorted(self.received_ids)
            if result.success
            else get_step_failure(result, name.replace("/", "__"))[0]
        )


@pytest.fixture
def project(request, node, tmp_path):
    return lambda rules: Project(node, tmp_path, request.param, rules)


def parametrize_formats(*formats):
    """Runs a test with all IO managers of these libraries."""
    return pytest.mark.parametrize(
        "project", [name for name in MANAGERS if name.startswith(formats)], indirect=True
    )


@parametrize_formats("delta", "iceberg", "polars")
def test_append_over_withheld_values_is_refused_and_overwrite_nulls_column(project):
    lake = project("withheld")
    lake.stored.write(build_visits_table(1))
    failure = lake.write(build_visits_table(2), "append")
    assert not lake.has_run
    assert all(fragment in failure for fragment in ("'email'", "no-addresses", "To rebuild", "overwrite"))
    assert lake.stored.read_sorted_column("email") == ["patient1@mail.example"]

    assert lake.write(build_visits_table(2)) == ""
    assert lake.write(build_visits_table(3), "append") == ""
    assert get_materialization_metadata(lake.result)[lake.stored.asset]["comity/columns_withheld"] == [
        "email"
    ]
    assert lake.stored.read_sorted_column("email") == [None, None]
    version = lake.node.get_latest_version(lake.stored.asset)
    assert (version["rows"], version["columns"]) == (2, ["id", "ward", "days", "born", "out"])
    assert lake.read() == [2, 3]

    shutil.copy(*lake.stored.list_data_files()[-2:])
    assert "does not match the version that" in lake.read()


@parametrize_formats("delta", "polars")
def test_column_type_change_is_refused_unless_schema_is_overwritten(project):
    lake = project("own/years")
    lake.stored.write(build_visits_table(1))
    assert "stores column 'born' as date32[day]" in lake.write(build_visits_table(2))
    assert not lake.has_run
    assert (
        lake.write(
            build_visits_table(2), overwrite_schema=True, delta_write_options={"schema_mode": "overwrite"}
        )
        == ""
    )
    assert lake.stored.read_sorted_column("born") == [1982]


@parametrize_formats("iceberg")
def test_upsert_requires_permitted_merge_key_and_leaves_no_small_group(project):
    def upsert(lake, table, key):
        return lake.write(table, "upsert", upsert_options={"join_cols": [key]})

    lake = project("own/several")
    lake.stored.write(build_visits_table())
    assert lake.write(build_visits_table(1, 2, 3)) == ""
    assert "masks the merge key 'email'" in upsert(lake, build_visits_table(1, 2), "email")
    assert not lake.has_run
    assert "with min_group_rows" in upsert(lake, build_visits_table(2, 3, ward="B"), "id")
    assert upsert(lake, build_visits_table(3, 4, ward="B"), "id") == ""
    assert lake.stored.read_sorted_column("ward") == ["A", "A", "B", "B"]

    lake = project("withheld")
    lake.stored.write(build_visits_table(1))
    assert "withholds the merge key 'email'" in upsert(lake, build_visits_table(1), "email")
    assert "would keep existing rows" in lake.write(build_visits_table(2), late={"write_mode": "append"})
    assert lake.stored.read_sorted_column("id") == [1]
    assert (lake.write(build_visits_table(1, 2)), upsert(lake, build_visits_table(2, 3, ward="B"), "id")) == (
        "",
        "",
    )
    assert lake.stored.read_sorted_column("ward") == ["A", "B", "B"]


def test_warns_when_group_size_counts_rows_instead_of_people(node, tmp_path, caplog):
    with open_step(
        node,
        outputs=[comity.Asset(name := make_unique_asset_name("own/several"), store=tmp_path, subject="id")],
    ) as block:
        block.write(name, build_visits_table(1, 1))
    assert "could consist of a single person. Add `distinct=id` to the rule." in caplog.text


@parametrize_formats("iceberg")
def test_append_counts_distinct_people_and_upsert_is_refused_if_they_are_masked(project):
    lake = project("own/persons")
    assert (
        lake.write(pa.concat_tables([build_visits_table(1, 1, 1), build_visits_table(2, 3, ward="B")])) == ""
    )
    assert (
        lake.write(pa.concat_tables([build_visits_table(4, 4), build_visits_table(5, 6, ward="C")]), "append")
        == ""
    )
    assert lake.stored.read_sorted_column("ward") == ["B", "B", "C", "C"]
    failure = lake.write(build_visits_table(2, 3), "upsert", upsert_options={"join_cols": ["id"]})
    assert ("the permit masks column 'email'" in failure, lake.has_run) == (True, False)


@parametrize_formats("delta", "iceberg", "polars")
def test_partitions_are_recorded_and_read_independently(project):
    lake = project("withheld")
    is_daily = lake.stored.format != "delta"
    if is_daily:
        keys = ["1981-03-12", "1982-03-12"]
        lake.partition_by("born", dg.DailyPartitionsDefinition(start_date=keys[0], end_date="1982-03-14"))
    else:
        keys = ["A", "B ü/%20"]
        lake.partition_by("ward", dg.StaticPartitionsDefinition(keys))
    assert lake.write(build_visits_table(1), partition=keys[0]) == ""
    assert lake.write(build_visits_table(2, ward=keys[1]), partition=keys[1]) == ""
    assert lake.write(build_visits_table(2, ward=keys[1]), "append", partition=keys[1]) == ""
    assert (lake.read(keys[0]), lake.read(keys[1])) == ([1], [2, 2])
    assert lake.stored.read_sorted_column("born") == [date(1981, 3, 12), date(1982, 3, 12), date(1982, 3, 12)]


@parametrize_formats("polars")
def test_reading_old_snapshot_with_withheld_values_is_refused(project):
    lake = project("withheld")
    lake.stored.write(build_visits_table(1))
    assert lake.write(build_visits_table(2)) == ""
    assert "does not match the version that" in lake.read(version=0)


@parametrize_formats("polars")
def test_table_modified_between_verification_and_load_is_refused(project):
    class RacingIOManager(PolarsDeltaIOManager):
        def load_input(self, context):
            lake.stored.write(build_visits_table(9))
            return super().load_input(context)

    lake = project("own/plain")
    assert lake.write(build_visits_table(1)) == ""
    lake.manager = RacingIOManager(base_dir=lake.manager.base_dir)
    assert "detected a change" in lake.read()


def adopt(lake, monkeypatch):
    definitions = dg.Definitions([lake.asset()], resources={"io_manager": lake.manager})
    definitions = govern(definitions, home=lake.node.home, code_root=CODE, purpose="study")
    monkeypatch.setattr(stored_project, "import_definitions", lambda *_: (definitions, CODE))
    return adoption.adopt({"home": str(lake.node.home), "select": lake.stored.asset}, lambda _: None)


@parametrize_formats("delta", "iceberg")
def test_obligations_are_applied_and_adopt_restores_reads_after_compaction(project, monkeypatch):
    lake = project("own/several")
    stored = lake.stored
    stored.write(build_visits_table(1))
    assert (
        lake.write(
            pa.concat_tables([build_visits_table(1, 2, 7, flagged=7), build_visits_table(5, ward="B")])
        )
        == ""
    )
    assert lake.write(build_visits_table(6), "append") == ""
    assert lake.write(build_visits_table(13, 14), "append") == ""
    assert (stored.read_sorted_column("id"), stored.read_sorted_column("days")) == (
        [1, 13, 14, 2],
        [10, 10, 20, 20],
    )
    assert (
        stored.read_sorted_column("born"),
        {email[:2] for email in stored.read_sorted_column("email")},
    ) == (
        [None] * 4,
        {"p_"},
    )

    stored.compact()
    assert "run `comity adopt`" in lake.read()
    assert [entry["content"] for entry in adopt(lake, monkeypatch)["adopted"]] == ["bound"]
    assert lake.read() == [1, 2, 13, 14]
    lake.stored.write(build_visits_table(5))
    assert "have not been replaced" in adopt(lake, monkeypatch)["left_out"][0]["why"]


@parametrize_formats("iceberg")
def test_append_and_adopt_refuse_files_containing_dropped_column(project, monkeypatch):
    lake = project("withheld")
    lake.stored.write(build_visits_table(1))
    lake.stored.alter_column("email")
    assert "rewrite the files" in lake.write(build_visits_table(2), "append")
    assert "rewrite the files" in adopt(lake, monkeypatch)["left_out"][0]["why"]


@parametrize_formats("iceberg")
def test_rows_outside_run_partition_are_refused(project):
    lake = project("withheld")
    lake.partition_by("ward", dg.StaticPartitionsDefinition(["A", "B"]))
    assert "outside this run's partitions" in lake.write(build_visits_table(1), "append", partition="B")
    assert not lake.stored.list_data_files()


@parametrize_formats("polars")
def test_write_skipped_by_ignore_mode_is_refused(project):
    lake = project("own/plain")
    assert not lake.write(build_visits_table(1))
    assert "The table has no new files" in lake.write(build_visits_table(2), "ignore")


@pytest.mark.parametrize(
    ("project", "kind"),
    [("polars-lazy", pl.LazyFrame), ("delta-arrow", pa.RecordBatchReader)],
    indirect=["project"],
)
def test_lazy_write_without_new_files_is_recorded_only_if_empty(project, kind):
    lake = project("own/plain")
    lake.kind = kind
    assert not lake.write(build_visits_table(1))
    text = lake.write(build_visits_table(2, 3), "ignore")
    assert "The step wrote 2 rows" in text
    assert "The table has no new files" in text
    assert not lake.write(build_visits_table(), "append")
    assert not lake.write(build_visits_table(4), "append")
    assert lake.stored.read_sorted_column("id") == [1, 4]


@parametrize_formats("delta")
@pytest.mark.parametrize(
    ("mode", "lost_at", "retries"), [("append", "lake", 0), ("append", "file", 0), ("overwrite", "file", 1)]
)
def test_step_is_not_retried_after_it_has_appended(project, monkeypatch, mode, lost_at, retries):
    lake = project("own/plain")
    original_record = NodeClient.record_materialization
    names = {"lake": lake.stored.asset, "file": make_unique_asset_name("own/plain")}
    outs = {
        "lake": dg.AssetOut(key=names["lake"].split("/"), metadata={"mode": mode}),
        "file": dg.AssetOut(key=names["file"].split("/"), io_manager_key="files"),
    }

    def both():
        return CONVERTERS[lake.kind](build_visits_table(1)), build_visits_table(1).to_pandas()

    both.__annotations__["return"] = tuple[lake.kind, pd.DataFrame]
    assets = [dg.multi_asset(outs=outs, retry_policy=dg.RetryPolicy(max_retries=1))(both)]

    def record_with_lost_response(client, request):
        if request.asset.endswith(names[lost_at]):
            raise NodeUnreachableError("the connection was lost")
        return original_record(client, request)

    monkeypatch.setattr(NodeClient, "record_materialization", record_with_lost_response)
    files = GovernedFilesIOManager(base=str(lake.stored.folder / "files"))
    resources = {"io_manager": lake.manager, "files": files}
    result = materialize_governed(lake.node, assets, resources=resources, wait_max_s=0.0)
    assert sum(event.is_step_restarted for event in result.all_events) == retries
    assert retries or APPENDED_ROWS_NOTE in get_step_failure(result, "both")[0]
    assert lake.stored.read_sorted_column("id") == [1]


@parametrize_formats("delta")
def test_partition_range_run_allows_empty_partition(project):
    tags = {
        "dagster/asset_partition_range_start": "1982-03-11",
        "dagster/asset_partition_range_end": "1982-03-12",
    }
    lake = project("withheld")
    lake.partition_by("born", dg.DailyPartitionsDefinition(start_date="1982-03-11", end_date="1982-03-14"))
    assets = [lake.asset(build_visits_table(2), "append")]
    resources = {"io_manager": lake.manager}
    govern(dg.Definitions(assets, resources=resources), home=lake.node.home, code_root=CODE, purpose="study")
    assert dg.materialize(assets, resources=resources, tags=tags).success


@parametrize_formats("delta", "polars")
def test_record_with_legacy_digest_still_verifies(project, monkeypatch):
    lake = project("own/plain")
    with monkeypatch.context() as earlier:
        earlier.setattr(lake_managers, "_REBUILD_METADATA", {})
        assert lake.write(build_visits_table(1)) == ""
    assert lake.read() == [1]
    assert adopt(lake, monkeypatch)["known"] == 1


@parametrize_formats("delta", "iceberg")
def test_adopt_trusts_unverifiable_filter_list_after_compaction_but_not_overwrite(project, monkeypatch):
    lake = project("own/hidden")
    assert (lake.write(build_visits_table(1, 2)), lake.write(build_visits_table(3), "append")) == ("", "")
    lake.stored.compact()
    assert adopt(lake, monkeypatch)["adopted"]
    assert lake.write(build_visits_table(4), "append") == ""
    table = lake.stored.read_table()
    lake.stored.write(table.set_column(0, "id", pa.array([1, 2, 3])), "overwrite")
    assert "cannot check whether the existing rows satisfy" in adopt(lake, monkeypatch)["left_out"][0]["why"]

"""Tests shared assets in Dagster, where the writer may use any IO manager and the reader needs none."""

from __future__ import annotations

import dagster as dg
import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from dagster_duckdb_pandas import DuckDBPandasIOManager

from comity.dagster_bridge import (
    GovernedDuckDBIOManager,
    GovernedFilesIOManager,
    govern,
    partner_assets,
    partner_sensor,
)
from dagster_runs import get_materialization_metadata, get_step_failure, materialize
from sealed_study import MARKER, RELEASED, build_marked_table
from shared_study import create_shared_study
from study_coalitions import NORTH, build_policy_toml

pytestmark = pytest.mark.slow_file

CLOSED = 'closed = ["outgoing"]\n' + build_policy_toml(
    {"*/released": 'outgoing\nkeep = ["days"]', "*/**": "open"}
)
DAYS = dg.StaticPartitionsDefinition(["1", "0", "8"])


def run(member, *assets, **options):
    return materialize(member, *assets, wait_max_s=5.0, **options)


def read(study, kind=pd.DataFrame, partners=None, metadata=None, resources=None):
    """The clinic's table as an asset of the institute gets it; the failure if it gets none."""
    received_tables = []

    def pooled(clinic):
        received_tables.append(clinic)
        return build_marked_table()

    pooled.__annotations__ = {"clinic": kind}
    asset = dg.asset(ins={"clinic": dg.AssetIn([NORTH, "released"], metadata=metadata)})(pooled)
    partners = partner_assets(study.institute.home) if partners is None else partners
    definitions = dg.Definitions(assets=[*partners, asset], resources=resources)
    governed = govern(definitions, home=study.institute.home, wait_max_s=5.0, code_root=study.institute.home)
    result = governed.resolve_implicit_global_asset_job_def().execute_in_process(raise_on_error=False)
    return received_tables[0] if result.success else get_step_failure(result, "pooled")


@pytest.mark.quick
def test_table_from_any_io_manager_is_read_without_io_manager(study_harness, tmp_path):
    study = create_shared_study(study_harness, CLOSED)
    managers = [
        dg.FilesystemIOManager(base_dir=str(tmp_path / "pickles")),
        DuckDBPandasIOManager(database=str(tmp_path / "own.duckdb")),
        GovernedFilesIOManager(base=str(tmp_path / "files")),
        GovernedDuckDBIOManager(database=str(tmp_path / "governed.duckdb")),
    ]
    for number, manager in enumerate(managers):
        released = dg.asset(name="released")(lambda: build_marked_table(number))  # noqa: B023
        assert run(study.north, released, resources={"io_manager": manager}).success
        assert read(study).to_dict("list") == {"days": [number, 0, 8]}
    assert read(study, pa.Table).column_names == ["days"]
    (spec,) = partner_assets(study.institute.home)
    assert [column.name for column in spec.metadata["dagster/column_schema"].columns] == ["days"]


@pytest.mark.parametrize(
    "value",
    [
        lambda: build_marked_table().set_index("name"),
        lambda: pl.from_pandas(build_marked_table()),
        lambda: pl.from_pandas(build_marked_table()).lazy(),
        lambda: pa.Table.from_pandas(build_marked_table()),
    ],
    ids=["index", "polars", "lazy", "arrow"],
)
def test_each_table_type_transfers_intact(study_harness, value, tmp_path):
    study = create_shared_study(study_harness)
    is_polars = isinstance(value(), (pl.DataFrame, pl.LazyFrame))
    kind = (
        pytest.importorskip("dagster_polars").PolarsParquetIOManager if is_polars else dg.FilesystemIOManager
    )
    manager = kind(base_dir=str(tmp_path))
    released = dg.asset(name="released", dagster_type=dg.PythonObjectDagsterType(type(value())))(value)
    result = run(study.north, released, resources={"io_manager": manager})
    assert "comity/not_copied" not in get_materialization_metadata(result)["released"]
    assert read(study).to_dict("list") == build_marked_table().to_dict("list")


def test_withheld_columns_left_empty_in_database_are_not_shared(study_harness, tmp_path):
    study = create_shared_study(study_harness)
    resources = {"io_manager": DuckDBPandasIOManager(database=str(tmp_path / "own.duckdb"))}
    assert run(
        study.north, dg.asset(name="released")(lambda: build_marked_table(1)), resources=resources
    ).success
    study_harness.change_policy("study", [study.north, study.institute], CLOSED)
    assert run(
        study.north, dg.asset(name="released")(lambda: build_marked_table(2)), resources=resources
    ).success
    with duckdb.connect(tmp_path / "own.duckdb") as connection:
        assert MARKER not in str(connection.sql("FROM public.released").fetchall())
    assert read(study).to_dict("list") == {"days": [2, 0, 8]}


def test_non_table_value_materializes_but_is_reported_as_not_shared(study_harness):
    study = create_shared_study(study_harness)
    result = run(study.north, dg.asset(name="released")(lambda: {"model": 1}))
    (cause,) = get_materialization_metadata(result)["released"]["comity/not_copied"]
    assert cause["code"] == "shared_file_missing"
    assert read(study)[1]["comity/causes"][0]["code"] == "shared_file_missing"


def test_multi_partition_table_is_split_and_sensor_sees_each_partition(study_harness, tmp_path):
    study = create_shared_study(study_harness)
    rows = build_marked_table().astype({"days": str})

    @dg.asset(
        partitions_def=DAYS,
        metadata={"partition_expr": "days"},
    )
    def released() -> pd.DataFrame:
        return rows

    tags = {"dagster/asset_partition_range_start": "1", "dagster/asset_partition_range_end": "8"}
    resources = {"io_manager": DuckDBPandasIOManager(database=str(tmp_path / "own.duckdb"))}
    assert run(study.north, released, resources=resources, tags=tags).success
    assert read(study).sort_values("days").name.tolist() == ["Bo", MARKER, "Cy"]
    assert read(study, dict[str, pd.DataFrame], metadata={"columns": ["name"]})["8"].to_dict("list") == {
        "name": ["Cy"]
    }

    job = dg.define_asset_job("all")
    sensor = partner_sensor("new", watch=[RELEASED], job=job, home=study.institute.home)
    assert [request.partition_key for request in sensor(dg.build_sensor_context()).run_requests] == [
        "0",
        "1",
        "8",
    ]


def test_reader_prefers_exchange_and_falls_back_to_share(study_harness, tmp_path):
    study = create_shared_study(study_harness)
    exchange = str(tmp_path / "exchange")
    reader_resources = {
        "io_manager": GovernedFilesIOManager(base=str(tmp_path / "institute"), exchange=exchange)
    }
    for number, publish in enumerate(([], ["released"])):
        manager = GovernedFilesIOManager(base=str(tmp_path / "north"), exchange=exchange, publish=publish)
        released = dg.asset(name="released")(lambda: build_marked_table(number))  # noqa: B023
        assert run(study.north, released, resources={"io_manager": manager}).success
        partners = partner_assets(study.institute.home, exchange=exchange)
        assert read(study, partners=partners, resources=reader_resources).equals(build_marked_table(number))
    assert len(study.north.list_records("study", "share_release")) == 1


def test_definitions_load_after_share_stops_and_while_nodes_are_down(study_harness, tmp_path):
    study = create_shared_study(study_harness)
    study.release()
    own_resources = {"io_manager": DuckDBPandasIOManager(database=str(tmp_path / "own.duckdb"))}
    assert read(study, resources=own_resources).equals(build_marked_table())
    manual_specs = [dg.AssetSpec([NORTH, "released"], metadata={"comity/asset": RELEASED})]
    assert read(study, partners=manual_specs).equals(build_marked_table())
    study.north.comity("share", "released", "--stop")
    assert "does not share" in read(study, resources=own_resources)[0]
    for member in (study.north, study.institute):
        member.stop()
        assert [spec.metadata["comity/shared"] for spec in partner_assets(study.institute.home)] == [True]


@pytest.mark.parametrize(("is_closed", "metadata"), [(True, {}), (False, {"comity/subject": "days"})])
def test_partner_receives_returned_column_names_if_database_uses_uppercase(
    study_harness, tmp_path, is_closed, metadata
):
    study = create_shared_study(study_harness, CLOSED) if is_closed else create_shared_study(study_harness)
    with duckdb.connect(tmp_path / "own.duckdb") as connection:
        connection.execute("CREATE SCHEMA public; CREATE TABLE public.released (NAME TEXT, DAYS BIGINT)")
    released = dg.asset(name="released", metadata=metadata)(lambda: build_marked_table(2)[["days", "name"]])
    resources = {"io_manager": DuckDBPandasIOManager(database=str(tmp_path / "own.duckdb"))}
    assert run(study.north, released, resources=resources).success
    assert list(read(study).columns) == (["days"] if is_closed else ["days", "name"])

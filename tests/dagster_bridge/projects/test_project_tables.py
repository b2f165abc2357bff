"""Tests how the columns and stores of a project's tables are inferred from its definitions, without guessing."""

from __future__ import annotations

from typing import Any

import dagster as dg
import pandas as pd
from dagster_dbt.asset_utils import DAGSTER_DBT_MANIFEST_METADATA_KEY, DAGSTER_DBT_UNIQUE_ID_METADATA_KEY
from dagster_dbt.dagster_dbt_translator import DbtManifestWrapper

from comity.dagster_bridge import GovernedFilesIOManager
from comity.dagster_bridge.projects.table_discovery import ProjectAsset, discover_tables

SCHEMA = dg.TableSchema([dg.TableColumn("email"), dg.TableColumn("time")])


def discover_by_name(
    *assets: Any, instance: dg.DagsterInstance | None = None, **resources: Any
) -> dict[str, ProjectAsset]:
    tables = discover_tables(dg.Definitions(assets, resources=resources), instance)
    return {table.asset: table for table in tables}


@dg.asset
def written_out() -> pd.DataFrame:
    table = pd.DataFrame({"email": ["a"], "time": [1]})
    return table  # noqa: RET504  as people write it


@dg.asset
def selected(written_out: pd.DataFrame) -> pd.DataFrame:
    return written_out[["time"]].dropna().head()


@dg.asset
def changed() -> pd.DataFrame:
    table = pd.DataFrame({"time": [1]})
    table["phone"] = 2
    return table


@dg.asset
def several(written_out: pd.DataFrame) -> pd.DataFrame:
    if len(written_out):
        return written_out[["time"]]
    return written_out


def test_columns_are_inferred_from_literals_in_function_source() -> None:
    tables = discover_by_name(written_out, selected, changed, several)
    assert {name: list(table.columns) for name, table in tables.items()} == {
        "written_out": ["email", "time"],
        "selected": ["time"],
        "changed": [],
        "several": [],
    }
    assert tables["changed"].mentioned == ["phone", "time"]


def test_columns_are_read_from_declared_schema() -> None:
    kind = dg.DagsterType(lambda _, __: True, "Table", metadata={"schema": SCHEMA})

    @dg.asset(metadata={"dagster/column_schema": SCHEMA}, partitions_def=dg.StaticPartitionsDefinition(["a"]))
    def declared() -> None: ...

    @dg.asset(dagster_type=kind, key=["mart", "typed"], group_name="exports")
    def typed() -> Any: ...

    tables = discover_by_name(declared, typed)
    assert list(tables["declared"].columns) == list(tables["mart/typed"].columns) == ["email", "time"]
    assert tables["mart/typed"].group == "exports"


def test_dbt_columns_are_complete_only_with_enforced_contract() -> None:
    """Other models describe the columns that somebody wanted to explain. The rest would be withheld."""

    def build_model_asset(name: str, **config: Any) -> Any:
        manifest = DbtManifestWrapper({"nodes": {name: {"config": config}}})
        known = {DAGSTER_DBT_MANIFEST_METADATA_KEY: manifest, DAGSTER_DBT_UNIQUE_ID_METADATA_KEY: name}
        return dg.asset(name=name, metadata={"dagster/column_schema": SCHEMA, **known})(lambda: None)

    tables = discover_by_name(
        build_model_asset("whole", contract={"enforced": True}),
        build_model_asset("part", contract=None),
        build_model_asset("plain"),
    )
    assert [list(tables[name].columns) for name in ("whole", "part", "plain")] == [["email", "time"], [], []]
    assert tables["part"].mentioned == ["email", "time"]


def test_columns_are_read_from_latest_materialization() -> None:
    @dg.asset
    def loaded() -> dg.MaterializeResult[Any]:
        return dg.MaterializeResult(metadata={"dataframe_columns": SCHEMA})

    with dg.DagsterInstance.ephemeral() as instance:
        assert discover_by_name(loaded, instance=instance)["loaded"].columns == []
        assert dg.materialize([loaded], instance=instance).success
        assert discover_by_name(loaded, instance=instance)["loaded"].columns == ["email", "time"]


def test_reports_stores_and_external_effects() -> None:
    class Bucket(dg.ConfigurableIOManager):
        bucket: str
        password: str = "hidden"

        def handle_output(self, context: dg.OutputContext, obj: object) -> None: ...
        def load_input(self, context: dg.InputContext) -> None: ...

    @dg.asset(io_manager_key="drop")
    def feed() -> None: ...

    @dg.asset(metadata={"comity/external_effect": True})
    def letters() -> None: ...

    @dg.op
    def one() -> int:
        return 1

    @dg.graph_asset
    def graph() -> Any:
        return one()

    files = GovernedFilesIOManager(base="data", exchange="exchange", publish=["graph"])
    tables = discover_by_name(
        feed, letters, graph, dg.AssetSpec("read"), io_manager=files, drop=Bucket(bucket="partner")
    )
    assert list(tables) == ["feed", "graph", "letters"]
    assert tables["feed"].store == ["drop", "Bucket", "partner"]
    assert [name for name, table in tables.items() if table.published] == ["graph"]
    assert [name for name, table in tables.items() if table.external_effect] == ["letters"]


def test_detects_assets_that_return_no_table() -> None:
    @dg.asset
    def typed() -> None: ...

    @dg.asset
    def silent(written_out):
        written_out.to_csv("sent.csv")

    @dg.asset
    def reported():
        return dg.MaterializeResult(metadata={"rows": 1})

    @dg.asset
    def untyped(written_out):
        return written_out

    tables = discover_by_name(written_out, typed, silent, reported, untyped)
    assert [name for name, table in tables.items() if table.tableless] == ["reported", "silent", "typed"]

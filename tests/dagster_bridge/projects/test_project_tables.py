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


def by_name(
    *assets: Any, instance: dg.DagsterInstance | None = None, **resources: Any
) -> dict[str, ProjectAsset]:
    found = discover_tables(dg.Definitions(assets, resources=resources), instance)
    return {each.asset: each for each in found}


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
    found = by_name(written_out, selected, changed, several)
    assert {name: list(each.columns) for name, each in found.items()} == {
        "written_out": ["email", "time"],
        "selected": ["time"],
        "changed": [],
        "several": [],
    }
    assert found["changed"].mentioned == ["phone", "time"]


def test_columns_are_read_from_declared_schema() -> None:
    kind = dg.DagsterType(lambda _, __: True, "Table", metadata={"schema": SCHEMA})

    @dg.asset(metadata={"dagster/column_schema": SCHEMA}, partitions_def=dg.StaticPartitionsDefinition(["a"]))
    def declared() -> None: ...

    @dg.asset(dagster_type=kind, key=["mart", "typed"], group_name="exports")
    def typed() -> Any: ...

    found = by_name(declared, typed)
    assert list(found["declared"].columns) == list(found["mart/typed"].columns) == ["email", "time"]
    assert found["mart/typed"].group == "exports"


def test_dbt_columns_are_complete_only_with_enforced_contract() -> None:
    """Other models describe the columns that somebody wanted to explain. The rest would be withheld."""

    def model(name: str, **config: Any) -> Any:
        manifest = DbtManifestWrapper({"nodes": {name: {"config": config}}})
        known = {DAGSTER_DBT_MANIFEST_METADATA_KEY: manifest, DAGSTER_DBT_UNIQUE_ID_METADATA_KEY: name}
        return dg.asset(name=name, metadata={"dagster/column_schema": SCHEMA, **known})(lambda: None)

    found = by_name(model("whole", contract={"enforced": True}), model("part", contract=None), model("plain"))
    assert [list(found[name].columns) for name in ("whole", "part", "plain")] == [["email", "time"], [], []]
    assert found["part"].mentioned == ["email", "time"]


def test_columns_are_read_from_latest_materialization() -> None:
    @dg.asset
    def loaded() -> dg.MaterializeResult[Any]:
        return dg.MaterializeResult(metadata={"dataframe_columns": SCHEMA})

    with dg.DagsterInstance.ephemeral() as instance:
        assert by_name(loaded, instance=instance)["loaded"].columns == []
        assert dg.materialize([loaded], instance=instance).success
        assert by_name(loaded, instance=instance)["loaded"].columns == ["email", "time"]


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
    found = by_name(
        feed, letters, graph, dg.AssetSpec("read"), io_manager=files, drop=Bucket(bucket="partner")
    )
    assert list(found) == ["feed", "graph", "letters"]
    assert found["feed"].store == ["drop", "Bucket", "partner"]
    assert [name for name, each in found.items() if each.published] == ["graph"]
    assert [name for name, each in found.items() if each.external_effect] == ["letters"]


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

    found = by_name(written_out, typed, silent, reported, untyped)
    assert [name for name, each in found.items() if each.tableless] == ["reported", "silent", "typed"]

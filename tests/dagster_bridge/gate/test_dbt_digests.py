"""Tests that a dbt model of any size gets a digest, and that a Python asset can read it through its IO manager."""

from pathlib import Path

import dagster as dg
import duckdb
import pandas as pd
import pytest
from dagster_duckdb_pandas import DuckDBPandasIOManager

import comity
from dagster_runs import get_materialization_metadata, get_step_failure
from dbt_locations import build_dbt_definitions, use_forked_dbt, write_project
from warehouse_clinic import materialize_governed, run_warehouse_clinic

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.slow,
    pytest.mark.xdist_group("dbt"),
]

FILES = {
    "models/many.sql": "{{ config(schema='own', materialized='table') }} select n % 2 as n from range(1000001) t(n)",
    "models/allowed.sql": "{{ config(schema='large') }} select 1 as n",
    "models/denied.sql": "{{ config(schema='own') }} select 1 as n",
    "macros/schemas.sql": "{% macro generate_schema_name(name, node) %}{{ name }}{% endmacro %}",
}


@dg.asset(
    key=["own", "total"],
    ins={"many": dg.AssetIn(["own", "many"]), "allowed": dg.AssetIn(["large", "allowed"])},
)
def total(many: pd.DataFrame, allowed: pd.DataFrame) -> pd.DataFrame:
    return pd.DataFrame({"n": [len(many) + len(allowed)]})


def test_large_dbt_model_is_verified_in_database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_forked_dbt(monkeypatch)
    defs = build_dbt_definitions(write_project(tmp_path, FILES))
    database = str(tmp_path / "study.duckdb")
    unhashed_tables = {
        name: comity.Table(name.replace("/", "."), lambda: duckdb.connect(database), digest=False)
        for name in ("large/allowed", "own/denied")
    }
    assets = [*defs.assets, total]
    options = {
        "resources": {**defs.resources, "io_manager": DuckDBPandasIOManager(database=database)},
        "data": unhashed_tables,
    }
    with run_warehouse_clinic() as node:
        result = materialize_governed(
            node, assets, select=["own/many", "large/allowed", "own/denied"], **options
        )
        assert "Set `unbound = true`" in get_step_failure(result, "study")[0]
        materializations = get_materialization_metadata(result)
        assert materializations.keys() == {"own/many", "large/allowed"}
        assert materializations["large/allowed"]["comity/content"] == "not bound"

        read = get_materialization_metadata(
            materialize_governed(node, assets, select=["own/total"], **options)
        )["own/total"]["comity/inputs"]
        assert materializations["own/many"]["comity/record"] in [
            input_entry["actuation"] for input_entry in read
        ]
        with duckdb.connect(database) as connection:
            assert connection.execute("from own.total").fetchall() == [(1_000_002,)]
            connection.execute("update own.many set n = 7 where rowid = 5")
        result = materialize_governed(node, assets, select=["own/total"], **options)
        assert get_step_failure(result, "own__total")[1]["comity/causes"][0]["code"] == "content_changed"

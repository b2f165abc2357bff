"""Tests a real dbt-spark run under permits."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import dbt_projects
from comity.node.client import CodedReason
from comity.steps.dbt.plan import DbtPlan, ModelResultsFile, write_plan
from permits import build_permitted_output

pytestmark = pytest.mark.slow

ROWS = "select * from shop.grown_from"
TABLE = "{{ config(materialized='table') }} "
ADDS = "{{ config(materialized='incremental') }} "
MODELS = {
    "visits": TABLE + ROWS,
    "grouped": ROWS,
    "masked": TABLE + ROWS,
    "grown": ADDS + ROWS + " where id > (select max(id) from {{ this }})",
    "older": ADDS + ROWS,
    "parted": "{{ config(materialized='incremental', incremental_strategy='insert_overwrite', partition_by='name') }}"
    + ROWS,
    "hooked": "{{ config(materialized='table', post_hook=\"insert into {{ this }} values (9, 'C')\") }}"
    + ROWS,
}
GROUPS = [CodedReason("min_group_rows", {"column": "ward", "rows": 2})]
OBLIGATIONS = {"grouped": GROUPS, "hooked": GROUPS, "masked": [CodedReason("pseudonym", {"column": "id"})]}
BEFORE = (
    "create schema shop",
    "create view shop.grown_from as from values (1, 'A', 'Ada'), (2, 'A', 'Bo'), (3, 'B', 'Cy') t(id, ward, name)",
    "create table shop.grown using parquet as select 2 id, 'A' ward, cast(null as string) name",
    "create table shop.older using parquet as select 2 id, 'A' ward, 'Bo' name",
)


def test_dbt_on_spark_withholds_columns_and_small_groups(tmp_path: Path) -> None:
    target = {"type": "spark", "method": "session", "schema": "shop", "host": "none"}
    dbt_projects.write_project(tmp_path, target, {f"models/{name}.sql": sql for name, sql in MODELS.items()})
    permits = {
        f"model.shop.{name}": build_permitted_output(name, ["id", "ward"], OBLIGATIONS.get(name, ()))
        for name in MODELS
    }
    with dbt_projects.serve_idle_step() as channel:
        write_plan(tmp_path / "plan", DbtPlan(permits, [], str(tmp_path / "results"), channel=channel))
        result = subprocess.run(
            [sys.executable, str(Path(dbt_projects.__file__).with_name("dbt_on_spark.py")), "plan", *BEFORE],
            cwd=tmp_path,
            env=os.environ | {"DBT_SEND_ANONYMOUS_USAGE_STATS": "false"},
            capture_output=True,
            text=True,
            check=False,
        )
    assert result.returncode == 0, result.stdout + result.stderr
    tables, digest = json.loads((tmp_path / "found.json").read_text())
    built = {
        name.rpartition(".")[2]: model_result
        for name, model_result in ModelResultsFile(tmp_path / "results").read_latest().items()
    }
    assert built.keys() == MODELS.keys(), result.stdout

    assert tables["visits"] == [{"id": 1, "ward": "A"}, {"id": 2, "ward": "A"}, {"id": 3, "ward": "B"}]
    assert (built["visits"].digest, built["visits"].columns_withheld) == (digest, ["name"])
    assert (tables["grouped"], built["grouped"].rows_withheld) == (tables["visits"][:2], 1)
    assert tables["grown"] == [{"id": 2, "ward": "A", "name": None}, {"id": 3, "ward": "B", "name": None}]
    assert (built["grown"].columns, built["grown"].keeps_rows, built["visits"].keeps_rows) == (
        ["id", "ward"],
        True,
        False,
    )

    assert (
        "pseudonymize, but Comity cannot enforce that with the dbt spark adapter"
        in built["masked"].problem.message
    )
    assert "column 'name', which dbt uses to match existing rows" in built["parted"].problem.message
    assert "values in column 'name'" in built["older"].problem.message
    assert tables["older"] == [{"id": 2, "ward": "A", "name": "Bo"}]
    assert "The table was dropped" in built["hooked"].problem.message
    assert tables.keys() == {"grown_from", "visits", "grouped", "grown", "older"}

"""Tests that a step can read a dbt view only while the view's record references the current source versions."""

import sys

import dagster as dg
import duckdb
import pandas as pd
import pytest
from dagster_duckdb_pandas import DuckDBPandasIOManager

import comity
from comity.dagster_bridge.adoption import adopt
from command_line import run_comity
from dagster_runs import get_materialization_metadata, get_step_failure
from dbt_locations import build_dbt_definitions, use_forked_dbt, write_project
from dbt_processes import DBT, run_dbt
from study_coalitions import build_policy_toml
from warehouse_clinic import materialize_governed, open_step, run_warehouse_clinic

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.slow,
    pytest.mark.xdist_group("dbt"),
]

TABLE = "{{ config(schema='own', materialized='table') }} "
VIEW = "{{ config(schema='own') }} "
FILES = {
    "models/base.sql": TABLE + "select random() as n",
    "models/near.sql": VIEW + "from {{ ref('base') }}",
    "models/far.sql": VIEW + "from {{ ref('near') }}",
    "models/mart.sql": TABLE + "from {{ ref('far') }}",
    "models/size.sql": VIEW + "select count(*) as n from {{ ref('base') }}",
    "macros/schemas.sql": "{% macro generate_schema_name(name, node) %}{{ name }}{% endmacro %}",
}


def adopt_models(node, manifest, select):
    file = node.home.parent / "adopted_views.py"
    file.write_text(
        "import pathlib, dbt_locations\n"
        f"defs = dbt_locations.build_dbt_definitions(pathlib.Path({str(manifest)!r}))\n"
    )
    with pytest.MonkeyPatch.context() as patch:
        # Importing the definitions changes both of these, so have them restored.
        patch.setattr(sys, "path", list(sys.path))
        patch.setitem(sys.modules, file.stem, None)
        return adopt({"home": str(node.home), "select": select, "file": str(file), "purpose": "study"}, print)


def test_reader_of_a_view_is_refused_unless_it_can_cite_the_changed_source(tmp_path, monkeypatch):
    def run(*models, **options):
        select = [f"own/{model}" for model in models]
        total = dg.asset(key=["own", "total"], ins={"size": dg.AssetIn(["own", "size"])})(copied)
        resources = {
            **defs.resources,
            "io_manager": DuckDBPandasIOManager(database=str(tmp_path / "study.duckdb")),
        }
        return materialize_governed(
            node, [*defs.assets, total], select=select, resources=resources, **options
        )

    def copied(size: pd.DataFrame) -> pd.DataFrame:
        return size

    use_forked_dbt(monkeypatch)
    defs = build_dbt_definitions(manifest := write_project(tmp_path, FILES))
    with run_warehouse_clinic() as node:
        assert run("base", "near", "far", "size").success
        assert run("mart").success
        for action in ("start", "end"):
            run_comity("audit-mode", action, "own/base", "--home", node.home)
        assert adopt_models(node, manifest, "*")["adopted"] == []
        assert "overwritten in audit mode" in get_step_failure(run("mart"), "study")[0]
        assert (
            "this step rematerializes its source own/base"
            in get_step_failure(run("base", "mart"), "study")[0]
        )
        base = get_materialization_metadata(run("base"))["own/base"]["comity/record"]
        # The hash shows that this view has the recorded rows.
        assert run("total").success
        assert run("mart").success
        assert base in {
            version["actuation"] for version in node.reader().get_lineage("own/mart")["actuations"]
        }
        assert run("base").success
        defs = build_dbt_definitions(manifest)
        assert run("mart", unbound_reads="allow").success


def test_adopted_view_is_readable_only_while_its_sources_are_recorded(tmp_path, monkeypatch):
    def run(*models):
        select = [f"own/{model}" for model in models]
        return materialize_governed(node, defs.assets, select=select, resources=defs.resources)

    use_forked_dbt(monkeypatch)
    defs = build_dbt_definitions(manifest := write_project(tmp_path, FILES))
    with run_warehouse_clinic() as node:
        run_dbt([DBT, "run", "--quiet"], tmp_path).check_returncode()
        assert len(adopt_models(node, manifest, "own/near,own/far")["adopted"]) == 2
        assert "own/base has changed" in get_step_failure(run("mart"), "study")[0]

        assert len(adopt_models(node, manifest, "own/base")["adopted"]) == 1
        assert run("mart").success

        base = get_materialization_metadata(run("base"))["own/base"]["comity/record"]
        assert run("mart").success
        lineage = {version["actuation"] for version in node.reader().get_lineage("own/mart")["actuations"]}
        assert base in lineage


def test_script_is_refused_a_dbt_view_whose_source_changed(tmp_path, monkeypatch):
    def run(*models):
        select = [f"own/{model}" for model in models]
        data = {
            "own/far": comity.Table(
                "own.far", lambda: duckdb.connect(tmp_path / "study.duckdb"), digest=False
            )
        }
        defs = build_dbt_definitions(manifest)
        assert materialize_governed(
            node, defs.assets, select=select, resources=defs.resources, data=data
        ).success

    def read_view(**options):
        with duckdb.connect(tmp_path / "study.duckdb") as connection:
            view = comity.Asset("own/far", table=comity.Table("own.far", connection))
            with open_step(node, inputs=[view], outputs=["own/report"], store=tmp_path, **options) as step:
                step.write("own/report", step.read("own/far"))

    use_forked_dbt(monkeypatch)
    manifest = write_project(tmp_path, FILES)
    with run_warehouse_clinic(build_policy_toml({"*/own/**": "internal\nunbound = true"}), "") as node:
        run("base", "near", "far")
        read_view()
        run("base")
        with pytest.raises(comity.ReadRefused) as refused:
            read_view()
        assert refused.value.codes == ["content_changed"]
        read_view(unbound_reads="allow")

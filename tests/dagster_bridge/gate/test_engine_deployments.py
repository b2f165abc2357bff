"""Tests database tables with multiple coalitions, in audit mode, with a local node, and in step subprocesses."""

import json
import os
import signal
import subprocess
import sys

import dagster as dg
import pytest

import comity
from comity.dagster_bridge import govern
from dagster_runs import NO_COMPUTE_LOGS, get_materialization_metadata, get_step_failure
from in_process_nodes import create_short_temp_dir
from local_nodes import find_local_node_pids
from study_coalitions import BASE, INSTITUTE, NORTH, build_policy_toml, run_study_harness, wait_until_truthy
from warehouse_clinic import PATIENTS, POLICY, RULES, materialize_governed, run_warehouse_clinic
from warehouses import create_warehouse

pytestmark = pytest.mark.slow
PROJECT = """
import atexit, json, sys

import dagster as dg
import duckdb

import comity
from comity.dagster_bridge import govern


class Warehouse(dg.ConfigurableResource):
    file: str

    def get_connection(self):
        return duckdb.connect(self.file)


def report():
    with open("modules.json", "w") as file:
        json.dump(list(sys.modules), file)


@dg.asset(key=["listed", "export"])
def export() -> comity.Query:
    atexit.register(report)
    return comity.Query("select 1 as id, 'ada@mail.example' as email, 'A' as ward, 3 as days")


@dg.definitions
def defs():
    given = dg.Definitions([export], resources={"warehouse": Warehouse(file=dg.EnvVar("WAREHOUSE_FILE"))})
    return govern(given, purpose="study", data={"*": comity.Table("{name}", "warehouse")})
"""


@pytest.fixture
def warehouse():
    return create_warehouse("duckdb")


def build_assets(warehouse):
    metadata = {"comity/data": comity.Table(f"{warehouse.schema}.{{name}}", warehouse.connection)}

    @dg.asset(metadata=metadata)
    def patients() -> None:
        warehouse.run("drop table if exists {s}.patients", PATIENTS)

    @dg.asset(key=["out", "export"], deps=[patients], metadata=metadata)
    def export() -> comity.Query:
        return warehouse.query("from {s}.patients")

    return [patients, export]


def test_partner_verifies_table_and_invalidated_input_blocks_export(warehouse):
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        harness.create_coalition("home", [north], POLICY, RULES)
        harness.create_coalition(
            "study", [north, institute], build_policy_toml({"*/out/**": "released", "*/pooled": "pooled"})
        )
        assert materialize_governed(north, build_assets(warehouse)).success
        assert (
            north.get_latest_version("out/export", "study")["digest"]
            == north.get_latest_version("out/export", "home")["digest"]
        )

        def materialize_pooled():
            partner_metadata = {
                "comity/asset": f"{NORTH}/out/export",
                "comity/data": warehouse.table("export"),
            }
            copy = dg.AssetSpec([NORTH, "out", "export"], metadata=partner_metadata)

            @dg.asset(deps=[copy], metadata={"comity/data": warehouse.table("pooled")})
            def pooled() -> comity.Query:
                return warehouse.query("from {s}.export")

            return materialize_governed(institute, [copy, pooled], wait_max_s=2.0)

        metadata = wait_until_truthy(lambda: get_materialization_metadata(materialize_pooled()))["pooled"]
        assert [input_entry["asset"] for input_entry in metadata["comity/inputs"]] == [f"{NORTH}/out/export"]
        warehouse.run("update {s}.export set days = days + 1")
        assert (
            get_step_failure(materialize_pooled(), "pooled")[1]["comity/causes"][0]["code"]
            == "content_changed"
        )
        warehouse.run("update {s}.export set days = days - 1")
        north.comity(
            "verification", "publish", "patients", "--failed", "--check", "wrong", "--coalition", "home"
        )
        assert not materialize_governed(
            north, build_assets(warehouse), select=["out/export"], wait_max_s=0.0
        ).success
        assert len(warehouse.rows("export")) == 3


def test_audit_mode_withholds_nothing(warehouse):
    with run_warehouse_clinic() as node:
        node.comity("audit-mode", "start", "*/**")
        assert materialize_governed(node, build_assets(warehouse)).success
    assert "email" in warehouse.columns("export")


def test_local_node_with_policy_refuses_to_write_tables(warehouse, monkeypatch):
    warehouse.run(PATIENTS)
    with create_short_temp_dir() as directory:
        monkeypatch.delenv("COMITY_HOME", raising=False)
        for name, value in {
            "COMITY_LOCAL": "1",
            "HOME": directory,
            "XDG_STATE_HOME": directory / "state",
        }.items():
            monkeypatch.setenv(name, str(value))
        (rules := directory / "project" / "comity").mkdir(parents=True)
        monkeypatch.chdir(rules.parent)
        (rules / "policy.toml").write_text(build_policy_toml({"*/out/**": "released"}))
        (rules / "policy.cedar").write_text(BASE)
        keys = (["out", "export"], ["free"])
        assets = [dg.asset(key=key)(lambda: warehouse.query("from {s}.patients")) for key in keys]
        try:
            defs = govern(
                dg.Definitions(assets), code_root=rules.parent, data={"*": warehouse.table("export")}
            )
            result = defs.resolve_implicit_global_asset_job_def().execute_in_process(raise_on_error=False)
        finally:
            for pid in find_local_node_pids(directory):
                os.kill(pid, signal.SIGKILL)
    for name in ("out__export", "free"):
        assert get_step_failure(result, name)[1]["comity/causes"][0]["code"] == "preview_not_apart"
    assert warehouse.run("show tables from {s}") == [("patients",)]


@pytest.mark.usefixtures("warehouse")
def test_query_that_only_drops_columns_does_not_import_pandas(tmp_path):
    (tmp_path / "definitions.py").write_text(PROJECT)
    (tmp_path / "dagster.yaml").write_text(NO_COMPUTE_LOGS)
    with run_warehouse_clinic() as node:
        variables = {
            "DAGSTER_HOME": str(tmp_path),
            "COMITY_HOME": str(node.home),
            "WAREHOUSE_FILE": "w.duckdb",
        }
        arguments = [
            sys.executable,
            "-m",
            "dagster",
            "asset",
            "materialize",
            "-f",
            "definitions.py",
            "--select",
            "*",
        ]
        result = subprocess.run(
            arguments, cwd=tmp_path, env=os.environ | variables, capture_output=True, check=False
        )
        assert result.returncode == 0, result.stderr.decode()
        assert node.get_latest_version("listed/export")["columns"] == ["id", "ward", "days"]
    assert not {"pandas", "pyarrow"} & set(json.loads((tmp_path / "modules.json").read_text()))

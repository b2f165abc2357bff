"""Tests scanning for contact details and profiling columns through real dbt adapters."""

import json
import os
import subprocess
import sys

import pytest

import dbt_projects
from warehouses import create_warehouse

pytestmark = pytest.mark.slow

PROGRAM = """
import contextlib, json, os, sys
from dbt.adapters.factory import FACTORY
from dbt.cli.main import dbtRunner
from comity.steps.dbt.adapters import create_dbt_engine
from comity.steps.engines.column_shapes import profile_query_columns
from comity.steps.engines.contact_search import scan_rows_for_pii

ROWS = "(select '004' as code, 'call +49 171 5550000' as note, 12345678 as n union all select '4', 'no', 12345679)"
with contextlib.ExitStack() as stack:
    if sys.argv[1] == "spark":
        from warehouses.spark import run_spark_session
        stack.enter_context(run_spark_session(os.getcwd(), {"spark.master": "local[1]"}))
    assert dbtRunner().invoke(["parse", "--profiles-dir", "."]).success
    adapter = FACTORY.lookup_adapter(sys.argv[1])
    with adapter.connection_named("test"):
        engine, names = create_dbt_engine(adapter), ["code", "note", "n"]
        findings = [scan_rows_for_pii(engine, ROWS, some) for some in (names, ["code"])]
        shapes = [[shape.type, shape.distinct, shape.digits] for shape in profile_query_columns(engine, ROWS, names)]
with open("result.json", "w") as file:
    json.dump([findings, shapes], file)
"""


def build_target(adapter):
    if adapter == "postgres":
        with create_warehouse("postgresql").connection() as connection:
            info = connection.info
            login = {"user": info.user, "password": info.password or "", "dbname": info.dbname}
            return {"host": info.host, "port": info.port, **login}
    return {"method": "session", "host": "none"} if adapter == "spark" else {"path": "shop.duckdb"}


@pytest.mark.parametrize(
    "adapter", ["duckdb", pytest.param("postgres", marks=pytest.mark.xdist_group("postgresql")), "spark"]
)
def test_adapter_scans_for_contacts_and_profiles_columns(adapter, tmp_path):
    dbt_projects.write_project(tmp_path, {"type": adapter, "schema": "shop", **build_target(adapter)}, {})
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM, adapter],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": os.path.dirname(dbt_projects.__file__)},  # noqa: PTH120
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert json.loads((tmp_path / "result.json").read_text()) == [
        [{"note": {"telephone numbers": 1}}, {}],
        [["text", 2, 0], ["text", 2, 0], ["whole", 2, 8]],
    ]

"""Tests that the process that Dagster starts for each step imports few modules and does not remeasure packages."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest
import trio

from api_calls import run_solo_node
from comity.node.client import NodeClient
from dagster_runs import NO_COMPUTE_LOGS

pytestmark = pytest.mark.slow

MODULES_MAX = 190
"""Modules of Comity in a step's process. Each costs about a millisecond. Raise this only if steps need more."""
NOT_NEEDED = (
    "cedarpy",
    "cryptography",
    "duckdb",
    "httpx",
    "nacl",
    "pyarrow.parquet",
    "sqlglot",
    "tomlkit",
    "trio",
    "comity.attestation",
    "comity.node.client.governance_schemas",
    "comity.node.client.launch_schemas",
    "comity.libraries.sql_tracing",
    "comity.node.client.subject_client",
    "comity.protocol.serialization.envelope",
    "comity.protocol.bodies.execution",
    "comity.protocol.bodies.governance",
    "comity.steps.enforcement.copy_matching",
    "comity.steps.dbt",
    "comity.steps.engines.connections",
    "comity.steps.engines.restricting",
    "comity.steps.lakes",
    "comity.steps.lifecycle.second_intent",
    "comity.steps.project_stores.spark_frames",
    "comity.steps.storage.store",
    "comity.steps.tables.column_values",
    "comity.node.client.adoption_schemas",
    "comity.steps.storage.disk.asset_folder",
    "comity.steps.storage.exchange.partner_copies",
)
DEFINITIONS = """\
import atexit, gc, json, os, sys

import dagster as dg

from comity.dagster_bridge import govern
from comity.steps.evidence.measurement import get_loaded_module_files

opened = []
sys.addaudithook(lambda event, given: opened.append(str(given[0])) if event == "open" else None)
frozen = gc.get_freeze_count()


def report(name):
    with open(f"{name}.json", "w") as file:
        records = [path for path in opened if path.endswith("RECORD")]
        touched_ns = max(os.stat(path).st_ctime_ns for path in get_loaded_module_files() if os.path.exists(path))
        json.dump(dict(modules=list(sys.modules), records=records, touched_ns=touched_ns, frozen=frozen), file)


@dg.asset(key=["plain", "table"])
def table():
    atexit.register(report, "table")
    return __import__("pandas").DataFrame({"time": [1]})

@dg.asset(key=["plain", "rows"])
def rows():
    atexit.register(report, "rows")
    return [{"time": 1}]


defs = govern(dg.Definitions([table, rows]), purpose="survival_study")
"""


async def test_step_process_imports_few_modules(temp_dir: Path) -> None:
    project = temp_dir / "project"
    project.mkdir()
    (project / "definitions.py").write_text(DEFINITIONS)
    (project / "dagster.yaml").write_text(NO_COMPUTE_LOGS)
    async with run_solo_node(temp_dir) as node:
        result = await trio.run_process(
            [
                sys.executable,
                "-m",
                "dagster",
                "asset",
                "materialize",
                "-f",
                "definitions.py",
                "--select",
                "*",
            ],
            cwd=project,
            env={**os.environ, "DAGSTER_HOME": str(project), "COMITY_HOME": str(node.home.path)},
            capture_stderr=True,
            check=False,
        )
        intents = await trio.to_thread.run_sync(
            NodeClient.from_directory(node.home.path, "reader").list_intents
        )
    assert result.returncode == 0, result.stderr.decode()
    assert len(intents) == 2, "the steps were governed"
    written_ns = (project / "definitions.py").stat().st_ctime_ns
    for asset, unused in (("table", ()), ("rows", ("numpy", "pandas", "pyarrow"))):
        report = json.loads((project / f"{asset}.json").read_text())
        assert [name for name in (*NOT_NEEDED, *unused) if name in report["modules"]] == [], asset
        assert report["frozen"] > 0, asset
        assert sum(name.startswith("comity.") for name in report["modules"]) <= MODULES_MAX, asset
        # An installer of another test may link to the files of this environment. The step then measures again.
        assert report["records"] == [] or report["touched_ns"] > written_ns, asset

"""Tests that dataset locations and step failures reach an OpenLineage endpoint through a real node."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest
import trio
from openlineage.client.naming import dataset as official_naming

from api_calls import publish_automation_credential
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from comity.node.client.step_schemas import DatasetLocation
from comity.steps.dbt.plan import ModelResult
from comity.steps.storage.dataset_names import build_file_dataset_name
from dagster_runs import materialize_in_thread
from exec_runs import ExecWorkspace
from http_receiver import Receiver, run_receiver
from in_process_nodes import InProcessNode, create_coalition, run_connected_nodes
from lineage_events import configure_openlineage, list_dataset_names, receive_events, summarize_events
from memory_coalition import NORTH

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

INTENT = """
step = "report"
code = ["work.py"]
[outputs.report]
asset = "plain/report"
file = "own/report.csv"
format = "csv"
"""


@asynccontextmanager
async def run_node_with_receiver(directory: Path) -> AsyncGenerator[tuple[InProcessNode, Receiver]]:
    node_dirs = create_coalition(directory, (NORTH,))
    with run_receiver() as endpoint:
        configure_openlineage(node_dirs[NORTH], endpoint.url)
        async with run_connected_nodes(node_dirs) as nodes:
            await publish_automation_credential(nodes[NORTH])
            yield nodes[NORTH], endpoint


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comity.node.notify.lineage_sender.POLL_INTERVAL_S", 0.05)


@pytest.mark.slow
async def test_dagster_steps_report_dataset_locations_and_failures(temp_dir: Path) -> None:
    @dg.asset(key=["plain", "a"], io_manager_key="files")
    def a() -> pd.DataFrame:
        return pd.DataFrame({"n": [1]})

    @dg.asset(key=["plain", "b"], ins={"a": dg.AssetIn(key=["plain", "a"])}, io_manager_key="tables")
    def b(a: pd.DataFrame) -> pd.DataFrame:
        return a

    @dg.asset(key=["plain", "c"], deps=[b])
    def c() -> int:
        return 1

    @dg.asset(key=["plain", "d"], deps=[c])
    def d() -> int:
        raise ValueError("patient 4711")

    async with run_node_with_receiver(temp_dir) as (node, endpoint):
        home = str(node.home.path)
        assets: list[Any] = [a, b, c, d]
        resources = {
            "files": GovernedFilesIOManager(base=str(temp_dir / "files"), home=home),
            "tables": GovernedDuckDBIOManager(database=str(temp_dir / "study.duckdb"), home=home),
            "io_manager": dg.FilesystemIOManager(base_dir=str(temp_dir / "pickled")),
        }
        govern(dg.Definitions(assets=assets, resources=resources), home=home, wait_max_s=20.0)
        assert not (await materialize_in_thread(assets, resources=resources)).success
        events = await receive_events(endpoint, 8)
    assert summarize_events(events[1::2]) == [
        "COMPLETE plain/a",
        "COMPLETE plain/b",
        "COMPLETE plain/c",
        "FAIL plain/d",
    ]
    (file,) = (temp_dir / "files").rglob("a.parquet")
    assert [list_dataset_names(event["outputs"]) for event in events[1:6:2]] == [
        [("file", str(file))],
        [(f"duckdb://{temp_dir}/study.duckdb", "study.plain.b")],
        [("file", f"{temp_dir}/pickled/plain/c")],
    ]
    assert list_dataset_names(events[3]["inputs"]) == list_dataset_names(events[1]["outputs"])
    assert "patient 4711" not in str(events)


@pytest.mark.slow
async def test_command_step_reports_output_file_and_failures(temp_dir: Path) -> None:
    async with run_node_with_receiver(temp_dir) as (node, endpoint):
        workspace = ExecWorkspace(temp_dir / "work", node.home.path)
        workspace.intent.write_text(INTENT)
        for script in ('printf "n\\n1\\n" > "$COMITY_OUTPUT_REPORT"', "exit 3", "true"):
            await trio.to_thread.run_sync(lambda script=script: workspace.run(command=("sh", "-c", script)))
        events = await receive_events(endpoint, 6)
    assert [event["eventType"] for event in events[1::2]] == ["COMPLETE", "FAIL", "FAIL"]
    assert list_dataset_names(events[1]["outputs"]) == [("file", str(workspace.own / "report.csv"))]
    assert events[5]["run"]["facets"]["errorMessage"]["message"] == "file_missing"


@pytest.mark.parametrize(
    ("path", "naming"),
    [
        ("/data/a.csv", official_naming.LocalFileSystem("/data/a.csv")),
        ("s3://lake/data/a.csv", official_naming.S3("lake", "data/a.csv")),
        ("gcs://lake/data/a.csv", official_naming.GCS("lake", "data/a.csv")),
    ],
)
def test_file_dataset_names_match_official_client(path: str, naming: Any) -> None:
    assert build_file_dataset_name(path) == DatasetLocation(naming.get_namespace(), naming.get_name())


@pytest.mark.parametrize("path", ["sftp://user:password@host/a.csv", "/data/\udcff.csv"])
def test_unsupported_path_has_no_dataset_name(path: str) -> None:
    assert build_file_dataset_name(path) is None


@pytest.mark.parametrize("partition", ["", "2026-01-02"])
def test_dbt_model_content_includes_dataset_location(partition: str) -> None:
    table = DatasetLocation("postgres://db:5432", "shop.main.a")
    assert (
        ModelResult.get_content(
            ModelResult("m", "", 0, "", 0, [], "table", [], 0, dataset=table), partition
        ).dataset
        == table
    )

"""Tests that a preview never changes production data or records, even if workers lack its environment variables."""

from __future__ import annotations

import os
import runpy
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest
from dagster._core.definitions.job_base import InMemoryJob
from dagster._core.execution.api import execute_run

import comity
from comity.steps.lifecycle.errors import StepRefused
from dagster_queue import open_run_queue
from dagster_runs import NO_COMPUTE_LOGS, get_materialization_metadata, get_step_failure
from released_pipeline import override_environment
from study_coalitions import NORTH, StudyMember, build_policy_toml, run_study_harness

pytestmark = pytest.mark.slow_file

TAG = {"comity/preview": "pr-12"}
PREVIEW = {"COMITY_PREVIEW": "pr-12"}
BRANCH = {"DAGSTER_CLOUD_IS_BRANCH_DEPLOYMENT": "1", "DAGSTER_CLOUD_PULL_REQUEST_ID": "12"}
DEFINITIONS = """
import os
import dagster as dg
import pandas as pd
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern

def table():
    return pd.DataFrame({"n": [int(os.environ.get("VALUE", "1"))]})

@dg.asset
def governed() -> pd.DataFrame:
    return table().assign(preview=os.environ.get("COMITY_PREVIEW", ""))

@dg.asset
def audited() -> pd.DataFrame:
    return table()

@dg.asset
def uncovered() -> pd.DataFrame:
    return table()

@dg.asset
def downstream(uncovered: pd.DataFrame) -> pd.DataFrame:
    return uncovered

@dg.asset_check(asset=governed)
def is_current(governed: pd.DataFrame):
    return dg.AssetCheckResult(passed=governed.n.equals(table().n))

store = {
    "files": GovernedFilesIOManager(base="data"),
    "duckdb": GovernedDuckDBIOManager(database="data/tables.duckdb"),
    "own": dg.FilesystemIOManager(base_dir="data"),
}[os.environ.get("STORE", "files")]
defs = dg.Definitions(
    [governed, audited, uncovered, downstream],
    asset_checks=[is_current] if "CHECK" in os.environ else [],
    jobs=[dg.define_asset_job("checks", dg.AssetSelection.all_asset_checks())] if "CHECK" in os.environ else [],
    resources={"io_manager": store},
    executor=dg.multiprocess_executor if "REMOTE" in os.environ else dg.in_process_executor,
)
govern(defs, purpose="study", preview_writes=os.environ.get("WRITES", "refuse"))
if "REMOTE" in os.environ:
    # Like a Celery worker, the step's process will not inherit the variable.
    os.environ.pop("COMITY_PREVIEW", None)
"""


@dataclass
class Project:
    member: StudyMember
    file: Path

    def load(self, job: str = "__ASSET_JOB") -> dg.JobDefinition:
        return runpy.run_path(str(self.file))["defs"].resolve_job_def(job)

    def run(self, *assets: str, tags: Any = None, **variables: str) -> dg.ExecuteInProcessResult:
        with override_environment(variables):
            keys = [dg.AssetKey(name) for name in assets]
            return self.load().execute_in_process(asset_selection=keys, tags=tags, raise_on_error=False)

    def snapshot_production(self) -> tuple[dict[Path, bytes], list[Any]]:
        files = (path for path in Path("data").rglob("*") if path.is_file() and ".apart" not in path.parts)
        return {path: path.read_bytes() for path in files}, self.member.comity("lineage", "show", "governed")


@pytest.fixture(scope="module")
def member() -> Iterator[StudyMember]:
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition(
            "home", [north], build_policy_toml({"*/governed": "plain", "*/audited": "plain"})
        )
        north.comity("audit-mode", "start", "*/audited")
        north.comity("preview", "start", "pr-12", "--class", "data-steward")
        yield north


@pytest.fixture
def project(member: StudyMember, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COMITY_HOME", str(member.home))
    (tmp_path / "previewed.py").write_text(DEFINITIONS)
    return Project(member, tmp_path / "previewed.py")


def read_preview() -> list[Any]:
    return pd.read_parquet("data/.apart/preview/pr-12/governed.parquet").iloc[0].tolist()


def test_step_process_without_the_variable_stays_in_the_preview(project: Project, tmp_path: Path) -> None:
    assert project.run("governed").success
    before = project.snapshot_production()
    (tmp_path / "dagster.yaml").write_text(NO_COMPUTE_LOGS)
    command = [
        sys.executable,
        "-m",
        "dagster",
        "asset",
        "materialize",
        "-f",
        "previewed.py",
        "--select",
        "governed",
    ]
    variables = os.environ | PREVIEW | {"REMOTE": "1", "VALUE": "2", "DAGSTER_HOME": str(tmp_path)}
    subprocess.run(command, env=variables, check=True, timeout=120)
    assert project.snapshot_production() == before
    assert read_preview() == [2, "pr-12"]


@pytest.mark.parametrize("has_gate", [True, False])
def test_run_worker_without_the_variable_stays_in_the_preview(
    project: Project, tmp_path: Path, *, has_gate: bool
) -> None:
    """Only the code server has the variable. The re-execution has neither the variable nor its parent's tags."""
    assert project.run("governed").success
    before = project.snapshot_production()
    settings: dict[str, Any] = {
        "compute_logs": {
            "module": "dagster._core.storage.noop_compute_log_manager",
            "class": "NoOpComputeLogManager",
        }
    }
    if not has_gate:
        settings["run_launcher"] = {"module": "recording_launcher", "class": "RecordingLauncher"}
    run = None
    for value, variables in ((2, PREVIEW), (3, {})):
        # Dagster caches definitions by file name.
        file = tmp_path / f"server_{value}.py"
        file.write_text(DEFINITIONS)
        with (
            override_environment(variables),
            open_run_queue(tmp_path / "dagster", file, project.member.home, **settings) as runs,
        ):
            run = runs.submit("governed", parent_run_id=run)
            os.environ.pop("COMITY_PREVIEW", None)
            os.environ["VALUE"] = str(value)
            runs.run_daemon_iterations()
            assert ("preview" in runs.get_comity_tags(run)) == has_gate
            assert execute_run(InMemoryJob(project.load()), runs.get_run(run), runs.instance).success
            assert runs.get_comity_tags(run)["preview"] == "pr-12"
        assert project.snapshot_production() == before
        assert read_preview() == [value, "pr-12"]


@pytest.mark.parametrize("store", [pytest.param("files", marks=pytest.mark.quick), "duckdb", "own"])
def test_refuses_writes_that_would_replace_production(project: Project, store: str) -> None:
    assets = ("governed", "audited", "uncovered")
    assert project.run(*assets, STORE=store).success
    before = project.snapshot_production()
    for result in (
        project.run(*assets, STORE=store, VALUE="2", **BRANCH),
        project.run(*assets, tags=TAG, STORE=store, VALUE="2", WRITES="allow", COMITY_TICKET="of-production"),
    ):
        assert project.snapshot_production() == before
        written = {
            name: metadata["comity/realm"] for name, metadata in get_materialization_metadata(result).items()
        }
        assert written == ({} if store == "own" else {"governed": "preview/pr-12"})
        for name in set(assets) - set(written):
            assert get_step_failure(result, name)[1]["comity/causes"][0]["code"] == "preview_not_apart"


@pytest.mark.parametrize("store", ["files", "duckdb"])
def test_allowed_ungoverned_tables_go_to_the_previews_folder(project: Project, store: str) -> None:
    assert project.run("governed", "audited", "uncovered", STORE=store).success
    before = project.snapshot_production()
    for assets, value in (((), 1), (("audited", "uncovered"), 2)):
        result = project.run(*assets, "downstream", STORE=store, VALUE="2", WRITES="allow", **BRANCH)
        assert result.success
        assert result.output_for_node("downstream").n.tolist() == [value]
    assert project.snapshot_production() == before


def test_worker_returns_to_production_after_a_preview(project: Project) -> None:
    job = project.load()
    keys = [dg.AssetKey("governed")]
    results = [job.execute_in_process(asset_selection=keys, tags=tags) for tags in (TAG, {})]
    assert [get_materialization_metadata(result)["governed"].get("comity/realm") for result in results] == [
        "preview/pr-12",
        None,
    ]


@pytest.mark.parametrize(("name", "variables"), [("", {}), ("../production", {}), ("pr-13", PREVIEW)])
def test_refuses_an_invalid_or_conflicting_tag(
    project: Project, name: str, variables: dict[str, str]
) -> None:
    result = project.run("governed", tags={"comity/preview": name}, **variables)
    assert get_step_failure(result, "governed")[1]["comity/causes"][0]["code"] == "facts_invalid"


def test_preview_check_neither_blocks_nor_unblocks_production(project: Project) -> None:
    def run_check(**variables: str) -> Any:
        with override_environment({"CHECK": "1", **variables}):
            assert project.load("checks").execute_in_process().get_asset_check_evaluations()
        return project.snapshot_production()

    project.member.comity("preview", "start", "pr-14", "--class", "data-steward")
    assert project.run("governed").success
    unchecked_snapshot = project.snapshot_production()
    assert run_check(VALUE="2", COMITY_PREVIEW="pr-14") == unchecked_snapshot
    blocked_snapshot = run_check(VALUE="2")
    assert blocked_snapshot != unchecked_snapshot
    assert run_check(VALUE="1", COMITY_PREVIEW="pr-14") == blocked_snapshot


@pytest.mark.usefixtures("project")
def test_python_step_in_a_branch_deployment_does_not_write_an_uncovered_asset() -> None:
    with (
        override_environment(BRANCH),
        pytest.raises(StepRefused, match="No policy covers"),
        comity.step(outputs=["uncovered"], store="data"),
    ):
        pytest.fail("the block ran")

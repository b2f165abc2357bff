"""Tests that a project's own tests can run governed assets without a node, and are clearly labeled ungoverned."""

from __future__ import annotations

import sys
from pathlib import Path

import dagster as dg
import pandas as pd
import pytest
from dagster._core.definitions.job_base import InMemoryJob
from dagster._core.execution.api import execute_run
from dagster._core.remote_origin import RegisteredCodeLocationOrigin, RemoteJobOrigin, RemoteRepositoryOrigin

from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from comity.dagster_bridge.ungoverned_tests import ungoverned_tests
from fake_node import FakeNode

pytestmark = pytest.mark.slow

PROJECT = """
import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets

@dg.asset
def numbers() -> pd.DataFrame:
    return pd.DataFrame({"n": [1, 2]})

@dg.asset
def total(numbers: pd.DataFrame) -> pd.DataFrame:
    return numbers.sum().to_frame("n").reset_index(drop=True)

@dg.asset_check(asset=total)
def positive(total: pd.DataFrame) -> dg.AssetCheckResult:
    return dg.AssetCheckResult(passed=bool((total["n"] > 0).all()))

defs = govern(
    dg.Definitions(
        assets=[numbers, total, *partner_assets()],
        asset_checks=[positive],
        resources={"io_manager": GovernedFilesIOManager(base="data", exchange="exchange")},
    )
)
"""
TESTS = """
import dagster as dg
from definitions import defs, numbers, total

def test_a_function():
    assert list(numbers()["n"]) == [1, 2]

def test_assets_alone():
    assert dg.materialize_to_memory([numbers, total]).output_for_node("total")["n"][0] == 3

def test_the_job():
    result = defs.resolve_implicit_global_asset_job_def().execute_in_process()
    assert result.success
    assert result.asset_value("total")["n"][0] == 3
"""


def test_pytest_passes_on_a_machine_without_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    files = {
        "definitions": PROJECT,
        "test_definitions": TESTS,
        "conftest": 'pytest_plugins = ["comity.dagster_bridge.ungoverned_tests"]',
    }
    for name, text in files.items():
        (tmp_path / f"{name}.py").write_text(text)
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    # The project uses no installed plugin, and finding them reads the file list of every package.
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    status = pytest.main(["-p", "no:cacheprovider", f"--rootdir={tmp_path}", "--confcutdir=.", "."])
    output = capsys.readouterr().out
    for name in files:
        del sys.modules[name]
    assert (status, "3 passed" in output) == (0, True), output
    assert "comity: every governed step runs UNGOVERNED" in output
    # A test writes nothing where the project keeps its tables.
    assert not (tmp_path / "data").exists()


def govern_definitions(node: FakeNode, tmp_path: Path) -> dg.Definitions:
    @dg.asset
    def table() -> pd.DataFrame:
        return pd.DataFrame({"a": [1]})

    @dg.asset(io_manager_key="duck")
    def other(table: pd.DataFrame) -> pd.DataFrame:
        return table

    managers = {
        "io_manager": GovernedFilesIOManager(base=str(tmp_path / "files")),
        "duck": GovernedDuckDBIOManager(database=str(tmp_path / "tables.duckdb")),
    }
    definitions = dg.Definitions([table, other], resources=managers, executor=dg.in_process_executor)
    return govern(definitions, home=node.home)


def test_ungoverned_run_logs_warnings_and_does_not_contact_node(
    node: FakeNode, tmp_path: Path, instance: dg.DagsterInstance
) -> None:
    definitions = govern_definitions(node, tmp_path)
    with ungoverned_tests():
        result = definitions.resolve_implicit_global_asset_job_def().execute_in_process(instance=instance)
    assert result.success
    assert node.calls == []
    assert list(tmp_path.iterdir()) == []
    for event in result.get_asset_materialization_events():
        metadata = event.step_materialization_data.materialization.metadata
        assert metadata["comity/outcome"].value == "ungoverned test"
    warnings = [entry.message for entry in instance.all_logs(result.run_id) if "UNGOVERNED" in entry.message]
    assert len(warnings) == 2


def test_ungoverned_mode_fails_run_launched_by_dagster(node: FakeNode, tmp_path: Path) -> None:
    definitions = govern_definitions(node, tmp_path)
    job = definitions.resolve_implicit_global_asset_job_def()
    location = RegisteredCodeLocationOrigin("a_location")
    origin = RemoteJobOrigin(RemoteRepositoryOrigin(location, "a_repository"), job.name)
    with dg.DagsterInstance.ephemeral() as instance:
        run = instance.create_run_for_job(job, remote_job_origin=origin)
        with ungoverned_tests():
            assert not execute_run(InMemoryJob(job), run, instance).success
        events = [entry.dagster_event for entry in instance.all_logs(run.run_id)]
    (failure,) = [event.step_failure_data for event in events if event is not None and event.is_step_failure]
    assert "intended only for tests" in str(failure.error)
    assert node.calls == []
    assert list(tmp_path.iterdir()) == []


def test_steps_are_governed_again_after_context_exits(node: FakeNode, tmp_path: Path) -> None:
    definitions = govern_definitions(node, tmp_path)
    with ungoverned_tests():
        pass
    assert definitions.resolve_implicit_global_asset_job_def().execute_in_process().success
    assert node.calls != []

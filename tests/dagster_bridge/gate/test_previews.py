"""Tests that runs in a preview have only the preview's permissions and leave production data unchanged."""

from __future__ import annotations

import dataclasses
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest
from dagster_duckdb_pandas import DuckDBPandasIOManager

import dagster_runs
from comity.dagster_bridge import GovernedFilesIOManager, WrittenFile, govern
from comity.node.client import StepResponse
from comity.protocol.errors import ConfigError
from comity.steps.node_access.launch_tickets import select_credential_or_ticket
from comity.steps.node_access.preview_selection import detect_preview
from dagster_runs import get_step_failure
from fake_node import FakeNode, decide_execute

CLOUD = {"DAGSTER_CLOUD_IS_BRANCH_DEPLOYMENT": "1", "DAGSTER_CLOUD_GIT_BRANCH": "Feature/Ä new_table"}


@pytest.mark.parametrize(
    ("variables", "realm"),
    [
        ({}, ""),
        ({"DAGSTER_CLOUD_IS_BRANCH_DEPLOYMENT": "0", "DAGSTER_CLOUD_PULL_REQUEST_ID": "12"}, ""),
        ({**CLOUD, "DAGSTER_CLOUD_PULL_REQUEST_ID": "12"}, "preview/pr-12"),
        (CLOUD, "preview/feature-new-table"),
        ({**CLOUD, "COMITY_PREVIEW": "trial"}, "preview/trial"),
    ],
)
def test_preview_name_is_derived_from_environment_variables(variables: dict[str, str], realm: str) -> None:
    assert detect_preview(variables) == realm


@pytest.mark.parametrize("name", ["../production", "production/x", "Ä", " ", "a/b"])
def test_invalid_preview_name_raises_config_error(name: str) -> None:
    with pytest.raises(ConfigError, match="Invalid preview name"):
        detect_preview({"COMITY_PREVIEW": name})
    with pytest.raises(ConfigError, match="Invalid preview name"):
        detect_preview({"DAGSTER_CLOUD_IS_BRANCH_DEPLOYMENT": "1"})


def test_empty_preview_or_ticket_variable_raises_config_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """A job of the CI may set it from a variable that has no value."""
    with pytest.raises(ConfigError, match="COMITY_PREVIEW is set but empty"):
        detect_preview({"COMITY_PREVIEW": ""})
    assert detect_preview({**CLOUD, "COMITY_PREVIEW": ""}) == "preview/feature-new-table"
    monkeypatch.setenv("COMITY_TICKET", "")
    with pytest.raises(ConfigError, match="COMITY_TICKET is set but empty"):
        govern(dg.Definitions())


def test_launch_ticket_is_ignored_in_preview() -> None:
    assert select_credential_or_ticket("preview/pr-12", "ticket") == ("preview/pr-12", "")
    assert select_credential_or_ticket("ab" * 32, "ticket") == ("", "ticket")


def build_assets() -> list[Any]:
    @dg.asset
    def plain() -> int:
        return 1

    @dg.asset
    def by_itself() -> None: ...

    return [plain, by_itself]


def test_preview_refuses_to_write_to_project_stores_unless_allowed(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They would put its data in the place of production's."""
    node.set_governed_patterns("*/**")
    node.default_decision = lambda request: dataclasses.replace(
        decide_execute(request), apart="preview/pr-12"
    )
    monkeypatch.setenv("COMITY_PREVIEW", "pr-12")
    monkeypatch.setenv("COMITY_TICKET", "of-production")
    for option, should_succeed in (("refuse", False), ("allow", True)):
        result = dagster_runs.materialize(node, *build_assets(), credential="ab" * 32, preview_writes=option)
        assert result.success is should_succeed
        if not should_succeed:
            for name in ("plain", "by_itself"):
                message, _ = get_step_failure(result, name)
                assert "would overwrite production data" in message
    assert {request.credential for request in node.steps} == {"preview/pr-12"}
    # No policy covers these, so the node does not say where their data belong.
    node.default_decision = lambda _: StepResponse("", "ungoverned", governed_inputs=[])
    result = dagster_runs.materialize(node, *build_assets())
    assert "no policy is enforced for plain" in get_step_failure(result, "plain")[0]
    assert dagster_runs.materialize(node, *build_assets(), preview_writes="allow").success
    # Dagster+ does not provide separate stores for branch deployments.
    monkeypatch.setenv("DAGSTER_CLOUD_IS_BRANCH_DEPLOYMENT", "1")
    assert not dagster_runs.materialize(node, *build_assets()).success
    # Comity's IO managers keep values that are no tables in Dagster's own store, which does not know previews.
    node.default_decision = lambda request: dataclasses.replace(
        decide_execute(request), apart="preview/pr-12"
    )
    governed = {"io_manager": GovernedFilesIOManager(base=str(tmp_path), home=str(node.home))}
    result = dagster_runs.materialize(node, *build_assets(), resources=governed)
    assert "would overwrite production data" in get_step_failure(result, "plain")[0]
    with pytest.raises(ConfigError, match="Invalid value 'yes' for preview_writes"):
        govern(dg.Definitions(), home=node.home, preview_writes="yes")


class OwnStore(dg.IOManager):
    """Keeps values by name, as a table of a database does."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        self.names.append(context.name)

    def load_input(self, context: dg.InputContext) -> object:
        return 1


EXECUTED_STEPS: list[str] = []
"""Functions that ran, and may have stored something by themselves."""


@dg.asset
def no_table() -> int:
    EXECUTED_STEPS.append("no_table")
    return 1


@dg.asset
def without_annotation():
    EXECUTED_STEPS.append("without_annotation")


@dg.asset
def with_result():
    EXECUTED_STEPS.append("with_result")
    return dg.MaterializeResult(metadata={"rows": 1})


@dg.multi_asset(specs=[dg.AssetSpec("one"), dg.AssetSpec("two")])
def several() -> Iterator[dg.MaterializeResult[Any]]:
    for name in ("one", "two"):
        EXECUTED_STEPS.append(name)
        yield dg.MaterializeResult(asset_key=name)


@dg.asset
def written() -> WrittenFile:
    """Comity's IO manager takes the table from the file, and keeps it apart."""
    file = Path(tempfile.mkdtemp()) / "written.parquet"
    pd.DataFrame({"time": [1]}).to_parquet(file)
    return WrittenFile(file)


def build_graph_asset(name: str, manager: str) -> dg.AssetsDefinition:
    """An asset that two ops make. The value between them goes through this IO manager."""

    @dg.op(name=f"{name}_first", out=dg.Out(io_manager_key=manager))
    def first() -> int:
        EXECUTED_STEPS.extend(["first"] if manager == "own" else [])
        return 1

    @dg.op(name=f"{name}_second")
    def second(value: int) -> pd.DataFrame:
        return pd.DataFrame({"time": [value]})

    return dg.graph_asset(name=name)(lambda: second(first()))


@dg.op(out=dg.Out(io_manager_key="own"))
def kept_by_name() -> int:
    EXECUTED_STEPS.append("kept_by_name")
    return 1


@dg.job
def only_ops() -> None:
    kept_by_name()


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize(
    ("definition", "names"),
    [
        (no_table, "PickledObjectFilesystemIOManager"),
        (without_annotation, "its function (which returns no value)"),
        (with_result, "its function (which returns no value)"),
        (several, "its function (which returns no value)"),
        (build_graph_asset("by_name", "own"), "OwnStore"),
        (only_ops, "OwnStore"),
        (build_graph_asset("by_run", "io_manager"), ""),
        (written, ""),
    ],
)
def test_preview_step_that_would_overwrite_production_does_not_start(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, definition: Any, names: str
) -> None:
    """Also if Comity's IO manager is the one for everything: not all data go through it."""
    monkeypatch.setenv("COMITY_PREVIEW", "pr-12")
    node.set_governed_patterns("*/**")
    node.default_decision = lambda request: (
        dataclasses.replace(decide_execute(request), apart="preview/pr-12")
        if request.outputs
        else StepResponse("", "ungoverned", governed_inputs=[])
    )
    job = definition if isinstance(definition, dg.JobDefinition) else None
    own_store = OwnStore()
    governed = GovernedFilesIOManager(base=str(tmp_path), home=str(node.home))
    resources = {"io_manager": governed, "own": own_store}
    defs = dg.Definitions([] if job else [definition], jobs=[job] if job else [], resources=resources)
    govern(defs, home=node.home, wait_max_s=0.0)
    EXECUTED_STEPS.clear()
    run = defs.resolve_job_def(job.name if job else "__ASSET_JOB")
    result = run.execute_in_process(raise_on_error=False)
    assert (result.success, EXECUTED_STEPS, own_store.names) == (not names, [], [])
    if names:
        step = next(event.step_key or "" for event in result.all_events if event.is_step_failure)
        text, metadata = get_step_failure(result, step)
        assert names in text
        assert "preview_writes='allow'" in text
        assert metadata["comity/causes"][0]["code"] == "preview_not_apart"


def create_files_manager(folder: str) -> Any:
    return dg.FilesystemIOManager(base_dir=folder)


def create_duckdb_manager(folder: str) -> Any:
    return DuckDBPandasIOManager(database=f"{folder}.duckdb")


@pytest.mark.slow
@pytest.mark.parametrize("manager", [create_files_manager, create_duckdb_manager])
def test_preview_using_production_store_writes_nothing(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, manager: Callable[[str], Any]
) -> None:
    """Although the definitions say that previews have stores of their own."""

    @dg.asset
    def days() -> pd.DataFrame:
        EXECUTED_STEPS.append("days")
        return pd.DataFrame({"time": [1]})

    def run(folder: str) -> dg.ExecuteInProcessResult:
        EXECUTED_STEPS.clear()
        options: dict[str, Any] = {"resources": {"io_manager": manager(folder)}, "instance": instance}
        return dagster_runs.materialize(node, days, preview_writes="allow", **options)

    monkeypatch.chdir(tmp_path)
    node.default_decision = decide_execute
    with dg.instance_for_test() as instance:
        assert run("lake").success
        assert run("lake").success
        node.default_decision = lambda request: dataclasses.replace(
            decide_execute(request), apart="preview/pr-12"
        )
        assert run("lake_of_previews").success
        text, metadata = get_step_failure(run("lake"), "days")
        assert "same location as the production version. Configure a different directory or database" in text
        assert (metadata["comity/causes"][0]["code"], EXECUTED_STEPS) == ("preview_not_apart", [])
        assert run("lake_of_previews").success

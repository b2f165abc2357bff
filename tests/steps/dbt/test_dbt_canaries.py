"""Tests that the private dbt APIs that a governed run depends on have not moved or changed their parameters."""

from __future__ import annotations

import inspect
from importlib.metadata import version
from types import SimpleNamespace
from typing import Any

import pytest

from comity.protocol.errors import ConfigError
from comity.steps.dbt import internals


@pytest.mark.slow
def test_installed_dbt_has_required_internals_and_signatures() -> None:
    internals.require_supported_dbt()


@pytest.mark.parametrize(
    ("use", "problem"),
    [
        ("ModelRunner.no_such_method", "no_such_method"),
        ("ModelRunner.execute(self, node, manifest)", "it has no parameter 'node'"),
        ("ModelRunner.execute(self, model)", "it requires the additional parameter 'manifest'"),
    ],
)
def test_incompatible_dbt_error_lists_supported_versions(
    use: str, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(internals.REQUIRED_DBT_APIS, "dbt.task.run", (use,))
    with pytest.raises(ConfigError) as refused:
        internals.require_supported_dbt()
    message = str(refused.value)
    assert f"dbt-core {version('dbt-core')} is not supported" in message
    assert problem in message
    assert "Install a dbt-core version from 1.9.3 to 1.12" in message


def reinstall_hooks(monkeypatch: pytest.MonkeyPatch, calls: list[str]) -> None:
    """Replace the methods of dbt as they are, and restore them after the test."""
    from dbt.graph.selector import NodeSelector
    from dbt.task import run
    from dbt.task.test import TestRunner

    for owner, name in (
        (NodeSelector, "get_selected"),
        (TestRunner, "execute"),
        (run.ModelRunner, "_execute_model"),
        (run.MicrobatchBatchRunner, "_execute_model"),
        (run.MicrobatchModelRunner, "execute"),
    ):
        monkeypatch.setattr(owner, name, getattr(owner, name))
    internals.install_enforcement_hooks(RecordingEnforcer(calls))


def test_model_hooks_run_when_dbt_passes_extra_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    from dbt.clients.jinja import MacroStack
    from dbt.task.run import ModelRunner

    def execute_newer_model(
        self: Any, hook_ctx: Any, context_config: Any, model: Any, context: Any, macro: Any, manifest: Any
    ) -> Any:
        """As dbt 1.12 builds a model."""
        calls.append(model.unique_id)
        context["context_macro_stack"].push("macro.dbt.materialization_table_default")
        return manifest

    calls: list[str] = []
    monkeypatch.setattr(ModelRunner, "_execute_model", execute_newer_model)
    reinstall_hooks(monkeypatch, calls)
    runner = SimpleNamespace(adapter=SimpleNamespace(type=lambda: "snowflake"))
    node = SimpleNamespace(unique_id="model.a.b", resource_type="seed", get_materialization=lambda: "table")
    context = {"context_macro_stack": MacroStack()}
    assert ModelRunner._execute_model(runner, None, None, node, context, None, "manifest") == "manifest"
    assert calls == ["before", "model.a.b", "after"]


def test_latest_version_pointer_view_cannot_replace_another_model(monkeypatch: pytest.MonkeyPatch) -> None:
    from dbt.task.run import ModelRunner
    from dbt_common.exceptions import DbtRuntimeError

    def get_view_name(self: Any, model: Any, manifest: Any, context: Any) -> str:
        """As dbt 1.12 names the view."""
        return "Visits"

    monkeypatch.setattr(ModelRunner, "_latest_version_pointer_identifier", get_view_name, raising=False)
    reinstall_hooks(monkeypatch, [])

    def build_node(name: str, alias: str) -> SimpleNamespace:
        location = {"database": "shop", "schema": "main", "alias": alias}
        return SimpleNamespace(
            name=name, unique_id=f"model.a.{name}", is_relational=True, is_ephemeral_model=False, **location
        )

    latest = build_node("visits.v2", "visits_v2")
    for alias in ("visits_v1", "visits"):
        nodes = {model.unique_id: model for model in (latest, build_node("visits.v1", alias))}
        arguments = (None, latest, SimpleNamespace(nodes=nodes), {})
        if alias == "visits":
            with pytest.raises(DbtRuntimeError, match=r"would replace model\.a\.visits\.v1"):
                ModelRunner._latest_version_pointer_identifier(*arguments)
        else:
            assert ModelRunner._latest_version_pointer_identifier(*arguments) == "Visits"


class RecordingEnforcer:
    """Writes down when a model is held."""

    excluded_nodes: frozenset[str] = frozenset()

    def __init__(self, calls: list[str]) -> None:
        self.calls = calls

    def on_before_build(self, model: internals.DbtModel) -> None:
        self.calls.append("before")

    def on_after_build(self, model: internals.DbtModel, *, built: bool = True) -> None:
        self.calls.append("after")

    def on_hidden_source(self, node, source) -> None:
        self.calls.append("hidden source")

    def explain_error(self, model: internals.DbtModel, error: Exception) -> str:
        return ""


def test_models_seeds_and_snapshots_build_through_patched_methods() -> None:
    from dbt.task.build import BuildTask
    from dbt.task.run import ModelRunner
    from dbt.task.seed import SeedRunner
    from dbt.task.snapshot import SnapshotRunner

    for runner in (SeedRunner, SnapshotRunner):
        assert runner._execute_model is ModelRunner._execute_model
        assert runner.execute is ModelRunner.execute
    assert {SeedRunner, SnapshotRunner, ModelRunner} <= set(BuildTask.RUNNER_MAP.values())


def test_node_selection_goes_through_patched_method() -> None:
    from dbt.graph.selector import NodeSelector, ResourceTypeSelector

    assert ResourceTypeSelector.get_selected is NodeSelector.get_selected
    assert "self.get_selected(" in inspect.getsource(NodeSelector.get_graph_queue)


def test_dbt_reports_result_only_after_model_execution() -> None:
    from dbt.task.base import BaseRunner

    source = inspect.getsource(BaseRunner.run_with_hooks)
    assert source.index("self.safe_run(") < source.index("self.after_execute(")

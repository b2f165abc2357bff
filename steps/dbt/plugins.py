"""Keeps dbt plugins from skipping or cloning a model, and fails any model that succeeds without Comity's hook."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from functools import partial
from importlib import import_module
from typing import Any, Final

from comity.steps.dbt.patching import patch_method

_FAILED_STATUSES: Final = ("error", "fail", "skipped", "runtime error")
_BYPASS_MESSAGE: Final = (
    "Comity: dbt reported this model as done without building it through Comity, so its permit was not applied"
    " and it has no new record. A dbt plugin probably kept or cloned its table."
    " Disable the plugin, and rebuild the model."
)


def disable_state_plugin() -> None:
    """Turn off dbt Labs' `dbt-state` plugin, which keeps or clones tables instead of building them."""

    def load_plugins(original: Callable[[], Any], _: Mapping[str, Any]) -> Any:
        # dbt has validated its variables by now. Version 1.12 would otherwise warn that it doesn't know this one.
        os.environ["DBT_ENGINE_MANAGE_STATE"] = "false"
        return original()

    patch_method(import_module("dbt.plugins.manager").PluginManager, "from_modules", load_plugins)


def run_materialization(build: Callable[[], Any], node: Any, context: Mapping[str, Any]) -> tuple[Any, bool]:
    """Call `build`, and return its result and whether it ran the model's own materialization in `context`.

    A plugin that was loaded before Comity's hook may have replaced `build`, so its result proves nothing.
    """
    macros = set[str]()

    def track_macro(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        macros.add(arguments["name"])
        return original()

    patch_method(context["context_macro_stack"], "push", track_macro)
    result = build()
    return result, any(f".materialization_{node.get_materialization()}_" in macro for macro in macros)


class BypassCheck:
    """Tracks the models and batches that Comity's hook has built, and fails any other that dbt reports as done."""

    def __init__(self, check_table: Callable[[Any], str]) -> None:
        self._check_table = check_table
        self._built: set[tuple[str, int | None]] = set()

    def install(self) -> None:
        patch_method(import_module("dbt.task.runnable").GraphRunnableTask, "call_runner", self._watch_runner)

    def mark_built(self, runner: Any, node: Any) -> None:
        self._built.update([(node.unique_id, None), (node.unique_id, getattr(runner, "batch_idx", None))])

    def is_bypassed(self, runner: Any, result: Any) -> bool:
        if (runner.node.unique_id, getattr(runner, "batch_idx", None)) in self._built:
            return False
        if result is not None and str(result.status) in _FAILED_STATUSES:
            return False
        # A microbatch model may have no batch to build.
        return not hasattr(runner, "get_batches") or bool(runner.get_batches(runner.node))

    def _watch_runner(self, original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        """Patch the runner itself, because a plugin may replace the methods of its class at any time."""
        runner = arguments["runner"]
        is_building = isinstance(arguments["self"], import_module("dbt.task.run").RunTask)
        if is_building and runner.node.is_refable and not runner.node.is_ephemeral_model:
            # The innermost check comes before the result is logged or recorded. A plugin may skip it, too.
            for method in ("compile_and_execute", "safe_run", "run_with_hooks"):
                patch_method(runner, method, partial(self._check_result, runner))
            patch_method(runner, "after_execute", partial(self._log_result, runner))
        return original()

    def _log_result(self, runner: Any, original: Callable[[], Any], arguments: Mapping[str, Any]) -> None:
        """Don't log a false success, on which Dagster would stop dbt before the table has been checked."""
        if not self.is_bypassed(runner, next(iter(arguments.values()))):
            original()

    def _check_result(self, runner: Any, original: Callable[[], Any], _: Mapping[str, Any]) -> Any:
        started_at = time.time()
        result = original()
        if not self.is_bypassed(runner, result):
            return result
        message = f"{_BYPASS_MESSAGE} {self._check_table(runner)}".rstrip()
        result = runner.error_result(runner.node, message, started_at, [])
        runner.node.update_event_status(node_status=result.status)
        return result

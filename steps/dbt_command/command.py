"""The entry point of `comity dbt`, which patches dbt's command line to call a `GovernedRun`, and then runs it."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from comity.libraries.os_utils.garbage_collection import pause_gc, tune_gc_for_dbt
from comity.node.client.version_responses import DbtReport
from comity.protocol.errors import ConfigError
from comity.steps.dbt.internals import install_parsing_hooks, require_supported_dbt
from comity.steps.dbt.model import get_dbt_error_class
from comity.steps.dbt.own_sources import link_task_sources
from comity.steps.dbt.patching import patch_method
from comity.steps.dbt.plan import GOVERNED_VARIABLE
from comity.steps.dbt_command.clones import CLONE_REFUSAL, CloneCheck
from comity.steps.dbt_command.decision import CommandOptions, find_preview
from comity.steps.dbt_command.deferral import DbtDeferral, adopt_deferred_inputs, require_development_target
from comity.steps.dbt_command.governed_run import GovernedRun
from comity.steps.dbt_command.task import DbtTask
from comity.steps.evidence.measurement import CodeMeasurement, measure_code
from comity.steps.node_access.node_location import resolve_project_node, should_use_local_node

GOVERNED_COMMANDS: Final = ("build", "run", "seed", "snapshot", "test", "retry", "clone")
UNCHANGED_COMMANDS: Final = (
    "clean", "compile", "debug", "deps", "docs", "init", "list", "ls", "parse", "run-operation", "show", "source",
)  # fmt: skip
"""The commands that build no models. Any other command, including one that a later dbt adds, is refused."""

_ADDITIONAL_APIS: Final = {
    "dbt.config.profile": ("read_profile(profiles_dir)",),
    "dbt.graph.graph": ("Graph.get_subset_graph",),
    "dbt.graph.queue": ("GraphQueue.get_selected_nodes",),
    "dbt.parser.manifest": ("ManifestLoader.load(self)",),
    "dbt.task.run": ("RunTask.get_hooks_by_type", "RunTask.create_schemas"),
    "dbt.task.runnable": (
        "GraphRunnableTask._cancel_connections",
        "GraphRunnableTask.defer_to_manifest(self)",
    ),
    "dbt_common.events.types": ("Note",),
    "dbt_common.invocation": ("get_invocation_id",),
}


def run_dbt_command(arguments: list[str], home: Path | None, **options: Any) -> DbtReport:
    """Run a dbt command under its permits. This patches dbt, so a process can do it only once.

    Args:
        home: The node directory, or `None` to find the node as any other step does.
        options: The other fields of `CommandOptions`.

    Raises:
        `ConfigError`: if the installed dbt or the subcommand isn't supported, or the node's variables are invalid.
    """
    with pause_gc():
        require_supported_dbt()
        require_supported_dbt(_ADDITIONAL_APIS)
        tune_gc_for_dbt()
    hooks = _CommandHooks(home, options)
    cli = import_module("dbt.cli.main").cli
    for name, command in cli.commands.items():
        if name not in UNCHANGED_COMMANDS:
            command.callback = partial(hooks.run_subcommand, name, command.callback)
    # dbt also reads its arguments from here, and saves them in its artifacts.
    sys.argv = ["dbt", *arguments]
    status = 0
    try:
        cli(arguments, prog_name="comity dbt")
    except SystemExit as exc:
        status = exc.code if isinstance(exc.code, int) else int(exc.code is not None)
    return hooks.build_report(status)


def _is_batch(runner: object) -> bool:
    return isinstance(runner, import_module("dbt.task.run").MicrobatchBatchRunner)


class _CommandHooks:
    def __init__(self, home: Path | None, options: Mapping[str, Any]) -> None:
        self._home = home
        self._options = options
        self._code: list[CodeMeasurement] = []
        self._run: GovernedRun | None = None
        self._clones: CloneCheck | None = None
        self._run_id = ""

    def run_subcommand(self, name: str, callback: Callable[..., Any], /, **flags: Any) -> Any:
        if name not in GOVERNED_COMMANDS:
            raise ConfigError(
                f"Cannot run `dbt {name}`, because Comity doesn't know what it writes. Use `comity dbt build`."
            )
        if name == "clone" and not find_preview(self._options["credential"]):
            raise ConfigError(CLONE_REFUSAL)
        is_trial = find_preview(self._options["credential"]) or (
            self._home is None and should_use_local_node()
        )
        os.environ[GOVERNED_VARIABLE] = "" if is_trial else "1"
        install_parsing_hooks()
        patch_method(import_module("dbt.parser.manifest").ManifestLoader, "load", self._parse_project)
        task = import_module("dbt.task.runnable").GraphRunnableTask
        runner = import_module("dbt.task.base").BaseRunner
        patch_method(task, "execute_with_hooks", self._execute_task)
        patch_method(task, "_cancel_connections", self._cancel_queries)
        patch_method(runner, "run_with_hooks", self._schedule_node)
        patch_method(runner, "safe_run", self._run_node)
        return callback(**flags)

    def _parse_project(self, original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        """Hash the project before dbt reads it. The start checks the hash again, so it describes what dbt parsed."""
        try:
            self._code.append(measure_code(Path(arguments["self"].root_project.project_root).resolve()))
        except ConfigError as exc:
            raise get_dbt_error_class()(f"Comity: {exc}") from exc
        return original()

    def _execute_task(self, original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        if arguments["self"].args.WHICH not in GOVERNED_COMMANDS:
            return original()
        with ExitStack() as stack:
            try:
                if not self._code:
                    raise ConfigError(
                        "Cannot build with dbt's v2 parser, because Comity can't tell which files and variables"
                        " it read. Pass --no-use-v2-parser."
                    )
                link_task_sources(arguments["self"])
                task = DbtTask(arguments["self"], arguments["selected_uids"])
                node = resolve_project_node(self._home, task.project.root, notebook=False)
                options = CommandOptions(node, **self._options)
                self._run_id = task.invocation_id
                deferral = DbtDeferral(arguments["self"])
                # `dbt retry` repeats whichever command ran last.
                if isinstance(arguments["self"], import_module("dbt.task.clone").CloneTask):
                    self._clones = CloneCheck(task, deferral, self._code[-1], options, stack)
                else:
                    require_development_target(task, deferral, options)
                    adopt_deferred_inputs(task, deferral, options)
                    self._run = GovernedRun(task, options)
                    self._run.begin(self._code[-1], stack)
            except ConfigError as exc:
                raise get_dbt_error_class()(f"Comity: {exc}") from exc
            return original()

    def _cancel_queries(self, original: Callable[[], Any], _: Mapping[str, Any]) -> Any:
        if self._run is not None:
            self._run.is_canceled = True
        return original()

    def _schedule_node(self, original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        runner = arguments["self"]
        if self._run is not None and not _is_batch(runner):
            runner.skip = self._run.should_skip(runner.node, is_skipped=runner.skip)
        return original()

    def _run_node(self, original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        """Run and record one of dbt's nodes, or fail it as dbt would, so that it appears in `run_results.json`."""
        runner: Any = arguments["self"]
        started_at = time.time()
        timing = list[object]()
        if self._clones is not None:
            if error := self._clones.find_stop(runner.node):
                return runner.error_result(runner.node, f"Comity: {error}", started_at, timing)
            result = original()
            if str(result.status) == "success":
                self._clones.make_read_only(runner.node)
            return result
        if self._run is None or _is_batch(runner):
            return original()
        if (error := self._run.find_stop(runner.node)) is None:
            result = original()
            # With a permit, a model can have this status only if it was built, and so needs a record.
            status = "success" if str(result.status) == "reused" else str(result.status)
            if (error := self._run.record_result(result.node, status, result.message or "")) is None:
                return result
            timing = result.timing
        return runner.error_result(runner.node, f"Comity: {error}", started_at, timing)

    def build_report(self, status: int) -> DbtReport:
        error, response = (self._run.error, self._run.response) if self._run else (None, None)
        return DbtReport(
            status=status,
            run=self._run_id,
            outcome=error.outcome if error else response.outcome if response else "ungoverned",
            intent=response.intent if response else "",
            models=self._run.describe_models() if self._run else {},
        )

"""Checks that the installed dbt has the private APIs that Comity uses, patches them, and runs the dbt CLI.

dbt has no public hook around the build of a model, so this module patches the methods that select, build, and test
models. Before dbt starts, the names and parameters that this module relies on are looked up in the installed dbt.
Importing this module doesn't import dbt.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from inspect import signature
from typing import Any, Final, Protocol, TypeAlias

from comity.libraries.sql_tracing.dbt_environment import WHEEL_OPTION, reject_dbt_2
from comity.node.client.stored_data_schemas import Relation
from comity.protocol.errors import ConfigError
from comity.steps.dbt.failed_builds import was_rejected, watch_commit
from comity.steps.dbt.hidden_sources import watch_hidden_sources
from comity.steps.dbt.kept_tables import watch_writes
from comity.steps.dbt.model import DbtModel, get_dbt_error_class
from comity.steps.dbt.own_sources import link_own_sources, link_task_sources
from comity.steps.dbt.partial_parsing import install_stale_file_check
from comity.steps.dbt.patching import patch_method
from comity.steps.dbt.plugins import BypassCheck, disable_state_plugin, run_materialization
from comity.steps.dbt.relations import identify_relation
from comity.steps.dbt.replaced_tables import watch_replacement
from comity.steps.dbt.table_changes import drop_stored_failures

SUPPORTED_VERSIONS: Final = ("1.9.3", "1.12")
"""The oldest and newest supported versions of dbt-core."""

REQUIRED_DBT_APIS: Final = {
    "dbt.cli.main": ("cli.commands",),
    "dbt.clients.jinja": ("MacroStack.push(self, name)",),
    "dbt.context.providers": ("RuntimeSourceResolver.resolve(self, source_name, table_name)",),
    "dbt.flags": ("get_flags",),
    "dbt.graph.selector": ("NodeSelector.get_selected(self, ...)",),
    "dbt.graph.graph": ("Graph.nodes(self)", "Graph.select_children(self, selected)"),
    "dbt.artifacts.resources": ("SnapshotConfig.snapshot_table_column_names",),
    "dbt.parser.partial": ("PartialParsing.build_file_diff(self)",),
    "dbt.parser.read_files": ("load_source_file(path, parse_file_type, project_name, saved_files)",),
    "dbt.plugins.manager": ("PluginManager.from_modules",),
    "dbt.task.base": (
        "BaseRunner.on_skip(self)",
        "BaseRunner.compile_and_execute(self, ...)",
        "BaseRunner.after_execute(self, ...)",
        "BaseRunner.safe_run(self, ...)",
        "BaseRunner.run_with_hooks(self, ...)",
        "BaseRunner.error_result(self, node, message, start_time, timing_info)",
    ),
    "dbt.task.run": (
        "ModelRunner._execute_model(self, model, context, ...)",
        "MicrobatchBatchRunner._execute_model(self, model, context, ...)",
        "MicrobatchModelRunner.execute(self, model, ...)",
        "MicrobatchModelRunner.get_batches(self, model)",
        "RunTask.before_run(self, adapter, selected_uids, ...)",
        "RunTask.execute_nodes(self)",
    ),
    "dbt.task.runnable": (
        "GraphRunnableTask.execute_with_hooks(self, selected_uids, ...)",
        "GraphRunnableTask.call_runner(self, runner)",
        "mark_node_as_skipped(node, ...)",
    ),
    "dbt.task.clone": ("CloneTask",),
    "dbt.task.run_operation": ("RunOperationTask.run(self)", "RunOperationTask.interpret_results"),
    "dbt.adapters.factory": ("get_adapter(config)",),
    "dbt.task.test": ("TestRunner.execute(self, test, ...)",),
    "dbt.contracts.results": (
        "RunResult(status, timing, thread_id, execution_time, adapter_response, message, failures, node)",
        "TestStatus.Warn",
    ),
    "dbt.adapters.base": (
        "BaseRelation.create_from(quoting, relation_config)",
        "BaseRelation.incorporate(self)",
    ),
    "dbt.adapters.sql": (
        "SQLAdapter.get_relation(self, database, schema, identifier)",
        "SQLAdapter.drop_relation(self, relation)",
        "SQLAdapter.execute(self, sql, fetch)",
        "SQLAdapter.list_relations(self, database, schema)",
        "SQLAdapter.connection_named(self, name, query_header_context)",
        "SQLConnectionManager.add_select_query(self, sql)",
        "SQLConnectionManager.add_query(self, sql, ...)",
        "SQLConnectionManager.begin(self)",
        "SQLConnectionManager.commit(self)",
        "SQLConnectionManager.rollback_if_open(self)",
    ),
    "dbt_common.exceptions": ("DbtRuntimeError(msg)",),
}
"""The dbt names that this package uses, with their parameters, keyed by module. `...` stands for parameters that are
only passed through.
"""

UNSUPPORTED_COMMANDS: Final = ("clone", "retry")
"""The dbt commands that build models in their own way, bypassing the selection or the permits."""

SKIPPED_TEST_PREFIX: Final = "Test skipped: "
_LATEST_VIEW_METHOD: Final = "_latest_version_pointer_identifier"

SelectionCheck: TypeAlias = Callable[[Any, Mapping[str, Relation]], str]
"""A function like `ModelEnforcer.check_selection`."""
ModelCallback: TypeAlias = Callable[[DbtModel], object]


class ModelEnforcer(Protocol):
    """The interface for enforcing permits on models while dbt builds them."""

    @property
    def excluded_nodes(self) -> frozenset[str]:
        """The unique IDs of the dbt nodes that must not be built. Their descendants aren't built either."""
        ...

    def check_parsed_project(
        self, project: str, graph: Mapping[str, Any], macros: Iterable[tuple[str, str]]
    ) -> str:
        """Return the reason why a parsed dbt project must not run, or an empty string if it may run.

        `macros` contains the package name and file path of each macro.
        """
        ...

    def check_selection(self, manifest: Any, selected: Mapping[str, Relation]) -> str:
        """Return the reason why dbt must not build these models, or `""`. No statement or hook has run yet."""
        ...

    def on_before_models(self, adapter: Any, selected: Iterable[str]) -> None:
        """Check the inputs of the selected nodes. The `on-run-start` hooks have run, but no node has."""
        ...

    def on_after_models(self, adapter: Any) -> None:
        """Check what is left unbuilt. The run's nodes have ended or been canceled, but no `on-run-end` hook ran."""
        ...

    def on_stored_failure(self, model: DbtModel) -> None:
        """Record that a model has failed after its table or view was changed."""
        ...

    def on_rejected_build(self, model: DbtModel) -> None:
        """Record that the database has rejected a model's SQL before any of its rows were stored."""
        ...

    def on_before_test(self, test: DbtModel) -> None:
        """Raise an error if a test must not run."""
        ...

    def explain_untestable_column(self, test: DbtModel) -> str:
        """Explain that a test reads a withheld column, or return an empty string if it doesn't."""
        ...

    def on_before_build(self, model: DbtModel) -> None:
        """Restrict a model that dbt is about to build, or raise an error to reject it."""
        ...

    def on_after_build(self, model: DbtModel, *, built: bool = True) -> None:
        """Check a built dbt model against its permit, and hash the model's table or view.

        If nothing was built because the model was refused, raise an error that explains why.
        """
        ...

    def on_build_bypassed(self, model: DbtModel) -> str:
        """Remove disallowed data from a table that a plugin kept or cloned, and return a message about what remains."""
        ...

    def on_hidden_source(self, node: Any, source: Any) -> None:
        """Raise an error if a node must not read a source that it doesn't depend on."""
        ...

    def on_model_reached(self, unique_id: str, *, is_skipped: bool) -> None:
        """Record that dbt has reached a model, and is about to either skip or build it."""
        ...

    def explain_error(self, model: DbtModel, error: Exception) -> str:
        """Explain how a permit made the database reject a model's query, or return an empty string if it didn't."""
        ...


def run_dbt(arguments: list[str], enforcer: ModelEnforcer) -> None:
    """Run the dbt CLI with permits enforced. The process exits with dbt's exit status.

    Raises:
        `ConfigError`: if the installed dbt is not supported.
    """
    require_supported_dbt()
    install_parsing_hooks()
    install_enforcement_hooks(enforcer)
    _install_selection_check(enforcer.check_selection)
    cli = import_module("dbt.cli.main").cli
    for name in UNSUPPORTED_COMMANDS:
        cli.commands[name].callback = functools.partial(_refuse_command, name)
    cli(arguments, prog_name="dbt")


def run_dbt_in_audit_mode(
    arguments: list[str],
    on_built: ModelCallback,
    check: SelectionCheck | None = None,
    on_stored_failure: ModelCallback | None = None,
) -> None:
    """Run the dbt CLI without enforcing permits, and with the callbacks of `install_build_observer`.

    If the installed dbt is not supported, it runs without the callbacks and the check.
    """
    with suppress(ConfigError):
        require_supported_dbt()
        install_build_observer(on_built, on_stored_failure)
        if check is not None:
            _install_selection_check(check)
    import_module("dbt.cli.main").cli(arguments, prog_name="dbt")


def install_parsing_hooks() -> None:
    """Patch dbt to parse the project's current files, and to leave out the plugin that skips builds."""
    install_stale_file_check()
    disable_state_plugin()


def install_build_observer(on_built: ModelCallback, on_stored_failure: ModelCallback | None = None) -> None:
    """Patch dbt to report each model that it has built, and each that has failed after its table was changed."""

    def build_and_report(original: Callable[[], Any], call_arguments: Mapping[str, Any]) -> Any:
        model = DbtModel(call_arguments["self"].adapter, call_arguments["model"], call_arguments["context"])
        watch_writes(model)
        watch_replacement(model)
        has_stored_result = watch_commit(model)
        try:
            result = original()
        except Exception:
            if on_stored_failure is not None and has_stored_result():
                on_stored_failure(model)
            raise
        on_built(model)
        return result

    run = import_module("dbt.task.run")
    patch_method(run.ModelRunner, "_execute_model", build_and_report)
    patch_method(run.MicrobatchBatchRunner, "_execute_model", build_and_report)


def run_with_dbt_project(arguments: list[str], function: Callable[[Any, Any], None]) -> None:
    """Have dbt parse its project, call `function` with the adapter and the manifest, and exit.

    This replaces the work of `dbt run-operation`, which unlike the other commands runs no hooks and creates no schemas.
    """
    require_supported_dbt()
    install_parsing_hooks()
    task = import_module("dbt.task.run_operation").RunOperationTask

    def run(self: Any) -> bool:
        link_own_sources(self.manifest)
        function(get_task_adapter(self), self.manifest)
        return True

    task.run = run
    task.interpret_results = bool
    import_module("dbt.cli.main").cli(arguments, prog_name="dbt")


def describe_manifest(manifest: Any) -> dict[str, Any]:
    """Return the parts of a parsed project that Comity reads, in the format of `manifest.json`."""
    metadata = {
        "adapter_type": manifest.metadata.adapter_type,
        "project_name": manifest.metadata.project_name,
    }
    macros = {
        name: {"macro_sql": macro.macro_sql, "depends_on": {"macros": macro.depends_on.macros}}
        for name, macro in manifest.macros.items()
    }
    return {**_copy_graph(manifest), "metadata": metadata, "macros": macros}


def _copy_graph(manifest: Any) -> dict[str, dict[str, Any]]:
    """Return the project's graph as dictionaries. dbt 1.12 has views that serialize a node on every access."""
    sections = ("nodes", "sources", "functions", "exposures")
    return {name: dict(manifest.flat_graph.get(name, {})) for name in sections}


def get_task_adapter(task: Any) -> Any:
    return import_module("dbt.adapters.factory").get_adapter(task.config)


def list_selected_relations(task: Any, selected: Iterable[str]) -> dict[str, Relation]:
    """Return the relation of each model, seed, and snapshot among a task's selected nodes, keyed by unique ID."""
    adapter = get_task_adapter(task)
    nodes = map(task.manifest.nodes.get, selected)
    return {
        node.unique_id: identify_relation(adapter, node)
        for node in nodes
        if node is not None and node.is_refable and not node.is_ephemeral_model
    }


def _install_selection_check(check: SelectionCheck) -> None:
    """Patch dbt to call `check` before any command that builds models, including `dbt retry`, starts its work."""
    builders = import_module("dbt.task.run").RunTask, import_module("dbt.task.clone").CloneTask

    def check_and_execute(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        task: Any = arguments["self"]
        link_task_sources(task)
        selected = list_selected_relations(task, arguments["selected_uids"])
        if isinstance(arguments["self"], builders) and (problem := check(task.manifest, selected)):
            raise get_dbt_error_class()(f"Comity: {problem}")
        return original()

    patch_method(
        import_module("dbt.task.runnable").GraphRunnableTask, "execute_with_hooks", check_and_execute
    )


def require_supported_dbt(apis: Mapping[str, Iterable[str]] = REQUIRED_DBT_APIS) -> None:
    """Raise `ConfigError` unless the installed dbt has all of the `apis`, with matching parameters."""
    for module, uses in apis.items():
        for use in uses:
            name, _, parameters = use.partition("(")
            try:
                function = functools.reduce(getattr, name.split("."), import_module(module))
                used = parameters.rstrip(")").split(", ")
                problem = _find_signature_mismatch(function, used) if parameters else ""
            except (ImportError, AttributeError) as exc:
                problem = str(exc)
            if problem:
                reject_dbt_2()
                first, last = SUPPORTED_VERSIONS
                raise ConfigError(
                    f"dbt-core {_get_installed_dbt_version()} is not supported. Governed models require"
                    f" {module}.{use}, but it is missing or has changed ({problem}). Install a dbt-core"
                    f" version from {first} to {last}: pip install 'dbt-core~={last}.0' {WHEEL_OPTION}"
                )


def _find_signature_mismatch(function: Any, used: list[str]) -> str:
    """Describe how a dbt function's parameters differ from the parameter names that Comity relies on (`used`).

    Return an empty string if they match.
    """
    parameters = signature(function).parameters
    if missing := [name for name in used if name not in parameters and name != "..."]:
        return f"it has no parameter {missing[0]!r}"
    required = [
        param.name
        for param in parameters.values()
        if param.default is param.empty and param.kind not in (param.VAR_POSITIONAL, param.VAR_KEYWORD)
    ]
    extra_required = [] if "..." in used else [name for name in required if name not in used]
    return f"it requires the additional parameter {extra_required[0]!r}" if extra_required else ""


def _get_installed_dbt_version() -> str:
    try:
        return version("dbt-core")
    except PackageNotFoundError:
        return "(not installed)"


def _refuse_command(name: str, *_: object, **__: object) -> None:
    from click import ClickException

    raise ClickException(f"Comity cannot enforce permits with `dbt {name}`. Use `dbt build` or `dbt run`.")


def _report_failure(enforcer: ModelEnforcer, model: DbtModel, error: Exception, *, is_stored: bool) -> None:
    if is_stored:
        enforcer.on_stored_failure(model)
    elif was_rejected(model, error):
        enforcer.on_rejected_build(model)


def install_enforcement_hooks(enforcer: ModelEnforcer) -> None:
    """Patch dbt so that `enforcer` sees every node selection, model build, and failed test query in this process."""
    run = import_module("dbt.task.run")
    bypass_check = BypassCheck(functools.partial(_check_bypassed_table, enforcer))
    bypass_check.install()
    watch_hidden_sources(enforcer.on_hidden_source)

    def select_without_excluded_nodes(original: Callable[[], Any], arguments: Mapping[str, Any]) -> set[str]:
        if problem := check_parsed_manifest(enforcer, (selector := arguments["self"]).manifest):
            raise get_dbt_error_class()(problem)
        selected: set[str] = original()
        disable_continue_on_error(selector.manifest, selected)
        excluded: set[str] = selector.full_graph.nodes() & enforcer.excluded_nodes
        descendants: set[str] = selector.full_graph.select_children(excluded)
        return selected - excluded - descendants

    def build_model(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        model = DbtModel(arguments["self"].adapter, arguments["model"], arguments["context"])
        has_stored_result = watch_commit(model)
        try:
            _prepare_build(enforcer, model, arguments)
            watch_writes(model)
            result, is_built = run_materialization(original, arguments["model"], arguments["context"])
        except Exception as exc:
            _report_failure(enforcer, model, exc, is_stored=has_stored_result())
            if reason := enforcer.explain_error(model, exc):
                raise model.build_dbt_error(f"{exc}\n{reason}") from exc
            raise
        if not is_built:
            return result
        # A microbatch model is checked after its last batch.
        if not isinstance(arguments["self"], run.MicrobatchBatchRunner):
            with model.translate_driver_errors():
                enforcer.on_after_build(model)
        bypass_check.mark_built(arguments["self"], arguments["model"])
        return result

    def build_batches(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        result = original()
        if bypass_check.is_bypassed(arguments["self"], result):
            return result
        adapter = arguments["self"].adapter
        node = arguments["model"]
        # The batches have closed this thread's connection.
        model = DbtModel(adapter, node, {})
        with adapter.connection_named(node.unique_id, node), model.translate_driver_errors():
            # If no batch ran, the table may not exist.
            enforcer.on_after_build(
                model, built=str(result.status) != "error" and model.get_relation() is not None
            )
        return result

    patch_method(
        import_module("dbt.graph.selector").NodeSelector, "get_selected", select_without_excluded_nodes
    )
    patch_method(import_module("dbt.task.test").TestRunner, "execute", functools.partial(_run_test, enforcer))
    patch_method(
        run.ModelRunner, "on_skip", functools.partial(_report_model_reached, enforcer, is_skipped=True)
    )
    patch_method(
        run.ModelRunner, "safe_run", functools.partial(_report_model_reached, enforcer, is_skipped=False)
    )
    patch_method(
        import_module("dbt.task.runnable"),
        "mark_node_as_skipped",
        functools.partial(_report_canceled_node, enforcer),
    )
    patch_method(run.RunTask, "before_run", functools.partial(_check_inputs, enforcer))
    patch_method(run.RunTask, "execute_nodes", functools.partial(_check_unbuilt_models, enforcer))
    patch_method(run.ModelRunner, "_execute_model", build_model)
    patch_method(run.MicrobatchBatchRunner, "_execute_model", build_model)
    patch_method(run.MicrobatchModelRunner, "execute", build_batches)
    if hasattr(run.ModelRunner, _LATEST_VIEW_METHOD):
        patch_method(run.ModelRunner, _LATEST_VIEW_METHOD, _check_latest_view_name)


def _check_inputs(enforcer: ModelEnforcer, original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
    status = original()
    enforcer.on_before_models(get_task_adapter(arguments["self"]), arguments["selected_uids"])
    return status


def _check_unbuilt_models(
    enforcer: ModelEnforcer, original: Callable[[], Any], arguments: Mapping[str, Any]
) -> Any:
    try:
        return original()
    finally:
        enforcer.on_after_models(get_task_adapter(arguments["self"]))


def _check_bypassed_table(enforcer: ModelEnforcer, runner: Any) -> str:
    # Other batches may still be writing the table.
    if isinstance(runner, import_module("dbt.task.run").MicrobatchBatchRunner):
        return ""
    try:
        with runner.adapter.connection_named(runner.node.unique_id, runner.node):
            return enforcer.on_build_bypassed(DbtModel(runner.adapter, runner.node, {}))
    except Exception as exc:  # noqa: BLE001  # each driver has its own exceptions, which may quote values
        return f"Checking the table raised {type(exc).__name__}."


def _report_model_reached(
    enforcer: ModelEnforcer, original: Callable[[], Any], arguments: Mapping[str, Any], *, is_skipped: bool
) -> Any:
    enforcer.on_model_reached(arguments["self"].node.unique_id, is_skipped=is_skipped)
    return original()


def _report_canceled_node(
    enforcer: ModelEnforcer, original: Callable[[], Any], arguments: Mapping[str, Any]
) -> Any:
    """Report a node that `--fail-fast` or a failed hook cancels. If dbt has already tried it, that attempt counts."""
    enforcer.on_model_reached(arguments["node"].unique_id, is_skipped=True)
    return original()


def _prepare_build(enforcer: ModelEnforcer, model: DbtModel, arguments: Mapping[str, Any]) -> None:
    try:
        with model.translate_driver_errors():
            enforcer.on_before_build(model)
    except Exception:
        # Undo the model's session settings, such as its Snowflake warehouse, as dbt does after a build.
        with suppress(Exception):
            arguments["self"].adapter.post_model_hook(arguments["context_config"], arguments["hook_ctx"])
        raise


def _run_test(enforcer: ModelEnforcer, original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
    """Run a dbt test, or skip it with a warning if it reads a withheld column, so that the run continues."""
    adapter = arguments["self"].adapter
    test = DbtModel(adapter, arguments["test"], {})
    enforcer.on_before_test(test)
    if not (reason := enforcer.explain_untestable_column(test)):
        try:
            return original()
        except Exception as exc:
            if not (reason := enforcer.explain_error(test, exc)):
                raise
    adapter.connections.rollback_if_open()
    if not test.is_unit_test and (outcome := drop_stored_failures(test)):
        reason += f". An earlier run stored this test's failures in {test.name}. {outcome}"
    return _build_skipped_test_result(arguments["test"], reason)


def _build_skipped_test_result(node: Any, reason: str) -> Any:
    results = import_module("dbt.contracts.results")
    return results.RunResult(
        node=node,
        status=results.TestStatus.Warn,
        timing=[],
        thread_id=threading.current_thread().name,
        execution_time=0,
        message=SKIPPED_TEST_PREFIX + reason,
        adapter_response={},
        failures=1,
    )


def disable_continue_on_error(manifest: Any, selected: Iterable[str]) -> None:
    """Keep dbt 1.12 from continuing downstream of a failed model, where it would read an earlier run's table."""
    for name in selected:
        config: Any = getattr(manifest.nodes.get(name), "config", None)
        if getattr(config, "on_error", None):
            config.on_error = None


def check_parsed_manifest(enforcer: ModelEnforcer, manifest: Any) -> str:
    """Return a message if dbt parsed different files from those that the members voted on, or else `""`."""
    # Exclude generic tests, which are also macros.
    macros = (macro for macro in manifest.macros.values() if not macro.name.startswith("test_"))
    files = {(macro.package_name, macro.original_file_path) for macro in macros}
    project = import_module("dbt.flags").get_flags().PROJECT_DIR
    return enforcer.check_parsed_project(project, _copy_graph(manifest), files)


def _check_latest_view_name(original: Callable[[], Any], arguments: Mapping[str, Any]) -> str:
    """Return the name of the view that dbt 1.12 creates to point to the latest version of a versioned model.

    Raise an error if another model already has that name, because the view would replace that model.
    """
    name = str(original())
    node = arguments["model"]
    for other in arguments["manifest"].nodes.values():
        if not other.is_relational or other.is_ephemeral_model or other.unique_id == node.unique_id:
            continue
        if (other.database, other.schema, other.alias.lower()) == (node.database, node.schema, name.lower()):
            raise get_dbt_error_class()(
                f"The view for the latest version of {node.name} would replace {other.unique_id}. Give the"
                " view a different name with `latest_version_pointer: {alias: NAME}`."
            )
    return name

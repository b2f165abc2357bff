"""Checks that the installed Dagster version is supported and has the internal APIs that Comity uses.

Only the modules in this package use those APIs. `explain_import_errors` checks the names that a module imports, and
`check_dagster_compatibility` checks all other names. Neither function imports a module that Comity wouldn't use
anyway.
"""

from __future__ import annotations

import contextlib
import importlib.util
import inspect
import pkgutil
import re
import sys
from collections.abc import Generator, Iterable, Mapping
from typing import Final

from comity.protocol.errors import ConfigError

DAGSTER_VERSIONS: Final = ((1, 12), (1, 14))
"""The first supported version and the first unsupported version. They match the range in the `dagster` extra."""

LOAD_INPUT: Final = "_load_input_with_input_manager"
"""The only function through which Dagster calls an IO manager or input manager to load a step's input."""
TYPE_CHECK_OUTPUT: Final = "_type_check_and_store_output"
"""The only function that receives each step output with all of its metadata before the event log does."""
ITER_RESULTS: Final = "_step_output_error_checked_user_event_sequence"
"""The generator from which a step takes its function's results. It ends after the last of them has been stored."""
STORE_OUTPUT: Final = "_store_output"
"""The only function through which Dagster stores a step's output."""
BUILD_ASSET_EVENTS: Final = "_get_output_asset_events"
LOG_MATERIALIZATION: Final = "_log_materialization_or_observation_events_for_asset"
"""The function that reports a stored output in the event log, including an output that has no value."""
CAPTURE_STEP_EXCEPTION: Final = "capture_step_exception"
"""The method through which a step's context receives the step's final error, after the last retry."""
FETCH_INPUT_VERSIONS: Final = "fetch_external_input_asset_version_info"
"""The method in which Dagster first applies a step's partition mappings, before it loads any input."""
CREATE_REPOSITORY: Final = "_create_repository_using_definitions_args"
"""The function that receives all assets of a code location, after any `Definitions.merge`."""
LOG_EVENT: Final = "log_event"
"""The method through which an op's function reports an event, on any kind of context."""
DBT_VERSION: Final = "_cli_version"
"""The attribute in which a `dagster-dbt` resource caches the dbt version. The resource starts dbt to get this value."""
METADATA_ACCUMULATOR: Final = "_metadata_accumulator"
"""The attribute of a step's context that collects the metadata that the step's function adds to outputs and assets."""
EXECUTE_IN_CHILD: Final = "_execute_command_in_child_process"
"""The function in which Dagster's default executor runs a step in the step's own process."""
CREATE_EXECUTOR: Final = "create_executor"
"""The function that a run worker calls once, after it loads the definitions and before it starts any step."""
EXECUTE_STEP: Final = "core_dagster_event_sequence_for_step"
"""The generator that executes a step, from loading its inputs to storing its outputs."""
ATTEMPT_STEP: Final = "dagster_event_sequence_for_step"
"""The generator around `EXECUTE_STEP` that turns the step's errors into failures and retries."""

_EXISTS_ONLY: Final = 0
_INSTANCE_ATTRIBUTE: Final = -1
_REQUIRED_NAMES: Final[Mapping[str, Mapping[str, int]]] = {
    # Steps and definitions
    "dagster:OpDefinition": {"compute_fn": _EXISTS_ONLY, "_compute_fn": _INSTANCE_ATTRIBUTE},
    "dagster:OpExecutionContext": {
        "get": _EXISTS_ONLY,
        "get_step_execution_context": _EXISTS_ONLY,
        LOG_EVENT: 2,
    },
    "dagster:GraphDefinition": {
        "node_defs": _EXISTS_ONLY,
        "resolve_output_to_origin": 3,
        "resolve_output_to_origin_op_def": 2,
    },
    "dagster:OutputContext": {"consume_logged_metadata": 1},
    "dagster:AssetsDefinition": {
        "is_executable": _EXISTS_ONLY,
        "specs": _EXISTS_ONLY,
        "node_def": _EXISTS_ONLY,
        "node_check_specs_by_output_name": _EXISTS_ONLY,
    },
    "dagster:AssetCheckResult": {"resolve_target_check_key": _EXISTS_ONLY},
    "dagster._core.execution.context.system:StepExecutionContext": {
        "assets_def": _EXISTS_ONLY,
        "job_def": _EXISTS_ONLY,
        "repository_def": _EXISTS_ONLY,
        "node_handle": _EXISTS_ONLY,
        "previous_attempt_count": _EXISTS_ONLY,
        "scoped_resources_builder": _EXISTS_ONLY,
        "get_output_context": 3,
        CAPTURE_STEP_EXCEPTION: 2,
        FETCH_INPUT_VERSIONS: 1,
        METADATA_ACCUMULATOR: _INSTANCE_ATTRIBUTE,
    },
    "dagster._core.definitions.definitions_class": {CREATE_REPOSITORY: _EXISTS_ONLY},
    "dagster._core.execution.plan.inputs": {LOAD_INPUT: 2},
    "dagster._core.execution.plan.execute_step": {
        TYPE_CHECK_OUTPUT: 2,
        ITER_RESULTS: 2,
        STORE_OUTPUT: 3,
        LOG_MATERIALIZATION: 5,
    },
    "dagster._core.executor.child_process_executor": {EXECUTE_IN_CHILD: _EXISTS_ONLY},
    "dagster._core.execution.context_creation_job": {CREATE_EXECUTOR: 1},
    "dagster._core.execution.plan.execute_plan": {EXECUTE_STEP: 1, ATTEMPT_STEP: 2},
    "dagster._core.definitions.node_definition:NodeDefinition": {"_tags": _INSTANCE_ATTRIBUTE},
    "dagster:JobDefinition": {"all_node_defs": _EXISTS_ONLY, "asset_layer": _EXISTS_ONLY},
    "dagster:RepositoryDefinition": {"asset_graph": _EXISTS_ONLY},
    "dagster:PartitionsDefinition": {"get_partition_keys_in_range": 2},
    "dagster._core.definitions.assets.job.asset_layer:AssetLayer": {
        "asset_graph": _EXISTS_ONLY,
        "executable_asset_keys": _EXISTS_ONLY,
    },
    "dagster._core.definitions.assets.graph.asset_graph:AssetGraph": {"assets_defs": _EXISTS_ONLY},
    # IO managers
    "dagster:InputContext": {
        "_dagster_type": _INSTANCE_ATTRIBUTE,
        "_definition_metadata": _INSTANCE_ATTRIBUTE,
        "_resources_cm": _INSTANCE_ATTRIBUTE,
        "_asset_partitions_subset": _INSTANCE_ATTRIBUTE,
        "_asset_partitions_def": _INSTANCE_ATTRIBUTE,
        "_partition_key": _INSTANCE_ATTRIBUTE,
    },
    "dagster._core.storage.db_io_manager:DbIOManager": {
        "_get_table_slice": 3,
        "_db_client": _INSTANCE_ATTRIBUTE,
        "_handlers_by_type": _INSTANCE_ATTRIBUTE,
    },
    "dagster._core.storage.upath_io_manager:UPathIOManager": {
        "_get_path": 2,
        "_get_paths_for_partitions": 2,
        "_base_path": _INSTANCE_ATTRIBUTE,
    },
    "dagster._core.storage.asset_value_loader:AssetValueLoader": {
        "_ensure_resource_instances_in_cache": 2,
        "_resource_instance_cache": _INSTANCE_ATTRIBUTE,
    },
    "dagster._core.execution.build_resources": {"ephemeral_instance_if_missing": 1},
    # Runs, launchers, and the queue
    "dagster:DagsterEvent": {"job_enqueue": 1},
    "dagster:DagsterInstance": {
        "add_run_tags": 3,
        "get_asset_records": 2,
        "get_materialized_partitions": 2,
        "get_runs": 2,
        "get_settings": 2,
        "report_dagster_event": 3,
        "report_engine_event": 3,
        "report_run_canceled": 3,
        "report_run_failed": 4,
        "run_retries_max_retries": _EXISTS_ONLY,
        "run_retries_retry_on_asset_or_op_failure": _EXISTS_ONLY,
    },
    "dagster._core.launcher.base:RunLauncher": {
        "_instance": _EXISTS_ONLY,
        "check_run_worker_health": 2,
        "launch_run": 2,
        "resume_run": 2,
    },
    "dagster._core.run_coordinator.queued_run_coordinator:QueuedRunCoordinator": {
        "cancel_run": 2,
        "dequeue_interval_seconds": _EXISTS_ONLY,
        "get_run_queue_config": 1,
    },
    "dagster._core.run_coordinator.queued_run_coordinator:RunQueueConfig": {
        "tag_concurrency_limits": _EXISTS_ONLY
    },
    "dagster._core.remote_representation.external:RemoteRepository": {
        "asset_graph": _EXISTS_ONLY,
        "repository_snap": _INSTANCE_ATTRIBUTE,
    },
    "dagster._core.snap.execution_plan_snapshot:ExecutionPlanSnapshot": {
        "steps": _EXISTS_ONLY,
        "step_keys_to_execute": _EXISTS_ONLY,
    },
    "dagster._core.storage.dagster_run:DagsterRun": {"remote_job_origin": _EXISTS_ONLY},
    "dagster._core.remote_origin:RemoteJobOrigin": {"repository_origin": _EXISTS_ONLY},
    "dagster._core.remote_origin:RemoteRepositoryOrigin": {"get_label": 1},
    "dagster._serdes:ConfigurableClassData": {"rehydrate": 2},
}
"""The Dagster names that Comity relies on, keyed by module or class. A positive number is the argument count with which
Comity calls or replaces that function. `_INSTANCE_ATTRIBUTE` marks an attribute that is set in `__init__`.
"""
_REQUIRED_DBT_NAMES: Final[Mapping[str, Mapping[str, int]]] = {
    "dagster_dbt:DbtCliResource": {DBT_VERSION: _EXISTS_ONLY},
    "dagster_dbt.core.dbt_cli_invocation:DbtCliInvocation": {"run": _EXISTS_ONLY},
}
"""The `dagster-dbt` names that Comity relies on. They are checked only if the project has imported that package."""
_EVENT_LOG: Final = "dagster._core.storage.event_log.base"
_REQUIRED_EVENT_LOG_NAMES: Final[Mapping[str, Mapping[str, int]]] = {
    f"{_EVENT_LOG}:AssetRecord": {"asset_entry": _EXISTS_ONLY},
    f"{_EVENT_LOG}:AssetEntry": {"asset_details": _EXISTS_ONLY, "last_materialization": _EXISTS_ONLY},
    "dagster._core.assets:AssetDetails": {"last_wipe_timestamp": _EXISTS_ONLY},
}
"""These names are checked only if Dagster has loaded its event log, which is slow to import."""


@contextlib.contextmanager
def explain_import_errors() -> Generator[None]:
    """Turn a failed import from Dagster inside this context into an error that says what to install.

    Raises:
        ModuleNotFoundError: if Dagster is not installed.
        `ConfigError`: if the Dagster version is unsupported or lacks an imported name.
    """
    if importlib.util.find_spec("dagster") is None:
        raise ModuleNotFoundError(
            "comity.dagster_bridge requires Dagster. Install the `dagster` extra from the same source as"
            " Comity: pip install '/path/to/comity[dagster]'",
            name="dagster",
        )
    try:
        yield
    except ImportError as exc:
        module = exc.name or ""
        if module.partition(".")[0] not in ("dagster", "dagster_shared"):
            raise
        _require_supported_version()
        raise _build_changed_api_error(
            [".".join([module, *re.findall(r"import name '(\w+)'", str(exc))])]
        ) from exc


def check_dagster_compatibility() -> None:
    """Raise `ConfigError` if the installed Dagster is unsupported or lacks internal APIs that Comity needs."""
    _require_supported_version()
    checked = {
        **_REQUIRED_NAMES,
        **(_REQUIRED_DBT_NAMES if "dagster_dbt" in sys.modules else {}),
        **(_REQUIRED_EVENT_LOG_NAMES if _EVENT_LOG in sys.modules else {}),
    }
    missing = [
        f"{owner_path.rpartition(':')[2]}.{name}"
        for owner_path, names in checked.items()
        for name, argument_count in names.items()
        if not _has_compatible_attribute(owner_path, name, argument_count)
    ]
    if missing:
        raise _build_changed_api_error(missing)


def _has_compatible_attribute(owner_path: str, name: str, argument_count: int) -> bool:
    try:
        owner = pkgutil.resolve_name(owner_path)
        if argument_count == _INSTANCE_ATTRIBUTE:
            return name in inspect.unwrap(owner.__init__).__code__.co_names
        attribute = getattr(owner, name)
        if argument_count:
            inspect.signature(attribute).bind(*range(argument_count))
    except (ImportError, AttributeError, TypeError):
        return False
    return True


def _require_supported_version() -> None:
    first, below = DAGSTER_VERSIONS
    version = _get_dagster_version()
    if not first <= tuple(int(part) for part in version.split(".")[:2] if part.isdigit()) < below:
        raise ConfigError(
            f"This version of Comity does not support Dagster {version}. Install"
            f" dagster>={'.'.join(map(str, first))},<{'.'.join(map(str, below))}."
        )


def _build_changed_api_error(missing: Iterable[str]) -> ConfigError:
    return ConfigError(
        f"Dagster {_get_dagster_version()} changed internal APIs that Comity depends on:"
        f" {', '.join(missing)}. Downgrade"
        " Dagster or upgrade Comity."
    )


def _get_dagster_version() -> str:
    import dagster as dg

    return dg.__version__

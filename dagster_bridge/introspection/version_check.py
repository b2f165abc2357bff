"""Checks that the installed Dagster is a supported version, and has the internal names that the bridge uses.

Only modules of this package use them. A name that a module imports is checked by `importing`, and any other name by
`check_dagster`. Neither imports a module that the bridge does not use anyway.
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
"""The first supported version, and the first version that is not supported: as in the extra `dagster`."""

LOADING: Final = "_load_input_with_input_manager"
"""The one function through which Dagster has any IO manager or input manager load an input of a step."""
PASSING: Final = "_type_check_and_store_output"
"""The one function that gets each output of a step with all its metadata, before the event log does."""
STORING: Final = "_store_output"
"""The one function through which Dagster stores an output of a step."""
SAYING: Final = "_log_materialization_or_observation_events_for_asset"
"""The function that then says so in the event log, also of outputs that have no value."""
FAILING: Final = "capture_step_exception"
"""How a step's context is told why the step has failed for good, after its last retry."""
MAPPING: Final = "fetch_external_input_asset_version_info"
"""The method in which Dagster first applies a step's partition mappings, before it loads any input."""
RESOLVING: Final = "_create_repository_using_definitions_args"
"""The function that receives all assets of a code location, after any `Definitions.merge`."""
REPORTING: Final = "log_event"
"""How a function reports an event through its context, whichever context that is."""
DBT_VERSION: Final = "_cli_version"
"""How a resource of `dagster-dbt` keeps the version of dbt, for which it starts dbt."""
ATTACHED: Final = "_metadata_accumulator"
"""The attribute of a step's context with the metadata that its function adds to outputs and assets."""
IN_CHILD: Final = "_execute_command_in_child_process"
"""The function in which Dagster's default executor runs a step, in the step's own process."""
CREATE_EXECUTOR: Final = "create_executor"
"""The function that a run worker calls once, after it loads the definitions and before it starts any step."""
EXECUTE_STEP: Final = "core_dagster_event_sequence_for_step"
"""The generator that executes a step, from loading its inputs to storing its outputs."""

_READ: Final = 0
_KEPT: Final = -1
_NAMES: Final[Mapping[str, Mapping[str, int]]] = {
    # Steps and definitions
    "dagster:OpDefinition": {"compute_fn": _READ, "_compute_fn": _KEPT},
    "dagster:OpExecutionContext": {"get": _READ, "get_step_execution_context": _READ, REPORTING: 2},
    "dagster:GraphDefinition": {
        "node_defs": _READ,
        "resolve_output_to_origin": 3,
        "resolve_output_to_origin_op_def": 2,
    },
    "dagster:OutputContext": {"consume_logged_metadata": 1},
    "dagster:AssetsDefinition": {"node_def": _READ, "node_check_specs_by_output_name": _READ},
    "dagster:AssetCheckResult": {"resolve_target_check_key": _READ},
    "dagster._core.execution.context.system:StepExecutionContext": {
        "assets_def": _READ,
        "node_handle": _READ,
        "previous_attempt_count": _READ,
        "scoped_resources_builder": _READ,
        "get_output_context": 3,
        FAILING: 2,
        MAPPING: 1,
        ATTACHED: _KEPT,
    },
    "dagster._core.definitions.definitions_class": {RESOLVING: _READ},
    "dagster._core.execution.plan.inputs": {LOADING: 2},
    "dagster._core.execution.plan.execute_step": {PASSING: 2, STORING: 3, SAYING: 5},
    "dagster._core.executor.child_process_executor": {IN_CHILD: _READ},
    "dagster._core.execution.context_creation_job": {CREATE_EXECUTOR: 1},
    "dagster._core.execution.plan.execute_plan": {EXECUTE_STEP: 1},
    "dagster._core.definitions.node_definition:NodeDefinition": {"_tags": _KEPT},
    "dagster:JobDefinition": {"all_node_defs": _READ},
    # IO managers
    "dagster:InputContext": {
        "_dagster_type": _KEPT,
        "_definition_metadata": _KEPT,
        "_resources_cm": _KEPT,
        "_asset_partitions_subset": _KEPT,
        "_asset_partitions_def": _KEPT,
        "_partition_key": _KEPT,
    },
    "dagster._core.storage.db_io_manager:DbIOManager": {"_get_table_slice": 3, "_db_client": _KEPT},
    "dagster._core.storage.upath_io_manager:UPathIOManager": {
        "_get_path": 2,
        "_get_paths_for_partitions": 2,
        "_base_path": _KEPT,
    },
    "dagster._core.storage.asset_value_loader:AssetValueLoader": {
        "_ensure_resource_instances_in_cache": 2,
        "_resource_instance_cache": _KEPT,
    },
    # Runs, launchers and the queue
    "dagster:DagsterEvent": {"job_enqueue": 1},
    "dagster:DagsterInstance": {
        "add_run_tags": 3,
        "get_settings": 2,
        "report_dagster_event": 3,
        "report_engine_event": 3,
        "report_run_canceled": 3,
        "report_run_failed": 4,
        "run_retries_max_retries": _READ,
        "run_retries_retry_on_asset_or_op_failure": _READ,
    },
    "dagster._core.launcher.base:RunLauncher": {
        "_instance": _READ,
        "check_run_worker_health": 2,
        "launch_run": 2,
        "resume_run": 2,
    },
    "dagster._core.run_coordinator.queued_run_coordinator:QueuedRunCoordinator": {
        "cancel_run": 2,
        "dequeue_interval_seconds": _READ,
        "get_run_queue_config": 1,
    },
    "dagster._core.run_coordinator.queued_run_coordinator:RunQueueConfig": {"tag_concurrency_limits": _READ},
    "dagster._core.remote_representation.external:RemoteRepository": {
        "asset_graph": _READ,
        "repository_snap": _KEPT,
    },
    "dagster._core.snap.execution_plan_snapshot:ExecutionPlanSnapshot": {
        "steps": _READ,
        "step_keys_to_execute": _READ,
    },
    "dagster._core.storage.dagster_run:DagsterRun": {"remote_job_origin": _READ},
    "dagster._serdes:ConfigurableClassData": {"rehydrate": 2},
}
"""By module or class: its names. A number is that of the arguments with which the bridge calls or replaces a function.
A `_KEPT` name is an attribute that an object gets when it is made."""
_DBT_NAMES: Final[Mapping[str, Mapping[str, int]]] = {
    "dagster_dbt:DbtCliResource": {DBT_VERSION: _READ},
    "dagster_dbt.core.dbt_cli_invocation:DbtCliInvocation": {"run": _READ},
}
"""Names of `dagster-dbt`. They are checked if the project has imported it."""


@contextlib.contextmanager
def explain_import_errors() -> Generator[None]:
    """Say what to install if a module of the bridge cannot be imported because of Dagster.

    Raises:
        ModuleNotFoundError: Dagster is not installed.
        ConfigError: the version is not supported, or lacks a name that the module imports.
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
    """Raise `ConfigError` if this Dagster is not supported, or has changed names that the bridge needs."""
    _require_supported_version()
    checked = {**_NAMES, **(_DBT_NAMES if "dagster_dbt" in sys.modules else {})}
    gone = [
        f"{place.rpartition(':')[2]}.{name}"
        for place, names in checked.items()
        for name, arguments in names.items()
        if not _has_compatible_attribute(place, name, arguments)
    ]
    if gone:
        raise _build_changed_api_error(gone)


def _has_compatible_attribute(place: str, name: str, arguments: int) -> bool:
    try:
        owner = pkgutil.resolve_name(place)
        if arguments == _KEPT:
            return name in inspect.unwrap(owner.__init__).__code__.co_names
        attribute = getattr(owner, name)
        if arguments:
            inspect.signature(attribute).bind(*range(arguments))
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


def _build_changed_api_error(gone: Iterable[str]) -> ConfigError:
    return ConfigError(
        f"Dagster {_get_dagster_version()} changed internal APIs that Comity depends on: {', '.join(gone)}. Downgrade"
        " Dagster or upgrade Comity."
    )


def _get_dagster_version() -> str:
    import dagster as dg

    return dg.__version__

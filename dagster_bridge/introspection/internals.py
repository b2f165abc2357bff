"""Finds every op in the definitions, and patches the ops and Dagster's internals so that they call Comity's gate.

The *gate* is the check that obtains a permit before a step runs. No public Dagster hook runs before every step, so each
op's function is replaced in place. Dagster's functions for loading inputs, storing outputs, and running dbt are patched
too. This module also wraps the other non-public parts of Dagster's steps and definitions.

`dagster_bridge/introspection/version_check.py` checks that the names used here exist in the installed Dagster. Tests
fail if a new Dagster release uses them differently (tests/dagster_bridge/introspection/test_canaries.py). Tested with
Dagster 1.12.0 and 1.13.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
import traceback
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError
from importlib.metadata import version as installed_version
from pathlib import Path
from subprocess import Popen
from types import SimpleNamespace
from typing import Any, Final, Protocol, TypeAlias, cast

import dagster as dg
from dagster._core.definitions.assets.definition.cacheable_assets_definition import CacheableAssetsDefinition
from dagster._core.definitions.assets.graph.base_asset_graph import BaseAssetGraph
from dagster._core.definitions.decorators.op_decorator import DecoratedOpFunction
from dagster._core.definitions.partitions.context import partition_loading_context
from dagster._core.definitions.target import AutomationTarget
from dagster._core.definitions.utils import NoValueSentinel
from dagster._core.errors import DagsterExecutionHandleOutputError, DagsterInvariantViolationError
from dagster._core.execution.context.system import StepExecutionContext
from dagster._core.execution.plan import execute_plan, execute_step
from dagster._core.execution.plan import inputs as plan_inputs
from dagster._core.execution.plan.utils import op_execution_error_boundary
from dagster._core.storage.fs_io_manager import PickledObjectFilesystemIOManager
from dagster._core.storage.mem_io_manager import InMemoryIOManager
from dagster._core.storage.upath_io_manager import UPathIOManager
from dagster_shared.check import CheckError

from comity.dagster_bridge.introspection.version_check import (
    ATTEMPT_STEP,
    BUILD_ASSET_EVENTS,
    CAPTURE_STEP_EXCEPTION,
    CREATE_REPOSITORY,
    DBT_VERSION,
    EXECUTE_IN_CHILD,
    FETCH_INPUT_VERSIONS,
    ITER_RESULTS,
    LOAD_INPUT,
    LOG_EVENT,
    LOG_MATERIALIZATION,
    METADATA_ACCUMULATOR,
    STORE_OUTPUT,
    TYPE_CHECK_OUTPUT,
    explain_import_errors,
)
from comity.protocol.errors import ConfigError

__all__ = [
    "AssetGraph",
    "CheckError",
    "DagsterInvariantViolationError",
    "DecoratedOpFunction",
    "NoValueSentinel",
    "StepExecutionContext",
    "partition_loading_context",
]

AssetGraph: TypeAlias = BaseAssetGraph[Any]
"""The asset graph of a running job, or the asset graph of a code location as other processes see it."""

ErrorRedactor: TypeAlias = contextlib.AbstractContextManager[None]

NODES_MAX: Final = 100_000
"""The maximum number of ops and graphs in one code location, including nested ones. The limit also stops the traversal
of a definition that contains itself.
"""

_GATE_ATTRIBUTE: Final = "__comity_gate__"


class ComputeGate(Protocol):
    """The interface of a gate, which authorizes a step before its function runs and inspects the function's results."""

    def filter_event(self, context: StepExecutionContext, event: object) -> object:
        """Return the part of a step's event that Dagster may see, or raise an error if it may see nothing."""
        ...

    def on_outputs_stored(self, context: StepExecutionContext) -> None:
        """Handle the end of a step's function, after all of its outputs have been stored."""
        ...

    def on_step_failure(self, context: StepExecutionContext, error: BaseException) -> None:
        """Handle the failure of a step, given the error that Dagster displays."""
        ...

    def on_dbt_started(self, context: StepExecutionContext, process: Popen[bytes]) -> None:
        """Handle the start of a dbt command that `rewrite_dbt_command` has replaced."""
        ...

    def on_attempt_ended(self, context: StepExecutionContext, *, has_succeeded: bool) -> None:
        """Handle the end of an attempt, whether the step has succeeded, failed, or is going to be retried."""
        ...

    def check_mappings(self, context: StepExecutionContext) -> None:
        """Raise an error if the step's partition mappings could select the wrong partitions of an input."""
        ...

    def rewrite_dbt_command(self, context: StepExecutionContext, command: Sequence[str]) -> Sequence[str]:
        """Return the command that the step should run in place of the given dbt command."""
        ...

    def is_production_run(self, context: StepExecutionContext) -> bool:
        """Check whether the step uses the organization's node, outside of any preview or test."""
        ...

    def enter(self) -> ResultInspector | None:
        """Authorize the step just before its function runs, and raise an error if it may not run.

        Returns:
            An inspector for the function's results, or `None` if the results don't need to be inspected.
        """
        ...


class StorageHooks(Protocol):
    """Hooks that intercept all data passing between governed steps and the project's IO managers."""

    def load(self, gate: ComputeGate, manager: Any, context: dg.InputContext) -> object:
        """Load an input with an IO manager or input manager, and raise an error if the step may not read the input."""
        ...

    def inspect_and_redact_output(self, gate: ComputeGate, context: StepExecutionContext, output: Any) -> Any:
        """Return an output without the metadata that must not appear in Dagster's event log.

        The IO manager still receives all of the metadata.
        """
        ...

    def should_bypass_io_manager(self, context: StepExecutionContext, output: dg.Output[Any]) -> bool:
        """Check whether `on_output_stored` saves this output itself, so that it must not be passed to an IO manager."""
        ...

    def prepare_output(
        self, gate: ComputeGate, context: StepExecutionContext, output: dg.Output[Any]
    ) -> dg.Output[Any]:
        """Return the part of an output that Dagster may store, or raise an error if none of it may be stored."""
        ...

    def get_error_redactor(
        self, context: StepExecutionContext, output: dg.Output[Any]
    ) -> ErrorRedactor | None:
        """Return a context manager to run the IO manager in if its errors could reveal withheld values, or `None`."""
        ...

    def on_output_stored(self, gate: ComputeGate, context: dg.OutputContext, output: dg.Output[Any]) -> None:
        """Handle an output that was just stored, before Dagster logs the materialization.

        Raise an error to prevent Dagster from logging it.
        """
        ...

    def order_metadata(self, metadata: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return a materialization's merged metadata in the order in which Dagster's UI should list it."""
        ...

    def on_output_finished(self, context: StepExecutionContext) -> None:
        """Handle the end of Dagster's processing of an output, whether or not the output was stored."""
        ...


class ResultInspector(Protocol):
    """The interface for inspecting each result of a governed step before Dagster receives it."""

    def inspect_result(self, result: object) -> object:
        """Return the part of a step's result that Dagster may see, or raise an error if Dagster may see none of it."""
        ...

    def summarize_warnings(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that combines similar warnings about a step's results into one."""
        ...


def get_current_step() -> StepExecutionContext | None:
    """Return the context of the step that this thread is executing.

    The result is `None` outside of a run, for example when a test calls an asset's function directly.
    """
    try:
        context = dg.OpExecutionContext.get()
    except DagsterInvariantViolationError:
        return None
    return context.get_step_execution_context()


def is_step_process() -> bool:
    """Check whether Dagster's default executor started this process to run one step. If unsure, return `False`."""
    functions = (frame.f_code.co_name for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return EXECUTE_IN_CHILD in functions


def read_dotenv_variables(folder: Path) -> dict[str, str]:
    """Return the environment variables that `dagster dev` would read from the `.env` file in `folder`."""
    with explain_import_errors():
        from dagster._core.secrets.env_file import get_env_var_dict

    return get_env_var_dict(str(folder))


def create_pickle_io_manager(folder: Path) -> dg.IOManager:
    """Create Dagster's built-in IO manager that pickles values to files under `folder`.

    The public API, `dg.FilesystemIOManager`, isn't used because it needs a context that brings its own Dagster
    instance.
    """
    return PickledObjectFilesystemIOManager(base_dir=str(folder))  # type: ignore[no-untyped-call]


def get_code_location_name(run: dg.DagsterRun) -> str:
    """Return the name of the code location that a run was launched from, or `""` for an in-process run."""
    origin = run.remote_job_origin
    return origin.repository_origin.code_location_origin.location_name if origin is not None else ""


def build_check_evaluation(
    context: StepExecutionContext, result: dg.AssetCheckResult
) -> dg.AssetCheckEvaluation:
    """Convert an asset check result to an evaluation that identifies its asset and check.

    This works whether or not the run selects the check.

    Raises:
        dagster.DagsterInvariantViolationError: if the result doesn't belong to any check in this step's definition.
    """
    specs = _get_check_specs(context)
    check_names_by_asset: dict[dg.AssetKey, set[str]] = {}
    for key in specs:
        check_names_by_asset.setdefault(key.asset_key, set()).add(key.name)
    check = result.resolve_target_check_key(check_names_by_asset)
    return dg.AssetCheckEvaluation(
        check.asset_key, check.name, result.passed, metadata=result.metadata, severity=result.severity
    )


def is_blocking_check(context: StepExecutionContext, evaluation: dg.AssetCheckEvaluation) -> bool:
    """Check whether an asset check blocks downstream assets, according to its evaluation or its definition."""
    spec = _get_check_specs(context).get(dg.AssetCheckKey(evaluation.asset_key, evaluation.check_name))
    return bool(evaluation.blocking) or (spec is not None and spec.blocking)


def _get_check_specs(context: StepExecutionContext) -> dict[dg.AssetCheckKey, dg.AssetCheckSpec]:
    assets_def = context.assets_def
    specs = assets_def.node_check_specs_by_output_name.values() if assets_def is not None else ()
    return {spec.key: spec for spec in specs}


def drop_asset_metadata(context: StepExecutionContext) -> list[str]:
    """Remove the metadata that a step added with `context.add_asset_metadata`, and return the removed keys.

    Metadata from `context.add_output_metadata` is left in place, because Dagster merges it into the `Output` objects,
    which are stripped separately.
    """
    accumulator = getattr(context, METADATA_ACCUMULATOR)
    entries: Mapping[Any, Mapping[str, object]] = accumulator.per_output_metadata
    output_entries = {handle: added for handle, added in entries.items() if not hasattr(handle, "asset_key")}
    setattr(context, METADATA_ACCUMULATOR, type(accumulator)(per_output_metadata=output_entries))
    return [key for handle, added in entries.items() if handle not in output_entries for key in added]


@contextlib.contextmanager
def _expose_metadata_to_manager(
    context: StepExecutionContext, metadata: Mapping[str, Any]
) -> Generator[None]:
    """Temporarily pass an output's full metadata to its IO manager, while keeping the metadata out of the event log.

    The IO manager may log metadata of its own. Any entries that repeat the output's metadata are filtered out.
    """
    untyped: Any = context
    original = untyped.get_output_context

    def is_repeated(key: str, value: Any) -> bool:
        # An equal number under a different key is a coincidence, and the `comity/` entries are Comity's own.
        is_number = isinstance(getattr(value, "value", None), (int, float))
        return not key.startswith("comity/") and (
            metadata.get(key) == value or (not is_number and value in metadata.values())
        )

    def get_output_context(handle: Any, _: object = None) -> Any:
        output_context = original(handle, metadata)
        consume = output_context.consume_logged_metadata
        output_context.consume_logged_metadata = lambda: {
            k: value for k, value in consume().items() if not is_repeated(k, value)
        }
        return output_context

    untyped.get_output_context = get_output_context
    try:
        yield
    finally:
        del untyped.get_output_context


@contextlib.contextmanager
def _redact_io_manager_errors(
    context: StepExecutionContext, redactor: ErrorRedactor | None
) -> Generator[None]:
    """Temporarily run a step's IO manager inside `redactor`, which intercepts its errors before Dagster sees them."""
    if redactor is None:
        yield
        return
    untyped: Any = context
    original = untyped.get_io_manager

    def handle_output(handle: Any, output_context: dg.OutputContext, value: object) -> Iterator[Any]:
        with redactor:
            events = original(handle).handle_output(output_context, value)
            yield from events if inspect.isgenerator(events) else filter(None, [events])

    def get_redacting_manager(handle: Any) -> object:
        return SimpleNamespace(handle_output=functools.partial(handle_output, handle))

    untyped.get_io_manager = get_redacting_manager
    try:
        yield
    finally:
        del untyped.get_io_manager


def wrap_as_io_manager_errors(
    context: StepExecutionContext, output_name: str
) -> contextlib.AbstractContextManager[None]:
    """Return a context manager that reports errors as IO manager errors, so that the step's retry policy applies."""
    step = context.step.key
    text = f"Error occurred while handling output {output_name!r}:"
    return op_execution_error_boundary(
        DagsterExecutionHandleOutputError, lambda: text, context, step_key=step, output_name=output_name
    )


def add_partition_metadata(
    context: StepExecutionContext, key: dg.AssetKey, by_partition: Mapping[str, Mapping[str, object]]
) -> None:
    """Add metadata to the materialization of each partition, or of the whole asset if the partition key is empty.

    Dagster's `add_asset_metadata` does the same, but lists all of the run's partitions again for each partition.
    """
    accumulator = getattr(context, METADATA_ACCUMULATOR)
    for partition, metadata in by_partition.items():
        accumulator = accumulator.with_additional_asset_metadata(key, partition or None, metadata)
    setattr(context, METADATA_ACCUMULATOR, accumulator)


def has_custom_type_check(dagster_type: dg.DagsterType) -> bool:
    """Check whether a Dagster type, or a type nested in it, has a custom type check function.

    Whatever such a function reports about a value is written to the event log.
    """
    is_custom = type(dagster_type) is dg.DagsterType or not type(dagster_type).__module__.startswith(
        "dagster."
    )
    return is_custom or any(has_custom_type_check(inner) for inner in dagster_type.inner_types)


def get_op_function(op: dg.OpDefinition) -> Callable[..., Any]:
    """Return the function that an op calls, which is Comity's wrapper if the op is governed."""
    function: Any = op.compute_fn
    return function.decorated_fn if isinstance(function, DecoratedOpFunction) else function


def get_op_gate(op: dg.OpDefinition) -> ComputeGate | None:
    return cast("ComputeGate | None", getattr(get_op_function(op), _GATE_ATTRIBUTE, None))


def is_run_scoped_manager(manager: object) -> bool:
    """Check whether an IO manager stores non-asset values per run, so that runs can't overwrite each other's values."""
    return isinstance(manager, (UPathIOManager, InMemoryIOManager))


def iter_ops(definitions: dg.Definitions) -> Iterator[dg.OpDefinition]:
    """Yield every op that a run of these definitions can execute, without duplicates.

    Raises:
        `ConfigError`: if an asset is built only when the definitions are loaded, and therefore can't be governed.
    """
    seen: dict[int, object] = {}
    pending: list[object] = [*_iter_assets(definitions), *_iter_jobs(definitions)]
    while pending:
        node = pending.pop()
        if id(node) in seen:
            continue
        seen[id(node)] = node
        if len(seen) > NODES_MAX:
            raise ConfigError(f"This code location exceeds the limit of {NODES_MAX} ops and graphs.")
        if isinstance(node, dg.OpDefinition):
            yield node
        elif isinstance(node, dg.GraphDefinition):
            pending.extend(node.node_defs)
        elif isinstance(node, dg.JobDefinition):
            pending.append(node.graph)
        elif isinstance(node, dg.AssetsDefinition):
            if node.is_executable:
                pending.append(node.node_def)
        elif isinstance(node, CacheableAssetsDefinition):
            raise ConfigError(
                "Comity cannot govern a CacheableAssetsDefinition. Pass the assets that it builds instead."
            )


def iter_executable_assets(definitions: dg.Definitions) -> Iterator[dg.AssetsDefinition]:
    """Yield the asset definitions that are executable."""
    for asset in _iter_assets(definitions):
        if isinstance(asset, dg.AssetsDefinition) and asset.is_executable:
            yield asset


def iter_observable_sources(definitions: dg.Definitions) -> Iterator[dg.SourceAsset]:
    """Yield the source assets that have an observation function, which Dagster later turns into an op."""
    for asset in _iter_assets(definitions):
        if isinstance(asset, dg.SourceAsset) and asset.observe_fn is not None:
            yield asset


def _iter_assets(definitions: dg.Definitions) -> Iterator[object]:
    yield from definitions.assets or ()
    yield from definitions.asset_checks or ()
    for target in _iter_automation_targets(definitions):
        yield from target.assets_defs


def _iter_jobs(definitions: dg.Definitions) -> Iterator[object]:
    yield from definitions.jobs or ()
    for target in _iter_automation_targets(definitions):
        yield target.resolvable_to_job


def _iter_automation_targets(definitions: dg.Definitions) -> Iterator[AutomationTarget]:
    """Yield the targets of schedules and sensors, which may be jobs that the definitions don't otherwise list."""
    for schedule in definitions.schedules or ():
        if isinstance(schedule, dg.ScheduleDefinition):
            yield schedule.target
        else:
            yield AutomationTarget(schedule.job)
    for sensor in definitions.sensors or ():
        yield from sensor.targets


def install_gate(op: dg.OpDefinition, gate: ComputeGate) -> None:
    """Wrap an op's function so that `gate` authorizes each call, modifying the op in place.

    Every reference to the op is then governed. The wrapper has the same signature and is of the same kind (function,
    generator, coroutine, or asynchronous generator). Dagster therefore treats it like the original, and a test can
    still call an asset's function directly.
    """
    function = op.compute_fn
    if isinstance(function, DecoratedOpFunction):
        # `_replace` preserves the subclass, which determines whether the function takes a context.
        governed: Any = function._replace(decorated_fn=_wrap_with_gate(function.decorated_fn, gate))
    else:
        governed = _wrap_raw_compute_function(function, gate)
    op._compute_fn = governed  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def remove_gate(op: dg.OpDefinition) -> None:
    """Restore the function that an op had before `install_gate`. Do nothing if the op has no gate."""
    if get_op_gate(op) is None:
        return
    function: Any = op.compute_fn
    decorated = isinstance(function, DecoratedOpFunction)
    gated: Any = get_op_function(op)
    original: Any = function._replace(decorated_fn=gated.__wrapped__) if decorated else gated.__wrapped__
    op._compute_fn = original  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def patch_function(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Return a decorator that replaces Dagster's function `owner.name` with a wrapper, at most once per process.

    The decorated function is the wrapper, and receives the original function as its first argument.
    """

    def apply_patch(wrapper: Callable[..., Any]) -> None:
        original: Any = getattr(owner, name)
        if hasattr(original, _GATE_ATTRIBUTE):
            return

        @functools.wraps(original)
        def call_wrapper(*args: Any, **kwargs: Any) -> Any:
            return wrapper(original, *args, **kwargs)

        setattr(call_wrapper, _GATE_ATTRIBUTE, True)
        setattr(owner, name, call_wrapper)

    return apply_patch


def install_step_hooks(stores: StorageHooks) -> None:
    """Patch Dagster so that Comity can intercept each governed step's inputs, outputs, events, and failures.

    IO managers can't be patched individually, because they can be of any class and are known only once a run resolves
    its resources. The patches instead target the two functions through which Dagster loads every input and stores every
    output. Steps that were not passed to `govern` are unaffected.
    """

    @patch_function(plan_inputs, LOAD_INPUT)
    def load_input(load: Any, manager: Any, context: dg.InputContext) -> Any:
        gate = get_op_gate(context.step_context.op_def)
        return load(manager if gate is None else _GatedManager(stores, gate, manager), context)

    @patch_function(execute_step, TYPE_CHECK_OUTPUT)
    def forward_output(pass_on: Any, context: StepExecutionContext, output: Any) -> Iterator[Any]:
        gate = get_op_gate(context.op_def)
        redacted = output if gate is None else stores.inspect_and_redact_output(gate, context, output)
        with (
            contextlib.nullcontext()
            if redacted is output
            else _expose_metadata_to_manager(context, output.metadata)
        ):
            yield from pass_on(context, redacted)

    @patch_function(execute_step, STORE_OUTPUT)
    def store_output(
        store: Any, context: StepExecutionContext, handle: Any, output: dg.Output[Any]
    ) -> Iterator[Any]:
        gate = get_op_gate(context.op_def)
        untyped: Any = context
        try:
            if gate is not None and stores.should_bypass_io_manager(context, output):
                yield from getattr(execute_step, LOG_MATERIALIZATION)(
                    step_context=context,
                    output_context=untyped.get_output_context(handle, output.metadata),
                    output=output,
                    output_def=context.op_def.output_def_named(handle.output_name),
                    manager_metadata={},
                )
            else:
                output = output if gate is None else stores.prepare_output(gate, context, output)
                with _redact_io_manager_errors(context, stores.get_error_redactor(context, output)):
                    yield from store(context, handle, output)
        finally:
            stores.on_output_finished(context)

    @patch_function(execute_step, LOG_MATERIALIZATION)
    def log_materialization(
        say: Any, *, step_context: Any, output_context: Any, output: Any, **others: Any
    ) -> Iterator[Any]:
        gate = get_op_gate(step_context.op_def)
        if gate is not None:
            stores.on_output_stored(gate, output_context, output)
        yield from say(step_context=step_context, output_context=output_context, output=output, **others)

    _install_metadata_order_hook(stores)
    _install_result_hooks()


def _install_result_hooks() -> None:
    """Patch the functions through which a step reports an event, finishes, or fails."""

    @patch_function(execute_step, ITER_RESULTS)
    def iter_results(iterate: Any, context: StepExecutionContext, results: Any) -> Iterator[Any]:
        yield from iterate(context, results)
        if (gate := get_op_gate(context.op_def)) is not None:
            gate.on_outputs_stored(context)

    @patch_function(execute_plan, ATTEMPT_STEP)
    def attempt_step(attempt: Any, context: StepExecutionContext, *args: Any, **kwargs: Any) -> Iterator[Any]:
        has_succeeded = False
        try:
            with contextlib.closing(attempt(context, *args, **kwargs)) as events:
                for event in events:
                    has_succeeded |= event.is_step_success
                    yield event
        finally:
            if (gate := get_op_gate(context.op_def)) is not None:
                gate.on_attempt_ended(context, has_succeeded=has_succeeded)

    @patch_function(dg.OpExecutionContext, LOG_EVENT)
    def report_event(report: Any, reporting: dg.OpExecutionContext, event: Any) -> None:
        context = reporting.get_step_execution_context()
        gate = get_op_gate(context.op_def)
        if isinstance(event, dg.AssetCheckEvaluation):
            gate = gate or _get_observation_gate(context.op_def)
        report(reporting, event if gate is None else gate.filter_event(context, event))

    @patch_function(StepExecutionContext, CAPTURE_STEP_EXCEPTION)
    def capture_failure(fail: Any, context: StepExecutionContext, exception: BaseException) -> None:
        gate = get_op_gate(context.op_def)
        if gate is not None:
            # When a retry policy runs out of retries, the original error is wrapped in `RetryRequested`.
            wrapped = isinstance(exception, dg.RetryRequested)
            gate.on_step_failure(context, (exception.__cause__ if wrapped else None) or exception)
        fail(context, exception)


def _install_metadata_order_hook(stores: StorageHooks) -> None:
    """Patch the function in which Dagster merges an output's metadata, which would put Comity's entries last.

    The order is only cosmetic, so a Dagster release without this function is still supported.
    """

    def iter_ordered_events(build: Any, *args: Any, **kwargs: Any) -> Iterator[Any]:
        for event in build(*args, **kwargs):
            ordered = stores.order_metadata(event.metadata)
            yield event if list(ordered) == list(event.metadata) else event.with_metadata(ordered)

    if hasattr(execute_step, BUILD_ASSET_EVENTS):
        patch_function(execute_step, BUILD_ASSET_EVENTS)(iter_ordered_events)


def install_mapping_hook() -> None:
    """Patch Dagster so that a governed step's partition mappings are checked before Dagster applies them."""

    @patch_function(StepExecutionContext, FETCH_INPUT_VERSIONS)
    def map_inputs(map_inputs: Any, context: StepExecutionContext) -> None:
        if (gate := get_op_gate(context.op_def)) is not None:
            gate.check_mappings(context)
        map_inputs(context)


def install_asset_filter(select: Callable[[Sequence[Any]], Sequence[Any]]) -> None:
    """Patch Dagster to filter a code location's assets through `select` when it resolves the definitions."""
    from dagster._core.definitions import definitions_class

    @patch_function(definitions_class, CREATE_REPOSITORY)
    def resolve(resolve: Any, *, assets: Any = None, **others: Any) -> Any:
        return resolve(assets=select(list(assets or ())), **others)


def cache_output_asset_keys(context: StepExecutionContext) -> None:
    """Make Dagster compute a step's output asset keys only once. They can't change while the step runs.

    Dagster recomputes them for every output, in quadratic time, so the total is cubic in the number of outputs. Nothing
    depends on this cache, so it is skipped if Dagster no longer has the method.
    """
    untyped: Any = context
    with contextlib.suppress(AttributeError, TypeError):
        keys = frozenset[dg.AssetKey](untyped.get_output_asset_keys())
        untyped.get_output_asset_keys = lambda: set(keys)


def install_dbt_hook() -> None:
    """Patch `dagster-dbt` so that Comity can replace the dbt command that a governed step runs.

    The patch is applied once per process, and only if `dagster-dbt` has been imported.
    """
    if "dagster_dbt" not in sys.modules:
        return
    from dagster_dbt import DbtCliResource
    from dagster_dbt.core.dbt_cli_invocation import DbtCliInvocation
    from packaging.version import Version

    from comity.dagster_bridge.introspection.dbt_executable import warn_if_dbt_2

    run: Any = DbtCliInvocation.run
    if hasattr(run, _GATE_ATTRIBUTE):
        return

    @functools.wraps(run.__func__)
    def run_governed_command(cls: Any, args: Sequence[str], **kwargs: Any) -> Any:
        command = _rewrite_dbt_command(args)
        if command != args and (context := get_current_step()) is not None:
            warn_if_dbt_2(context.log, args[0])
        step = get_current_step() or _find_step_of_thread()
        if step is None or (gate := get_op_gate(step.op_def)) is None:
            return run.__func__(cls, command, **kwargs)
        if gate.is_production_run(step):
            from comity.steps.dbt.plan import GOVERNED_VARIABLE

            kwargs["env"] = {**kwargs["env"], GOVERNED_VARIABLE: "1"}
        started = run.__func__(cls, command, **kwargs)
        if command != args:
            gate.on_dbt_started(step, started.process)
        return started

    setattr(run_governed_command, _GATE_ATTRIBUTE, True)
    invocation: Any = DbtCliInvocation
    replaced: Any = run_governed_command
    invocation.run = classmethod(replaced)

    resource: Any = DbtCliResource
    original = inspect.getattr_static(resource, DBT_VERSION)

    def get_dbt_version(self: Any) -> Any:
        """Return the dbt version, reading it from the installed package's metadata if the step is governed.

        This avoids starting dbt just to get its version, which takes seconds. The result is accurate because a governed
        step always runs the dbt that is installed in the current Python environment.
        """
        if _rewrite_dbt_command(["dbt"]) != ["dbt"]:
            with contextlib.suppress(PackageNotFoundError):
                return Version(installed_version("dbt-core"))
        return original.__get__(self, type(self))

    setattr(resource, DBT_VERSION, property(get_dbt_version))


def _find_step_of_thread() -> StepExecutionContext | None:
    """Return the only step that this process is running, for a thread that the step started and that has no context."""
    stacks = sys._current_frames().values()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    frames = (frame for stack in stacks for frame, _ in traceback.walk_stack(stack))
    steps = {
        frame.f_locals.get("step_context") for frame in frames if frame.f_globals is execute_step.__dict__
    } - {None}
    return steps.pop() if len(steps) == 1 else None


def _rewrite_dbt_command(command: Sequence[str]) -> Sequence[str]:
    """Return the command that the current step should run in place of a dbt command.

    The command is unchanged if the step has no gate, which means that its op was not passed to `govern`.
    """
    context = get_current_step() or _find_step_of_thread()
    gate = get_op_gate(context.op_def) if context is not None else None
    return command if context is None or gate is None else gate.rewrite_dbt_command(context, command)


@dataclass(frozen=True, slots=True)
class _GatedManager:
    """A wrapper around an IO or input manager that routes a governed step's input loading through `StorageHooks`."""

    stores: StorageHooks
    gate: ComputeGate
    manager: Any

    def load_input(self, context: dg.InputContext) -> object:
        return self.stores.load(self.gate, self.manager, context)


def install_observation_gate(source: dg.SourceAsset, gate: ComputeGate) -> None:
    """Wrap a source asset's observation function so that `gate` authorizes each call."""
    if source.observe_fn is not None and not hasattr(source.observe_fn, _GATE_ATTRIBUTE):
        source.observe_fn = _wrap_with_gate(source.observe_fn, gate)


def _get_observation_gate(op: dg.OpDefinition) -> ComputeGate | None:
    """Return a source asset's gate if Dagster generated `op` from the asset's observation function, or else `None`."""
    function = get_op_function(op)
    if getattr(function, "__module__", "") != dg.SourceAsset.__module__:
        return None
    enclosed = inspect.getclosurevars(function).nonlocals
    return cast("ComputeGate | None", getattr(enclosed.get("observe_fn"), _GATE_ATTRIBUTE, None))


def _wrap_raw_compute_function(function: Callable[..., Any], gate: ComputeGate) -> Callable[..., Any]:
    """Wrap the compute function of an op that was defined without a decorator, so that `gate` authorizes each call.

    Dagster iterates over whatever such a function returns.
    """

    @functools.wraps(function)
    def run_gated_compute(context: Any, inputs: Any) -> Any:
        inspector = gate.enter()
        results = function(context, inputs)
        if inspector is None or results is None:
            return results
        return (
            _inspect_async_results(results, inspector)
            if inspect.isasyncgen(results)
            else _inspect_results(results, inspector)
        )

    setattr(run_gated_compute, _GATE_ATTRIBUTE, gate)
    return run_gated_compute


def _wrap_with_gate(function: Callable[..., Any], gate: ComputeGate) -> Callable[..., Any]:
    governed = _build_matching_wrapper(function, gate)
    setattr(governed, _GATE_ATTRIBUTE, gate)
    return governed


def _build_matching_wrapper(function: Callable[..., Any], gate: ComputeGate) -> Callable[..., Any]:
    if inspect.isasyncgenfunction(function):

        @functools.wraps(function)
        async def run_gated_async_generator(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
            inspector = gate.enter()
            async for result in function(*args, **kwargs):
                yield result if inspector is None else inspector.inspect_result(result)

        return run_gated_async_generator
    if inspect.iscoroutinefunction(function):

        @functools.wraps(function)
        async def run_gated_coroutine(*args: Any, **kwargs: Any) -> Any:
            inspector = gate.enter()
            return _inspect_return_value(await function(*args, **kwargs), inspector)

        return run_gated_coroutine
    if inspect.isgeneratorfunction(function):

        @functools.wraps(function)
        def run_gated_generator(*args: Any, **kwargs: Any) -> Iterator[Any]:
            inspector = gate.enter()
            results = function(*args, **kwargs)
            yield from results if inspector is None else _inspect_results(results, inspector)

        return run_gated_generator

    @functools.wraps(function)
    def run_gated_function(*args: Any, **kwargs: Any) -> Any:
        inspector = gate.enter()
        result = function(*args, **kwargs)
        if inspector is not None and inspect.isgenerator(result):
            return _inspect_results(result, inspector)
        return _inspect_return_value(result, inspector)

    return run_gated_function


def _inspect_return_value(result: object, inspector: ResultInspector | None) -> object:
    """Pass a function's return value through `inspector`, and return the part that Dagster may see."""
    if inspector is None:
        return result
    # Dagster's own result types are named tuples. Only a plain tuple represents multiple outputs.
    if type(result) is tuple:
        return tuple(inspector.inspect_result(output) for output in cast("tuple[object, ...]", result))
    return inspector.inspect_result(result)


def _inspect_results(results: Iterable[Any], inspector: ResultInspector) -> Iterator[Any]:
    with inspector.summarize_warnings():
        for result in results:
            yield inspector.inspect_result(result)


async def _inspect_async_results(
    results: AsyncIterator[Any], inspector: ResultInspector
) -> AsyncIterator[Any]:
    async for result in results:
        yield inspector.inspect_result(result)

"""Finds all ops of the definitions, and patches them and Dagster's loading, storing and dbt calls to call the gate.

The gates in Dagster's own functions, and everything of steps and definitions that has no public name.

No public hook of Dagster runs before every step, so the function of each op is replaced in place. `version_check`
checks that Dagster has the names. Tests fail if a new Dagster uses them differently
(tests/dagster_bridge/introspection/test_canaries.py). Tested with Dagster 1.12.0 and 1.13.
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
from dagster._core.execution.plan import execute_step
from dagster._core.execution.plan import inputs as plan_inputs
from dagster._core.execution.plan.utils import op_execution_error_boundary
from dagster._core.secrets.env_file import get_env_var_dict
from dagster._core.storage.fs_io_manager import PickledObjectFilesystemIOManager
from dagster._core.storage.mem_io_manager import InMemoryIOManager
from dagster._core.storage.upath_io_manager import UPathIOManager

from comity.dagster_bridge.introspection.version_check import (
    CAPTURE_STEP_EXCEPTION,
    CREATE_REPOSITORY,
    DBT_VERSION,
    EXECUTE_IN_CHILD,
    FETCH_INPUT_VERSIONS,
    LOAD_INPUT,
    LOG_EVENT,
    LOG_MATERIALIZATION,
    METADATA_ACCUMULATOR,
    STORE_OUTPUT,
    TYPE_CHECK_OUTPUT,
)
from comity.protocol.errors import ConfigError

__all__ = [
    "AssetGraph",
    "DagsterInvariantViolationError",
    "DecoratedOpFunction",
    "NoValueSentinel",
    "StepExecutionContext",
    "partition_loading_context",
]

AssetGraph: TypeAlias = BaseAssetGraph[Any]
"""The graph of a running job's assets, or that of a code location as other processes see it."""

ErrorRedactor: TypeAlias = contextlib.AbstractContextManager[None]

NODES_MAX: Final = 100_000
"""Ops and graphs of one code location, nested ones included. A definition that contains itself ends here."""

_GATE_ATTRIBUTE: Final = "__comity_gate__"


class ComputeGate(Protocol):
    """Checks a step before its function runs, and looks at the function's results."""

    def filter_event(self, context: StepExecutionContext, event: object) -> object:
        """Return what Dagster may see of an event that a function reports. Raises if Dagster may see nothing."""
        ...

    def on_step_failure(self, context: StepExecutionContext, error: BaseException) -> None:
        """Called when a step has failed, with the error that Dagster shows."""
        ...

    def check_mappings(self, context: StepExecutionContext) -> None:
        """Raise if the step's partition mappings could select the wrong partitions of an input."""
        ...

    def rewrite_dbt_command(self, context: StepExecutionContext, command: Sequence[str]) -> Sequence[str]:
        """Return the command that the step's function runs instead of a command of dbt."""
        ...

    def enter(self) -> ResultInspector | None:
        """Called before the function runs. Raises if it may not run. Returns None if its results are not looked at."""
        ...


class StorageHooks(Protocol):
    """Looks at everything that passes between the steps with a gate and the stores of the project."""

    def load(self, gate: ComputeGate, manager: Any, context: dg.InputContext) -> object:
        """Have an IO manager or input manager load an input. Raises if the step may not have the input."""
        ...

    def redact_for_log(self, gate: ComputeGate, context: StepExecutionContext, output: Any) -> Any:
        """Return what Dagster's event log may see of an output. The IO manager still gets all its metadata."""
        ...

    def should_bypass_io_manager(self, context: StepExecutionContext, output: dg.Output[Any]) -> bool:
        """Whether `stored` keeps an output by itself, so that no IO manager gets it."""
        ...

    def prepare_output(
        self, gate: ComputeGate, context: StepExecutionContext, output: dg.Output[Any]
    ) -> dg.Output[Any]:
        """Return what Dagster may store of an output. Raises if it may store nothing."""
        ...

    def get_error_redactor(
        self, context: StepExecutionContext, output: dg.Output[Any]
    ) -> ErrorRedactor | None:
        """The context in which the IO manager gets an output, if its errors could show withheld values."""
        ...

    def on_output_stored(self, gate: ComputeGate, context: dg.OutputContext, output: dg.Output[Any]) -> None:
        """Called when an output is stored, and before Dagster says so. Raises if Dagster may not say so."""
        ...

    def on_output_finished(self, context: StepExecutionContext) -> None:
        """Called when Dagster has done with an output, also if it could not be stored."""
        ...


class ResultInspector(Protocol):
    """Looks at each result of a governed step before Dagster sees it."""

    def inspect_result(self, result: object) -> object:
        """Return what Dagster may see of a result. Raises if it may see nothing."""
        ...


def get_current_step() -> StepExecutionContext | None:
    """The step that this thread executes; None outside of a run, for example in a test of an asset's function."""
    try:
        context = dg.OpExecutionContext.get()
    except DagsterInvariantViolationError:
        return None
    return context.get_step_execution_context()


def is_step_process() -> bool:
    """Whether Dagster's default executor has started this process for one step. If in doubt, it has not."""
    functions = (frame.f_code.co_name for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return EXECUTE_IN_CHILD in functions


def read_dotenv_variables(folder: Path) -> dict[str, str]:
    """The environment variables that `dagster dev` reads from the `.env` of a folder."""
    return get_env_var_dict(str(folder))


def create_pickle_io_manager(folder: Path) -> dg.IOManager:
    """Dagster's own IO manager for values in files below a folder.

    The public way to make it, from `dg.FilesystemIOManager`, needs a context that brings a Dagster instance of its own.
    """
    return PickledObjectFilesystemIOManager(base_dir=str(folder))  # type: ignore[no-untyped-call]


def get_code_location_name(run: dg.DagsterRun) -> str:
    """The code location that a run was started from; empty if the run was started within a process."""
    origin = run.remote_job_origin
    return origin.repository_origin.code_location_origin.location_name if origin is not None else ""


def build_check_evaluation(
    context: StepExecutionContext, result: dg.AssetCheckResult
) -> dg.AssetCheckEvaluation:
    """Return a result with the asset and the name of its check, whether the run selects that check or not.

    Raises:
        dagster.DagsterInvariantViolationError: the result belongs to no check of this step's definition.
    """
    specs = _get_check_specs(context)
    check_names_by_asset: dict[dg.AssetKey, set[str]] = {}
    for key in specs:
        check_names_by_asset.setdefault(key.asset_key, set()).add(key.name)
    check = result.resolve_target_check_key(check_names_by_asset)
    return dg.AssetCheckEvaluation(check.asset_key, check.name, result.passed, severity=result.severity)


def is_blocking_check(context: StepExecutionContext, evaluation: dg.AssetCheckEvaluation) -> bool:
    """Whether an evaluation, or the definition of its check, says that the check blocks downstream assets."""
    spec = _get_check_specs(context).get(dg.AssetCheckKey(evaluation.asset_key, evaluation.check_name))
    return bool(evaluation.blocking) or (spec is not None and spec.blocking)


def _get_check_specs(context: StepExecutionContext) -> dict[dg.AssetCheckKey, dg.AssetCheckSpec]:
    assets_def = context.assets_def
    specs = assets_def.node_check_specs_by_output_name.values() if assets_def is not None else ()
    return {spec.key: spec for spec in specs}


def drop_asset_metadata(context: StepExecutionContext) -> list[str]:
    """Remove the metadata that were added to assets through a step's context. Returns their keys.

    Dagster merges the metadata that were added to outputs into each output.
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
    """Give an IO manager the metadata of an output, and keep them out of the event log if it repeats them."""
    untyped: Any = context
    original = untyped.get_output_context

    def is_repeated(key: str, value: Any) -> bool:
        # Equal numbers under another key are chance, and the bridge says its own entries by itself.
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
    """Let a step's IO manager handle one output within a shield, before Dagster sees its errors."""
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
    """Treat errors as those of an IO manager, so that the step's retry policy sees them."""
    step, text = context.step.key, f"Error occurred while handling output {output_name!r}:"
    return op_execution_error_boundary(
        DagsterExecutionHandleOutputError, lambda: text, context, step_key=step, output_name=output_name
    )


def add_partition_metadata(
    context: StepExecutionContext, key: dg.AssetKey, by_partition: Mapping[str, Mapping[str, object]]
) -> None:
    """Add metadata to the materialization of each partition, or of the whole asset if the partition is empty.

    Dagster's own `add_asset_metadata` does the same, but lists all partitions of the run again for each of them.
    """
    accumulator = getattr(context, METADATA_ACCUMULATOR)
    for partition, metadata in by_partition.items():
        accumulator = accumulator.with_additional_asset_metadata(key, partition or None, metadata)
    setattr(context, METADATA_ACCUMULATOR, accumulator)


def has_custom_type_check(dagster_type: dg.DagsterType) -> bool:
    """Whether a type has a custom check function. Such a function's text about a value goes to the event log."""
    is_custom = type(dagster_type) is dg.DagsterType or not type(dagster_type).__module__.startswith(
        "dagster."
    )
    return is_custom or any(has_custom_type_check(inner) for inner in dagster_type.inner_types)


def get_op_function(op: dg.OpDefinition) -> Callable[..., Any]:
    """The function that an op calls, with its gate if it has one."""
    function: Any = op.compute_fn
    return function.decorated_fn if isinstance(function, DecoratedOpFunction) else function


def get_op_gate(op: dg.OpDefinition) -> ComputeGate | None:
    return cast("ComputeGate | None", getattr(get_op_function(op), _GATE_ATTRIBUTE, None))


def is_run_scoped_manager(manager: object) -> bool:
    """Whether an IO manager keeps values that are no assets by run, so that no run replaces those of another one."""
    return isinstance(manager, (UPathIOManager, InMemoryIOManager))


def iter_ops(definitions: dg.Definitions) -> Iterator[dg.OpDefinition]:
    """Every op that a run of these definitions can execute, each once.

    Raises:
        ConfigError: an asset is built only when the definitions are loaded, so it cannot get a gate.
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
    """The assets that these definitions can make."""
    for asset in _iter_assets(definitions):
        if isinstance(asset, dg.AssetsDefinition) and asset.is_executable:
            yield asset


def iter_observable_sources(definitions: dg.Definitions) -> Iterator[dg.SourceAsset]:
    """Source assets with an observation function, which Dagster turns into an op later."""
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
    """Yield the targets of schedules and sensors. A target may be a job that the definitions list nowhere else."""
    for schedule in definitions.schedules or ():
        if isinstance(schedule, dg.ScheduleDefinition):
            yield schedule.target
        else:
            yield AutomationTarget(schedule.job)
    for sensor in definitions.sensors or ():
        yield from sensor.targets


def install_gate(op: dg.OpDefinition, gate: ComputeGate) -> None:
    """Put a gate before an op's function, in place: every reference to the op is governed then.

    The replacement is of the same kind (function, generator, coroutine, asynchronous generator) and has the
    same signature. So Dagster treats it as before, and a test can still call an asset's function directly.
    """
    function = op.compute_fn
    if isinstance(function, DecoratedOpFunction):
        # _replace keeps the subclass: it decides whether the function takes a context.
        governed: Any = function._replace(decorated_fn=_wrap_with_gate(function.decorated_fn, gate))
    else:
        governed = _wrap_raw_compute_function(function, gate)
    op._compute_fn = governed  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def remove_gate(op: dg.OpDefinition) -> None:
    """Give an op the function back that it had before `install_gate`, if it has a gate."""
    if get_op_gate(op) is None:
        return
    function: Any = op.compute_fn
    decorated = isinstance(function, DecoratedOpFunction)
    gated: Any = get_op_function(op)
    original: Any = function._replace(decorated_fn=gated.__wrapped__) if decorated else gated.__wrapped__
    op._compute_fn = original  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def patch_function(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Put the decorated function around one of Dagster's, once per process. It gets Dagster's function first."""

    def apply_patch(wrapper: Callable[..., Any]) -> None:
        original: Any = getattr(owner, name)
        if hasattr(original, _GATE_ATTRIBUTE):
            return

        @functools.wraps(original)
        def call_wrapper(*args: Any, **others: Any) -> Any:
            return wrapper(original, *args, **others)

        setattr(call_wrapper, _GATE_ATTRIBUTE, True)
        setattr(owner, name, call_wrapper)

    return apply_patch


def install_step_hooks(stores: StorageHooks) -> None:
    """Let the gate of a step look at what the step loads, stores and reports, and at how it fails.

    The managers are known only when a run resolves its resources, and each can be of any class. Dagster loads every
    input in one place, and stores every output in one place. Steps without a gate are not looked at.
    """

    @patch_function(plan_inputs, LOAD_INPUT)
    def load_input(load: Any, manager: Any, context: dg.InputContext) -> Any:
        gate = get_op_gate(context.step_context.op_def)
        return load(manager if gate is None else _GatedManager(stores, gate, manager), context)

    @patch_function(execute_step, TYPE_CHECK_OUTPUT)
    def forward_output(pass_on: Any, context: StepExecutionContext, output: Any) -> Iterator[Any]:
        gate = get_op_gate(context.op_def)
        redacted = output if gate is None else stores.redact_for_log(gate, context, output)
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
            # A retry policy wraps the error that it has repeated too often.
            wrapped = isinstance(exception, dg.RetryRequested)
            gate.on_step_failure(context, (exception.__cause__ if wrapped else None) or exception)
        fail(context, exception)


def install_mapping_hook() -> None:
    """Let a step's gate check the partition mappings before Dagster applies them."""

    @patch_function(StepExecutionContext, FETCH_INPUT_VERSIONS)
    def map_inputs(map_inputs: Any, context: StepExecutionContext) -> None:
        if (gate := get_op_gate(context.op_def)) is not None:
            gate.check_mappings(context)
        map_inputs(context)


def install_asset_filter(select: Callable[[Sequence[Any]], Sequence[Any]]) -> None:
    """Filter the assets of a code location when Dagster resolves its definitions."""
    from dagster._core.definitions import definitions_class

    @patch_function(definitions_class, CREATE_REPOSITORY)
    def resolve(resolve: Any, *, assets: Any = None, **others: Any) -> Any:
        return resolve(assets=select(list(assets or ())), **others)


def install_dbt_hook() -> None:
    """Let the gate of a step choose the command that runs dbt, once per process, if `dagster-dbt` is imported."""
    if "dagster_dbt" not in sys.modules:
        return
    from dagster_dbt import DbtCliResource
    from dagster_dbt.core.dbt_cli_invocation import DbtCliInvocation
    from packaging.version import Version

    run: Any = DbtCliInvocation.run
    if hasattr(run, _GATE_ATTRIBUTE):
        return

    @functools.wraps(run.__func__)
    def run_governed_command(cls: Any, args: Sequence[str], **others: Any) -> Any:
        return run.__func__(cls, _rewrite_dbt_command(args), **others)

    setattr(run_governed_command, _GATE_ATTRIBUTE, True)
    invocation: Any = DbtCliInvocation
    replaced: Any = run_governed_command
    invocation.run = classmethod(replaced)

    resource: Any = DbtCliResource
    original = inspect.getattr_static(resource, DBT_VERSION)

    def get_dbt_version(self: Any) -> Any:
        """The gate runs the dbt of this environment. Starting it to ask for its version takes seconds."""
        if _rewrite_dbt_command(["dbt"]) != ["dbt"]:
            with contextlib.suppress(PackageNotFoundError):
                return Version(installed_version("dbt-core"))
        return original.__get__(self, type(self))

    setattr(resource, DBT_VERSION, property(get_dbt_version))


def _rewrite_dbt_command(command: Sequence[str]) -> Sequence[str]:
    """The command that the current step runs instead of a command of dbt. Without a gate, it is the same command."""
    context = get_current_step()
    gate = get_op_gate(context.op_def) if context is not None else None
    return command if context is None or gate is None else gate.rewrite_dbt_command(context, command)


@dataclass(frozen=True, slots=True)
class _GatedManager:
    """A manager as Dagster sees it, if the step that reads has a gate."""

    stores: StorageHooks
    gate: ComputeGate
    manager: Any

    def load_input(self, context: dg.InputContext) -> object:
        return self.stores.load(self.gate, self.manager, context)


def install_observation_gate(source: dg.SourceAsset, gate: ComputeGate) -> None:
    """Put a gate before the function that observes a source asset."""
    if source.observe_fn is not None and not hasattr(source.observe_fn, _GATE_ATTRIBUTE):
        source.observe_fn = _wrap_with_gate(source.observe_fn, gate)


def _get_observation_gate(op: dg.OpDefinition) -> ComputeGate | None:
    """The gate of a source asset, if Dagster has made this op around the function that observes it."""
    function = get_op_function(op)
    if getattr(function, "__module__", "") != dg.SourceAsset.__module__:
        return None
    enclosed = inspect.getclosurevars(function).nonlocals
    return cast("ComputeGate | None", getattr(enclosed.get("observe_fn"), _GATE_ATTRIBUTE, None))


def _wrap_raw_compute_function(function: Callable[..., Any], gate: ComputeGate) -> Callable[..., Any]:
    """For an op made without a decorator: Dagster iterates what the function returns."""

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
    """Pass the return value of a function to the watch, and return what Dagster may see of it."""
    if inspector is None:
        return result
    # Dagster's own results are named tuples. Only a plain tuple stands for several outputs.
    if type(result) is tuple:
        return tuple(inspector.inspect_result(output) for output in cast("tuple[object, ...]", result))
    return inspector.inspect_result(result)


def _inspect_results(results: Iterable[Any], inspector: ResultInspector) -> Iterator[Any]:
    for result in results:
        yield inspector.inspect_result(result)


async def _inspect_async_results(
    results: AsyncIterator[Any], inspector: ResultInspector
) -> AsyncIterator[Any]:
    async for result in results:
        yield inspector.inspect_result(result)

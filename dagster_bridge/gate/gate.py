"""Requests each Dagster step's permit once, decides what may run without a permit, and reports failed steps.

Dagster loads a step's inputs before it calls the step's function, so either an input's IO manager or the function may
be the first to need the permit. Both get it from the same `Gate` object, so the node receives only one intent for that
work in each run.

A step runs in this order:

1. `Gate.get_governed_step` requests a decision from the node, and caches it as a `GovernedStep`.
2. `ProjectStores.load`, or one of Comity's IO managers, verifies each input that Dagster loads.
3. `Gate.enter` verifies inputs with a declared location, checks the outputs, and has the node record that work has
   started.
4. The function runs. `StepResultInspector` inspects its results before Dagster sees them.
5. `Gate.inspect_output` compares each output with the inputs. If the output contains a copy of a classified column, the
   permit may be narrowed.
6. `ProjectStores`, or one of Comity's IO managers, applies the permit and has the node record the version.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from subprocess import Popen
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import dagster as dg

from comity.dagster_bridge.gate.copy_detection import check_output_for_copies, reload_graph_inputs
from comity.dagster_bridge.gate.engine_tables import TRIAL_RESOURCE_KEY, EngineTables
from comity.dagster_bridge.gate.exports import (
    AuditModeStep,
    check_dbt_hooks,
    check_direct_writes,
    check_non_tabular_export,
    check_written_result,
)
from comity.dagster_bridge.gate.failures import (
    OUTCOME,
    GovernanceFailure,
    get_failure_causes,
    raise_as_dagster_failures,
    shorten_traceback,
)
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.output_metadata import find_withheld_columns
from comity.dagster_bridge.gate.output_stores import UnhashedDataOptions
from comity.dagster_bridge.gate.preview_writes import (
    check_step_in_trial,
    check_step_on_local_node,
    iter_unisolated_outputs,
)
from comity.dagster_bridge.gate.result_inspector import StepResultInspector
from comity.dagster_bridge.introspection.asset_sources import SourceLoaders, load_asset_sources
from comity.dagster_bridge.introspection.descriptions import read_asset_description
from comity.dagster_bridge.introspection.export_detection import ExportHints
from comity.dagster_bridge.introspection.internals import (
    ResultInspector,
    StepExecutionContext,
    get_current_step,
    get_op_gate,
    iter_ops,
)
from comity.dagster_bridge.introspection.pooling_ops import is_pooled_op
from comity.dagster_bridge.introspection.purposes import PurposeResolver
from comity.dagster_bridge.introspection.reversibility import NO_VERSIONED_STORES, ReversibilityByAsset
from comity.dagster_bridge.introspection.run_previews import resolve_preview
from comity.dagster_bridge.introspection.step_facts import (
    StepFacts,
    check_step_mappings,
    collect_step_facts,
    get_step_asset_id,
    get_step_outputs_and_ancestors,
    list_step_view_sources,
)
from comity.dagster_bridge.ungoverned_tests import is_in_test_mode, log_ungoverned_step
from comity.node.client import (
    CodedReason,
    NodeClient,
    NodeError,
    RefusalRequest,
    StepRequest,
    StepResponse,
    WorkerAccess,
)
from comity.node.client.connections import resolve_outage_wait
from comity.node.client.local_node import LocalNode
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.evidence.measurement import CodeMeasurement, measure_context
from comity.steps.evidence.sources import attach_sources
from comity.steps.lifecycle.errors import StepRefused
from comity.steps.lifecycle.exports import report_predicted_refusal
from comity.steps.lifecycle.permit_requests import (
    INTENT_ID_CHARS,
    RUNNABLE_OUTCOMES,
    WAIT_SLICE_S,
    build_not_permitted_error,
    report_refusal,
    request_decision,
    require_unenforced_step,
    validate_wait_max,
)
from comity.steps.node_access.descriptions import send_descriptions
from comity.steps.node_access.governed_assets import (
    may_be_governed,
    read_governed_assets,
)
from comity.steps.node_access.launch_tickets import (
    Requester,
    TicketFacts,
    encode_ticket,
    select_credential_or_ticket,
)
from comity.steps.node_access.node_location import NO_NODE_MESSAGE, NodeLocation, create_node_client
from comity.steps.node_access.preview_selection import PREVIEW_PREFIX, PREVIEW_VARIABLE
from comity.steps.node_access.retrying_client import RetryingClient, with_worker_retries
from comity.steps.project_stores.stored_content import DataLocation

if TYPE_CHECKING:
    from comity.steps.dbt.step_models import DbtModels

STEPS_MAX: Final = 1_024
"""The maximum number of steps whose decisions one process caches. An in-process run has a few hundred steps."""
_REEXECUTE_HINT: Final = (
    "Once that requirement is met, re-execute the run from the failed step in Dagster. An approval is valid"
    " only for the same step of the same job with the same inputs, so a run that rematerializes the inputs"
    " needs new approvals."
)
_ALLOW_IGNORED: Final = (
    "Comity: preview_writes='allow' is ignored, because this process loaded its definitions outside the run's preview"
    f" and may be using production's stores. Set {PREVIEW_VARIABLE}=%s in this worker's environment."
)
_FAILED: Final = "failed"
"""The outcome of a run in which a permitted step failed in its own code."""
_OUTCOMES_WORST_FIRST: Final = ("refuse", "defer", "held", "unavailable", _FAILED, "restrict", "execute")


@dataclass(frozen=True, slots=True)
class GateOptions:
    """The resolved options of a `govern` call."""

    code: CodeMeasurement
    home: NodeLocation | None = None
    """The node directory or, for a worker, its connection details for the node."""
    socket: Path | None = None
    token: str = ""
    purpose: PurposeResolver = field(default_factory=PurposeResolver)
    credential: str = ""
    requester: Requester | None = None
    location: str = ""
    revision: str = ""
    wait_max_s: float = 60.0
    """The maximum number of seconds that a step waits for its decision, or for an offline node to record its results.
    """
    unbound: UnhashedDataOptions = field(default_factory=UnhashedDataOptions)
    data: Mapping[str, DataLocation] = field(default_factory=dict[str, "DataLocation"], compare=False)
    """The locations where functions write data directly, keyed by asset name pattern."""
    stores: ReversibilityByAsset = field(default_factory=lambda: NO_VERSIONED_STORES, compare=False)
    """The rollback capability of each asset's store. It is excluded from equality checks, because the same op may
    belong to several `Definitions` objects.
    """
    uncheckable: frozenset[str] = field(default=frozenset(), compare=False)
    """The assets whose declared columns Comity can't check."""
    sources: SourceLoaders = field(default_factory=SourceLoaders, compare=False)
    weak_signs: ExportHints = field(default_factory=ExportHints, compare=False)
    preview: str = ""
    """The preview, such as `preview/pr-12`, or an empty string for production."""
    definitions: dg.Definitions | None = field(default=None, compare=False, repr=False)
    """The whole project, including the dbt models and resources that a step's own job lacks."""
    entry: Path | None = field(default=None, compare=False)
    """The file from which the definitions were loaded, if it is known."""


class _StepAttempt(NamedTuple):
    run: str
    step: str
    earlier_attempts: int


@dataclass(slots=True)
class _CachedDecision:
    """The cached decision for one attempt of a step. Its lock lets one thread query the node while others wait."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    is_resolved: bool = False
    audit_step: AuditModeStep | None = None
    declared_inputs: frozenset[str] = frozenset()
    step: GovernedStep | None = None
    dbt: DbtModels | None = None
    """The plan for the step's dbt commands, if they have no permit."""
    lease: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    """Closing this releases the lease of a dbt step."""
    dbt_processes: list[Popen[bytes]] = field(default_factory=list[Popen[bytes]])

    def stop_dbt(self) -> None:
        """Stop the step's dbt commands, which would otherwise keep building models that nothing records."""
        for process in self.dbt_processes:
            from comity.steps.dbt.interrupts import stop_dbt_process

            stop_dbt_process(process)


class Gate:
    """The policy check that runs before every step of a Dagster code location. Implements `ComputeGate`."""

    def __init__(
        self,
        options: GateOptions,
        pause: Callable[[float], None] = time.sleep,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        validate_wait_max(options.wait_max_s)
        self.options = options
        self.trial_folder = ""
        """Under `comity dev`, the directory to which steps must confine their outputs, if they must."""
        self._pause = pause
        self._clock = clock
        self._client: NodeClient | None = None
        self._tickets: OrderedDict[tuple[str, ...], str] = OrderedDict()
        self._decisions: OrderedDict[_StepAttempt, _CachedDecision] = OrderedDict()
        self._lock = threading.Lock()

    @raise_as_dagster_failures()
    def enter(self) -> ResultInspector | None:
        """Check that the current step's function may run, and return the object that will inspect its results.

        The function may run if the step is permitted or ungoverned.

        Raises:
            GovernanceFailure: if the step doesn't get its permit (see `get_governed_step`), an input fails
                verification, or the permit can't be enforced on an output. Also raised if a developer's local run may
                write to a database or Spark table, which could be production's. That last check applies even to an
                ungoverned step.
        """
        context = get_current_step()
        if context is None:
            return None
        tables = self.get_engine_tables(context)
        if tables.is_trial:
            tables.require_no_trial(context, tables.infer_write_kinds(context))
        runs_dbt = "dagster_dbt/select" in context.op_def.tags and not is_in_test_mode(context)
        predicted = check_dbt_hooks(context, self.get_waiting_client, self.options.home) if runs_dbt else []
        step = self.get_governed_step(context)
        if step is not None:
            step.begin(context)
            if step.has_permit:
                reload_graph_inputs(step, context)
                check_direct_writes(step, context, self.options.weak_signs)
        elif is_in_test_mode():
            log_ungoverned_step(context)
        if runs_dbt:
            from comity.dagster_bridge.gate.dbt_declarations import warn_about_ineffective_declarations

            get_client = self.get_waiting_client if step is None else lambda: step.client
            warn_about_ineffective_declarations(context, get_client, self.options.weak_signs)
        audit_step = self.get_audit_mode_step(context)
        if audit_step is not None:
            audit_step.predict_direct_writes(context, self.options.weak_signs, self.options.code.root)
            for cause in predicted:
                report_predicted_refusal(audit_step.client, audit_step.request, cause)
        return StepResultInspector(
            context, step, self.is_any_governed, audit_step.client if audit_step else None
        )

    @raise_as_dagster_failures()
    def check_mappings(self, context: StepExecutionContext) -> None:
        """Refuse a step whose partition mappings could select the wrong partitions of a partner's asset.

        Without this check, Dagster would fail later with an obscure error.
        """
        try:
            check_step_mappings(context)
        except ConfigError as exc:
            raise StepRefused(str(exc), [CodedReason("facts_invalid", message=str(exc))]) from exc

    def filter_event(self, context: StepExecutionContext, event: object) -> object:
        """Inspect an event that an op's function logs through its context, and return the part that Dagster may see.

        The event gets the same checks that `StepResultInspector.inspect_result` applies to a returned result.
        """
        return StepResultInspector(
            context, self.get_governed_step(context), self.is_any_governed
        ).inspect_result(event)

    def inspect_output(self, context: StepExecutionContext, output: dg.Output[Any]) -> dg.Output[Any]:
        """Search an output for values copied from classified input columns, and return the output to store.

        If such values are found, the step's permit may be replaced by a stricter one. In audit mode, the output is
        inspected only in order to give advice.
        """
        step = self.get_governed_step(context)
        key = context.step.step_output_named(output.output_name).properties.asset_key
        if key is None:
            return output
        if audit_step := self._get_cached_decision(context).audit_step:
            audit_step.inspect_output(get_step_asset_id(context, key), output.value)
        if step is None or not step.has_permit:
            return output
        check_non_tabular_export(step, context, key, output.value)
        outcome_before = step.response.outcome
        output = check_output_for_copies(step, context, key, output)
        check_written_result(step, get_step_asset_id(context, key), output.value)
        if step.response.outcome != outcome_before:
            _downgrade_run_outcome(context, step.response.outcome)
        return output

    @raise_as_dagster_failures()
    def rewrite_dbt_command(self, context: StepExecutionContext, command: Sequence[str]) -> Sequence[str]:
        """Return the command to run in place of a step's dbt command, so that the step's permit is enforced."""
        step = self.get_governed_step(context)
        if step is None or not step.has_permit or step.dbt is None:
            return command if is_in_test_mode(context) else self._guard_dbt_command(context, command)
        step.dbt.serve_follow_ups(step, lambda text, level: context.log.log(level, "Comity: %s", text))
        with step.dbt.lock:
            # A follow-up decision's outputs come last, and have the latest keys and lists.
            values = next(
                (output.values for output in reversed(step.response.outputs) if output.values), None
            )
            return step.dbt.build_governed_command(command, values)

    def is_production_run(self, context: StepExecutionContext) -> bool:
        is_trial = isinstance(self.options.home, LocalNode) or self.get_engine_tables(context).is_trial
        return not (is_trial or is_in_test_mode(context) or self.resolve_options(context).preview)

    def _guard_dbt_command(self, context: StepExecutionContext, command: Sequence[str]) -> Sequence[str]:
        """Wrap a dbt command that has no permit, to refuse protected models and to report exports in audit mode."""
        from comity.dagster_bridge.gate.dbt_guard import BUILD_COMMANDS, build_dbt_guard
        from comity.dagster_bridge.introspection.dbt_executable import is_in_this_environment
        from comity.dagster_bridge.introspection.dbt_projects import list_dbt_ids
        from comity.steps.dbt.step_models import DbtModels

        if BUILD_COMMANDS.isdisjoint(command[1:]):
            return command
        guard = build_dbt_guard(
            context,
            command,
            self.options.definitions,
            self.options.home,
            self.get_waiting_client,
            self.resolve_options(context).preview,
        )
        cached = self._get_cached_decision(context)
        if guard is not None and cached.step is not None and cached.step.withholds_data:
            # This step has a permit for its assets, but dbt wouldn't apply it.
            guard = replace(guard, outputs=[])
        tables = self.get_engine_tables(context)
        with cached.lock:
            if cached.dbt is None and cached.audit_step is not None and is_in_this_environment(command[0]):
                is_production = self.is_production_run(context)
                cached.dbt = cached.audit_step.plan_dbt_reports(context, tables, is_production=is_production)
                if cached.dbt is not None:
                    defined = list_dbt_ids(self.options.definitions)
                    preview = self.resolve_options(context).preview
                    cached.dbt.load_relations_in_audit_mode(
                        cached.audit_step.client, cached.audit_step.request, defined, preview
                    )
            if guard is None and not (cached.dbt and cached.dbt.ids):
                return command
            cached.dbt = cached.dbt or DbtModels({})
            cached.dbt.set_guard(guard)
            return cached.dbt.build_governed_command(command, None)

    def get_audit_mode_step(self, context: StepExecutionContext) -> AuditModeStep | None:
        """Return the step if it runs in audit mode, and otherwise `None`."""
        return self._get_cached_decision(context).audit_step

    @raise_as_dagster_failures()
    def on_outputs_stored(self, context: StepExecutionContext) -> None:
        """Record the models that dbt has built, but for which the step's function yielded no output.

        Then send the descriptions of all recorded assets to the node.
        """
        cached = self._get_cached_decision(context)
        if cached.dbt is not None and cached.audit_step is not None and self.is_production_run(context):
            from comity.steps.dbt.predicted_refusals import RefusalReporter

            reporter = RefusalReporter(cached.audit_step.client, cached.audit_step.request, cached.dbt)
            reporter.report_with_traced_lineage()
        if (step := cached.step) is not None and step.dbt is not None:
            from comity.dagster_bridge.gate.unreported_models import record_unreported_models

            with step.dbt.lock:
                step.dbt.save_lineage(step.client)
                record_unreported_models(step, step.dbt, context)
        if step is not None:
            recorded = {AssetName.from_id(slot.asset).path for slot in step.recorded_outputs}
            keys = filter(None, (output.properties.asset_key for output in context.step.step_outputs))
            descriptions = (
                read_asset_description(context.job_def.asset_layer.get(key))
                for key in keys
                if get_step_asset_id(context, key) in recorded
            )
            send_descriptions(step.client, descriptions, step.response.apart)

    def on_step_failure(self, context: StepExecutionContext, error: BaseException) -> None:
        """Report a step's failure or local refusal to the node for `comity why`, and update the run's outcome tag."""
        # An error here must not hide the step's own error.
        with contextlib.suppress(Exception):
            _downgrade_run_outcome(context, _get_error_outcome(error))
        step = self._get_cached_decision(context).step
        if isinstance(error, GovernanceFailure):
            shorten_traceback(error)
        with contextlib.suppress(Exception):
            self._get_cached_decision(context).stop_dbt()
            self.on_outputs_stored(context)
        with contextlib.suppress(Exception):
            self._report_failure(context, step, error)

    def on_dbt_started(self, context: StepExecutionContext, process: Popen[bytes]) -> None:
        self._get_cached_decision(context).dbt_processes.append(process)

    def on_attempt_ended(self, context: StepExecutionContext, *, has_succeeded: bool) -> None:
        """Delete a dbt step's temporary files and release its lease, now that it has no more models to record."""
        cached = self._get_cached_decision(context)
        with cached.lease:
            if not has_succeeded:
                cached.stop_dbt()
            # A step can ignore dbt's errors, but the node must still learn of the tables that it replaced.
            elif (step := cached.step) and step.dbt and (overwritten := step.dbt.list_overwritten()):
                step.report_failure([], step.dbt.list_stop_codes([]), overwritten)
            # A successful step may have left a command running that has yet to read its plan.
            if all(process.poll() is not None for process in cached.dbt_processes):
                for models in filter(None, (cached.dbt, cached.step.dbt if cached.step else None)):
                    models.close()

    def _report_failure(
        self, context: StepExecutionContext, step: GovernedStep | None, error: BaseException
    ) -> None:
        """Notify the node that a step failed, including any refusals that only this process or dbt knows about."""
        causes = get_failure_causes(error) if isinstance(error, GovernanceFailure) else []
        codes = [cause.code for cause in causes]
        run = context.run_id
        key = context.step.key
        if step is not None:
            if step.dbt is None:
                step.report_failure(codes)
            else:
                step.report_failure(codes, step.dbt.list_stop_codes(codes), step.dbt.list_overwritten())
            step.exports.report_blocking_personal_columns(causes)
            if "export_unlisted" in codes or "export_unplaced" in codes:
                step.exports.warn_about_unreached_exports(step.response.outputs)
        if isinstance(error, GovernanceFailure):
            if error.local:
                outputs = sorted(get_step_outputs_and_ancestors(context)[0])
                report_refusal(
                    self.get_client(), RefusalRequest(run, key, outputs, error.description or "", codes)
                )
        elif step is not None:
            if step.dbt is not None:
                step.dbt.report_refusals(step, self.get_client(), key)
            step.annotate_error(error, key, partial(find_withheld_columns, context))

    def get_declared_inputs(self, context: StepExecutionContext) -> frozenset[str]:
        """Return the inputs listed in the step's request. The node's decision doesn't cover any other inputs."""
        return self._get_cached_decision(context).declared_inputs

    @raise_as_dagster_failures()
    def get_governed_step(self, context: StepExecutionContext) -> GovernedStep | None:
        """Return the current step with the node's decision, which is requested once per attempt and then cached.

        If only the step's inputs are governed, the result has no permit. The result is `None` in these cases:

        - The step is ungoverned.
        - The step runs inside the `ungoverned_tests` context manager.
        - The step is a pooled query, which requests its own permit.

        Raises:
            GovernanceFailure: if the step is refused, is still deferred, or can't get a required decision. Also raised
                if the step could overwrite production data during development: either on a local node that has a
                policy, or in a preview without a permit.
        """
        if is_in_test_mode(context):
            return None
        if is_pooled_op(context.op_def):
            return None
        cached = self._get_cached_decision(context)
        with cached.lock:
            if not cached.is_resolved:
                options = self.resolve_options(context)
                if options.unbound != self.options.unbound:
                    context.log.warning(_ALLOW_IGNORED, options.preview.removeprefix(PREVIEW_PREFIX))
                if isinstance(options.home, LocalNode):
                    check_step_on_local_node(context, options.home, options.unbound.previews)
                elif self.trial_folder:
                    check_step_in_trial(context, self.trial_folder)
                facts = self._collect_step_facts(context)
                if facts is not None:
                    cached.declared_inputs = facts.input_assets
                    cached.step = self._request_decision(context, facts)
                if cached.step is None or not cached.step.has_permit:
                    self._require_safe_preview_writes(context, cached.step)
                cached.is_resolved = True
            return cached.step

    def resolve_options(self, context: StepExecutionContext) -> GateOptions:
        """Return the options for a step's run, which may be a preview even if this process was not started in one.

        Raises:
            StepRefused: the run's preview tag is invalid, or conflicts with this process's preview.
        """
        options = self.options
        try:
            preview = resolve_preview(context.dagster_run, options.preview)
        except ConfigError as exc:
            raise StepRefused(str(exc), [CodedReason("facts_invalid", message=str(exc))]) from exc
        if preview == options.preview:
            return options
        return replace(
            options,
            preview=preview,
            credential="" if isinstance(options.home, LocalNode) else preview,
            requester=None,
            # Projects choose their stores based on the environment, so this process uses production's stores.
            unbound=replace(options.unbound, previews="refuse"),
        )

    def get_engine_tables(self, context: StepExecutionContext) -> EngineTables:
        """Return the declared database and Spark tables for a step.

        The tables are read-only under `comity dev`, and under a local node that has a policy.
        """
        home = self.options.home
        refuses = self.resolve_options(context).unbound.previews == "refuse"
        is_local = isinstance(home, LocalNode) and home.ruled and refuses and not is_in_test_mode()
        return EngineTables(
            self.options.data, is_local or TRIAL_RESOURCE_KEY in context.job_def.resource_defs
        )

    def get_client(self) -> NodeClient:
        """Return the cached client for the gate's node.

        Raises `ConfigError` if no node is configured, or its token can't be read.
        """
        if self._client is None:
            options = self.options
            if options.socket is not None:
                self._client = NodeClient(options.socket, options.token)
            elif options.home is not None:
                self._client = create_node_client(options.home)
            else:
                raise ConfigError(
                    f"{NO_NODE_MESSAGE} You can also pass the node directory with govern(defs, home=...). To run a"
                    " project's tests without a node, use comity.dagster_bridge.ungoverned_tests."
                )
        return self._client

    def get_waiting_client(self) -> NodeClient:
        """Return a client that waits during an outage if this is a worker. Sensors and failure reports don't wait."""
        return with_worker_retries(self.get_client())

    def is_any_governed(self, assets: frozenset[str], outputs: frozenset[str] = frozenset()) -> bool | None:
        """Check whether any of `assets` is governed, according to the list of governed assets that the node keeps.

        Return `None` if no such list is available.

        Args:
            outputs: The assets that a step materializes. Pass these to check whether a policy is enforced for that step
                as a whole.

        Raises:
            `ConfigError`: if the list can't be read.
            `NodeError`: if a worker's request fails.
        """
        governed = read_governed_assets(self.options.home)
        return None if governed is None else governed.is_enforced_for_step(outputs, assets)

    def _get_cached_decision(self, context: StepExecutionContext) -> _CachedDecision:
        attempt = _StepAttempt(context.run_id, context.step.key, context.previous_attempt_count)
        with self._lock:
            cached = self._decisions.setdefault(attempt, _CachedDecision())
            self._decisions.move_to_end(attempt)
            while len(self._decisions) > STEPS_MAX:
                self._decisions.popitem(last=False)
            return cached

    def _require_safe_preview_writes(self, context: StepExecutionContext, step: GovernedStep | None) -> None:
        """Raise `StepRefused` if a preview step that has no permit could overwrite production data.

        A step could do so if it materializes an asset, or if it stores a result in production's location. This check is
        skipped in two cases:

        - The project passes `preview_writes="allow"` to `govern`.
        - The step runs on a local node that has a policy. `check_step_on_local_node` checks such a step instead.
        """
        options = self.resolve_options(context)
        preview = step.response.apart if step is not None else options.preview
        if not preview.startswith(PREVIEW_PREFIX) or options.unbound.previews == "allow":
            return
        if isinstance(options.home, LocalNode) and options.home.ruled:
            return
        if outputs := sorted(get_step_outputs_and_ancestors(context)[0]):
            reason = f"no policy is enforced for {', '.join(outputs)}"
        elif in_place := list(iter_unisolated_outputs(context)):
            name, writer = in_place[-1]
            reason = f"{writer} stores {name} in the production location"
        else:
            return
        raise StepRefused(
            f"Step {context.step.key} runs in {preview}, but it would overwrite production data, because"
            f" {reason}. Either cover the output with a policy that is not in audit mode, or configure separate"
            " storage for previews and confirm this with govern(defs, preview_writes='allow').",
            [CodedReason("preview_not_apart", {"realm": preview})],
        )

    def _collect_step_facts(self, context: StepExecutionContext) -> StepFacts | None:
        """Collect the information that a step's intent needs, such as its inputs and outputs.

        If that information is invalid, raise `StepRefused`. As an exception, return `None` if the step is known to be
        ungoverned.
        """
        try:
            return collect_step_facts(context, self.options.stores, self.options.uncheckable)
        except ConfigError as exc:
            with contextlib.suppress(ConfigError):
                if not may_be_governed(self.options.home, *get_step_outputs_and_ancestors(context)):
                    return None
            cause = CodedReason("facts_invalid", message=str(exc))
            raise StepRefused(str(exc), [cause]) from exc

    def _request_decision(self, context: StepExecutionContext, facts: StepFacts) -> GovernedStep | None:
        """Request the node's decision on a step and wait for it, or return `None` if the step runs ungoverned.

        Raises:
            `StepError`: if the step is refused, is still deferred, or can't get a required decision.
        """
        step_key = context.step.key
        options = self.resolve_options(context)
        if isinstance(options.home, WorkerAccess) and facts.has_no_assets:
            # No policy can cover this step, so it doesn't have to wait during an outage.
            return None

        def log_wait(response: StepResponse, needs: str, remaining_s: float) -> None:
            text = "Comity: Step %s is waiting up to %.0f s for %s (intent %s)."
            context.log.info(text, facts.request.step, remaining_s, needs, response.intent[:INTENT_ID_CHARS])

        try:
            outage_wait_s = resolve_outage_wait(options.wait_max_s)
            client = RetryingClient(
                self.get_client(), outage_wait_s, self._clock, self._pause, context.log.warning
            )
            request, code = attach_sources(
                self._build_step_request(facts, options),
                options.code,
                load_asset_sources(options.sources, facts.output_assets),
            )
            self._take_dbt_lease(context, client, request)
            started_at = client.clock()
            decide = partial(
                request_decision,
                client,
                wait_max_s=self.options.wait_max_s,
                on_waiting=log_wait,
                code=code.root,
            )
            if request.together:
                response = decide(request)
            else:
                from comity.steps.dbt.missing_inputs import decide_on_buildable_models

                request, response = decide_on_buildable_models(client, request, self.options.home, decide)
        except (NodeError, ConfigError) as exc:
            require_unenforced_step(step_key, exc, self.options.home, facts.output_assets, facts.ancestors)
            return None
        self._check_shares(context, client, options, response)
        if response.in_audit_mode:
            audit_step = AuditModeStep(client, request, response)
            self._get_cached_decision(context).audit_step = audit_step
            audit_step.predict_start(context, self.options.definitions)
        if response.outcome == "ungoverned" and not response.governed_inputs:
            return None
        if response.outcome in RUNNABLE_OUTCOMES:
            if response.outcome == "restrict":
                _downgrade_run_outcome(context, response.outcome)
            # If no output is governed, only the governed inputs are verified.
            return GovernedStep(
                client,
                request,
                response,
                code,
                wait_max_s=options.wait_max_s,
                ancestors=facts.ancestors,
                unbound=options.unbound,
                may_govern=partial(may_be_governed, options.home, ()),
                tables=self.get_engine_tables(context),
                definitions=options.definitions,
            )
        if response.outcome == "refuse":
            from comity.dagster_bridge.introspection.instance import RETRY_ON_FAILURE_TAG, build_no_retry_tags

            # The step's retry policy sees the failure, but the run's retry policy reads the tags.
            tags = build_no_retry_tags(context.dagster_run, RETRY_ON_FAILURE_TAG, "false")
            context.instance.add_run_tags(context.run_id, tags)
        raise build_not_permitted_error(step_key, response, client.clock() - started_at, _REEXECUTE_HINT)

    def _take_dbt_lease(
        self, context: StepExecutionContext, client: RetryingClient, request: StepRequest
    ) -> None:
        """If the step runs dbt, wait for the overlapping jobs, and make later ones wait until this attempt ends."""
        # Only a step that builds dbt models can write some of its outputs without the others.
        if request.together and "dagster_dbt/select" not in context.op_def.tags:
            return
        from comity.steps.lifecycle.leases import hold_lease

        lease = self._get_cached_decision(context).lease
        # A step that asks again after an error must not wait for itself.
        lease.close()
        notify = partial(context.log.info, "Comity: %s")
        lease.enter_context(hold_lease(client, request, list_step_view_sources(context), notify))

    def _check_shares(
        self, context: StepExecutionContext, client: NodeClient, options: GateOptions, response: StepResponse
    ) -> None:
        if response.lists_served_assets and options.definitions and not (options.preview or response.apart):
            from comity.dagster_bridge.gate.stale_shares import warn_about_stale_shares

            project = options.location or str(options.entry or options.code.root)
            warn_about_stale_shares(context, client, options.definitions, project)

    def _build_step_request(self, facts: StepFacts, options: GateOptions) -> StepRequest:
        """Build the request that submits a step's intent to the node.

        The step acts under the first of these that is set: `options.requester`, the preview's credential, the run's
        launch ticket, or the configured credential.
        """
        request = facts.request
        requester = options.requester
        purpose = options.purpose.resolve((output.asset for output in request.outputs), request.purpose)
        if requester is not None:
            credential = requester.credential
            ticket = self._get_or_sign_ticket(requester, facts, purpose)
        else:
            credential, ticket = select_credential_or_ticket(options.credential, request.ticket)
        return replace(
            request,
            outputs=[
                replace(out, has_reader=options.weak_signs.has_reader(out.asset)) for out in request.outputs
            ],
            code=options.code.digest,
            location=options.location or request.location,
            revision=options.revision,
            purpose=purpose,
            credential=credential,
            ticket=ticket,
            context=measure_context(options.code),
            wait_s=min(options.wait_max_s, WAIT_SLICE_S),
        )

    def _get_or_sign_ticket(self, requester: Requester, facts: StepFacts, purpose: str) -> str:
        """Return the run's launch ticket for a purpose, signing it on first use.

        The ticket covers all of the run's assets and the step's partitions.
        """
        partitions = sorted({output.partition for output in facts.request.outputs} - {""})
        run_and_purpose = facts.request.run, purpose, *partitions
        with self._lock:
            if run_and_purpose not in self._tickets:
                ticket = requester.sign_ticket(
                    TicketFacts(
                        run=facts.request.run,
                        job=facts.request.job,
                        assets=facts.run_assets,
                        partitions=tuple(partitions),
                        purpose=purpose,
                    )
                )
                self._tickets[run_and_purpose] = encode_ticket(ticket)
                while len(self._tickets) > STEPS_MAX:
                    self._tickets.popitem(last=False)
            return self._tickets[run_and_purpose]


def find_gate_options(definitions: dg.Definitions) -> GateOptions | None:
    """Return the options that a project passed to `govern`, or `None` if the project is not governed."""
    gates = (get_op_gate(op) for op in iter_ops(definitions))
    return next((gate.options for gate in gates if isinstance(gate, Gate)), None)


def _get_error_outcome(error: BaseException) -> str:
    if not isinstance(error, GovernanceFailure):
        return _FAILED
    outcome: Any = error.metadata[OUTCOME].value
    return str(outcome)


def _downgrade_run_outcome(context: StepExecutionContext, outcome: str) -> None:
    """Write a step's outcome to the run's `comity/outcome` tag if it is worse than the run's current outcome.

    The launch gate sets this tag when it launches the run. Without the tag, this function does nothing.

    The outcome can get worse after launch for two reasons. A step that reads an output of the same run is decided only
    when it starts, and a permitted step may still fail.
    """
    if OUTCOME not in context.dagster_run.tags or outcome not in _OUTCOMES_WORST_FIRST:
        return
    # Another step in the run may have changed the tag since this process started.
    run = context.instance.get_run_by_id(context.run_id)
    run_outcome = run.tags.get(OUTCOME, "") if run is not None else ""
    if run_outcome not in _OUTCOMES_WORST_FIRST:
        return
    if _OUTCOMES_WORST_FIRST.index(outcome) < _OUTCOMES_WORST_FIRST.index(run_outcome):
        context.instance.add_run_tags(context.run_id, {OUTCOME: outcome})

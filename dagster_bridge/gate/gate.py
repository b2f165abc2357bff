"""Asks the node once for each Dagster step's permit, decides what may run without one, and reports failed steps.

Dagster loads a step's inputs before it calls the step's function. So the IO manager of an input or the function may be
the first to ask. Both ask the same gate, and the node sees one intent per run and unit of work.

A step runs in this order:

1. `Gate.get_governed_step` asks the node, and caches the answer as a `GovernedStep`.
2. `ProjectStores.load`, or one of Comity's IO managers, verifies each input that Dagster loads.
3. `Gate.enter` verifies inputs with a declared place, checks the outputs, and has the node record their start.
4. The function runs. `StepResultInspector` inspects its results before Dagster sees them.
5. `Gate.inspect_output` compares each output with the inputs. A copy of a classed column may narrow the permit.
6. `ProjectStores`, or one of Comity's IO managers, applies the permit, and has the node record the version.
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
from typing import Any, Final, NamedTuple

import dagster as dg

from comity.dagster_bridge.gate.copy_detection import check_output_for_copies, reload_graph_inputs
from comity.dagster_bridge.gate.engine_tables import TRIAL_RESOURCE_KEY, EngineTables
from comity.dagster_bridge.gate.exports import (
    AuditModeStep,
    check_non_tabular_export,
    report_model_columns,
    warn_about_direct_writes,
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
from comity.dagster_bridge.gate.preview_writes import check_step_on_local_node, iter_unisolated_outputs
from comity.dagster_bridge.gate.result_inspector import StepResultInspector
from comity.dagster_bridge.introspection.asset_sources import SourceLoaders, load_asset_sources
from comity.dagster_bridge.introspection.export_detection import ExportHints
from comity.dagster_bridge.introspection.instance import RETRY_ON_FAILURE_TAG, build_no_retry_tags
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
)
from comity.dagster_bridge.ungoverned_tests import is_in_test_mode, log_ungoverned_step
from comity.node.client import (
    CodedReason,
    NodeClient,
    NodeError,
    NodeUnreachableError,
    RefusalRequest,
    StepRequest,
    StepResponse,
    WorkerAccess,
)
from comity.node.client.local_node import LocalNode
from comity.protocol.errors import ConfigError
from comity.steps.evidence.measurement import CodeMeasurement, measure_context
from comity.steps.evidence.sources import attach_sources
from comity.steps.lifecycle.errors import DENIAL_ERRORS, StepRefused, build_node_unavailable_error
from comity.steps.lifecycle.permit_requests import (
    INTENT_ID_CHARS,
    RUNNABLE_OUTCOMES,
    WAIT_SLICE_S,
    build_not_permitted_error,
    build_submission_error,
    report_refusal,
    request_decision,
    validate_wait_max,
)
from comity.steps.node_access.governed_assets import may_be_governed, read_governed_assets
from comity.steps.node_access.launch_tickets import (
    Requester,
    TicketFacts,
    encode_ticket,
    select_credential_or_ticket,
)
from comity.steps.node_access.node_location import NO_NODE_MESSAGE, NodeLocation, create_node_client
from comity.steps.node_access.preview_selection import PREVIEW_PREFIX, PREVIEW_VARIABLE
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.project_stores.stored_content import DataLocation

STEPS_MAX: Final = 1_024
"""Steps whose answers one process caches. An in-process run has some hundred."""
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
"""The outcome of a run with a permitted step that failed in its own code."""
_OUTCOMES_WORST_FIRST: Final = ("refuse", "defer", "held", "unavailable", _FAILED, "restrict", "execute")


@dataclass(frozen=True, slots=True)
class GateOptions:
    """The options of `govern`."""

    code: CodeMeasurement
    home: NodeLocation | None = None
    """The node's home or, for a worker, its access to the node."""
    socket: Path | None = None
    token: str = ""
    purpose: PurposeResolver = field(default_factory=PurposeResolver)
    credential: str = ""
    requester: Requester | None = None
    location: str = ""
    revision: str = ""
    wait_max_s: float = 60.0
    """How long a step waits for its decision, and its results for a node that is not running."""
    unbound: UnhashedDataOptions = field(default_factory=UnhashedDataOptions)
    data: Mapping[str, DataLocation] = field(default_factory=dict[str, "DataLocation"], compare=False)
    """The places of data that functions store by themselves, by a pattern of asset names."""
    stores: ReversibilityByAsset = field(default_factory=lambda: NO_VERSIONED_STORES, compare=False)
    """The abilities of the stores of assets. They are not compared: the same op may be in several definitions."""
    uncheckable: frozenset[str] = field(default=frozenset(), compare=False)
    """The assets whose declared columns Comity cannot check."""
    sources: SourceLoaders = field(default_factory=SourceLoaders, compare=False)
    weak_signs: ExportHints = field(default_factory=ExportHints, compare=False)
    preview: str = ""
    """The preview, such as `preview/pr-12`, or an empty string for production."""


class _StepAttempt(NamedTuple):
    run: str
    step: str
    earlier_attempts: int


@dataclass(slots=True)
class _CachedDecision:
    """The cached answer for one step. The lock lets one thread ask while the others wait."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    is_resolved: bool = False
    audit_step: AuditModeStep | None = None
    declared_inputs: frozenset[str] = frozenset()
    step: GovernedStep | None = None


class Gate:
    """Stands before every step of a code location. Implements `ComputeGate`."""

    def __init__(
        self,
        options: GateOptions,
        pause: Callable[[float], None] = time.sleep,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        validate_wait_max(options.wait_max_s)
        self.options = options
        self._pause = pause
        self._clock = clock
        self._client: NodeClient | None = None
        self._tickets: OrderedDict[tuple[str, ...], str] = OrderedDict()
        self._decisions: OrderedDict[_StepAttempt, _CachedDecision] = OrderedDict()
        self._lock = threading.Lock()

    @raise_as_dagster_failures()
    def enter(self) -> ResultInspector | None:
        """Let the current step's function run if it is permitted or ungoverned. Returns the inspector of its results.

        Raises:
            GovernanceFailure: as `step`, or an input fails verification, or an output cannot be held to its permit.
                A developer's trial is also refused if it may write an engine's table, even without a policy.
        """
        context = get_current_step()
        if context is None:
            return None
        tables = self.get_engine_tables(context)
        if tables.is_trial:
            tables.require_no_trial(context, tables.infer_write_kinds(context))
        step = self.get_governed_step(context)
        if step is not None:
            step.begin(context)
            if step.has_permit:
                reload_graph_inputs(step, context)
                warn_about_direct_writes(step, context, self.options.weak_signs)
        elif is_in_test_mode():
            log_ungoverned_step(context)
        return StepResultInspector(context, step, self.is_any_governed)

    @raise_as_dagster_failures()
    def check_mappings(self, context: StepExecutionContext) -> None:
        """Refuse an unsafe read of a partner's partitions before Dagster fails on it with an obscure error."""
        try:
            check_step_mappings(context)
        except ConfigError as exc:
            raise StepRefused(str(exc), [CodedReason("facts_invalid", message=str(exc))]) from exc

    def filter_event(self, context: StepExecutionContext, event: object) -> object:
        """Inspect an event that a function reports through its context, as `StepResultInspector.inspect_result` does a result."""
        return StepResultInspector(
            context, self.get_governed_step(context), self.is_any_governed
        ).inspect_result(event)

    def inspect_output(self, context: StepExecutionContext, output: dg.Output[Any]) -> dg.Output[Any]:
        """Search an output for copies of classed columns, and return the output to store.

        Under a permit, a copy may narrow that permit. In audit mode, the values only serve for advice.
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
        if step.response.outcome != outcome_before:
            _downgrade_run_outcome(context, step.response.outcome)
        return output

    def rewrite_dbt_command(self, context: StepExecutionContext, command: Sequence[str]) -> Sequence[str]:
        """The command that runs dbt for a step, held to the step's permit."""
        step = self.get_governed_step(context)
        if audit_step := self._get_cached_decision(context).audit_step:
            return audit_step.build_dbt_command(context, command)
        if step is None or not step.has_permit or step.dbt is None:
            return command
        return step.dbt.build_governed_command(
            command, next((output.values for output in step.response.outputs), None)
        )

    def get_audit_mode_step(self, context: StepExecutionContext) -> AuditModeStep | None:
        """The step, if it runs in audit mode."""
        return self._get_cached_decision(context).audit_step

    def on_step_failure(self, context: StepExecutionContext, error: BaseException) -> None:
        """Tell the node what was refused or has failed here, for `comity why`, and correct the tag of the run."""
        # A fault here must not hide the error of the step.
        with contextlib.suppress(Exception):
            _downgrade_run_outcome(context, _get_error_outcome(error))
        step = self._get_cached_decision(context).step
        if isinstance(error, GovernanceFailure):
            shorten_traceback(error)
        with contextlib.suppress(Exception):
            self._report_failure(context, step, error)

    def _report_failure(
        self, context: StepExecutionContext, step: GovernedStep | None, error: BaseException
    ) -> None:
        """Tell the node that a step has failed, and of the refusals that only this process or dbt knows."""
        causes = get_failure_causes(error) if isinstance(error, GovernanceFailure) else []
        codes = [cause.code for cause in causes]
        run, key = context.run_id, context.step.key
        if step is not None:
            step.report_failure(codes)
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
            problems = step.dbt.get_refusals() if step.dbt is not None else {}
            for model, problem in problems.items():
                report_model_columns(step, model)
                step.exports.report_blocking_personal_columns([problem])
                report_refusal(
                    self.get_client(), RefusalRequest(run, key, [model], problem.message, [problem.code])
                )
            step.annotate_error(error, key, partial(find_withheld_columns, context))

    def get_declared_inputs(self, context: StepExecutionContext) -> frozenset[str]:
        """The inputs that the step's form named. The node has said nothing about other inputs."""
        return self._get_cached_decision(context).declared_inputs

    @raise_as_dagster_failures()
    def get_governed_step(self, context: StepExecutionContext) -> GovernedStep | None:
        """The step with the node's answer, cached for each attempt. It has no permit if only its inputs are governed.

        Returns None for an ungoverned step, in `ungoverned_tests`, and for a pooled query, which asks by itself.

        Raises:
            GovernanceFailure: the step is refused, still deferred, or needs a decision and gets none. Or it could
                replace production's data, under a local node's rules or from a preview without a permit.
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
            # Projects choose their stores from the environment, so this process has production's.
            unbound=replace(options.unbound, previews="refuse"),
        )

    def get_engine_tables(self, context: StepExecutionContext) -> EngineTables:
        """The declared tables. They are only read under `comity dev`, and under the rules of a local node."""
        home, refuses = self.options.home, self.resolve_options(context).unbound.previews == "refuse"
        is_local = isinstance(home, LocalNode) and home.ruled and refuses and not is_in_test_mode()
        return EngineTables(
            self.options.data, is_local or TRIAL_RESOURCE_KEY in context.job_def.resource_defs
        )

    def get_client(self) -> NodeClient:
        """The client of the gate's node. Raises `ConfigError` if no node is named, or its token cannot be read."""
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

    def is_any_governed(self, assets: frozenset[str], outputs: frozenset[str] = frozenset()) -> bool | None:
        """Whether the node's list of governed assets names any of these; None if there is no list.

        Args:
            outputs: the assets that the step makes, if the question is about a whole step.

        Raises:
            ConfigError: the list cannot be read.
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
        """Raise `StepRefused` if a preview's step without a permit makes an asset, or stores where production does.

        The step may run with `preview_writes="allow"`, or under a local node's rules, which `check_step_on_local_node` enforces.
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
        """The facts for a step's intent. Invalid facts raise `StepRefused`, or give None if no policy can cover it."""
        try:
            return collect_step_facts(context, self.options.stores, self.options.uncheckable)
        except ConfigError as exc:
            with contextlib.suppress(ConfigError):
                if not may_be_governed(self.options.home, *get_step_outputs_and_ancestors(context)):
                    return None
            cause = CodedReason("facts_invalid", message=str(exc))
            raise StepRefused(str(exc), [cause]) from exc

    def _request_decision(self, context: StepExecutionContext, facts: StepFacts) -> GovernedStep | None:
        """Ask the node, and wait for its decision. Returns None if the step runs ungoverned.

        A step runs without a decision in two cases. The node is unreachable or a setting is wrong, and no policy can
        cover the step. Or the node has a fault, and all outputs are in audit mode.
        "No policy can cover" needs the node's readable list, without any enforced output or ancestor, or with all
        outputs in audit mode. A worker that cannot reach its node always fails. A request that the node denies is not a
        fault.

        Raises:
            StepError: the step is refused or still deferred, or it needs a decision and gets none.
        """
        step_key, started_at = context.step.key, self._clock()
        options = self.resolve_options(context)

        def log_wait(response: StepResponse, needs: str, remaining_s: float) -> None:
            text = "Comity: Step %s is waiting up to %.0f s for %s (intent %s)."
            context.log.info(text, facts.request.step, remaining_s, needs, response.intent[:INTENT_ID_CHARS])

        try:
            client = RetryingClient(
                self.get_client(), self.options.wait_max_s, self._clock, self._pause, context.log.warning
            )
            request, code = attach_sources(
                self._build_step_request(facts, options),
                options.code,
                load_asset_sources(options.sources, facts.output_assets),
            )
            response = request_decision(client, request, self.options.wait_max_s, log_wait, code.root)
        except (NodeUnreachableError, ConfigError) as exc:
            # A worker has no list of its own. It has waited for the node already, so it does not ask for the list.
            waited = isinstance(exc, NodeUnreachableError) and isinstance(self.options.home, WorkerAccess)
            if not waited and not may_be_governed(self.options.home, facts.output_assets, facts.ancestors):
                return None
            error_prefix = f"Step {step_key} may be covered by a policy, but Comity could not get a decision"
            raise build_node_unavailable_error(error_prefix, exc) from exc
        except NodeError as exc:
            if not isinstance(exc, DENIAL_ERRORS) and self._is_in_audit_mode(facts):
                return None
            raise build_submission_error(step_key, exc) from exc
        if response.in_audit_mode:
            self._get_cached_decision(context).audit_step = AuditModeStep(client, request, response)
        if response.outcome == "ungoverned" and not response.governed_inputs:
            return None
        if response.outcome in RUNNABLE_OUTCOMES:
            if response.outcome == "restrict":
                _downgrade_run_outcome(context, response.outcome)
            # If no output is judged, only the governed inputs are verified.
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
            )
        if response.outcome == "refuse":
            # The step's retry policy sees the failure. The run's retry policy reads the tags.
            tags = build_no_retry_tags(context.dagster_run, RETRY_ON_FAILURE_TAG, "false")
            context.instance.add_run_tags(context.run_id, tags)
        raise build_not_permitted_error(step_key, response, self._clock() - started_at, _REEXECUTE_HINT)

    def _is_in_audit_mode(self, facts: StepFacts) -> bool:
        """Whether everything that a step makes is in audit mode, so that a fault of the node must not stop it."""
        with contextlib.suppress(ConfigError):
            governed = read_governed_assets(self.options.home)
            return governed is not None and governed.are_all_in_audit_mode(facts.output_assets)
        return False

    def _build_step_request(self, facts: StepFacts, options: GateOptions) -> StepRequest:
        """The step's request. It acts under the first of: requester, preview, the run's ticket, given credential."""
        request, requester = facts.request, options.requester
        purpose = options.purpose.resolve((output.asset for output in request.outputs), request.purpose)
        if requester is not None:
            credential, ticket = requester.credential, self._get_or_sign_ticket(requester, facts, purpose)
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
        """The launch ticket of the run for a purpose. It covers all assets of the run, and the step's partitions."""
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
    """The options with which a project is governed; None if it is not."""
    gates = (get_op_gate(op) for op in iter_ops(definitions))
    return next((gate.options for gate in gates if isinstance(gate, Gate)), None)


def _get_error_outcome(error: BaseException) -> str:
    if not isinstance(error, GovernanceFailure):
        return _FAILED
    outcome: Any = error.metadata[OUTCOME].value
    return str(outcome)


def _downgrade_run_outcome(context: StepExecutionContext, outcome: str) -> None:
    """Write the outcome of a step to the tag of its run, if it is lower than that of the run.

    Only the launch gate makes the tag. Without it nothing happens. Steps that read results of the same run are decided
    when they begin, and a permitted step may still fail.
    """
    if OUTCOME not in context.dagster_run.tags or outcome not in _OUTCOMES_WORST_FIRST:
        return
    # Another step of the run may have changed the tag since this process began.
    run = context.instance.get_run_by_id(context.run_id)
    run_outcome = run.tags.get(OUTCOME, "") if run is not None else ""
    if run_outcome not in _OUTCOMES_WORST_FIRST:
        return
    if _OUTCOMES_WORST_FIRST.index(outcome) < _OUTCOMES_WORST_FIRST.index(run_outcome):
        context.instance.add_run_tags(context.run_id, {OUTCOME: outcome})

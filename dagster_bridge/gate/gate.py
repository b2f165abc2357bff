"""Asks the node once for each Dagster step's permit, decides what may run without one, and reports failed steps.

Dagster loads a step's inputs before it calls the step's function. So the IO manager of an input or the function may be
the first to ask. Both ask the same gate, and the node sees one intent per run and unit of work.

A step runs in this order:

1. `Gate.step` asks the node, and caches the answer as a `GovernedStep`.
2. `ProjectStores.load`, or one of Comity's IO managers, verifies each input that Dagster loads.
3. `Gate.enter` verifies inputs with a declared place, checks the outputs, and has the node record their start.
4. The function runs. `WatchedResults` inspects its results before Dagster sees them.
5. `Gate.looked_at` compares each output with the inputs. A copy of a classed column may narrow the permit.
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

from comity.dagster_bridge.gate.copy_detection import compared, note_inputs_of_graph
from comity.dagster_bridge.gate.engine_tables import TRIAL, EngineTables
from comity.dagster_bridge.gate.exports import AuditModeStep, note_model, send_if_unseen, warn_of_own_writes
from comity.dagster_bridge.gate.failures import (
    OUTCOME,
    GovernanceFailure,
    as_failures,
    causes_of,
    shorten_trace,
)
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.output_metadata import columns_withheld
from comity.dagster_bridge.gate.output_stores import UnhashedDataOptions
from comity.dagster_bridge.gate.preview_writes import begin_locally, written_in_place
from comity.dagster_bridge.gate.result_inspector import StepResultInspector
from comity.dagster_bridge.introspection.asset_sources import SourceLoaders, listed
from comity.dagster_bridge.introspection.export_detection import ExportHints
from comity.dagster_bridge.introspection.instance import RETRY_ON_FAILURE_TAG, no_retry_tags
from comity.dagster_bridge.introspection.internals import (
    ResultInspector,
    StepExecutionContext,
    current_step,
    gate_of,
    ops_of,
)
from comity.dagster_bridge.introspection.pooling_ops import pools
from comity.dagster_bridge.introspection.purposes import PurposeResolver
from comity.dagster_bridge.introspection.reversibility import NO_STORES, ReversibilityByAsset
from comity.dagster_bridge.introspection.run_previews import resolve_preview
from comity.dagster_bridge.introspection.step_facts import (
    StepFacts,
    assets_concerned,
    check_step_mappings,
    name_in,
    step_facts,
)
from comity.dagster_bridge.ungoverned_tests import in_test, say_ungoverned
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
from comity.steps.evidence.sources import with_sources
from comity.steps.lifecycle.errors import DENIED, StepRefused, unavailable
from comity.steps.lifecycle.permit_requests import (
    GOES_AHEAD,
    INTENT_SHOWN,
    WAIT_SLICE_S,
    decided,
    not_asked,
    not_permitted,
    require_wait,
    say_refused,
)
from comity.steps.node_access.governed_assets import may_govern, read_governed_assets
from comity.steps.node_access.launch_tickets import Requester, TicketFacts, authority, encoded_ticket
from comity.steps.node_access.node_location import NO_NODE, NodeLocation, client_of
from comity.steps.node_access.preview_selection import PREVIEW, PREVIEW_VARIABLE
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.project_stores.stored_content import DataLocation

STEPS_MAX: Final = 1_024
"""Steps whose answers one process caches. An in-process run has some hundred."""
_RUN_AGAIN: Final = (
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
_OUTCOMES_FROM_LOWEST: Final = ("refuse", "defer", "held", "unavailable", _FAILED, "restrict", "execute")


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
    stores: ReversibilityByAsset = field(default_factory=lambda: NO_STORES, compare=False)
    """The abilities of the stores of assets. They are not compared: the same op may be in several definitions."""
    unseen: frozenset[str] = field(default=frozenset(), compare=False)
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
    asked: bool = False
    observed: AuditModeStep | None = None
    stated: frozenset[str] = frozenset()
    step: GovernedStep | None = None


class Gate:
    """Stands before every step of a code location. Implements `ComputeGate`."""

    def __init__(
        self,
        options: GateOptions,
        pause: Callable[[float], None] = time.sleep,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        require_wait(options.wait_max_s)
        self.options = options
        self._pause = pause
        self._clock = clock
        self._client: NodeClient | None = None
        self._tickets: OrderedDict[tuple[str, ...], str] = OrderedDict()
        self._answers: OrderedDict[_StepAttempt, _CachedDecision] = OrderedDict()
        self._lock = threading.Lock()

    @as_failures()
    def enter(self) -> ResultInspector | None:
        """Let the current step's function run if it is permitted or ungoverned. Returns the inspector of its results.

        Raises:
            GovernanceFailure: as `step`, or an input fails verification, or an output cannot be held to its permit.
                A developer's trial is also refused if it may write an engine's table, even without a policy.
        """
        context = current_step()
        if context is None:
            return None
        tables = self.tables(context)
        if tables.is_trial:
            tables.require_no_trial(context, tables.makings(context))
        step = self.step(context)
        if step is not None:
            step.begin(context)
            if step.has_permit:
                note_inputs_of_graph(step, context)
                warn_of_own_writes(step, context, self.options.weak_signs)
        elif in_test():
            say_ungoverned(context)
        return StepResultInspector(context, step, self.names)

    @as_failures()
    def check_mappings(self, context: StepExecutionContext) -> None:
        """Refuse an unsafe read of a partner's partitions before Dagster fails on it with an obscure error."""
        try:
            check_step_mappings(context)
        except ConfigError as exc:
            raise StepRefused(str(exc), [CodedReason("facts_invalid", message=str(exc))]) from exc

    def reported(self, context: StepExecutionContext, event: object) -> object:
        """Inspect an event that a function reports through its context, as `WatchedResults.look` does a result."""
        return StepResultInspector(context, self.step(context), self.names).look(event)

    def looked_at(self, context: StepExecutionContext, output: dg.Output[Any]) -> dg.Output[Any]:
        """Search an output for copies of classed columns, and return the output to store.

        Under a permit, a copy may narrow that permit. In audit mode, the values only serve for advice.
        """
        step = self.step(context)
        key = context.step.step_output_named(output.output_name).properties.asset_key
        if key is None:
            return output
        if observed := self._cached_answer(context).observed:
            observed.look_at(name_in(context, key), output.value)
        if step is None or not step.has_permit:
            return output
        send_if_unseen(step, context, key, output.value)
        outcome_before = step.answer.outcome
        output = compared(step, context, key, output)
        if step.answer.outcome != outcome_before:
            _lower_outcome(context, step.answer.outcome)
        return output

    def runs_dbt(self, context: StepExecutionContext, command: Sequence[str]) -> Sequence[str]:
        """The command that runs dbt for a step, held to the step's permit."""
        step = self.step(context)
        if observed := self._cached_answer(context).observed:
            return observed.dbt_command(context, command)
        if step is None or not step.has_permit or step.dbt is None:
            return command
        return step.dbt.governed_command(
            command, next((output.values for output in step.answer.outputs), None)
        )

    def observed(self, context: StepExecutionContext) -> AuditModeStep | None:
        """The step, if it runs in audit mode."""
        return self._cached_answer(context).observed

    def failed(self, context: StepExecutionContext, error: BaseException) -> None:
        """Tell the node what was refused or has failed here, for `comity why`, and correct the tag of the run."""
        # A fault here must not hide the error of the step.
        with contextlib.suppress(Exception):
            _lower_outcome(context, _outcome_of(error))
        step = self._cached_answer(context).step
        if isinstance(error, GovernanceFailure):
            shorten_trace(error)
        with contextlib.suppress(Exception):
            self._report_failure(context, step, error)

    def _report_failure(
        self, context: StepExecutionContext, step: GovernedStep | None, error: BaseException
    ) -> None:
        """Tell the node that a step has failed, and of the refusals that only this process or dbt knows."""
        causes = causes_of(error) if isinstance(error, GovernanceFailure) else []
        codes = [cause.code for cause in causes]
        run, key = context.run_id, context.step.key
        if step is not None:
            step.say_failed(codes)
            step.exports.note_stop(causes)
            if "export_unlisted" in codes or "export_unplaced" in codes:
                step.exports.warn_of_unreached(step.answer.outputs)
        if isinstance(error, GovernanceFailure):
            if error.local:
                outputs = sorted(assets_concerned(context)[0])
                say_refused(self.client(), RefusalRequest(run, key, outputs, error.description or "", codes))
        elif step is not None:
            problems = step.dbt.problems() if step.dbt is not None else {}
            for model, problem in problems.items():
                note_model(step, model)
                step.exports.note_stop([problem])
                say_refused(self.client(), RefusalRequest(run, key, [model], problem.message, [problem.code]))
            step.explain(error, key, partial(columns_withheld, context))

    def stated(self, context: StepExecutionContext) -> frozenset[str]:
        """The inputs that the step's form named. The node has said nothing about other inputs."""
        return self._cached_answer(context).stated

    @as_failures()
    def step(self, context: StepExecutionContext) -> GovernedStep | None:
        """The step with the node's answer, cached for each attempt. It has no permit if only its inputs are governed.

        Returns None for an ungoverned step, in `ungoverned_tests`, and for a pooled query, which asks by itself.

        Raises:
            GovernanceFailure: the step is refused, still deferred, or needs a decision and gets none. Or it could
                replace production's data, under a local node's rules or from a preview without a permit.
        """
        if in_test(context):
            return None
        if pools(context.op_def):
            return None
        cached = self._cached_answer(context)
        with cached.lock:
            if not cached.asked:
                options = self.resolve_options(context)
                if options.unbound != self.options.unbound:
                    context.log.warning(_ALLOW_IGNORED, options.preview.removeprefix(PREVIEW))
                if isinstance(options.home, LocalNode):
                    begin_locally(context, options.home, options.unbound.previews)
                facts = self._facts(context)
                if facts is not None:
                    cached.stated = facts.read
                    cached.step = self._ask(context, facts)
                if cached.step is None or not cached.step.has_permit:
                    self._require_no_preview(context, cached.step)
                cached.asked = True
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

    def tables(self, context: StepExecutionContext) -> EngineTables:
        """The declared tables. They are only read under `comity dev`, and under the rules of a local node."""
        home, refuses = self.options.home, self.resolve_options(context).unbound.previews == "refuse"
        is_local = isinstance(home, LocalNode) and home.ruled and refuses and not in_test()
        return EngineTables(self.options.data, is_local or TRIAL in context.job_def.resource_defs)

    def client(self) -> NodeClient:
        """The client of the gate's node. Raises `ConfigError` if no node is named, or its token cannot be read."""
        if self._client is None:
            options = self.options
            if options.socket is not None:
                self._client = NodeClient(options.socket, options.token)
            elif options.home is not None:
                self._client = client_of(options.home)
            else:
                raise ConfigError(
                    f"{NO_NODE} You can also pass the node directory with govern(defs, home=...). To run a"
                    " project's tests without a node, use comity.dagster_bridge.ungoverned_tests."
                )
        return self._client

    def names(self, assets: frozenset[str], outputs: frozenset[str] = frozenset()) -> bool | None:
        """Whether the node's list of governed assets names any of these; None if there is no list.

        Args:
            outputs: the assets that the step makes, if the question is about a whole step.

        Raises:
            ConfigError: the list cannot be read.
        """
        governed = read_governed_assets(self.options.home)
        return None if governed is None else governed.concerns(outputs, assets)

    def _cached_answer(self, context: StepExecutionContext) -> _CachedDecision:
        attempt = _StepAttempt(context.run_id, context.step.key, context.previous_attempt_count)
        with self._lock:
            cached = self._answers.setdefault(attempt, _CachedDecision())
            self._answers.move_to_end(attempt)
            while len(self._answers) > STEPS_MAX:
                self._answers.popitem(last=False)
            return cached

    def _require_no_preview(self, context: StepExecutionContext, step: GovernedStep | None) -> None:
        """Raise `StepRefused` if a preview's step without a permit makes an asset, or stores where production does.

        The step may run with `preview_writes="allow"`, or under a local node's rules, which `begin_locally` enforces.
        """
        options = self.resolve_options(context)
        preview = step.answer.apart if step is not None else options.preview
        if not preview.startswith(PREVIEW) or options.unbound.previews == "allow":
            return
        if isinstance(options.home, LocalNode) and options.home.ruled:
            return
        if outputs := sorted(assets_concerned(context)[0]):
            why = f"no policy is enforced for {', '.join(outputs)}"
        elif in_place := list(written_in_place(context)):
            name, writer = in_place[-1]
            why = f"{writer} stores {name} in the production location"
        else:
            return
        raise StepRefused(
            f"Step {context.step.key} runs in {preview}, but it would overwrite production data, because"
            f" {why}. Either cover the output with a policy that is not in audit mode, or configure separate"
            " storage for previews and confirm this with govern(defs, preview_writes='allow').",
            [CodedReason("preview_not_apart", {"realm": preview})],
        )

    def _facts(self, context: StepExecutionContext) -> StepFacts | None:
        """The facts for a step's intent. Invalid facts raise `StepRefused`, or give None if no policy can cover it."""
        try:
            return step_facts(context, self.options.stores, self.options.unseen)
        except ConfigError as exc:
            with contextlib.suppress(ConfigError):
                if not may_govern(self.options.home, *assets_concerned(context)):
                    return None
            cause = CodedReason("facts_invalid", message=str(exc))
            raise StepRefused(str(exc), [cause]) from exc

    def _ask(self, context: StepExecutionContext, facts: StepFacts) -> GovernedStep | None:
        """Ask the node, and wait for its decision. Returns None if the step runs ungoverned.

        A step runs without a decision in two cases. The node is unreachable or a setting is wrong, and no policy can
        cover the step. Or the node has a fault, and all outputs are in audit mode.
        "No policy can cover" needs the node's readable list, without any enforced output or ancestor, or with all
        outputs in audit mode. A worker that cannot reach its node always fails. A request that the node denies is not a
        fault.

        Raises:
            StepError: the step is refused or still deferred, or it needs a decision and gets none.
        """
        step_key, began = context.step.key, self._clock()
        options = self.resolve_options(context)

        def log_wait(answer: StepResponse, needs: str, left_s: float) -> None:
            text = "Comity: Step %s is waiting up to %.0f s for %s (intent %s)."
            context.log.info(text, facts.form.step, left_s, needs, answer.intent[:INTENT_SHOWN])

        try:
            client = RetryingClient(
                self.client(), self.options.wait_max_s, self._clock, self._pause, context.log.warning
            )
            form, code = with_sources(
                self._form(facts, options), options.code, listed(options.sources, facts.made)
            )
            answer = decided(client, form, self.options.wait_max_s, log_wait, code.root)
        except (NodeUnreachableError, ConfigError) as exc:
            # A worker has no list of its own. It has waited for the node already, so it does not ask for the list.
            waited = isinstance(exc, NodeUnreachableError) and isinstance(self.options.home, WorkerAccess)
            if not waited and not may_govern(self.options.home, facts.made, facts.origins):
                return None
            what = f"Step {step_key} may be covered by a policy, but Comity could not get a decision"
            raise unavailable(what, exc) from exc
        except NodeError as exc:
            if not isinstance(exc, DENIED) and self._is_in_audit_mode(facts):
                return None
            raise not_asked(step_key, exc) from exc
        if answer.in_audit_mode:
            self._cached_answer(context).observed = AuditModeStep(client, form, answer)
        if answer.outcome == "ungoverned" and not answer.governed_inputs:
            return None
        if answer.outcome in GOES_AHEAD:
            if answer.outcome == "restrict":
                _lower_outcome(context, answer.outcome)
            # If no output is judged, only the governed inputs are verified.
            return GovernedStep(
                client,
                form,
                answer,
                code,
                wait_max_s=options.wait_max_s,
                origins=facts.origins,
                unbound=options.unbound,
                may_govern=partial(may_govern, options.home, ()),
                tables=self.tables(context),
            )
        if answer.outcome == "refuse":
            # The step's retry policy sees the failure. The run's retry policy reads the tags.
            tags = no_retry_tags(context.dagster_run, RETRY_ON_FAILURE_TAG, "false")
            context.instance.add_run_tags(context.run_id, tags)
        raise not_permitted(step_key, answer, self._clock() - began, _RUN_AGAIN)

    def _is_in_audit_mode(self, facts: StepFacts) -> bool:
        """Whether everything that a step makes is in audit mode, so that a fault of the node must not stop it."""
        with contextlib.suppress(ConfigError):
            governed = read_governed_assets(self.options.home)
            return governed is not None and governed.observes(facts.made)
        return False

    def _form(self, facts: StepFacts, options: GateOptions) -> StepRequest:
        """The step's request. It acts under the first of: requester, preview, the run's ticket, given credential."""
        form, requester = facts.form, options.requester
        purpose = options.purpose.nearest((output.asset for output in form.outputs), form.purpose)
        if requester is not None:
            credential, ticket = requester.credential, self._ticket(requester, facts, purpose)
        else:
            credential, ticket = authority(options.credential, form.ticket)
        return replace(
            form,
            outputs=[
                replace(out, has_reader=options.weak_signs.has_reader(out.asset)) for out in form.outputs
            ],
            code=options.code.digest,
            location=options.location or form.location,
            revision=options.revision,
            purpose=purpose,
            credential=credential,
            ticket=ticket,
            context=measure_context(options.code),
            wait_s=min(options.wait_max_s, WAIT_SLICE_S),
        )

    def _ticket(self, requester: Requester, facts: StepFacts, purpose: str) -> str:
        """The launch ticket of the run for a purpose. It covers all assets of the run, and the step's partitions."""
        partitions = sorted({output.partition for output in facts.form.outputs} - {""})
        run_and_purpose = facts.form.run, purpose, *partitions
        with self._lock:
            if run_and_purpose not in self._tickets:
                ticket = requester.sign_ticket(
                    TicketFacts(
                        run=facts.form.run,
                        job=facts.form.job,
                        assets=facts.run_assets,
                        partitions=tuple(partitions),
                        purpose=purpose,
                    )
                )
                self._tickets[run_and_purpose] = encoded_ticket(ticket)
                while len(self._tickets) > STEPS_MAX:
                    self._tickets.popitem(last=False)
            return self._tickets[run_and_purpose]


def options_of(definitions: dg.Definitions) -> GateOptions | None:
    """The options with which a project is governed; None if it is not."""
    gates = (gate_of(op) for op in ops_of(definitions))
    return next((gate.options for gate in gates if isinstance(gate, Gate)), None)


def _outcome_of(error: BaseException) -> str:
    if not isinstance(error, GovernanceFailure):
        return _FAILED
    outcome: Any = error.metadata[OUTCOME].value
    return str(outcome)


def _lower_outcome(context: StepExecutionContext, outcome: str) -> None:
    """Write the outcome of a step to the tag of its run, if it is lower than that of the run.

    Only the launch gate makes the tag. Without it nothing happens. Steps that read results of the same run are decided
    when they begin, and a permitted step may still fail.
    """
    if OUTCOME not in context.dagster_run.tags or outcome not in _OUTCOMES_FROM_LOWEST:
        return
    # Another step of the run may have changed the tag since this process began.
    run = context.instance.get_run_by_id(context.run_id)
    run_outcome = run.tags.get(OUTCOME, "") if run is not None else ""
    if run_outcome not in _OUTCOMES_FROM_LOWEST:
        return
    if _OUTCOMES_FROM_LOWEST.index(outcome) < _OUTCOMES_FROM_LOWEST.index(run_outcome):
        context.instance.add_run_tags(context.run_id, {OUTCOME: outcome})

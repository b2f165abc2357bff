"""The gate of a code location: it obtains the permit of each step, once per step.

Dagster loads a step's inputs before it calls the step's function. So the IO manager of an input or the function may be
the first to ask. Both ask the same gate, and the node sees one intent per run and unit of work.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.dagster_facts.instance import RETRY_ON_FAILURE_TAG, no_retry_tags
from comity.dagster_bridge.dagster_facts.internals import (
    ComputeWatch,
    StepExecutionContext,
    current_step,
    gate_of,
    ops_of,
)
from comity.dagster_bridge.dagster_facts.pooling_ops import pools
from comity.dagster_bridge.dagster_facts.purposes import Purposes
from comity.dagster_bridge.dagster_facts.source_facts import Sources, listed
from comity.dagster_bridge.dagster_facts.step_facts import StepFacts, assets_concerned, name_in, step_facts
from comity.dagster_bridge.dagster_facts.stores import NO_STORES, Stores
from comity.dagster_bridge.gate.compared_values import compared, note_inputs_of_graph
from comity.dagster_bridge.gate.engine_tables import TRIAL, EngineTables
from comity.dagster_bridge.gate.failures import (
    OUTCOME,
    GovernanceFailure,
    as_failures,
    codes_of,
    shorten_trace,
)
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.gate.output_stores import Unbound
from comity.dagster_bridge.gate.preview_writes import begin_locally, written_in_place
from comity.dagster_bridge.gate.watched_results import WatchedResults
from comity.dagster_bridge.gate.written import columns_withheld
from comity.dagster_bridge.ungoverned_tests import in_test, say_ungoverned
from comity.node.client import (
    NodeClient,
    NodeError,
    NodeUnreachableError,
    RefusalForm,
    StepAnswer,
    StepForm,
    TermForm,
    WorkerAccess,
)
from comity.node.client.local_node import LocalNode
from comity.protocol.errors import ConfigError
from comity.steps.course.asking import (
    GOES_AHEAD,
    INTENT_SHOWN,
    WAIT_SLICE_S,
    decided,
    not_asked,
    not_permitted,
    require_wait,
    say_refused,
)
from comity.steps.course.comparing import advise
from comity.steps.course.errors import DENIED, StepRefused, unavailable
from comity.steps.evidence.measurement import CodeMeasurement, measure_context
from comity.steps.evidence.sources import with_sources
from comity.steps.node_access.governed_assets import may_govern, read_governed_assets
from comity.steps.node_access.node_place import NO_NODE, NodePlace, client_of
from comity.steps.node_access.patient_client import PatientClient
from comity.steps.node_access.preview_choice import PREVIEW, authority, is_branch_deployment
from comity.steps.node_access.requester import Requester, TicketFacts, encoded_ticket
from comity.steps.project_stores.enforceable import NO_ROWS
from comity.steps.project_stores.kept_content import DataPlace

STEPS_MAX: Final = 1_024
"""Steps whose answers one process caches. An in-process run has some hundred."""
_RUN_AGAIN: Final = (
    "When that has arrived, re-execute the run from the failed step in Dagster: approvals count only for the same"
    " step of the same job with the same inputs. If a run materializes the inputs again, it needs new approvals."
)
_FAILED: Final = "failed"
"""The outcome of a run with a permitted step that failed in its own code."""
_FROM_LOWEST: Final = ("refuse", "defer", "held", "unavailable", _FAILED, "restrict", "execute")


@dataclass(frozen=True, slots=True)
class GateOptions:
    """The options of `govern`."""

    code: CodeMeasurement
    home: NodePlace | None = None
    """The node's home or, for a worker, its access to the node."""
    socket: Path | None = None
    token: str = ""
    purpose: Purposes = field(default_factory=Purposes)
    credential: str = ""
    requester: Requester | None = None
    location: str = ""
    revision: str = ""
    wait_max_s: float = 60.0
    """How long a step waits for its decision, and its results for a node that is not running."""
    unbound: Unbound = field(default_factory=Unbound)
    data: Mapping[str, DataPlace] = field(default_factory=dict[str, "DataPlace"], compare=False)
    """The places of data that functions store by themselves, by a pattern of asset names."""
    stores: Stores = field(default_factory=lambda: NO_STORES, compare=False)
    """The abilities of the stores of assets. They are not compared: the same op may be in several definitions."""
    unseen: frozenset[str] = field(default=frozenset(), compare=False)
    """The assets whose declared columns Comity cannot check."""
    sources: Sources = field(default_factory=Sources, compare=False)


@dataclass(slots=True)
class _Entry:
    """The cached answer for one step. The lock lets one thread ask while the others wait."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    asked: bool = False
    in_audit_mode: bool = False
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
        self._tickets: OrderedDict[tuple[str, str], str] = OrderedDict()
        self._entries: OrderedDict[tuple[str, str, int], _Entry] = OrderedDict()
        self._lock = threading.Lock()

    @as_failures()
    def enter(self) -> ComputeWatch | None:
        """Let the current step's function run.

        Raises:
            GovernanceFailure: it may not.
        """
        context = current_step()
        if context is None:
            return None
        if (tables := self.tables(context)).is_trial:
            tables.require_no_trial(context, tables.made(context))
        step = self.step(context)
        if step is not None:
            step.begin(context)
            if step.has_permit:
                note_inputs_of_graph(step, context)
        elif in_test():
            say_ungoverned(context)
        return WatchedResults(context, step, self.names)

    def reported(self, context: StepExecutionContext, event: object) -> object:
        """The part of an event that Dagster may see. A step's function reported the event through its context.

        Raises:
            GovernanceFailure: Dagster may see none of it.
        """
        return WatchedResults(context, self.step(context), self.names).look(event)

    def looked_at(self, context: StepExecutionContext, output: dg.Output[Any]) -> dg.Output[Any]:
        """An output after a look at its values: for copies under a permit, and for advice in audit mode."""
        step, key = (
            self.step(context),
            context.step.step_output_named(output.output_name).properties.asset_key,
        )
        if key is None:
            return output
        if self._entry(context).in_audit_mode and not isinstance(output.value, NO_ROWS):
            advise(self.client(), name_in(context, key), lambda: output.value)
        if step is None or not step.has_permit:
            return output
        before, output = step.answer.outcome, compared(step, context, key, output)
        if step.answer.outcome != before:
            _lower_outcome(context, step.answer.outcome)
        return output

    def runs_dbt(self, context: StepExecutionContext, command: Sequence[str]) -> Sequence[str]:
        """The command that runs dbt for a step, held to the step's permit."""
        step = self.step(context)
        if step is None or not step.has_permit or step.dbt is None:
            return command
        return step.dbt.held(command, next((each.values for each in step.answer.outputs), None))

    def failed(self, context: StepExecutionContext, error: BaseException) -> None:
        """Tell the node what was refused or has failed here, for `comity why`, and correct the tag of the run."""
        # A fault here must not hide the error of the step.
        with contextlib.suppress(Exception):
            _lower_outcome(context, _outcome_of(error))
        step = self._entry(context).step
        if isinstance(error, GovernanceFailure):
            shorten_trace(error)
        with contextlib.suppress(Exception):
            self._tell_node(context, step, error)

    def _tell_node(
        self, context: StepExecutionContext, step: GovernedStep | None, error: BaseException
    ) -> None:
        codes = codes_of(error) if isinstance(error, GovernanceFailure) else []
        run, key = context.run_id, context.step.key
        if step is not None:
            step.say_failed(codes)
        if isinstance(error, GovernanceFailure):
            if error.local:
                made = sorted(assets_concerned(context)[0])
                say_refused(self.client(), RefusalForm(run, key, made, error.description or "", codes))
        elif step is not None:
            problems = step.dbt.problems() if step.dbt is not None else {}
            for model, problem in problems.items():
                say_refused(self.client(), RefusalForm(run, key, [model], problem.message, [problem.code]))
            step.explain(error, key, partial(columns_withheld, context))

    def stated(self, context: StepExecutionContext) -> frozenset[str]:
        """The inputs that the step's form named. The node has said nothing about other inputs."""
        return self._entry(context).stated

    @as_failures()
    def step(self, context: StepExecutionContext) -> GovernedStep | None:
        """The step with its permit; None if no policy covers it, or if it pools answers and asks by itself.

        Raises:
            GovernanceFailure: it is refused or still deferred, or the node gives no answer.
        """
        if in_test(context):
            return None
        if pools(context.op_def):
            return None
        entry = self._entry(context)
        with entry.lock:
            if not entry.asked:
                if isinstance(self.options.home, LocalNode):
                    begin_locally(context, self.options.home, self.options.unbound.previews)
                facts = self._facts(context)
                if facts is not None:
                    entry.stated = facts.read
                    entry.step = self._ask(context, facts)
                if entry.step is None or not entry.step.has_permit:
                    self._require_no_preview(context, entry.step)
                entry.asked = True
            return entry.step

    def tables(self, context: StepExecutionContext) -> EngineTables:
        """The declared tables. They are only read under `comity dev`, and under the rules of a local node."""
        home, refuses = self.options.home, self.options.unbound.previews == "refuse"
        is_local = isinstance(home, LocalNode) and home.ruled and refuses and not in_test()
        return EngineTables(self.options.data, is_local or TRIAL in context.job_def.resource_defs)

    def client(self) -> NodeClient:
        """The client of the node that this gate asks.

        Raises:
            ConfigError: no node is named, or its token cannot be read.
        """
        if self._client is None:
            options = self.options
            if options.socket is not None:
                self._client = NodeClient(options.socket, options.token)
            elif options.home is not None:
                self._client = client_of(options.home)
            else:
                raise ConfigError(
                    f"{NO_NODE}, or give govern(defs, home=...). Tests of a project run without a node with"
                    " comity.dagster_bridge.ungoverned_tests"
                )
        return self._client

    def names(self, assets: frozenset[str], made: frozenset[str] = frozenset()) -> bool | None:
        """Whether the node's list of governed assets names any of these; None if there is no list.

        Args:
            made: the assets that the step makes, if the question is about a whole step.

        Raises:
            ConfigError: the list cannot be read.
        """
        governed = read_governed_assets(self.options.home)
        return None if governed is None else governed.concerns(made, assets)

    def _entry(self, context: StepExecutionContext) -> _Entry:
        key = (context.run_id, context.step.key, context.previous_attempt_count)
        with self._lock:
            entry = self._entries.setdefault(key, _Entry())
            self._entries.move_to_end(key)
            while len(self._entries) > STEPS_MAX:
                self._entries.popitem(last=False)
            return entry

    def _require_no_preview(self, context: StepExecutionContext, step: GovernedStep | None) -> None:
        """Check that a step whose results no policy covers does not write in production's place if it is in a preview.

        In branch deployments of Dagster+ such steps run as before Comity.

        Raises:
            StepRefused: it does, and the definitions do not say that previews have stores of their own.
        """
        preview = step.answer.apart if step is not None else self.options.credential
        if (
            not preview.startswith(PREVIEW)
            or self.options.unbound.previews != "refuse"
            or is_branch_deployment(os.environ)
        ):
            return
        made = sorted(assets_concerned(context)[0])
        why = f"no policy is enforced for {', '.join(made)}, so it" if made else ""
        for name, writer in () if made else written_in_place(context):
            why = f"{writer} keeps {name} in production's location, so it"
        if why:
            raise StepRefused(
                f"step {context.step.key} runs in {preview}, and {why} would replace production's data: let a policy"
                " cover it, or give previews stores of their own, and say so with"
                " govern(defs, preview_writes='allow')",
                [TermForm("preview_not_apart", {"realm": preview})],
            )

    def _facts(self, context: StepExecutionContext) -> StepFacts | None:
        """The facts of a step; None if it has none that an intent could hold, and no policy is enforced for it.

        Raises:
            StepRefused: a policy may cover the step.
        """
        try:
            return step_facts(context, self.options.stores, self.options.unseen)
        except ConfigError as exc:
            with contextlib.suppress(ConfigError):
                if not may_govern(self.options.home, *assets_concerned(context)):
                    return None
            cause = TermForm("facts_invalid", message=str(exc))
            raise StepRefused(str(exc), [cause]) from exc

    def _ask(self, context: StepExecutionContext, facts: StepFacts) -> GovernedStep | None:
        where, began = context.step.key, self._clock()

        def tell(answer: StepAnswer, needs: str, left_s: float) -> None:
            text = "Comity: step %s waits %.0f s at most for %s (intent %s)"
            context.log.info(text, facts.form.step, left_s, needs, answer.intent[:INTENT_SHOWN])

        try:
            client = PatientClient(
                self.client(), self.options.wait_max_s, self._clock, self._pause, context.log.warning
            )
            form, code = with_sources(
                self._form(facts), self.options.code, listed(self.options.sources, facts.made)
            )
            answer = decided(client, form, self.options.wait_max_s, tell, code.root)
        except (NodeUnreachableError, ConfigError) as exc:
            # A worker has no list of its own. It has waited for the node already, so it does not ask for the list.
            waited = isinstance(exc, NodeUnreachableError) and isinstance(self.options.home, WorkerAccess)
            if not waited and not may_govern(self.options.home, facts.made, facts.origins):
                return None
            what = f"step {where} may be governed and cannot be decided"
            raise unavailable(what, exc) from exc
        except NodeError as exc:
            if not isinstance(exc, DENIED) and self._is_observed(facts):
                return None
            raise not_asked(where, exc) from exc
        self._entry(context).in_audit_mode = answer.in_audit_mode
        if answer.outcome == "ungoverned" and not answer.governed_inputs:
            return None
        if answer.outcome in GOES_AHEAD:
            if answer.outcome == "restrict":
                _lower_outcome(context, answer.outcome)
            # If no output is judged, only the governed inputs are verified.
            own = self.options
            return GovernedStep(
                client,
                form,
                answer,
                code,
                wait_max_s=own.wait_max_s,
                origins=facts.origins,
                unbound=own.unbound,
                may_govern=partial(may_govern, own.home, ()),
                tables=self.tables(context),
            )
        if answer.outcome == "refuse":
            # The step's retry policy sees the failure. The run's retry policy reads the tags.
            tags = no_retry_tags(context.dagster_run, RETRY_ON_FAILURE_TAG, "false")
            context.instance.add_run_tags(context.run_id, tags)
        raise not_permitted(where, answer, self._clock() - began, _RUN_AGAIN)

    def _is_observed(self, facts: StepFacts) -> bool:
        """Whether everything that a step makes is under observation, so that a fault of the node must not stop it."""
        with contextlib.suppress(ConfigError):
            governed = read_governed_assets(self.options.home)
            return governed is not None and governed.observes(facts.made)
        return False

    def _form(self, facts: StepFacts) -> StepForm:
        options, form = self.options, facts.form
        requester = options.requester
        purpose = options.purpose.nearest((output.asset for output in form.outputs), form.purpose)
        if requester is not None:
            credential, ticket = requester.credential, self._ticket(requester, facts, purpose)
        else:
            credential, ticket = authority(options.credential, form.ticket)
        return replace(
            form,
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
        """The launch ticket of the run for a purpose. It covers all assets that the run is to make."""
        named = facts.form.run, purpose
        with self._lock:
            if named not in self._tickets:
                partitions = sorted({output.partition for output in facts.form.outputs} - {""})
                ticket = requester.sign_ticket(
                    TicketFacts(
                        run=facts.form.run,
                        job=facts.form.job,
                        assets=facts.run_assets,
                        partitions=tuple(partitions),
                        purpose=purpose,
                    )
                )
                self._tickets[named] = encoded_ticket(ticket)
                while len(self._tickets) > STEPS_MAX:
                    self._tickets.popitem(last=False)
            return self._tickets[named]


def options_of(definitions: dg.Definitions) -> GateOptions | None:
    """The options with which a project is governed; None if it is not."""
    gates = (gate_of(op) for op in ops_of(definitions))
    return next((gate.options for gate in gates if isinstance(gate, Gate)), None)


def _outcome_of(error: BaseException) -> str:
    """The outcome of a run, one of whose steps has failed for good."""
    if not isinstance(error, GovernanceFailure):
        return _FAILED
    said: Any = error.metadata[OUTCOME].value
    return str(said)


def _lower_outcome(context: StepExecutionContext, outcome: str) -> None:
    """Write the outcome of a step to the tag of its run, if it is lower than that of the run.

    Only the launch gate makes the tag. Without it nothing happens. Steps that read results of the same run are decided
    when they begin, and a permitted step may still fail.
    """
    if OUTCOME not in context.dagster_run.tags or outcome not in _FROM_LOWEST:
        return
    # Another step of the run may have changed the tag since this process began.
    run = context.instance.get_run_by_id(context.run_id)
    before = run.tags.get(OUTCOME, "") if run is not None else ""
    if before in _FROM_LOWEST and _FROM_LOWEST.index(outcome) < _FROM_LOWEST.index(before):
        context.instance.add_run_tags(context.run_id, {OUTCOME: outcome})

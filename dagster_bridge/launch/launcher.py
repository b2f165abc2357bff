"""`GovernedRunLauncher`: asks the node before a run, then holds, narrows or ends it, or calls the inner launcher.

Each step before the call of the inner launcher can be done twice. If a process ends in the middle, the coordinator puts
the run back into the queue, and the launch begins again (`coordinator`).
"""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

import dagster as dg

from comity.dagster_bridge.gate.failures import OUTCOME
from comity.dagster_bridge.introspection.gate_facts import ConflictingGatesError, GateFacts, gate_facts
from comity.dagster_bridge.introspection.instance import (
    CheckRunHealthResult,
    ConfigurableClass,
    ConfigurableClassData,
    LaunchRunContext,
    ResumeRunContext,
    RunLauncher,
    enqueue_again,
    fail,
    going_runs,
    graph_and_metadata,
    inner_launcher,
    retry_tags,
    tell,
)
from comity.dagster_bridge.introspection.internals import location_of
from comity.dagster_bridge.introspection.launch_facts import LaunchFacts, assets_concerned, launch_facts
from comity.dagster_bridge.introspection.purposes import PURPOSE_KEY, PurposeResolver
from comity.dagster_bridge.introspection.run_previews import resolve_preview, tag_run
from comity.dagster_bridge.introspection.step_facts import configuration_of, continued_run, resumed_runs
from comity.dagster_bridge.launch.decision import PROCEED, RunDecision, decide, held, refused
from comity.dagster_bridge.launch.narrowing import create_parts, parts_of
from comity.dagster_bridge.launch.run_tags_and_log import (
    ASKED_AT_TAG,
    HELD_SINCE_TAG,
    HOLD_TAG,
    LAUNCH_TAG,
    NARROWED_TAG,
    PERMITTED,
    REASON_TAG,
    RELEASED,
    RUNS_NAMED_MAX,
    decided_tags,
    end_hold_tags,
    equal_run_tags,
    hold_tags,
    runs_named,
    table_of,
    time_of,
    time_text,
    words_of,
)
from comity.node.client import (
    AbandonRunRequest,
    CodedReason,
    InvalidRequestError,
    InvalidResponseError,
    LaunchRequest,
    NodeClient,
    NodeError,
    NotPermittedError,
    RefusalRequest,
)
from comity.node.client.connections import HOME_VARIABLE
from comity.node.launching.ticket_tags import ticket_in
from comity.protocol.errors import ConfigError
from comity.steps.node_access.governed_assets import may_govern, read_governed_assets
from comity.steps.node_access.launch_tickets import authority
from comity.steps.node_access.node_location import NO_NODE, NodeLocation, client_of, node_place
from comity.steps.node_access.preview_selection import PREVIEW

if TYPE_CHECKING:
    from comity.dagster_bridge.introspection.instance import Workspace

ASK_WAIT_S: Final = 4.0
"""How long a launch waits for decisions. Members that are online have voted by then. If votes are missing, the run is
held."""
ASK_TIMEOUT_S: Final = 10.0
"""How much longer than `ASK_WAIT_S` a node may take. The queue's daemon launches one run after the other."""
LAUNCH_S_MAX: Final = 60.0
"""Longest time from the queue to the inner launcher. After that, the launch counts as interrupted and can begin again.
A slower launch then finds that the run is no longer its own."""
GOING_MAX: Final = 256
"""Most other runs that are named to the node: the newest ones, far more than a queue lets run at once."""

DECIDING: Final = "deciding"
HANDED: Final = "handed"
"""Beginnings of the launch tag: the run is being decided (a random id of the launch follows), or it was handed to the
inner launcher."""

ONLY_TOGETHER: Final = (
    "The step's function can only materialize all of its assets at once. To materialize just the permitted"
    " assets, set can_subset=True or use a separate function for each asset."
)
"""Advice if a part of a run is permitted, but cannot be made without the rest."""

_RECURRING: Final = (
    "dagster/schedule_name",
    "dagster/sensor_name",
    "dagster/from_automation_condition",
)
"""Tags of runs that nobody started by hand. They prove nothing: they only reduce requests, never add permissions."""

_RETRY_TAG: Final = "dagster/retry_number"
"""Dagster's own, on the re-executions that its daemon starts."""

_INNER: Final[Mapping[str, Any]] = {"module": "dagster", "class": "DefaultRunLauncher", "config": {}}


class GovernedRunLauncher(RunLauncher[Any], ConfigurableClass):
    """A run launcher that requests a decision from the node before each run starts. It can wrap any other launcher.

    Configure it in `dagster.yaml`:

        run_coordinator: {module: comity.dagster_bridge, class: GovernedRunCoordinator}
        run_launcher:
          module: comity.dagster_bridge
          class: GovernedRunLauncher
          config:
            inner: {module: dagster_k8s, class: K8sRunLauncher, config: {...}}

    Executors such as `k8s_job_executor` can still read the inner launcher's settings.

    If you don't use `GovernedRunCoordinator`, a run that would have been paused fails instead and reports what it
    needs. If you do use the coordinator, a run whose launch was interrupted returns to the queue after one minute.

    Args:
        inner: The launcher to use for permitted runs. Defaults to Dagster's `DefaultRunLauncher`.
        home: The node directory. Defaults to the node specified by environment variables.
        hold_max_s: The maximum number of seconds that a run may be paused before it is stopped. Defaults to one week.
        start_max_s: The maximum number of seconds that a run may take to start after it is passed to the inner
            launcher. After that, the run fails if the inner launcher can't find it or can't report its status. Defaults
            to ten minutes.
    """

    def __init__(
        self,
        inner: RunLauncher[Any],
        home: Path | None = None,
        hold_max_s: int = 7 * 24 * 3_600,
        start_max_s: int = 600,
        inst_data: ConfigurableClassData | None = None,
    ) -> None:
        self._inst_data = inst_data
        self._inner = inner
        self._home = home
        self.hold_max_s = hold_max_s
        self.start_max_s = start_max_s
        super().__init__()  # type: ignore[no-untyped-call]

    # How Dagster makes it

    @property
    def inst_data(self) -> ConfigurableClassData | None:
        return self._inst_data

    @classmethod
    def config_type(cls) -> Any:
        inner = {
            "module": dg.Field(str, description="Module of the run launcher that starts permitted runs."),
            "class": dg.Field(str, description="Class name of that launcher."),
            "config": dg.Field(dg.Permissive(), is_required=False, description="That launcher's config."),  # type: ignore[no-untyped-call]
        }
        return {
            "inner": dg.Field(dg.Shape(inner), is_required=False, default_value=dict(_INNER)),  # type: ignore[no-untyped-call]
            "home": dg.Field(
                dg.StringSource,
                is_required=False,
                description=f"Node directory. Defaults to {HOME_VARIABLE}.",
            ),
            "hold_max_s": dg.Field(
                dg.IntSource,
                is_required=False,
                description="Maximum number of seconds that a run can stay on hold. Defaults to one week.",
            ),
            "start_max_s": dg.Field(
                dg.IntSource,
                is_required=False,
                description=(
                    "Maximum number of seconds that a launched run can take to start. Defaults to 10 minutes."
                ),
            ),
        }

    @classmethod
    def from_config_value(cls, inst_data: ConfigurableClassData, config_value: Mapping[str, Any]) -> Self:
        inner = config_value.get("inner", _INNER)
        home = config_value.get("home")
        limits = {name: config_value[name] for name in ("hold_max_s", "start_max_s") if name in config_value}
        return cls(
            inner_launcher(inner["module"], inner["class"], inner.get("config") or {}),
            home=Path(home) if home else None,
            inst_data=inst_data,
            **limits,
        )

    # What is passed on

    @property  # type: ignore[misc]
    def __class__(self) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """The class of the inner launcher, for `isinstance`. `type` still gives this class.

        Executors of containers read their image, namespace or cluster from the instance's launcher, if it is an
        instance of the launcher that they belong to.
        """
        return type(self._inner)

    def __getattr__(self, name: str) -> Any:
        """An attribute that only the inner launcher has."""
        if name == "_inner":
            # It is not set yet: looking for it here would never end.
            raise AttributeError(name)
        return getattr(self._inner, name)

    @property
    def inner(self) -> RunLauncher[Any]:
        """The launcher for permitted runs."""
        return self._inner

    def home(self) -> Path:
        """The node directory. Raises: ConfigError: none is named; a worker has none."""
        if not isinstance(place := node_place(self._home), Path):
            raise ConfigError(
                f"No node directory is configured. Set {HOME_VARIABLE} or the run launcher's `home` option."
            )
        return place

    def register_instance(self, instance: Any) -> None:
        super().register_instance(instance)
        self._inner.register_instance(instance)

    def dispose(self) -> None:
        self._inner.dispose()

    def join(self, timeout: int = 30) -> None:
        self._inner.join(timeout)

    def terminate(self, run_id: str) -> bool:
        return self._inner.terminate(run_id)

    @property
    def supports_check_run_worker_health(self) -> bool:
        return self._inner.supports_check_run_worker_health

    def check_run_worker_health(self, run: dg.DagsterRun) -> CheckRunHealthResult:
        return self._inner.check_run_worker_health(run)

    def get_run_worker_debug_info(
        self,
        run: dg.DagsterRun,
        include_container_logs: bool | None = True,  # noqa: FBT001, FBT002  as Dagster has it
    ) -> str | None:
        return self._inner.get_run_worker_debug_info(run, include_container_logs=include_container_logs)

    @property
    def supports_resume_run(self) -> bool:
        return self._inner.supports_resume_run

    def resume_run(self, context: ResumeRunContext) -> None:
        """Resume a run whose process has ended. The run was permitted, and each of its steps asks when it begins."""
        self._inner.resume_run(context)

    # The gate

    def client(self) -> NodeClient:
        """The client of the node that is asked.

        Raises:
            ConfigError: no node is named, or its token cannot be read.
        """
        return client_of(self.place(), ASK_TIMEOUT_S)

    def place(self) -> NodeLocation:
        """The node's home or, for a worker, its access to the node.

        Raises:
            ConfigError: no node is named, or two are.
        """
        place = node_place(self._home)
        if place is None:
            raise ConfigError(f"{NO_NODE} You can also set the run launcher's `home` option in dagster.yaml.")
        return place

    def launch_run(self, context: LaunchRunContext) -> None:
        """Ask the node for a run, and launch it, hold it, narrow it or end it."""
        run = context.dagster_run
        instance = self._instance
        mark = f"{DECIDING} {secrets.token_hex(8)}"
        instance.add_run_tags(run.run_id, {LAUNCH_TAG: mark})
        tag_run(instance, run)
        decision = self._ask(run, context.workspace)
        current = instance.get_run_by_id(run.run_id)
        if current is None or current.status != dg.DagsterRunStatus.STARTING:
            # It was cancelled while the members voted.
            if current is None or current.is_finished:
                self.tell_end(run.run_id)
            if current is not None and current.is_finished:
                instance.add_run_tags(run.run_id, end_hold_tags(current.tags))
            return
        if current.tags.get(LAUNCH_TAG) != mark:
            # This launch took so long that another process launches the run now.
            return
        match decision.word:
            case "proceed":
                self._proceed(context, current, decision)
            case "narrow" if decision.facts is not None and context.workspace:
                self._narrow(current, context.workspace, decision, decision.facts)
            case "hold":
                self._hold(current, decision)
            case _:
                self._refuse(current, decision)

    def _ask(self, run: dg.DagsterRun, workspace: Workspace | None) -> RunDecision:
        described = graph_and_metadata(run, workspace)
        if described is None:
            return PROCEED
        graph, metadata = described
        try:
            gate = gate_facts(metadata)
            if gate is None:
                facts = launch_facts(run, graph, self._instance, {}, ())
            else:
                facts = launch_facts(run, graph, self._instance, gate.stores, set(gate.unseen), gate.pooled)
        except ConflictingGatesError:
            # Each step knows its own gate, so the steps ask.
            return PROCEED
        except (ConfigError, dg.DagsterError) as exc:
            # A partition does not exist, a partner's asset has no name, or the run is too large for one intent.
            with contextlib.suppress(ConfigError):
                if not may_govern(self.place(), *assets_concerned(run, graph, self._instance)):
                    return PROCEED
            return refused("facts_invalid", str(exc).strip().partition("\n")[0][:500])
        return PROCEED if facts is None else self._ask_for(run, gate, facts)

    def _ask_for(self, run: dg.DagsterRun, gate: GateFacts | None, facts: LaunchFacts) -> RunDecision:
        try:
            governed = read_governed_assets(self.place())
        except ConfigError as exc:
            return held("config_wrong", str(exc))
        if governed is not None and not governed.concerns(facts.made, facts.origins):
            return PROCEED
        if gate is None and governed is None:
            return held("governed_list_missing", "the node has not yet reported which assets are governed")
        if gate is None:
            message = "these definitions contain governed assets, but were not passed to govern()"
            return refused("definitions_not_governed", message)
        if gate.asks_at_step or not facts.now:
            return PROCEED
        try:
            form = _form_of(self._instance, run, gate, facts, holds=self._can_hold_runs())
        except ConfigError as exc:
            return refused("facts_invalid", str(exc))
        return replace(self._decided(form, facts), facts=facts)

    def _decided(self, form: LaunchRequest, facts: LaunchFacts) -> RunDecision:
        try:
            answer = self.client().launch(form)
            if (len(answer.steps), len(answer.later)) != (len(form.steps), len(form.later)):
                raise InvalidResponseError(
                    "The node did not return a decision for every step. It is probably running a different"
                    " version of Comity."
                )
            return decide(facts, answer)
        except (NotPermittedError, InvalidRequestError) as exc:
            return refused(exc.code, str(exc))
        except NodeError as exc:
            # The decision is unknown: the run waits, and nothing is lost. A proxy without a node behind it answers 404.
            return held(exc.code, str(exc))
        except ConfigError as exc:
            return held("config_wrong", str(exc))

    def _proceed(self, context: LaunchRunContext, run: dg.DagsterRun, decision: RunDecision) -> None:
        tags = {LAUNCH_TAG: HANDED} | end_hold_tags(run.tags) | retry_tags(self._instance, run)
        if REASON_TAG in run.tags or OUTCOME in run.tags:
            # They are from a hold that is over, or Dagster copied them from the run that this one repeats.
            tags |= decided_tags(decision) | {REASON_TAG: PERMITTED}
        if decision.steps:
            tags |= decided_tags(decision)
            self._tell(run, decision)
        self._instance.add_run_tags(run.run_id, tags)
        current = self._instance.get_run_by_id(run.run_id)
        self._inner.launch_run(LaunchRunContext(dagster_run=current or run, workspace=context.workspace))

    def _can_hold_runs(self) -> bool:
        """Whether runs are held. Without Comity's queue, nothing would release them."""
        return getattr(self._instance.run_coordinator, "holds_governed_runs", False) is True

    def tell_end(self, run_id: str) -> None:
        """Tell the node that a run will not go on. The node withdraws what only this run waited for.

        If the node is down, it is told later: the coordinator compares the runs that the node remembers with the ended
        ones.
        """
        with contextlib.suppress(NodeError, ConfigError):
            self.client().end_run(AbandonRunRequest(run_id))

    def _hold(self, run: dg.DagsterRun, decision: RunDecision) -> None:
        if not self._can_hold_runs():
            self._end(
                run, decision, f"{words_of(decision)} Launch the run again once these requirements are met."
            )
            return
        if decision.held_already:
            other = self._instance.get_run_by_id(decision.held_already)
            if other is not None and not other.is_finished:
                self._cancel_as_duplicate(run, decision, other)
                return
            # The other run ended or was deleted, and the node was not told. At the next request the node remembers this
            # run instead.
            self.tell_end(decision.held_already)
        now = int(time.time())
        since = time_of(run.tags, HELD_SINCE_TAG, now, now)
        self._instance.add_run_tags(run.run_id, hold_tags(decision, since) | {ASKED_AT_TAG: time_text(now)})
        enqueue_again(self._instance, run)

    def _cancel_as_duplicate(self, run: dg.DagsterRun, decision: RunDecision, other: dg.DagsterRun) -> None:
        """End a run that nobody started by hand, because another held run already waits for the same."""
        reason = (
            f"Run {other.run_id} is already on hold for the same assets and will materialize them, so this"
            " run was canceled."
        )
        message = f"Comity: {reason}"
        cause = CodedReason("equal_run", {"run": other.run_id}, message=reason)
        self._instance.add_run_tags(
            run.run_id, end_hold_tags(run.tags) | equal_run_tags(other.run_id, message)
        )
        metadata = table_of(replace(decision, causes=(cause, *decision.causes)))
        link = {"comity/run": dg.MetadataValue.dagster_run(other.run_id)}
        tell(self._instance, run, message, metadata | link, type(self))
        self._instance.report_run_canceled(run, message)

    def _refuse(self, run: dg.DagsterRun, decision: RunDecision) -> None:
        if not any(step.intent for step in decision.steps):
            # `comity why` knows the causes only from here.
            assets = decision.facts.made if decision.facts is not None else ()
            codes = [term.code for term in decision.terms()]
            with contextlib.suppress(NodeError, ConfigError):
                self.client().refused(
                    RefusalRequest(run.run_id, "", sorted(assets), words_of(decision), codes)
                )
        self._end(run, decision, words_of(decision))

    def _end(self, run: dg.DagsterRun, decision: RunDecision, message: str) -> None:
        self._instance.add_run_tags(run.run_id, end_hold_tags(run.tags) | decided_tags(decision))
        self._tell(run, decision)
        fail(self._instance, run, message)

    def _narrow(
        self, run: dg.DagsterRun, workspace: Workspace, decision: RunDecision, facts: LaunchFacts
    ) -> None:
        """End a run, and launch the permitted part of it in runs that are linked to it.

        Outputs that only wait for something move to separate runs, which are held.
        """
        parts = parts_of(facts, decision.slots)
        waiting = parts_of(facts, decision.waiting)
        created = create_parts(self._instance, run, workspace, (*parts, *waiting))
        if not created:
            advice = "" if (*parts, *waiting) else f" {ONLY_TOGETHER}"
            self._end(run, decision, f"{words_of(decision)}{advice}")
            return
        links = {
            f"comity/run_{number}": dg.MetadataValue.dagster_run(run_id)
            for number, run_id in enumerate(created[:RUNS_NAMED_MAX])
        }
        self._instance.add_run_tags(
            run.run_id, end_hold_tags(run.tags) | decided_tags(decision) | {NARROWED_TAG: runs_named(created)}
        )
        self._tell(run, decision, links)
        for run_id in created:
            # Submit before this run is ended. If the process ends in between, the launch begins again and finds the new
            # runs submitted.
            known = self._instance.get_run_by_id(run_id)
            if known is not None and known.status == dg.DagsterRunStatus.NOT_STARTED:
                self._instance.submit_run(run_id, workspace)
        self._instance.report_run_canceled(
            run, f"{words_of(decision)} {_name_new_runs(created[: len(parts)], created[len(parts) :])}"
        )

    def _tell(self, run: dg.DagsterRun, decision: RunDecision, more: Mapping[str, Any] | None = None) -> None:
        tell(self._instance, run, words_of(decision), table_of(decision) | dict(more or {}), type(self))


def _name_new_runs(permitted: list[str], waiting: list[str]) -> str:
    groups = (("The permitted assets", permitted), ("The assets that are still waiting", waiting))
    return " ".join(
        f"{assets} were moved to {'run' if len(runs) == 1 else 'runs'} {runs_named(runs)}."
        for assets, runs in groups
        if runs
    )


def _form_of(
    instance: dg.DagsterInstance, run: dg.DagsterRun, gate: GateFacts, facts: LaunchFacts, *, holds: bool
) -> LaunchRequest:
    preview = resolve_preview(run, gate.credential if gate.credential.startswith(PREVIEW) else "")
    credential, ticket = authority(preview or gate.credential, ticket_in(run.tags))
    purposes = PurposeResolver(gate.purpose, gate.purposes)
    return LaunchRequest(
        orchestrator="dagster",
        run=run.run_id,
        job=run.job_name,
        code=gate.code,
        steps=[unit.launched(purposes.own(unit.keys)) for unit in facts.now],
        later=[unit.foreseen(purposes.own(unit.keys)) for unit in facts.later],
        location=gate.location or location_of(run),
        revision=gate.revision,
        purpose=purposes.nearest((), run.tags.get(PURPOSE_KEY, "")),
        credential=credential,
        ticket=ticket,
        context=gate.context,
        continues=continued_run(run),
        resumes=list(resumed_runs(instance, run)),
        configuration=configuration_of(run),
        going=[
            run_id for run_id in going_runs(instance, {HOLD_TAG: RELEASED}, GOING_MAX) if run_id != run.run_id
        ],
        recurring=_is_recurring(run),
        holds=holds,
        wait_s=ASK_WAIT_S,
        sources=gate.sources.only(sorted(facts.made)),
    )


def _is_recurring(run: dg.DagsterRun) -> bool:
    """Whether nobody started a run by hand.

    Dagster copies a schedule's tags to a re-execution that a person starts, so the tags alone do not say it.
    """
    by_hand = run.parent_run_id is not None and _RETRY_TAG not in run.tags and not continued_run(run)
    return not by_hand and any(run.tags.get(tag) for tag in _RECURRING)

"""Defines `GovernedRunLauncher`, which requests the node's decision before it launches a Dagster run.

Depending on the decision, the launcher holds the run in the queue, reduces it to its permitted part, fails it, or
passes it to the wrapped Dagster launcher. Everything before that handoff is safe to repeat. If the process exits
partway through, Comity's run coordinator requeues the run and the launch starts over (see
`dagster_bridge/launch/coordinator.py`).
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
from comity.dagster_bridge.introspection.gate_facts import ConflictingGatesError, GateFacts, read_gate_facts
from comity.dagster_bridge.introspection.instance import (
    CODE_SERVER_ERRORS,
    ConfigurableClass,
    ConfigurableClassData,
    LaunchRunContext,
    RunLauncher,
    build_inner_launcher,
    build_restore_retry_tags,
    fail_run_without_retry,
    get_queue_config,
    list_in_progress_run_ids,
    load_graph_and_metadata,
    log_run_event,
    requeue_run,
)
from comity.dagster_bridge.introspection.internals import get_code_location_name
from comity.dagster_bridge.introspection.launch_facts import (
    LaunchFacts,
    collect_run_asset_ids,
    read_launch_facts,
)
from comity.dagster_bridge.introspection.purposes import PURPOSE_KEY, PurposeResolver
from comity.dagster_bridge.introspection.run_previews import resolve_preview, tag_run_with_preview
from comity.dagster_bridge.introspection.step_facts import (
    get_replaced_run_id,
    hash_run_config,
    list_reexecuted_runs,
)
from comity.dagster_bridge.launch.circuit_breaker import CircuitBreaker, FailFastClient
from comity.dagster_bridge.launch.decision import (
    PROCEED,
    RunDecision,
    build_access_hold_decision,
    build_hold_decision,
    build_refusal_decision,
    decide_run,
)
from comity.dagster_bridge.launch.inner_launchers import DelegatingRunLauncher, build_location_launchers
from comity.dagster_bridge.launch.narrowing import create_replacement_runs, split_into_run_parts
from comity.dagster_bridge.launch.run_tags_and_log import (
    ASKED_AT_TAG,
    CODE_SERVER_RETRIES_TAG,
    HELD_SINCE_TAG,
    HOLD_TAG,
    LAUNCH_TAG,
    NARROWED_TAG,
    PERMITTED,
    REASON_TAG,
    RELEASED,
    RUNS_LISTED_MAX,
    build_decision_tags,
    build_duplicate_run_tags,
    build_hold_ended_tags,
    build_hold_tags,
    build_run_decision_metadata,
    describe_run_decision,
    format_run_ids,
    format_tag_time,
    parse_time_tag,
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
    WorkerAccess,
)
from comity.node.client.connections import HOME_VARIABLE
from comity.node.launching.ticket_tags import read_ticket_from_tags
from comity.protocol.errors import ConfigError
from comity.steps.node_access.governed_assets import (
    GovernedAssets,
    fetch_governed_assets,
    read_governed_assets,
)
from comity.steps.node_access.launch_tickets import select_credential_or_ticket
from comity.steps.node_access.node_location import (
    NO_NODE_MESSAGE,
    NodeLocation,
    create_node_client,
    find_configured_node,
)
from comity.steps.node_access.preview_selection import PREVIEW_PREFIX

if TYPE_CHECKING:
    from comity.dagster_bridge.introspection.instance import Workspace

DECISION_WAIT_S: Final = 4.0
"""How long a launch waits for decisions. Members that are online will have voted by then. If votes are still missing,
the run is held.
"""
REQUEST_TIMEOUT_S: Final = 10.0
"""How much longer than `DECISION_WAIT_S` the node may take to respond. The queue's daemon launches runs one at a time.
"""
REMOTE_LAUNCH_TIMEOUT_S: Final = 40.0
"""The same limit for a worker's launch request. A launch must still fit in `LAUNCH_S_MAX`."""
LAUNCH_S_MAX: Final = 60.0
"""The maximum time from dequeuing a run to calling the inner launcher. After this time, the launch is considered
interrupted and can start over. A slower launch then finds that another launch has taken over the run.
"""
ACTIVE_RUNS_MAX: Final = 256
"""The maximum number of other active runs to report to the node, newest first. This is far more than a queue runs at
once.
"""

DECIDING: Final = "deciding"
HANDED_OFF: Final = "handed"
"""The prefixes of the launch tag's value: the run is being decided (followed by a random launch ID), or it has been
passed to the inner launcher.
"""

NOT_SUBSETTABLE_HINT: Final = (
    "The step's function can only materialize all of its assets at once. To materialize just the permitted"
    " assets, set can_subset=True or use a separate function for each asset."
)
"""The advice to show if part of a run is permitted, but can't be materialized without the rest."""

_AUTOMATED_RUN_TAGS: Final = (
    "dagster/schedule_name",
    "dagster/sensor_name",
    "dagster/from_automation_condition",
)
"""The tags of runs that were not started manually. They prove nothing, so they are used only to reduce requests and
never to grant permissions.
"""

_RETRY_TAG: Final = "dagster/retry_number"
"""The tag that Dagster sets on the re-executions that its daemon starts."""

_DEFAULT_INNER: Final[Mapping[str, Any]] = {"module": "dagster", "class": "DefaultRunLauncher", "config": {}}


class GovernedRunLauncher(DelegatingRunLauncher, ConfigurableClass):
    """A run launcher that requests a decision from the node before each run starts. It can wrap any other launcher.

    Configure it in `dagster.yaml`:

    ```yaml
    run_coordinator: {module: comity.dagster_bridge, class: GovernedRunCoordinator}
    run_launcher:
      module: comity.dagster_bridge
      class: GovernedRunLauncher
      config:
        inner: {module: dagster_k8s, class: K8sRunLauncher, config: {...}}
    ```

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
        ungoverned_locations: The code locations whose runs start without a decision. In `dagster.yaml`, each entry is
            either a location's name, or `{name: NAME, inner: LAUNCHER}` to give the location its own launcher.
    """

    def __init__(
        self,
        inner: RunLauncher[Any],
        home: Path | None = None,
        hold_max_s: int = 7 * 24 * 3_600,
        start_max_s: int = 600,
        inst_data: ConfigurableClassData | None = None,
        *,
        ungoverned_locations: Mapping[str, RunLauncher[Any]] | None = None,
    ) -> None:
        self._inst_data = inst_data
        self._breaker = CircuitBreaker()
        self._home = home
        self.hold_max_s = hold_max_s
        self.start_max_s = start_max_s
        super().__init__(inner, ungoverned_locations or {})

    # Construction by Dagster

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
            "inner": dg.Field(dg.Shape(inner), is_required=False, default_value=dict(_DEFAULT_INNER)),  # type: ignore[no-untyped-call]
            "ungoverned_locations": dg.Field(
                [dg.ScalarUnion(str, {"name": str, "inner": inner})],
                is_required=False,
                description="Code locations whose runs start without a decision, optionally with their own launchers.",
            ),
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
        inner = config_value.get("inner", _DEFAULT_INNER)
        home = config_value.get("home")
        options = {name: config_value[name] for name in ("hold_max_s", "start_max_s") if name in config_value}
        launcher = build_inner_launcher(inner["module"], inner["class"], inner.get("config") or {})
        if entries := config_value.get("ungoverned_locations"):
            options["ungoverned_locations"] = build_location_launchers(entries, launcher)
        return cls(
            launcher,
            home=Path(home) if home else None,
            inst_data=inst_data,
            **options,
        )

    def home(self) -> Path:
        """Return the node directory.

        Raises:
            `ConfigError`: if no node directory is configured, as is the case on a worker.
        """
        if not isinstance(node_location := find_configured_node(self._home), Path):
            raise ConfigError(
                f"No node directory is configured. Set {HOME_VARIABLE} or the run launcher's `home` option."
            )
        return node_location

    def dispose(self) -> None:
        self._breaker.stop()
        super().dispose()

    # The launch gate

    def get_client(self) -> NodeClient:
        """Return a client for the node that decides on runs. During an outage, its requests fail immediately.

        Raises:
            `ConfigError`: if no node is configured, or its token can't be read.
        """
        client = create_node_client(self.resolve_node_location())
        client.timeout_s = REQUEST_TIMEOUT_S
        return FailFastClient(client, self._breaker)

    def _read_governed_assets(self) -> GovernedAssets | None:
        location = self.resolve_node_location()
        if isinstance(location, WorkerAccess):
            return fetch_governed_assets(self.get_client())
        return read_governed_assets(location)

    def resolve_node_location(self) -> NodeLocation:
        """Return the node directory or, for a worker, its connection details for the node.

        Raises:
            `ConfigError`: if no node is configured, or two nodes are configured.
        """
        node_location = find_configured_node(self._home)
        if node_location is None:
            raise ConfigError(
                f"{NO_NODE_MESSAGE} You can also set the run launcher's `home` option in dagster.yaml."
            )
        return node_location

    def launch_run(self, context: LaunchRunContext) -> None:
        """Request the node's decision on a run, then launch it, hold it, fail it, or launch its permitted part."""
        try:
            self._decide_and_launch(context)
        except CODE_SERVER_ERRORS:
            if not self._hold_for_code_server(context.dagster_run.run_id):
                raise

    def _hold_for_code_server(self, run_id: str) -> bool:
        """Hold a previously held run again if it has retries left for an unreachable code server.

        Dagster would count each earlier hold as one of those retries, so Comity counts them instead.
        """
        run = self._instance.get_run_by_id(run_id)
        if run is None or run.status != dg.DagsterRunStatus.STARTING:
            return False
        if HOLD_TAG not in run.tags or not self._can_hold_runs():
            return False
        # Dagster copies tags to a re-execution, so the count is valid only with its run's ID.
        count = run.tags.get(CODE_SERVER_RETRIES_TAG, "").removeprefix(f"{run_id} ")
        retries = int(count) if count.isdecimal() else 0
        if retries >= get_queue_config(self._instance).max_user_code_failure_retries:
            return False
        self._instance.add_run_tags(run_id, {CODE_SERVER_RETRIES_TAG: f"{run_id} {retries + 1}"})
        self._put_run_on_hold(
            run, build_hold_decision("code_server_unreachable", "the run's code server is unreachable")
        )
        return True

    def _decide_and_launch(self, context: LaunchRunContext) -> None:
        run = context.dagster_run
        instance = self._instance
        launch_marker = f"{DECIDING} {secrets.token_hex(8)}"
        instance.add_run_tags(run.run_id, {LAUNCH_TAG: launch_marker})
        tag_run_with_preview(instance, run)
        decision = self._decide_run(run, context.workspace)
        current = instance.get_run_by_id(run.run_id)
        if current is None or current.status != dg.DagsterRunStatus.STARTING:
            # The run was canceled while the members were voting.
            if current is None or current.is_finished:
                self.notify_run_ended(run.run_id)
            if current is not None and current.is_finished:
                instance.add_run_tags(run.run_id, build_hold_ended_tags(current.tags))
            return
        if current.tags.get(LAUNCH_TAG) != launch_marker:
            # This launch took so long that another process has taken over the run.
            return
        match decision.action:
            case "proceed":
                self._launch_permitted_run(context, current, decision)
            case "narrow" if decision.facts is not None and context.workspace:
                self._replace_with_partial_runs(current, context.workspace, decision, decision.facts)
            case "hold":
                self._put_run_on_hold(current, decision)
            case _:
                self._refuse_run(current, decision)

    def _decide_run(self, run: dg.DagsterRun, workspace: Workspace | None) -> RunDecision:
        if get_code_location_name(run) in self._by_location:
            return PROCEED
        graph_info = load_graph_and_metadata(run, workspace)
        if graph_info is None:
            return PROCEED
        graph, metadata = graph_info
        try:
            gate = read_gate_facts(metadata)
            if gate is None:
                facts = read_launch_facts(run, graph, self._instance, {}, ())
            else:
                facts = read_launch_facts(
                    run, graph, self._instance, gate.stores, set(gate.unseen), gate.pooled
                )
        except ConflictingGatesError:
            # Each step knows its own gate, so the steps request their own decisions.
            return PROCEED
        except (ConfigError, dg.DagsterError) as exc:
            # A partition doesn't exist, a partner's asset has no name, or the run is too large for one intent.
            try:
                with contextlib.suppress(ConfigError):
                    governed = self._read_governed_assets()
                    assets = collect_run_asset_ids(run, graph, self._instance)
                    if governed is not None and not governed.is_enforced_for_step(*assets):
                        return PROCEED
            except NodeError as error:
                return build_access_hold_decision(error)
            return build_refusal_decision("facts_invalid", str(exc).strip().partition("\n")[0][:500])
        return PROCEED if facts is None else self._decide_planned_run(run, gate, facts)

    def _decide_planned_run(
        self, run: dg.DagsterRun, gate: GateFacts | None, facts: LaunchFacts
    ) -> RunDecision:
        try:
            governed = self._read_governed_assets()
        except (ConfigError, NodeError) as exc:
            return build_access_hold_decision(exc)
        if governed is not None and not governed.is_enforced_for_step(
            facts.output_assets, facts.upstream_assets
        ):
            return PROCEED
        if gate is None and governed is None:
            return build_hold_decision(
                "governed_list_missing", "the node has not yet reported which assets are governed"
            )
        if gate is None:
            message = (
                "these definitions contain governed assets, but were not passed to govern(). If this code location"
                f" doesn't use Comity, add {get_code_location_name(run)!r} to the run launcher's ungoverned_locations"
            )
            return build_refusal_decision("definitions_not_governed", message)
        if gate.asks_at_step or not facts.ready_steps:
            return self._check_quorums(run, gate, facts)
        try:
            request = _build_launch_request(self._instance, run, gate, facts, can_hold=self._can_hold_runs())
        except ConfigError as exc:
            return build_refusal_decision("facts_invalid", str(exc))
        return replace(self._request_decision(request, facts), facts=facts)

    def _check_quorums(self, run: dg.DagsterRun, gate: GateFacts, facts: LaunchFacts) -> RunDecision:
        """Hold a run whose steps all request their own permits, if the node reports that a quorum is missing."""
        if not self._can_hold_runs():
            return PROCEED
        with contextlib.suppress(ConfigError, NodeError):
            request = _build_launch_request(self._instance, run, gate, facts, can_hold=True)
            steps = [unit.to_unsubmitted_step() for unit in facts.steps]
            response = self.get_client().submit_launch(
                replace(request, steps=[], later=[], unsubmitted=steps)
            )
            if causes := tuple(response.missing_quorums):
                return RunDecision("hold", causes=causes, duplicate_run_id=response.held_already)
        return PROCEED

    def _request_decision(self, request: LaunchRequest, facts: LaunchFacts) -> RunDecision:
        try:
            client = self.get_client()
            if client.is_worker:
                # The node has just responded, and a large request may take a while to send.
                client.timeout_s = REMOTE_LAUNCH_TIMEOUT_S
            response = client.submit_launch(request)
            if (len(response.steps), len(response.later)) != (len(request.steps), len(request.later)):
                raise InvalidResponseError(
                    "The node did not return a decision for every step. It is probably running a different"
                    " version of Comity."
                )
            return decide_run(facts, response)
        except (NotPermittedError, InvalidRequestError) as exc:
            return build_refusal_decision(exc.code, str(exc))
        except (ConfigError, NodeError) as exc:
            # The decision is unknown, so hold the run, which loses nothing. A proxy with no node behind it responds
            # with 404.
            return build_access_hold_decision(exc)

    def _launch_permitted_run(
        self, context: LaunchRunContext, run: dg.DagsterRun, decision: RunDecision
    ) -> None:
        tags = (
            {LAUNCH_TAG: HANDED_OFF}
            | build_hold_ended_tags(run.tags)
            | build_restore_retry_tags(self._instance, run)
        )
        if REASON_TAG in run.tags or OUTCOME in run.tags:
            # These tags are left over from an earlier hold, or Dagster copied them from the run that this run
            # re-executes.
            tags |= build_decision_tags(decision) | {REASON_TAG: PERMITTED}
        if decision.steps:
            tags |= build_decision_tags(decision)
            self._log_decision(run, decision)
        self._instance.add_run_tags(run.run_id, tags)
        current = self._instance.get_run_by_id(run.run_id)
        self._select_checked_launcher(current or run).launch_run(
            LaunchRunContext(dagster_run=current or run, workspace=context.workspace)
        )

    def _can_hold_runs(self) -> bool:
        """Check whether runs can be put on hold, which requires Comity's run coordinator to release them later."""
        return getattr(self._instance.run_coordinator, "holds_governed_runs", False) is True

    def notify_run_ended(self, run_id: str) -> None:
        """Notify the node that a run won't continue, so that the node can withdraw the run's intents.

        An intent is not withdrawn if another run is also waiting for it.

        If the node is down, this method does nothing, and Comity's run coordinator sends the notification later. The
        coordinator does so when it finds that the node still lists a finished run as paused.
        """
        with contextlib.suppress(NodeError, ConfigError):
            self.get_client().abandon_run(AbandonRunRequest(run_id))

    def _put_run_on_hold(self, run: dg.DagsterRun, decision: RunDecision) -> None:
        if not self._can_hold_runs():
            self._fail_run(
                run,
                decision,
                f"{describe_run_decision(decision)} Launch the run again once these requirements are met.",
            )
            return
        if decision.duplicate_run_id:
            other = self._instance.get_run_by_id(decision.duplicate_run_id)
            if other is not None and not other.is_finished:
                self._cancel_as_duplicate(run, decision, other)
                return
            # The other run finished or was deleted without the node being notified. On the next request, the node
            # tracks this run instead.
            self.notify_run_ended(decision.duplicate_run_id)
        now = int(time.time())
        held_since = parse_time_tag(run.tags, HELD_SINCE_TAG, now, now)
        self._instance.add_run_tags(
            run.run_id, build_hold_tags(decision, held_since) | {ASKED_AT_TAG: format_tag_time(now)}
        )
        requeue_run(self._instance, run)

    def _cancel_as_duplicate(self, run: dg.DagsterRun, decision: RunDecision, other: dg.DagsterRun) -> None:
        """Cancel an automatically started run because another held run is already waiting for the same decision."""
        reason = (
            f"Run {other.run_id} is already on hold for the same assets and will materialize them, so this"
            " run was canceled."
        )
        message = f"Comity: {reason}"
        cause = CodedReason("equal_run", {"run": other.run_id}, message=reason)
        self._instance.add_run_tags(
            run.run_id, build_hold_ended_tags(run.tags) | build_duplicate_run_tags(other.run_id, message)
        )
        metadata = build_run_decision_metadata(replace(decision, causes=(cause, *decision.causes)))
        link = {"comity/run": dg.MetadataValue.dagster_run(other.run_id)}
        log_run_event(self._instance, run, message, metadata | link, type(self))
        self._instance.report_run_canceled(run, message)

    def _refuse_run(self, run: dg.DagsterRun, decision: RunDecision) -> None:
        if not any(step.intent for step in decision.steps):
            # No intent was submitted, so this report is the only way for `comity why` to learn the causes.
            assets = decision.facts.output_assets if decision.facts is not None else ()
            codes = [cause.code for cause in decision.list_causes()]
            with contextlib.suppress(NodeError, ConfigError):
                self.get_client().report_refusal(
                    RefusalRequest(run.run_id, "", sorted(assets), describe_run_decision(decision), codes)
                )
        self._fail_run(run, decision, describe_run_decision(decision))

    def _fail_run(self, run: dg.DagsterRun, decision: RunDecision, message: str) -> None:
        self._instance.add_run_tags(
            run.run_id, build_hold_ended_tags(run.tags) | build_decision_tags(decision)
        )
        self._log_decision(run, decision)
        fail_run_without_retry(self._instance, run, message)

    def _replace_with_partial_runs(
        self, run: dg.DagsterRun, workspace: Workspace, decision: RunDecision, facts: LaunchFacts
    ) -> None:
        """Cancel a partially permitted run, and launch its permitted part as new runs that link to the canceled run.

        Outputs that are waiting for a requirement, such as an approval, get separate runs, which are held in the queue.
        """
        parts = split_into_run_parts(facts, decision.slots)
        waiting = split_into_run_parts(facts, decision.waiting)
        created = create_replacement_runs(self._instance, run, workspace, (*parts, *waiting))
        if not created:
            advice = "" if (*parts, *waiting) else f" {NOT_SUBSETTABLE_HINT}"
            self._fail_run(run, decision, f"{describe_run_decision(decision)}{advice}")
            return
        links = {
            f"comity/run_{number}": dg.MetadataValue.dagster_run(run_id)
            for number, run_id in enumerate(created[:RUNS_LISTED_MAX])
        }
        self._instance.add_run_tags(
            run.run_id,
            build_hold_ended_tags(run.tags)
            | build_decision_tags(decision)
            | {NARROWED_TAG: format_run_ids(created)},
        )
        self._log_decision(run, decision, links)
        for run_id in created:
            # Submit the new runs before canceling this run. If the process exits in between, the launch starts over and
            # finds them already submitted.
            new_run = self._instance.get_run_by_id(run_id)
            if new_run is not None and new_run.status == dg.DagsterRunStatus.NOT_STARTED:
                self._instance.submit_run(run_id, workspace)
        self._instance.report_run_canceled(
            run,
            f"{describe_run_decision(decision)}"
            f" {_describe_replacement_runs(created[: len(parts)], created[len(parts) :])}",
        )

    def _log_decision(
        self, run: dg.DagsterRun, decision: RunDecision, extra_metadata: Mapping[str, Any] | None = None
    ) -> None:
        log_run_event(
            self._instance,
            run,
            describe_run_decision(decision),
            build_run_decision_metadata(decision) | dict(extra_metadata or {}),
            type(self),
        )


def _describe_replacement_runs(permitted: list[str], waiting: list[str]) -> str:
    groups = (("The permitted assets", permitted), ("The assets that are still waiting", waiting))
    return " ".join(
        f"{assets} were moved to {'run' if len(runs) == 1 else 'runs'} {format_run_ids(runs)}."
        for assets, runs in groups
        if runs
    )


def _build_launch_request(
    instance: dg.DagsterInstance, run: dg.DagsterRun, gate: GateFacts, facts: LaunchFacts, *, can_hold: bool
) -> LaunchRequest:
    preview = resolve_preview(run, gate.credential if gate.credential.startswith(PREVIEW_PREFIX) else "")
    credential, ticket = select_credential_or_ticket(
        preview or gate.credential, read_ticket_from_tags(run.tags)
    )
    purposes = PurposeResolver(gate.purpose, gate.purposes)
    ready = {unit.name for unit in facts.ready_steps}
    return LaunchRequest(
        orchestrator="dagster",
        run=run.run_id,
        job=run.job_name,
        code=gate.code,
        steps=[unit.to_launched_step(purposes.get_asset_purpose(unit.keys)) for unit in facts.ready_steps],
        later=[unit.to_dry_run_step(purposes.get_asset_purpose(unit.keys)) for unit in facts.dependent_steps],
        location=gate.location or get_code_location_name(run),
        revision=gate.revision,
        purpose=purposes.resolve((), run.tags.get(PURPOSE_KEY, "")),
        credential=credential,
        ticket=ticket,
        context=gate.context,
        continues=get_replaced_run_id(run),
        resumes=list(list_reexecuted_runs(instance, run)),
        configuration=hash_run_config(run),
        going=[
            run_id
            for run_id in list_in_progress_run_ids(instance, {HOLD_TAG: RELEASED}, ACTIVE_RUNS_MAX)
            if run_id != run.run_id
        ],
        recurring=_is_automated_run(run),
        holds=can_hold,
        wait_s=DECISION_WAIT_S,
        sources=gate.sources.select_assets(sorted(facts.output_assets)),
        unsubmitted=[unit.to_unsubmitted_step() for unit in facts.steps if unit.name not in ready],
    )


def _is_automated_run(run: dg.DagsterRun) -> bool:
    """Check whether a run was started by a schedule, sensor, or automation condition instead of by a person.

    The tags alone aren't enough, because Dagster copies a schedule's tags to a re-execution that a person starts.
    """
    is_manual = run.parent_run_id is not None and _RETRY_TAG not in run.tags and not get_replaced_run_id(run)
    return not is_manual and any(run.tags.get(tag) for tag in _AUTOMATED_RUN_TAGS)

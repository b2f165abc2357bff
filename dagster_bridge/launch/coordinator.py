"""`GovernedRunCoordinator`: releases, cancels and times out held runs, and requeues or fails interrupted launches.

A held run stays in the queue, and uses no slot.

Dagster's daemon reads the queue's configuration in each of its rounds. At that moment, held runs are looked at, and
runs are found whose launch was interrupted. The process of each run reads the configuration too, but looks at no runs.
Several daemons may do all of this at any time.
"""

from __future__ import annotations

import base64
import contextlib
import logging
import time
from collections.abc import Generator, Mapping, Sequence
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.gate.failures import INTENT, NEEDS
from comity.dagster_bridge.introspection.instance import (
    ACTIVE_STATUSES,
    RunQueueConfig,
    WorkerStatus,
    add_hold_to_settings,
    fail_run_without_retry,
    find_finished_runs,
    get_last_event_time,
    list_oldest_runs,
    log_run_event,
    requeue_run,
    with_queue_hold,
)
from comity.dagster_bridge.launch.decision import RunDecision, StepDecision
from comity.dagster_bridge.launch.launcher import HANDED_OFF, LAUNCH_S_MAX, GovernedRunLauncher
from comity.dagster_bridge.launch.run_tags_and_log import (
    ASKED_AT_TAG,
    HELD,
    HELD_SINCE_TAG,
    HOLD_TAG,
    LAUNCH_TAG,
    REASON_TAG,
    build_duplicate_run_tags,
    build_hold_ended_tags,
    build_hold_tags,
    build_released_tags,
    build_run_decision_metadata,
    describe_run_decision,
    format_tag_time,
    parse_time_tag,
)
from comity.node.client import RUNS_PER_REQUEST_MAX, CodedReason, HeldRunStatus, NodeError, RunStatusRequest
from comity.node.launching.ticket_tags import build_ticket_tags, is_ticket_tag, read_ticket_from_tags
from comity.protocol.errors import ConfigError

log = logging.getLogger("comity.dagster_bridge")

POLL_INTERVAL_S: Final = 1.0
"""Shortest time between two looks at held runs, however often the queue is read."""
RELAUNCH_DELAY_S_MIN: Final = 10
RELAUNCH_DELAY_S_MAX: Final = 600
"""Pauses before a held run is launched again, if the node does not know it (the node was down) or an input is missing.
The pause grows with the time that the run waits. Once the input exists, the shortest pause is enough."""
RECONCILE_INTERVAL_S: Final = 60.0
"""How often the node is told about held runs whose end it missed: it was down, or somebody ended the runs by force."""
EQUAL_RUNS_MAX: Final = 64
"""Most runs with the same intents that are searched for a run that goes first. If there are more, a run may find out
only at its steps that the permit is used."""
NEVER: Final = -1

STARTING_MAX: Final = 256
"""Most starting runs that one look checks for an interrupted launch."""


class GovernedRunCoordinator(dg.QueuedRunCoordinator):
    """A queued run coordinator that also pauses runs while they wait for a decision.

    It accepts the same configuration as Dagster's `QueuedRunCoordinator`.
    """

    holds_governed_runs: Final = True
    """Tells the launcher that this queue releases held runs."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._polled_at = float("-inf")
        self._reconciled_at = float("-inf")
        self._cursor: str | None = None
        self._is_in_daemon = False

    @property
    def dequeue_interval_seconds(self) -> int:
        """Dagster's own setting. Dagster reads it only to make the queue's daemon, so this is the daemon's object."""
        self._is_in_daemon = True
        return super().dequeue_interval_seconds

    def get_run_queue_config(self) -> RunQueueConfig:
        """Dagster's own configuration, changed so that held runs stay in the queue.

        In the daemon, this also looks at the held runs first.
        """
        now = time.monotonic()
        if self._is_in_daemon and now - self._polled_at >= POLL_INTERVAL_S:
            self._polled_at = now
            self.poll_runs(time.time())
        if self.has_instance:
            add_hold_to_settings(self._instance, HOLD_TAG, HELD)
        return with_queue_hold(super().get_run_queue_config(), HOLD_TAG, HELD)

    def poll_runs(self, now: float) -> None:
        """Release decided runs, end runs that were held for too long, and requeue runs whose launch was interrupted.

        Args:
            now: seconds since 1970.
        """
        launcher = self._get_governed_launcher()
        if launcher is None:
            return
        self._poll_held_runs(launcher, now)
        if now - self._reconciled_at >= RECONCILE_INTERVAL_S:
            self._reconciled_at = now
            self._report_finished_held_runs(launcher)
        for run in list_oldest_runs(self._instance, [dg.DagsterRunStatus.STARTING], {}, STARTING_MAX):
            with _log_and_suppress_errors(run):
                self._recover_stalled_launch(launcher, run, now)

    def cancel_run(self, run_id: str) -> bool:
        """Cancel a run. For a held run, the log says what it waited for, and the node is told that it has ended."""
        run, launcher = self._instance.get_run_by_id(run_id), self._get_governed_launcher()
        if run is None or run.status != dg.DagsterRunStatus.QUEUED or HOLD_TAG not in run.tags:
            return super().cancel_run(run_id)
        if run.tags[HOLD_TAG] == HELD:
            run_status = _fetch_run_statuses(launcher, [run]).get(run_id) if launcher is not None else None
            decision = _build_hold_decision(run, run_status)
            message = f"The run was canceled while it was on hold. {describe_run_decision(decision)}"
            log_run_event(self._instance, run, message, build_run_decision_metadata(decision), type(self))
        canceled = super().cancel_run(run_id)
        if canceled:
            self._instance.add_run_tags(run_id, build_hold_ended_tags(run.tags))
        if launcher is not None:
            launcher.notify_run_ended(run_id)
        return canceled

    def _get_governed_launcher(self) -> GovernedRunLauncher | None:
        launcher: object = self._instance.run_launcher
        return launcher if isinstance(launcher, GovernedRunLauncher) else None

    # Held runs

    def _poll_held_runs(self, launcher: GovernedRunLauncher, now: float) -> None:
        runs = list_oldest_runs(
            self._instance, [dg.DagsterRunStatus.QUEUED], {HOLD_TAG: HELD}, RUNS_PER_REQUEST_MAX, self._cursor
        )
        # Each look takes one page, and starts again after the last page, so every held run is looked at.
        self._cursor = runs[-1].run_id if len(runs) == RUNS_PER_REQUEST_MAX else None
        if not runs:
            return
        run_statuses = _fetch_run_statuses(launcher, runs)
        for run in runs:
            with _log_and_suppress_errors(run):
                self._update_held_run(launcher, run, run_statuses.get(run.run_id), now)

    def _update_held_run(
        self, launcher: GovernedRunLauncher, run: dg.DagsterRun, run_status: HeldRunStatus | None, now: float
    ) -> None:
        held_since = parse_time_tag(run.tags, HELD_SINCE_TAG, now, NEVER)
        if held_since == NEVER:
            # No launcher of Comity held this run. From now on it counts as held and asked for.
            held_since = int(now)
            tags = {HELD_SINCE_TAG: format_tag_time(held_since), ASKED_AT_TAG: format_tag_time(held_since)}
            self._instance.add_run_tags(run.run_id, tags)
            return
        if now - held_since > launcher.hold_max_s:
            decision = _build_hold_decision(run, run_status)
            message = (
                f"The run exceeded the maximum hold time of {launcher.hold_max_s} s."
                f" {describe_run_decision(decision)}"
            )
            self._instance.add_run_tags(run.run_id, build_hold_ended_tags(run.tags))
            log_run_event(self._instance, run, message, build_run_decision_metadata(decision), type(self))
            fail_run_without_retry(self._instance, run, message)
            launcher.notify_run_ended(run.run_id)
        elif run_status is None:
            return
        elif run_status.ticket and run_status.ticket != read_ticket_from_tags(run.tags):
            # Somebody has put their name to this run. Steps read the ticket from the tags, too. Dagster cannot remove a
            # tag, so the other parts of a longer ticket become empty.
            cleared_tags = {key: "" for key in run.tags if is_ticket_tag(key)}
            self._update_run_tags(
                run,
                cleared_tags | build_ticket_tags(base64.b64decode(run_status.ticket)) | build_released_tags(),
            )
        elif run_status.standing == "withdrawn":
            self._cancel_withdrawn_run(launcher, run, run_status)
        elif _should_release_run(run, run_status, held_since, now):
            first = self._find_active_duplicate_run(run)
            message = f"Waiting for run {first}, which materializes the same assets under the same decision."
            self._update_run_tags(
                run, build_duplicate_run_tags(first, message) if first else build_released_tags()
            )
        elif run_status.standing != "unknown":
            self._update_run_tags(run, build_hold_tags(_build_hold_decision(run, run_status), held_since))

    def _update_run_tags(self, run: dg.DagsterRun, tags: Mapping[str, str]) -> None:
        """Write tags to a run if they change anything."""
        if any(run.tags.get(key) != value for key, value in tags.items()):
            self._instance.add_run_tags(run.run_id, dict(tags))

    def _find_active_duplicate_run(self, run: dg.DagsterRun) -> str:
        """The released run with the same intents that has not ended, if there is one: a permit is for one run."""
        intents = run.tags.get(INTENT)
        others = (
            list_oldest_runs(self._instance, ACTIVE_STATUSES, {INTENT: intents}, EQUAL_RUNS_MAX)
            if intents
            else ()
        )
        for other in others:
            is_held = other.status == dg.DagsterRunStatus.QUEUED and other.tags.get(HOLD_TAG) == HELD
            if other.run_id != run.run_id and not is_held:
                return other.run_id
        return ""

    def _cancel_withdrawn_run(
        self, launcher: GovernedRunLauncher, run: dg.DagsterRun, run_status: HeldRunStatus
    ) -> None:
        """End a run whose intent was withdrawn. If it were launched again, all members would be asked again."""
        decision = _build_hold_decision(run, run_status)
        message = "Comity: An intent that this run was waiting on has been withdrawn at the node."
        self._instance.add_run_tags(run.run_id, build_hold_ended_tags(run.tags))
        log_run_event(self._instance, run, message, build_run_decision_metadata(decision), type(self))
        self._instance.report_run_canceled(run, message)
        launcher.notify_run_ended(run.run_id)

    def _report_finished_held_runs(self, launcher: GovernedRunLauncher) -> None:
        try:
            held_run_ids = launcher.get_client().list_held_runs()
        except (NodeError, ConfigError):
            return
        for run in find_finished_runs(self._instance, held_run_ids):
            self._instance.add_run_tags(run.run_id, build_hold_ended_tags(run.tags))
            launcher.notify_run_ended(run.run_id)

    # Interrupted launches

    def _recover_stalled_launch(self, launcher: GovernedRunLauncher, run: dg.DagsterRun, now: float) -> None:
        """Requeue a run whose launch was interrupted, and end a run that was launched but will not begin."""
        age = now - get_last_event_time(self._instance, run)
        if age <= LAUNCH_S_MAX:
            return
        if run.tags.get(LAUNCH_TAG) != HANDED_OFF:
            if self._is_run_unchanged(run):
                message = "Comity: The launch of this run was interrupted and will be retried."
                log_run_event(self._instance, run, message, {}, type(self))
                requeue_run(self._instance, run)
        elif _is_run_worker_lost(launcher, run, age) and self._is_run_unchanged(run):
            message = "Comity: The run was launched, but its process never started."
            # Dagster may start it again, as configured.
            self._instance.report_run_failed(run, message)

    def _is_run_unchanged(self, run: dg.DagsterRun) -> bool:
        """Whether a run is unchanged since it was read. Meanwhile it may have been handed over or have begun."""
        current = self._instance.get_run_by_id(run.run_id)
        return current is not None and (current.status, current.tags) == (run.status, run.tags)

    # Aliases for the names in earlier releases.
    look = poll_runs


@contextlib.contextmanager
def _log_and_suppress_errors(run: dg.DagsterRun) -> Generator[None]:
    """Log an error about one run, and go on with the others. A launcher that is not ours may raise anything."""
    try:
        yield
    except Exception:
        log.exception("Could not check run %s. The check will be retried.", run.run_id)


def _is_run_worker_lost(launcher: GovernedRunLauncher, run: dg.DagsterRun, age: float) -> bool:
    """Whether a run that was handed to the inner launcher `age` seconds ago will never begin."""
    if launcher.supports_check_run_worker_health:
        status = launcher.check_run_worker_health(run).status
        if status in (WorkerStatus.RUNNING, WorkerStatus.FAILED):
            return status == WorkerStatus.FAILED
    # Docker does not find a vanished worker, and Kubernetes and ECS call it unknown. The same holds for a worker whose
    # image is still being pulled, and while their API is down. So its age decides.
    return age > launcher.start_max_s


def _fetch_run_statuses(
    launcher: GovernedRunLauncher, runs: Sequence[dg.DagsterRun]
) -> Mapping[str, HeldRunStatus]:
    """The standing of each run at the node, by run id; empty if the node cannot be asked."""
    try:
        responses = launcher.get_client().get_run_statuses(RunStatusRequest([run.run_id for run in runs]))
    except (NodeError, ConfigError):
        return {}
    return {response.run: response for response in responses}


def _should_release_run(run: dg.DagsterRun, run_status: HeldRunStatus, held_since: int, now: float) -> bool:
    """Whether a held run leaves the queue.

    A decided run leaves at once, and a `ready` run `RELAUNCH_DELAY_S_MIN` after it last asked. A run that is unknown, or
    waits with a step that has no intent, leaves when `_is_relaunch_due`.
    """
    match run_status.standing:
        case "decided":
            return True
        case "ready":
            return now - parse_time_tag(run.tags, ASKED_AT_TAG, now, held_since) >= RELAUNCH_DELAY_S_MIN
        case "waits":
            # The maker of an input may not have told this node about it. The node is asked again at the launch.
            return any(not step.intent for step in run_status.steps.values()) and _is_relaunch_due(
                run, held_since, now
            )
        case _:
            return _is_relaunch_due(run, held_since, now)


def _is_relaunch_due(run: dg.DagsterRun, held_since: int, now: float) -> bool:
    """Whether the pause since a run last asked is over: half of its time on hold, within the two limits."""
    delay = min(max(RELAUNCH_DELAY_S_MIN, (now - held_since) / 2), RELAUNCH_DELAY_S_MAX)
    return now - parse_time_tag(run.tags, ASKED_AT_TAG, now, held_since) >= delay


def _build_hold_decision(run: dg.DagsterRun, run_status: HeldRunStatus | None) -> RunDecision:
    """The decision about a held run: from the node's answer now, or from the tags that were written at the hold."""
    if run_status is not None and run_status.steps:
        return RunDecision(
            "hold", tuple(StepDecision(step, response) for step, response in sorted(run_status.steps.items()))
        )
    cause = CodedReason(run.tags.get(REASON_TAG, "undecided"), message=run.tags.get(NEEDS, ""))
    return RunDecision("hold", causes=(cause,))

"""Defines `GovernedRunCoordinator`, which manages held runs and recovers from interrupted launches.

A held run is one that stays in Dagster's queue, without using a concurrency slot, while it waits for a decision. The
coordinator releases, cancels, and times out these runs. It also requeues or fails runs whose launch was interrupted.

The coordinator checks these runs whenever Dagster's daemon asks it for the queue's configuration, which happens on
every iteration of the daemon. The same request from any other process, such as a run worker, triggers no check. It is
safe for several daemons to check concurrently.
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
from comity.dagster_bridge.launch.decision import RunDecision, StepDecision, build_access_hold_decision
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
from comity.node.client.node_errors import OUTAGE_CODES
from comity.node.launching.ticket_tags import build_ticket_tags, is_ticket_tag, read_ticket_from_tags
from comity.protocol.errors import ConfigError

log = logging.getLogger("comity.dagster_bridge")

POLL_INTERVAL_S: Final = 1.0
"""The minimum time between two polls of the held runs, however often the queue is read."""
RELAUNCH_DELAY_S_MIN: Final = 10
RELAUNCH_DELAY_S_MAX: Final = 600
"""The limits on the delay before a held run is launched again, if the node has no record of the run (because the node
was down) or an input is missing. The delay grows with the time that the run has waited. Once the input exists, the
minimum delay applies.
"""
OUTAGE_RELAUNCH_DELAY_S_MAX: Final = 60
RECONCILE_INTERVAL_S: Final = 60.0
"""How often to notify the node of held runs that finished without its knowledge, because the node was down or someone
force-terminated the runs.
"""
EQUAL_RUNS_MAX: Final = 64
"""The maximum number of runs with the same intents to search for a run that takes precedence. If there are more, a run
may discover only when its steps start that the permit has been used.
"""
NEVER: Final = -1

STARTING_MAX: Final = 256
"""The maximum number of starting runs that one poll checks for an interrupted launch."""


class GovernedRunCoordinator(dg.QueuedRunCoordinator):
    """A queued run coordinator that also pauses runs while they wait for a decision.

    It accepts the same configuration as Dagster's `QueuedRunCoordinator`. Configure it in `dagster.yaml`, along with
    `GovernedRunLauncher`:

    ```yaml
    run_launcher: {module: comity.dagster_bridge, class: GovernedRunLauncher}
    run_coordinator:
      module: comity.dagster_bridge
      class: GovernedRunCoordinator
      config: {max_concurrent_runs: 10}
    ```
    """

    holds_governed_runs: Final = True
    """Signals to the launcher that this coordinator releases held runs."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._polled_at = float("-inf")
        self._reconciled_at = float("-inf")
        self._cursor: str | None = None
        self._is_in_daemon = False

    @property
    def dequeue_interval_seconds(self) -> int:
        """Dagster's dequeue interval setting, which Comity also uses to detect that it is running in the daemon.

        Dagster reads this property only when it creates the run queue daemon. Reading it therefore sets a flag to
        record that this coordinator is running in the daemon.
        """
        self._is_in_daemon = True
        return super().dequeue_interval_seconds

    def get_run_queue_config(self) -> RunQueueConfig:
        """Return Dagster's run queue configuration, modified so that held runs stay in the queue.

        In the daemon, this method also polls the held runs first.
        """
        now = time.monotonic()
        if self._is_in_daemon and now - self._polled_at >= POLL_INTERVAL_S:
            self._polled_at = now
            self.poll_runs(time.time())
        if self.has_instance:
            add_hold_to_settings(self._instance, HOLD_TAG, HELD)
        return with_queue_hold(super().get_run_queue_config(), HOLD_TAG, HELD)

    def poll_runs(self, now: float) -> None:
        """Release decided runs, fail runs that were held too long, and requeue runs whose launch was interrupted.

        Args:
            now: The current time, as a Unix timestamp.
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
        """Cancel a run.

        If the run was on hold, also log what it was waiting for, and notify the node that the run has ended.
        """
        run = self._instance.get_run_by_id(run_id)
        launcher = self._get_governed_launcher()
        if run is None or run.status != dg.DagsterRunStatus.QUEUED or HOLD_TAG not in run.tags:
            return super().cancel_run(run_id)
        if run.tags[HOLD_TAG] == HELD:
            run_status = _fetch_run_statuses(launcher, [run])[0].get(run_id) if launcher is not None else None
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
        # Each poll fetches one page, and wraps around after the last page, so that every held run is checked.
        self._cursor = runs[-1].run_id if len(runs) == RUNS_PER_REQUEST_MAX else None
        if not runs:
            return
        run_statuses, failure = _fetch_run_statuses(launcher, runs)
        for run in runs:
            with _log_and_suppress_errors(run):
                # An outage can turn into a rejection, as after a restore. Runs with intents keep listing their needs.
                if (
                    failure
                    and not run.tags.get(INTENT)
                    and run.tags.get(REASON_TAG) != failure.causes[0].code
                ):
                    held_since = parse_time_tag(run.tags, HELD_SINCE_TAG, now, int(now))
                    self._update_run_tags(run, build_hold_tags(failure, held_since))
                self._update_held_run(launcher, run, run_statuses.get(run.run_id), now)

    def _update_held_run(
        self, launcher: GovernedRunLauncher, run: dg.DagsterRun, run_status: HeldRunStatus | None, now: float
    ) -> None:
        held_since = parse_time_tag(run.tags, HELD_SINCE_TAG, now, NEVER)
        if held_since == NEVER:
            # Comity's launcher didn't put this run on hold. Treat it as held and requested as of now.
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
        elif run.tags.get(REASON_TAG) == "code_server_unreachable":
            delay_s = super().get_run_queue_config().user_code_failure_retry_delay
            if now - parse_time_tag(run.tags, ASKED_AT_TAG, now, held_since) >= delay_s:
                self._update_run_tags(run, build_released_tags())
        elif run_status is None:
            return
        elif run_status.ticket and run_status.ticket != read_ticket_from_tags(run.tags):
            # Someone has signed a launch ticket for this run. Steps also read the ticket from the tags. Dagster can't
            # remove a tag, so any leftover parts of a longer ticket are set to empty strings.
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
        """Write tags to a run, unless the run already has the same values."""
        if any(run.tags.get(key) != value for key, value in tags.items()):
            self._instance.add_run_tags(run.run_id, dict(tags))

    def _find_active_duplicate_run(self, run: dg.DagsterRun) -> str:
        """Return the ID of another run that has the same intents as `run`, or an empty string if there is none.

        Runs that have finished, or are paused in the queue awaiting a decision, are ignored. A permit is valid for only
        one run, so if there is such a duplicate, it gets the permit instead of `run`.
        """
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
        """Cancel a paused run because an intent that it was waiting on has been withdrawn.

        The run isn't launched again, because that would resubmit the intent to all members for a vote.
        """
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
        """Requeue a run whose launch was interrupted, or fail a run that was launched but will never start."""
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
            # Dagster may retry the run, depending on its configuration.
            self._instance.report_run_failed(run, message)

    def _is_run_unchanged(self, run: dg.DagsterRun) -> bool:
        """Reload a run from Dagster's storage, and check whether its status and tags still match the `run` object.

        The object may be stale, because the run may have been launched or started since it was read.
        """
        current = self._instance.get_run_by_id(run.run_id)
        return current is not None and (current.status, current.tags) == (run.status, run.tags)


@contextlib.contextmanager
def _log_and_suppress_errors(run: dg.DagsterRun) -> Generator[None]:
    """Log and suppress any error about one run, so that the other runs are still processed.

    A third-party launcher may raise any exception.
    """
    try:
        yield
    except Exception:
        log.exception("Could not check run %s. The check will be retried.", run.run_id)


def _is_run_worker_lost(launcher: GovernedRunLauncher, run: dg.DagsterRun, age: float) -> bool:
    """Check whether a launched run will never start, because its worker process has failed or is overdue.

    `age` is the number of seconds since the run was passed to the Dagster launcher that Comity wraps.
    """
    if launcher.supports_check_run_worker_health:
        status = launcher.check_run_worker_health(run).status
        if status in (WorkerStatus.RUNNING, WorkerStatus.FAILED):
            return status == WorkerStatus.FAILED
    # Docker doesn't find a vanished worker, and Kubernetes and ECS report it as unknown. They do the same while a
    # worker's image is still being pulled or their API is down, so the run's age has to decide.
    return age > launcher.start_max_s


def _fetch_run_statuses(
    launcher: GovernedRunLauncher, runs: Sequence[dg.DagsterRun]
) -> tuple[Mapping[str, HeldRunStatus], RunDecision | None]:
    """Fetch each run's status from the node, keyed by run ID. If that fails, the second value explains why."""
    try:
        responses = launcher.get_client().get_run_statuses(RunStatusRequest([run.run_id for run in runs]))
    except (NodeError, ConfigError) as exc:
        return {}, build_access_hold_decision(exc)
    return {response.run: response for response in responses}, None


def _should_release_run(run: dg.DagsterRun, run_status: HeldRunStatus, held_since: int, now: float) -> bool:
    """Check whether a run that is paused in the queue, awaiting a decision, should be launched again.

    This depends on the status that the node reports for the run:

    - If all decisions have been made, the run is launched immediately.
    - If a missing input has arrived or an input has a newer version, the run is launched `RELAUNCH_DELAY_S_MIN` seconds
      after it last requested a decision.
    - If the node doesn't recognize the run, or one of the run's steps has no intent yet, the run is launched after a
      growing delay (see `_is_relaunch_due`).
    """
    match run_status.standing:
        case "decided":
            return True
        case "ready":
            return now - parse_time_tag(run.tags, ASKED_AT_TAG, now, held_since) >= RELAUNCH_DELAY_S_MIN
        case "waits":
            # An input's writer may not have notified this node of the input. Launching the run queries the node again.
            return any(not step.intent for step in run_status.steps.values()) and _is_relaunch_due(
                run, held_since, now
            )
        case _:
            return _is_relaunch_due(run, held_since, now)


def _is_relaunch_due(run: dg.DagsterRun, held_since: int, now: float) -> bool:
    """Check whether a run that is paused in the queue has waited long enough to be launched again.

    The required delay is half of the total time that the run has been paused, clamped between `RELAUNCH_DELAY_S_MIN`
    and `RELAUNCH_DELAY_S_MAX`. It is counted from the run's last request for a decision.
    """
    delay = min(max(RELAUNCH_DELAY_S_MIN, (now - held_since) / 2), RELAUNCH_DELAY_S_MAX)
    if run.tags.get(REASON_TAG) in OUTAGE_CODES:
        # The node is responding again, so there is nothing else to wait for.
        delay = min(delay, OUTAGE_RELAUNCH_DELAY_S_MAX)
    return now - parse_time_tag(run.tags, ASKED_AT_TAG, now, held_since) >= delay


def _build_hold_decision(run: dg.DagsterRun, run_status: HeldRunStatus | None) -> RunDecision:
    """Build a `RunDecision` that describes why a run is on hold.

    The details come from the status that the node reports for the run, if available, and otherwise from the run's tags.
    """
    if run_status is not None and run_status.steps:
        return RunDecision(
            "hold", tuple(StepDecision(step, response) for step, response in sorted(run_status.steps.items()))
        )
    cause = CodedReason(run.tags.get(REASON_TAG, "undecided"), message=run.tags.get(NEEDS, ""))
    return RunDecision("hold", causes=(cause,))

"""Lists, creates, holds, requeues, and fails runs in a Dagster instance, and disables or restores their retries.

These are the run operations that Comity's launcher and coordinator need. This module wraps the parts of Dagster's
instance, launchers, and queue that Dagster doesn't guarantee to keep stable.
`dagster_bridge/introspection/internals.py` does the same for code locations, and
`dagster_bridge/introspection/version_check.py` checks both.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

import dagster as dg
from dagster._core.definitions.selector import JobSubsetSelector
from dagster._core.errors import DagsterCodeLocationLoadError, DagsterUserCodeUnreachableError
from dagster._core.events import EngineEventData, JobFailureData, RunFailureReason
from dagster._core.instance.config import is_dagster_home_set
from dagster._core.launcher.base import (
    CheckRunHealthResult,
    LaunchRunContext,
    ResumeRunContext,
    RunLauncher,
    WorkerStatus,
)
from dagster._core.run_coordinator.queued_run_coordinator import RunQueueConfig
from dagster._core.snap.execution_plan_snapshot import ExecutionPlanSnapshot
from dagster._core.storage.tags import (
    ASSET_PARTITION_RANGE_END_TAG,
    ASSET_PARTITION_RANGE_START_TAG,
    PARENT_RUN_ID_TAG,
    PARTITION_NAME_TAG,
    ROOT_RUN_ID_TAG,
)
from dagster._serdes import ConfigurableClass, ConfigurableClassData
from dagster_shared.error import SerializableErrorInfo

from comity.dagster_bridge.introspection.internals import get_code_location_name
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from dagster._core.workspace.context import BaseWorkspaceRequestContext

    Workspace: TypeAlias = BaseWorkspaceRequestContext

__all__ = [
    "ASSET_PARTITION_RANGE_END_TAG",
    "ASSET_PARTITION_RANGE_START_TAG",
    "PARTITION_NAME_TAG",
    "CheckRunHealthResult",
    "ConfigurableClass",
    "ConfigurableClassData",
    "LaunchRunContext",
    "ResumeRunContext",
    "RunLauncher",
    "RunQueueConfig",
    "WorkerStatus",
]

MAX_RETRIES_TAG: Final = "dagster/max_retries"
"""Dagster's tag for the number of times that its daemon retries a failed run."""
RETRY_ON_FAILURE_TAG: Final = "dagster/retry_on_asset_or_op_failure"
"""Dagster's tag for whether its daemon may retry a run after one of the run's steps has failed."""
_BACKUP_TAGS: Final[Mapping[str, str]] = {
    MAX_RETRIES_TAG: "comity/max_retries",
    RETRY_ON_FAILURE_TAG: "comity/retry_on_failure",
}
"""For each retry tag, the tag in which a refused run saves the previous value. The saved value is empty if the tag was
not set.
"""
CODE_SERVER_ERRORS: Final = (DagsterUserCodeUnreachableError, DagsterCodeLocationLoadError)
"""The launch errors after which Dagster's queue retries a run, up to `max_user_code_failure_retries` times."""
_REFUSAL_ERROR_NAME: Final = "GovernanceRefusal"
_TAG_LIMITS: Final = "tag_concurrency_limits"
_FINISHED_STATUSES: Final = (
    dg.DagsterRunStatus.SUCCESS,
    dg.DagsterRunStatus.FAILURE,
    dg.DagsterRunStatus.CANCELED,
)
_UNLAUNCHED_STATUSES: Final = (dg.DagsterRunStatus.NOT_STARTED, dg.DagsterRunStatus.MANAGED)
"""The statuses of runs that haven't been launched yet, and of runs that Dagster only keeps a record of."""
ACTIVE_STATUSES: Final = tuple(
    status for status in dg.DagsterRunStatus if status not in (*_FINISHED_STATUSES, *_UNLAUNCHED_STATUSES)
)
"""All other statuses, including any that a later Dagster version adds, because such a run may still write data."""


def open_project_instance() -> dg.DagsterInstance:
    """Return the project's Dagster instance, which tracks the project's partitions.

    If `DAGSTER_HOME` is not set, return an empty, ephemeral instance. If it is invalid, raise `ConfigError`.
    """
    instance_class: Any = dg.DagsterInstance
    try:
        return cast(
            "dg.DagsterInstance",
            instance_class.get() if is_dagster_home_set() else instance_class.ephemeral(),
        )
    except dg.DagsterError as exc:
        raise ConfigError(
            f"Cannot open the Dagster instance: {str(exc).strip().removesuffix('.')}. DAGSTER_HOME must contain the"
            " dagster.yaml that your runs use. In a Kubernetes run pod, mount that file there."
        ) from exc


def load_graph_and_metadata(
    run: dg.DagsterRun, workspace: Workspace | None
) -> tuple[Any, Mapping[str, object]] | None:
    """Return the asset graph and metadata of the definitions that a run was launched from.

    The result is `None` if the run has no code location.

    Raises:
        Exception: Dagster's own error, if the code location cannot be loaded. Dagster's daemon handles this error.
    """
    origin = run.remote_job_origin
    if origin is None or workspace is None:
        return None
    location = workspace.get_code_location(get_code_location_name(run))
    repository = location.get_repository(origin.repository_origin.repository_name)
    return repository.asset_graph, repository.repository_snap.metadata or {}


def plan_subset_job(
    instance: dg.DagsterInstance, run: dg.DagsterRun, workspace: Workspace, keys: frozenset[dg.AssetKey]
) -> tuple[Any, Any]:
    """Return the Dagster job and execution plan that materialize only the subset `keys` of a run's assets."""
    origin = run.remote_job_origin
    if origin is None:
        raise dg.DagsterInvariantViolationError(
            f"Cannot relaunch run {run.run_id}, because it has no job origin. Dagster did not record which"
            " code location the run's job came from."
        )
    location = workspace.get_code_location(get_code_location_name(run))
    job = location.get_job(
        JobSubsetSelector(
            location_name=get_code_location_name(run),
            repository_name=origin.repository_origin.repository_name,
            job_name=run.job_name,
            op_selection=None,
            asset_selection=keys,
            asset_check_selection=_select_asset_checks(run, keys),
        )
    )
    plan = location.get_execution_plan(
        job, run.run_config, step_keys_to_execute=None, known_state=None, instance=instance
    )
    return job, plan


def create_replacement_run(
    instance: dg.DagsterInstance,
    run: dg.DagsterRun,
    run_id: str,
    tags: Mapping[str, str],
    planned: tuple[Any, Any],
    graph: Any,
) -> None:
    """Create a child run that replaces `run`, without submitting the child.

    `planned` is the child's job and execution plan, as returned by `plan_subset_job`.
    """
    job, plan = planned
    root = run.root_run_id or run.run_id
    # The cast is needed because Dagster doesn't annotate this method's parameters.
    cast("Any", instance).create_run(
        job_name=run.job_name,
        run_id=run_id,
        run_config=run.run_config,
        status=dg.DagsterRunStatus.NOT_STARTED,
        tags={**tags, PARENT_RUN_ID_TAG: run.run_id, ROOT_RUN_ID_TAG: root},
        root_run_id=root,
        parent_run_id=run.run_id,
        step_keys_to_execute=None,
        execution_plan_snapshot=plan.execution_plan_snapshot,
        job_snapshot=job.job_snapshot,
        parent_job_snapshot=job.parent_job_snapshot,
        asset_selection=job.asset_selection,
        asset_check_selection=job.asset_check_selection,
        resolved_op_selection=None,
        op_selection=None,
        remote_job_origin=job.get_remote_origin(),
        job_code_origin=job.get_python_origin(),
        asset_graph=graph,
    )


def _select_asset_checks(
    run: dg.DagsterRun, keys: frozenset[dg.AssetKey]
) -> frozenset[dg.AssetCheckKey] | None:
    """Return the asset checks that `run` selects for the assets in `keys`, or `None` to select all of their checks."""
    if run.asset_check_selection is None:
        return None
    return frozenset(check for check in run.asset_check_selection if check.asset_key in keys)


def log_run_event(
    instance: dg.DagsterInstance,
    run: dg.DagsterRun,
    message: str,
    metadata: Mapping[str, Any],
    reporter_class: type[object],
) -> None:
    """Write a non-error engine event to a run's log. The Dagster UI shows metadata only for non-error events."""
    instance.report_engine_event(message, run, EngineEventData(metadata=dict(metadata)), cls=reporter_class)


def requeue_run(instance: dg.DagsterInstance, run: dg.DagsterRun) -> None:
    """Put a dequeued run back into the queue."""
    instance.report_dagster_event(dg.DagsterEvent.job_enqueue(run), run_id=run.run_id)


def build_no_retry_tags(run: dg.DagsterRun, tag: str, value: str) -> dict[str, str]:
    """Return the tags that stop Dagster from retrying a refused run.

    The result sets `tag`, which is one of Dagster's retry tags, to `value`. It also saves that tag's previous value in
    a backup tag. If someone later re-executes the run and it is permitted, Comity uses the backup to restore retries,
    because Dagster copies all tags to the new run.
    """
    backup_tag = _BACKUP_TAGS[tag]
    return {tag: value, backup_tag: run.tags.get(backup_tag, run.tags.get(tag, ""))}


def build_restore_retry_tags(instance: dg.DagsterInstance, run: dg.DagsterRun) -> dict[str, str]:
    """Return tags that restore the retry settings of a permitted run that re-executes a refused run.

    The result is empty for any other run.
    """
    defaults = {
        MAX_RETRIES_TAG: str(instance.run_retries_max_retries),
        RETRY_ON_FAILURE_TAG: str(instance.run_retries_retry_on_asset_or_op_failure).lower(),
    }
    return {
        tag: run.tags[backup_tag] or defaults[tag]
        for tag, backup_tag in _BACKUP_TAGS.items()
        if backup_tag in run.tags
    }


def fail_run_without_retry(instance: dg.DagsterInstance, run: dg.DagsterRun, message: str) -> None:
    """Mark a run as failed because of a governance decision, without raising, and stop Dagster from retrying it."""
    instance.add_run_tags(run.run_id, build_no_retry_tags(run, MAX_RETRIES_TAG, "0"))
    current = instance.get_run_by_id(run.run_id)
    error = SerializableErrorInfo(message, [], _REFUSAL_ERROR_NAME)
    data = JobFailureData(error=error, failure_reason=RunFailureReason.RUN_EXCEPTION)
    instance.report_run_failed(current or run, message, data)


def build_inner_launcher(module: str, class_name: str, config: Mapping[str, Any]) -> RunLauncher[Any]:
    """Instantiate the run launcher that Comity's launcher wraps.

    If the module, class, or configuration is invalid, Dagster raises its own error that identifies the problem.
    """
    # Dagster expects the configuration as YAML, and JSON is valid YAML.
    data = ConfigurableClassData(module, class_name, json.dumps(dict(config)))
    return data.rehydrate(as_type=cast("type[RunLauncher[Any]]", RunLauncher))


def list_oldest_runs(
    instance: dg.DagsterInstance,
    statuses: Iterable[dg.DagsterRunStatus],
    tags: Mapping[str, str],
    limit: int,
    cursor: str | None = None,
) -> Sequence[dg.DagsterRun]:
    """Return the runs that have any of `statuses` and all of `tags`, oldest first."""
    filters = dg.RunsFilter(statuses=list(statuses), tags=dict(tags))
    return instance.get_runs(filters, cursor=cursor, limit=limit, ascending=True)


def list_in_progress_run_ids(
    instance: dg.DagsterInstance, released_tags: Mapping[str, str], limit: int
) -> list[str]:
    """Return the IDs of the unfinished runs that have left the queue or are free to leave it.

    A queued run is free to leave if it has all of the tags in `released_tags`.
    """
    dequeued_statuses = [status for status in ACTIVE_STATUSES if status != dg.DagsterRunStatus.QUEUED]
    started = instance.get_run_ids(dg.RunsFilter(statuses=dequeued_statuses), limit=limit)
    released_filter = dg.RunsFilter(statuses=[dg.DagsterRunStatus.QUEUED], tags=dict(released_tags))
    return [*started, *instance.get_run_ids(released_filter, limit=limit)]


def find_finished_runs(instance: dg.DagsterInstance, run_ids: Iterable[str]) -> list[dg.DagsterRun]:
    """Return the runs in `run_ids` that have finished, ignoring IDs that this instance doesn't recognize."""
    selected = list(run_ids)
    if not selected:
        return []
    filters = dg.RunsFilter(run_ids=selected, statuses=list(_FINISHED_STATUSES))
    return list(instance.get_runs(filters))


def get_last_event_time(instance: dg.DagsterInstance, run: dg.DagsterRun) -> float:
    """Return the Unix timestamp of a run's latest event, or 0 if its events were deleted.

    The run's own record also has a timestamp, but PostgreSQL and MySQL store it in the server's time zone.
    """
    newest = instance.get_records_for_run(run.run_id, limit=1, ascending=False).records
    return newest[0].event_log_entry.timestamp if newest else 0.0


def get_queue_config(instance: dg.DagsterInstance) -> RunQueueConfig:
    """Return the settings of an instance's queued run coordinator, without making it poll the held runs."""
    return dg.QueuedRunCoordinator.get_run_queue_config(cast("Any", instance.run_coordinator))


def with_queue_hold(config: RunQueueConfig, key: str, value: str) -> RunQueueConfig:
    """Return a run queue configuration that keeps runs with the tag `key=value` in the queue."""
    return config._replace(
        tag_concurrency_limits=_add_zero_tag_limit(config.tag_concurrency_limits, key, value)
    )


def add_hold_to_settings(instance: dg.DagsterInstance, key: str, value: str) -> None:
    """Modify the Dagster instance's concurrency settings so that runs tagged `key=value` stay in the queue.

    Adding a tag limit to the run queue's configuration isn't always enough. Whenever Dagster fetches that
    configuration, it overrides the limits with any that are set under `concurrency` in `dagster.yaml`, so those must be
    changed too.
    """
    runs: dict[str, Any] = instance.get_settings("concurrency").get("runs", {})
    if _TAG_LIMITS in runs:
        runs[_TAG_LIMITS] = _add_zero_tag_limit(runs[_TAG_LIMITS], key, value)


def _add_zero_tag_limit(
    limits: Iterable[Mapping[str, Any]] | None, key: str, value: str
) -> list[Mapping[str, Any]]:
    hold = {"key": key, "value": value, "limit": 0}
    return [*(limit for limit in limits or () if limit != hold), hold]


def iter_plan_outputs(plan: ExecutionPlanSnapshot) -> Iterator[tuple[str, dg.AssetKey]]:
    """Yield `(top_level_node_name, asset_key)` for each asset that the steps in an execution plan output."""
    selected = frozenset(plan.step_keys_to_execute)
    for step in plan.steps:
        if selected and step.key not in selected:
            continue
        for output in step.outputs:
            key = output.properties.asset_key if output.properties is not None else None
            if key is not None:
                yield step.node_handle_id.split(".")[0], key

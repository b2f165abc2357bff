"""A Dagster instance with Comity's run launcher and coordinator, for in-process tests of the launch gate.

The code location runs in the test process, and the test runs each iteration of the queue daemon explicitly.
"""

from __future__ import annotations

import functools
import shutil
import sys
import tempfile
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import dagster as dg
from dagster._core import test_utils
from dagster._core.definitions.selector import JobSubsetSelector
from dagster._core.instance import InstanceRef
from dagster._core.remote_origin import InProcessCodeLocationOrigin
from dagster._core.types.loadable_target_origin import LoadableTargetOrigin
from dagster._core.workspace.context import WorkspaceProcessContext
from dagster._daemon.controller import create_daemon_of_type
from dagster._daemon.run_coordinator.queued_run_coordinator_daemon import QueuedRunCoordinatorDaemon

from comity.dagster_bridge import GovernedRunCoordinator, GovernedRunLauncher
from recording_launcher import RecordingLauncher

IMPLICIT_JOB = "__ASSET_JOB"
LOCATION = "<<in_process>>"
"""The name that Dagster gives the queue's code location."""

LAUNCHER = {"module": "comity.dagster_bridge", "class": "GovernedRunLauncher"}
COORDINATOR = {"module": "comity.dagster_bridge", "class": "GovernedRunCoordinator"}


@dataclass
class RunQueue:
    """The run queue of one code location. Call `run_daemon_iterations` to process the queue."""

    instance: dg.DagsterInstance
    process: WorkspaceProcessContext

    @property
    def coordinator(self) -> GovernedRunCoordinator:
        coordinator = self.instance.run_coordinator
        assert isinstance(coordinator, GovernedRunCoordinator)
        return coordinator

    @property
    def launcher(self) -> GovernedRunLauncher:
        launcher = self.instance.run_launcher
        assert isinstance(launcher, GovernedRunLauncher)
        return launcher

    def submit(
        self,
        *assets: str,
        partition: str = "",
        last: str = "",
        tags: Mapping[str, str] | None = None,
        job: str = IMPLICIT_JOB,
        run_id: str | None = None,
        config: Mapping[str, object] | None = None,
        parent_run_id: str | None = None,
    ) -> str:
        """Queue a run of the given assets, as the Dagster UI does, and return the run ID.

        Args:
            parent_run_id: The ID of the run to re-execute.
        """
        workspace = self.process.create_request_context()
        (location,) = workspace.code_locations
        (repository,) = location.get_repositories().values()
        keys = [dg.AssetKey(name.split("/")) for name in assets] or None
        selector = JobSubsetSelector(
            location_name=location.name,
            repository_name=repository.name,
            job_name=job,
            op_selection=None,
            asset_selection=keys,
        )
        remote_job = location.get_job(selector)
        plan = location.get_execution_plan(
            remote_job, config or {}, step_keys_to_execute=None, known_state=None, instance=self.instance
        )
        run_tags = dict(tags or {})
        if last:
            run_tags |= {
                "dagster/asset_partition_range_start": partition,
                "dagster/asset_partition_range_end": last,
            }
        elif partition:
            run_tags["dagster/partition"] = partition
        run = self.instance.create_run(
            job_name=remote_job.name,
            run_id=run_id,
            run_config=config or {},
            status=dg.DagsterRunStatus.NOT_STARTED,
            tags=run_tags,
            root_run_id=parent_run_id,
            parent_run_id=parent_run_id,
            step_keys_to_execute=None,
            execution_plan_snapshot=plan.execution_plan_snapshot,
            job_snapshot=remote_job.job_snapshot,
            parent_job_snapshot=remote_job.parent_job_snapshot,
            asset_selection=remote_job.asset_selection,
            asset_check_selection=None,
            resolved_op_selection=None,
            op_selection=None,
            remote_job_origin=remote_job.get_remote_origin(),
            job_code_origin=remote_job.get_python_origin(),
            asset_graph=workspace.asset_graph,
        )
        self.instance.submit_run(run.run_id, workspace)
        return run.run_id

    def run_daemon_iterations(self, times: int = 1) -> None:
        for _ in range(times):
            self.coordinator._polled_at = float("-inf")
            daemon = create_daemon_of_type(QueuedRunCoordinatorDaemon.daemon_type(), self.instance)
            assert isinstance(daemon, QueuedRunCoordinatorDaemon)
            list(daemon.run_iteration(self.process))

    def get_run(self, run_id: str) -> dg.DagsterRun:
        dagster_run = self.instance.get_run_by_id(run_id)
        assert dagster_run is not None
        return dagster_run

    def get_status(self, run_id: str) -> str:
        return self.get_run(run_id).status.value

    def get_comity_tags(self, run_id: str) -> dict[str, str]:
        """Return a run's `comity/` tags, with that prefix removed from the keys."""
        return {
            key.removeprefix("comity/"): value
            for key, value in self.get_run(run_id).tags.items()
            if key.startswith("comity/")
        }

    def get_tag_timestamp(self, run_id: str, tag: str) -> int:
        """Parse the human-readable time in one of a run's `comity/` tags, and return it as a Unix timestamp."""
        text = self.get_comity_tags(run_id)[tag]
        return int(datetime.strptime(text, "%Y-%m-%dT%H:%M:%SZ").replace(tzinfo=UTC).timestamp())

    def list_bridge_messages(self, run_id: str) -> list[tuple[str, dict[str, Any]]]:
        """Return the messages that Comity's launcher and coordinator wrote to a run's log, each with its metadata."""
        messages: list[tuple[str, dict[str, Any]]] = []
        for entry in self.instance.all_logs(run_id):
            event = entry.dagster_event
            if event is None or event.event_type_value != "ENGINE_EVENT":
                continue
            prefix, _, message = (event.message or "").partition("] ")
            if prefix.startswith("[Governed"):
                metadata = event.engine_event_data.metadata
                messages.append((message, {key: _unwrap_metadata(value) for key, value in metadata.items()}))
        return messages

    def list_event_types(self, run_id: str) -> list[str]:
        return [
            entry.dagster_event.event_type_value
            for entry in self.instance.all_logs(run_id)
            if entry.dagster_event is not None
        ]

    @property
    def launched_run_ids(self) -> Sequence[str]:
        return RecordingLauncher.launched


def _unwrap_metadata(value: Any) -> Any:
    """Convert Dagster metadata to a plain Python value. A table becomes a list of rows."""
    if isinstance(value, dg.TableMetadataValue):
        return [dict(row.data) for row in value.records]
    return value.value


@functools.cache
def _create_instance_template() -> tempfile.TemporaryDirectory[str]:
    """Return a folder with the databases of an empty Dagster instance, cached because they take 0.5 s to create."""
    folder = tempfile.TemporaryDirectory(prefix="empty-instance-")
    with dg.DagsterInstance.from_ref(InstanceRef.from_dir(folder.name)) as instance:
        assert instance.get_runs_count() == 0
    return folder


@contextmanager
def open_run_queue(directory: Path, definitions: Path, home: Path, **settings: Any) -> Generator[RunQueue]:
    """Open a Dagster instance in the folder `directory`, with the file `definitions` as its code location."""
    config = {
        "inner": {"module": "recording_launcher", "class": "RecordingLauncher"},
        "home": str(home),
        **settings.pop("launcher", {}),
    }
    overrides: dict[str, Any] = {
        "run_launcher": {**LAUNCHER, "config": config},
        "run_coordinator": {**COORDINATOR, "config": settings.pop("queue", {})},
        **settings,
    }
    if not directory.exists():
        shutil.copytree(_create_instance_template().name, directory)
    RecordingLauncher.clear()
    sys.modules.pop(definitions.stem, None)
    with dg.DagsterInstance.from_ref(InstanceRef.from_dir(str(directory), overrides=overrides)) as instance:
        origin = InProcessCodeLocationOrigin(
            LoadableTargetOrigin(
                executable_path=sys.executable,
                python_file=str(definitions),
                attribute="defs",
                working_directory=str(definitions.parent),
            )
        )
        target: Any = vars(test_utils)["InProcessTestWorkspaceLoadTarget"](origin)
        with WorkspaceProcessContext(instance, target) as process:
            yield RunQueue(instance, process)

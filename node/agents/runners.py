"""Starts, limits, and stops runners, which are the subprocesses that read table data for the node.

Each active agent credential has its own runner. One more runner reads the rows that approvers preview, and another runs
pooled queries.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec
import structlog
import trio

from comity.libraries.os_utils.landlock import NO_LANDLOCK_HINT, NO_LANDLOCK_PROBLEM, get_landlock_version
from comity.node.agents.call_queue import AgentCallQueue
from comity.node.agents.private_paths import list_private_paths
from comity.node.client.connections import HOME_VARIABLE, WORKER_VARIABLES
from comity.node.client.problems import RequestRefusedError
from comity.node.client.result_preview_schemas import PREVIEW_CLAIM
from comity.node.client.runner_pipe import (
    DatabaseLoginsJob,
    Job,
    JobProcess,
    JobProcessError,
    JobResult,
    RunnerSettings,
    get_sealed_extracts_folder,
)
from comity.node.node_dir.config import Config, is_database_url
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError

RUNNERS_MAX: Final = 8
"""The maximum number of runners at one time. Each uses about 200 MB, plus the configured memory limit while it runs a
query.
"""
JOB_TIMEOUT_S: Final = 3_600.0
"""The time allowed for one job, in addition to its query timeout. Building an extract of a large table takes minutes.
"""
CHECK_INTERVAL_S: Final = 0.2
"""How often a running job's `require_active` is called. A suspension must end the job within two seconds."""
CANCEL_TIMEOUT_S: Final = 1.0
"""How long a runner has to abandon a canceled job. After that, the runner is stopped and its extracts are lost."""
SANDBOX_MECHANISMS: Final = ("limits", "landlock", "seccomp")
QUERY_RUNNER_MODULE: Final = "comity.steps.agent_queries.runner"
POOL_RUNNER_NAME: Final = "pool"
"""The name of the runner that responds to pooled queries."""
POOL_RUNNER_MODULE: Final = "comity.steps.pooling.runner"

log = structlog.get_logger("comity.node.agents")


def _delete_extract_folders(extracts: Path, name: str = "") -> None:
    """Delete the extracts that a query subprocess (a runner) has stored, both on disk and in memory.

    `name` identifies the runner. If it is empty, the extracts of all runners are deleted.
    """
    shutil.rmtree(extracts / name, ignore_errors=True)
    with suppress(ConfigError, OSError):
        shutil.rmtree(get_sealed_extracts_folder(extracts, create=False) / name, ignore_errors=True)
        get_sealed_extracts_folder(extracts, create=False).rmdir()


@dataclass(slots=True)
class _Runner:
    program: JobProcess
    settings: RunnerSettings
    logins: DatabaseLoginsJob
    lock: trio.Lock = field(default_factory=trio.Lock)
    sandbox_mechanisms: list[str] = field(default_factory=list[str])
    is_stale: bool = False

    def close(self) -> None:
        self.program.close()
        folder = Path(self.settings.folder)
        _delete_extract_folders(folder.parent, folder.name)

    def run_job(self, job: Job, require_active: Callable[[], Awaitable[object]] | None) -> JobResult:
        """Send a job to the runner process and block until its result arrives.

        Call this through `trio.to_thread`. If the calling task is canceled, or `require_active` refuses the request,
        the process is told to abandon the job.
        """
        stops_at: float | None = None
        checked_at = time.monotonic()

        def should_stop_waiting() -> bool:
            nonlocal stops_at, checked_at
            try:
                trio.from_thread.check_cancelled()
                if require_active is not None and time.monotonic() >= checked_at + CHECK_INTERVAL_S:
                    checked_at = time.monotonic()
                    trio.from_thread.run(require_active)
            except (trio.Cancelled, RequestRefusedError):
                if stops_at is None:
                    stops_at = time.monotonic() + CANCEL_TIMEOUT_S
                    self.settings.cancel_marker_path.touch()
            return stops_at is not None and time.monotonic() >= stops_at

        def send_job() -> JobResult:
            # Any job may start a new process, which has no logins yet.
            if self.logins.urls:
                self.program.run_job(self.logins, JOB_TIMEOUT_S, should_stop_waiting)
            return self.program.run_job(job, JOB_TIMEOUT_S + self.settings.seconds, should_stop_waiting)

        try:
            result = send_job()
            if result.worn:
                self.close()
                result = send_job()
        finally:
            if stops_at is not None:
                self.settings.cancel_marker_path.unlink(missing_ok=True)
        return result


class RunnerManager:
    """The manager of the subprocesses (runners) that execute agent queries, pooled queries, and approvers' previews.

    Runners are keyed by credential ID, and ordered from least to most recently used. One shared runner serves all
    approvers who preview a version's rows.

    Attributes:
        has_data: Whether the node's settings specify a location from which a runner can read rows for previews.
    """

    def __init__(self, home: NodeDirectory, config: Config) -> None:
        self._home = home.path.absolute()
        self._config = config
        self._folder = home.extracts.absolute()
        self._runners: dict[str, _Runner] = {}
        self.call_queue = AgentCallQueue()
        self.home = home
        self.has_data = bool(config.results_data or config.agents_data or config.agents_results)

    async def run(self) -> None:
        """Delete extracts left behind by an earlier process, then wait until canceled and stop all runners."""
        _delete_extract_folders(self._folder)
        try:
            await trio.sleep_forever()
        finally:
            for runner in self._runners.values():
                runner.program.shut_down()
                runner.close()

    async def run_job(
        self, credential: str, job: Job, require_active: Callable[[], Awaitable[object]] | None = None
    ) -> JobResult:
        """Run a job in the subprocess that belongs to a credential, after any queued jobs, and return the result.

        If the job materialized a version, the result is returned even if the caller was canceled.

        Args:
            require_active: Called while the job runs. If it raises `RequestRefusedError`, the job is canceled.

        Raises:
            `RequestRefusedError`: with the code `agents_off` or `busy`.
        """
        runner = self._runners.pop(credential, None) or self._create_runner(credential)
        self._runners[credential] = runner
        async with runner.lock:
            try:
                result = await trio.to_thread.run_sync(runner.run_job, job, require_active)
            except JobProcessError as exc:
                runner.close()
                await trio.lowlevel.checkpoint_if_cancelled()
                hint = (
                    "Check the node's log for the error. The runner requires the `tables` and `duckdb`"
                    " extras."
                )
                log.warning("agent_runner_ended", detail=str(exc))
                return JobResult(
                    "runner_failed",
                    "The query runner exited unexpectedly.",
                    private=f"Details: {exc}. {hint}",
                )
            finally:
                if runner.is_stale:
                    runner.is_stale = False
                    runner.close()
        if result.walls and result.walls != runner.sandbox_mechanisms:
            runner.sandbox_mechanisms = result.walls
            log.info("agent_runner_started", credential=credential, walls=" ".join(result.walls))
            if sys.platform == "linux" and (
                missing := [mechanism for mechanism in SANDBOX_MECHANISMS if mechanism not in result.walls]
            ):
                log.warning("agent_walls_missing", credential=credential, walls=" ".join(missing))
        if not result.version:
            await trio.lowlevel.checkpoint_if_cancelled()
        return result

    def is_busy(self, credential: str) -> bool:
        return credential in self._runners and self._runners[credential].lock.locked()

    def stop_idle_runner(self, credential: str) -> None:
        """Stop the credential's runner process and delete its extracts, unless it is running a job."""
        if credential in self._runners and not self.is_busy(credential):
            self._runners.pop(credential).close()

    def delete_extracts(self) -> None:
        """Stop all runner processes, which deletes their extracts. A busy runner is stopped after its current job."""
        for credential, runner in list(self._runners.items()):
            runner.is_stale = True
            self.stop_idle_runner(credential)

    def _create_runner(self, credential: str) -> _Runner:
        config = self._config
        is_preview = credential == PREVIEW_CLAIM
        is_pool = credential == POOL_RUNNER_NAME
        locations = (*(config.results_data if is_preview or is_pool else ()), *config.agents_data)
        if not (locations or config.agents_results or is_pool or is_preview):
            hint = "The operator must set `data` under [agents] in node.toml and restart the node."
            raise RequestRefusedError("agents_off", "This node is not configured to run queries.", 409, hint)
        if len(self._runners) >= RUNNERS_MAX:
            idle = next((name for name, runner in self._runners.items() if not runner.lock.locked()), None)
            if idle is None:
                raise RequestRefusedError(
                    "busy", f"All {RUNNERS_MAX} query runners are busy.", 503, "Try again in a minute."
                )
            self.stop_idle_runner(idle)
        folder = self._folder / credential[:16]
        urls = list(filter(is_database_url, locations))
        data = [self._resolve_path(location) for location in dict.fromkeys(locations) if location not in urls]
        if not (is_preview or is_pool or get_landlock_version()) and any(
            path.endswith(".py") for path in data
        ):
            raise RequestRefusedError("agents_off", NO_LANDLOCK_PROBLEM, 409, NO_LANDLOCK_HINT)
        limits = (config.agents_seconds, config.agents_memory_mb)
        if is_preview:
            limits = config.results_seconds or limits[0], config.results_memory_mb or limits[1]
        results = self._resolve_path(config.agents_results)
        python = self._resolve_path(config.agents_python)
        private = list_private_paths(self.home, config, [*data, results, python])
        settings = RunnerSettings(str(self._home), str(folder), data, results, *limits, private, python)
        # The user's project reads its settings from environment variables, and must connect to this node.
        environment = {name: value for name, value in os.environ.items() if name not in WORKER_VARIABLES}
        # If there are URLs, the node's password is meant for them, and project code must not inherit it.
        password = environment.pop("PGPASSWORD", "") if urls else ""
        logins = DatabaseLoginsJob([] if is_preview else urls, password)
        if is_pool:
            # Additional OpenBLAS threads would spin on the CPU cores that the node needs for voting.
            environment.setdefault("OPENBLAS_NUM_THREADS", "1")
        program = POOL_RUNNER_MODULE if is_pool else QUERY_RUNNER_MODULE
        command = [sys.executable, "-P", "-m", program, msgspec.json.encode(settings).decode()]
        return _Runner(JobProcess(command, environment | {HOME_VARIABLE: str(self._home)}), settings, logins)

    def _resolve_path(self, path: str) -> str:
        return str(self._home / Path(path).expanduser()) if path else ""

"""Starts the organizations' Dagster runs in separate processes, and reads their event logs."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from comity.node.dev.processes import ChildProcess
from demo_main.organizations import Organization
from demo_main.processes import DemoError, Supervisor

READY_TIMEOUT_S: Final = 120.0
"""The timeout for importing Dagster, which allows for a slow machine that is busy with the rest of the demo."""
RUN_TIMEOUT_S: Final = 120.0
"""The timeout for one run, including the wait for its decision."""
PRELOADED_MODULES: Final = (
    "alembic.command",
    "comity.dagster_bridge.io_managers.files_io_manager",
    "comity.steps.tables.arrow",
    "dagster._core.storage.sqlite_storage",
    "pandas",
    "pyarrow.parquet",
    "s3fs",
    "upath.core",
)
"""Modules that every run uses, which are imported before forking. Each run has to import any other modules itself."""
PRELOADED_WITH_LIFELINES: Final = (*PRELOADED_MODULES, "lifelines")
SINGLE_THREAD_ENV: Final = {"OPENBLAS_NUM_THREADS": "1", "JE_ARROW_MALLOC_CONF": "background_thread:false"}
"""Environment variables that stop NumPy, SciPy, and Arrow from each starting a thread. A worker forks for every run,
which is safe only without threads.
"""


@dataclass(frozen=True, slots=True)
class RunSummary:
    """A summary of a Dagster run, taken from its event log.

    Attributes:
        made: The materialization metadata of each asset that the run materialized.
        failed: The description, metadata, and error of each step that failed.
        events: The Unix time at which each Dagster event type, such as enqueueing or starting, first occurred.
    """

    id: str
    job: str
    status: str
    made: Mapping[str, Mapping[str, Any]]
    failed: Mapping[str, Mapping[str, Any]]
    tags: Mapping[str, str]
    events: Mapping[str, float]

    @property
    def succeeded(self) -> bool:
        return self.status == "SUCCESS"

    def get_failure_metadata(self) -> Mapping[str, Any]:
        """Return the metadata of the step that failed, or an empty mapping if no step failed."""
        return next((step["metadata"] for step in self.failed.values()), {})

    def get_failure_description(self) -> str:
        """Return Dagster's description of why a step failed, or an empty string if no step failed."""
        return next((str(step["description"]) for step in self.failed.values()), "")

    def list_reason_codes(self, key: str) -> list[str]:
        """Return the failed step's reason codes under `key`, which is `comity/causes` or `comity/needs`."""
        return [str(reason["code"]) for reason in self.get_failure_metadata().get(key, [])]


def build_organization_environment(
    organization: Organization, exchange: Path, more: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return the environment variables for an organization's programs. None are inherited from the demo's user."""
    return {
        "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
        "LANG": "C.UTF-8",
        "HOME": str(organization.place),
        "MPLCONFIGDIR": str(organization.place / ".matplotlib"),
        "DAGSTER_HOME": str(organization.dagster_home),
        "DAGSTER_DISABLE_TELEMETRY": "1",
        "COMITY_HOME": str(organization.home),
        "COMITY_EXCHANGE": str(exchange),
        "PYTHONPATH": str(Path(__file__).parents[1]),
        **(more or {}),
    }


WORKER_NAME: Final = "dagster"
"""The name of the worker token that the institute's runs use to connect to their node."""


def build_dagster_environment(organization: Organization, exchange: Path) -> dict[str, str]:
    """Return the environment variables for an organization's Dagster, including those in its `*.env` files."""
    environment = build_organization_environment(organization, exchange)
    if organization.has_worker:
        del environment["COMITY_HOME"]
    for file in sorted(organization.place.glob("*.env")):
        environment |= read_env_file(file)
    return environment


def read_env_file(file: Path) -> dict[str, str]:
    """Parse a file with one `NAME=value` per line, ignoring lines that start with `#`."""
    lines = [line for line in file.read_text().splitlines() if not line.startswith("#")]
    return dict(line.split("=", 1) for line in lines)


class DagsterWorker:
    """A handle to the process that executes one organization's Dagster runs (see `dagster_worker.py`)."""

    def __init__(self, supervisor: Supervisor, organization: Organization, exchange: Path) -> None:
        self.organization = organization
        self._exchange = exchange
        modules = PRELOADED_WITH_LIFELINES if organization.project == "institute" else PRELOADED_MODULES
        self._running: ChildProcess = supervisor.start(
            f"Dagster at {organization.title}",
            [
                sys.executable,
                "-P",
                "-m",
                "demo_main.dagster_worker",
                str(organization.project_folder),
                *modules,
            ],
            organization.account,
            build_dagster_environment(organization, exchange) | SINGLE_THREAD_ENV,
            organization.place,
            organization.logs / "dagster.log",
            speaks=True,
        )

    def wait_until_ready(self) -> float:
        """Wait until the worker has imported Dagster and created its instance. Return the import's CPU seconds.

        Raises:
            `ChildProcessFailedError`: if the worker exits or does not become ready in time.
        """
        return float(json.loads(self._running.read_line(READY_TIMEOUT_S))["import_dagster_cpu_s"])

    def run_job(self, job: str, env: Mapping[str, str] | None = None, run: str | None = None) -> RunSummary:
        """Run a job, and return a summary of its event log.

        Args:
            run: The run ID to use. By default, a new ID is generated.
        """
        # Send the current environment, because the worker process started before the node and its token existed.
        variables = (
            build_dagster_environment(self.organization, self._exchange) | SINGLE_THREAD_ENV | dict(env or {})
        )
        return _parse_run_summary(self._send_request({"do": "run", "job": job, "env": variables, "run": run}))

    def read_latest_run(self, job: str) -> RunSummary:
        """Return a summary of a job's most recent run."""
        return _parse_run_summary(self._send_request({"do": "read", "job": job}))

    def wait_for_run(self, job: str, *statuses: str, hold: str = "") -> RunSummary:
        """Wait until a job's most recent run has one of `statuses`, and return a summary of the run.

        Args:
            hold: The value that the run's `comity/hold` tag must also have, unless it is empty.

        Raises:
            `ChildProcessFailedError`: if the run does not reach that state in time.
        """
        return _parse_run_summary(
            self._send_request({"do": "wait", "job": job, "statuses": statuses, "hold": hold})
        )

    def _send_request(self, request: Mapping[str, Any]) -> Any:
        self._running.write_line(json.dumps(request))
        response = json.loads(self._running.read_line(RUN_TIMEOUT_S))
        if isinstance(response, dict) and "error" in response:
            raise DemoError(f"{self._running.name}: {response['error']}{self._running.format_log_tail()}")
        return response


def _parse_run_summary(answer: Mapping[str, Any]) -> RunSummary:
    return RunSummary(
        answer["run"],
        answer["job"],
        answer["status"],
        answer["made"],
        answer["failed"],
        answer["tags"],
        answer["events"],
    )

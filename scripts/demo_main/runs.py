"""Dagster runs of the organizations: starts them in processes of their own, and reads their event logs."""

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
"""Importing Dagster, on a slow machine with everything else going on."""
RUN_TIMEOUT_S: Final = 120.0
"""One run, waiting for its decision included."""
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
"""Modules that every run uses. Each run imports other modules again, after the fork."""
PRELOADED_WITH_LIFELINES: Final = (*PRELOADED_MODULES, "lifelines")
SINGLE_THREAD_ENV: Final = {"OPENBLAS_NUM_THREADS": "1", "JE_ARROW_MALLOC_CONF": "background_thread:false"}
"""A worker forks for every run, which is safe only without threads. numpy, scipy and Arrow would each start one."""


@dataclass(frozen=True, slots=True)
class RunSummary:
    """A run, as its event log describes it.

    `made` maps assets to the metadata of their materialization, `failed` steps to description, metadata and
    error. `events` says when the run was first enqueued, dequeued, started and so on, by Dagster's names, in seconds
    since 1970.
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
        """The metadata of the step that failed. Empty if none did."""
        return next((step["metadata"] for step in self.failed.values()), {})

    def get_failure_description(self) -> str:
        """Why a step failed, in Dagster's words."""
        return next((str(step["description"]) for step in self.failed.values()), "")

    def list_reason_codes(self, key: str) -> list[str]:
        """The codes of the causes (`comity/causes`) or needs (`comity/needs`) of the failure."""
        return [str(reason["code"]) for reason in self.get_failure_metadata().get(key, [])]


def build_organization_environment(
    organization: Organization, exchange: Path, more: Mapping[str, str] | None = None
) -> dict[str, str]:
    """The environment of an organization's programs. Nothing comes from the user who started the demo."""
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
"""The name of the token with which the institute's runs reach their node."""


def build_dagster_environment(organization: Organization, exchange: Path) -> dict[str, str]:
    """The environment of an organization's Dagster, with the variables in the files `*.env` of its folder."""
    environment = build_organization_environment(organization, exchange)
    if organization.has_worker:
        del environment["COMITY_HOME"]
    for file in sorted(organization.place.glob("*.env")):
        environment |= read_env_file(file)
    return environment


def read_env_file(file: Path) -> dict[str, str]:
    """The variables in a file with a line for each. Lines that begin with # are comments."""
    lines = [line for line in file.read_text().splitlines() if not line.startswith("#")]
    return dict(line.split("=", 1) for line in lines)


class DagsterWorker:
    """One organization's Dagster, in a process of its own (`dagster_worker`)."""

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
        """Wait until it has imported Dagster and made its instance. Returns the CPU seconds of importing Dagster.

        Raises:
            DemoError: it does not come up.
        """
        return float(json.loads(self._running.read_line(READY_TIMEOUT_S))["import_dagster_cpu_s"])

    def run_job(self, job: str, env: Mapping[str, str] | None = None, run: str | None = None) -> RunSummary:
        """Make a run, and read its event log.

        Args:
            run: the id for the run. Without it, the run gets a new id.
        """
        # The process is older than the node, and so than its token.
        variables = (
            build_dagster_environment(self.organization, self._exchange) | SINGLE_THREAD_ENV | dict(env or {})
        )
        return _parse_run_summary(self._send_request({"do": "run", "job": job, "env": variables, "run": run}))

    def read_latest_run(self, job: str) -> RunSummary:
        """Read the newest run of a job."""
        return _parse_run_summary(self._send_request({"do": "read", "job": job}))

    def wait_for_run(self, job: str, *statuses: str, hold: str = "") -> RunSummary:
        """Wait until the newest run of a job has one of these statuses, and read it.

        Args:
            hold: the value that its tag `comity/hold` has to have, if any.

        Raises:
            DemoError: it has not in time.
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

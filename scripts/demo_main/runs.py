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

READY_S: Final = 120.0
"""Importing Dagster, on a slow machine with everything else going on."""
RUN_S: Final = 120.0
"""One run, waiting for its decision included."""
PRELOADED: Final = (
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
WITH_FITS: Final = (*PRELOADED, "lifelines")
WITHOUT_THREADS: Final = {"OPENBLAS_NUM_THREADS": "1", "JE_ARROW_MALLOC_CONF": "background_thread:false"}
"""A worker forks for every run, which is safe only without threads. numpy, scipy and Arrow would each start one."""


@dataclass(frozen=True, slots=True)
class Run:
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

    def failure(self) -> Mapping[str, Any]:
        """The metadata of the step that failed. Empty if none did."""
        return next((step["metadata"] for step in self.failed.values()), {})

    def description(self) -> str:
        """Why a step failed, in Dagster's words."""
        return next((str(step["description"]) for step in self.failed.values()), "")

    def codes(self, key: str) -> list[str]:
        """The codes of the causes (`comity/causes`) or needs (`comity/needs`) of the failure."""
        return [str(term["code"]) for term in self.failure().get(key, [])]


def environment_of(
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


WORKER: Final = "dagster"
"""The name of the token with which the institute's runs reach their node."""


def dagster_environment(organization: Organization, exchange: Path) -> dict[str, str]:
    """The environment of an organization's Dagster, with the variables in the files `*.env` of its folder."""
    environment = environment_of(organization, exchange)
    if organization.has_worker:
        del environment["COMITY_HOME"]
    for file in sorted(organization.place.glob("*.env")):
        environment |= variables_in(file)
    return environment


def variables_in(file: Path) -> dict[str, str]:
    """The variables in a file with a line for each. Lines that begin with # are comments."""
    lines = [line for line in file.read_text().splitlines() if not line.startswith("#")]
    return dict(line.split("=", 1) for line in lines)


class Worker:
    """One organization's Dagster, in a process of its own (`dagster_worker`)."""

    def __init__(self, supervisor: Supervisor, organization: Organization, exchange: Path) -> None:
        self.organization = organization
        self._exchange = exchange
        modules = WITH_FITS if organization.project == "institute" else PRELOADED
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
            dagster_environment(organization, exchange) | WITHOUT_THREADS,
            organization.place,
            organization.logs / "dagster.log",
            speaks=True,
        )

    def wait_until_ready(self) -> float:
        """Wait until it has imported Dagster and made its instance. Returns the CPU seconds of importing Dagster.

        Raises:
            DemoError: it does not come up.
        """
        return float(json.loads(self._running.read_line(READY_S))["import_dagster_cpu_s"])

    def run(self, job: str, env: Mapping[str, str] | None = None, run: str | None = None) -> Run:
        """Make a run, and read its event log.

        Args:
            run: the id for the run. Without it, the run gets a new id.
        """
        # The process is older than the node, and so than its token.
        variables = dagster_environment(self.organization, self._exchange) | WITHOUT_THREADS | dict(env or {})
        return _run_of(self._ask({"do": "run", "job": job, "env": variables, "run": run}))

    def read(self, job: str) -> Run:
        """Read the newest run of a job."""
        return _run_of(self._ask({"do": "read", "job": job}))

    def wait(self, job: str, *statuses: str, hold: str = "") -> Run:
        """Wait until the newest run of a job has one of these statuses, and read it.

        Args:
            hold: the value that its tag `comity/hold` has to have, if any.

        Raises:
            DemoError: it has not in time.
        """
        return _run_of(self._ask({"do": "wait", "job": job, "statuses": statuses, "hold": hold}))

    def _ask(self, request: Mapping[str, Any]) -> Any:
        self._running.write_line(json.dumps(request))
        answer = json.loads(self._running.read_line(RUN_S))
        if isinstance(answer, dict) and "error" in answer:
            raise DemoError(f"{self._running.name}: {answer['error']}{self._running.format_log_tail()}")
        return answer


def _run_of(answer: Mapping[str, Any]) -> Run:
    return Run(
        answer["run"],
        answer["job"],
        answer["status"],
        answer["made"],
        answer["failed"],
        answer["tags"],
        answer["events"],
    )

"""Runs Dagster as a service: a code server, a daemon and, if runs are launched over GraphQL, a webserver.

The Dagster instance uses Comity's run launcher and run coordinator, so every run is decided before it starts. The demo
queries the webserver about runs, as an operator would.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from comity.node.dev.lifeline import build_lifeline_command
from comity.node.dev.processes import ChildProcess
from comity.node.launching.dagster_webserver import OrchestratorError, RunState, Webserver
from comity.protocol.errors import ConfigError
from demo_main.nodes import poll_until
from demo_main.organizations import Organization, Participants
from demo_main.processes import DemoError, Supervisor
from demo_main.runs import RunSummary, build_dagster_environment

READY_TIMEOUT_S: Final = 120.0
"""The startup timeout, which allows for three processes importing Dagster at once while other programs are running."""
RUN_TIMEOUT_S: Final = 120.0
"""The timeout for one queued run, whose process has to import Dagster again."""
LOCATION: Final = "definitions"
_SOCKET_NAME: Final = "code"
_DEQUEUE_INTERVAL_S: Final = 1
"""How often the daemon polls the run queue. Dagster's default is five seconds."""


def build_dagster_yaml(organization: Organization) -> bytes:
    """Return a `dagster.yaml` that has every run decided before it starts. The content is JSON, which is valid YAML."""
    settings = {
        "telemetry": {"enabled": False},
        "run_launcher": {
            "module": "comity.dagster_bridge",
            "class": "GovernedRunLauncher",
            "config": {} if organization.has_worker else {"home": str(organization.home)},
        },
        "run_coordinator": {
            "module": "comity.dagster_bridge",
            "class": "GovernedRunCoordinator",
            "config": {"dequeue_interval_seconds": _DEQUEUE_INTERVAL_S},
        },
    }
    return f"{json.dumps(settings, indent=2)}\n".encode()


class DagsterService:
    """One organization's Dagster service. `port` is the webserver's port, or 0 if there is no webserver."""

    def __init__(
        self, supervisor: Supervisor, organization: Organization, cast: Participants, port: int = 0
    ) -> None:
        self.organization = organization
        self.port = port
        self._supervisor = supervisor
        self._env = build_dagster_environment(organization, cast.exchange)
        self._running: dict[str, ChildProcess] = {}

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    @property
    def web(self) -> Webserver:
        return Webserver(self.url)

    @property
    def _socket(self) -> Path:
        """The code server's socket, in a folder that only its organization can access because the server runs code."""
        return self.organization.place / _SOCKET_NAME

    def start_code_server(self) -> None:
        """Start the Dagster code server, which loads the organization's definitions."""
        definitions = str(self.organization.project_folder / "definitions.py")
        # `dagster code-server start` would add a second process, which is needed only to reload code.
        self._start_process(
            "code server", "dagster", "api", "grpc", "-s", str(self._socket), "-f", definitions
        )

    def start(self) -> None:
        """Wait until the code server has loaded the definitions, and then start the daemon and any webserver."""
        folder = self.organization.place
        socket = self._socket
        workspace = {
            "load_from": [{"grpc_server": {"socket": str(socket), "location_name": LOCATION}}],
        }
        file = self.organization.account.write_file(folder / "workspace.yaml", json.dumps(workspace).encode())
        poll_until(socket.exists, READY_TIMEOUT_S, f"the code server at {self.organization.title}")
        self._start_process("daemon", "dagster._daemon", "run", "-w", str(file))
        if self.port:
            self._start_process(
                "webserver", "dagster_webserver", "-h", "127.0.0.1", "-p", str(self.port), "-w", str(file)
            )

    def _start_process(self, name: str, module: str, *words: str) -> None:
        self._running[name] = self._supervisor.start(
            f"the {name} at {self.organization.title}",
            build_lifeline_command(sys.executable, "-m", module, *words),
            self.organization.account,
            self._env,
            self.organization.place,
            self.organization.logs / f"{name.replace(' ', '-')}.log",
        )

    def wait_until_ready(self) -> None:
        """Wait until the webserver has loaded the jobs.

        Raises:
            `DemoError`: if the jobs are not loaded in time.
        """

        def has_loaded_jobs() -> bool:
            self._require_running()
            try:
                return bool(self.web.find("release").job)
            except (OrchestratorError, ConfigError):
                # The webserver is not responding yet, or has not loaded the code location.
                return False

        poll_until(has_loaded_jobs, READY_TIMEOUT_S, f"the webserver at {self.organization.title}")

    def stop(self) -> None:
        """Stop the service's processes. Queued runs remain in the queue."""
        self._supervisor.stop(list(self._running.values()))
        self._running.clear()
        # A code server that is killed leaves its socket file behind.
        self._socket.unlink(missing_ok=True)

    def wait_for_run(self, run: str, *statuses: str, **tags: str) -> RunState:
        """Wait until a run has one of `statuses` and the given `comity/<name>` tags, and return its state.

        Raises:
            `DemoError`: if the run does not reach that state in time.
        """
        last_state: list[RunState] = []

        def has_expected_state() -> bool:
            self._require_running()
            state = self.web.get_run_state(run)
            last_state[:] = [state]
            return state.status in statuses and all(
                state.tags.get(f"comity/{name}") == value for name, value in tags.items()
            )

        try:
            poll_until(has_expected_state, RUN_TIMEOUT_S, f"run {run} to be {' or '.join(statuses)}")
        except (DemoError, OrchestratorError) as exc:
            state = last_state[0] if last_state else None
            raise DemoError(f"{exc}: {state}{self._running['daemon'].format_log_tail()}") from exc
        return last_state[0]

    def read_run(self, run: str) -> RunSummary:
        """Query the webserver for a run's status, its materializations, and the reasons that steps failed."""
        response = self.web.ask(_RUN_EVENTS_QUERY, {"run": run})
        details = response["runOrError"]
        log = response["logsForRun"]
        materialized: dict[str, Mapping[str, Any]] = {}
        failed: dict[str, Mapping[str, Any]] = {}
        times: dict[str, float] = {}
        for event in log["events"]:
            if event.get("eventType"):
                # Dagster's event log uses the legacy `PIPELINE_` names for these events. The timestamp is a string, in
                # milliseconds.
                name = str(event["eventType"]).replace("RUN_", "PIPELINE_", 1)
                times.setdefault(name, float(event["timestamp"]) / 1_000)
            if event["__typename"] == "MaterializationEvent":
                materialized["/".join(event["assetKey"]["path"])] = _parse_metadata_entries(
                    event["metadataEntries"]
                )
            elif event["__typename"] == "ExecutionStepFailureEvent":
                failure = event["failureMetadata"] or {}
                failed[event["stepKey"] or ""] = {
                    "description": failure.get("description") or (event["error"] or {}).get("message", ""),
                    "metadata": _parse_metadata_entries(failure.get("metadataEntries", [])),
                }
        tags = {tag["key"]: tag["value"] for tag in details["tags"]}
        return RunSummary(run, details["jobName"], details["status"], materialized, failed, tags, times)

    def _require_running(self) -> None:
        for running in self._running.values():
            if running.process.poll() is not None:
                raise DemoError(f"A process exited unexpectedly: {running.name}{running.format_log_tail()}")


def _parse_metadata_entries(entries: list[dict[str, Any]]) -> dict[str, Any]:
    """Convert GraphQL metadata entries into plain values, keyed by label."""
    values: dict[str, Any] = {}
    for entry in entries:
        if "jsonString" in entry:
            values[entry["label"]] = json.loads(entry["jsonString"])
        else:
            values[entry["label"]] = next(
                (entry[name] for name in ("text", "intValue", "floatValue", "path") if name in entry), None
            )
    return values


_RUN_EVENTS_QUERY: Final = """query($run: ID!) {
  runOrError(runId: $run) { ... on Run { status jobName tags { key value } } }
  logsForRun(runId: $run) { ... on EventConnection { events { __typename
    ... on MessageEvent { timestamp eventType }
    ... on MaterializationEvent { assetKey { path } metadataEntries { ...Entry } }
    ... on ExecutionStepFailureEvent { stepKey error { message }
      failureMetadata { description metadataEntries { ...Entry } } } } } } }
fragment Entry on MetadataEntry { label
  ... on TextMetadataEntry { text } ... on JsonMetadataEntry { jsonString }
  ... on IntMetadataEntry { intValue } ... on FloatMetadataEntry { floatValue } ... on PathMetadataEntry { path } }"""

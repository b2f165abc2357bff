"""Dagster as a service: a code server, a daemon and, if somebody launches runs over GraphQL, a webserver.

Its instance has the governed launcher and queue, so every run is decided before it begins. The demo asks the webserver
about runs, as an operator would.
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
from demo_main.nodes import until
from demo_main.organizations import Cast, Organization
from demo_main.processes import DemoError, Supervisor
from demo_main.runs import Run, dagster_environment

READY_S: Final = 120.0
"""Three programs import Dagster at the same time, while others run."""
RUN_S: Final = 120.0
"""One run from the queue. Its process imports Dagster again."""
LOCATION: Final = "definitions"
_SOCKET_NAME: Final = "code"
_QUEUE_EVERY_S: Final = 1
"""Seconds between two looks at the queue; Dagster's own are five."""


def governed_instance(organization: Organization) -> bytes:
    """The `dagster.yaml` of an instance in which every run is decided before it begins. All JSON is YAML."""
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
            "config": {"dequeue_interval_seconds": _QUEUE_EVERY_S},
        },
    }
    return f"{json.dumps(settings, indent=2)}\n".encode()


class Orchestrator:
    """One organization's Dagster service. `port` is the port of its webserver, or 0 without one."""

    def __init__(self, supervisor: Supervisor, organization: Organization, cast: Cast, port: int = 0) -> None:
        self.organization = organization
        self.port = port
        self._supervisor = supervisor
        self._env = dagster_environment(organization, cast.exchange)
        self._running: dict[str, ChildProcess] = {}

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    @property
    def web(self) -> Webserver:
        return Webserver(self.url)

    @property
    def _socket(self) -> Path:
        """The socket of the code server. Only its organization can reach the folder, because the server runs code."""
        return self.organization.place / _SOCKET_NAME

    def load(self) -> None:
        """Start its code server, which loads the definitions."""
        definitions = str(self.organization.project_folder / "definitions.py")
        # `dagster code-server start` would be a second process, which is only needed to reload code.
        self._begin("code server", "dagster", "api", "grpc", "-s", str(self._socket), "-f", definitions)

    def start(self) -> None:
        """Wait until the code server has loaded the definitions, and start the other processes."""
        place, socket = self.organization.place, self._socket
        workspace = {
            "load_from": [{"grpc_server": {"socket": str(socket), "location_name": LOCATION}}],
        }
        file = self.organization.account.file(place / "workspace.yaml", json.dumps(workspace).encode())
        until(socket.exists, READY_S, f"the code server at {self.organization.title}")
        self._begin("daemon", "dagster._daemon", "run", "-w", str(file))
        if self.port:
            self._begin(
                "webserver", "dagster_webserver", "-h", "127.0.0.1", "-p", str(self.port), "-w", str(file)
            )

    def _begin(self, name: str, module: str, *words: str) -> None:
        self._running[name] = self._supervisor.start(
            f"the {name} at {self.organization.title}",
            build_lifeline_command(sys.executable, "-m", module, *words),
            self.organization.account,
            self._env,
            self.organization.place,
            self.organization.logs / f"{name.replace(' ', '-')}.log",
        )

    def wait_until_ready(self) -> None:
        """Wait until the webserver knows the jobs.

        Raises:
            DemoError: it does not in time.
        """

        def knows() -> bool:
            self._require_up()
            try:
                return bool(self.web.find("release").job)
            except (OrchestratorError, ConfigError):
                # It does not answer yet, or has not loaded the code location.
                return False

        until(knows, READY_S, f"the webserver at {self.organization.title}")

    def end(self) -> None:
        """End its processes. Runs in the queue stay there."""
        self._supervisor.end(list(self._running.values()))
        self._running.clear()
        # A code server that is killed leaves its socket.
        self._socket.unlink(missing_ok=True)

    def wait_for(self, run: str, *statuses: str, **tags: str) -> RunState:
        """Wait until a run has one of these statuses, and these tags `comity/...`.

        Raises:
            DemoError: it is not in time.
        """
        last_state: list[RunState] = []

        def so() -> bool:
            self._require_up()
            state = self.web.get_run_state(run)
            last_state[:] = [state]
            return state.status in statuses and all(
                state.tags.get(f"comity/{name}") == value for name, value in tags.items()
            )

        try:
            until(so, RUN_S, f"run {run} to be {' or '.join(statuses)}")
        except (DemoError, OrchestratorError) as exc:
            state = last_state[0] if last_state else None
            raise DemoError(f"{exc}: {state}{self._running['daemon'].format_log_tail()}") from exc
        return last_state[0]

    def read(self, run: str) -> Run:
        """Read a run from the webserver: how it ended, what it made, and why steps failed."""
        answer = self.web.ask(_EVENTS, {"run": run})
        details, log = answer["runOrError"], answer["logsForRun"]
        materialized: dict[str, Mapping[str, Any]] = {}
        failed: dict[str, Mapping[str, Any]] = {}
        times: dict[str, float] = {}
        for event in log["events"]:
            if event.get("eventType"):
                # Dagster's names for the same are older in its log. Milliseconds, as a text.
                name = str(event["eventType"]).replace("RUN_", "PIPELINE_", 1)
                times.setdefault(name, float(event["timestamp"]) / 1_000)
            if event["__typename"] == "MaterializationEvent":
                materialized["/".join(event["assetKey"]["path"])] = _values(event["metadataEntries"])
            elif event["__typename"] == "ExecutionStepFailureEvent":
                failure = event["failureMetadata"] or {}
                failed[event["stepKey"] or ""] = {
                    "description": failure.get("description") or (event["error"] or {}).get("message", ""),
                    "metadata": _values(failure.get("metadataEntries", [])),
                }
        tags = {tag["key"]: tag["value"] for tag in details["tags"]}
        return Run(run, details["jobName"], details["status"], materialized, failed, tags, times)

    def _require_up(self) -> None:
        for running in self._running.values():
            if running.process.poll() is not None:
                raise DemoError(f"A process exited unexpectedly: {running.name}{running.format_log_tail()}")


def _values(entries: list[dict[str, Any]]) -> dict[str, Any]:
    """Metadata as plain values, by the label."""
    values: dict[str, Any] = {}
    for entry in entries:
        if "jsonString" in entry:
            values[entry["label"]] = json.loads(entry["jsonString"])
        else:
            values[entry["label"]] = next(
                (entry[name] for name in ("text", "intValue", "floatValue", "path") if name in entry), None
            )
    return values


_EVENTS: Final = """query($run: ID!) {
  runOrError(runId: $run) { ... on Run { status jobName tags { key value } } }
  logsForRun(runId: $run) { ... on EventConnection { events { __typename
    ... on MessageEvent { timestamp eventType }
    ... on MaterializationEvent { assetKey { path } metadataEntries { ...Entry } }
    ... on ExecutionStepFailureEvent { stepKey error { message }
      failureMetadata { description metadataEntries { ...Entry } } } } } } }
fragment Entry on MetadataEntry { label
  ... on TextMetadataEntry { text } ... on JsonMetadataEntry { jsonString }
  ... on IntMetadataEntry { intValue } ... on FloatMetadataEntry { floatValue } ... on PathMetadataEntry { path } }"""

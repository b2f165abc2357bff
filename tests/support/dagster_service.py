"""Runs Dagster's real webserver, daemon, and code server as processes, for end-to-end tests of launching runs."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import dagster as dg
from dagster._core.instance import InstanceRef

from comity.node.launching.dagster_webserver import Launch, OrchestratorError, RunState, Webserver
from ports import find_free_ports

DEADLINE_S = 120.0
"""Long enough for two programs to import Dagster and load a code location on a busy machine."""
POLL_INTERVAL_S = 0.5
"""Polling is infrequent because a run takes seconds, and each poll costs the webserver a query."""


@dataclass
class DagsterDeployment:
    """A running Dagster webserver and daemon, each of which can be stopped and restarted.

    Both use the same code server, as in most deployments. Otherwise, each would start its own server and import
    everything again.
    """

    directory: Path
    definitions: Path
    port: int
    code_port: int
    processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    pause: threading.Event = field(default_factory=threading.Event)

    @property
    def web(self) -> Webserver:
        return Webserver(f"http://127.0.0.1:{self.port}")

    def start_process(self, name: str) -> None:
        code = ["--grpc-host", "127.0.0.1", "--grpc-port", str(self.code_port)]
        commands = {
            "code": ["dagster", "api", "grpc", "-h", "127.0.0.1", "-p", str(self.code_port)],
            "webserver": ["dagster_webserver", "-h", "127.0.0.1", "-p", str(self.port), *code],
            "daemon": ["dagster._daemon", "run", *code],
        }
        commands["code"] += ["-f", str(self.definitions)]
        log = (self.directory / f"{name}.log").open("ab")
        self.processes[name] = subprocess.Popen(
            [sys.executable, "-m", *commands[name]],
            cwd=self.definitions.parent,
            env={**os.environ, "DAGSTER_HOME": str(self.directory), "DAGSTER_DISABLE_TELEMETRY": "1"},
            stdout=log,
            stderr=subprocess.STDOUT,
        )
        log.close()

    def stop_process(self, name: str, *, kill: bool = False) -> None:
        process = self.processes.pop(name)
        process.kill() if kill else process.terminate()
        process.wait(30)

    def wait_until(self, condition: Callable[[], Any], what: str) -> Any:
        """Poll `condition` until its result is truthy and return the result. Fail on timeout or if a process exits."""
        deadline = time.monotonic() + DEADLINE_S
        while True:
            try:
                result = condition()
            except OrchestratorError:
                result = None
            if result:
                return result
            for name, process in self.processes.items():
                assert process.poll() is None, f"{name} has ended: {self.read_log_tail(name)}"
            assert time.monotonic() < deadline, f"waited for {what}: {self.read_log_tail('daemon')}"
            self.pause.wait(POLL_INTERVAL_S)

    def read_log_tail(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text(errors="replace")[-3_000:]

    def launch(self, *assets: str, job: str = "__ASSET_JOB", **options: Any) -> str:
        return self.web.launch(Launch(self.web.find(job), assets, **options))

    def wait_for_run(self, run: str, *statuses: str, **tags: str) -> RunState:
        """Wait until a run has one of `statuses` and the given `comity/` tags, and return its state."""

        def get_matching_state() -> RunState | None:
            state = self.web.get_run_state(run)
            tags_match = all(state.tags.get(f"comity/{name}") == value for name, value in tags.items())
            return state if state.status in statuses and tags_match else None

        result: RunState = self.wait_until(get_matching_state, f"run {run} to be {statuses} {tags}")
        return result

    def list_bridge_events(self, run: str) -> list[dict[str, Any]]:
        """Return the message and metadata labels of each Comity event that Dagster's UI shows for a run."""
        logs = self.web.ask(_EVENTS_QUERY, {"run": run})["logsForRun"]
        return [
            {"message": event["message"], "metadata": [entry["label"] for entry in event["metadataEntries"]]}
            for event in logs["events"]
            if event["__typename"] == "EngineEvent" and event["message"].startswith("[Governed")
        ]


_EVENTS_QUERY = """query($run: ID!) { logsForRun(runId: $run) { ... on EventConnection { events { __typename
  ... on MessageEvent { message } ... on EngineEvent { metadataEntries { label } } } } } }"""


@contextmanager
def run_dagster_deployment(
    directory: Path, definitions: Path, home: Path, **settings: Any
) -> Generator[DagsterDeployment]:
    """Run a Dagster deployment that uses Comity's run launcher and coordinator, unless `settings` overrides them."""
    directory.mkdir(exist_ok=True)
    config = {
        "telemetry": {"enabled": False},
        "run_launcher": {
            "module": "comity.dagster_bridge",
            "class": "GovernedRunLauncher",
            "config": {"home": str(home)},
        },
        "run_coordinator": {
            "module": "comity.dagster_bridge",
            "class": "GovernedRunCoordinator",
            "config": {"dequeue_interval_seconds": 1},
        },
    } | settings
    # JSON is valid YAML.
    (directory / "dagster.yaml").write_text(json.dumps(config))
    # Create the instance's tables first, because the processes would conflict if they did so concurrently.
    with dg.DagsterInstance.from_ref(InstanceRef.from_dir(str(directory))) as instance:
        instance.get_runs(limit=1)
    port, code_port = find_free_ports(2)
    deployment = DagsterDeployment(directory, definitions, port, code_port)
    try:
        deployment.start_process("code")
        deployment.wait_until(
            lambda: "Started Dagster code server" in deployment.read_log_tail("code"),
            "the server of the code",
        )
        deployment.start_process("webserver")
        deployment.start_process("daemon")
        deployment.wait_until(lambda: deployment.web.ask("{ version }", {}), "the webserver")
        yield deployment
    finally:
        for name in list(deployment.processes):
            # Kill the processes, because each takes ten seconds to shut down gracefully.
            deployment.stop_process(name, kill=True)

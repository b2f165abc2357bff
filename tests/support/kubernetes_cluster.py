"""Starts the real Kubernetes cluster of `scripts/cluster`, and runs commands and pods in it."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from system_tools import ROOT
from waiting import PollTimer

SCRIPT = ROOT / "scripts/cluster"
TIMEOUT_S = 300.0


def wait_for[T](poll: Callable[[], T], what: str) -> T:
    """Return the first truthy result of `poll`."""
    timer = PollTimer(TIMEOUT_S)
    while not (result := poll()):
        timer.pause(f"Timed out waiting for {what}.")
    return result


@dataclass(frozen=True)
class PodResult:
    """The outcome of a pod that has finished."""

    succeeded: bool
    log: str


@dataclass(frozen=True)
class Cluster:
    """A running cluster. Commands run on its network, as its administrator."""

    name: str

    @property
    def environment(self) -> dict[str, str]:
        """The variables that select this cluster, without any that select a node."""
        inherited = {
            name: value
            for name, value in os.environ.items()
            if name == "COMITY_PYTHON" or not name.startswith("COMITY_")
        }
        return inherited | {"COMITY_CLUSTER": self.name}

    def spawn(self, script: str, directory: Path = ROOT) -> subprocess.Popen[str]:
        """Start a shell script that stops at its first error, or after `TIMEOUT_S`."""
        command = [SCRIPT, "exec", "timeout", str(TIMEOUT_S), "bash", "-euo", "pipefail", "-c", script]
        pipe = subprocess.PIPE
        return subprocess.Popen(
            command, cwd=directory, env=self.environment, stdin=pipe, stdout=pipe, stderr=pipe, text=True
        )

    def run(self, script: str, directory: Path = ROOT, stdin: str = "") -> str:
        """Run a shell script, which must succeed, and return its stdout."""
        with self.spawn(script, directory) as process:
            output, errors = process.communicate(stdin)
        assert process.returncode == 0, f"{script}\n{output}\n{errors}"
        return output

    def get(self, namespace: str, what: str) -> Any:
        """Return the result of `kubectl get`."""
        return json.loads(self.run(f"kubectl get -n {namespace} {what} -o json"))

    def wait_for_pod(self, namespace: str, pod: str, condition: str = "condition=Ready") -> None:
        """Wait until a pod exists and meets a condition of `kubectl wait`."""
        for wait_condition in ("create", condition):
            self.run(f"kubectl wait -n {namespace} pod/{pod} --for '{wait_condition}' --timeout {TIMEOUT_S}s")

    def build_image(self, tag: str, directory: Path) -> str:
        """Build `registry.example/TAG` from a directory's Dockerfile, and return the image's digest."""
        return subprocess.check_output([SCRIPT, "image", tag, directory], text=True).split()[-1]

    def run_pod(self, namespace: str, spec: dict[str, Any]) -> PodResult:
        """Run a pod to completion."""
        name = f"step-{secrets.token_hex(3)}"
        spec = spec | {"restartPolicy": "Never"}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
        self.run(f"kubectl create -n {namespace} -f -", stdin=json.dumps(pod))
        self.wait_for_pod(namespace, name, "jsonpath={.status.containerStatuses[0].state.terminated.reason}")
        state = self.get(namespace, f"pod/{name}")["status"]["containerStatuses"][0]["state"]
        return PodResult(
            state["terminated"]["exitCode"] == 0, self.run(f"kubectl logs -n {namespace} {name}")
        )


@contextmanager
def run_cluster(name: str) -> Generator[Cluster]:
    """Run an empty cluster with the images of the last `scripts/cluster build`. It stops if this process dies."""
    cluster = Cluster(name)
    command = ["setpriv", "--pdeathsig", "TERM", SCRIPT, "up"]
    with subprocess.Popen(command, env=cluster.environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline().startswith("The cluster is ready")
            yield cluster
        finally:
            process.terminate()

"""Tests Comity's run launcher wrapping real Docker and Kubernetes launchers and executors, against a stub API."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import dagster as dg
import pytest
from dagster._core.definitions.reconstruct import ReconstructableJob

from comity.dagster_bridge.launch.launcher import LAUNCH_S_MAX
from comity.protocol.errors import ConfigError
from dagster_queue import LOCATION, RunQueue, open_run_queue
from fake_node import FakeNode, create_fake_node_directory, decide_execute

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

DEFINITIONS = """
import dagster as dg
from dagster_docker import docker_executor
from dagster_k8s import k8s_job_executor

@dg.op
def work(): ...

@dg.job(executor_def=docker_executor)
def in_docker(): work()

@dg.job(executor_def=k8s_job_executor)
def in_kubernetes(): work()

defs = dg.Definitions(jobs=[in_docker, in_kubernetes])
"""
CREATED = 201
FORBIDDEN = 403
"""None of the clients tries again after this answer."""
NOT_FOUND = 404


class FakeContainerApi(ThreadingHTTPServer):
    """Answers as the API of Docker and of Kubernetes. It knows no job, and creates nothing."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _RequestHandler)
        self.requests: list[tuple[str, dict[str, Any]]] = []
        self.creates = FORBIDDEN

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.server_address[1]}"


class _RequestHandler(BaseHTTPRequestHandler):
    server: FakeContainerApi

    def do_GET(self) -> None:
        is_version = self.path.endswith("/version")
        self._respond(200 if is_version else NOT_FOUND, {"ApiVersion": "1.44"})

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.server.requests.append((self.path, json.loads(body or b"{}")))
        self._respond(self.server.creates, {})

    def _respond(self, status: int, value: dict[str, str]) -> None:
        data = json.dumps({"message": "of the test", **value}).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002  as the library has it
        pass


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeContainerApi]:
    with FakeContainerApi() as server:
        Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("DOCKER_HOST", f"tcp://{server.address}")
        yield server
        server.shutdown()


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as fake_node,
    ):
        fake_node.set_governed_patterns("*/a")
        yield fake_node


def build_docker_config() -> dict[str, Any]:
    config = {"image": "ours:1", "network": "pipelines"}
    return {"module": "dagster_docker", "class": "DockerRunLauncher", "config": config}


def build_kubernetes_config(directory: Path, engine: FakeContainerApi) -> dict[str, Any]:
    """Its launcher, with a configuration of the client that names the test's server."""
    known = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "clusters": [{"name": "test", "cluster": {"server": f"http://{engine.address}"}}],
        "users": [{"name": "test", "user": {}}],
    }
    (directory / "kube.json").write_text(json.dumps(known))
    config = {
        "load_incluster_config": False,
        "kubeconfig_file": str(directory / "kube.json"),
        "job_image": "ours:2",
        "job_namespace": "pipelines",
        "service_account_name": "dagster",
        "instance_config_map": "instance",
        "dagster_home": "/opt/dagster",
    }
    return {"module": "dagster_k8s", "class": "K8sRunLauncher", "config": config}


def execute_job(queue: RunQueue, directory: Path, job: str) -> None:
    """Work on a run in this process, as its container does. It fails at the first step, which is not created."""
    reconstructable_job = ReconstructableJob.for_file(str(directory / "contained.py"), job)
    with dg.execute_job(reconstructable_job, instance=queue.instance) as result:
        assert not result.success


def test_container_executors_use_inner_launcher_settings(
    tmp_path: Path, node: FakeNode, engine: FakeContainerApi
) -> None:
    file = tmp_path / "contained.py"
    file.write_text(DEFINITIONS)
    with open_run_queue(
        tmp_path / "docker", file, node.home, launcher={"inner": build_docker_config()}
    ) as queue:
        execute_job(queue, tmp_path, "in_docker")
    ((path, body),) = engine.requests
    assert "/containers/create" in path
    assert (body["Image"], body["HostConfig"]["NetworkMode"]) == ("ours:1", "pipelines")

    engine.requests.clear()
    with open_run_queue(
        tmp_path / "k8s", file, node.home, launcher={"inner": build_kubernetes_config(tmp_path, engine)}
    ) as queue:
        execute_job(queue, tmp_path, "in_kubernetes")
    path, body = engine.requests[0]
    pod = body["spec"]["template"]["spec"]
    assert path == "/apis/batch/v1/namespaces/pipelines/jobs"
    assert (pod["containers"][0]["image"], pod["serviceAccountName"]) == ("ours:2", "dagster")


def test_ungoverned_location_and_its_step_pods_never_get_the_production_account(
    tmp_path, node, engine, monkeypatch
):
    file = tmp_path / "contained.py"
    file.write_text(DEFINITIONS)
    inner = build_kubernetes_config(tmp_path, engine)
    launcher_config = build_kubernetes_config(tmp_path, engine)

    def open_queue(entry):
        return open_run_queue(
            tmp_path / "dagster", file, node.home, launcher={"inner": inner, "ungoverned_locations": [entry]}
        )

    for entry in (LOCATION, {"name": LOCATION, "inner": launcher_config}):
        with pytest.raises(ConfigError, match="pipelines/dagster"), open_queue(entry) as queue:
            queue.launcher.join()

    launcher_config["config"] |= {"service_account_name": "finance", "env_vars": ["TEAM=finance"]}
    engine.creates = CREATED
    for name, account in (("another", "dagster"), (LOCATION, "finance")):
        with open_queue({"name": name, "inner": launcher_config}) as queue:
            queue.submit(job="in_kubernetes")
            queue.run_daemon_iterations()
        pod = engine.requests.pop()[1]["spec"]["template"]["spec"]
        assert pod["serviceAccountName"] == account

    with open_queue({"name": LOCATION, "inner": launcher_config}) as queue:
        for override in (
            {"service_account_name": "dagster"},
            {"serviceAccountName": "dagster"},
            {"serviceAccountName": "", "serviceAccount": "dagster"},
        ):
            run = queue.submit(
                job="in_kubernetes", tags={"dagster-k8s/config": json.dumps({"pod_spec_config": override})}
            )
            queue.run_daemon_iterations()
            assert (queue.get_status(run), engine.requests) == ("FAILURE", [])

    variables = {variable["name"]: variable["value"] for variable in pod["containers"][0]["env"]}
    assert variables["TEAM"] == "finance"
    monkeypatch.setenv("COMITY_UNGOVERNED_LOCATION", variables["COMITY_UNGOVERNED_LOCATION"])
    engine.creates = FORBIDDEN
    with open_queue({"name": LOCATION, "inner": launcher_config}) as queue:
        execute_job(queue, tmp_path, "in_kubernetes")
    assert engine.requests[0][1]["spec"]["template"]["spec"]["serviceAccountName"] == "finance"


def test_run_unknown_to_kubernetes_fails_only_after_start_timeout(
    tmp_path: Path, node: FakeNode, engine: FakeContainerApi
) -> None:
    file = tmp_path / "contained.py"
    file.write_text(DEFINITIONS)
    engine.creates = CREATED
    inner = build_kubernetes_config(tmp_path, engine)
    with open_run_queue(tmp_path / "dagster", file, node.home, launcher={"inner": inner}) as queue:
        run = queue.submit(job="in_kubernetes")
        queue.run_daemon_iterations()
        ((_, body),) = engine.requests
        assert body["spec"]["template"]["spec"]["containers"][0]["image"] == "ours:2"
        launched_at = time.time()
        queue.coordinator.poll_runs(launched_at + LAUNCH_S_MAX + 1)
        assert queue.get_status(run) == "STARTING"
        queue.coordinator.poll_runs(launched_at + queue.launcher.start_max_s + 1)
        assert queue.get_status(run) == "FAILURE"

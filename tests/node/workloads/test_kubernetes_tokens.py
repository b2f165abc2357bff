"""Service account tokens and pod checks against a real API server. The tests set pod statuses themselves."""

import secrets
import time
from dataclasses import replace

import pytest
import trio

from api_calls import build_step_request
from comity.node.client import NodeClient, read_worker_access
from comity.node.client.problems import RequestRefusedError
from comity.node.node_dir.worker_tokens import TokenIssuer, WorkerToken, WorkloadTrust
from comity.node.workloads.authentication import WorkloadAuthenticator
from comity.node.workloads.issuer_keys import FETCH_INTERVAL_S_MIN
from comity.node.workloads.pods import CACHE_S, RETRY_INTERVAL_S
from command_line import run_comity
from kubernetes_api import ISSUER, run_kubernetes_api
from manual_clock import ManualClock
from memory_coalition import NORTH
from worker_host import run_worker_host

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("kubernetes-api")]

AUDIENCE = f"spiffe://{NORTH}/node/n1"
SUBJECT = "system:serviceaccount:dagster:runs"
IMAGE, NEXT_IMAGE, OTHER_IMAGE = (f"sha256:{digit * 64}" for digit in "123")
PODS = "/api/v1/namespaces/dagster/pods"


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with run_kubernetes_api(tmp_path_factory.mktemp("kubernetes")) as server:
        server.create_service_account("dagster", "runs")
        rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/dagster"
        metadata = {"metadata": {"name": "pods"}}
        rule = {"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}
        server.request("POST", f"{rbac}/roles", metadata | {"rules": [rule]})
        binding = {
            "roleRef": {"kind": "Role", "name": "pods"},
            "subjects": [{"kind": "ServiceAccount", "namespace": "comity", "name": "node"}],
        }
        server.request("POST", f"{rbac}/rolebindings", metadata | binding)
        for account in ("node", "unprivileged"):
            (server.directory / account).write_text(server.create_token("comity", account))
        yield server


class Pod:
    """A pod whose containers have the given image digests, and its token."""

    def __init__(self, api, images=(IMAGE,), init=(), *, restart_policy=None, name=""):
        self.api = api
        self.name = name or f"run-{secrets.token_hex(4)}"
        self.images = {f"main-{index}": image for index, image in enumerate(images)}
        self.init = {f"init-{index}": image for index, image in enumerate(init)}
        # The spec always claims an allowed image, so that only the status can reveal a different one.
        spec = {
            "serviceAccountName": "runs",
            "nodeName": "machine",
            "containers": [{"name": name, "image": f"pipelines@{IMAGE}"} for name in self.images],
            "initContainers": [
                {"name": name, "image": f"pipelines@{IMAGE}", "restartPolicy": restart_policy}
                for name in self.init
            ],
        }
        api.request("POST", PODS, {"metadata": {"name": self.name}, "spec": spec})
        self.token = api.create_token("dagster", "runs", audience=AUDIENCE, pod=self.name)

    def report(self, phase="Running"):
        def describe(images):
            return [
                {"name": name, "imageID": f"registry.example/pipelines@{image}", "state": {"running": {}}}
                for name, image in images.items()
            ]

        status = {"containerStatuses": describe(self.images), "initContainerStatuses": describe(self.init)}
        self.api.request("PATCH", f"{PODS}/{self.name}/status", {"status": {"phase": phase, **status}})
        return self

    def delete(self, grace_s):
        self.api.request("DELETE", f"{PODS}/{self.name}?gracePeriodSeconds={grace_s}")


class ClusterVerifier:
    def __init__(self, api, images=(IMAGE, NEXT_IMAGE), account="node", url=ISSUER):
        issuer = TokenIssuer(url, api.url, str(api.directory / account), str(api.ca_file))
        trust = WorkloadTrust(issuer, AUDIENCE, SUBJECT, images=images)
        self.worker = WorkerToken("prod", "", ("*/**",), "production", 0, 0, trust=trust)
        self.clock = ManualClock(int(time.time()))
        self.authenticator = WorkloadAuthenticator(self.clock)

    async def check(self, token):
        """Return the verified image or subject, or else the HTTP status and message."""
        self.clock.set_now(max(self.clock.now(), int(time.time()) - 30))
        try:
            _, identity = await self.authenticator.authenticate(token, [self.worker])
        except RequestRefusedError as error:
            return f"{error.status} {error.message}"
        return identity.image or identity.subject


async def test_checks_issuer_audience_subject_signature_and_expiry(api):
    verifier = ClusterVerifier(api, images=())
    token = api.create_token("dagster", "runs", audience=AUDIENCE)
    assert await verifier.check(token) == SUBJECT
    assert "401 This node trusts no workload" in await ClusterVerifier(api, url=f"{ISSUER}.x").check(token)
    assert "401 The token has the wrong audience" in await verifier.check(api.create_token("dagster", "runs"))
    for account in (("dagster", "other"), ("staging", "runs")):
        assert "401 The token's subject" in await verifier.check(
            api.create_token(*account, audience=AUDIENCE)
        )
    assert "401 The token is unsigned" in await verifier.check(token.rpartition(".")[0] + ".")
    assert "401 The token is not bound to a pod" in await ClusterVerifier(api).check(token)
    verifier.clock.advance(3_700)
    assert "401 The token expired" in await verifier.check(token)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, IMAGE),
        ({"images": [NEXT_IMAGE], "init": [IMAGE]}, NEXT_IMAGE),
        ({"images": [OTHER_IMAGE]}, "401 The container main-0"),
        (
            {"images": [IMAGE, OTHER_IMAGE]},
            "401 The pod NAME runs several images (in the containers main-0, main-1)",
        ),
        ({"init": [OTHER_IMAGE], "restart_policy": "Always"}, "401 The pod NAME runs several images"),
        ({"init": [OTHER_IMAGE]}, "401 The container init-0"),
        ({"images": [IMAGE, NEXT_IMAGE]}, "401 The pod NAME runs several images"),
        ({"init": [NEXT_IMAGE], "restart_policy": "Always"}, "401 The pod NAME runs several images"),
    ],
)
async def test_accepts_only_pods_whose_image_is_allowed_and_unambiguous(api, options, expected):
    verifier = ClusterVerifier(api)
    pod = Pod(api, **options)
    assert "503 The kubelet has not reported" in await verifier.check(pod.token)
    pod.report()
    verifier.clock.advance(RETRY_INTERVAL_S)
    assert (await verifier.check(pod.token)).startswith(expected.replace("NAME", f"dagster/{pod.name}"))


async def test_rejects_deleted_finished_and_debugged_pods_once_the_cache_expires(api):
    verifier = ClusterVerifier(api)
    pods = [Pod(api).report() for _ in range(5)]
    assert [await verifier.check(pod.token) for pod in pods] == [IMAGE] * 5
    deleted, recreated, terminating, finished, debugged = pods
    deleted.delete(0)
    recreated.delete(0)
    Pod(api, name=recreated.name).report()
    terminating.delete(120)
    finished.report("Succeeded")
    debug_patch = {"spec": {"ephemeralContainers": [{"name": "debug", "image": "shell"}]}}
    api.request("PATCH", f"{PODS}/{debugged.name}/ephemeralcontainers", debug_patch)
    assert await verifier.check(deleted.token) == IMAGE

    verifier.clock.advance(CACHE_S)
    results = ("has been deleted", "has been deleted", IMAGE, "has finished", "has a debug container")
    for pod, expected in zip(pods, results, strict=True):
        assert expected in await verifier.check(pod.token)
    verifier.clock.advance(300)
    assert "has been deleted" in await verifier.check(terminating.token)


async def test_reports_missing_permission_to_read_pods(api):
    result = await ClusterVerifier(api, account="unprivileged").check(Pod(api).report().token)
    assert result.startswith("503")
    assert "permission to get pods in the namespace dagster" in result


async def test_pod_submits_a_step_after_one_trust_command(api, temp_dir):
    def trust_and_submit(home):
        trust_result = run_comity(
            *("worker", "trust", "prod", "--issuer", ISSUER, "--subject", SUBJECT, "--image", IMAGE),
            *("--api-server", api.url, "--api-token-file", api.directory / "node", "--ca-file", api.ca_file),
            *("--class", "data-steward", "--asset", "**", "--home", home, "--json"),
        )
        (temp_dir / "token").write_text(Pod(api).report().token)
        access = replace(read_worker_access(trust_result.json["variables"]), token=f"file:{temp_dir}/token")
        return NodeClient.from_worker_access(access).submit_step(build_step_request("plain/a"))

    async with run_worker_host(temp_dir) as host:
        assert (await trio.to_thread.run_sync(trust_and_submit, host.node.home.path)).outcome == "execute"


async def test_survives_an_outage_and_picks_up_a_rotated_key(api):
    unchecked = ClusterVerifier(api, images=())
    checked = ClusterVerifier(api)
    pod = Pod(api).report()
    assert [await verifier.check(pod.token) for verifier in (unchecked, checked)] == [SUBJECT, IMAGE]
    api.stop()
    try:
        checked.clock.advance(CACHE_S)
        assert await unchecked.check(pod.token) == SUBJECT
        assert "503 The node can't check the pod" in await checked.check(pod.token)
        assert "503 The node can't get the keys" in await ClusterVerifier(api).check(pod.token)
    finally:
        api.rotate_signing_key()
    unchecked.clock.advance(FETCH_INTERVAL_S_MIN)
    assert await unchecked.check(api.create_token("dagster", "runs", audience=AUDIENCE)) == SUBJECT

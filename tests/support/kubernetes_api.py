"""Runs a real Kubernetes API server and etcd on loopback, without a kubelet or controllers."""

from __future__ import annotations

import http.client
import json
import secrets
import shutil
import ssl
import subprocess
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from ports import find_free_ports
from system_tools import ROOT, skip_or_fail_in_ci
from waiting import PollTimer

ISSUER = "https://kubernetes.default.svc"
PROGRAMS = ROOT / ".venv-kubernetes/bin"
START_TIMEOUT_S = 180.0


def require_program(name: str) -> str:
    """Return the path of helm, etcd, or a Kubernetes program. If it is missing, skip the test, or fail it in CI."""
    path = shutil.which(name, path=PROGRAMS) or shutil.which(name)
    return path or skip_or_fail_in_ci(f"{name} was not found: scripts/test downloads it with micromamba")


def find_helm() -> str:
    """Return the path of helm. If it is missing, skip the test, or fail it in CI."""
    return require_program("helm")


class KubernetesApi:
    """An API server with RBAC. Its files and logs are in `directory`, and `kubeconfig` is the administrator's."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.host = "127.0.0.1"
        self.port, self._etcd_port, self._etcd_peer_port = find_free_ports(3)
        self.url = f"https://{self.host}:{self.port}"
        self.ca_file = directory / "apiserver.crt"
        self.kubeconfig = directory / "kubeconfig"
        self.admin_token = secrets.token_hex(16)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "tokens.csv").write_text(f"{self.admin_token},admin,admin,system:masters\n")
        self._keys = [self._create_signing_key()]
        self._write_kubeconfig()

    def start(self) -> None:
        """Start the server and wait until it is ready. The URL, certificate, and stored objects survive a restart."""
        etcd_url = f"http://127.0.0.1:{self._etcd_port}"
        if "etcd" not in self._processes:
            self._spawn(
                "etcd",
                f"--data-dir={self.directory}/etcd",
                f"--listen-client-urls={etcd_url}",
                f"--advertise-client-urls={etcd_url}",
                f"--listen-peer-urls=http://127.0.0.1:{self._etcd_peer_port}",
            )
        self._spawn(
            "kube-apiserver",
            f"--etcd-servers={etcd_url}",
            f"--bind-address={self.host}",
            f"--advertise-address={self.host}",
            f"--secure-port={self.port}",
            f"--cert-dir={self.directory}",
            f"--token-auth-file={self.directory}/tokens.csv",
            "--authorization-mode=RBAC",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--service-account-issuer={ISSUER}",
            f"--service-account-signing-key-file={self._keys[-1]}",
            *(f"--service-account-key-file={key}" for key in self._keys),
        )
        self._wait_until_ready()

    def stop(self) -> None:
        """Stop the API server, so that connections are refused until `start` is called."""
        self._kill("kube-apiserver")

    def close(self) -> None:
        """Stop the API server and etcd."""
        self.stop()
        self._kill("etcd")

    def rotate_signing_key(self, *, keep_old: bool = True) -> None:
        """Restart with a new token signing key. With `keep_old`, earlier keys are still published and accepted."""
        self.stop()
        self._keys = [*(self._keys if keep_old else ()), self._create_signing_key()]
        self.start()

    def request(self, method: str, path: str, body: object = None, *, allow: Sequence[int] = ()) -> Any:
        """Send a request as the administrator and return the JSON response. `PATCH` sends a JSON merge patch.

        An error status fails the test, unless it is listed in `allow`.
        """
        status, content = self._send(method, path, body)
        assert status < 300 or status in allow, f"{method} {path}: {status} {content!r}"
        return json.loads(content)

    def create_service_account(self, namespace: str, name: str) -> None:
        """Create a service account and its namespace, unless they exist."""
        self.request("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}}, allow=[409])
        accounts = f"/api/v1/namespaces/{namespace}/serviceaccounts"
        self.request("POST", accounts, {"metadata": {"name": name}}, allow=[409])

    def create_token(
        self, namespace: str, account: str, *, audience: str = ISSUER, pod: str = "", lifetime_s: int = 3600
    ) -> str:
        """Return a token for a service account, which is created if necessary.

        With `pod`, the token is bound to that existing pod. The API server's minimum lifetime is 600 seconds.
        """
        self.create_service_account(namespace, account)
        spec: dict[str, object] = {"audiences": [audience], "expirationSeconds": lifetime_s}
        if pod:
            spec["boundObjectRef"] = {"apiVersion": "v1", "kind": "Pod", "name": pod}
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token"
        return self.request("POST", path, {"spec": spec})["status"]["token"]

    def _send(self, method: str, path: str, body: object = None) -> tuple[int, bytes]:
        context = ssl.create_default_context(cafile=self.ca_file)
        connection = http.client.HTTPSConnection(self.host, self.port, timeout=30, context=context)
        headers = {
            "Authorization": f"Bearer {self.admin_token}",
            "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
        }
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def _wait_until_ready(self) -> None:
        timer = PollTimer(START_TIMEOUT_S)
        while True:
            for name, process in self._processes.items():
                assert process.poll() is None, (self.directory / f"{name}.log").read_text()[-2000:]
            with suppress(OSError):
                if self._send("GET", "/readyz")[0] == 200:
                    return
            timer.pause(f"The API server is not ready. See {self.directory}/kube-apiserver.log.")

    def _spawn(self, name: str, *arguments: str) -> None:
        # The environment is empty so that proxy and ETCD_* variables have no effect.
        with (self.directory / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                [require_program(name), *arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env={}
            )

    def _kill(self, name: str) -> None:
        if process := self._processes.pop(name, None):
            process.kill()
            process.wait()

    def _create_signing_key(self) -> Path:
        path = self.directory / f"signing-{secrets.token_hex(4)}.key"
        key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        encoding = serialization.Encoding.PEM
        key_format = serialization.PrivateFormat.TraditionalOpenSSL
        path.write_bytes(key.private_bytes(encoding, key_format, serialization.NoEncryption()))
        return path

    def _write_kubeconfig(self) -> None:
        cluster = {"server": self.url, "certificate-authority": str(self.ca_file)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self.admin_token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        self.kubeconfig.touch(mode=0o600)
        self.kubeconfig.write_text(json.dumps(config))


@contextmanager
def run_kubernetes_api(directory: Path) -> Generator[KubernetesApi]:
    """Run an API server on loopback. It is ready on entry and is stopped on exit."""
    api = KubernetesApi(directory)
    try:
        api.start()
        yield api
    finally:
        api.close()

"""Renders the Helm chart, and runs its pod as a local process whose mount paths are in a temporary directory."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import yaml

from in_process_nodes import build_clean_environment
from kubernetes_api import find_helm
from ports import find_free_ports
from system_tools import ROOT
from waiting import PollTimer

CHART = ROOT / "deploy/helm/comity"
SECRET = "0123456789abcdef" * 4
TIMEOUT_S = 120


def run_helm(values: dict[str, Any], *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [find_helm(), *arguments, "--values", "-"]
    environment = build_clean_environment(KUBECONFIG="/dev/null")
    return subprocess.run(
        command, input=yaml.safe_dump(values), env=environment, capture_output=True, text=True, check=False
    )


def render_chart(values: dict[str, Any], *options: str) -> list[dict[str, Any]]:
    result = run_helm(values, "template", "comity", str(CHART), "-n", "comity", *options)
    assert result.returncode == 0, result.stderr
    return [item for item in yaml.safe_load_all(result.stdout) if item]


def find_object(objects: list[dict[str, Any]], kind: str) -> dict[str, Any]:
    return next(item for item in objects if item["kind"] == kind)


class LocalPod:
    """One release of the chart. `root` is both the pod's file system and the operator's working directory.

    `programs` is the first directory on the pod's `PATH`.
    """

    def __init__(self, root: Path, values: dict[str, Any], programs: Path) -> None:
        self.root = root
        self.values = values
        self.volume = root / "var/lib/comity"
        self.volume.mkdir(parents=True)
        self.ports = dict(zip(("partners", "workers", "metrics", "webUi"), find_free_ports(4), strict=True))
        self.address = f"127.0.0.1:{self.ports['partners']}"
        self.environment = build_clean_environment(
            COMITY_HOME=str(self.volume / "home"),
            HOME=str(self.volume),
            TMPDIR=str(self.volume),
            PYTHONUNBUFFERED="1",
        )
        self.environment["PATH"] = f"{programs}:{Path(sys.executable).parent}:/usr/bin:/bin"
        self.process: subprocess.Popen[bytes] | None = None
        self._template: dict[str, Any] = {}

    def apply(self, *options: str) -> None:
        """Do what `helm upgrade --install --wait` does, which restarts the pod only if its template changed."""
        local = ["listenHost=127.0.0.1", f"partners.address={self.address}", "workers.names={127.0.0.1}"]
        local += [f"{name}.port={port}" for name, port in self.ports.items()]
        objects = render_chart(self.values, *(f"--set={value}" for value in local), *options)
        template = find_object(objects, "StatefulSet")["spec"]["template"]
        if template == self._template:
            return
        self.stop()
        self._template = template
        (container,) = template["spec"]["containers"]
        volumes = {volume["name"]: volume for volume in template["spec"]["volumes"]}
        for mount in container["volumeMounts"]:
            folder = Path(self._relocate(mount["mountPath"]))
            self._mount(folder, volumes.get(mount["name"], {}), find_object(objects, "ConfigMap")["data"])
        with (self.root / "log").open("wb") as log:
            command = [self._relocate(word) for word in container["command"]]
            self.process = subprocess.Popen(
                command, cwd=self.volume, env=self.environment, stdout=log, stderr=log
            )
        probe = container["startupProbe"]["httpGet"]
        timer = PollTimer(TIMEOUT_S)
        while self.get_status(probe["port"], probe["path"]) != 200:
            if self.process.poll() is not None:
                raise ChildProcessError((self.root / "log").read_text())
            timer.pause("the pod did not pass its startup probe")

    def _relocate(self, text: str) -> str:
        return re.sub(r"/(etc|run|var/lib)/comity", lambda match: f"{self.root}{match[0]}", text)

    def _mount(self, folder: Path, volume: dict[str, Any], config: dict[str, str]) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        source = volume.get("configMap") or volume.get("projected")
        if source is None:
            # The kubelet does this for fsGroup.
            subprocess.run(["chmod", "-R", "g+rwX", folder], check=True)
            return
        secrets = {
            item["path"]: SECRET
            for projection in source.get("sources", ())
            for item in projection["secret"]["items"]
        }
        for name, text in (secrets or config).items():
            (folder / name).unlink(missing_ok=True)
            (folder / name).write_text(self._relocate(text))
            (folder / name).chmod(source["defaultMode"])

    def get_status(self, port: str, path: str, **headers: str) -> int | None:
        with (
            suppress(OSError),
            closing(HTTPConnection("127.0.0.1", self.ports[port], timeout=10)) as connection,
        ):
            connection.request("GET", path, headers=headers)
            return connection.getresponse().status
        return None

    def spawn(self, line: str) -> subprocess.Popen[str]:
        """Start a shell command, in which `kubectl exec` runs its command locally and passes stdin only with -i."""
        command_prefix = f"env -C {self.volume}"
        line = self._relocate(line).replace("kubectl exec -i -n comity comity-0 --", command_prefix)
        line = line.replace("kubectl exec -it ", "kubectl exec ")
        line = line.replace("kubectl exec -n comity comity-0 --", f"</dev/null {command_prefix}")
        assert not re.search(r"\b(kubectl|helm) ", line), line
        return subprocess.Popen(
            ["bash", "-o", "pipefail", "-c", line],
            cwd=self.root,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *lines: str, status: int = 0) -> str:
        """Run commands from the manual, and return the output of the last one."""
        output = ""
        for line in lines:
            if line.startswith("helm "):
                assert {"--wait", str(CHART.relative_to(ROOT))} <= set(shlex.split(line))
                self.apply(*(f"--set={value}" for value in re.findall(r"--set (\S+)", line)))
                continue
            with self.spawn(line) as process:
                try:
                    output = process.communicate(timeout=TIMEOUT_S)[0]
                finally:
                    process.kill()
            assert process.returncode == status, f"{line}\n{output}"
        return output

    def read_public_key(self) -> str:
        return str(json.loads((self.root / "organization.pub.json").read_text())["public"])

    def stop(self) -> None:
        self._template = {}
        if self.process is not None and self.process.poll() is None:
            self.process.terminate()
            try:
                assert self.process.wait(TIMEOUT_S) == 0
            finally:
                self.process.kill()

"""Installs and operates an organization's node in the test cluster, using the commands in docs/kubernetes.md."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from kubernetes_cluster import Cluster, PodResult
from system_tools import ROOT

LIST_RECORDS = """
import pathlib, sqlite3
for path in pathlib.Path("home").glob("store*.sqlite3"):
    for kind, record in sqlite3.connect(f"file:{path}?mode=ro", uri=True).execute("SELECT kind, hex(id) FROM records"):
        print(f"{kind}:{record.lower()}")
"""


def read_blocks(heading: str, language: str, page: str = "kubernetes.md") -> list[str]:
    """Return the code blocks in one section of the manual. A number in front of the heading is ignored."""
    text = (ROOT / "docs" / page).read_text()
    section = re.search(rf"(?ms)^##+ [\d. ]*{re.escape(heading)}$(.*?)(?=^##|\Z)", text)
    assert section, f"{page} has no section {heading!r}"
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", section[1])


def build_script_container(code: str, image: str) -> dict[str, Any]:
    """Return a container that runs Python code as a script."""
    return {
        "name": "step",
        "image": f"registry.example/{image}",
        "workingDir": "/project",
        "command": ["sh", "-ec", 'printf %s "$0" > step.py; python step.py', code],
    }


@dataclass(frozen=True)
class Organization:
    """An organization with one namespace for its node, one for its pipelines, and a directory outside the cluster."""

    cluster: Cluster
    directory: Path
    member: str
    namespace: str
    pipelines: str

    def prepare(self) -> None:
        """Create the pipelines' namespace, and a working directory with the manual's values."""
        self.directory.mkdir()
        (self.directory / "deploy").symlink_to(ROOT / "deploy")
        self.run(f"kubectl create namespace {self.pipelines}")
        values = yaml.safe_load(read_blocks("Install the node", "yaml")[0])
        values["image"]["tag"] = "current"
        self.write_values(values | {"member": self.member, "podChecks": {"namespaces": [self.pipelines]}})

    def read_values(self) -> dict[str, Any]:
        return yaml.safe_load((self.directory / "comity-values.yaml").read_text())

    def write_values(self, values: dict[str, Any]) -> None:
        (self.directory / "comity-values.yaml").write_text(yaml.safe_dump(values))

    def read_commands(self, heading: str, block: int = 0, page: str = "kubernetes.md") -> list[str]:
        """Return the commands in a block of the manual, with this organization's namespaces."""
        text = read_blocks(heading, "sh", page)[block].replace("\\\n", "")
        text = re.sub(r"(-n |serviceaccount:)dagster\b", rf"\1{self.pipelines}", text)
        return text.replace("-n comity ", f"-n {self.namespace} ").splitlines()

    def follow(self, heading: str, block: int = 0, page: str = "kubernetes.md") -> None:
        """Run the commands in a block of the manual."""
        for command in self.read_commands(heading, block, page):
            self.run(command)

    def run(self, script: str, stdin: str = "") -> str:
        """Run a shell script in the organization's directory."""
        return self.cluster.run(script, self.directory, stdin)

    def run_on_node(self, command: str, stdin: str = "") -> str:
        """Run a command in the node's pod."""
        return self.run(f"kubectl exec -i -n {self.namespace} comity-0 -c node -- {command}", stdin)

    def sign(self, command: str) -> str:
        """Run a command in the node's pod, with the organization key on its standard input."""
        return self.run_on_node(f"{command} --organization-key - < organization.pem")

    def trust_pods(self) -> None:
        """Repeat the manual's `comity worker trust` command."""
        self.run(next(line for line in self.read_commands("Install the node") if "worker trust" in line))

    def list_records(self, kind: str = "") -> set[str]:
        """Return `KIND:ID` for the records in all of the node's stores."""
        return {line for line in self.run_on_node("python -", LIST_RECORDS).split() if line.startswith(kind)}

    def wait_for_members(self, coalition: str) -> None:
        self.cluster.wait_for_pod(self.namespace, "comity-0")
        self.run_on_node(f"comity node status --coalition {coalition} --until all --within 180")

    def run_script(self, code: str, account: str = "dagster-runs", image: str = "pipeline:1.0") -> PodResult:
        """Run Python code in the pod that docs/node-reference.md describes."""
        example = read_blocks("Trust a Kubernetes service account", "yaml", "node-reference.md")[0]
        spec = yaml.safe_load(example.replace("clinic.example", self.member))
        spec["containers"][0] |= build_script_container(code, image)
        return self.cluster.run_pod(self.pipelines, spec | {"serviceAccountName": account})

    def read_public_key(self) -> str:
        return json.loads((self.directory / "organization.pub.json").read_text())["public"]


def create_study(inviter: Organization, invitee: Organization) -> None:
    """Create the coalition `study`, and give each organization's pods a credential in it."""
    invite, _ = inviter.read_commands("Connect to partners", page="node-reference.md")
    _, join = invitee.read_commands("Connect to partners", page="node-reference.md")
    invite = invite.replace("PARTNER_KEY", invitee.read_public_key())
    join = join.replace("PARTNER_KEY", inviter.read_public_key())
    with inviter.cluster.spawn(f"{invite} --json", inviter.directory) as process:
        try:
            first_line = process.stdout.readline()
            assert first_line, process.stderr.read()
            invitee.run(join.replace("CODE", json.loads(first_line)["code"]))
            output = process.communicate()
            assert process.returncode == 0, output
        finally:
            process.terminate()
    for organization in (inviter, invitee):
        organization.wait_for_members("study")
        organization.trust_pods()

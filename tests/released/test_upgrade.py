"""Tests mixed versions: nodes and workers of the previous release work with the current code, and upgrade one by one.

Every node, command, and step is a separate process, which imports either the release's source or the current one.
The member that starts with the current code runs on the newest Python, in an environment installed as the manual says.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from comity import __version__
from comity.attestation.bundles.engine_ids import NEWEST_EDITION, compute_engine_id
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.coalition.memberships import list_memberships
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.decision_inputs.editions import Edition
from in_process_nodes import build_clean_environment, create_short_temp_dir
from ports import find_free_ports
from third_party_environments import install_python_environment

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
NEWEST_PYTHON = "3.15"
PREVIOUS_RELEASE = "fd322400"
PREVIOUS_VERSION = "0.8.0"
PREVIOUS_EDITION = Edition.SIXTH
TIMEOUT_S = 300
COMITY = ("-m", "comity.node.cli")
STUDY = ("--coalition", "study")
EXPORT_STEP = """
import sys
import pandas as pd
import comity

rows = pd.DataFrame({"email": ["a@example.org"], "ward": ["north"], "days": [int(sys.argv[1])]})
with comity.step(outputs=["partner_export"]) as step:
    step.write("partner_export", rows)
print(comity.__version__)
"""
IMPORT_STEP = """
import sys
import comity

with comity.step(inputs=[sys.argv[1]], outputs=["received"]) as step:
    step.write("received", step.read(sys.argv[1]))
"""


@dataclass
class Organization:
    """A member's project directory, and the source code that its node and its steps run.

    Commands use the node's source, because the current CLI refuses an older node.
    """

    folder: Path
    node_source: Path
    step_source: Path
    stack: ExitStack
    python: Path = Path(sys.executable)
    node: subprocess.Popen[str] | None = None

    @property
    def member(self) -> str:
        return f"{self.folder.name}.example"

    @property
    def home(self) -> Path:
        return self.folder / "node"

    def spawn(self, source: Path, *arguments: object) -> subprocess.Popen[str]:
        python_path = str(source)
        if source != ROOT / "src":
            python_path += f":{ROOT}/tests/support/libp2p_placeholders"
        process = subprocess.Popen(
            [self.python, "-P", *map(str, arguments)],
            cwd=self.folder,
            env=build_clean_environment(PYTHONPATH=python_path, COMITY_HOME=str(self.home)),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def start_command(self, *arguments: object) -> subprocess.Popen[str]:
        return self.spawn(self.node_source, *COMITY, *arguments, "--json")

    def run_command(self, *arguments: object) -> Any:
        return json.loads(read_output(self.start_command(*arguments)))

    def run_step(self, script: str, argument: object) -> str:
        return read_output(self.spawn(self.step_source, script, argument))

    def initialize(self, address: str) -> None:
        self.folder.mkdir()
        (self.folder / "export.py").write_text(EXPORT_STEP)
        (self.folder / "receive.py").write_text(IMPORT_STEP)
        self.run_command("init", self.member, "--address", address, "--open")
        self.start_node()

    def start_node(self) -> None:
        self.node = self.start_command("node", "start", "--log-file", self.folder / "node.log")
        assert json.loads(self.node.stdout.readline())["ready"]

    def upgrade_node(self) -> None:
        self.node.terminate()
        self.node.wait(TIMEOUT_S)
        self.node_source = ROOT / "src"
        self.start_node()

    def wait_for_members(self) -> Any:
        return self.run_command("node", "status", *STUDY, "--until", "all", "--within", 120)

    def read_engines(self) -> tuple[bytes, ...]:
        (study,) = (
            entry for entry in list_memberships(NodeDirectory(self.home)) if entry.file.name == "study"
        )
        return decode_epoch(study.file.epochs[-1]).engines


def read_output(process: subprocess.Popen[str]) -> str:
    output, _ = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 0, (process.args, output)
    return output


@pytest.fixture
def organizations() -> Iterator[list[Organization]]:
    """An institute that runs the current code, and a clinic and a registry that run the release."""
    archive = subprocess.run(["git", "archive", PREVIOUS_RELEASE], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"the Git history has no commit {PREVIOUS_RELEASE}")
    with create_short_temp_dir() as directory, ExitStack() as stack:
        release = directory / "release"
        release.mkdir()
        subprocess.run(["tar", "-x", "-C", release], input=archive.stdout, check=True)
        sources = {"institute": ROOT / "src", "clinic": release / "src", "registry": release / "src"}
        yield [Organization(directory / name, source, source, stack) for name, source in sources.items()]


def create_coalition(inviter: Organization, *invitees: Organization) -> None:
    cards = [organization.home / "card.toml" for organization in (inviter, *invitees)]
    fingerprint = inviter.run_command("coalition", "fingerprint", *cards)["fingerprint"]
    answers = ("--fingerprint", fingerprint, "--automation", "data-steward")
    policy = ("--asset", "partner_export", "--keep", "ward", "--keep", "days")
    members = [f"--member={invitee.member}" for invitee in invitees]
    invitation = inviter.start_command("coalition", "invite", "--name", "study", *policy, *members, *answers)
    codes = json.loads(invitation.stdout.readline())["codes"]
    joins = [
        invitee.start_command("coalition", "join", codes[invitee.member], *answers) for invitee in invitees
    ]
    for process in (*joins, invitation):
        read_output(process)


def share_table(writer: Organization, reader: Organization, days: int) -> str:
    """Write and read a new version, each after a vote, and return the Comity version that the writer's step ran."""
    version = writer.run_step("export.py", days).strip()
    reader.run_step("receive.py", f"{writer.member}/partner_export")
    received = pd.read_parquet(reader.folder / "data/received.parquet")
    assert received.to_dict("list") == {"ward": ["north"], "days": [days]}
    return version


def upgrade_edition(proposer: Organization, *others: Organization) -> None:
    draft = proposer.folder / "next.toml"
    proposer.run_command("coalition", "upgrade", *STUDY, "--out", draft)
    for organization in others:
        organization.run_command("coalition", "sign", draft, "--yes")
    for organization in (proposer, *others):
        organization.run_command("coalition", "join", draft)


def test_mixed_versions_create_a_coalition_share_and_upgrade_one_by_one(
    organizations: list[Organization],
) -> None:
    institute, clinic, registry = organizations
    programs = install_python_environment("newest-python", "-e", ".[node,tables]", python=NEWEST_PYTHON)
    institute.python = programs / "python"

    # Only the institute has an address, so its node also relays between the other two.
    institute.initialize(f"127.0.0.1:{find_free_ports(1)[0]}")
    clinic.initialize("none")
    registry.initialize("none")
    create_coalition(institute, clinic, registry)
    assert institute.read_engines() == (compute_engine_id(PREVIOUS_EDITION),)
    for organization in organizations:
        organization.wait_for_members()

    # Tables travel in both directions between the versions.
    clinic.run_command("share", "partner_export", "--to", institute.member)
    institute.run_command("share", "partner_export", "--to", clinic.member)
    assert share_table(clinic, institute, days=1) == PREVIOUS_VERSION
    assert share_table(institute, clinic, days=2) == __version__
    versions = {entry["member"]: entry["versions"] for entry in institute.wait_for_members()["members"]}
    assert versions[clinic.member] == versions[registry.member] == [PREVIOUS_VERSION]

    # The clinic upgrades its node before its steps, which keep writing and reading.
    clinic.upgrade_node()
    clinic.wait_for_members()
    assert share_table(clinic, institute, days=3) == PREVIOUS_VERSION
    share_table(institute, clinic, days=4)

    # The release's backup would lack the node-wide database.
    backup = clinic.folder / "node.backup"
    assert clinic.spawn(clinic.step_source, *COMITY, "node", "backup", backup).wait(TIMEOUT_S) != 0
    assert not backup.exists()
    clinic.run_command("node", "backup", backup)

    # After the last node, the coalition can switch to the newest edition.
    clinic.step_source = ROOT / "src"
    registry.upgrade_node()
    registry.wait_for_members()
    if PREVIOUS_EDITION < NEWEST_EDITION:
        upgrade_edition(institute, clinic, registry)
    assert clinic.read_engines() == (compute_engine_id(),)
    assert share_table(clinic, institute, days=5) == __version__
    for organization in organizations:
        events = map(json.loads, (organization.folder / "node.log").read_text().splitlines())
        assert [event for event in events if event["level"] == "error"] == []

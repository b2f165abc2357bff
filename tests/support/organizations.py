"""Organizations as they really are: a process each, over libp2p, founded and used by the commands."""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from comity.node.client import (
    InputSpec,
    MaterializationRequest,
    NodeClient,
    OutputSpec,
    StartRequest,
    StepMeasurement,
    StepRequest,
    StepResponse,
)
from comity.node.data_subjects.subject_client import upload_subject_index
from comity.node.data_subjects.subject_index import SubjectSet
from comity.protocol.serialization.identifiers import sha256
from comity_process import PIPE, ComityProcess
from command_line import comity
from houses import environment, short_folder
from ports import free_ports
from world import FOUR

READY_S = 60.0
END_S = 20.0
DIGEST = sha256(b"code").hex()
CONTEXT = StepMeasurement("cpython-3.11.7", "linux-x86_64", DIGEST, 3, DIGEST, 1)
POLICY = """
rules = "policy.cedar"

[[assets]]
pattern = "*/released"
data_class = "released"

[[assets]]
pattern = "*/pooled"
data_class = "pooled"

[[assets]]
pattern = "*/plain/**"
data_class = "plain"

[[purposes]]
name = "study"
"""
RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);

@id("officer") @mode("defer") @reason("approval_missing") @needs("approval(class=data-protection-officer)")
forbid(principal, action == Action::"materialize", resource in DataClass::"pooled")
unless { context.approvals.contains("data-protection-officer") };

@id("measured") @mode("defer") @reason("context_not_measured") @needs("tier(at_least=1)")
forbid(principal, action == Action::"materialize", resource is Asset) when { context.tier < 1 };
"""


@dataclass
class Organization:
    """One member: its home and, while it runs, its node's process."""

    member: str
    home: Path
    process: ComityProcess | None = None
    log: Path = field(init=False)

    def __post_init__(self) -> None:
        self.log = self.home.parent / f"{self.home.name}.log"

    def start(self) -> None:
        words = ["node", "start", "--json", "--home", str(self.home), "--log-file", str(self.log)]
        self.process = ComityProcess(words, environment(), stdout=PIPE, alone=True)

    def ready(self) -> Any:
        """The line that a node prints when it answers."""
        assert self.process is not None
        assert self.process.stdout is not None
        assert select.select([self.process.stdout], [], [], READY_S)[0], f"{self.member} says nothing"
        line = self.process.stdout.readline()
        assert line, (self.process.wait(), self.log.read_text())
        return json.loads(line)

    def kill(self, number: signal.Signals = signal.SIGKILL) -> int:
        if self.process is None:
            return 0
        if self.process.poll() is None:
            os.killpg(self.process.pid, number)
        status = self.process.wait(END_S)
        if self.process.stdout is not None:
            self.process.stdout.close()
        self.process = None
        return status

    def comity(self, *words: str | Path, status: int = 0) -> Any:
        return comity(*words, "--home", self.home, "--json", status=status).json

    def step(self, output: str, *inputs: str, wait_s: float = 10.0) -> StepResponse:
        form = StepRequest(
            orchestrator="dagster",
            run=f"run-{output}",
            step=output,
            job="study",
            code=DIGEST,
            outputs=[OutputSpec(output, media_type="text/csv")],
            inputs=[InputSpec(name) for name in inputs],
            purpose="study",
            context=CONTEXT,
            wait_s=wait_s,
        )
        return NodeClient.from_directory(self.home).submit_step(form)

    def make(self, answer: StepResponse, subjects: SubjectSet | None = None) -> None:
        (output,) = answer.outputs
        client = NodeClient.from_directory(self.home)
        started = client.start_output(StartRequest(answer.intent, output.asset))
        content = output.asset.encode()
        index = upload_subject_index(client, started.start, "", subjects) if subjects is not None else ""
        described = sha256(content).hex(), len(content), "text/csv"
        client.record_materialization(
            MaterializationRequest(answer.intent, started.start, output.asset, *described, subjects=index)
        )


@contextlib.contextmanager
def founded_organizations(
    *, gossip: bool = True, kind: type[Organization] = Organization, names: Sequence[str] = FOUR
) -> Generator[dict[str, Organization]]:
    """A coalition of these organizations, founded by the commands, with their nodes running."""
    with short_folder() as place, contextlib.ExitStack() as stack:
        members = {member: kind(member, place / member.partition(".")[0]) for member in names}
        for organization, port in zip(members.values(), free_ports(len(names)), strict=True):
            comity(
                "node",
                "init",
                "--member",
                organization.member,
                "--listen",
                f"127.0.0.1:{port}",
                organization.home,
            )
            settings = organization.home / "node.toml"
            text = settings.read_text()
            assert "gossip = true" in text
            settings.write_text(text if gossip else text.replace("gossip = true", "gossip = false"))
            stack.callback(organization.kill)
        comity("policy", "template", place / "site")
        (place / "site/policy.toml").write_text(POLICY)
        (place / "site/policy.cedar").write_text(RULES)
        file = place / "coalition.toml"
        drafter, *others = members.values()
        cards = [word for each in members.values() for word in ("--card", each.home / "card.toml")]
        comity(
            *("coalition", "new", "--name", "study", "--home", drafter.home, "--out", file, *cards),
            *("--taxonomy", place / "site/taxonomy.toml", "--policy", place / "site/policy.toml"),
        )
        for organization in others:
            comity("coalition", "sign", file, "--home", organization.home)
        for organization in members.values():
            comity("coalition", "join", file, "--home", organization.home)
            organization.start()
        for organization in members.values():
            assert organization.ready()["ready"] is True
        yield members

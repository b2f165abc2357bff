"""Runs a realistic coalition for end-to-end tests: one libp2p process per organization, set up with the CLI."""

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
from comity.protocol.serialization.identifiers import sha256
from comity_process import PIPE, ComityProcess
from command_line import run_comity
from in_process_nodes import build_clean_environment, create_short_temp_dir
from memory_coalition import FOUR_MEMBERS
from ports import find_free_ports

READY_TIMEOUT_S = 60.0
EXIT_TIMEOUT_S = 20.0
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
class OrganizationProcess:
    """One member's node directory and, while the node is running, its process."""

    member: str
    home: Path
    process: ComityProcess | None = None
    log: Path = field(init=False)

    def __post_init__(self) -> None:
        self.log = self.home.parent / f"{self.home.name}.log"

    def start(self) -> None:
        arguments = ["node", "start", "--json", "--home", str(self.home), "--log-file", str(self.log)]
        self.process = ComityProcess(
            arguments, build_clean_environment(), stdout=PIPE, start_new_session=True
        )

    def wait_until_ready(self) -> Any:
        """Wait for the JSON line that the node prints when it is ready, and return the parsed line."""
        assert self.process is not None
        assert self.process.stdout is not None
        assert select.select([self.process.stdout], [], [], READY_TIMEOUT_S)[0], f"{self.member} says nothing"
        line = self.process.stdout.readline()
        assert line, (self.process.wait(), self.log.read_text())
        return json.loads(line)

    def kill(self, number: signal.Signals = signal.SIGKILL) -> int:
        if self.process is None:
            return 0
        if self.process.poll() is None:
            os.killpg(self.process.pid, number)
        status = self.process.wait(EXIT_TIMEOUT_S)
        if self.process.stdout is not None:
            self.process.stdout.close()
        self.process = None
        return status

    def run_command(self, *arguments: str | Path, status: int = 0) -> Any:
        return run_comity(*arguments, "--home", self.home, "--json", status=status).json

    def submit_step(self, output: str, *inputs: str, wait_s: float = 10.0) -> StepResponse:
        request = StepRequest(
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
        return NodeClient.from_directory(self.home).submit_step(request)

    def materialize_output(self, response: StepResponse) -> None:
        (output,) = response.outputs
        client = NodeClient.from_directory(self.home)
        started = client.start_output(StartRequest(response.intent, output.asset))
        content = output.asset.encode()
        content_fields = sha256(content).hex(), len(content), "text/csv"
        client.record_materialization(
            MaterializationRequest(response.intent, started.start, output.asset, *content_fields)
        )


@contextlib.contextmanager
def run_organizations(
    *,
    gossip: bool = True,
    names: Sequence[str] = FOUR_MEMBERS,
) -> Generator[dict[str, OrganizationProcess]]:
    """Create a coalition of the organizations in `names` with the CLI, and run their nodes until the context exits."""
    with create_short_temp_dir() as directory, contextlib.ExitStack() as stack:
        members = {
            member: OrganizationProcess(member, directory / member.partition(".")[0]) for member in names
        }
        for organization, port in zip(members.values(), find_free_ports(len(names)), strict=True):
            run_comity(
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
        run_comity("policy", "template", directory / "site")
        (directory / "site/policy.toml").write_text(POLICY)
        (directory / "site/policy.cedar").write_text(RULES)
        file = directory / "coalition.toml"
        drafter, *others = members.values()
        cards = [word for member in members.values() for word in ("--card", member.home / "card.toml")]
        run_comity(
            *("coalition", "new", "--name", "study", "--home", drafter.home, "--out", file, *cards),
            *("--taxonomy", directory / "site/taxonomy.toml", "--policy", directory / "site/policy.toml"),
        )
        for organization in others:
            run_comity("coalition", "sign", file, "--home", organization.home)
        for organization in members.values():
            run_comity("coalition", "join", file, "--home", organization.home)
            organization.start()
        for organization in members.values():
            assert organization.wait_until_ready()["ready"] is True
        yield members

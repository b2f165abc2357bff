"""Runs test coalitions in which each node is a separate libp2p process, optionally in a network namespace.

The interface is the same as in `tests/support/study_coalitions.py`.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from comity_process import DEVNULL, PIPE, ComityProcess
from command_line import run_comity
from in_process_nodes import build_clean_environment, create_short_temp_dir
from study_coalitions import StudyHarness, StudyMember


@dataclass
class ProcessMember(StudyMember):
    """A member whose node runs as a separate process, which `stop` kills."""

    network: str | None = None
    variables: dict[str, str] = field(default_factory=dict)
    pid: int = 0


class ProcessStudyHarness(StudyHarness):
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self._stack = stack

    def member(self, name: str, *options: str, network: str | None = None, **variables: str) -> ProcessMember:
        """Create a member by running `comity node init` with `options`. With no options, the node only dials out."""
        member = ProcessMember(name, self.directory / name.partition(".")[0], None, network, variables)
        options = options or ("--address", "none")
        run_comity("node", "init", "--member", name, "--purpose", "study", *options, member.home)
        return member

    def start(self, member: ProcessMember) -> None:
        log = member.home.with_suffix(".log")
        env_without_proxies = {
            name: value
            for name, value in build_clean_environment().items()
            if not name.lower().endswith("_proxy")
        }
        arguments = ["node", "start", "--home", str(member.home), "--log-file", str(log)]
        process = ComityProcess(
            arguments,
            env_without_proxies | member.variables,
            stdin=DEVNULL,
            stdout=PIPE,
            network=member.network,
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        assert "is ready" in process.stdout.readline(), log.read_text()

        def kill() -> None:
            process.kill()
            process.wait()
            member.stop = None

        member.pid = process.pid
        member.stop = kill


@contextmanager
def run_process_studies() -> Generator[ProcessStudyHarness]:
    with create_short_temp_dir() as directory, ExitStack() as stack:
        yield ProcessStudyHarness(directory, stack)

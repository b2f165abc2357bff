"""Starts and stops the child processes of `comity dev` and the demo, and waits until their nodes vote.

They end with the process that started them, however that one ends.
Each has a pipe as its standard input. The process ends when the pipe is closed: a node by `--until-eof`, another
program by `comity.node.dev.lifeline`. `comity dev` and the demo start their processes with this module.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Final

from comity.node.client import NodeClient, NodeUnreachableError
from comity.node.dev.folder import DevFolder
from comity.node.dev.interrupts import defer_interrupts
from comity.node.dev.lifeline import GRACE_PERIOD_S, signal_process_group
from comity.protocol.errors import ComityError

STARTUP_TIMEOUT_S: Final = 90.0
"""Importing libp2p and opening the store, on a slow machine."""
CONNECT_TIMEOUT_S: Final = 60.0
"""Until all nodes are connected and vote. They dial again, and begin to vote, some seconds after their start."""
POLL_S: Final = 0.05
"""Time between two looks at a condition that nothing announces."""
LINE_BYTES_MAX: Final = 16 * 1_048_576
"""The description of a project with some ten thousand assets is one line."""
TAIL_LINES: Final = 12
TAIL_BYTES: Final = 8_192


class ChildProcessFailedError(ComityError):
    """A process has ended, or did not do in time what it was started for."""

    of_lines = True


@dataclass(slots=True)
class ChildProcess:
    """A process that was started here. It leads a process group of its own."""

    name: str
    process: subprocess.Popen[bytes]
    log: Path
    _buffer: bytes = b""

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def output(self) -> IO[bytes]:
        """Its standard output, if that does not go to the log."""
        if self.process.stdout is None:
            raise ChildProcessFailedError(
                f"{self.name} writes its output to a log file, so the output can't be read directly."
            )
        return self.process.stdout

    def read_line(self, within_s: float) -> bytes:
        """The next line of its output.

        Raises:
            ProcessEndedError: the process has ended, or writes no line in time.
        """
        deadline = time.monotonic() + within_s
        while b"\n" not in self._buffer:
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0 or not select.select([self.output], [], [], remaining_s)[0]:
                raise ChildProcessFailedError(
                    f"{self.name} produced no output within {within_s:g} seconds.{self.format_log_tail()}"
                )
            data = os.read(self.output.fileno(), LINE_BYTES_MAX)
            self._buffer += data
            if not data or len(self._buffer) > LINE_BYTES_MAX:
                raise ChildProcessFailedError(f"{self.name} exited unexpectedly.{self.format_log_tail()}")
        line, _, self._buffer = self._buffer.partition(b"\n")
        return line

    def write_line(self, line: str) -> None:
        """Write a line to its input. Does nothing if the process has ended."""
        if self.process.stdin is not None:
            with contextlib.suppress(OSError):
                self.process.stdin.write(line.encode() + b"\n")
                self.process.stdin.flush()

    def format_log_tail(self) -> str:
        """The last lines of its log, to append to a sentence. Empty if the log is."""
        try:
            lines = self.log.read_bytes()[-TAIL_BYTES:].decode(errors="replace").splitlines()[-TAIL_LINES:]
        except OSError:
            return ""
        return f" Last lines of {self.log}:\n  " + "\n  ".join(lines) if lines else ""

    def wait_or_kill(self, deadline: float) -> None:
        """Wait until it has ended, and kill what is left of its group.

        Args:
            deadline: when it is killed if it has not ended by itself, on the monotonic clock. 0 kills it at once.
        """
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(timeout=max(0.0, deadline - time.monotonic()))
        signal_process_group(self.pid, signal.SIGKILL)
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                with contextlib.suppress(OSError):
                    pipe.close()


@dataclass(slots=True)
class DevProcesses:
    """All processes of one `comity dev`."""

    folder: DevFolder
    nodes: dict[str, ChildProcess] = field(default_factory=dict[str, ChildProcess])
    others: list[ChildProcess] = field(default_factory=list[ChildProcess])

    def start_nodes(self) -> None:
        """Start the three nodes and wait for them. Raise `ChildProcessFailedError` if one does not answer."""
        for member in self.folder.members:
            home = str(member.home.path)
            argv = (*get_comity_command(), "node", "start", "--home", home, "--json", "--until-eof")
            # A node that nobody knows of would write into the folder after it was cleared.
            with defer_interrupts():
                self.nodes[member.member] = start_process(
                    f"The node for {member.member}", argv, member.log, build_child_env(), speaks=True
                )
        for child in self.nodes.values():
            wait_until_node_ready(child)

    def start_child(
        self, name: str, argv: Sequence[str], log: Path, env: Mapping[str, str], **popen_options: Any
    ) -> ChildProcess:
        """Start another process, whose output goes to its log. It has to end when its standard input is closed."""
        child = start_process(name, argv, log, env, **popen_options)
        self.others.append(child)
        return child

    def wait_until_voting(self) -> None:
        """Wait until all three nodes are connected and vote.

        Raises:
            ProcessEndedError: a node has ended, or does not vote in time.
        """
        for member in self.folder.members:
            client = NodeClient.from_directory(member.home.path, "reader")
            deadline = time.monotonic() + CONNECT_TIMEOUT_S
            while not _is_voting(client):
                for child in self.nodes.values():
                    if child.process.poll() is not None:
                        raise ChildProcessFailedError(
                            f"{child.name} exited unexpectedly.{child.format_log_tail()}"
                        )
                if time.monotonic() > deadline:
                    raise ChildProcessFailedError(
                        f"Timed out after {CONNECT_TIMEOUT_S:g} seconds waiting for the node for {member.member} to"
                        " start voting."
                    )
                time.sleep(POLL_S)

    def stop_all(self) -> None:
        """End every process: first those that ask the nodes, then the nodes."""
        stop_processes(self.others)
        stop_processes(self.nodes.values())


def stop_processes(children: Collection[ChildProcess]) -> None:
    """End processes at the same time, with SIGTERM. Those that do not end in time are killed."""
    for child in children:
        signal_process_group(child.pid, signal.SIGTERM)
    deadline = time.monotonic() + 2 * GRACE_PERIOD_S
    for child in children:
        child.wait_or_kill(deadline)


def start_process(
    name: str,
    argv: Sequence[str],
    log: Path,
    env: Mapping[str, str],
    *,
    speaks: bool = False,
    **popen_options: Any,
) -> ChildProcess:
    """Start a process whose errors go to a log.

    Args:
        speaks: its output is read with `ChildProcess.read_line`, and does not go to the log.
        more: arguments for `subprocess.Popen`, such as `cwd` and `user`.

    Raises:
        ProcessEndedError: the process cannot be started.
    """
    try:
        with log.open("ab") as errors:
            process = subprocess.Popen(  # noqa: S603  the words are ours
                list(argv),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE if speaks else errors,
                stderr=errors,
                env=dict(env),
                # Ctrl-C in a terminal reaches this process alone, which ends the others in order.
                start_new_session=True,
                # These say for type checkers that the streams are bytes.
                text=None,
                encoding=None,
                errors=None,
                universal_newlines=None,
                **popen_options,
            )
    except OSError as exc:
        raise ChildProcessFailedError(f"{name} could not be started: {exc.strerror}") from exc
    return ChildProcess(name, process, log)


def get_comity_command() -> tuple[str, ...]:
    """The command `comity` of this Python, whatever is on the path."""
    return (sys.executable, "-P", "-m", "comity.node.cli")


def build_child_env(**overrides: str) -> dict[str, str]:
    """The environment for a process, without variables that name other homes or tickets."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("COMITY_")}
    return inherited | overrides


def wait_until_node_ready(node: ChildProcess) -> dict[str, Any]:
    """Wait until a node, started with `--json`, answers and listens. Returns what it says.

    Raises:
        ProcessEndedError: the node does not start, or not in time.
    """
    try:
        report: dict[str, Any] = json.loads(node.read_line(STARTUP_TIMEOUT_S))
    except ValueError as exc:
        raise ChildProcessFailedError(
            f"{node.name} printed unexpected output instead of its startup report."
        ) from exc
    if not report.get("ready"):
        message = report.get("error", {}).get("message", "")
        raise ChildProcessFailedError(f"{node.name} failed to start: {message}")
    return report


def _is_voting(client: NodeClient) -> bool:
    try:
        status = client.get_status()
    except NodeUnreachableError:
        return False
    return bool(
        status["votes"] and status["governance_complete"] and status["reachable"] == len(status["members"])
    )

"""Starts and stops the child processes of `comity dev` and the demo, and waits until their nodes are voting.

The children exit together with the process that started them, no matter how that process exits. Each child has a pipe
as its standard input, and exits when the pipe is closed. Nodes do this with `--until-eof`, and other programs with
`comity.node.dev.lifeline`.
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
"""The time limit for a node to import libp2p and open its store, allowing for a slow machine."""
CONNECT_TIMEOUT_S: Final = 60.0
"""The time limit for all nodes to connect and start voting. They redial and start voting a few seconds after startup.
"""
POLL_S: Final = 0.05
"""The polling interval for conditions that have no notification."""
LINE_BYTES_MAX: Final = 16 * 1_048_576
"""The maximum length of an output line. The description of a project with about 10,000 assets is one line."""
TAIL_LINES: Final = 12
TAIL_BYTES: Final = 8_192


class ChildProcessFailedError(ComityError):
    """A child process exited unexpectedly, or didn't do what it was started for within the time limit."""

    of_lines = True


@dataclass(slots=True)
class ChildProcess:
    """A child process started by this module, which is the leader of its own process group."""

    name: str
    process: subprocess.Popen[bytes]
    log: Path
    _buffer: bytes = b""

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def output(self) -> IO[bytes]:
        """The process's standard output stream, which is available only if it is not redirected to the log file."""
        if self.process.stdout is None:
            raise ChildProcessFailedError(
                f"{self.name} writes its output to a log file, so the output can't be read directly."
            )
        return self.process.stdout

    def read_line(self, within_s: float) -> bytes:
        """Read the next line of the process's standard output, waiting at most `within_s` seconds.

        Raises:
            `ChildProcessFailedError`: if the process has exited, or doesn't write a line in time.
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
        """Write a line to the process's standard input. This does nothing if the process has exited."""
        if self.process.stdin is not None:
            with contextlib.suppress(OSError):
                self.process.stdin.write(line.encode() + b"\n")
                self.process.stdin.flush()

    def format_log_tail(self) -> str:
        """Format the last lines of the process's log to append to an error message. Empty if the log has no lines."""
        try:
            lines = self.log.read_bytes()[-TAIL_BYTES:].decode(errors="replace").splitlines()[-TAIL_LINES:]
        except OSError:
            return ""
        return f" Last lines of {self.log}:\n  " + "\n  ".join(lines) if lines else ""

    def wait_or_kill(self, deadline: float) -> None:
        """Wait for the process to exit, and then kill whatever remains of its process group.

        Args:
            deadline: the time, on the monotonic clock, at which to kill the process if it has not exited. 0 kills it
                immediately.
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
    """All child processes of one `comity dev` session."""

    folder: DevFolder
    nodes: dict[str, ChildProcess] = field(default_factory=dict[str, ChildProcess])
    others: list[ChildProcess] = field(default_factory=list[ChildProcess])

    def start_nodes(self) -> None:
        """Start the three nodes and wait until they are ready.

        Raises:
            `ChildProcessFailedError`: if a node doesn't respond.
        """
        for member in self.folder.members:
            home = str(member.home.path)
            argv = (*get_comity_command(), "node", "start", "--home", home, "--json", "--until-eof")
            # An untracked node would keep writing to the folder after it has been cleared.
            with defer_interrupts():
                self.nodes[member.member] = start_process(
                    f"The node for {member.member}", argv, member.log, build_child_env(), speaks=True
                )
        for child in self.nodes.values():
            wait_until_node_ready(child)

    def start_child(
        self, name: str, argv: Sequence[str], log: Path, env: Mapping[str, str], **popen_options: Any
    ) -> ChildProcess:
        """Start and track a child process other than a node, sending its output to `log` by default.

        The process must exit when its standard input is closed.
        """
        child = start_process(name, argv, log, env, **popen_options)
        self.others.append(child)
        return child

    def wait_until_voting(self) -> None:
        """Wait until all three nodes are connected and voting.

        Raises:
            `ChildProcessFailedError`: if a node has exited, or doesn't start voting in time.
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
        """Stop all child processes, first the nodes' clients and then the nodes."""
        stop_processes(self.others)
        stop_processes(self.nodes.values())


def stop_processes(children: Collection[ChildProcess]) -> None:
    """Stop processes in parallel with SIGTERM, and kill any that don't exit in time."""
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
    """Start a child process whose standard error goes to a log file.

    Args:
        speaks: whether to pipe standard output for `ChildProcess.read_line` instead of sending it to the log.
        popen_options: arguments for `subprocess.Popen`, such as `cwd` and `user`.

    Raises:
        `ChildProcessFailedError`: if the process can't be started.
    """
    try:
        with log.open("ab") as errors:
            process = subprocess.Popen(  # noqa: S603  Comity builds the arguments
                list(argv),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE if speaks else errors,
                stderr=errors,
                env=dict(env),
                # Ctrl-C in a terminal should reach only the parent, which then stops its children in order.
                start_new_session=True,
                # These arguments tell type checkers that the streams are binary.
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
    """Return the command line that runs the `comity` CLI with the current Python, regardless of `PATH`."""
    return (sys.executable, "-P", "-m", "comity.node.cli")


def build_child_env(**overrides: str) -> dict[str, str]:
    """Build a child process's environment variables from the current ones, plus `overrides`.

    Inherited `COMITY_` variables are removed, because they may refer to other node directories or tickets.
    """
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("COMITY_")}
    return inherited | overrides


def wait_until_node_ready(node: ChildProcess) -> dict[str, Any]:
    """Wait until a node that was started with `--json` reports that it is ready, and return its startup report.

    Raises:
        `ChildProcessFailedError`: if the node fails to start, or doesn't start in time.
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

"""Simulates a user's terminal, for tests that run documented commands exactly as they would be typed.

The real programs run in a given directory, with the variables that earlier commands have exported.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from in_process_nodes import build_clean_environment

COMMAND_TIMEOUT_S = 180.0
"""The timeout for one command. Dagster runs take the longest."""
READY_TIMEOUT_S = 90.0
EXIT_TIMEOUT_S = 30.0
READY_MESSAGES = {"comity node start": "is ready", "dagster dev": "Serving dagster-webserver"}
"""Maps each command that stays in the foreground to the text that it prints when it is ready. A user would leave such a
command running in its own terminal.
"""


@dataclass
class Terminal:
    """A simulated shell session that remembers exported variables and keeps servers running.

    The processes in `nodes`, and any detached node, run until `close` is called. `within` is a prefix for every
    command, such as a program that runs the command as another user.
    """

    folder: Path
    within: str = ""
    exported: list[str] = field(default_factory=list[str])
    nodes: list[subprocess.Popen[str]] = field(default_factory=list[subprocess.Popen[str]])
    listeners: list[threading.Thread] = field(default_factory=list[threading.Thread])
    has_detached_node: bool = False

    def type(self, command: str, status: int = 0) -> str:
        """Run a command as if a user had typed it, and return its output.

        Args:
            status: the expected exit status.
        """
        if command.startswith("export "):
            self.exported.append(command)
            return ""
        ready = next((output for start, output in READY_MESSAGES.items() if command.startswith(start)), "")
        if ready and status == 0 and "--detach" not in command:
            return self._start(command, ready)
        if command == "comity node start --detach":
            self.has_detached_node = True
        exit_status, output = self._run(command)
        assert exit_status == status, f"{command}\nended with status {exit_status}:\n{output}"
        return output

    def _run(self, command: str) -> tuple[int, str]:
        """Run a command to completion, and return its exit status and its combined stdout and stderr."""
        result = subprocess.run(
            self._build_shell_command(command),
            cwd=self.folder,
            env=_build_terminal_environment(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=COMMAND_TIMEOUT_S,
        )
        return result.returncode, result.stdout + result.stderr

    def _start(self, command: str, ready: str) -> str:
        """Start a long-running command. Return its output once it prints `ready`. Later output goes to `node.log`."""
        with (self.folder / "node.log").open("a") as log:
            node = self._spawn(command, log)
        self.nodes.append(node)
        lines: list[str] = []
        is_ready = threading.Event()

        def listen() -> None:
            assert node.stdout is not None
            with node.stdout, (self.folder / "node.log").open("a") as log:
                for line in node.stdout:
                    log.write(line)
                    if not is_ready.is_set():
                        lines.append(line)
                        if ready in line:
                            is_ready.set()
            # The process has exited or closed its output.
            is_ready.set()

        self.listeners.append(threading.Thread(target=listen, daemon=True))
        self.listeners[-1].start()
        is_ready.wait(READY_TIMEOUT_S)
        assert lines, f"{command}\nsays nothing"
        assert ready in lines[-1], (command, lines)
        return "".join(lines)

    def _spawn(self, command: str, log: IO[str]) -> subprocess.Popen[str]:
        """Start a long-running command in its own process session, with its stderr redirected to `log`."""
        return subprocess.Popen(
            self._build_shell_command(f"exec {command}"),
            cwd=self.folder,
            env=_build_terminal_environment(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            start_new_session=True,
        )

    def _build_shell_command(self, command: str) -> list[str]:
        typed = f"{self.within} {command}" if self.within else command
        return ["bash", "-c", "\n".join(["set -eu", *self.exported, typed])]

    def close(self) -> None:
        """Stop the running nodes and other servers with SIGINT, as Ctrl-C does.

        `dagster dev` gives each of its processes a minute to exit, so whatever remains of it after `EXIT_TIMEOUT_S` is
        killed.
        """
        for node in self.nodes:
            if node.poll() is None:
                os.killpg(node.pid, signal.SIGINT)
        for node in self.nodes:
            try:
                node.wait(EXIT_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                os.killpg(node.pid, signal.SIGKILL)
                node.wait(EXIT_TIMEOUT_S)
                assert "exec dagster " in str(node.args), "it does not end as Ctrl-C asks"
        for listener in self.listeners:
            listener.join(30)
        if self.has_detached_node:
            self.has_detached_node = False
            self.type("comity node stop")


def _build_terminal_environment() -> dict[str, str]:
    """Return an environment without the caller's own settings, except `PATH`, with this virtualenv first."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return build_clean_environment(PATH=path, COLUMNS="200", NO_COLOR="1", DAGSTER_DISABLE_TELEMETRY="1")

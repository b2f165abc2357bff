"""A terminal whose `comity` commands are forked instead of importing everything again: see comity_process.py."""

from __future__ import annotations

import re
import shlex
import subprocess
from typing import IO, Any

from comity_process import PIPE, ComityProcess
from terminal import COMMAND_TIMEOUT_S, Terminal, _build_terminal_environment

_SIMPLE_COMITY_COMMAND = re.compile(r"""comity (?:[\w ./:=,@-]|'[^']*'|"[^"$`\\]*")*""")
"""A command that means the same without a shell."""


class QuickTerminal(Terminal):
    """For pages with many commands. Other programs run as in any terminal."""

    def _run(self, command: str) -> tuple[int, str]:
        if not _SIMPLE_COMITY_COMMAND.fullmatch(command):
            return super()._run(command)
        with self._fork_comity(command, stdout=PIPE, stderr=PIPE) as process:
            output = process.communicate(timeout=COMMAND_TIMEOUT_S)
            return process.wait(), "".join(output)

    def _spawn(self, command: str, log: IO[str]) -> Any:
        if not _SIMPLE_COMITY_COMMAND.fullmatch(command):
            return super()._spawn(command, log)
        return self._fork_comity(command, stdout=PIPE, stderr=log.fileno(), alone=True)

    def _fork_comity(self, command: str, **streams: Any) -> ComityProcess:
        exported = subprocess.run(
            self._build_shell_command("env -0"),
            cwd=self.folder,
            env=_build_terminal_environment(),
            capture_output=True,
            text=True,
            check=True,
        )
        variables = dict(each.split("=", 1) for each in exported.stdout.split("\0") if each)
        return ComityProcess(
            shlex.split(command)[1:], variables, stdin=subprocess.DEVNULL, folder=self.folder, **streams
        )

"""A terminal whose `comity` commands are forked instead of importing everything again: see comity_process.py."""

from __future__ import annotations

import re
import shlex
import subprocess
from typing import IO, Any

from comity_process import PIPE, ComityProcess
from terminal import COMMAND_S, Terminal, _environment

_PLAIN = re.compile(r"""comity (?:[\w ./:=,@-]|'[^']*'|"[^"$`\\]*")*""")
"""A command that means the same without a shell."""


class QuickTerminal(Terminal):
    """For pages with many commands. Other programs run as in any terminal."""

    def _run(self, command: str) -> tuple[int, str]:
        if not _PLAIN.fullmatch(command):
            return super()._run(command)
        with self._comity(command, stdout=PIPE, stderr=PIPE) as process:
            said = process.communicate(timeout=COMMAND_S)
            return process.wait(), "".join(said)

    def _begin(self, command: str, log: IO[str]) -> Any:
        if not _PLAIN.fullmatch(command):
            return super()._begin(command, log)
        return self._comity(command, stdout=PIPE, stderr=log.fileno(), alone=True)

    def _comity(self, command: str, **streams: Any) -> ComityProcess:
        exported = subprocess.run(
            self._shell("env -0"),
            cwd=self.folder,
            env=_environment(),
            capture_output=True,
            text=True,
            check=True,
        )
        variables = dict(each.split("=", 1) for each in exported.stdout.split("\0") if each)
        return ComityProcess(
            shlex.split(command)[1:], variables, stdin=subprocess.DEVNULL, folder=self.folder, **streams
        )

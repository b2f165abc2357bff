"""A faster test terminal that forks `comity` commands instead of importing Comity again for each one.

See `tests/support/comity_process.py` for how the commands are forked.
"""

from __future__ import annotations

import re
import shlex
import subprocess
from typing import IO, Any

from comity_process import PIPE, ComityProcess
from terminal import COMMAND_TIMEOUT_S, Terminal, _build_terminal_environment

_SIMPLE_COMITY_COMMAND = re.compile(r"""comity (?:[\w ./:=,@-]|'[^']*'|"[^"$`\\]*")*""")
"""Matches a `comity` command that uses no shell features, and can therefore run without a shell."""


class QuickTerminal(Terminal):
    """A terminal that forks `comity` commands, for testing manual pages that contain many of them.

    Other programs run in a shell, as they do in `Terminal`.
    """

    def _run(self, command: str) -> tuple[int, str]:
        if not _SIMPLE_COMITY_COMMAND.fullmatch(command):
            return super()._run(command)
        with self._fork_comity(command, stdout=PIPE, stderr=PIPE) as process:
            output = process.communicate(timeout=COMMAND_TIMEOUT_S)
            return process.wait(), "".join(output)

    def _spawn(self, command: str, log: IO[str]) -> Any:
        if not _SIMPLE_COMITY_COMMAND.fullmatch(command):
            return super()._spawn(command, log)
        return self._fork_comity(command, stdout=PIPE, stderr=log.fileno(), start_new_session=True)

    def _fork_comity(self, command: str, **streams: Any) -> ComityProcess:
        env_result = subprocess.run(
            self._build_shell_command("env -0"),
            cwd=self.folder,
            env=_build_terminal_environment(),
            capture_output=True,
            text=True,
            check=True,
        )
        variables = dict(entry.split("=", 1) for entry in env_result.stdout.split("\0") if entry)
        return ComityProcess(
            shlex.split(command)[1:], variables, stdin=subprocess.DEVNULL, folder=self.folder, **streams
        )

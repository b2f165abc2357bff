"""The `comity` command, as the organizations and people give it."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any, Final

from demo_main.accounts import Account
from demo_main.organizations import STUDY
from demo_main.processes import DemoError, ProcessResult, Supervisor

COMMAND_TIMEOUT_S: Final = 120.0
"""One command, with every other program of the demo running beside it."""


def get_program_path(name: str) -> str:
    """The path of a program of this environment."""
    return str(Path(sys.executable).with_name(name))


class CommandRunner:
    """Gives commands and reads their answers. May be used from several threads."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor

    def run_comity(self, account: Account, cwd: Path, *arguments: str | Path) -> Any:
        """Give a command with `--json` and return its answer.

        Raises:
            DemoError: it ends with another status than 0, or does not answer with JSON.
        """
        result = self.run(account, cwd, "comity", *arguments, "--json")
        command_line = " ".join(["comity", *map(str, arguments)])
        if result.status != 0:
            raise DemoError(
                f"{command_line}\nThe command exited with status {result.status}:\n{result.errors or result.output}"
            )
        try:
            return json.loads(result.output)
        except ValueError as exc:
            raise DemoError(
                f"{command_line}\nThe command did not print valid JSON:\n{result.output}"
            ) from exc

    def run(
        self,
        account: Account,
        cwd: Path,
        name: str,
        *arguments: str | Path,
        timeout_s: float = COMMAND_TIMEOUT_S,
    ) -> ProcessResult:
        """Run a program of this environment to its end."""
        return self._supervisor.run(
            [name if name == "comity" else get_program_path(name), *map(str, arguments)],
            account,
            {
                "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
                "LANG": "C.UTF-8",
                "HOME": str(cwd),
                "NO_COLOR": "1",
                "COMITY_COALITION": STUDY,
            },
            cwd,
            timeout_s,
        )

"""Runs `comity` commands on behalf of the demo's organizations and people."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any, Final

from demo_main.accounts import Account
from demo_main.organizations import STUDY
from demo_main.processes import DemoError, ProcessResult, Supervisor

COMMAND_TIMEOUT_S: Final = 120.0
"""The timeout for one command, which allows for all the demo's other programs running at the same time."""


def get_program_path(name: str) -> str:
    """Return the path of an executable in the current Python environment."""
    return str(Path(sys.executable).with_name(name))


class CommandRunner:
    """A thread-safe runner that executes commands as the demo's users and captures their output."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor

    def run_comity(self, account: Account, cwd: Path, *arguments: str | Path) -> Any:
        """Run a `comity` command with `--json`, and return its parsed output.

        Raises:
            `DemoError`: if the command exits with a nonzero status or does not print valid JSON.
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
        """Run an executable from the current Python environment as `account`, and wait for it to exit."""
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

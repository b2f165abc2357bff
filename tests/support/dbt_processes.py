"""Runs dbt commands in forked processes, so that tests don't import dbt for every command.

The processes are forked by `tests/support/forking_dbt.py`.
"""

from __future__ import annotations

import os
import subprocess
import sys
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from comity_process import DEVNULL, ComityProcess

DBT = str(Path(sys.executable).with_name("dbt"))
GOVERNED_DBT_COMMAND = [sys.executable, "-P", "-m", "comity.steps.dbt"]
"""The command that runs dbt under a Comity plan. The path of the plan must be the next argument."""


class DbtProcess(ComityProcess):
    """A forked dbt command, with the parts of `subprocess.Popen` that `dagster-dbt` uses. Stderr goes to stdout."""

    def __init__(
        self,
        args: Sequence[str],
        *,
        env: Mapping[str, str],
        cwd: str | Path,
        stdin: int | None = None,
        network: str | None = None,
        **_: Any,
    ) -> None:
        self.args = list(args)
        if (name := Path(self.args[0]).name) in {"dbt", "comity"}:
            arguments = [name, *self.args[1:]]
        else:
            assert self.args[: len(GOVERNED_DBT_COMMAND)] == GOVERNED_DBT_COMMAND, f"this is no dbt: {args}"
            arguments = ["held", *self.args[len(GOVERNED_DBT_COMMAND) :]]
        reads, writes = os.pipe()
        requests, requests_writer = os.pipe() if stdin == subprocess.PIPE else (DEVNULL, None)
        program = Path(__file__).with_name("forking_dbt.py")
        super().__init__(
            arguments,
            env,
            stdin=requests,
            stdout=writes,
            stderr=writes,
            folder=Path(cwd),
            network=network,
            program=program,
        )
        os.close(writes)
        if requests_writer is not None:
            os.close(requests)
            self.stdin: Any = os.fdopen(requests_writer, "wb")
        self.stdout: Any = os.fdopen(reads, "rb")
        # `dagster-dbt` closes the pipe only if its step reads the command's events.
        weakref.finalize(self, self.stdout.close)

    def read_result(self) -> subprocess.CompletedProcess[bytes]:
        with self:
            output = self.stdout.read()
            return subprocess.CompletedProcess(self.args, self.wait(), output)


def run_dbt(args: Sequence[str], folder: Path, **variables: str) -> subprocess.CompletedProcess[bytes]:
    """Run a dbt command in `folder`, and wait for it to finish."""
    return DbtProcess(args, env=os.environ | variables, cwd=folder).read_result()

"""Forks the query runners of in-process nodes from the fork server, instead of importing pandas again for each.

Nodes that run in their own process start runners as in production, and every sandbox is a new program.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from comity.node.agents import runners
from comity.node.client.runner_pipe import JobProcess
from comity_process import PIPE, ComityProcess
from fork_environment import SINGLE_THREADED_ENV

_READ_AT_STARTUP = ("PYTHONPATH", "PYTHONHASHSEED", "TZ", "LANG", "LC_ALL")


class _ForkedJobProcess(JobProcess):
    def _spawn(self) -> Any:
        if self._command[:3] != [sys.executable, "-P", "-m"] or any(
            self._environment.get(name) != SINGLE_THREADED_ENV.get(name) for name in _READ_AT_STARTUP
        ):
            return super()._spawn()
        process: Any = ComityProcess(
            self._command[2:],
            self._environment,
            stdin=PIPE,
            stdout=PIPE,
            start_new_session=True,
            folder=Path("/"),
        )
        # Jobs are written as bytes, without buffering.
        process.stdin = process.stdin.detach().detach()
        return process


def install_forked_runners() -> None:
    runners.JobProcess = _ForkedJobProcess

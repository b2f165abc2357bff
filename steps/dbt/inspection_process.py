"""Starts the dbt process that inspects a project's tables (`steps/dbt/inspection.py`), and sends it requests."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Any, Final, cast

from comity.libraries.os_utils.request_pipe import RequestPipe
from comity.libraries.sql_tracing.dbt_environment import read_dbt_setting
from comity.steps.dbt.inspection_messages import INSPECT_COMMAND, RESPONSE_PREFIX, TableRequest, TableResponse

_PARSE_CACHE: Final = "partial_parse.msgpack"


class InspectionProcess:
    """A dbt process for one project and target. It runs until `stack` is closed, and writes nothing to the project."""

    def __init__(self, project: Path, options: Sequence[str], stack: ExitStack, /, **variables: str) -> None:
        scratch = stack.enter_context(TemporaryDirectory(prefix="comity-dbt-"))
        with suppress(OSError):
            shutil.copy(project / (read_dbt_setting("TARGET_PATH") or "target") / _PARSE_CACHE, scratch)
        command = [
            *(
                sys.executable,
                "-P",
                "-m",
                "comity.steps.dbt",
                INSPECT_COMMAND,
                "run-operation",
                "comity_inspect",
            ),
            *(
                "--quiet",
                "--no-use-colors",
                "--no-write-json",
                "--no-send-anonymous-usage-stats",
                "--log-format=text",
            ),
            *("--log-level-file=none", f"--log-path={scratch}", f"--target-path={scratch}", *options),
        ]
        self._process: Any = subprocess.Popen(  # noqa: S603  # the arguments are the project's own settings
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=project,
            env=os.environ | variables,
        )
        stack.callback(self._stop)
        requests = cast("IO[bytes]", self._process.stdin)
        responses = cast("IO[bytes]", self._process.stdout)
        self._pipe = RequestPipe(requests.fileno(), responses.fileno(), prefix=RESPONSE_PREFIX)
        self._is_busy = False

    def send(self, request: TableRequest) -> TableResponse:
        """Send a request, and wait for its response. If dbt has exited, the response has an `error`."""
        self._is_busy = True
        try:
            response = self._pipe.request(request, TableResponse)
        except EOFError:
            return TableResponse(error=f"dbt exited: {' '.join(self._pipe.output)}")
        self._is_busy = False
        return response

    def _stop(self) -> None:
        if self._is_busy:
            self._process.kill()
        self._process.stdin.close()
        with self._process.stdout as output:
            output.read()
        self._process.wait()

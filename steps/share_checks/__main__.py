"""Answers one `FileCheckJob` per line of the standard input, within a memory limit, until the node closes the pipe."""

from __future__ import annotations

import resource
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from comity.libraries.os_utils.request_pipe import ResponsePipe
from comity.node.client.runner_pipe import FileCheckJob
from comity.steps.share_checks.file_checks import run_check_job

MEMORY_BYTES_MAX: Final = 2 * 1_024**3
"""About ten times what a check normally uses. A few compressed bytes can expand to any size."""


def _limit_resources() -> None:
    """Limit memory, and have the kernel stop this process rather than the node if the machine runs out."""
    # A core dump would contain decrypted rows.
    for kind, limit in ((resource.RLIMIT_DATA, MEMORY_BYTES_MAX), (resource.RLIMIT_CORE, 0)):
        # macOS has no memory limit, and the node's own limit may be lower.
        with suppress(OSError, ValueError):
            resource.setrlimit(kind, (limit, limit))
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")


def main() -> None:
    _limit_resources()
    ResponsePipe(sys.stdin.buffer, sys.stdout.buffer).serve(FileCheckJob, run_check_job)


if __name__ == "__main__":
    main()

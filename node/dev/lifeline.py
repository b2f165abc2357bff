"""Stops a child process when its parent exits, even if the parent is killed. It also implements `--until-eof`.

The child's standard input is a pipe from the parent. Nothing is written to the pipe, and the OS closes it when the
parent exits.

To get the same behavior for any program, run:

    python -m comity.node.dev.lifeline PROGRAM ARGUMENTS

The program becomes the leader of a process group, and the whole group is stopped.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from types import FrameType
from typing import Final

GRACE_PERIOD_S: Final = 10.0
"""How long a process has to exit gracefully before it is killed."""
_READ_BYTES: Final = 4_096


def build_lifeline_command(*argv: str) -> tuple[str, ...]:
    """Build a command line that runs a program and stops it when standard input is closed."""
    return (sys.executable, "-P", "-m", "comity.node.dev.lifeline", *argv)


def exit_when_stdin_closes() -> None:
    """Start a thread that stops this process when its standard input is closed.

    The thread sends SIGTERM, and forces an exit if the process is still running after `GRACE_PERIOD_S`.
    """
    threading.Thread(target=_terminate_self_on_eof, name="lifeline", daemon=True).start()


def _wait_for_stdin_eof() -> None:
    """Block until standard input is closed.

    This bypasses Python's buffered reader, whose lock would delay interpreter shutdown.
    """
    with contextlib.suppress(OSError):
        while os.read(0, _READ_BYTES):
            pass


def _terminate_self_on_eof() -> None:
    _wait_for_stdin_eof()
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait(GRACE_PERIOD_S)
    os._exit(1)


def signal_process_group(leader_pid: int, number: signal.Signals) -> None:
    """Send a signal to the process group of `leader_pid`, even if the leader itself has exited."""
    # macOS raises EPERM if all processes in the group have exited.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(leader_pid, number)


def _stop_process_group(process: subprocess.Popen[bytes]) -> None:
    signal_process_group(process.pid, signal.SIGINT)
    try:
        process.wait(GRACE_PERIOD_S)
    except subprocess.TimeoutExpired:
        signal_process_group(process.pid, signal.SIGKILL)


def _stop_process_group_on_eof(process: subprocess.Popen[bytes]) -> None:
    _wait_for_stdin_eof()
    _stop_process_group(process)


def run_with_lifeline(argv: Sequence[str]) -> int:
    """Run a program in its own process group until it exits or standard input closes, and return its exit status."""

    def exit_on_signal(_number: int, _frame: FrameType | None) -> None:
        raise SystemExit(1)

    # Defer signals that arrive during startup. Otherwise the program would be left running in an untracked process
    # group.
    early_signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: early_signals.append(number))
    process = subprocess.Popen(list(argv), stdin=subprocess.DEVNULL, start_new_session=True)  # noqa: S603  as requested
    try:
        signal.signal(signal.SIGTERM, exit_on_signal)
        for number in early_signals:
            signal.raise_signal(number)
        threading.Thread(
            target=_stop_process_group_on_eof, args=(process,), name="lifeline", daemon=True
        ).start()
        return process.wait()
    except (KeyboardInterrupt, SystemExit):
        _stop_process_group(process)
        raise
    finally:
        # Other processes in the group may still be running.
        signal_process_group(process.pid, signal.SIGKILL)
        process.wait()


if __name__ == "__main__":
    sys.exit(run_with_lifeline(sys.argv[1:]))

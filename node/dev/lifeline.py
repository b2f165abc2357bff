"""Ends a child process when its parent ends, even if the parent is killed. It also serves `--until-eof`.

The standard input is a pipe from the process that started this one. The system closes the pipe when that process ends.
Nothing is written to it.

    python -m comity.node.dev.lifeline PROGRAM ARGUMENTS

does the same for any program. The program leads a process group, and the whole group is ended.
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
"""How long a process may take to end by itself. After that it is killed."""
_READ_BYTES: Final = 4_096


def build_lifeline_command(*argv: str) -> tuple[str, ...]:
    """The command that runs a program, and ends it when the standard input is closed."""
    return (sys.executable, "-P", "-m", "comity.node.dev.lifeline", *argv)


def exit_when_stdin_closes() -> None:
    """End this process when its standard input is closed: with SIGTERM, and after `GRACE_PERIOD_S` at once."""
    threading.Thread(target=_terminate_self_on_eof, name="lifeline", daemon=True).start()


def _wait_for_stdin_eof() -> None:
    """Read the standard input to its end, without Python's buffer: its lock would delay the end of the interpreter."""
    with contextlib.suppress(OSError):
        while os.read(0, _READ_BYTES):
            pass


def _terminate_self_on_eof() -> None:
    _wait_for_stdin_eof()
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait(GRACE_PERIOD_S)
    os._exit(1)


def signal_process_group(leader_pid: int, number: signal.Signals) -> None:
    """Send a signal to the process group that `head` leads, even if that process has ended."""
    # EPERM: on macOS, if all processes of the group have ended.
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
    """Run a program in a group of its own, until it ends or the standard input is closed. Returns its exit status."""

    def exit_on_signal(_number: int, _frame: FrameType | None) -> None:
        raise SystemExit(1)

    # A signal during the start waits: the program would stay, in a group that nobody knows.
    early_signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: early_signals.append(number))
    process = subprocess.Popen(list(argv), stdin=subprocess.DEVNULL, start_new_session=True)  # noqa: S603  as asked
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
        # Other processes of the group may still run.
        signal_process_group(process.pid, signal.SIGKILL)
        process.wait()


if __name__ == "__main__":
    sys.exit(run_with_lifeline(sys.argv[1:]))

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

END_S: Final = 10.0
"""How long a process may take to end by itself. After that it is killed."""
_READ_BYTES: Final = 4_096


def lifeline_command(*words: str) -> tuple[str, ...]:
    """The command that runs a program, and ends it when the standard input is closed."""
    return (sys.executable, "-P", "-m", "comity.node.dev.lifeline", *words)


def end_with_input() -> None:
    """End this process when its standard input is closed: with SIGTERM, and after `END_S` at once."""
    threading.Thread(target=_end_this_process, name="lifeline", daemon=True).start()


def _wait_for_end_of_input() -> None:
    """Read the standard input to its end, without Python's buffer: its lock would delay the end of the interpreter."""
    with contextlib.suppress(OSError):
        while os.read(0, _READ_BYTES):
            pass


def _end_this_process() -> None:
    _wait_for_end_of_input()
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait(END_S)
    os._exit(1)


def signal_group(head: int, number: signal.Signals) -> None:
    """Send a signal to the process group that `head` leads, even if that process has ended."""
    # EPERM: on macOS, if all processes of the group have ended.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(head, number)


def _end_group(process: subprocess.Popen[bytes]) -> None:
    signal_group(process.pid, signal.SIGINT)
    try:
        process.wait(END_S)
    except subprocess.TimeoutExpired:
        signal_group(process.pid, signal.SIGKILL)


def _end_group_with_input(process: subprocess.Popen[bytes]) -> None:
    _wait_for_end_of_input()
    _end_group(process)


def run(argv: Sequence[str]) -> int:
    """Run a program in a group of its own, until it ends or the standard input is closed. Returns its exit status."""

    def ended(_number: int, _frame: FrameType | None) -> None:
        raise SystemExit(1)

    # A signal during the start waits: the program would stay, in a group that nobody knows.
    early_signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: early_signals.append(number))
    process = subprocess.Popen(list(argv), stdin=subprocess.DEVNULL, start_new_session=True)  # noqa: S603  as asked
    try:
        signal.signal(signal.SIGTERM, ended)
        for number in early_signals:
            signal.raise_signal(number)
        threading.Thread(target=_end_group_with_input, args=(process,), name="lifeline", daemon=True).start()
        return process.wait()
    except (KeyboardInterrupt, SystemExit):
        _end_group(process)
        raise
    finally:
        # Other processes of the group may still run.
        signal_group(process.pid, signal.SIGKILL)
        process.wait()


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))

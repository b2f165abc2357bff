"""Runs the command of `comity exec`, passes signals on to it, and waits for the processes that it leaves running.

A shell waits neither for `make &` nor for the `tee` of `make > >(tee FILE)`. If such a process still writes, an output
that is read now is incomplete. On Linux, processes whose parent has ended become children of this process. They count
if they are in its session, which a daemon has left. On other systems, and if this process has other children, all
processes of the command inherit one end of a pipe. They have ended when that end is closed everywhere.
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Final

LEFT_WAIT_S: Final = 60.0
"""Longest wait for processes that a command leaves running. The command itself has to wait for slower ones."""
_UNSAID_S: Final = 1.0
"""A shorter wait is not reported, because most processes end with the command."""
_PAUSE_S: Final = 0.02
SIGNALLED: Final = 128
"""The exit status in a shell is this, plus the number of the signal that ended the program."""
_PASSED_ON: Final = (
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
_OF_A_TERMINAL: Final = frozenset({signal.SIGINT, signal.SIGQUIT})
"""A terminal also sends these to the command. If they were passed on, they would arrive twice."""
_CHILDREN: Final = Path("/proc/thread-self/children")
"""The children of this thread. It is the first thread, which also gets the adopted processes."""
_WOKEN_BYTES: Final = 4_096
_SET_CHILD_SUBREAPER: Final = 36
"""prctl(2): descendants of this process become its children when their parent ends."""


@dataclass(frozen=True, slots=True)
class CommandExit:
    """The end of a command.

    Attributes:
        status: the exit status as in a shell: 128 plus the signal's number if a signal ended the command.
        left: whether processes that it started still run, and may write. This is not checked if the command failed.
    """

    status: int
    left: bool = False


def run_command(
    command: Sequence[str],
    variables: Mapping[str, str],
    say: Callable[[str], None],
    output: int | None = None,
) -> CommandExit:
    """Run a command, and wait at most `LEFT_WAIT_S` for processes that it leaves running.

    This process may have replaced a shell with `exec`, and still have the shell's children. They do not belong to the
    command.

    Args:
        variables: added to the environment of the command.
        say: gets a line if this waits for processes that are left.
        output: file descriptor for the standard output of the command, if it is not that of this process.
    """
    adopts = _try_become_subreaper()
    with _forward_signals() as signals, _track_leftover_processes(adopts=adopts) as (inherited, is_left):
        process = subprocess.Popen(  # noqa: S603  the command is what the caller asks for
            list(command), env={**os.environ, **variables}, stdout=output, pass_fds=inherited
        )
        signals.attach_process(process)
        status = _wait_for_exit(process, signals, adopts=adopts)
        if status != 0:
            return CommandExit(SIGNALLED - status if status < 0 else status)
        left = _has_leftovers_after_wait(is_left, signals, _UNSAID_S)
        if left and not signals.late:
            say(f"waiting up to {LEFT_WAIT_S:g} s for the command's child processes to exit")
            left = _has_leftovers_after_wait(is_left, signals, LEFT_WAIT_S)
        return CommandExit(0, left)


def _has_leftovers_after_wait(is_left: Callable[[], bool], signals: _SignalForwarder, wait_s: float) -> bool:
    """Whether processes are still left when the time is up, or when a signal ends the wait."""
    deadline = time.monotonic() + wait_s
    while is_left():
        if signals.late or time.monotonic() > deadline:
            return True
        time.sleep(_PAUSE_S)
    return False


@contextmanager
def _track_leftover_processes(
    *, adopts: bool
) -> Generator[tuple[tuple[int, ...], Callable[[], bool]], None, None]:
    """The file descriptors that the command must inherit, and a check whether it left processes running."""
    if adopts:
        yield (), _has_children
        return
    ours, theirs = os.pipe()

    def is_pipe_still_open() -> bool:
        nonlocal theirs
        if theirs >= 0:
            os.close(theirs)
            theirs = -1
        # Nobody writes to the pipe. It becomes readable when its other end is closed everywhere.
        return not select.select([ours], [], [], 0)[0]

    try:
        yield (theirs,), is_pipe_still_open
    finally:
        for handle in (ours, theirs):
            if handle >= 0:
                os.close(handle)


def _try_become_subreaper() -> bool:
    """Have this process adopt descendants whose parent ends. Returns whether it does, and has no other children."""
    if sys.platform != "linux" or not _CHILDREN.exists() or _has_children():
        return False
    adopted: int = ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    return adopted == 0


def _wait_for_exit(process: subprocess.Popen[bytes], signals: _SignalForwarder, *, adopts: bool) -> int:
    """Wait for a command, and return its exit status.

    Adopted processes that end before it are reaped. Otherwise a command that waits for one of them to disappear would
    wait forever.
    """
    while process.poll() is None:
        if adopts:
            for child in _CHILDREN.read_text().split():
                if int(child) != process.pid:
                    os.waitpid(int(child), os.WNOHANG)
        signals.wait_for_signal()
    return process.returncode


def _has_children() -> bool:
    """Whether a child of this process in its session still runs."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    # None of them disappears meanwhile, because nobody else reaps them.
    return any(os.getsid(int(child)) == os.getsid(0) for child in _CHILDREN.read_text().split())


@dataclass(slots=True)
class _SignalForwarder:
    """Passes signals on to the command. Signals that arrive before it starts are passed on when it has started.

    `late`: a signal arrived when the command had ended. `woken`: a file descriptor that becomes readable when a signal
    has arrived, or a child has ended.
    """

    woken: int
    late: bool = False
    _process: subprocess.Popen[bytes] | None = None
    _waiting: list[int] = field(default_factory=list[int])

    def attach_process(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        for number in self._waiting:
            self._forward_signal(process, number)

    def wait_for_signal(self) -> None:
        """Wait for a signal that has arrived since the last call.

        This does not wait for a child: a signal that arrives just before such a call would be noticed only after it.
        """
        select.select([self.woken], [], [])
        os.read(self.woken, _WOKEN_BYTES)

    def handle_signal(self, number: int, _frame: FrameType | None) -> None:
        process = self._process
        if process is not None and process.returncode is not None:
            self.late = True
        elif number in _OF_A_TERMINAL and os.isatty(0):
            return
        elif process is None:
            self._waiting.append(number)
        else:
            self._forward_signal(process, number)

    def _forward_signal(self, process: subprocess.Popen[bytes], number: int) -> None:
        try:
            os.kill(process.pid, number)
        except ProcessLookupError:
            # The command has ended. Its exit status will be read next.
            self.late = True
        except PermissionError:
            # The command runs as another user, as with `sudo`. It ends by itself.
            return


def _handle_sigchld(_number: int, _frame: FrameType | None) -> None:
    """Do nothing: `woken` becomes readable when the signal arrives."""


@contextmanager
def _forward_signals() -> Generator[_SignalForwarder, None, None]:
    woken, wakes = os.pipe()
    os.set_blocking(wakes, False)
    signals = _SignalForwarder(woken)
    # Signals that are ignored, as under nohup, stay ignored in the command.
    heard = [number for number in _PASSED_ON if signal.getsignal(number) is not signal.SIG_IGN]
    before = {number: signal.signal(number, signals.handle_signal) for number in heard}
    # Some programs start others with SIGCHLD ignored. Then the system would report no exit status of the command.
    before[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, _handle_sigchld)
    wakeup_before = signal.set_wakeup_fd(wakes, warn_on_full_buffer=False)
    try:
        yield signals
    finally:
        signal.set_wakeup_fd(wakeup_before)
        for number, handler in before.items():
            signal.signal(number, handler)
        os.close(woken)
        os.close(wakes)

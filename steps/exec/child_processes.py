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

LEFTOVER_WAIT_S: Final = 60.0
"""Longest wait for processes that a command leaves running. The command itself has to wait for slower ones."""
_SILENT_WAIT_S: Final = 1.0
"""A shorter wait is not reported, because most processes end with the command."""
_POLL_INTERVAL_S: Final = 0.02
SIGNAL_EXIT_BASE: Final = 128
"""The exit status in a shell is this, plus the number of the signal that ended the program."""
_FORWARDED_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
_TERMINAL_SIGNALS: Final = frozenset({signal.SIGINT, signal.SIGQUIT})
"""A terminal also sends these to the command. If they were passed on, they would arrive twice."""
_CHILDREN_FILE: Final = Path("/proc/thread-self/children")
"""The children of this thread. It is the first thread, which also gets the adopted processes."""
_WAKEUP_READ_BYTES: Final = 4_096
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
    has_leftovers: bool = False


def run_command(
    command: Sequence[str],
    variables: Mapping[str, str],
    notify: Callable[[str], None],
    output: int | None = None,
) -> CommandExit:
    """Run a command, and wait at most `LEFTOVER_WAIT_S` for processes that it leaves running.

    This process may have replaced a shell with `exec`, and still have the shell's children. They do not belong to the
    command.

    Args:
        variables: added to the environment of the command.
        say: gets a line if this waits for processes that are left.
        output: file descriptor for the standard output of the command, if it is not that of this process.
    """
    is_subreaper = _try_become_subreaper()
    with (
        _forward_signals() as forwarder,
        _track_leftover_processes(is_subreaper=is_subreaper) as (inherited_fds, check_leftovers),
    ):
        process = subprocess.Popen(  # noqa: S603  the command is what the caller asks for
            list(command), env={**os.environ, **variables}, stdout=output, pass_fds=inherited_fds
        )
        forwarder.attach_process(process)
        status = _wait_for_exit(process, forwarder, is_subreaper=is_subreaper)
        if status != 0:
            return CommandExit(SIGNAL_EXIT_BASE - status if status < 0 else status)
        has_leftovers = _has_leftovers_after_wait(check_leftovers, forwarder, _SILENT_WAIT_S)
        if has_leftovers and not forwarder.has_late_signal:
            notify(f"waiting up to {LEFTOVER_WAIT_S:g} s for the command's child processes to exit")
            has_leftovers = _has_leftovers_after_wait(check_leftovers, forwarder, LEFTOVER_WAIT_S)
        return CommandExit(0, has_leftovers)


def _has_leftovers_after_wait(
    check_leftovers: Callable[[], bool], forwarder: _SignalForwarder, wait_s: float
) -> bool:
    """Whether processes are still left when the time is up, or when a signal ends the wait."""
    deadline = time.monotonic() + wait_s
    while check_leftovers():
        if forwarder.has_late_signal or time.monotonic() > deadline:
            return True
        time.sleep(_POLL_INTERVAL_S)
    return False


@contextmanager
def _track_leftover_processes(
    *, is_subreaper: bool
) -> Generator[tuple[tuple[int, ...], Callable[[], bool]], None, None]:
    """The file descriptors that the command must inherit, and a check whether it left processes running."""
    if is_subreaper:
        yield (), _has_children
        return
    read_fd, write_fd = os.pipe()

    def is_pipe_still_open() -> bool:
        nonlocal write_fd
        if write_fd >= 0:
            os.close(write_fd)
            write_fd = -1
        # Nobody writes to the pipe. It becomes readable when its other end is closed everywhere.
        return not select.select([read_fd], [], [], 0)[0]

    try:
        yield (write_fd,), is_pipe_still_open
    finally:
        for handle in (read_fd, write_fd):
            if handle >= 0:
                os.close(handle)


def _try_become_subreaper() -> bool:
    """Have this process adopt descendants whose parent ends. Returns whether it does, and has no other children."""
    if sys.platform != "linux" or not _CHILDREN_FILE.exists() or _has_children():
        return False
    result: int = ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    return result == 0


def _wait_for_exit(
    process: subprocess.Popen[bytes], forwarder: _SignalForwarder, *, is_subreaper: bool
) -> int:
    """Wait for a command, and return its exit status.

    Adopted processes that end before it are reaped. Otherwise a command that waits for one of them to disappear would
    wait forever.
    """
    while process.poll() is None:
        if is_subreaper:
            for child in _CHILDREN_FILE.read_text().split():
                if int(child) != process.pid:
                    os.waitpid(int(child), os.WNOHANG)
        forwarder.wait_for_signal()
    return process.returncode


def _has_children() -> bool:
    """Whether a child of this process in its session still runs."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    # None of them disappears meanwhile, because nobody else reaps them.
    return any(os.getsid(int(child)) == os.getsid(0) for child in _CHILDREN_FILE.read_text().split())


@dataclass(slots=True)
class _SignalForwarder:
    """Passes signals on to the command. Signals that arrive before it starts are passed on when it has started.

    `late`: a signal arrived when the command had ended. `woken`: a file descriptor that becomes readable when a signal
    has arrived, or a child has ended.
    """

    wakeup_fd: int
    has_late_signal: bool = False
    _process: subprocess.Popen[bytes] | None = None
    _pending_signals: list[int] = field(default_factory=list[int])

    def attach_process(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        for signum in self._pending_signals:
            self._forward_signal(process, signum)

    def wait_for_signal(self) -> None:
        """Wait for a signal that has arrived since the last call.

        This does not wait for a child: a signal that arrives just before such a call would be noticed only after it.
        """
        select.select([self.wakeup_fd], [], [])
        os.read(self.wakeup_fd, _WAKEUP_READ_BYTES)

    def handle_signal(self, signum: int, _frame: FrameType | None) -> None:
        process = self._process
        if process is not None and process.returncode is not None:
            self.has_late_signal = True
        elif signum in _TERMINAL_SIGNALS and os.isatty(0):
            return
        elif process is None:
            self._pending_signals.append(signum)
        else:
            self._forward_signal(process, signum)

    def _forward_signal(self, process: subprocess.Popen[bytes], signum: int) -> None:
        try:
            os.kill(process.pid, signum)
        except ProcessLookupError:
            # The command has ended. Its exit status will be read next.
            self.has_late_signal = True
        except PermissionError:
            # The command runs as another user, as with `sudo`. It ends by itself.
            return


def _handle_sigchld(_signum: int, _frame: FrameType | None) -> None:
    """Do nothing: `woken` becomes readable when the signal arrives."""


@contextmanager
def _forward_signals() -> Generator[_SignalForwarder, None, None]:
    wakeup_read_fd, wakeup_write_fd = os.pipe()
    os.set_blocking(wakeup_write_fd, False)
    forwarder = _SignalForwarder(wakeup_read_fd)
    # Signals that are ignored, as under nohup, stay ignored in the command.
    handled_signals = [
        signum for signum in _FORWARDED_SIGNALS if signal.getsignal(signum) is not signal.SIG_IGN
    ]
    previous_handlers = {signum: signal.signal(signum, forwarder.handle_signal) for signum in handled_signals}
    # Some programs start others with SIGCHLD ignored. Then the system would report no exit status of the command.
    previous_handlers[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, _handle_sigchld)
    previous_wakeup_fd = signal.set_wakeup_fd(wakeup_write_fd, warn_on_full_buffer=False)
    try:
        yield forwarder
    finally:
        signal.set_wakeup_fd(previous_wakeup_fd)
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
        os.close(wakeup_read_fd)
        os.close(wakeup_write_fd)

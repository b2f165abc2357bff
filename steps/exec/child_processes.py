"""Runs the command for `comity exec`, forwards signals to it, and waits for the processes it leaves running.

A shell doesn't wait for `make &`, or for the `tee` in `make > >(tee FILE)`. If such a process is still writing, an
output that is read immediately would be incomplete. There are two ways to wait for these processes:

- On Linux, `comity exec` adopts the command's orphaned descendants as its own children, and waits for them. It doesn't
  wait for daemons, because they run in a different session.
- On other systems, or if `comity exec` already has other children, the command and its descendants inherit one end of a
  pipe. The wait is over when all of them have closed the pipe by exiting.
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
"""The longest wait for processes that a command leaves running. The command itself must wait for slower processes."""
_SILENT_WAIT_S: Final = 1.0
"""A wait shorter than this isn't reported, because most child processes exit together with the command."""
_POLL_INTERVAL_S: Final = 0.02
SIGNAL_EXIT_BASE: Final = 128
"""When a signal kills a program, a shell reports this number plus the signal number as the exit status."""
_FORWARDED_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
_TERMINAL_SIGNALS: Final = frozenset({signal.SIGINT, signal.SIGQUIT})
"""A terminal sends these signals to the command directly, so forwarding them would deliver them twice."""
_CHILDREN_FILE: Final = Path("/proc/thread-self/children")
"""Lists the children of the current thread. This is the main thread, which also receives adopted processes."""
_WAKEUP_READ_BYTES: Final = 4_096
_SET_CHILD_SUBREAPER: Final = 36
"""The prctl(2) option that makes this process adopt its orphaned descendants."""


@dataclass(frozen=True, slots=True)
class CommandExit:
    """The result of running a command.

    Attributes:
        status: the exit status as a shell reports it, which is 128 plus the signal number if a signal killed the
            command.
        has_leftovers: whether processes that the command started are still running and may write. This isn't checked if
            the command failed.
    """

    status: int
    has_leftovers: bool = False


def run_command(
    command: Sequence[str],
    variables: Mapping[str, str],
    notify: Callable[[str], None],
    output: int | None = None,
) -> CommandExit:
    """Run a command, then wait up to `LEFTOVER_WAIT_S` for any processes that it leaves running.

    If this process replaced a shell through `exec`, it may have inherited the shell's children. Those children don't
    count as part of the command.

    Args:
        variables: variables to add to the command's environment.
        notify: called with a message when this function waits for leftover processes.
        output: the file descriptor for the command's standard output. Defaults to that of this process.
    """
    is_subreaper = _try_become_subreaper()
    with (
        _forward_signals() as forwarder,
        _track_leftover_processes(is_subreaper=is_subreaper) as (inherited_fds, check_leftovers),
    ):
        process = subprocess.Popen(  # noqa: S603  runs the caller's own command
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
    """Wait for leftover processes to exit, and return whether any remain after the timeout or a signal."""
    deadline = time.monotonic() + wait_s
    while check_leftovers():
        if forwarder.has_late_signal or time.monotonic() > deadline:
            return True
        time.sleep(_POLL_INTERVAL_S)
    return False


@contextmanager
def _track_leftover_processes(*, is_subreaper: bool) -> Generator[tuple[tuple[int, ...], Callable[[], bool]]]:
    """Yield the file descriptors for the command to inherit, and a function that checks for leftover processes."""
    if is_subreaper:
        yield (), _has_children
        return
    read_fd, write_fd = os.pipe()

    def is_pipe_still_open() -> bool:
        nonlocal write_fd
        if write_fd >= 0:
            os.close(write_fd)
            write_fd = -1
        # Nothing is ever written to the pipe, so it becomes readable only when every copy of the write end is closed.
        return not select.select([read_fd], [], [], 0)[0]

    try:
        yield (write_fd,), is_pipe_still_open
    finally:
        for handle in (read_fd, write_fd):
            if handle >= 0:
                os.close(handle)


def _try_become_subreaper() -> bool:
    """Try to make this process adopt its orphaned descendants, and return whether that succeeded.

    This works only on Linux, and is attempted only if the process has no other children.
    """
    if sys.platform != "linux" or not _CHILDREN_FILE.exists() or _has_children():
        return False
    result: int = ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    return result == 0


def _wait_for_exit(
    process: subprocess.Popen[bytes], forwarder: _SignalForwarder, *, is_subreaper: bool
) -> int:
    """Wait for a command to exit, and return its exit status.

    While waiting, reap any of the command's orphaned descendants that have become children of this process and have
    exited. Otherwise they would remain as zombies, and a command that waits for one of them to disappear would hang.
    """
    while process.poll() is None:
        if is_subreaper:
            for child in _CHILDREN_FILE.read_text().split():
                if int(child) != process.pid:
                    os.waitpid(int(child), os.WNOHANG)
        forwarder.wait_for_signal()
    return process.returncode


def _has_children() -> bool:
    """Reap exited children, then check whether any child process is still running in this process's session."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    # No child can disappear during this check, because nothing else reaps them.
    return any(os.getsid(int(child)) == os.getsid(0) for child in _CHILDREN_FILE.read_text().split())


@dataclass(slots=True)
class _SignalForwarder:
    """A signal handler that forwards signals to the command, queuing any that arrive before the command starts.

    Attributes:
        wakeup_fd: a file descriptor that becomes readable when a signal arrives or a child exits.
        has_late_signal: whether a signal arrived after the command had exited.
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
        """Block until at least one signal, such as `SIGCHLD`, has arrived since the previous call.

        Use this method instead of a blocking wait for the child process. If a signal arrived just before a blocking
        wait began, it wouldn't be handled until the child exited.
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
            # The command has already exited. Its exit status is read next.
            self.has_late_signal = True
        except PermissionError:
            # The command runs as another user, for example under `sudo`, so it has to exit on its own.
            return


def _handle_sigchld(_signum: int, _frame: FrameType | None) -> None:
    """Do nothing. Having a `SIGCHLD` handler is enough to make the signal wake up the main loop."""


@contextmanager
def _forward_signals() -> Generator[_SignalForwarder]:
    wakeup_read_fd, wakeup_write_fd = os.pipe()
    os.set_blocking(wakeup_write_fd, False)
    forwarder = _SignalForwarder(wakeup_read_fd)
    # Signals that are already ignored, for example under `nohup`, remain ignored in the command.
    handled_signals = [
        signum for signum in _FORWARDED_SIGNALS if signal.getsignal(signum) is not signal.SIG_IGN
    ]
    previous_handlers = {signum: signal.signal(signum, forwarder.handle_signal) for signum in handled_signals}
    # Some programs start their children with `SIGCHLD` ignored, which would discard the command's exit status.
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

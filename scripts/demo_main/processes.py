"""Runs the demo's processes as the right OS users, with timeouts, and stops them however the demo exits."""

from __future__ import annotations

import signal
import subprocess
import threading
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from comity.node.dev.interrupts import defer_interrupts
from comity.node.dev.lifeline import signal_process_group
from comity.node.dev.processes import ChildProcess, start_process, stop_processes
from comity.protocol.errors import ComityError
from comity_process import ComityProcess
from demo_main.accounts import Account

UMASK: Final = 0o022
"""Partners must be able to read the exchange folder. Everything else is under folders with mode 0700."""


class DemoError(ComityError):
    """An error that stops the demo, with a message that explains the reason to the user."""


@dataclass(frozen=True, slots=True)
class ProcessResult:
    """The exit status, standard output, and standard error of a process that has exited."""

    status: int
    output: str
    errors: str


class Supervisor:
    """A supervisor that starts the demo's processes and stops them all. Several threads may run programs at once."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._programs: set[subprocess.Popen[str] | ComityProcess] = set()
        self._children: list[ChildProcess] = []
        self._ended = False

    def run(
        self, argv: Sequence[str], account: Account, env: Mapping[str, str], cwd: Path, timeout_s: float
    ) -> ProcessResult:
        """Run a program, wait for it to exit, and return its status and output.

        If `argv[0]` is just `comity`, the command is forked from a process that has already imported Comity, which
        saves a second.

        Raises:
            `DemoError`: if the program times out, or the demo is shutting down.
        """
        with self._guard_process_start():
            process = _spawn_process(argv, account, env, cwd)
            self._programs.add(process)
        try:
            output, errors = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            raise DemoError(f"{' '.join(argv)} timed out after {timeout_s:g} s.") from None
        finally:
            signal_process_group(process.pid, signal.SIGKILL)
            # Call `communicate` again to drain the remaining output and close the pipes.
            process.communicate()
            with self._lock:
                self._programs.discard(process)
        return ProcessResult(process.returncode, output, errors)

    def start(
        self,
        name: str,
        argv: Sequence[str],
        account: Account,
        env: Mapping[str, str],
        cwd: Path,
        log: Path,
        **more: Any,
    ) -> ChildProcess:
        """Start a long-running process, which must exit when its standard input is closed.

        Args:
            more: Additional keyword arguments for `start_process`.

        Raises:
            `DemoError`: if the demo is shutting down.
        """
        with self._guard_process_start():
            account.write_file(log, b"")
            child = start_process(
                name, argv, log, env, cwd=cwd, umask=UMASK, **account.get_subprocess_options(), **more
            )
            self._children.append(child)
        return child

    def kill(self, child: ChildProcess) -> None:
        """Kill a process immediately, to simulate a power failure."""
        child.wait_or_kill(deadline=0)
        self._children.remove(child)

    def stop(self, children: Sequence[ChildProcess]) -> None:
        """Stop the given processes gracefully, and stop tracking them."""
        stop_processes(children)
        # Forget the processes only afterward, so that `stop_all` retries if Ctrl-C interrupted the call above.
        self._children = [child for child in self._children if child not in children]

    def stop_all(self) -> None:
        """Stop every process, and refuse to start any more."""
        with self._lock:
            self._ended = True
            programs = list(self._programs)
        for process in programs:
            signal_process_group(process.pid, signal.SIGKILL)
        for process in programs:
            process.wait()
        self.stop(self._children)

    @contextmanager
    def _guard_process_start(self) -> Generator[None]:
        with defer_interrupts(), self._lock:
            if self._ended:
                raise DemoError("The demo is shutting down.")
            yield


def _spawn_process(
    argv: Sequence[str], account: Account, env: Mapping[str, str], cwd: Path
) -> subprocess.Popen[str] | ComityProcess:
    if argv[0] == "comity":
        return ComityProcess(
            argv[1:],
            env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
            folder=cwd,
            user=account.uid,
            umask=UMASK,
        )
    return subprocess.Popen(
        list(argv),
        cwd=cwd,
        env=dict(env),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        errors="replace",
        start_new_session=True,
        umask=UMASK,
        **account.get_subprocess_options(),
    )

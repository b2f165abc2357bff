"""`comity` in processes of their own that import nothing anew: see forking_comity.py, which is what starts them.

Tests use it, and the demo for its commands.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import json
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Final, Self

from fork_environment import SINGLE_THREADED_ENV

PIPE: Final = subprocess.PIPE
DEVNULL: Final = subprocess.DEVNULL
FORK_SERVER_SCRIPT: Final = Path(__file__).with_name("forking_comity.py")


class ComityProcess:
    """A command that runs or ran, with what tests use of `subprocess.Popen`.

    Args:
        words: the command, without `comity`.
        stdin, stdout, stderr: PIPE, DEVNULL, an open file's number, or None for the stream of the tests.
        alone: it leads a session of its own, as a service does.
        folder: where it runs, if not where the tests do.
        user: the number of the user and group that it becomes; root alone may say it.
        network: the file of the network namespace that it enters; root alone may say it.
        program: the program that forks for it.
    """

    def __init__(  # noqa: PLR0913  # as many as Popen has
        self,
        words: Sequence[str],
        environment: Mapping[str, str],
        *,
        stdin: int | None = None,
        stdout: int | None = None,
        stderr: int | None = None,
        alone: bool = False,
        folder: Path | None = None,
        user: int | None = None,
        umask: int | None = None,
        network: str | None = None,
        program: Path = FORK_SERVER_SCRIPT,
    ) -> None:
        self.returncode: int | None = None
        self._pid: int | None = None
        self._heard = threading.Lock()
        self.stdin: IO[str] | None = None
        self.stdout: IO[str] | None = None
        self.stderr: IO[str] | None = None
        ours, theirs = os.pipe()
        self._end = os.fdopen(ours, "rb", buffering=0)
        handles, child_fds = [theirs], []
        for number, (name, stream_option) in enumerate(
            {"stdin": stdin, "stdout": stdout, "stderr": stderr}.items()
        ):
            if stream_option is None or stream_option >= 0:
                child_fds.append(number if stream_option is None else stream_option)
                continue
            if stream_option == DEVNULL:
                handle = os.open(os.devnull, os.O_RDWR)
            else:
                reads, writes = os.pipe()
                handle, mine = (reads, writes) if name == "stdin" else (writes, reads)
                mode = "w" if name == "stdin" else "r"
                setattr(self, name, os.fdopen(mine, mode, encoding="utf-8", errors="replace"))
            handles.append(handle)
            child_fds.append(handle)
        request = {
            "words": list(words),
            "environment": dict(environment),
            "folder": str(folder or Path.cwd()),
            "alone": alone,
            "user": user,
            "umask": umask,
            "network": network,
        }
        try:
            _send_fork_request(program, json.dumps(request).encode(), (*child_fds, theirs))
        finally:
            for handle in handles:
                os.close(handle)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._close_streams()
        self.wait()

    @property
    def pid(self) -> int:
        """Its process id. For the first one, everything has to be imported."""
        while self._pid is None:
            select.select([self._end], [], [])
            self._read_status_pipe()
        return self._pid

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def wait(self, timeout: float | None = None) -> int:
        """Its exit status; the number of the signal that ended it, negative."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while self.returncode is None:
            remaining_s = None if deadline is None else max(0.0, deadline - time.monotonic())
            if not select.select([self._end], [], [], remaining_s)[0]:
                raise subprocess.TimeoutExpired("comity", timeout or 0.0)
            self._read_status_pipe()
        return self.returncode

    def _read_status_pipe(self) -> None:
        """Take up what is told next, if another thread has not: first its process id, then its exit status."""
        with self._heard:
            if self.returncode is not None or not select.select([self._end], [], [], 0)[0]:
                return
            line = self._end.readline()
            if not line:
                raise ChildProcessError("the process from which comity is forked has ended")
            if self._pid is None:
                self._pid = int(line)
            else:
                self.returncode = int(line)
                self._end.close()

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def communicate(self, words: str = "", timeout: float | None = None) -> tuple[str, str]:
        """Give it its input, and read what it says to its end."""
        outputs = {"stdout": "", "stderr": ""}

        def read_stream(name: str, stream: IO[str]) -> None:
            outputs[name] = stream.read()

        readers = [
            threading.Thread(target=read_stream, args=(name, stream), daemon=True)
            for name in outputs
            if (stream := getattr(self, name)) is not None and not stream.closed
        ]
        for reader in readers:
            reader.start()
        if self.stdin is not None and not self.stdin.closed:
            with contextlib.suppress(BrokenPipeError), self.stdin:
                self.stdin.write(words)
        try:
            self.wait(timeout)
        except subprocess.TimeoutExpired:
            self.kill()
            self.wait()
            raise
        for reader in readers:
            reader.join(timeout)
            assert not reader.is_alive(), "somebody else still holds its output"
        self._close_streams()
        return outputs["stdout"], outputs["stderr"]

    def _close_streams(self) -> None:
        for stream in (self.stdin, self.stdout, self.stderr):
            if stream is not None:
                with contextlib.suppress(BrokenPipeError):
                    stream.close()


_request_lock = threading.Lock()


def _send_fork_request(program: Path, request: bytes, handles: Sequence[int]) -> None:
    with _request_lock:
        server_socket = _start_fork_server(program)
        socket.send_fds(server_socket, [len(request).to_bytes(4, "big")], list(handles))
        server_socket.sendall(request)


@functools.cache
def _start_fork_server(path: Path) -> socket.socket:
    ours, theirs = socket.socketpair()
    purpose = ["tests"] if "_pytest" in sys.modules else []
    with theirs:
        program = subprocess.Popen(
            [sys.executable, "-P", str(path), str(theirs.fileno()), *purpose],
            pass_fds=[theirs.fileno()],
            stdin=DEVNULL,
            # Byte code serves all who cannot write it, and later programs.
            env=SINGLE_THREADED_ENV | {"PYTHONDONTWRITEBYTECODE": ""},
        )

    def stop_server() -> None:
        ours.close()
        program.wait()

    atexit.register(stop_server)
    return ours

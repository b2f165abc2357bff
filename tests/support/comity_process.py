"""Runs `comity` commands in separate processes without paying the import cost each time.

The processes are forked by `tests/support/forking_comity.py`. Both the tests and the demo use this module.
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
    """A forked `comity` command, with the parts of the `subprocess.Popen` interface that tests use.

    Args:
        arguments: The command's arguments, without `comity`.
        stdin, stdout, stderr: `PIPE`, `DEVNULL`, an open file descriptor, or `None` to inherit the test's stream.
        start_new_session: Whether the process starts its own session, as a service does.
        folder: The working directory. Defaults to the test's working directory.
        user: The user and group ID to run as. Requires root.
        network: The path of the network namespace to enter. Requires root.
        program: The fork server script that starts the process.
    """

    def __init__(  # noqa: PLR0913  # mirrors the parameters of Popen
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        stdin: int | None = None,
        stdout: int | None = None,
        stderr: int | None = None,
        start_new_session: bool = False,
        folder: Path | None = None,
        user: int | None = None,
        umask: int | None = None,
        network: str | None = None,
        program: Path = FORK_SERVER_SCRIPT,
    ) -> None:
        self.returncode: int | None = None
        self._pid: int | None = None
        self._exit_status_lock = threading.Lock()
        self.stdin: IO[str] | None = None
        self.stdout: IO[str] | None = None
        self.stderr: IO[str] | None = None
        parent_end, child_end = os.pipe()
        self._end = os.fdopen(parent_end, "rb", buffering=0)
        handles = [child_end]
        child_fds = []
        for number, (name, stream_option) in enumerate(
            {"stdin": stdin, "stdout": stdout, "stderr": stderr}.items()
        ):
            if stream_option is None or stream_option >= 0:
                child_fds.append(number if stream_option is None else stream_option)
                continue
            if stream_option == DEVNULL:
                handle = os.open(os.devnull, os.O_RDWR)
            else:
                read_fd, write_fd = os.pipe()
                handle, parent_fd = (read_fd, write_fd) if name == "stdin" else (write_fd, read_fd)
                mode = "w" if name == "stdin" else "r"
                setattr(self, name, os.fdopen(parent_fd, mode, encoding="utf-8", errors="replace"))
            handles.append(handle)
            child_fds.append(handle)
        request = {
            "words": list(arguments),
            "environment": dict(environment),
            "folder": str(folder or Path.cwd()),
            "alone": start_new_session,
            "user": user,
            "umask": umask,
            "network": network,
        }
        try:
            _send_fork_request(program, json.dumps(request).encode(), (*child_fds, child_end))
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
        """The process ID. For the first process, this blocks until the fork server has finished its imports."""
        while self._pid is None:
            select.select([self._end], [], [])
            self._read_status_pipe()
        return self._pid

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and return its exit status, or the negated signal number if it was killed."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while self.returncode is None:
            remaining_s = None if deadline is None else max(0.0, deadline - time.monotonic())
            if not select.select([self._end], [], [], remaining_s)[0]:
                raise subprocess.TimeoutExpired("comity", timeout or 0.0)
            self._read_status_pipe()
        return self.returncode

    def _read_status_pipe(self) -> None:
        """Read the fork server's next message, unless another thread already has.

        The first message is the process ID, and the second is the exit status.
        """
        with self._exit_status_lock:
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

    def communicate(self, input_text: str = "", timeout: float | None = None) -> tuple[str, str]:
        """Write `input_text` to the process's standard input, wait for it to exit, and return its stdout and stderr."""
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
                self.stdin.write(input_text)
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
    parent_end, child_end = socket.socketpair()
    purpose = ["tests"] if "_pytest" in sys.modules else []
    with child_end:
        program = subprocess.Popen(
            [sys.executable, "-P", str(path), str(child_end.fileno()), *purpose],
            pass_fds=[child_end.fileno()],
            stdin=DEVNULL,
            # Write bytecode caches, which benefit later programs and processes that can't write the caches themselves.
            env=SINGLE_THREADED_ENV | {"PYTHONDONTWRITEBYTECODE": ""},
        )

    def stop_server() -> None:
        parent_end.close()
        program.wait()

    atexit.register(stop_server)
    return parent_end

"""Provides a `comity` executable that runs its command in the fork server, for tests that run shell scripts."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import sys
import threading
from collections.abc import Generator
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingUnixStreamServer

from comity_process import ComityProcess
from in_process_nodes import create_short_temp_dir

REQUEST_BYTES_MAX = 200_000
_LAUNCHER = """\
#!{python} -IS
import json, os, socket, sys

if sys.argv[1:3] == ["node", "start"]:
    os.execv({program!r}, sys.argv)
with socket.socket(socket.AF_UNIX) as server:
    server.connect({address!r})
    socket.send_fds(server, [b"."], [0, 1, 2])
    server.sendall(json.dumps([sys.argv[1:], dict(os.environ), os.getcwd(), os.umask(0)]).encode() + b"\\n")
    sys.exit(int(server.recv(16)))
"""


class _CommandHandler(BaseRequestHandler):
    """Runs one launcher's command with the launcher's streams, and kills the command if the launcher dies."""

    def handle(self) -> None:
        stdin, stdout, stderr = streams = socket.recv_fds(self.request, 1, 3)[1]
        with self.request.makefile("rb") as reader:
            arguments, environment, folder, umask = json.loads(reader.readline(REQUEST_BYTES_MAX))
        process = ComityProcess(
            arguments,
            environment,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            folder=Path(folder),
            umask=umask,
        )
        for stream in streams:
            os.close(stream)
        assert process.pid
        reporter = threading.Thread(target=self._report_exit, args=(process,))
        reporter.start()
        with contextlib.suppress(ConnectionError, ProcessLookupError):
            self.request.recv(1)
            if process.returncode is None:
                os.kill(process.pid, signal.SIGKILL)
        reporter.join()

    def _report_exit(self, process: ComityProcess) -> None:
        with contextlib.suppress(ConnectionError):
            self.request.sendall(b"%d" % process.wait())


@contextlib.contextmanager
def serve_forked_launcher() -> Generator[Path]:
    """Yield a directory to put first on `PATH`.

    The launcher doesn't forward signals, so it runs `comity node start` with the real executable.
    """
    with create_short_temp_dir() as folder:
        launcher = folder / "comity"
        address = str(folder / "socket")
        program = str(Path(sys.executable).with_name("comity"))
        launcher.write_text(_LAUNCHER.format(python=sys.executable, program=program, address=address))
        launcher.chmod(0o700)
        with ThreadingUnixStreamServer(address, _CommandHandler) as server:
            server.daemon_threads = True
            threading.Thread(target=server.serve_forever, daemon=True).start()
            try:
                yield folder
            finally:
                server.shutdown()

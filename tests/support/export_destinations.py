"""Provides a local, an S3, and an SFTP destination for `comity export`, with a network that can stall.

The servers run on loopback, and the environment is cleared of this machine's own credentials and settings.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from pathlib import Path

import fsspec.config
import pytest

from s3_server import create_s3_client, run_s3_server
from sftp_server import SftpServer, run_sftp_server

PREVIOUS = b"the previous export\n"


class StallingRelay:
    """Forwards TCP connections to a loopback port, and stops forwarding once clients have sent `limit` bytes."""

    def __init__(self, target_port: int) -> None:
        self.limit: float = float("inf")
        self.stalled = threading.Event()
        self._target_port = target_port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets: list[socket.socket] = []
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def reset(self) -> None:
        """Drop all connections, and forward new ones without a limit."""
        self.limit = float("inf")
        while self._sockets:
            with contextlib.suppress(OSError), self._sockets.pop() as connection:
                connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        with contextlib.suppress(OSError), self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)
        self.reset()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._sockets.append(client)
                server = socket.create_connection(("127.0.0.1", self._target_port))
                self._sockets.append(server)
                for arguments in ((client, server, True), (server, client, False)):
                    threading.Thread(target=self._forward, args=arguments, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket, is_limited: bool) -> None:  # noqa: FBT001
        with contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65_536):
                if is_limited:
                    self.limit -= len(data)
                    if self.limit < 0:
                        self.stalled.set()
                        return
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)


@dataclass
class Destination:
    """A directory or bucket that initially contains only `vendor.csv`, with the content `PREVIOUS`.

    Attributes:
        variables: the environment variables with which another process can access the destination.
        read_all: returns the name and content of each file, including hidden files.
    """

    base: str
    read_all: Callable[[], dict[str, bytes]]
    variables: dict[str, str] = field(default_factory=dict)
    relay: StallingRelay | None = None
    server: SftpServer | None = None
    list_s3_uploads: Callable[[], list[object]] = list

    @property
    def url(self) -> str:
        return f"{self.base}/vendor.csv"


def set_variables(patch: pytest.MonkeyPatch, variables: dict[str, str]) -> None:
    """Set environment variables, and make fsspec read them again."""
    for name, value in variables.items():
        patch.setenv(name, value)
    for scheme in ("s3", "sftp"):
        patch.setitem(fsspec.config.conf, scheme, {})
    fsspec.config.set_conf_env(fsspec.config.conf)


def isolate_credentials(patch: pytest.MonkeyPatch, home: Path) -> dict[str, str]:
    """Hide this machine's SSH and AWS settings, and return the variables that do the same for another process."""
    for name in list(os.environ):
        if name.startswith(("AWS_", "FSSPEC_", "SSH_")):
            patch.delenv(name)
    (home / ".ssh").mkdir(parents=True, exist_ok=True)
    variables = {"HOME": str(home), "AWS_EC2_METADATA_DISABLED": "true"}
    set_variables(patch, variables)
    return variables


@contextlib.contextmanager
def open_destination(
    kind: str,
    directory: Path,
    *,
    denied_requests: str = "",
    refusal: Callable[[dict[str, str]], int | None] | None = None,
) -> Generator[Destination]:
    """Start a `local`, `s3`, or `sftp` destination, and configure this process for it.

    `denied_requests` is passed to `run_sftp_server`, and `refusal` to `run_s3_server`.
    """
    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as stack:
        isolation = isolate_credentials(patch, directory / "home")
        if kind == "local":
            (directory / "outbound").mkdir()
            destination = _fill_folder(directory / "outbound", "")
        elif kind == "s3":
            destination = _start_s3(stack, refusal)
        else:
            server = stack.enter_context(run_sftp_server(denied_requests))
            relay = stack.enter_context(contextlib.closing(StallingRelay(server.port)))
            (directory / "home/.ssh/known_hosts").write_text(f"[127.0.0.1]:{relay.port} {server.host_key}\n")
            destination = _fill_folder(server.folder, f"sftp://{server.user}@127.0.0.1:{relay.port}")
            destination.variables = {"FSSPEC_SFTP_KEY_FILENAME": str(server.client_key_file)}
            destination.relay = relay
            destination.server = server
        destination.variables |= isolation
        set_variables(patch, destination.variables)
        yield destination


def _fill_folder(folder: Path, prefix: str) -> Destination:
    (folder / "vendor.csv").write_bytes(PREVIOUS)
    return Destination(
        f"{prefix}{folder}", lambda: {path.name: path.read_bytes() for path in folder.iterdir()}
    )


def _start_s3(
    stack: contextlib.ExitStack, refusal: Callable[[dict[str, str]], int | None] | None
) -> Destination:
    options = stack.enter_context(run_s3_server(refusal))
    relay = StallingRelay(int(options["endpoint_url"].rpartition(":")[2]))
    stack.callback(relay.close)
    files = create_s3_client(options)
    files.call_s3(
        "create_bucket", Bucket="outbound", CreateBucketConfiguration={"LocationConstraint": "eu-west-1"}
    )
    files.pipe_file("outbound/vendor.csv", PREVIOUS)

    def read_all() -> dict[str, bytes]:
        entries = files.call_s3("list_objects", Bucket="outbound")["Contents"]
        return {
            entry["Key"]: files.cat_file(f"outbound/{entry['Key']}", None, 0, entry["Size"])
            for entry in entries
        }

    variables = {
        "AWS_ACCESS_KEY_ID": options["key"],
        "AWS_SECRET_ACCESS_KEY": options["secret"],
        "AWS_DEFAULT_REGION": "eu-west-1",
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{relay.port}",
        "AWS_MAX_ATTEMPTS": "1",
    }
    return Destination(
        "s3://outbound",
        read_all,
        variables,
        relay,
        list_s3_uploads=lambda: files.call_s3("list_multipart_uploads", Bucket="outbound").get("Uploads", []),
    )

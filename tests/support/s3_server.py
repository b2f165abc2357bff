"""Runs a mock S3 server (Moto) on loopback, and provides `fsspec` options that connect only to it."""

from __future__ import annotations

import http.client
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import fsspec
from moto.server import ThreadedMotoServer

from comity.node.dev.processes import build_child_env, start_process, stop_processes
from ports import find_free_ports
from waiting import PollTimer

SECRET = "secret-of-nobody"
"""Moto accepts any key."""


@dataclass(frozen=True)
class S3Bucket:
    """The URL of a directory in a test's own S3 bucket, and the `fsspec` options for accessing it."""

    address: str
    options: dict[str, Any]


@contextmanager
def run_s3_server(refusal: Callable[[dict[str, str]], int | None] | None = None) -> Generator[dict[str, Any]]:
    """Run a mock S3 server in a thread, and yield `fsspec` options with its endpoint and credentials.

    `refusal` receives a request's query parameters and returns an HTTP status with which to reject the request, or
    `None` to accept it. Use it to simulate an object store that doesn't support an operation.
    """
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    moto = server._server.app

    def handle_request(request: dict[str, Any], begin: Any) -> Any:
        status = refusal and refusal(dict(parse_qsl(request["QUERY_STRING"], keep_blank_values=True)))
        if not status:
            return moto(request, begin)
        code = {400: "InvalidRequest", 403: "AccessDenied", 405: "MethodNotAllowed", 501: "NotImplemented"}[
            status
        ]
        begin(f"{status} {code}", [("Content-Type", "application/xml")])
        return [f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode()]

    server._server.app = handle_request
    try:
        host, port = server.get_host_and_port()
        # All Moto servers in a process share their buckets, so reset them.
        connection = http.client.HTTPConnection(host, port, timeout=10)
        connection.request("POST", "/moto-api/reset")
        assert connection.getresponse().status == http.HTTPStatus.OK
        connection.close()
        yield _build_fsspec_options(port)
    finally:
        server.stop()


@contextmanager
def run_s3_subprocess(folder: Path) -> Generator[dict[str, Any]]:
    """Run a mock S3 server in a subprocess, and yield the `fsspec` options for it.

    Use this instead of `run_s3_server` for clients that hold the GIL while they wait, such as `deltalake`.
    """
    (port,) = find_free_ports(1)
    log = folder / "moto.log"
    wait = PollTimer(60)
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    child = start_process("moto", command, log, build_child_env())
    try:
        while "Running on" not in log.read_text():
            wait.pause(log.read_text())
        yield _build_fsspec_options(port)
    finally:
        stop_processes([child])


def _build_fsspec_options(port: int) -> dict[str, Any]:
    return {
        "key": "nobody",
        "secret": SECRET,
        "endpoint_url": f"http://127.0.0.1:{port}",
        "client_kwargs": {"region_name": "eu-west-1"},
        "config_kwargs": {"connect_timeout": 5, "retries": {"max_attempts": 0}},
    }


def create_bucket(options: dict[str, Any], name: str) -> S3Bucket:
    """Create an empty bucket, and return the location of the directory `study` in it."""
    files: Any = fsspec.filesystem("s3", use_listings_cache=False, **options)
    files.mkdir(name)
    return S3Bucket(f"s3://{name}/study", options)


def create_s3_client(options: dict[str, Any]) -> Any:
    return fsspec.filesystem("s3", use_listings_cache=False, **options)


def set_versioning(options: dict[str, Any], name: str, status: str = "Enabled") -> None:
    create_s3_client(options).call_s3(
        "put_bucket_versioning", Bucket=name, VersioningConfiguration={"Status": status}
    )


def read_all_object_versions(options: dict[str, Any], name: str) -> list[bytes]:
    """Return the contents of every object version in a bucket."""
    files = create_s3_client(options)
    versions = files.call_s3("list_object_versions", Bucket=name).get("Versions", ())
    return [
        files.cat_file(f"{name}/{entry['Key']}", entry["VersionId"], 0, entry["Size"]) for entry in versions
    ]

"""A mock HTTP proxy on loopback and TLS certificates for the servers behind it, for tests of proxy support.

No host outside loopback is ever contacted.
"""

from __future__ import annotations

import contextlib
import ipaddress
import select
import socket
import ssl
import threading
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

PROXY_VARIABLES = ("http_proxy", "https_proxy", "all_proxy", "no_proxy")


@dataclass
class Proxy:
    """A running mock proxy's URL, and the request line and `Proxy-Authorization` header of each request to it."""

    url: str
    requests: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])


@contextmanager
def run_proxy(ports_by_address: Mapping[str, int], refusal_status: int = 0) -> Generator[Proxy]:
    """Run a mock HTTP proxy that forwards requests to servers on loopback.

    Args:
        ports_by_address: maps each `host:port` that the proxy recognizes to the port of a server on loopback.
        refusal_status: if nonzero, the HTTP status with which the proxy rejects every request.
    """

    class Handler(BaseHTTPRequestHandler):
        def log_message(self, format: str, *args: object) -> None:  # noqa: A002
            """Suppress request logging."""

        def _connect_upstream(self, address: str) -> socket.socket | None:
            proxy_state.requests.append((self.requestline, self.headers.get("Proxy-Authorization", "")))
            if refusal_status or address not in ports_by_address:
                self.send_error(refusal_status or 502)
                return None
            return socket.create_connection(("127.0.0.1", ports_by_address[address]))

        def do_CONNECT(self) -> None:
            upstream = self._connect_upstream(self.path)
            if upstream is not None:
                self.send_response(200)
                self.end_headers()
                relay_bytes(self.connection, upstream)
            self.close_connection = True

        def do_POST(self) -> None:
            address, _, path = self.path.removeprefix("http://").partition("/")
            upstream = self._connect_upstream(address)
            if upstream is not None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                head = f"POST /{path} HTTP/1.0\r\n{self.headers.as_string()}".replace("\n", "\r\n")
                upstream.sendall(head.replace("\r\r\n", "\r\n").encode() + body)
                relay_bytes(self.connection, upstream)
            self.close_connection = True

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    proxy_state = Proxy(f"http://user:p%40ss@127.0.0.1:{server.server_port}")
    with serve_in_thread(server):
        yield proxy_state


def relay_bytes(first: socket.socket, second: socket.socket) -> None:
    """Relay bytes between two sockets in both directions until either side closes."""
    with second, contextlib.suppress(OSError):
        while True:
            for sender in select.select([first, second], [], [], 10)[0]:
                data = sender.recv(65_536)
                if not data:
                    return
                (second if sender is first else first).sendall(data)


@contextmanager
def serve_in_thread(server: ThreadingHTTPServer) -> Iterator[None]:
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True)
    thread.start()
    try:
        yield
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@contextmanager
def use_proxy_environment(url: str = "", **more: str) -> Generator[None]:
    """Temporarily set the HTTP and HTTPS proxy variables to `url`, and fail on any non-loopback name lookup."""
    getaddrinfo = socket.getaddrinfo

    def resolve_loopback_only(host: Any, *args: Any, **options: Any) -> Any:
        assert host in ("127.0.0.1", "::1", "localhost"), f"{host} would be contacted"
        return getaddrinfo(host, *args, **options)

    with pytest.MonkeyPatch.context() as patch:
        for name in PROXY_VARIABLES:
            patch.delenv(name, raising=False)
            patch.delenv(name.upper(), raising=False)
        patch.setattr(socket, "getaddrinfo", resolve_loopback_only)
        for name, value in {"HTTPS_PROXY": url, "HTTP_PROXY": url, **more}.items():
            patch.setenv(name, value)
        yield


def enable_tls(server: ThreadingHTTPServer, directory: Path, *names: str) -> Path:
    """Enable TLS on `server` with a self-signed certificate for `names`, and return the PEM file to trust.

    `names` can contain host names and IPv6 addresses.
    """
    file = write_self_signed_certificate(directory, *names)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(file)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    return file


def write_self_signed_certificate(directory: Path, *names: str, critical: bool = True) -> Path:
    """Write a PEM file with a new key and a self-signed certificate for `names`, and return its path.

    `names` can contain host names and IPv6 addresses.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "test")])
    alt_names: list[x509.GeneralName] = [
        x509.IPAddress(ipaddress.ip_address(name)) if ":" in name else x509.DNSName(name) for name in names
    ]
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName(alt_names), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=critical)
        .sign(key, hashes.SHA256())
    )
    file = directory / "server.pem"
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    file.write_bytes(private + certificate.public_bytes(serialization.Encoding.PEM))
    return file

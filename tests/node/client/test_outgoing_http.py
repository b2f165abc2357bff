"""Tests outbound HTTP connections: which servers are reached through a proxy, and what is sent to the proxy."""

from __future__ import annotations

import base64
import contextlib
import http.server
import itertools
import ssl
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from comity.libraries.os_utils.outgoing_http import HttpRoute
from comity.libraries.os_utils.proxy_settings import find_environment_proxy
from comity.protocol.errors import ConfigError
from proxies import enable_tls, run_proxy, serve_in_thread, use_proxy_environment


@pytest.mark.parametrize(
    ("exceptions", "host", "is_proxied"),
    [
        ("", "dagster.example", True),
        ("", "localhost", False),
        ("", "app.localhost", False),
        ("", "127.8.0.1", False),
        ("", "::1", False),
        ("", "::ffff:127.0.0.1", False),
        ("*", "dagster.example", False),
        ("other.example, dagster.example", "dagster.example", False),
        (".example", "dagster.example", False),
        ("*.example", "dagster.example", False),
        ("ster.example", "dagster.example", True),
        ("dagster.example:443", "dagster.example", False),
        ("dagster.example:444", "dagster.example", True),
        ("10.0.0.0/8", "10.1.2.3", False),
        ("10.0.0.0/8", "11.1.2.3", True),
        ("2001:db8::/32", "2001:db8::1", False),
        ("[2001:db8::1]:443", "2001:db8::1", False),
        ("2001:db8::2", "2001:db8::1", True),
    ],
)
def test_proxy_is_used_except_for_no_proxy_hosts(exceptions: str, host: str, *, is_proxied: bool) -> None:
    with use_proxy_environment("http://proxy.example:3128", NO_PROXY=exceptions):
        proxy = find_environment_proxy("https", host, 443)
        assert (proxy is not None) == is_proxied


def test_proxy_is_read_from_standard_environment_variables() -> None:
    with use_proxy_environment("", ALL_PROXY="proxy.example"):
        assert str(find_environment_proxy("https", "dagster.example", 443)) == "proxy.example:80"
    with use_proxy_environment("http://proxy.example:1", https_proxy="http://[2001:db8::1]:2"):
        assert str(find_environment_proxy("https", "dagster.example", 443)) == "[2001:db8::1]:2"
    for invalid_url in ("socks5://me:secret@proxy.example", "http://:1", "http://me:secret@proxy.example:x"):
        with (
            use_proxy_environment(invalid_url),
            pytest.raises(
                ConfigError, match=r"^HTTPS_PROXY must be a proxy URL in the format http://"
            ) as excinfo,
        ):
            find_environment_proxy("https", "dagster.example", 443)
        assert "secret" not in str(excinfo.value)


class _Greeter(http.server.BaseHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Say nothing."""

    def do_POST(self) -> None:
        data = f"{self.headers['Host']} {self.path} {self.headers.get('Proxy-Authorization')}".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


@pytest.fixture
def server() -> http.server.ThreadingHTTPServer:
    return http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Greeter)


def fetch_greeting(url: str) -> str:
    return HttpRoute(urlsplit(url)).send({}, b"", 10, 1_000).body.decode()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "line", "expected"),
    [
        ("https://dagster.example/x?y", "CONNECT dagster.example:443 HTTP/1.1", "dagster.example /x?y None"),
        ("https://[2001:db8::1]:8443", "CONNECT [2001:db8::1]:8443 HTTP/1.1", "[2001:db8::1]:8443 / None"),
    ],
)
def test_https_request_uses_connect_tunnel(
    server: http.server.ThreadingHTTPServer, tmp_path: Path, url: str, line: str, expected: str
) -> None:
    trusted_certificate = enable_tls(server, tmp_path, "dagster.example", "2001:db8::1")
    ports = {line.split()[1]: server.server_port}
    with (
        serve_in_thread(server),
        run_proxy(ports) as proxy,
        use_proxy_environment(proxy.url, SSL_CERT_FILE=str(trusted_certificate)),
    ):
        assert fetch_greeting(url) == expected
        who = base64.b64encode(b"user:p@ss").decode()
        assert proxy.requests == [(line, f"Basic {who}")]


def test_http_request_uses_proxy_except_for_loopback(server: http.server.ThreadingHTTPServer) -> None:
    ports = {"dagster.example:3000": server.server_port}
    with serve_in_thread(server), run_proxy(ports) as proxy, use_proxy_environment(proxy.url):
        assert fetch_greeting("http://dagster.example:3000/x").startswith("dagster.example:3000 /x")
        # A server of this machine is reached directly.
        assert fetch_greeting(f"http://127.0.0.1:{server.server_port}/x").startswith("127.0.0.1")
        assert len(proxy.requests) == 1


def test_proxy_rejection_is_reported_with_status() -> None:
    refused = pytest.raises(OSError, match="the proxy returned 407 Proxy Authentication Required")
    with run_proxy({}, refusal_status=407) as proxy, use_proxy_environment(proxy.url), refused:
        fetch_greeting("https://dagster.example")


def test_certificate_verification_is_consistent_across_python_versions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    default_flags = context.verify_flags
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    monkeypatch.setattr(ssl, "create_default_context", lambda cafile: context)
    with run_proxy({}) as proxy, use_proxy_environment(proxy.url), pytest.raises(ConnectionError):
        fetch_greeting("https://dagster.example")
    assert (context.verify_flags, context.verify_mode, context.check_hostname) == (
        default_flags,
        ssl.CERT_REQUIRED,
        True,
    )


def create_raw_server(chunks: Iterable[bytes]) -> http.server.ThreadingHTTPServer:
    """Create a server that responds to a GET request with `chunks`, which include the status line and headers."""

    class Handler(_Greeter):
        def do_GET(self) -> None:
            with contextlib.suppress(OSError):
                for chunk in chunks:
                    self.wfile.write(chunk)

    return http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)


def test_endless_response_is_cut_at_size_limit() -> None:
    server = create_raw_server(itertools.chain([b"HTTP/1.1 200 OK\r\n\r\n"], itertools.repeat(b"abc")))
    with serve_in_thread(server):
        response = HttpRoute(urlsplit(f"http://127.0.0.1:{server.server_port}")).send({}, None, 60, 4)
    assert (response.status, response.body) == (200, b"abca")


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize(
    ("start", "repeated"),
    [(b"HTTP/1.1 200 OK\r\n\r\n", b"a"), (b"", b"HTTP/1.1 100 Continue\r\n\r\n")],
    ids=["body", "headers"],
)
def test_endless_response_fails_at_deadline(
    tmp_path: Path, scheme: str, start: bytes, repeated: bytes
) -> None:
    server = create_raw_server(itertools.chain([start], itertools.repeat(repeated)))
    ca_file = str(enable_tls(server, tmp_path, "localhost")) if scheme == "https" else ""
    with serve_in_thread(server), pytest.raises(ConnectionError, match="timed out"):
        HttpRoute(urlsplit(f"{scheme}://localhost:{server.server_port}")).send({}, None, 0.5, 2**40, ca_file)


@pytest.mark.parametrize(("token", "response"), [("secret\n", b""), ("valid", b"secret\r\n\r\n")])
def test_error_quotes_neither_header_nor_response(token: str, response: bytes) -> None:
    server = create_raw_server([response])
    route = HttpRoute(urlsplit(f"http://127.0.0.1:{server.server_port}/secret"))
    with serve_in_thread(server), pytest.raises(ConnectionError) as caught:
        route.send({"Authorization": token}, None, 60, 100)
    assert "secret" not in str(caught.value)

"""Sends HTTP requests to external servers, such as a webhook, with a deadline and a limit on the response's size.

Requests go straight to httpx's transport, which doesn't follow redirects, decompress responses, or log URLs. HTTPS
servers are reached through a proxy with a CONNECT tunnel, so the proxy cannot read the traffic.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import SplitResult

from comity import __version__
from comity.libraries.os_utils.proxy_settings import DEFAULT_PORTS, Proxy, find_environment_proxy
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    import httpx

TIMEOUT_MESSAGE: Final = "the request timed out"
_DEFAULT_HEADERS: Final = {"Accept-Encoding": "identity", "User-Agent": f"comity/{__version__}"}


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """A response whose `body` ends at the size limit. Header names are case-insensitive."""

    status: int
    reason: str
    headers: Mapping[str, str]
    body: bytes


class HttpRoute:
    """An HTTP or HTTPS URL, and the proxy that the environment specifies for it.

    Raises:
        `ConfigError`: if the proxy is not in the format `http://HOST:PORT`.
    """

    def __init__(self, url: SplitResult) -> None:
        self._url = url
        self._host = url.hostname or ""
        self._proxy = find_environment_proxy(url.scheme, self._host, url.port or DEFAULT_PORTS[url.scheme])

    def __str__(self) -> str:
        """Return a suffix for error messages that identifies the proxy, or an empty string if there is no proxy."""
        return f" (via the proxy {self._proxy})" if self._proxy is not None else ""

    def send(
        self,
        headers: Mapping[str, str],
        body: bytes | None,
        timeout_s: float,
        bytes_max: int,
        ca_file: str = "",
    ) -> HttpResponse:
        """Send a GET request, or a POST if there is a body, and read up to `bytes_max` bytes of the response.

        The timeout includes reading the response. If `ca_file` is set, its certificates are trusted instead of the
        system's.

        Raises:
            ConnectionError: if there is no complete response. The message quotes no header, path, or response.
            `ConfigError`: if `ca_file` is invalid.
        """
        import httpx

        deadline = time.monotonic() + timeout_s

        def trace(event: str, info: dict[str, Any]) -> None:
            if event == "connection.connect_tcp.complete":
                _shut_down_at(deadline, info["return_value"].get_extra_info("socket"), cleanup)
            if event == "http11.send_request_headers.started" and ":" in self._host:
                _bracket_proxied_address(info["request"].url, self._host)

        try:
            with (
                _create_transport(self._url, self._proxy, ca_file) as transport,
                contextlib.ExitStack() as cleanup,
            ):
                all_headers = httpx.Headers(_DEFAULT_HEADERS)
                all_headers.update(httpx.Headers(headers, encoding="latin-1"))
                request = httpx.Request(
                    "GET" if body is None else "POST",
                    self._url.geturl(),
                    headers=all_headers,
                    content=body,
                    extensions={"timeout": httpx.Timeout(timeout_s).as_dict(), "trace": trace},
                )
                response = transport.handle_request(request)
                data = _read_body(response, bytes_max)
        except (httpx.HTTPError, httpx.InvalidURL, OSError, ValueError) as exc:
            is_late = time.monotonic() >= deadline
            raise ConnectionError(TIMEOUT_MESSAGE if is_late else _describe_failure(exc)) from None
        # A response without a length looks complete when the deadline cuts it off.
        if time.monotonic() >= deadline:
            raise ConnectionError(TIMEOUT_MESSAGE)
        return HttpResponse(response.status_code, response.reason_phrase, response.headers, data)


def send_http_request(
    url: SplitResult,
    headers: Mapping[str, str],
    body: bytes | None,
    timeout_s: float,
    bytes_max: int,
    ca_file: str = "",
) -> tuple[int, bytes]:
    """Call a JSON API with `HttpRoute.send`, and return the status and body. Error messages include the URL."""
    route = HttpRoute(url)
    try:
        response = route.send({"Accept": "application/json", **headers}, body, timeout_s, bytes_max, ca_file)
    except ConnectionError as exc:
        raise ConnectionError(f"No response from {url.geturl()}{route}: {exc}") from exc
    return response.status, response.body


def _create_transport(url: SplitResult, proxy: Proxy | None, ca_file: str) -> httpx.HTTPTransport:
    import httpx

    # Loading the trusted certificates is slow, and plain HTTP needs none.
    context = (
        _create_ssl_context(ca_file) if url.scheme == "https" else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    )
    if proxy is None:
        return httpx.HTTPTransport(verify=context)
    return httpx.HTTPTransport(verify=context, proxy=httpx.Proxy(f"http://{proxy}", headers=proxy.headers))


def _create_ssl_context(ca_file: str) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=ca_file or None)
    except OSError as exc:
        raise ConfigError(f"Cannot read CA certificates from {ca_file}: {exc.strerror}.") from exc
    # Python 3.13 sets this flag, which rejects the root certificates of some TLS-inspecting proxies as malformed.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _shut_down_at(deadline: float, connection: socket.socket, cleanup: contextlib.ExitStack) -> None:
    """Shut down a connection at the deadline, unless `cleanup` exits first.

    httpx's timeouts are not enough, because they restart with every byte of an endless response.
    """
    # The TLS handshake detaches the original socket object.
    duplicate = cleanup.enter_context(connection.dup())

    def shut_down() -> None:
        with contextlib.suppress(OSError):
            duplicate.shutdown(socket.SHUT_RDWR)

    timer = threading.Timer(deadline - time.monotonic(), shut_down)
    timer.start()
    cleanup.callback(timer.join)
    cleanup.callback(timer.cancel)


def _bracket_proxied_address(url: Any, host: str) -> None:
    """Add the brackets that httpcore omits around an IPv6 address in a request to a proxy."""
    if not url.target.startswith(b"/") and b"[" + host.encode() not in url.target:
        url.target = url.target.replace(host.encode(), f"[{host}]".encode(), 1)


def _read_body(response: httpx.Response, bytes_max: int) -> bytes:
    data = bytearray()
    chunks = response.iter_raw()
    while len(data) < bytes_max and (chunk := next(chunks, b"")):
        data += chunk
    return bytes(data[:bytes_max])


def _describe_failure(error: Exception) -> str:
    """Explain why a request failed. httpx's own messages are not used, because they may quote a secret."""
    import httpx

    if isinstance(error, httpx.ProxyError):
        status = int(str(error).split()[0])
        return f"the proxy returned {status} {httpx.codes.get_reason_phrase(status)}"
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, OSError):
        cause = cause.__context__
    if isinstance(cause, ssl.SSLCertVerificationError):
        return f"this machine doesn't trust the TLS certificate: {cause.verify_message}"
    if isinstance(cause, socket.gaierror):
        return "the hostname can't be resolved from this machine"
    if cause is not None and cause.strerror:
        return cause.strerror
    return type(error).__name__

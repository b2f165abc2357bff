"""Opens HTTP connections to external servers, such as a webhook, honoring the proxy environment variables.

HTTPS_PROXY, HTTP_PROXY, ALL_PROXY, and NO_PROXY work as they do in other programs, in uppercase or lowercase. Loopback
addresses are never proxied. HTTPS servers are reached through a CONNECT tunnel, so the proxy cannot read the traffic.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import ipaddress
import socket
import ssl
import threading
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final
from urllib.parse import SplitResult, unquote, urlsplit

from comity.protocol.errors import ConfigError

_DEFAULT_PORTS: Final = {"http": 80, "https": 443}


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy. `headers` contains the authorization header if the proxy's URL includes credentials."""

    host: str
    port: int
    headers: Mapping[str, str] = field(default_factory=dict[str, str], repr=False)

    def __str__(self) -> str:
        return f"{_bracket_ipv6_host(self.host)}:{self.port}"


@dataclass(frozen=True, slots=True)
class HttpRoute:
    """Everything needed to send a request to a URL: an unopened connection, the request target, and proxy headers."""

    connection: http.client.HTTPConnection
    target: str
    headers: Mapping[str, str]
    proxy: Proxy | None = None

    def __str__(self) -> str:
        """Return a suffix for error messages that identifies the proxy, or an empty string if there is no proxy."""
        return f" (via the proxy {self.proxy})" if self.proxy is not None else ""


def build_http_route(url: SplitResult, timeout_s: float, ca_file: str = "") -> HttpRoute:
    """Prepare an unopened connection to an HTTP or HTTPS URL, through a proxy if the environment specifies one.

    If `ca_file` is set, its certificates are trusted instead of the system's.

    Raises:
        `ConfigError`: if the environment specifies a proxy that is not in the format `http://HOST:PORT`.
    """
    host = url.hostname or ""
    port = url.port or _DEFAULT_PORTS[url.scheme]
    target = (url.path or "/") + (f"?{url.query}" if url.query else "")
    proxy = find_environment_proxy(url.scheme, host, port)
    if url.scheme == "https":
        return HttpRoute(_TunnelingHTTPSConnection(host, port, timeout_s, proxy, ca_file), target, {}, proxy)
    if proxy is None:
        return HttpRoute(http.client.HTTPConnection(host, port, timeout=timeout_s), target, {})
    connection = http.client.HTTPConnection(proxy.host, proxy.port, timeout=timeout_s)
    return HttpRoute(connection, f"http://{_bracket_ipv6_host(host)}:{port}{target}", proxy.headers, proxy)


def send_http_request(
    url: SplitResult,
    headers: Mapping[str, str],
    body: bytes | None,
    timeout_s: float,
    bytes_max: int,
    ca_file: str = "",
) -> tuple[int, bytes]:
    """Send one request to a JSON API, and return the status and up to `bytes_max` bytes. Redirects are not followed.

    The request is a POST if it has a body. The timeout includes reading the whole response.

    Raises:
        ConnectionError: if there is no complete response. The message includes no header values.
        `ConfigError`: if the proxy or `ca_file` is invalid.
    """
    route = build_http_route(url, timeout_s, ca_file)
    sockets = list[socket.socket | None]()
    defaults = {"Accept": "application/json", "User-Agent": "comity"}
    timer = threading.Timer(timeout_s, lambda: shut_down_sockets(route.connection.sock, *sockets))
    timer.start()
    try:
        route.connection.request(
            "POST" if body else "GET", route.target, body, {**defaults, **headers, **route.headers}
        )
        # Save the socket for the timer, because the connection drops its reference while the final response is being
        # read.
        sockets.append(route.connection.sock)
        with route.connection.getresponse() as response:
            return response.status, response.read(bytes_max)
    except (OSError, http.client.HTTPException, ValueError) as exc:
        reason = exc if isinstance(exc, OSError) else type(exc).__name__
        raise ConnectionError(f"No response from {url.geturl()}{route}: {reason}") from exc
    finally:
        timer.cancel()
        route.connection.close()


def shut_down_sockets(*sockets: socket.socket | None) -> None:
    """Shut down sockets to unblock any thread that is waiting on them.

    A socket's own timeout is not enough, because it restarts with every byte of an endless response.
    """
    for connection in filter(None, sockets):
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)


def find_environment_proxy(scheme: str, host: str, port: int) -> Proxy | None:
    """Return the proxy that the environment specifies for a server, or `None` to connect directly.

    Raises:
        `ConfigError`: if the proxy is not in the format `http://HOST:PORT`.
    """
    proxies = urllib.request.getproxies_environment()
    text = proxies.get(scheme) or proxies.get("all")
    if not text or is_loopback(host) or should_bypass_proxy(host, port):
        return None
    try:
        return parse_proxy_url(text)
    except ValueError:
        # The value may contain a password, so the message does not include it.
        variable = f"{scheme if proxies.get(scheme) else 'all'}_proxy".upper()
        raise ConfigError(f"{variable} must be a proxy URL in the format http://HOST:PORT.") from None


def parse_proxy_url(text: str, password: bytes = b"") -> Proxy:
    """Parse a proxy URL in the format `http://USER:PASSWORD@HOST:PORT`. The password can also be passed separately.

    Raises:
        ValueError: if the URL is malformed. The message may include part of the password.
    """
    parts = urlsplit(text if "://" in text else f"http://{text}")
    # If the password contains a slash, the text before the slash would be mistaken for the port.
    if parts.scheme != "http" or not parts.hostname or text.count("@") != parts.netloc.count("@"):
        raise ValueError
    credentials = (
        unquote(parts.username or "").encode() + b":" + (password or unquote(parts.password or "").encode())
    )
    encoded = base64.b64encode(credentials).decode()
    headers = {"Proxy-Authorization": f"Basic {encoded}"} if parts.username is not None else {}
    return Proxy(parts.hostname, parts.port or _DEFAULT_PORTS["http"], headers)


class _TunnelingHTTPSConnection(http.client.HTTPSConnection):
    """An HTTPS connection that tunnels through a proxy if one is given.

    Before Python 3.12, the standard library's tunnel sends IPv6 addresses in a format that proxies don't understand.
    """

    def __init__(self, host: str, port: int, timeout_s: float, proxy: Proxy | None, ca_file: str) -> None:
        try:
            self._ssl_context = ssl.create_default_context(cafile=ca_file or None)
        except OSError as exc:
            raise ConfigError(f"Cannot read CA certificates from {ca_file}: {exc.strerror}.") from exc
        # Python 3.13 sets this flag, which rejects the root certificates of some TLS-inspecting proxies as malformed.
        self._ssl_context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self._proxy = proxy
        super().__init__(host, port, timeout=timeout_s, context=self._ssl_context)

    def connect(self) -> None:
        if self._proxy is None:
            super().connect()
            return
        self.sock = socket.create_connection((self._proxy.host, self._proxy.port), self.timeout)
        host_port = f"{_bracket_ipv6_host(self.host)}:{self.port}"
        headers = {"Host": host_port, **self._proxy.headers}
        lines = [f"CONNECT {host_port} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
        self.sock.sendall("\r\n".join([*lines, "", ""]).encode())
        with contextlib.closing(http.client.HTTPResponse(self.sock, method="CONNECT")) as response:
            response.begin()
            if response.status != HTTPStatus.OK:
                raise OSError(f"the proxy returned {response.status} {response.reason}"[:200])
        self.sock = self._ssl_context.wrap_socket(self.sock, server_hostname=self.host)


def should_bypass_proxy(host: str, port: int) -> bool:
    """Check whether NO_PROXY matches a host by its name, a parent domain, an IP network, or `*`."""
    no_proxy = urllib.request.getproxies_environment().get("no", "")
    for entry in no_proxy.lower().replace(",", " ").split():
        name = entry.removesuffix(f":{port}") if entry.count(":") == 1 or "]" in entry else entry
        name = name.removeprefix("*").removeprefix(".").strip("[]")
        if entry == "*" or (name and (host == name or host.endswith(f".{name}"))):
            return True
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(host) in ipaddress.ip_network(name, strict=False):
                return True
    return False


def is_loopback(host: str) -> bool:
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return (mapped or address).is_loopback


def _bracket_ipv6_host(host: str) -> str:
    return f"[{host}]" if ":" in host else host

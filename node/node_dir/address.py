"""Validates the addresses and URLs in settings and options (peers, web UI, webhook), and checks for free ports.

Users write an address as `host:port`. The network layer uses multiaddresses, such as `/ip4/192.0.2.7/tcp/4001`.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from typing import Final
from urllib.parse import urlsplit

import msgspec

ADDRESS_FORMAT: Final = "HOST:PORT or /ip4|ip6|dns|dns4|dns6/HOST/tcp/PORT"
BIND_FORMAT: Final = (
    "ADDRESS:PORT, where ADDRESS is an IP address of this machine, or 0.0.0.0 for all interfaces"
)
WEB_UI_URL_FORMAT: Final = "https://HOST or https://HOST:PORT, without a path"
WEBHOOK_URL_FORMAT: Final = (
    "https://HOST/PATH, with no username or # fragment (http is allowed only for 127.0.0.1, ::1, or"
    " localhost)"
)
URL_BYTES_MAX: Final = 2_048
PORT_MAX: Final = 65_535
_HTTPS_PORT: Final = 443
ADDRESSES_MAX: Final = 8
"""Maximum number of addresses for one node. Each unreachable address costs a timeout."""
ADDRESS_LIST_FORMAT: Final = f"a list of at most {ADDRESSES_MAX} addresses in the form {ADDRESS_FORMAT}"
_HOST_PORT_PATTERN: Final = re.compile(
    r"(?:\[([0-9A-Fa-f:.]{2,45})\]|([^:/\[\]]{1,253})):(0|[1-9][0-9]{0,4})"
)
_MULTIADDR_PATTERN: Final = re.compile(r"/(ip4|ip6|dns|dns4|dns6)/([^/]{1,253})/tcp/(0|[1-9][0-9]{0,4})")
_HOST_LABEL: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?")


def parse_listen_address(text: str) -> str:
    """Parse an address to listen on, and return it as a multiaddress. Port 0 lets the system choose a port.

    Raises:
        ValueError: if the text is not a valid address. The message describes the accepted formats.
    """
    host_port_match = _HOST_PORT_PATTERN.fullmatch(text)
    if host_port_match is not None:
        host = host_port_match[1] or host_port_match[2]
        port = host_port_match[3]
        kind = _get_host_kind(host)
    else:
        multiaddr_match = _MULTIADDR_PATTERN.fullmatch(text)
        if multiaddr_match is None:
            raise ValueError(f"{text!r} is not a valid address; expected {ADDRESS_FORMAT}")
        kind = multiaddr_match[1]
        host = multiaddr_match[2]
        port = multiaddr_match[3]
    if int(port) > PORT_MAX:
        raise ValueError(f"{text!r}: the port must be at most {PORT_MAX}")
    if not _is_valid_host(kind, host):
        problem = (
            "not a valid IP address or hostname"
            if host_port_match is not None
            else f"not a valid {kind} host"
        )
        raise ValueError(f"{text!r}: {host!r} is {problem}")
    return f"/{kind}/{host}/tcp/{port}"


def parse_dial_address(text: str) -> str:
    """Parse an address to connect to, and return it as a multiaddress.

    Raises:
        ValueError: if the text is not a valid address, or its port is 0.
    """
    address = parse_listen_address(text)
    if address.endswith("/tcp/0"):
        raise ValueError(f"{text!r}: can't connect to port 0; specify the port that the node listens on")
    return address


def parse_dial_addresses(value: object) -> tuple[str, ...]:
    """Parse a node's list of addresses from a configuration file, and return them as multiaddresses.

    Raises:
        ValueError: if the value is not a list, is too long, or contains an address that cannot be connected to.
    """
    addresses = msgspec.convert(value, tuple[str, ...])
    if len(addresses) > ADDRESSES_MAX:
        raise ValueError(f"too many addresses ({len(addresses)})")
    return tuple(map(parse_dial_address, addresses))


def is_local(address: str) -> bool:
    """Check whether a multiaddress is reachable only from the same machine."""
    host = address.split("/")[2]
    return host.lower() == "localhost" or _is_loopback(host)


def is_network_address(address: str) -> bool:
    """Check whether other machines may be able to reach a validated `host:port`. An empty address is disabled."""
    return bool(address) and not _is_loopback(split_host_port(address)[0])


def validate_http_address(text: str) -> str:
    """Check the `host:port` of the metrics port or the web UI, and return it unchanged.

    On a loopback address, port 0 lets the system choose a port.

    Raises:
        ValueError: if the host is not an IP address, or the port is out of range.
    """
    host, port = split_host_port(text)
    return text if port == 0 and _is_loopback(host) else validate_bind_address(text)


def validate_bind_address(text: str) -> str:
    """Check that a `host:port` for a server has an IP address and a fixed (nonzero) port, and return it unchanged.

    Raises:
        ValueError: if the host is not an IP address, or the port is out of range.
    """
    host, port = split_host_port(text)
    ipaddress.ip_address(host)
    if not 1 <= port <= PORT_MAX:
        raise ValueError(f"{text!r}: the port must be between 1 and {PORT_MAX}")
    return text


def normalize_hostname(text: str) -> str:
    """Return a hostname in lowercase, or an IP address in its canonical notation.

    Raises:
        ValueError: if the text is neither a hostname nor an IP address.
    """
    if not _is_valid_host(_get_host_kind(text), text):
        raise ValueError(f"{text!r:.80} is not a valid hostname or IP address")
    return str(ipaddress.ip_address(text)) if _get_host_kind(text) != "dns" else text.lower()


def parse_web_ui_origin(text: str) -> str:
    """Parse the public URL of the web UI behind a reverse proxy, and return its origin as a browser would send it.

    Raises:
        ValueError: if the URL is not a plain origin, or does not use HTTPS.
    """
    parts = urlsplit(text)
    host = parts.hostname or ""
    if parts.scheme == "http":
        raise ValueError(
            f"{text!r:.80}: the web UI must use https, because browsers can't sign records without TLS"
        )
    if parts.scheme != "https" or parts.port == 0 or not _is_valid_host(_get_host_kind(host), host):
        raise ValueError(f"{text!r:.80} is not a valid https:// URL")
    if parts.path not in ("", "/") or parts.username is not None or parts.query or parts.fragment:
        raise ValueError(
            f"{text!r:.80}: the web UI needs its own hostname, and its URL can't include a path, username,"
            " query, or fragment"
        )
    name = f"[{host}]" if ":" in host else host
    return f"https://{name}" + ("" if parts.port in (None, _HTTPS_PORT) else f":{parts.port}")


def validate_webhook_url(text: str) -> str:
    """Check that the node may send messages to a URL, and return the URL unchanged.

    The URL may contain a secret, so error messages never include it.

    Raises:
        ValueError: if the URL is invalid, or messages would be sent unencrypted to another machine.
    """
    if (
        len(text.encode(errors="surrogatepass")) > URL_BYTES_MAX
        or not text.isascii()
        or not text.isprintable()
    ):
        raise ValueError("the URL is too long or contains invalid characters")
    parts = urlsplit(text)
    if parts.username is not None or parts.password is not None or parts.fragment or " " in text:
        raise ValueError("the URL must not contain a username, password, space, or # fragment")
    host = parts.hostname or ""
    if parts.scheme not in ("http", "https") or not host or parts.port == 0:
        raise ValueError("not a valid http:// or https:// URL")
    if parts.scheme == "http" and host != "localhost" and not _is_loopback(host):
        raise ValueError("the URL must use https, because messages sent over http can be read in transit")
    return text


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def split_host_port(text: str) -> tuple[str, int]:
    """Split a previously validated `host:port` into its host and port.

    Raises:
        ValueError: if the text is not in `host:port` format.
    """
    host_port_match = _HOST_PORT_PATTERN.fullmatch(text)
    if host_port_match is None:
        raise ValueError(f"{text!r} is not a valid address")
    return host_port_match[1] or host_port_match[2], int(host_port_match[3])


def find_bind_problem(host: str, port: int) -> str | None:
    """Return the reason why a server cannot listen on an address, or `None` if it can.

    The check binds the port and releases it immediately.
    """
    try:
        family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    except OSError as exc:
        return f"{host} is not an address of this machine ({exc.strerror or exc})"
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # Servers set this option too, so that a recently closed connection does not block the port.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError as exc:
            return exc.strerror or str(exc)
    return None


def _get_host_kind(host: str) -> str:
    try:
        return f"ip{ipaddress.ip_address(host).version}"
    except ValueError:
        return "dns"


def _is_valid_host(kind: str, host: str) -> bool:
    if not kind.startswith("dns"):
        return _get_host_kind(host) == kind
    labels = host.split(".")
    # If the last label is all digits, the host is a mistyped IPv4 address.
    return all(_HOST_LABEL.fullmatch(label) for label in labels) and not labels[-1].isdigit()

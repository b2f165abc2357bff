"""Checks the addresses and URLs of settings and options (peers, page, webhook), and whether a port is free.

People write an address as `host:port`. The network names it as `/ip4/192.0.2.7/tcp/4001`.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from typing import Final
from urllib.parse import urlsplit

import msgspec

ADDRESS_FORMAT: Final = "HOST:PORT or /ip4|ip6|dns|dns4|dns6/HOST/tcp/PORT"
LOOPBACK_FORMAT: Final = "127.0.0.1:PORT or [::1]:PORT (not reachable from other machines)"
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
"""Addresses of one node. Each address that does not answer costs a timeout."""
ADDRESS_LIST_FORMAT: Final = f"a list of at most {ADDRESSES_MAX} addresses in the form {ADDRESS_FORMAT}"
_HOST_PORT_PATTERN: Final = re.compile(
    r"(?:\[([0-9A-Fa-f:.]{2,45})\]|([^:/\[\]]{1,253})):(0|[1-9][0-9]{0,4})"
)
_MULTIADDR_PATTERN: Final = re.compile(r"/(ip4|ip6|dns|dns4|dns6)/([^/]{1,253})/tcp/(0|[1-9][0-9]{0,4})")
_HOST_LABEL: Final = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?")


def parse_listen_address(text: str) -> str:
    """The multiaddress to listen at. Port 0 lets the system choose one.

    Raises:
        ValueError: not an address; the message says what is allowed.
    """
    host_port_match = _HOST_PORT_PATTERN.fullmatch(text)
    if host_port_match is not None:
        host, port = host_port_match[1] or host_port_match[2], host_port_match[3]
        kind = _get_host_kind(host)
    else:
        multiaddr_match = _MULTIADDR_PATTERN.fullmatch(text)
        if multiaddr_match is None:
            raise ValueError(f"{text!r} is not a valid address; expected {ADDRESS_FORMAT}")
        kind, host, port = multiaddr_match[1], multiaddr_match[2], multiaddr_match[3]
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
    """The multiaddress to dial.

    Raises:
        ValueError: not an address, or one without a port.
    """
    address = parse_listen_address(text)
    if address.endswith("/tcp/0"):
        raise ValueError(f"{text!r}: can't connect to port 0; specify the port that the node listens on")
    return address


def parse_dial_addresses(value: object) -> tuple[str, ...]:
    """The multiaddresses of one node, from a list in a file.

    Raises:
        ValueError: the value is not a list, is too long, or has a part that is not an address to dial.
    """
    addresses = msgspec.convert(value, tuple[str, ...])
    if len(addresses) > ADDRESSES_MAX:
        raise ValueError(f"too many addresses ({len(addresses)})")
    return tuple(map(parse_dial_address, addresses))


def is_local(address: str) -> bool:
    """Whether only programs on the same machine reach a multiaddress."""
    host = address.split("/")[2]
    return host.lower() == "localhost" or _is_loopback(host)


def validate_loopback_address(text: str) -> str:
    """Return the same `host:port` if only this machine reaches the address.

    Raises:
        ValueError: it is not an address, or other machines may reach it.
    """
    host, port = split_host_port(text)
    if port > PORT_MAX:
        raise ValueError(f"{text!r} is not a valid address")
    # A host name raises ValueError, too, because it may stand for any machine.
    if not ipaddress.ip_address(host).is_loopback:
        raise ValueError(f"{text!r} is not a loopback address")
    return text


def validate_bind_address(text: str) -> str:
    """Return the same `host:port` if a server can listen there: an IP address, and a port that others can know.

    Raises:
        ValueError: it is something else.
    """
    host, port = split_host_port(text)
    ipaddress.ip_address(host)
    if not 1 <= port <= PORT_MAX:
        raise ValueError(f"{text!r}: the port must be between 1 and {PORT_MAX}")
    return text


def normalize_hostname(text: str) -> str:
    """A host name in lower case, or an IP address in its usual form.

    Raises:
        ValueError: it is neither.
    """
    if not _is_valid_host(_get_host_kind(text), text):
        raise ValueError(f"{text!r:.80} is not a valid hostname or IP address")
    return str(ipaddress.ip_address(text)) if _get_host_kind(text) != "dns" else text.lower()


def parse_web_ui_origin(text: str) -> str:
    """The address at which people open the web page through a proxy, as browsers name its origin.

    Raises:
        ValueError: it is something else, or not encrypted.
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
    """Return the same URL if the node may send messages to it. It may hold a secret, so no error quotes it.

    Raises:
        ValueError: it is not a URL, or the messages would travel unencrypted to another machine.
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
    """Split a `host:port` that was checked before.

    Raises:
        ValueError: it is not a `host:port`.
    """
    host_port_match = _HOST_PORT_PATTERN.fullmatch(text)
    if host_port_match is None:
        raise ValueError(f"{text!r} is not a valid address")
    return host_port_match[1] or host_port_match[2], int(host_port_match[3])


def find_bind_problem(host: str, port: int) -> str | None:
    """Return why nothing can listen at this address, or None. The port is taken to find out, and released at once."""
    try:
        family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    except OSError as exc:
        return f"{host} is not an address of this machine ({exc.strerror or exc})"
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # Servers set this option, too: a connection that closed a moment ago does not occupy the port.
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
    # A last label of digits is an IPv4 address that somebody mistyped.
    return all(_HOST_LABEL.fullmatch(label) for label in labels) and not labels[-1].isdigit()

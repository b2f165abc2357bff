"""Parses proxy URLs, and finds the HTTP proxy that the environment specifies for a server.

HTTPS_PROXY, HTTP_PROXY, ALL_PROXY, and NO_PROXY work as they do in other programs, in uppercase or lowercase. Loopback
addresses are never proxied. httpx's own lookup has neither that exemption nor IP networks in NO_PROXY.
"""

from __future__ import annotations

import base64
import contextlib
import ipaddress
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote, urlsplit

from comity.protocol.errors import ConfigError

DEFAULT_PORTS: Final = {"http": 80, "https": 443}


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy. `headers` contains the authorization header if the proxy's URL includes credentials."""

    host: str
    port: int
    headers: Mapping[str, str] = field(default_factory=dict[str, str], repr=False)

    def __str__(self) -> str:
        return f"{bracket_ipv6_host(self.host)}:{self.port}"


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
    return Proxy(parts.hostname, parts.port or DEFAULT_PORTS["http"], headers)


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


def bracket_ipv6_host(host: str) -> str:
    return f"[{host}]" if ":" in host else host

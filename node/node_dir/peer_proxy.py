"""Chooses whether to connect to another node directly or through a proxy from `node.toml` or the environment.

A proxy set in `node.toml` is always used, except for hosts in NO_PROXY. A proxy in HTTPS_PROXY may be intended only for
the webhook, so it is tried only if a direct connection fails or is slow.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import trio

from comity.gossip.http_proxy import (
    ProxyError,
    TcpConnector,
    connect_directly_or_via_proxy,
    open_proxy_tunnel,
)
from comity.libraries.os_utils.proxy_settings import (
    Proxy,
    find_environment_proxy,
    is_loopback,
    parse_proxy_url,
    should_bypass_proxy,
)
from comity.node.node_dir.config import Config
from comity.node.node_dir.secret_files import read_secret
from comity.protocol.errors import ConfigError


def build_peer_connector(home: Path, config: Config) -> TcpConnector:
    """Return a function that opens TCP connections to other nodes, through a proxy where one applies.

    The function reads the proxy password on every connection, so changing the password requires no restart.
    """

    async def connect_via_proxy(host: str, port: int) -> trio.SocketStream:
        proxy: Proxy | None
        try:
            if config.proxy:
                proxy = parse_proxy_url(
                    config.proxy, read_secret(home, config.proxy_password_file, bytes_min=1)
                )
            else:
                proxy = find_environment_proxy("https", host, port)
        except ConfigError as exc:
            raise ProxyError(f"can't use the proxy: {exc}") from None
        if proxy is None:
            raise ProxyError("no proxy is configured")
        return await open_proxy_tunnel((proxy.host, proxy.port), proxy.headers, host, port)

    async def connect(host: str, port: int) -> trio.SocketStream:
        if config.proxy:
            # A node that only makes outbound connections may still list a loopback address. A remote proxy would treat
            # that address as its own.
            is_local = is_loopback(host.lower()) and not is_loopback(parse_proxy_url(config.proxy).host)
            open_stream = (
                trio.open_tcp_stream
                if is_local or should_bypass_proxy(host.lower(), port)
                else connect_via_proxy
            )
        else:
            open_stream = (
                partial(connect_directly_or_via_proxy, connect_via_proxy)
                if _has_environment_proxy(host.lower(), port)
                else trio.open_tcp_stream
            )
        return await open_stream(host, port)

    return connect


def _has_environment_proxy(host: str, port: int) -> bool:
    try:
        return find_environment_proxy("https", host, port) is not None
    except ConfigError:
        return True

"""Opens a TCP connection to a peer, either directly or through an HTTP proxy with `CONNECT`.

A node sends its first message as soon as the tunnel opens. `python-socks` can't be used here, because it discards any
bytes that arrive together with the proxy's response.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Final, TypeAlias

import trio

from comity.protocol.errors import TransportError

TcpConnector: TypeAlias = Callable[[str, int], Awaitable[trio.SocketStream]]
"""Opens a TCP connection to a host and port. Raises `OSError` or `ProxyError` on failure."""

PROXY_TIMEOUT_S: Final = 9.0
"""The timeout for reaching a proxy and reading its response. The rest of the 15-second dial timeout is left for the
handshake.
"""
HEAD_START_S: Final = 1.0
"""How long to wait for a direct connection before also trying the proxy. A firewall may silently drop the direct
attempt.
"""
RESPONSE_HEADER_BYTES_MAX: Final = 8_192
"""The maximum size of the status line and headers in a proxy's response, which is the limit that web servers use."""

_STATUS: Final = re.compile(rb"HTTP/1\.\d (\d{3})\b")
_FIRST_BYTE: Final = b"\x13"
"""The first byte that a node sends after accepting a connection: the length of `/multistream/1.0.0` plus a newline."""
_CREDENTIALS_HINT: Final = (
    "the proxy username and password are missing or were rejected. Check the credentials"
)
_STATUS_HINTS: Final = {
    200: (
        "no node responded through the tunnel. Check the address, and make sure that the proxy does not"
        " inspect this traffic"
    ),
    401: _CREDENTIALS_HINT,
    407: _CREDENTIALS_HINT,
    403: (
        "the proxy blocks this host or port. Ask its administrator to allow CONNECT requests to that"
        " destination"
    ),
}


class ProxyError(TransportError):
    """The HTTP proxy did not open a tunnel.

    The message explains why, but never quotes the proxy's response, because a proxy may echo a password.
    """


async def open_proxy_tunnel(
    proxy: tuple[str, int], headers: Mapping[str, str], host: str, port: int
) -> trio.SocketStream:
    """Connect to `host` and `port` through an HTTP proxy, which also resolves the hostname.

    Raises:
        `ProxyError`: if the tunnel cannot be opened.
    """
    name = f"the proxy {_format_host_and_port(*proxy)}"
    destination = _format_host_and_port(host, port)
    lines = [
        f"CONNECT {destination} HTTP/1.1",
        f"Host: {destination}",
        *(f"{key}: {text}" for key, text in headers.items()),
    ]
    stream = None
    status = None
    try:
        with trio.move_on_after(PROXY_TIMEOUT_S):
            stream = await trio.open_tcp_stream(*proxy)
            await stream.send_all("\r\n".join([*lines, "", ""]).encode())
            status = await _read_http_status(stream)
            if status == HTTPStatus.OK and await stream.socket.recv(1, socket.MSG_PEEK) == _FIRST_BYTE:
                tunnel_stream = stream
                stream = None
                return tunnel_stream
    except (OSError, UnicodeError, trio.BrokenResourceError):
        if status is None:
            raise ProxyError(
                f"{name} is unreachable. Check its address and make sure that it is running"
            ) from None
    finally:
        if stream is not None:
            stream.socket.close()
    if status is None:
        raise ProxyError(
            f"{name} did not respond within {PROXY_TIMEOUT_S:g} s when connecting to {destination}. Check the proxy and"
            " the destination"
        )
    if not status:
        raise ProxyError(f"{name} did not send an HTTP response. Check its address and port")
    hint = _STATUS_HINTS.get(
        status,
        "the proxy could not open a connection. Make sure that the remote node is running, and check the"
        " proxy's log",
    )
    raise ProxyError(f"{name} returned status {status} when connecting to {destination}: {hint}")


async def connect_directly_or_via_proxy(
    connect_via_proxy: TcpConnector, host: str, port: int
) -> trio.SocketStream:
    """Connect directly, also try the proxy if that fails or is slow, and return whichever connection opens first.

    Raises:
        `ProxyError`: if both attempts fail.
    """
    streams: list[trio.SocketStream] = []
    failed = trio.Event()
    problem = "the proxy did not respond"

    async def try_connect(connect: TcpConnector) -> None:
        nonlocal problem
        try:
            streams.append(await connect(host, port))
            nursery.cancel_scope.cancel()
        except OSError:
            failed.set()
        except ProxyError as exc:
            problem = str(exc)

    # Let the proxy's own timeout expire first, so that its error message is available.
    with trio.move_on_after(HEAD_START_S + PROXY_TIMEOUT_S + 0.5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(try_connect, trio.open_tcp_stream)
            with trio.move_on_after(HEAD_START_S):
                await failed.wait()
            await try_connect(connect_via_proxy)
    for spare in streams[1:]:
        spare.socket.close()
    if not streams:
        raise ProxyError(f"the direct connection failed, and {problem}")
    return streams[0]


async def _read_http_status(stream: trio.SocketStream) -> int:
    """Read a proxy's response headers and return the status code, or 0 if the response is not HTTP.

    The headers are read one byte at a time to avoid consuming the peer's data, which follows them.
    """
    header = b""
    while not header.endswith((b"\n\r\n", b"\n\n")):
        byte = await stream.receive_some(1)
        header += byte
        if not byte or len(header) > RESPONSE_HEADER_BYTES_MAX or not b"HTTP/".startswith(header[:5]):
            return 0
    match = _STATUS.match(header)
    return int(match[1]) if match else 0


def _format_host_and_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

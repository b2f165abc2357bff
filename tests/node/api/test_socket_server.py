"""Tests that idle or slow clients can't block the local socket server, and that it rejects protocol upgrades."""

from __future__ import annotations

import json
import socket
from collections.abc import AsyncGenerator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from comity.node.api import http_server
from comity.node.api.access import Message, Receive, Scope, Send
from comity.node.api.http_server import CHUNK_BYTES, KEEP_ALIVE_S, SEND_TIMEOUT_S, open_socket, serve
from comity.node.node_dir.node_directory import NodeDirectory

MOST = 8
LONG = 2**22
"""More than a socket holds that nobody reads."""
HEAD = b"GET /v1/status HTTP/1.1\r\nHost: node\r\n"


class BlockingApp:
    """An application that answers when it is told to."""

    def __init__(self) -> None:
        self.open = trio.Event()
        self.request_count = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        del receive
        self.request_count += 1
        if scope["path"] == "/wait":
            await self.open.wait()
        start: Message = {
            "type": "http.response.start",
            "status": 200,
            "headers": [(b"content-length", b"%d" % (LONG if scope["path"] == "/long" else 2))],
        }
        await send(start)
        body = b"ok".rjust(LONG) if scope["path"] == "/long" else b"ok"
        await send({"type": "http.response.body", "body": body})


@dataclass
class ServerEndpoint:
    """Where the server listens, and who has come."""

    path: Path
    callers: list[trio.SocketStream] = field(default_factory=list[trio.SocketStream])

    async def connect(self, sent: bytes = b"") -> trio.SocketStream:
        stream = await trio.open_unix_socket(self.path)
        self.callers.append(stream)
        if sent:
            await stream.send_all(sent)
        return stream


@asynccontextmanager
async def run_server(directory: Path, app: Any) -> AsyncGenerator[ServerEndpoint]:
    path = directory / "s"
    listener = open_socket(path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(serve, app, listener, connections_max=MOST))
        endpoint = ServerEndpoint(path)
        yield endpoint
        nursery.cancel_scope.cancel()
    listener.close()
    for stream in endpoint.callers:
        await stream.aclose()


async def read_response(stream: trio.SocketStream) -> bytes:
    data = b""
    with trio.fail_after(KEEP_ALIVE_S - 2):
        while b"ok" not in data and (part := await stream.receive_some(4_096)):
            data += part
    return data


def build_http_request(path: str = "/") -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n".encode()


@pytest.mark.slow
async def test_incomplete_requests_do_not_block_other_clients(temp_dir: Path) -> None:
    """Ten times as many connections as there is room for, each with half a head: who asks is answered at once."""
    async with run_server(temp_dir, BlockingApp()) as endpoint:
        partial_streams = [await endpoint.connect(HEAD if number % 2 else b"") for number in range(10 * MOST)]
        for _ in range(MOST):
            assert (await read_response(await endpoint.connect(build_http_request()))).startswith(
                b"HTTP/1.1 200"
            )
        # The oldest of them were closed for it.
        assert await _is_closed(partial_streams[0])


async def _is_closed(stream: trio.SocketStream) -> bool:
    with trio.fail_after(KEEP_ALIVE_S - 2):
        try:
            return await stream.receive_some(1) == b""
        except trio.BrokenResourceError:
            return True


async def test_active_request_is_not_evicted_by_new_connection(temp_dir: Path) -> None:
    app = BlockingApp()
    async with run_server(temp_dir, app) as endpoint:
        streams = [await endpoint.connect(build_http_request("/wait")) for _ in range(MOST)]
        await wait_for_requests(app, MOST)
        late_stream = await endpoint.connect(build_http_request())
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert app.request_count == MOST
        app.open.set()
        for stream in [*streams, late_stream]:
            assert (await read_response(stream)).startswith(b"HTTP/1.1 200")


def build_pipelined_requests(path: str) -> bytes:
    """Requests that are sent at once, before any is answered."""
    return f"GET {path} HTTP/1.1\r\nHost: node\r\n\r\n".encode() * 50


async def wait_for_requests(app: BlockingApp, count: int) -> None:
    with trio.fail_after(10):
        while app.request_count < count:
            await trio.lowlevel.checkpoint()
    await trio.testing.wait_all_tasks_blocked(0.05)


@pytest.mark.slow
async def test_client_that_does_not_read_response_is_disconnected(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "SEND_TIMEOUT_S", 0.2)
    app = BlockingApp()
    async with run_server(temp_dir, app) as endpoint:
        blocked_streams = [await endpoint.connect(build_pipelined_requests("/long")) for _ in range(MOST)]
        await wait_for_requests(app, MOST)
        assert (await read_response(await endpoint.connect(build_http_request()))).startswith(b"HTTP/1.1 200")
        # The other requests of who did not read the first answer were not begun.
        assert app.request_count == MOST + 1
        # What the socket held is all that ever comes.
        assert len(await read_response(blocked_streams[0])) < LONG


async def test_large_response_does_not_time_out_while_client_keeps_reading(
    temp_dir: Path, mock_clock: trio.testing.MockClock
) -> None:
    async with run_server(temp_dir, BlockingApp()) as endpoint:
        stream = await endpoint.connect(build_http_request("/long"))
        data = 0
        is_complete = False
        while not is_complete:
            # As much as a socket holds, in nearly the time that there is for a piece.
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(0.9 * SEND_TIMEOUT_S)
            target_size = data + 4 * CHUNK_BYTES
            while data < target_size and not is_complete:
                part = await stream.receive_some(CHUNK_BYTES)
                assert part
                data = data + len(part)
                is_complete = part.endswith(b"ok")
        assert trio.current_time() > 10 * SEND_TIMEOUT_S
        assert data > LONG


@pytest.mark.slow
async def test_pipelining_client_yields_connection_after_one_response_if_others_wait(temp_dir: Path) -> None:
    app = BlockingApp()
    async with run_server(temp_dir, app) as endpoint:
        greedy_streams = [await endpoint.connect(build_pipelined_requests("/wait")) for _ in range(MOST)]
        await wait_for_requests(app, MOST)
        late_stream = await endpoint.connect(build_http_request())
        await trio.testing.wait_all_tasks_blocked(0.05)
        app.open.set()
        assert (await read_response(late_stream)).startswith(b"HTTP/1.1 200")
        response_counts = [
            (await read_until_idle(stream)).count(b"HTTP/1.1 200") for stream in greedy_streams
        ]
        # One place was wanted.
        assert sorted(response_counts) == [1] + [50] * (MOST - 1)


async def read_until_idle(stream: trio.SocketStream) -> bytes:
    """All that comes until nobody is left to send more."""
    data = b""
    with trio.move_on_after(KEEP_ALIVE_S - 2):
        while data.count(b"ok") < 50 and (part := await stream.receive_some(4_096)):
            data += part
    return data


async def test_number_of_waiting_connections_is_limited(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_server, "WAITING_CONNECTIONS_MAX", 3)
    app = BlockingApp()
    async with run_server(temp_dir, app) as endpoint:
        streams = [await endpoint.connect(build_http_request("/wait")) for _ in range(MOST)]
        await wait_for_requests(app, MOST)
        waiting = [await endpoint.connect(build_http_request()) for _ in range(3)]
        await trio.testing.wait_all_tasks_blocked(0.05)
        for _ in range(5):
            assert await _is_closed(await endpoint.connect())
        app.open.set()
        for stream in [*streams, *waiting]:
            assert (await read_response(stream)).startswith(b"HTTP/1.1 200")


@pytest.mark.slow
async def test_incomplete_request_headers_time_out(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "KEEP_ALIVE_S", 0.2)
    async with run_server(temp_dir, BlockingApp()) as endpoint:
        stream = await endpoint.connect(HEAD)
        with trio.fail_after(10):
            # A byte now and then gains no time.
            closed = False
            while not closed:
                with trio.move_on_after(0.05):
                    try:
                        await stream.send_all(b"x")
                        closed = await stream.receive_some(1) == b""
                    except trio.BrokenResourceError:
                        closed = True


def build_upgrade_request(token: str) -> bytes:
    lines = [
        "GET /v1/status HTTP/1.1",
        "Host: node",
        "Connection: Upgrade",
        "Upgrade: websocket",
        "Sec-WebSocket-Version: 13",
        "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
    ]
    if token:
        lines.append(f"Authorization: Bearer {token}")
    return "\r\n".join([*lines, "", ""]).encode()


def send_raw(home: NodeDirectory, data: bytes) -> tuple[int, dict[str, Any]]:
    with ExitStack() as stack:
        connection = stack.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(10)
        connection.connect(str(home.socket))
        connection.sendall(data)
        received = b""
        while b"}" not in received and (part := connection.recv(4_096)):
            received += part
    head, _, body = received.partition(b"\r\n\r\n")
    return int(head.split()[1]), json.loads(body[body.index(b"{") : body.rindex(b"}") + 1])


async def test_websocket_upgrade_is_rejected_and_node_keeps_running(solo_node) -> None:
    token = solo_node.home.get_token_path("reader").read_text().strip()
    for sent_token, status, code in ((token, 404, "not_found"), ("", 401, "token_wrong")):
        response = await trio.to_thread.run_sync(send_raw, solo_node.home, build_upgrade_request(sent_token))
        assert (response[0], response[1]["code"]) == (status, code)
    assert (await solo_node.wait_for_status(lambda status: True))["votes"]

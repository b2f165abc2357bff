"""Tests that nodes and invitees connect to other nodes through an HTTP proxy, and explain connection failures."""

from __future__ import annotations

import base64
import json
import socket
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio

from comity.gossip import http_proxy
from comity.gossip.addresses import parse_address
from comity.gossip.http_proxy import ProxyError, TcpConnector
from comity.gossip.invitees import InviteeRequestError, derive_invitee_key
from comity.gossip.libp2p_invitees import connect_to_inviter
from comity.gossip.libp2p_transport import Libp2pTransport
from comity.gossip.transport import Peer
from comity.node.clock import SystemClock
from comity.node.maintenance.doctor import run_doctor
from comity.node.node_dir.config import Config, format_config, read_config, write_config
from comity.node.node_dir.peer_proxy import build_peer_connector
from comity.node.node_dir.private_files import write_file
from comity.node.run import create_libp2p_transport
from comity.protocol.errors import ConfigError
from in_process_nodes import FOUR_MEMBERS, create_coalition, open_node_group
from proxies import PROXY_VARIABLES, run_proxy
from tinyproxy import PASSWORD, USER, run_tinyproxy
from transport_harness import COALITION, DEADLINE_S, TransportHarness, TransportNode, derive_seed

CONFIG = Config("north.example", "spiffe://north.example/node/n1")
SEED = derive_seed("guest")


async def echo(*arguments: Any) -> bytes:
    return arguments[-1]


@pytest.fixture(autouse=True)
def clear_proxy_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (*PROXY_VARIABLES, *map(str.upper, PROXY_VARIABLES)):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
async def north(nursery: trio.Nursery) -> TransportNode:
    site: Any = await TransportHarness("noise", nursery).start("north", echo)
    await nursery.start(site.transport.serve_invitee, derive_invitee_key(SEED), echo)
    return site


def get_port(site: TransportNode) -> int:
    return parse_address(site.peer.addresses[0])[2]


def build_connector(directory: Path, port: int, password: str = PASSWORD) -> TcpConnector:
    write_file(directory / "proxy.password", f"{password}\n".encode(), replace=True)
    return build_peer_connector(
        directory,
        replace(CONFIG, proxy=f"http://{USER}@127.0.0.1:{port}", proxy_password_file="proxy.password"),
    )


async def test_remote_proxy_is_not_used_for_loopback_address(north: TransportNode, tmp_path: Path) -> None:
    # The password file is missing, so an attempt through the proxy would fail before it connects.
    config = replace(CONFIG, proxy=f"http://{USER}@proxy.invalid:3128", proxy_password_file="missing")
    async with await build_peer_connector(tmp_path, config)("127.0.0.1", get_port(north)) as stream:
        assert b"/multistream/" in await stream.receive_some()


@pytest.mark.slow
async def test_node_and_invitee_recover_when_proxy_drops_idle_connections(
    north: TransportNode, nursery: trio.Nursery, tmp_path: Path
) -> None:
    with run_tinyproxy(tmp_path, idle_s=1) as port:
        connector = build_connector(tmp_path, port)
        south = TransportNode(
            "south",
            Libp2pTransport(derive_seed("south"), (), echo, Random(1), coalition=COALITION, proxy=connector),
            tuple,
        )
        north.transport.set_peers([Peer(south.name, south.key)])
        south.transport.set_peers([north.peer])
        events = south.transport.subscribe()
        async with connect_to_inviter(SEED, north.key, north.peer.addresses, proxy=connector) as send_request:
            await nursery.start(south.run)
            with trio.fail_after(4 * DEADLINE_S):
                assert [(await events.receive()).up for _ in range(3)] == [True, False, True]
            assert await south.request_cosignature(north, b"again") == b"again"
            assert await send_request(b"again", timeout_s=DEADLINE_S) == b"again"


async def test_proxy_refusal_error_explains_cause(north: TransportNode, tmp_path: Path) -> None:
    with run_tinyproxy(tmp_path, connect_ports=[get_port(north)]) as port:
        with pytest.raises(ProxyError, match=r"status 403 when connecting to 127.0.0.1:1: the proxy blocks"):
            await build_connector(tmp_path, port)("127.0.0.1", 1)
        with pytest.raises(ProxyError, match=r"status 407 .* username and password"):
            await build_peer_connector(tmp_path, replace(CONFIG, proxy=f"http://127.0.0.1:{port}"))(
                "127.0.0.1", get_port(north)
            )
        with pytest.raises(InviteeRequestError, match=r"status 40[17] .* username and password"):
            async with connect_to_inviter(
                SEED, north.key, north.peer.addresses, proxy=build_connector(tmp_path, port, "wrong")
            ):
                pass
    with pytest.raises(ProxyError, match="is unreachable"):
        await build_connector(tmp_path, port)("127.0.0.1", 1)


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (b"", "did not respond within 0.2 s"),
        (b"HTTP/1.1 200 OK\r\n\r\n<html>", "no node responded through the tunnel"),
        (b"SSH-2.0-other\r\n", "did not send an HTTP response"),
        (b"HTTP/1.1 200 OK\r\n" + b"a" * 1_000, "did not send an HTTP response"),
        (
            f"HTTP/1.1 502 {PASSWORD}\x1b[2J\r\n\r\n".encode(),
            "status 502 when connecting to \\[::1\\]:1: the proxy could not open",
        ),
    ],
    ids=["silent", "inspecting", "garbage", "endless", "echo"],
)
async def test_silent_or_malformed_proxy_response_is_reported_without_password(
    response: bytes, expected: str, nursery: trio.Nursery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def serve(stream: trio.SocketStream) -> None:
        await stream.send_all(response)
        await trio.sleep_forever()

    monkeypatch.setattr(http_proxy, "RESPONSE_HEADER_BYTES_MAX", 100)
    if not response:
        monkeypatch.setattr(http_proxy, "PROXY_TIMEOUT_S", 0.2)
    listeners: Any = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
    with pytest.raises(ProxyError, match=expected) as caught:
        await build_connector(tmp_path, listeners[0].socket.getsockname()[1])("::1", 1)
    assert PASSWORD not in str(caught.value)


async def test_peer_data_that_arrives_with_proxy_response_is_kept(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    greeting = b"\x13/multistream/1.0.0\n"

    async def serve(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(b"HTTP/1.1 200 OK\r\n\r\n" + greeting)

    listeners: Any = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
    async with await build_connector(tmp_path, listeners[0].socket.getsockname()[1])("::1", 1) as tunnel:
        assert await tunnel.receive_some() == greeting


class FakeResolver:
    """A resolver that knows `near.example`, never answers for `dropped.example`, and knows no other name."""

    async def getaddrinfo(self, host: bytes, port: int, *_: Any) -> Any:
        if host == b"dropped.example":
            await trio.sleep_forever()
        if host != b"near.example":
            raise socket.gaierror
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port))]


async def test_environment_proxy_is_used_only_if_direct_connection_fails(
    north: TransportNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect_via_host(host: str) -> None:
        address = f"/dns4/{host}/tcp/{get_port(north)}"
        async with connect_to_inviter(
            SEED, north.key, [address], proxy=build_peer_connector(tmp_path, CONFIG)
        ):
            pass

    trio.socket.set_custom_hostname_resolver(FakeResolver())  # type: ignore[arg-type]
    ports_by_address = {f"{host}.example:{get_port(north)}": get_port(north) for host in ("far", "dropped")}
    with run_proxy(ports_by_address) as proxy:
        monkeypatch.setenv("HTTPS_PROXY", proxy.url)
        monkeypatch.setattr(http_proxy, "HEAD_START_S", 60)
        await connect_via_host("near.example")
        await connect_via_host("far.example")
        monkeypatch.setattr(http_proxy, "HEAD_START_S", 0.01)
        await connect_via_host("dropped.example")
        assert proxy.requests == [
            (f"CONNECT {address} HTTP/1.1", "Basic dXNlcjpwQHNz") for address in ports_by_address
        ]
        monkeypatch.setenv("NO_PROXY", ".example")
        with pytest.raises(InviteeRequestError, match="could not connect"):
            await connect_via_host("far.example")
    monkeypatch.delenv("NO_PROXY")
    for malformed_url in (
        f"socks5://{USER}:{PASSWORD}@127.0.0.1:1",
        f"http://{USER}:12/{PASSWORD}@127.0.0.1:1",
    ):
        monkeypatch.setenv("HTTPS_PROXY", malformed_url)
        await connect_via_host("near.example")
        with pytest.raises(
            InviteeRequestError, match=r"HTTPS_PROXY must be a proxy URL in the format http://HOST:PORT\.$"
        ):
            await connect_via_host("far.example")


def test_password_in_proxy_url_is_rejected_and_not_echoed(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(f'proxy = "http://{USER}:{PASSWORD}@127.0.0.1:3128"\n{format_config(CONFIG)}')
    with pytest.raises(ConfigError, match="put any password in `proxy_password_file`") as caught:
        read_config(file)
    assert PASSWORD not in str(caught.value)


@pytest.mark.slow
async def test_wrong_proxy_password_is_reported_and_fix_needs_no_restart(tmp_path: Path) -> None:
    first, second = create_coalition(tmp_path, FOUR_MEMBERS[:2]).values()
    with run_tinyproxy(tmp_path) as port:
        async with open_node_group() as node_group:
            reachable = (await node_group.start(first, make_transport=create_libp2p_transport)).ready
            config = replace(
                read_config(second.config),
                proxy=f"http://{USER}@127.0.0.1:{port}",
                proxy_password_file="proxy.password",
                peers={reachable.node: reachable.addresses},
            )
            write_config(second.config, config, replace=True)
            build_connector(second.path, port, "not-this-one")
            node = await node_group.start(second, make_transport=create_libp2p_transport)
            status = await node.wait_for_status(lambda status: "username and password" in json.dumps(status))
            findings = await trio.to_thread.run_sync(run_doctor, second, SystemClock(), {})
            assert "username and password" in repr(findings)
            for secret in ("not-this-one", base64.b64encode(f"{USER}:not-this-one".encode()).decode()):
                assert secret not in repr((status, findings))
            build_connector(second.path, port)
            await node.wait_for_status(lambda status: status["reachable"] == 2)

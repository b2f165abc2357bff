"""Tests the libp2p adapter's guarantees beyond the transport interface: admission, reconnection, and cleanup."""

from __future__ import annotations

import contextlib
import socket
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random

import pytest
import trio
from libp2p.abc import INetConn, INetStream
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.host.exceptions import StreamFailure
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.exceptions import SwarmException
from libp2p.network.stream.exceptions import StreamError
from libp2p.security.insecure.transport import PLAINTEXT_PROTOCOL_ID
from multiaddr import Multiaddr

from comity.gossip import libp2p_host, libp2p_transport, streams
from comity.gossip.libp2p_coalitions import send_coalition_id
from comity.gossip.libp2p_host import (
    CONNECTIONS_PER_PEER_MAX,
    STREAMS_PER_PEER_MAX,
    MembersSwarm,
    build_host,
    derive_peer_id,
    run_host,
    translate_libp2p_errors,
)
from comity.gossip.libp2p_transport import (
    COALITION_REQUEST_PROTOCOL,
    PAUSE_S_MAX,
    PAUSE_S_MIN,
    Libp2pTransport,
)
from comity.gossip.streams import SILENT_TIMEOUTS_MAX
from comity.gossip.transport import Peer, RequestError, RequestFailureReason
from comity.protocol.errors import ConfigError, TransportError
from gossip_listeners import echo_payload
from transport_harness import (
    COALITION,
    DEADLINE_S,
    TransportHarness,
    TransportNode,
    build_peer_name,
    derive_public_key,
    derive_seed,
    sort_by_public_key,
)

pytestmark = pytest.mark.trio
LOOPBACK = "/ip4/127.0.0.1/tcp/0"


def get_swarm(site: TransportNode) -> MembersSwarm:
    assert isinstance(site.transport, Libp2pTransport)
    return site.transport._swarm


def parse_port(address: str) -> int:
    return int(address.rsplit("/", 1)[1])


def list_tcp_sockets(swarm: MembersSwarm) -> list[trio.socket.SocketType]:
    return [
        buffered_socket.stream.socket for sockets in swarm._sockets.values() for buffered_socket in sockets
    ]


def count_descriptors() -> Counter[Path]:
    """The open files and sockets. Those of earlier tests may close at any time, so their number is not stable."""
    targets = Counter[Path]()
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            targets[link.readlink()] += 1
    return targets


class BareHost:
    """A host of the adapter without its transport: a member that keeps no manners."""

    def __init__(self, name: str, members: Iterable[str]) -> None:
        self.host = build_host(derive_seed(name), "noise")
        swarm = self.host.get_network()
        assert isinstance(swarm, MembersSwarm)
        self.swarm = swarm
        self.swarm.members = frozenset(derive_peer_id(derive_public_key(member)) for member in members)
        self.scope = trio.CancelScope()

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        with self.scope:
            async with run_host(self.host, self.swarm, [LOOPBACK]):
                task_status.started()
                await trio.sleep_forever()

    @property
    def address(self) -> str:
        return str(self.host.get_transport_addrs()[0])

    async def connect(self, site: TransportNode) -> None:
        with trio.fail_after(DEADLINE_S):
            await self.swarm.dial(site.peer.addresses[0], derive_peer_id(site.key))

    async def stream(
        self, site: TransportNode, protocol: TProtocol = COALITION_REQUEST_PROTOCOL
    ) -> INetStream:
        with trio.fail_after(DEADLINE_S):
            stream = await self.host.new_stream(derive_peer_id(site.key), [protocol])
            await send_coalition_id(libp2p_host.MuxedByteStream(stream), COALITION)
            return stream


class PausableProxy:
    """A wire between two nodes that can be held: what is on it stays there, and nobody is told."""

    def __init__(self, target: str) -> None:
        self.address = ""
        self._target = parse_port(target)
        self._paused = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self.address = f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}"
        task_status.started()
        await trio.serve_listeners(self._forward, [listener])

    def pause(self) -> None:
        """Hold the connections that there are. New ones are carried."""
        self._paused.set()
        self._paused = trio.Event()

    async def _forward(self, near: trio.SocketStream) -> None:
        pause_event = self._paused
        async with (
            await trio.open_tcp_stream("127.0.0.1", self._target) as target_stream,
            trio.open_nursery() as pump_nursery,
        ):

            async def pump(source: trio.SocketStream, sink: trio.SocketStream) -> None:
                with contextlib.suppress(trio.BrokenResourceError):
                    async for data in source:
                        if pause_event.is_set():
                            await trio.sleep_forever()
                        await sink.send_all(data)
                pump_nursery.cancel_scope.cancel()

            pump_nursery.start_soon(pump, near, target_stream)
            pump_nursery.start_soon(pump, target_stream, near)


@pytest.fixture
async def bare_host(nursery: trio.Nursery) -> BareHost:
    bare_host = BareHost("visitor", ["north"])
    await nursery.start(bare_host.run)
    return bare_host


@pytest.fixture
async def north(noise_harness: TransportHarness) -> TransportNode:
    """A node that admits the bare host."""
    north = await noise_harness.start("north", echo_payload)
    north.transport.set_peers([Peer(build_peer_name("visitor"), derive_public_key("visitor"))])
    return north


async def start_dialer_and_target(noise: TransportHarness) -> tuple[TransportNode, TransportNode]:
    """Two nodes. The second knows the key of the first, and no address."""
    north, south = [await noise.start(name, echo_payload) for name in sort_by_public_key("north", "south")]
    south.transport.set_peers([Peer(north.name, north.key)])
    return north, south


async def wait_while(condition: Callable[[], object]) -> None:
    with trio.fail_after(DEADLINE_S):
        while condition():
            await trio.testing.wait_all_tasks_blocked(0.005)


@pytest.mark.slow
@pytest.mark.parametrize("security", ["noise", "tls"])
async def test_connection_uses_configured_security_protocol(nursery: trio.Nursery, security: str) -> None:
    north, south = await TransportHarness(security, nursery).start_pair(echo_payload, echo_payload)
    swarm = get_swarm(north)
    connections = swarm.get_connections(derive_peer_id(south.key))
    # Two for a moment, where both have dialled.
    assert connections
    for conn in connections:
        assert isinstance(conn, SwarmConn)
        assert conn.get_negotiated_security_protocol() == {"noise": "/noise", "tls": "/tls/1.0.0"}[security]
        assert conn.get_negotiated_muxer_protocol() == "/yamux/1.0.0"


@pytest.mark.slow
async def test_tls_node_connects_to_noise_only_node(nursery: trio.Nursery) -> None:
    for first, second in (("noise", "tls"), ("tls", "noise")):
        a, b = sort_by_public_key("north", "south")
        dialer = await TransportHarness(first, nursery).start(a, echo_payload)
        target = await TransportHarness(second, nursery).start(b, echo_payload)
        dialer.transport.set_peers([target.peer])
        target.transport.set_peers([dialer.peer])
        await dialer.wait_for_peer(target)
        assert await dialer.request_cosignature(target, b"x") == b"x"
        await dialer.stop()
        await target.stop()


async def test_unknown_peer_cannot_open_stream(noise_harness: TransportHarness, bare_host: BareHost) -> None:
    """The handshake proves that it is a stranger, and the connection ends there."""
    north = await noise_harness.start("north", echo_payload)
    # Whether the dial still succeeds depends on who is quicker: the refusal comes after the handshake.
    with contextlib.suppress(TransportError):
        await bare_host.connect(north)
    with pytest.raises((SwarmException, StreamFailure, StreamError)):
        await bare_host.stream(north)
    assert get_swarm(north).connections == {}
    assert list_tcp_sockets(get_swarm(north)) == []


async def test_member_is_identified_by_key_not_address(noise_harness: TransportHarness) -> None:
    """Another node answers at a member's address: nothing is ever said to it."""
    first, second = sort_by_public_key("north", "south")
    north = await noise_harness.start(first, echo_payload)
    impostor = await noise_harness.start("impostor", echo_payload)
    impostor.transport.set_peers([north.peer])
    absent = Peer(build_peer_name(second), derive_public_key(second), impostor.peer.addresses)
    with trio.fail_after(DEADLINE_S), pytest.raises(TransportError, match="failed to upgrade security"):
        await get_swarm(north).dial(absent.addresses[0], derive_peer_id(absent.transport_key))
    north.transport.set_peers([absent])
    with pytest.raises(RequestError) as caught:
        await north.transport.request(absent.name, b"", timeout_s=1)
    assert caught.value.reason is RequestFailureReason.UNREACHABLE


@pytest.mark.slow
async def test_peers_dialing_each_other_simultaneously_connect(noise_harness: TransportHarness) -> None:
    north = await noise_harness.start("north", echo_payload)
    south = await noise_harness.start("south", echo_payload)
    for site, other in ((north, south), (south, north)):
        get_swarm(site).members = frozenset({derive_peer_id(other.key)})
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as dial_nursery:
            for site, other in ((north, south), (south, north)):
                address = other.peer.addresses[0]
                peer_id = derive_peer_id(other.key)
                dial_nursery.start_soon(get_swarm(site).dial, address, peer_id)
        while len(get_swarm(north).get_connections()) < 2:
            await trio.testing.wait_all_tasks_blocked(0.005)
    assert len(get_swarm(north).get_connections()) == 2
    north.transport.set_peers([south.peer])
    south.transport.set_peers([north.peer])
    await north.wait_for_peer(south)
    await south.wait_for_peer(north)
    assert await north.request_cosignature(south, b"1") == b"1"
    assert await south.request_cosignature(north, b"2") == b"2"


@pytest.mark.slow
async def test_outbound_only_node_can_receive_requests(
    noise_harness: TransportHarness, nursery: trio.Nursery
) -> None:
    """Whichever of the two has the smaller key."""
    for inner_name, outer_name in (
        sort_by_public_key("north", "south"),
        sort_by_public_key("north", "south")[::-1],
    ):
        outer = await noise_harness.start(outer_name, echo_payload)
        transport = Libp2pTransport(derive_seed(inner_name), [], echo_payload, Random(1), coalition=COALITION)
        inner = TransportNode(inner_name, transport, tuple)
        await nursery.start(inner.run)
        outer.transport.set_peers([inner.peer])
        inner.transport.set_peers([outer.peer])
        await outer.wait_for_peer(inner)
        assert await outer.request_cosignature(inner, b"x") == b"x"
        await inner.stop()
        await outer.stop()


async def test_inbound_connection_interrupts_redial_backoff(
    noise_harness: TransportHarness, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(libp2p_transport, "PAUSE_S_MIN", 60.0)
    monkeypatch.setattr(libp2p_transport, "PAUSE_S_MAX", 60.0)
    monkeypatch.setattr(libp2p_transport, "DIAL_HEAD_START_S", 0.0)
    outer = await noise_harness.start("north", echo_payload)
    outer.transport.set_peers([Peer(build_peer_name("south"), derive_public_key("south"))])
    await trio.testing.wait_all_tasks_blocked(0.01)
    inner = TransportNode(
        "south",
        Libp2pTransport(derive_seed("south"), [], echo_payload, Random(1), coalition=COALITION),
        tuple,
    )
    inner.transport.set_peers([outer.peer])
    await nursery.start(inner.run)
    await outer.wait_for_peer(inner)


async def test_dial_falls_back_to_next_address(noise_harness: TransportHarness) -> None:
    north, south = await start_dialer_and_target(noise_harness)
    with socket.socket() as bound_socket:
        bound_socket.bind(("127.0.0.1", 0))
        dead_address = f"/ip4/127.0.0.1/tcp/{bound_socket.getsockname()[1]}"
        north.transport.set_peers([Peer(south.name, south.key, (dead_address, *south.peer.addresses))])
        await north.wait_for_peer(south)


async def test_dns_address_is_resolved_by_system_resolver(noise_harness: TransportHarness) -> None:
    north, south = await start_dialer_and_target(noise_harness)
    address = f"/dns4/localhost/tcp/{parse_port(south.peer.addresses[0])}"
    north.transport.set_peers([Peer(south.name, south.key, (address,))])
    await north.wait_for_peer(south)


async def test_new_address_interrupts_redial_backoff(
    noise_harness: TransportHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(libp2p_transport, "PAUSE_S_MIN", 60.0)
    monkeypatch.setattr(libp2p_transport, "PAUSE_S_MAX", 60.0)
    north, south = await start_dialer_and_target(noise_harness)
    north.transport.set_peers([Peer(south.name, south.key)])
    await trio.testing.wait_all_tasks_blocked(0.01)
    north.transport.set_peers([south.peer])
    await north.wait_for_peer(south)


async def test_redial_backoff_is_exponential_with_jitter() -> None:
    def compute_backoffs(seed: int) -> list[float]:
        transport = Libp2pTransport(derive_seed("north"), [], echo_payload, Random(seed), coalition=COALITION)
        return [transport._compute_backoff_s(failures) for failures in range(20)]

    assert compute_backoffs(1) == compute_backoffs(1) != compute_backoffs(2)
    for failures, pause in enumerate(compute_backoffs(1)):
        max_backoff_s = min(PAUSE_S_MAX, PAUSE_S_MIN * 2**failures)
        assert max_backoff_s / 2 <= pause <= max_backoff_s


@pytest.mark.slow
async def test_repeated_reconnects_leak_no_resources(bare_host: BareHost, north: TransportNode) -> None:
    swarm = get_swarm(north)
    visitor_id = derive_peer_id(derive_public_key("visitor"))

    async def connect_visitor() -> None:
        await bare_host.connect(north)
        stream = await bare_host.stream(north)
        await stream.write(b"\x00\x00\x00")
        bare_host.swarm.force_disconnect_peer(derive_peer_id(north.key))
        await wait_while(lambda: swarm.get_connections(visitor_id) or bare_host.swarm.get_connections())

    await connect_visitor()
    with trio.fail_after(DEADLINE_S):
        await trio.testing.wait_all_tasks_blocked(0.25)
    tasks = trio.lowlevel.current_statistics().tasks_living
    opened = count_descriptors()
    for _ in range(5):
        await connect_visitor()
    with trio.fail_after(DEADLINE_S):
        await trio.testing.wait_all_tasks_blocked(0.25)
    assert trio.lowlevel.current_statistics().tasks_living == tasks
    assert not count_descriptors() - opened
    assert swarm._inbound_limiter.borrowed_tokens == 0
    assert swarm._streams == {}


@pytest.mark.slow
async def test_per_peer_connection_limit_evicts_oldest_connections(
    bare_host: BareHost, north: TransportNode
) -> None:
    bare_host.swarm.connection_config.max_connections_per_peer = 100
    connections: list[INetConn] = []
    with trio.fail_after(DEADLINE_S):
        for _ in range(CONNECTIONS_PER_PEER_MAX + 2):
            address = Multiaddr(north.peer.addresses[0])
            connections.append(await bare_host.swarm.dial_addr(address, derive_peer_id(north.key)))
        while len(bare_host.swarm.get_connections()) > CONNECTIONS_PER_PEER_MAX:
            await trio.testing.wait_all_tasks_blocked(0.005)
    assert bare_host.swarm.get_connections() == connections[-CONNECTIONS_PER_PEER_MAX:]
    assert len(get_swarm(north).get_connections()) == CONNECTIONS_PER_PEER_MAX


async def test_removing_peer_closes_its_connection(noise_harness: TransportHarness) -> None:
    north, south = await noise_harness.start_pair(echo_payload, echo_payload)
    north.transport.set_peers([])
    assert list_tcp_sockets(get_swarm(north)) == []
    await wait_while(get_swarm(south).get_connections)
    assert get_swarm(north).get_connections() == []
    # And nobody goes on dialling it.
    assert isinstance(north.transport, Libp2pTransport)
    assert north.transport._nursery is not None
    await wait_while(lambda: north.transport._nursery.child_tasks)


async def test_per_peer_stream_limit_is_enforced(bare_host: BareHost, north: TransportNode) -> None:
    await bare_host.connect(north)
    streams = [
        await bare_host.swarm.new_stream(derive_peer_id(north.key)) for _ in range(STREAMS_PER_PEER_MAX)
    ]
    for stream in streams:
        assert await stream.read(1)
    with pytest.raises((StreamFailure, StreamError)):
        await bare_host.stream(north)
    await streams[0].reset()
    await wait_while(
        lambda: (
            get_swarm(north)._streams[derive_peer_id(derive_public_key("visitor"))] == STREAMS_PER_PEER_MAX
        )
    )
    assert (await bare_host.stream(north)).get_protocol() == COALITION_REQUEST_PROTOCOL


async def test_new_request_stream_replaces_previous_stream(bare_host: BareHost, north: TransportNode) -> None:
    """A peer that asks on a new stream has given up the old one, whether we know of its end or not."""
    await bare_host.connect(north)
    first = await bare_host.stream(north)
    second = await bare_host.stream(north)
    with trio.fail_after(DEADLINE_S), contextlib.suppress(StreamError):
        while await first.read(1_000):
            pass
    await second.write(bytes.fromhex("0000000694010107c400"))
    with trio.fail_after(DEADLINE_S):
        assert b"\x94\x01\x02\x07\xc4\x00" in await second.read(1_000)


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize("protocol", ["/ipfs/id/1.0.0", "/ipfs/id/push/1.0.0", "/ipfs/ping/1.0.0", ""])
async def test_default_libp2p_protocols_are_not_offered(
    bare_host: BareHost, protocol: str, north: TransportNode
) -> None:
    await bare_host.connect(north)
    with pytest.raises(StreamFailure):
        await bare_host.stream(north, TProtocol(protocol))
    assert (await bare_host.stream(north)).get_protocol() == COALITION_REQUEST_PROTOCOL


@pytest.mark.parametrize("security", ["noise", "tls"])
async def test_host_offers_only_secure_channels(security: libp2p_host.Security) -> None:
    swarm = build_host(derive_seed("north"), security).get_network()
    assert isinstance(swarm, MembersSwarm)
    offered = list(swarm.upgrader.security_multistream.transports)
    assert offered == (["/noise"] if security == "noise" else ["/tls/1.0.0", "/noise"])
    assert list(swarm.upgrader.muxer_multistream.transports) == ["/yamux/1.0.0"]
    assert PLAINTEXT_PROTOCOL_ID not in offered


async def test_sockets_set_nodelay_keepalive_and_user_timeout(noise_harness: TransportHarness) -> None:
    north, south = await noise_harness.start_pair(echo_payload, echo_payload)
    north_sockets, south_sockets = (list_tcp_sockets(get_swarm(site)) for site in (north, south))
    assert north_sockets
    assert south_sockets
    # Both nodes dial if the first handshake is slow.
    for sock in north_sockets + south_sockets:
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) == 1
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 20_000


async def test_stopping_leaves_no_listener_task_or_descriptor(noise_harness: TransportHarness) -> None:
    # The first pair opens what libp2p keeps for the whole process. While it runs, a second dial can add a task.
    for site in await noise_harness.start_pair(echo_payload, echo_payload):
        await site.stop()
    await trio.testing.wait_all_tasks_blocked(0.01)
    tasks = trio.lowlevel.current_statistics().tasks_living
    opened = count_descriptors()
    third = await noise_harness.start("east", echo_payload)
    fourth = await noise_harness.start("west", echo_payload)
    third.transport.set_peers([fourth.peer])
    fourth.transport.set_peers([third.peer])
    await third.wait_for_peer(fourth)
    await fourth.wait_for_peer(third)
    port = parse_port(third.peer.addresses[0])
    await third.stop()
    await fourth.stop()
    with pytest.raises(OSError, match="connect"):
        await trio.open_tcp_stream("127.0.0.1", port)
    await trio.testing.wait_all_tasks_blocked(0.01)
    assert trio.lowlevel.current_statistics().tasks_living == tasks
    assert not count_descriptors() - opened


async def start_proxied_pair(
    noise: TransportHarness, nursery: trio.Nursery
) -> tuple[TransportNode, TransportNode, PausableProxy]:
    """Two nodes, of which the first dials the second over a relay."""
    north, south = await start_dialer_and_target(noise)
    relay = PausableProxy(south.peer.addresses[0])
    await nursery.start(relay.run)
    north.transport.set_peers([Peer(south.name, south.key, (relay.address,))])
    await north.wait_for_peer(south)
    await south.wait_for_peer(north)
    return north, south, relay


@pytest.mark.slow
async def test_unresponsive_connection_is_replaced(
    noise_harness: TransportHarness, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "SILENT_S_MIN", 0.0)
    north, south, relay = await start_proxied_pair(noise_harness, nursery)
    relay.pause()
    for _ in range(SILENT_TIMEOUTS_MAX):
        with pytest.raises(RequestError) as caught:
            await north.request_cosignature(south, b"", timeout_s=0.02)
        assert caught.value.reason is RequestFailureReason.TIMEOUT
    await north.wait_for_peer(south, up=False)
    await north.wait_for_peer(south)
    assert await north.request_cosignature(south, b"x") == b"x"


@pytest.mark.slow
async def test_stop_does_not_block_on_peer_that_never_reads(
    noise_harness: TransportHarness, nursery: trio.Nursery
) -> None:
    """The socket is full, so that every farewell would block."""
    north, _, relay = await start_proxied_pair(noise_harness, nursery)
    relay.pause()
    (sock,) = list_tcp_sockets(get_swarm(north))
    with trio.move_on_after(0.2):
        while True:
            await sock.send(bytes(1 << 20))
    started_at = trio.current_time()
    await north.stop()
    assert trio.current_time() - started_at < libp2p_host.CLOSE_TIMEOUT_S / 2


async def test_port_in_use_raises_config_error(noise_harness: TransportHarness) -> None:
    north = await noise_harness.start("north", echo_payload)
    second = Libp2pTransport(
        derive_seed("south"), north.peer.addresses, echo_payload, Random(1), coalition=COALITION
    )
    with trio.fail_after(DEADLINE_S), pytest.raises(ConfigError, match="Cannot listen on"):
        await second.run()


async def test_non_local_listen_address_raises_config_error() -> None:
    for address in ("/ip4/192.0.2.1/tcp/0", "/ip4/192.0.2.1/tcp/4001"):
        transport = Libp2pTransport(
            derive_seed("north"), [address], echo_payload, Random(1), coalition=COALITION
        )
        with trio.fail_after(DEADLINE_S), pytest.raises((ConfigError, ExceptionGroup)) as caught:
            await transport.run()
        assert caught.type is ConfigError or caught.group_contains(ConfigError)
    with pytest.raises(ConfigError):
        await Libp2pTransport(
            derive_seed("north"), ["/dns4/localhost/tcp/0"], echo_payload, Random(1), coalition=COALITION
        ).run()


async def test_closed_nursery_error_during_shutdown_is_suppressed() -> None:
    async def stop_with(*errors: Exception) -> None:
        host = build_host(derive_seed("north"), "noise")
        swarm = host.get_network()
        assert isinstance(swarm, MembersSwarm)
        async with run_host(host, swarm, []):
            raise ExceptionGroup("as libp2p stops", list(errors))

    late_error = RuntimeError("Nursery is closed to new arrivals")
    await stop_with(late_error)
    with pytest.raises(ExceptionGroup) as caught:
        await stop_with(late_error, RuntimeError("another"))
    assert caught.group_contains(RuntimeError, match="another")
    assert not caught.group_contains(RuntimeError, match="closed")


async def test_libp2p_errors_become_transport_errors_but_cancellation_propagates() -> None:
    for error in (KeyError("x"), RuntimeError("x"), ExceptionGroup("x", [ValueError("y")])):
        with pytest.raises(TransportError), translate_libp2p_errors("here"):
            raise error
    with trio.move_on_after(0) as scope, translate_libp2p_errors("here"):
        await trio.sleep_forever()
    assert scope.cancelled_caught


async def test_rejects_keys_of_wrong_length() -> None:
    with pytest.raises(ConfigError):
        build_host(b"short", "noise")
    with pytest.raises(ConfigError):
        derive_peer_id(b"short")
    assert isinstance(build_host(derive_seed("north"), "noise"), BasicHost)
    assert build_host(derive_seed("north"), "noise").get_public_key().to_bytes() == derive_public_key("north")

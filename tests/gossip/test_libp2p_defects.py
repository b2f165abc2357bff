"""Tests that reproduce, on libp2p itself, the defects of libp2p 0.8.1 that Comity's adapter works around.

When a test here fails, libp2p has fixed the defect, and the assertion message says which workaround can be removed.
Where it is cheap, the same test shows that the adapter is not affected. Otherwise, `test_libp2p_transport.py` does.
"""

from __future__ import annotations

import contextlib
import struct
from itertools import groupby

import pytest
import trio
from libp2p import new_host as new_default_host
from libp2p import new_swarm
from libp2p.abc import IListener, INetStream, IRawConnection, ISecureConn
from libp2p.connection_types import ConnectionType
from libp2p.crypto.ed25519 import Ed25519PrivateKey, Ed25519PublicKey, create_new_key_pair
from libp2p.crypto.keys import KeyPair, PrivateKey, PublicKey
from libp2p.crypto.x25519 import create_new_key_pair as create_noise_key_pair
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.host.exceptions import StreamFailure
from libp2p.io.abc import Reader
from libp2p.io.trio import TrioTCPStream
from libp2p.io.utils import read_exactly
from libp2p.network.config import ConnectionConfig, RetryConfig
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.exceptions import SwarmException
from libp2p.network.stream.exceptions import StreamError
from libp2p.network.stream.net_stream import NetStream
from libp2p.network.swarm import Swarm
from libp2p.peer.peerinfo import PeerInfo
from libp2p.protocol_muxer.exceptions import MultiselectClientError
from libp2p.protocol_muxer.multiselect_client import MultiselectClient
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from libp2p.relay.circuit_v2 import protocol as relay_v2
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, StopMessage
from libp2p.relay.circuit_v2.utils import read_delimited_msg, write_delimited_msg
from libp2p.security.insecure.transport import PLAINTEXT_PROTOCOL_ID, InsecureTransport
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE
from libp2p.security.noise.transport import Transport as NoiseTransport
from libp2p.security.secio import transport as secio
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX
from libp2p.stream_muxer.yamux.yamux import TYPE_DATA, TYPE_WINDOW_UPDATE, Yamux, YamuxStream
from libp2p.transport.tcp.tcp import TCP
from multiaddr import Multiaddr
from trio.testing import MockClock

from comity.gossip.libp2p_host import (
    BufferedSocket,
    MembersSwarm,
    MuxedByteStream,
    PeerId,
    build_host,
    derive_peer_id,
    run_host,
)
from comity.gossip.libp2p_transport import Libp2pTransport
from comity.gossip.streams import RequestStream
from comity.gossip.transport import ConnectionLimits, Peer
from gossip_listeners import echo_payload
from transport_harness import DEADLINE_S, TransportHarness, build_peer_name, derive_public_key, derive_seed

pytestmark = pytest.mark.trio
LOOPBACK = Multiaddr("/ip4/127.0.0.1/tcp/0")


def format_fixed_message(what: str) -> str:
    return f"libp2p mended {what}: drop the workaround"


class TrackedTcp(TCP):
    """libp2p's own, which forgets sockets that it dialled; the test closes what is left."""

    def __init__(self) -> None:
        super().__init__()
        self.dialled: list[IRawConnection] = []

    async def dial(self, maddr: Multiaddr) -> IRawConnection:
        self.dialled.append(await super().dial(maddr))
        return self.dialled[-1]


def create_upstream_host(name: str, config: ConnectionConfig | None = None) -> tuple[BasicHost, Swarm]:
    """A host of libp2p with noise and yamux, and otherwise as it comes."""
    keys = create_new_key_pair(derive_seed(name))
    swarm = new_swarm(
        keys,
        transports=[TrackedTcp()],
        sec_opt={NOISE: NoiseTransport(keys, noise_privkey=create_noise_key_pair().private_key)},
        muxer_opt={TProtocol(YAMUX): Yamux},
        retry_config=RetryConfig(max_retries=0),
        connection_config=config,
    )
    assert isinstance(swarm, Swarm)
    return BasicHost(swarm), swarm


def get_peer_info(host: BasicHost) -> PeerInfo:
    return PeerInfo(host.get_id(), host.get_transport_addrs())


class PosingKey(Ed25519PrivateKey):
    """The attacker's own key, under the public key of somebody else."""

    def __init__(self, victim: bytes) -> None:
        super().__init__(Ed25519PrivateKey.new(derive_seed("attacker")).impl)
        self._victim = victim

    def get_public_key(self) -> Ed25519PublicKey:
        return Ed25519PublicKey.from_bytes(self._victim)


def create_impostor(victim: bytes) -> BasicHost:
    """A host that knows a victim's public key only, and offers plaintext only."""
    attacker_keys = create_new_key_pair(derive_seed("attacker"))
    spoofed_transport = InsecureTransport(KeyPair(PosingKey(victim), attacker_keys.public_key))
    host = new_default_host(
        key_pair=attacker_keys,
        sec_opt={TProtocol(PLAINTEXT_PROTOCOL_ID): spoofed_transport},
        muxer_opt={TProtocol(YAMUX): Yamux},
        transports=[TrackedTcp()],
    )
    assert isinstance(host, BasicHost)
    return host


async def accepts_protocol(protocol: str, address: str) -> bool:
    """Whether a node accepts this security protocol from a client that offers no other."""
    port = int(Multiaddr(address).value_for_protocol("tcp") or 0)
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        communicator = MultiselectCommunicator(RawConnection(TrioTCPStream(stream), initiator=True))
        try:
            return await MultiselectClient().select_one_of([TProtocol(protocol)], communicator, 5) == protocol
        except MultiselectClientError:
            return False


class HostRunner:
    """Runs libp2p hosts for the length of a test and really closes them."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery

    async def start(self, *hosts: BasicHost, address: Multiaddr = LOOPBACK) -> None:
        for host in hosts:
            await self._nursery.start(self._run, host, address)

    async def _run(self, host: BasicHost, address: Multiaddr, *, task_status: trio.TaskStatus[None]) -> None:
        swarm = host.get_network()
        assert isinstance(swarm, Swarm)
        async with host.run([address]):
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    await host.close()
                    for transport in swarm.transport_manager.get_transports():
                        assert isinstance(transport, TrackedTcp)
                        for conn in transport.dialled:
                            await conn.close()


@pytest.fixture
def hosts(nursery: trio.Nursery) -> HostRunner:
    return HostRunner(nursery)


async def test_libp2p_offers_insecure_channels_but_adapter_does_not(
    nursery: trio.Nursery, hosts: HostRunner
) -> None:
    insecure_protocols = [str(PLAINTEXT_PROTOCOL_ID), str(secio.ID)]
    default = new_default_host(key_pair=create_new_key_pair(derive_seed("north")), transports=[TrackedTcp()])
    assert isinstance(default, BasicHost)
    await hosts.start(default)
    for protocol in insecure_protocols:
        offered = await accepts_protocol(protocol, str(default.get_transport_addrs()[0]))
        assert offered, format_fixed_message(f"the offer of {protocol}")
    for kind in ("noise", "tls"):
        (address,) = (await TransportHarness(kind, nursery).start("north", echo_payload)).peer.addresses
        assert await accepts_protocol("/noise", address)
        assert await accepts_protocol("/tls/1.0.0", address) == (kind == "tls")
        for protocol in insecure_protocols:
            assert not await accepts_protocol(protocol, address)


@pytest.mark.slow
async def test_libp2p_allows_impersonation_with_public_key_alone(
    noise_harness: TransportHarness, hosts: HostRunner
) -> None:
    victim = derive_peer_id(derive_public_key("south"))
    default = new_default_host(key_pair=create_new_key_pair(derive_seed("west")), transports=[TrackedTcp()])
    attacker = create_impostor(derive_public_key("south"))
    assert isinstance(default, BasicHost)
    await hosts.start(default, attacker)
    with trio.fail_after(DEADLINE_S):
        await attacker.connect(get_peer_info(default))
    assert default.get_connected_peers() == [victim], format_fixed_message("the belief in plaintext")

    north = await noise_harness.start("north", echo_payload)
    north.transport.set_peers([Peer(build_peer_name("south"), derive_public_key("south"))])
    north_info = PeerInfo(derive_peer_id(north.key), [Multiaddr(address) for address in north.peer.addresses])
    with trio.fail_after(DEADLINE_S), pytest.raises(SwarmException):
        await attacker.connect(north_info)
    assert isinstance(north.transport, Libp2pTransport)
    assert north.transport._swarm.connections == {}


@pytest.mark.slow
async def test_libp2p_dial_peer_takes_quarter_second(hosts: HostRunner) -> None:
    a, swarm = create_upstream_host("a")
    b, _ = create_upstream_host("b")
    await hosts.start(a, b)
    a.get_peerstore().add_addrs(b.get_id(), b.get_transport_addrs(), 60)
    started_at = trio.current_time()
    await swarm.dial_peer(b.get_id())
    assert trio.current_time() - started_at >= 0.24, format_fixed_message("the pause after a dial by peer")
    await swarm.close_peer(b.get_id())
    await swarm.dial_addr(b.get_transport_addrs()[0], b.get_id())
    assert swarm.get_connections(b.get_id())


@pytest.mark.slow
async def test_libp2p_does_not_redial_peer_after_failed_dial(hosts: HostRunner) -> None:
    a, swarm = create_upstream_host("a")
    b, _ = create_upstream_host("b")
    await hosts.start(a, b)
    dead_address = Multiaddr("/ip4/127.0.0.1/tcp/1")
    a.get_peerstore().add_addrs(b.get_id(), [dead_address], 60)
    with pytest.raises(SwarmException, match="no addresses established"):
        await swarm.dial_peer(b.get_id())
    a.get_peerstore().clear_addrs(b.get_id())
    a.get_peerstore().add_addrs(b.get_id(), b.get_transport_addrs(), 60)
    refused = None
    try:
        await swarm.dial_peer(b.get_id())
    except SwarmException as exc:
        refused = str(exc)
    assert refused, format_fixed_message("the negative cache")
    assert "negative cache" in refused
    await swarm.dial_addr(b.get_transport_addrs()[0], b.get_id())


async def test_libp2p_dials_only_one_of_several_addresses(hosts: HostRunner) -> None:
    a, swarm = create_upstream_host("a")
    b, _ = create_upstream_host("b")
    await hosts.start(a, b)
    a.get_peerstore().add_addrs(b.get_id(), [Multiaddr("/ip4/127.0.0.1/tcp/1"), *b.get_transport_addrs()], 60)
    try:
        await swarm.dial_peer(b.get_id())
    except SwarmException:
        return
    pytest.fail(format_fixed_message("the one address per transport"))


@pytest.mark.slow
async def test_libp2p_leaks_inbound_connection_slots(hosts: HostRunner) -> None:
    """In libp2p 250 places by default; here one, so that the second connection is refused."""
    a, dialer_swarm = create_upstream_host("a")
    b, swarm = create_upstream_host("b", ConnectionConfig(2, 1, 1, 2))
    await hosts.start(a, b)
    address = b.get_transport_addrs()[0]
    await dialer_swarm.dial_addr(address, b.get_id())
    await dialer_swarm.close_peer(b.get_id())
    with trio.fail_after(DEADLINE_S):
        while swarm.get_connections():
            await trio.testing.wait_all_tasks_blocked(0.01)
    assert swarm._inbound_limiter.borrowed_tokens == 1, format_fixed_message(
        "the leak of inbound places and tasks"
    )
    with trio.fail_after(DEADLINE_S), pytest.raises(SwarmException):
        await dialer_swarm.dial_addr(address, b.get_id())


async def test_libp2p_host_keeps_listening_after_exit() -> None:
    host, swarm = create_upstream_host("a")
    listeners: list[IListener] = []
    address = LOOPBACK
    with trio.move_on_after(DEADLINE_S) as scope:
        async with host.run([LOOPBACK]):
            listeners += swarm.listeners.values()
            address = host.get_transport_addrs()[0]
            scope.cancel()
    port = int(address.value_for_protocol("tcp") or 0)
    try:
        stream = await trio.open_tcp_stream("127.0.0.1", port)
    except OSError:
        pytest.fail(format_fixed_message("the listener that outlives its host"))
    await stream.aclose()
    for listener in listeners:
        await listener.close()


async def test_libp2p_silently_ignores_listen_failure(hosts: HostRunner) -> None:
    host, _ = create_upstream_host("a")
    await hosts.start(host, address=Multiaddr("/ip4/192.0.2.1/tcp/0"))
    assert host.get_transport_addrs() == [], format_fixed_message("the listener that fails in silence")


async def test_libp2p_lets_two_hosts_listen_on_same_port(hosts: HostRunner) -> None:
    a, _ = create_upstream_host("a")
    b, _ = create_upstream_host("b")
    await hosts.start(a)
    await hosts.start(b, address=a.get_transport_addrs()[0])
    assert b.get_transport_addrs() == a.get_transport_addrs(), format_fixed_message("the shared port")


@pytest.mark.slow
async def test_libp2p_auto_dials_known_peers_despite_zero_watermark(hosts: HostRunner) -> None:
    a, swarm = create_upstream_host("a", ConnectionConfig(min_connections=0, low_watermark=0))
    b, _ = create_upstream_host("b")
    await hosts.start(a, b)
    a.get_peerstore().add_addrs(b.get_id(), b.get_transport_addrs(), 60)
    with trio.fail_after(DEADLINE_S):
        await swarm.auto_connector.maybe_connect()
    assert swarm.get_connections(b.get_id()), format_fixed_message("the dials below no watermark")

    host = build_host(derive_seed("north"), "noise")
    patched_swarm = host.get_network()
    assert isinstance(patched_swarm, MembersSwarm)
    patched_swarm.members = frozenset({b.get_id()})
    async with run_host(host, patched_swarm, []):
        # Let its own round at the start pass: it knows nobody yet.
        await trio.testing.wait_all_tasks_blocked()
        host.get_peerstore().add_addrs(b.get_id(), b.get_transport_addrs(), 60)
        await patched_swarm.auto_connector.maybe_connect()
        assert patched_swarm.get_connections() == []


@pytest.mark.slow
async def test_libp2p_connection_close_takes_200_ms(hosts: HostRunner) -> None:
    a, swarm = create_upstream_host("a")
    b, _ = create_upstream_host("b")
    await hosts.start(a, b)
    conn = await swarm.dial_addr(b.get_transport_addrs()[0], b.get_id())
    started_at = trio.current_time()
    await conn.close()
    assert trio.current_time() - started_at >= 0.19, format_fixed_message("the pauses in closing")


@pytest.mark.slow
async def test_libp2p_keeps_connections_above_per_peer_limit(hosts: HostRunner) -> None:
    a, dialer_swarm = create_upstream_host("a")
    b, swarm = create_upstream_host("b", ConnectionConfig(max_connections_per_peer=1))
    await hosts.start(a, b)
    for _ in range(2):
        await dialer_swarm.dial_addr(b.get_transport_addrs()[0], b.get_id())
    with trio.fail_after(DEADLINE_S):
        while len(swarm.get_connections(a.get_id())) < 2:
            await trio.testing.wait_all_tasks_blocked(0.01)
    await trio.testing.wait_all_tasks_blocked(0.05)
    assert len(swarm.get_connections(a.get_id())) == 2, format_fixed_message(
        "the connections beyond the bound"
    )


async def send_invalid_utf8(swarm: Swarm, address: Multiaddr, peer_id: PeerId) -> INetStream:
    await swarm.dial_addr(address, peer_id)
    stream = await swarm.new_stream(peer_id)
    await stream.write(b"\x13/multistream/1.0.0\n\x03\xff\xfe\n")
    return stream


@pytest.mark.slow
async def test_libp2p_host_crashes_on_non_utf8_protocol_name(
    noise_harness: TransportHarness, hosts: HostRunner
) -> None:
    attacker, dialer_swarm = create_upstream_host("visitor")
    victim, _ = create_upstream_host("b")
    await hosts.start(attacker)

    async def run_victim() -> None:
        async with victim.run([LOOPBACK]):
            await send_invalid_utf8(dialer_swarm, victim.get_transport_addrs()[0], victim.get_id())
            await victim.get_network().get_manager().wait_finished()
            await victim.close()

    with trio.fail_after(DEADLINE_S), pytest.raises(ExceptionGroup) as caught:
        await run_victim()
    assert caught.group_contains(UnicodeDecodeError), format_fixed_message("the exceptions of streams")

    north, south = await noise_harness.start_pair(echo_payload, echo_payload)
    visitor = Peer(build_peer_name("visitor"), derive_public_key("visitor"))
    north.transport.set_peers([south.peer, visitor])
    north_id = derive_peer_id(north.key)
    stream = await send_invalid_utf8(dialer_swarm, Multiaddr(north.peer.addresses[0]), north_id)
    with trio.fail_after(DEADLINE_S), contextlib.suppress(StreamError):
        while await stream.read(100):
            pass
    assert await north.request_cosignature(south, b"still") == b"still"
    with pytest.raises(StreamFailure):
        await attacker.new_stream(north_id, [TProtocol("/none")])


class RecordingConnection(ISecureConn):
    """A secured connection that takes down what yamux writes."""

    def __init__(self) -> None:
        self.is_initiator = True
        self.frames: list[tuple[int, bytes]] = []

    async def write(self, data: bytes) -> None:
        _, kind, _, _, _ = struct.unpack("!BBHII", data[:12])
        self.frames.append((kind, data[12:]))
        await trio.lowlevel.checkpoint()

    def count(self, kind: int) -> int:
        return sum(1 for frame_type, _ in self.frames if frame_type == kind)

    def runs(self) -> int:
        """How often the writer changes in what was sent. Each writer writes one byte value."""
        sent = b"".join(body for kind, body in self.frames if kind == TYPE_DATA)
        return len(list(groupby(byte for byte in sent if byte in b"AB")))

    async def read(self, n: int | None = None) -> bytes:
        await trio.sleep_forever()
        raise AssertionError

    async def close(self) -> None: ...
    def get_remote_address(self) -> tuple[str, int] | None:
        return None

    def get_local_peer(self) -> PeerId:
        raise NotImplementedError

    def get_local_private_key(self) -> PrivateKey:
        raise NotImplementedError

    def get_remote_peer(self) -> PeerId:
        raise NotImplementedError

    def get_remote_public_key(self) -> PublicKey:
        raise NotImplementedError

    def get_transport_addresses(self) -> list[Multiaddr]:
        raise NotImplementedError

    def get_connection_type(self) -> ConnectionType:
        raise NotImplementedError


def create_recorded_stream() -> tuple[RecordingConnection, YamuxStream]:
    connection = RecordingConnection()
    conn = Yamux(connection, derive_peer_id(derive_public_key("south")))
    stream = YamuxStream(1, conn, is_initiator=True)
    stream.send_window = 1 << 20
    conn.streams[1] = stream
    conn.stream_buffers[1] = bytearray()
    conn.stream_events[1] = trio.Event()
    return connection, stream


@pytest.mark.usefixtures("mock_clock")
async def test_libp2p_sends_window_update_on_nearly_every_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PY_YAMUX_RELEASE_ON_READ", raising=False)
    connection, stream = create_recorded_stream()

    def deliver_data() -> None:
        stream.conn.stream_buffers[1] += bytes(1_000)
        stream.recv_window -= 1_000

    for _ in range(50):
        deliver_data()
        assert await stream.read(65_536) == bytes(1_000)
    assert connection.count(TYPE_WINDOW_UPDATE) >= 45, format_fixed_message(
        "the window update after each read"
    )

    connection, stream = create_recorded_stream()
    byte_stream = MuxedByteStream(NetStream(stream, None, None))
    await byte_stream.widen_receive_window()
    for _ in range(1_100):
        deliver_data()
        assert await byte_stream.read() == bytes(1_000)
    # One to widen the window, and two for the two halves that were read; and the credit is not lost.
    assert connection.count(TYPE_WINDOW_UPDATE) == 3
    assert stream.recv_window + 1_100 * 1_000 - 2 * 525_000 <= (1 << 20)
    assert stream.recv_window > (1 << 19)


async def test_slow_reader_updates_the_window_before_the_writer_gives_up(mock_clock: MockClock) -> None:
    connection, stream = create_recorded_stream()
    byte_stream = MuxedByteStream(NetStream(stream, None, None))
    for updates in range(1, 4):
        # Four seconds at 40 kB/s, of the five that yamux waits
        mock_clock.jump(4)
        stream.conn.stream_buffers[1] += bytes(160_000)
        while stream.conn.stream_buffers[1]:
            await byte_stream.read()
        assert connection.count(TYPE_WINDOW_UPDATE) == updates


async def test_libp2p_interleaves_concurrent_writes_to_one_stream() -> None:
    connection, stream = create_recorded_stream()
    async with trio.open_nursery() as write_nursery:
        for letter in (b"A", b"B"):
            write_nursery.start_soon(stream.write, letter * 200_000)
    assert connection.runs() > 2, format_fixed_message("the writes that interleave")

    connection, stream = create_recorded_stream()
    request_stream = RequestStream(
        build_peer_name("south"), MuxedByteStream(NetStream(stream, None, None)), ConnectionLimits()
    )
    with trio.move_on_after(DEADLINE_S):
        async with trio.open_nursery() as write_nursery:
            write_nursery.start_soon(request_stream.run)
            for letter in (b"A", b"B"):
                write_nursery.start_soon(request_stream.request, letter * 200_000, 60)
            while sum(len(body) for _, body in connection.frames) < 400_000:
                await trio.lowlevel.checkpoint()
            write_nursery.cancel_scope.cancel()
    assert connection.runs() == 2


async def test_libp2p_retries_read_100_times_after_eof() -> None:
    class ClosedStream(Reader):
        reads = 0

        async def read(self, n: int | None = None) -> bytes:
            self.reads += 1
            return b""

    closed_stream = ClosedStream()
    with pytest.raises(Exception, match="Connection closed"):
        await read_exactly(closed_stream, 2)
    assert closed_stream.reads > 100, format_fixed_message("the reads after the end")

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    near = await trio.open_tcp_stream("127.0.0.1", listener.socket.getsockname()[1])
    server_stream = await listener.accept()
    await near.send_all(b"abcde")
    await near.aclose()
    buffered_socket = BufferedSocket(server_stream)
    assert [await buffered_socket.read(2) for _ in range(4)] == [b"ab", b"cd", b"e", b""]
    with pytest.raises(Exception, match="after the end"):
        await buffered_socket.read(2)
    await buffered_socket.close()
    await listener.aclose()


@pytest.mark.slow
async def test_libp2p_closing_one_circuit_closes_another_to_same_peer(hosts: HostRunner) -> None:
    relay, target, *sources = (create_upstream_host(name)[0] for name in ("hub", "north", "south", "west"))
    await hosts.start(relay, target, *sources)
    service = relay_v2.CircuitV2Protocol(relay, allow_hop=True)
    service.resource_manager.reserve(target.get_id())
    relay.set_stream_handler(relay_v2.PROTOCOL_ID, service._handle_hop_stream)
    accepted_streams: list[INetStream] = []

    async def accept(stream: INetStream) -> None:
        await read_delimited_msg(stream, StopMessage)
        await write_delimited_msg(stream, StopMessage(type=StopMessage.STATUS))
        accepted_streams.append(stream)

    target.set_stream_handler(relay_v2.STOP_PROTOCOL_ID, accept)
    await target.connect(get_peer_info(relay))
    connect_request = HopMessage(type=HopMessage.CONNECT, peer={"id": target.get_id().to_bytes()})
    for source in sources:
        await source.connect(get_peer_info(relay))
        stream = await source.new_stream(relay.get_id(), [relay_v2.PROTOCOL_ID])
        await write_delimited_msg(stream, connect_request)
        await read_delimited_msg(stream, HopMessage)
    first, second = accepted_streams
    await stream.write(b"!")
    assert await second.read(1) == b"!"
    await first.close()
    with trio.move_on_after(DEADLINE_S) as timeout_scope, pytest.raises(StreamError):
        await second.read(1)
    assert not timeout_scope.cancelled_caught, format_fixed_message(
        "the relay that keeps one circuit for each peer"
    )

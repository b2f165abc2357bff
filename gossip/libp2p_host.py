"""Builds a libp2p host for members only: listening ports, handshakes, keepalive, limits of connections and streams.

The host offers only the services that a coalition needs.
libp2p is pinned to 0.8.1, and its defaults are unsafe or lossy for a closed coalition. So this module builds the host
from its parts, and the host offers only the parts that are named here. Each departure from libp2p's own way says
which defect it avoids; `tests/gossip/test_libp2p_defects.py` tells when the defect is gone.

Importing this module imports libp2p, which takes seconds: only the other `libp2p_*` modules do.
"""

from __future__ import annotations

import errno
import logging
import math
import socket
import struct
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Final, Literal, TypeAlias
from weakref import WeakSet

import trio
from libp2p.abc import IMuxedConn, INetStream, IRawConnection, ISecureConn
from libp2p.crypto.ed25519 import Ed25519PublicKey, create_new_key_pair
from libp2p.crypto.keys import KeyPair
from libp2p.crypto.x25519 import create_new_key_pair as create_noise_key_pair
from libp2p.custom_types import StreamHandlerFn, THandler, TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.io.trio import TrioTCPStream
from libp2p.network.auto_connector import AutoConnector
from libp2p.network.config import ConnectionConfig, RetryConfig
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.exceptions import SwarmException
from libp2p.network.swarm import Swarm
from libp2p.peer.envelope import Envelope  # pyright: ignore[reportMissingTypeStubs]
from libp2p.peer.id import ID  # pyright: ignore[reportMissingTypeStubs]  a folder without __init__
from libp2p.peer.peerstore import PeerStore  # pyright: ignore[reportMissingTypeStubs]
from libp2p.security.noise.exceptions import PeerIDMismatchesPubkey
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE
from libp2p.security.noise.transport import Transport as NoiseTransport
from libp2p.security.tls.transport import PROTOCOL_ID as TLS
from libp2p.security.tls.transport import TLSTransport
from libp2p.stream_muxer.exceptions import MuxedStreamEOF
from libp2p.stream_muxer.yamux.yamux import (
    DEFAULT_WINDOW_SIZE,
    TYPE_DATA,
    YAMUX_HEADER_FORMAT,
    Yamux,
    YamuxStream,
)
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX
from libp2p.transport.exceptions import OpenConnectionError
from libp2p.transport.tcp.tcp import TCP, TCPListener
from libp2p.transport.upgrader import TransportUpgrader
from multiaddr import Multiaddr  # pyright: ignore[reportMissingTypeStubs]  it has types, and does not say so

from comity.gossip.addresses import parse_address
from comity.gossip.handshake_rates import HandshakeRateLimiter
from comity.gossip.http_proxy import ProxyError, TcpConnector
from comity.gossip.transport import PEERS_MAX
from comity.protocol.errors import ConfigError, LocalProtocolError, TransportError

Security: TypeAlias = Literal["noise", "tls"]
"""The protocol that is proposed first. `tls` works between Python nodes only, so noise is always offered as well."""

PeerId: TypeAlias = ID
"""The libp2p name of a peer: a digest of its public key, or the key itself if it is as short as ours."""

_LISTEN_HINTS: Final = {
    errno.EADDRINUSE: (
        ". Another program, possibly another node, is using this port. Set a different port in `listen`"
    ),
    errno.EADDRNOTAVAIL: (
        ". Set `listen` to one of this machine's addresses, or to 0.0.0.0 for all interfaces"
    ),
}
SEED_BYTES: Final = 32
HANDSHAKE_TIMEOUT_S: Final = 5.0
"""For each step of connecting: reaching the socket, securing it, agreeing on a muxer, opening a stream."""
DIAL_TIMEOUT_S: Final = 3 * HANDSHAKE_TIMEOUT_S
"""Time limit for dialling one address, from the socket to the muxer. libp2p limits only parts of it."""
HANDSHAKE_BYTES_MAX: Final = {"noise": 1_536, "tls": 8_192}
"""Bytes that are read of an incoming handshake: over twice what it takes. More could be a huge key, or no end."""
READ_COST_BYTES: Final = 16
"""Each read of a handshake counts as so many further bytes, because one that comes byte by byte costs more."""
ACCEPTS_MAX: Final = 40
ACCEPT_PAUSE_S: Final = 0.04
"""After accepting so many connections, or after refusing one, the listener pauses. A flood then waits in the kernel."""
BACKLOG: Final = 1_024
"""Connections that wait in the kernel: as many as the listener takes in a second."""
CONNECTIONS_PER_PEER_MAX: Final = 2
"""Two nodes that dial each other at once get two connections, and both are good. The newest connections are kept."""
STREAMS_PER_PEER_MAX: Final = 16
"""Streams that a peer may have open towards us: one that we answer, some that it is about to replace, and eight for
guests. Each further coalition of this node adds three: for requests, gossip and files."""
READ_BYTES: Final = 65_536
CHUNK_BYTES: Final = 65_507
"""The longest write whose yamux frame is one Noise message. A cancelled write then cuts no frame in two."""
LONG_READ_BYTES: Final = 4 * CHUNK_BYTES
"""For sockets, circuits and files. Each read costs several turns of the event loop, whatever its length is."""
WINDOW_BYTES: Final = 1_048_576
"""Bytes that a peer may send on a stream before we read them: enough for an ask with its records."""
UNREAD_BYTES_MAX: Final = 2 * WINDOW_BYTES
"""A peer that sends a longer frame, or more unread bytes on one stream, has ignored the window and is disconnected."""
SILENCE_TIMEOUT_S: Final = 20
"""If the kernel of the other end answers nothing for this long, the connection is broken."""
RESET_TIMEOUT_S: Final = 1.0
"""Time limit for resetting a stream. A peer that does not read could delay it."""
CLOSE_TIMEOUT_S: Final = 5.0
"""Time limit for stopping. Connections that are still open then are abandoned."""

_log = logging.getLogger(__name__)
RELAYED_CONNECTIONS: Final = WeakSet[IMuxedConn]()


def is_relayed(conn: IMuxedConn) -> bool:
    """Whether a connection runs in a circuit. libp2p's own `get_connection_type` fails with TLS."""
    return conn in RELAYED_CONNECTIONS


class PeerKeyMismatchError(TransportError):
    """Another node answers at an address than the one that was dialled."""


class BufferedSocket(TrioTCPStream):
    """A TCP stream that reads ahead.

    libp2p reads a secured message as two bytes and a body, and a body by its parts; straight from the socket
    each of these is a system call. After the end of the stream libp2p reads a hundred times more; here the
    second read fails.
    """

    def __init__(self, stream: trio.SocketStream) -> None:
        super().__init__(stream)
        self._read_buffer = b""
        self._read_offset = 0
        self._at_eof = False
        self._unsent = bytearray()
        _set_keepalive(stream.socket)

    async def read(self, n: int | None = None) -> bytes:
        if self._read_offset == len(self._read_buffer):
            if self._at_eof:
                raise ConnectionClosedError("read after the end of the stream", transport="tcp")
            self._read_buffer = await super().read(LONG_READ_BYTES)
            self._read_offset = 0
            self._at_eof = not self._read_buffer
        end = len(self._read_buffer) if n is None else self._read_offset + n
        data = self._read_buffer[self._read_offset : end]
        self._read_offset += len(data)
        return data

    async def write(self, data: bytes) -> None:
        """Write. If this is cancelled, the rest leaves with the next write: Noise has already counted the message."""
        self._unsent += data
        async with self.write_lock:
            try:
                while self._unsent:
                    del self._unsent[: await self.stream.socket.send(bytes(self._unsent))]
            except (OSError, trio.ClosedResourceError) as exc:
                self._unsent.clear()
                if self.stream.socket.fileno() != -1:
                    raise ConnectionClosedError(f"the connection is broken: {exc}", transport="tcp") from exc

    def force_close(self) -> None:
        """Close at once, without a closing message: a peer that does not read could delay that."""
        self.stream.socket.close()


class InboundConnection(RawConnection):
    """A connection that somebody has opened to us. Its handshake may take only so many bytes and reads."""

    def __init__(self, stream: ReadWriteCloser, security: Security) -> None:
        super().__init__(stream, initiator=False)
        self._handshake_bytes_left: float = HANDSHAKE_BYTES_MAX[security]

    async def read(self, n: int | None = None) -> bytes:
        data = await super().read(n)
        self._handshake_bytes_left -= len(data) + READ_COST_BYTES
        if self._handshake_bytes_left < 0:
            raise ConnectionClosedError("the handshake is too long", transport="tcp")
        return data

    def remove_handshake_limit(self) -> None:
        self._handshake_bytes_left = math.inf


class RateLimitedListener(TCPListener):
    """A listener that closes a connection at once unless the gate admits it. libp2p's own starts a task for each."""

    def __init__(self, handler: THandler, gate: HandshakeRateLimiter) -> None:
        super().__init__(handler)
        self._handshake_limiter = gate

    async def listen(self, maddr: Multiaddr) -> None:
        kind, host, port = parse_address(str(maddr))
        family = socket.AF_INET if kind == "ip4" else socket.AF_INET6
        dual_stack = kind == "ip6" and socket.has_dualstack_ipv6()
        server = socket.create_server((host, port), family=family, backlog=BACKLOG, dualstack_ipv6=dual_stack)
        self.listeners.append(trio.SocketListener(trio.socket.from_stdlib_socket(server)))
        await self._spawn_background_task()
        if self._nursery is not None:
            self._nursery.start_soon(self._accept_connections, server, self._nursery)

    async def _accept_connections(self, server: socket.socket, nursery: trio.Nursery) -> None:
        while True:
            await trio.lowlevel.wait_readable(server)
            refused = 0
            try:
                for _ in range(ACCEPTS_MAX):
                    sock, address = server.accept()
                    if self._handshake_limiter.try_admit_connection(address[0]):
                        nursery.start_soon(self._serve_connection, sock)
                    else:
                        refused += 1
                        sock.close()
            except BlockingIOError:
                if not refused:
                    continue
            except OSError:
                # The process may have no file descriptor left.
                refused += 1
            if refused:
                _log.debug(
                    "connection_refused",
                    extra={"detail": (f"closed {refused} connections without a handshake")},
                )
            await trio.sleep(ACCEPT_PAUSE_S)

    async def _serve_connection(self, sock: socket.socket) -> None:
        with suppress(TransportError), translate_libp2p_errors("connection error"):
            async with trio.SocketStream(trio.socket.from_stdlib_socket(sock)) as stream:
                await self.handler(TrioTCPStream(stream))


class BufferedTcpTransport(TCP):
    """TCP, with names resolved by the system or by a proxy, and with sockets that read ahead."""

    def __init__(self, connect: TcpConnector, gate: HandshakeRateLimiter) -> None:
        super().__init__()
        self._connect, self._handshake_limiter = connect, gate

    def create_listener(self, handler_function: THandler) -> TCPListener:
        return RateLimitedListener(handler_function, self._handshake_limiter)

    async def dial(self, maddr: Multiaddr) -> IRawConnection:
        try:
            _, host, port = parse_address(str(maddr).partition("/p2p/")[0])
            return RawConnection(BufferedSocket(await self._connect(host, port)), initiator=True)
        except (OSError, ConfigError) as exc:
            raise OpenConnectionError(f"cannot reach {maddr}: {exc}") from exc


class BoundedYamux(Yamux):
    """yamux with windows that hold. libp2p's own widens them up to 16 MiB, and only logs if a peer exceeds one."""

    def rtt(self) -> float:
        """A round trip so short that libp2p never widens a window."""
        return 1e-9

    async def open_stream(self) -> YamuxStream:
        stream = await super().open_stream()
        # Without an earlier time, libp2p doubles the window at the first read, whatever the round trip is.
        stream.epoch_start = self.rtt()
        return stream

    async def _read_data_body(self, length: int) -> bytes:
        if max([length, *map(len, self.stream_buffers.values())]) > UNREAD_BYTES_MAX:
            await self._cleanup_on_error()
            raise TransportError("the peer exceeded the flow control window")
        return await super()._read_data_body(length)


class NoAutoConnector(AutoConnector):
    """A connector that dials nobody. libp2p's own dials every peer that it hears of, even with a low watermark of 0."""

    async def start(self) -> None:
        """Stay stopped: a stopped connector ignores requests to connect."""

    async def run_background_task(self, nursery: trio.Nursery) -> None:
        """Do nothing. libp2p's own checks the connections every ten seconds."""


class StaticPeerStore(PeerStore):
    """A store of peers that ignores the addresses that peers report about themselves.

    Every GossipSub message carries a signed list of the sender's addresses, which libp2p would dial.
    """

    def consume_peer_record(self, envelope: Envelope, ttl: int) -> bool:
        del envelope, ttl
        return True


class MembersSwarm(Swarm):
    """A swarm in which only members have connections, and no peer can use up what the others need.

    Attributes:
        members: the peers that may connect.
        guests: keys that get no connection of the swarm, each with the function that serves it after the handshake.
        coalitions: the number of coalitions that share the swarm.
        on_inbound: called for every connection that a member has opened to us.
        circuits_with: the further streams that a member may have open, for circuits.
    """

    def __init__(self, seed: bytes, security: Security, proxy: TcpConnector) -> None:
        self.security: Security = security
        self._handshake_limiter = HandshakeRateLimiter(trio.current_time)
        keys = create_new_key_pair(seed)
        peer_id = PeerId.from_pubkey(keys.public_key)
        store = StaticPeerStore()
        store.add_key_pair(peer_id, keys)
        super().__init__(
            peer_id,
            store,
            build_upgrader(keys, security),
            [BufferedTcpTransport(proxy, self._handshake_limiter)],
            # libp2p does not redial: the transport does.
            RetryConfig(max_retries=0),
            ConnectionConfig(
                max_connections=PEERS_MAX * (CONNECTIONS_PER_PEER_MAX + 1),
                high_watermark=PEERS_MAX * (CONNECTIONS_PER_PEER_MAX + 1),
                min_connections=0,
                low_watermark=0,
                max_connections_per_peer=CONNECTIONS_PER_PEER_MAX,
                inbound_upgrade_timeout=HANDSHAKE_TIMEOUT_S,
                outbound_upgrade_timeout=HANDSHAKE_TIMEOUT_S,
                inbound_stream_protocol_negotiation_timeout=HANDSHAKE_TIMEOUT_S,
                outbound_stream_protocol_negotiation_timeout=HANDSHAKE_TIMEOUT_S,
            ),
        )
        self.auto_connector = NoAutoConnector(self)
        self.members: frozenset[PeerId] = frozenset()
        self.invitees: dict[PeerId, Callable[[ISecureConn], Awaitable[None]]] = {}
        self.coalitions = 1
        self.on_inbound: Callable[[PeerId], None] = lambda _peer: None
        self.count_circuit_streams: Callable[[PeerId], int] = lambda _peer: 0
        self._sockets: dict[PeerId, WeakSet[BufferedSocket]] = {}
        self._streams: dict[PeerId, int] = {}

    async def _handle_inbound_connection(self, read_write_closer: ReadWriteCloser, maddr: Multiaddr) -> None:
        """Secure a connection and keep it until it ends.

        libp2p's own method keeps the task, and one of 250 places, until the swarm ends: after 250 connections a node
        accepts no more. The listener closes the socket when this method returns, and ignores its errors.
        """
        del maddr
        if not isinstance(read_write_closer, TrioTCPStream):
            raise LocalProtocolError("the listener is not a TCP listener")
        # The address comes from the socket, because libp2p knows no address of a peer on IPv6.
        host = str(read_write_closer.stream.socket.getpeername()[0])
        raw = InboundConnection(BufferedSocket(read_write_closer.stream), self.security)
        with trio.fail_after(HANDSHAKE_TIMEOUT_S):
            secured = await self.upgrader.upgrade_security(raw, False)
            peer_id = secured.get_remote_peer()
            is_invitee = peer_id in self.invitees and peer_id not in self.members
            # A stranger gets a muxer and is then refused. That tells it that the node is there.
            muxed = None if is_invitee else await self.upgrader.upgrade_connection(secured, peer_id)
        raw.remove_handshake_limit()
        if isinstance(muxed, Yamux):
            await self.add_conn(muxed, "inbound")
            self._track_socket(peer_id, raw)
            self._handshake_limiter.record_member_address(host)
            await muxed.event_closed.wait()
        else:
            await self.invitees[peer_id](secured)

    async def upgrade_outbound_raw_conn(
        self, raw_conn: IRawConnection, peer_id: PeerId, pre_scope: object = None
    ) -> SwarmConn:
        conn = await super().upgrade_outbound_raw_conn(raw_conn, peer_id, pre_scope)
        self._track_socket(peer_id, raw_conn)
        return conn

    async def add_conn(self, muxed_conn: IMuxedConn, direction: str = "unknown") -> SwarmConn:
        """Take a connection whose other end has proven its key. libp2p has a gate for addresses only."""
        peer_id = muxed_conn.peer_id
        if peer_id not in self.members:
            raise SwarmException(f"{peer_id} is not a member")
        # libp2p's upgrader ignores the class that it is given for yamux.
        muxed_conn.__class__ = BoundedYamux
        conn = await super().add_conn(muxed_conn, direction)
        if peer_id not in self.members:
            await conn.close()
            raise SwarmException(f"{peer_id} is no longer a member")
        if direction == "inbound":
            self.on_inbound(peer_id)
        return conn

    def set_stream_handler(self, stream_handler: StreamHandlerFn) -> None:
        """Set the handler of new streams, and contain its errors.

        In libp2p an exception from this handler ends the whole swarm. A peer can cause such an exception with a
        protocol name that is not UTF-8.
        """

        async def handle_stream_safely(stream: INetStream) -> None:
            peer_id = stream.muxed_conn.peer_id
            open_streams = self._streams.get(peer_id, 0)
            allowed = STREAMS_PER_PEER_MAX + 3 * (self.coalitions - 1) + self.count_circuit_streams(peer_id)
            if peer_id not in self.members or open_streams >= allowed:
                await stream.reset()
                return
            self._streams[peer_id] = open_streams + 1
            try:
                with translate_libp2p_errors(f"error in a stream from {peer_id}"):
                    await stream_handler(stream)
            except TransportError as exc:
                _log.debug("stream_failed", extra={"detail": str(exc)})
                with trio.move_on_after(RESET_TIMEOUT_S):
                    await stream.reset()
            finally:
                self._streams[peer_id] -= 1
                if not self._streams[peer_id]:
                    del self._streams[peer_id]

        super().set_stream_handler(handle_stream_safely)

    async def dial(self, address: str, peer_id: PeerId) -> None:
        """Connect to one address of a peer.

        Dialling by peer has three defects: a peer that was down is not dialled again for 60 s, each dial takes
        0.25 s, and only one of several addresses is tried.

        Raises:
            OtherKeyError: another peer answers there.
            TransportError: the address is not reached.
        """
        with translate_dial_errors(address):
            await self.dial_addr(Multiaddr(address), peer_id)

    def force_disconnect_peer(self, peer_id: PeerId) -> None:
        """Close every connection of one peer, at once. Its streams and tasks then end by themselves."""
        for sock in self._sockets.pop(peer_id, ()):
            sock.force_close()

    def force_disconnect_all_peers(self) -> None:
        """Close every connection, at once, and forget it.

        libp2p closes one after the other, with two pauses of 0.1 s each and a closing message that can block.
        """
        for peer_id in tuple(self._sockets):
            self.force_disconnect_peer(peer_id)
        self.connections.clear()

    def _track_socket(self, peer_id: PeerId, raw_conn: IRawConnection) -> None:
        sock = raw_conn.stream if isinstance(raw_conn, RawConnection) else None
        if isinstance(sock, BufferedSocket):
            self._sockets.setdefault(peer_id, WeakSet()).add(sock)

    def _trim_connections(self, peer_id: PeerId) -> None:
        """Keep the newest connections. Older ones remain from before a peer went away and came back.

        libp2p spares every connection for 20 s and then closes those with the fewest streams. Circuits have their own
        bounds, and end by themselves: a direct connection must not cut the requests that are open on them.
        """
        direct = [conn for conn in self.connections[peer_id] if not is_relayed(conn.muxed_conn)]
        for conn in direct[:-CONNECTIONS_PER_PEER_MAX]:
            self.manager.run_task(self._close_connection_async, conn)


class MuxedByteStream:
    """A stream of a connection, as `streams.ByteStream`.

    It replaces libp2p's own reading to send fewer window updates. Each update is a frame with its own encryption and
    system call. libp2p sends one after nearly every read, this class when half of the window is used.
    """

    def __init__(self, stream: INetStream, read_bytes: int = READ_BYTES) -> None:
        muxed = getattr(stream, "muxed_stream", None)
        if not isinstance(muxed, YamuxStream):
            raise LocalProtocolError("the stream is not a yamux stream")
        self._stream = stream
        self._muxed = muxed
        self._uncredited_bytes, self._read_bytes = 0, read_bytes

    async def widen_receive_window(self) -> None:
        """Let the peer send `WINDOW_BYTES` ahead. Until then it is yamux's 256 KiB.

        Raises:
            TransportError: the stream is broken.
        """
        with translate_libp2p_errors("stream error"):
            await self._send_window_credit(WINDOW_BYTES - DEFAULT_WINDOW_SIZE)

    async def read(self) -> bytes:
        with translate_libp2p_errors("stream error"):
            try:
                data = await self._muxed.conn.read_stream(self._muxed.stream_id, self._read_bytes)
            except MuxedStreamEOF:
                return b""
            await self._replenish_receive_window(len(data))
            return data

    async def write(self, data: bytes) -> None:
        muxed = self._muxed
        with translate_libp2p_errors("stream error"):
            if not self._fits_one_frame(data):
                await muxed.write(data)
                return
            # yamux's locks for several writers cost more than the encryption. This stream has one writer.
            await trio.lowlevel.checkpoint_if_cancelled()
            muxed.send_window -= len(data)
            header = struct.pack(YAMUX_HEADER_FORMAT, 0, TYPE_DATA, 0, muxed.stream_id, len(data))
            await muxed.conn._write_frame(header + data)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]

    def _fits_one_frame(self, data: bytes) -> bool:
        if self._muxed.closed:
            return False
        if self._muxed.send_closed:
            return False
        return 0 < len(data) <= min(CHUNK_BYTES, self._muxed.send_window)

    async def reset_stream(self) -> None:
        """End the stream in both directions. Never fails, and takes no longer than `RESET_TIMEOUT_S`."""
        with trio.move_on_after(RESET_TIMEOUT_S, shield=True):
            await self._stream.reset()

    async def _replenish_receive_window(self, count: int) -> None:
        self._uncredited_bytes += count
        if self._uncredited_bytes >= WINDOW_BYTES // 2:
            credit, self._uncredited_bytes = self._uncredited_bytes, 0
            await self._send_window_credit(credit)

    async def _send_window_credit(self, count: int) -> None:
        self._muxed.recv_window += count
        await self._muxed.send_window_update(count)


def build_upgrader(keys: KeyPair, security: Security) -> TransportUpgrader:
    """The protocols of a handshake. libp2p's defaults also offer plaintext, which accepts any claimed name."""
    secure = dict[TProtocol, NoiseTransport | TLSTransport]()
    if security == "tls":
        secure[TLS] = TLSTransport(keys)
    secure[NOISE] = NoiseTransport(keys, noise_privkey=create_noise_key_pair().private_key)
    return TransportUpgrader(
        dict(secure), {TProtocol(YAMUX): Yamux}, negotiate_timeout=int(HANDSHAKE_TIMEOUT_S)
    )


def build_host(seed: bytes, security: Security, proxy: TcpConnector = trio.open_tcp_stream) -> BasicHost:
    """A host that is not yet running.

    Args:
        seed: 32 bytes, the seed of the Ed25519 transport key; never of a key that signs records.
        proxy: opens the TCP connections to peers.

    Raises:
        ConfigError: the seed has another length.
    """
    if len(seed) != SEED_BYTES:
        raise ConfigError(f"The transport key seed must be {SEED_BYTES} bytes, got {len(seed)}.")
    swarm = MembersSwarm(seed, security, proxy)
    existing_notifees = tuple(swarm.notifees)
    host = BasicHost(swarm, disable_identify_address_discovery=True)
    # The epoch names the peers. So this host does not use identify, the protocol in which peers describe themselves.
    for protocol in host.get_mux().get_protocols():
        if protocol is not None:
            host.remove_stream_handler(protocol)
    for notifee in tuple(swarm.notifees):
        if notifee not in existing_notifees:
            swarm.remove_notifee(notifee)
    return host


@asynccontextmanager
async def run_host(host: BasicHost, swarm: MembersSwarm, listen: Sequence[str]) -> AsyncGenerator[None, None]:
    """Run a host that listens on these addresses.

    When libp2p stops by itself, the listeners still accept and their sockets stay open. So the host is closed
    explicitly, shielded from cancellation.

    Raises:
        ConfigError: one of the addresses cannot be bound.
    """
    for address in listen:
        _check_can_bind(address)
    try:
        async with host.run([Multiaddr(address) for address in listen]):
            try:
                if len(host.get_transport_addrs()) < len(listen):
                    raise ConfigError(f"Cannot listen on one or more of these addresses: {', '.join(listen)}")
                yield
            finally:
                with trio.move_on_after(CLOSE_TIMEOUT_S, shield=True):
                    swarm.force_disconnect_all_peers()
                    await host.close()
    except BaseExceptionGroup as group:
        # While libp2p stops, it starts the tasks of new connections in a nursery that is already closed.
        closed_nursery_errors, other_errors = group.split(_is_closed_nursery_error)
        if closed_nursery_errors is None:
            raise
        if other_errors is not None:
            raise other_errors from None


def derive_peer_id(transport_key: bytes) -> PeerId:
    """The libp2p name of a transport key. Raises `ConfigError` unless it is an Ed25519 public key."""
    try:
        return PeerId.from_pubkey(Ed25519PublicKey.from_bytes(transport_key))
    except (ValueError, TypeError) as exc:
        raise ConfigError(f"Invalid Ed25519 public key: {transport_key.hex()}") from exc


@contextmanager
def translate_libp2p_errors(message_prefix: str) -> Generator[None, None, None]:
    """Translate errors of libp2p into `TransportError`. This is the only place that does so.

    libp2p raises ssl, key, value, runtime and other errors, and groups of them, even if only a peer has gone.
    """
    try:
        yield
    except TransportError:
        raise
    except Exception as exc:
        raise TransportError(f"{message_prefix}: {type(exc).__name__}: {exc}") from exc


@contextmanager
def translate_dial_errors(address: str) -> Generator[None, None, None]:
    """As `translate_libp2p_errors`, but a node with another key gives `PeerKeyMismatchError`, and a proxy `ProxyError`."""
    try:
        with translate_libp2p_errors(address):
            yield
    except TransportError as exc:
        if _find_exception_cause(exc, PeerIDMismatchesPubkey):
            raise PeerKeyMismatchError(str(exc)) from exc
        if proxy_error := _find_exception_cause(exc, ProxyError):
            raise ProxyError(str(proxy_error)) from None
        raise


def _find_exception_cause(error: BaseException | None, kind: type[BaseException]) -> BaseException | None:
    while error is not None and not isinstance(error, kind):
        error = error.__cause__ or error.__context__
    return error


def _is_closed_nursery_error(error: BaseException) -> bool:
    return isinstance(error, RuntimeError) and "Nursery is closed to new arrivals" in str(error)


def _set_keepalive(sock: trio.socket.SocketType) -> None:
    """Let the kernel notice that a peer has vanished. Otherwise only the next request would, by its timeout.

    trio has set TCP_NODELAY already.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        ("TCP_KEEPIDLE", SILENCE_TIMEOUT_S // 2),
        ("TCP_KEEPINTVL", SILENCE_TIMEOUT_S // 4),
        ("TCP_KEEPCNT", 2),
        ("TCP_USER_TIMEOUT", SILENCE_TIMEOUT_S * 1_000),
    ):
        number = getattr(socket, option, None)
        if number is not None:
            sock.setsockopt(socket.IPPROTO_TCP, number, value)


def _check_can_bind(address: str) -> None:
    """Raise `ConfigError` with the reason if an address cannot be bound. libp2p would drop the reason."""
    kind, host, port = parse_address(address)
    if kind not in ("ip4", "ip6"):
        raise ConfigError(f"The listen address {address!r} must use an IP address, not a hostname.")
    if port == 0:
        return
    with socket.socket(socket.AF_INET if kind == "ip4" else socket.AF_INET6) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as exc:
            hint = _LISTEN_HINTS.get(exc.errno or 0, "")
            raise ConfigError(f"Cannot listen on {address}: {exc.strerror}{hint}.") from exc

"""Builds a members-only libp2p host: listeners, handshakes, keepalive, and limits on connections and streams.

libp2p is pinned to 0.8.1, and its defaults are unsafe or lossy for a private coalition. This module therefore assembles
the host from individual components, so that it offers only the services that a coalition needs. Each override of
libp2p's behavior documents the defect that it works around. `tests/gossip/test_libp2p_defects.py` detects when a defect
has been fixed upstream.

Importing this module imports libp2p, which takes seconds, so only the other `libp2p_*` modules import it.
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

import comity.gossip.libp2p_imports  # pyright: ignore[reportUnusedImport]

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
from libp2p.peer.id import ID  # pyright: ignore[reportMissingTypeStubs]  a directory without __init__.py
from libp2p.peer.peerstore import PeerStore  # pyright: ignore[reportMissingTypeStubs]
from libp2p.security.noise.exceptions import PeerIDMismatchesPubkey
from libp2p.security.noise.io import MAX_PLAINTEXT_LENGTH, NoiseTransportReadWriter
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
from multiaddr import Multiaddr  # pyright: ignore[reportMissingTypeStubs]  typed, but not marked as typed

from comity.gossip.addresses import parse_address
from comity.gossip.handshake_rates import HandshakeRateLimiter
from comity.gossip.http_proxy import ProxyError, TcpConnector
from comity.gossip.transport import PEERS_MAX
from comity.protocol.errors import ConfigError, LocalProtocolError, TransportError

Security: TypeAlias = Literal["noise", "tls"]
"""The security protocol to propose first. `tls` works only between Python nodes, so Noise is always offered as well."""

PeerId: TypeAlias = ID
"""A peer's libp2p ID: a digest of its public key, or the key itself if it is as short as Comity's keys are."""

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
"""The timeout for each stage of connecting: opening the socket, securing it, negotiating a multiplexer, and opening a
stream.
"""
DIAL_TIMEOUT_S: Final = 3 * HANDSHAKE_TIMEOUT_S
"""The overall timeout for dialing one address, from opening the socket to negotiating the multiplexer. libp2p has
timeouts for only some of these stages.
"""
HANDSHAKE_BYTES_MAX: Final = {"noise": 1_536, "tls": 8_192}
"""The maximum number of bytes read during an incoming handshake, which is more than twice what a handshake needs. A
longer handshake could contain a huge key or never finish.
"""
READ_COST_BYTES: Final = 16
"""The number of extra bytes that each read counts toward the handshake limit, because a handshake that arrives byte by
byte is more expensive.
"""
ACCEPTS_MAX: Final = 40
ACCEPT_PAUSE_S: Final = 0.04
"""The listener pauses for this long after accepting `ACCEPTS_MAX` connections or refusing any, so that a flood queues
up in the kernel.
"""
BACKLOG: Final = 1_024
"""The number of connections that can queue in the kernel, which is about as many as the listener accepts in one second.
"""
CONNECTIONS_PER_PEER_MAX: Final = 2
"""Two nodes that dial each other simultaneously end up with two valid connections. Beyond this limit, the newest
connections are kept.
"""
STREAMS_PER_PEER_MAX: Final = 16
"""The maximum number of inbound streams from one peer: one for requests, some that the peer is about to replace, and
eight for invitees. Each additional coalition on this node adds three, for requests, gossip, and files.
"""
READ_BYTES: Final = 65_536
CHUNK_BYTES: Final = 65_507
"""The largest write whose yamux frame fits in one Noise message, so that canceling the write cannot split a frame."""
LONG_READ_BYTES: Final = 4 * CHUNK_BYTES
"""The read size for sockets and relayed connections. Each read costs several event loop iterations, regardless of its
size.
"""
WINDOW_BYTES: Final = 1_048_576
"""The number of unread bytes that a peer may send on a stream, which is enough for a vote request and its records."""
UNREAD_BYTES_MAX: Final = 2 * WINDOW_BYTES
"""A peer that sends a larger frame, or more unread bytes on one stream, has ignored flow control and is disconnected.
"""
SILENCE_TIMEOUT_S: Final = 20
"""A connection is considered broken if the remote kernel does not respond for this long."""
CREDIT_INTERVAL_S: Final = 1.0
"""How often a reader widens the window while data arrives. A yamux writer gives up after five seconds without that."""
CREDIT_BYTES_MIN: Final = 16_384
"""The smallest amount that gets a window update, so that occasional small messages don't get one each."""
RESET_TIMEOUT_S: Final = 1.0
"""The timeout for resetting a stream, which a peer that does not read could otherwise delay."""
CLOSE_TIMEOUT_S: Final = 5.0
"""The timeout for shutting down the host. Any connections that are still open afterward are abandoned."""

_log = logging.getLogger(__name__)
RELAYED_CONNECTIONS: Final = WeakSet[IMuxedConn]()


def is_relayed(conn: IMuxedConn) -> bool:
    """Check whether a connection goes through a relay. libp2p's own `get_connection_type` fails with TLS."""
    return conn in RELAYED_CONNECTIONS


class PeerKeyMismatchError(TransportError):
    """The node at the dialed address presented a different key than the expected peer's."""


class BufferedSocket(TrioTCPStream):
    """A TCP stream with a read-ahead buffer.

    libp2p reads each encrypted message as a two-byte length and then a body in several parts. Without a buffer, each of
    those reads would be a system call.

    At the end of the stream, libp2p would retry an empty read a hundred times. To prevent that, this class returns an
    empty result once and raises an error on the next read.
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
        """Write `data` to the socket. If the write is canceled, the remaining bytes are sent with the next write.

        The remaining bytes cannot be dropped, because the Noise encryption layer has already counted the message.
        """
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
        """Close the socket immediately, without a closing message, which a peer that does not read could delay."""
        self.stream.socket.close()


class InboundConnection(RawConnection):
    """An incoming connection that limits the number of bytes and reads that its handshake may use."""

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
    """A TCP listener that immediately closes any connection that exceeds the handshake rate limit.

    libp2p's own listener starts a task for every connection.
    """

    def __init__(self, handler: THandler, handshake_limiter: HandshakeRateLimiter) -> None:
        super().__init__(handler)
        self._handshake_limiter = handshake_limiter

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
                # The process may have run out of file descriptors.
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
    """A TCP transport that uses buffered sockets and leaves hostname resolution to the system or a proxy."""

    def __init__(self, connect: TcpConnector, handshake_limiter: HandshakeRateLimiter) -> None:
        super().__init__()
        self._connect = connect
        self._handshake_limiter = handshake_limiter

    def create_listener(self, handler_function: THandler) -> TCPListener:
        return RateLimitedListener(handler_function, self._handshake_limiter)

    async def dial(self, maddr: Multiaddr) -> IRawConnection:
        try:
            _, host, port = parse_address(str(maddr).partition("/p2p/")[0])
            return RawConnection(BufferedSocket(await self._connect(host, port)), initiator=True)
        except (OSError, ConfigError) as exc:
            raise OpenConnectionError(f"cannot reach {maddr}: {exc}") from exc


class BoundedYamux(Yamux):
    """A yamux multiplexer that enforces fixed flow control windows.

    libp2p's implementation grows windows up to 16 MiB, and only logs a message if a peer exceeds a window.
    """

    def rtt(self) -> float:
        """Report a round-trip time so short that libp2p never grows a receive window."""
        return 1e-9

    async def open_stream(self) -> YamuxStream:
        stream = await super().open_stream()
        # Without an earlier start time, libp2p doubles the window on the first read, regardless of the round-trip time.
        stream.epoch_start = self.rtt()
        return stream

    def find_direct_noise_session(self) -> NoiseTransportReadWriter | None:
        """Return the connection's Noise session, or `None` if the connection uses TLS or a relay."""
        session = getattr(self.secured_conn, "conn", None)
        return session if isinstance(session, NoiseTransportReadWriter) and not is_relayed(self) else None

    async def _write_frame(self, data: bytes) -> None:
        """Write a frame, with a single socket write even if it spans several Noise messages.

        libp2p writes each message separately, which is slower, and lets a cancellation split the frame.
        """
        session = self.find_direct_noise_session() if len(data) > MAX_PLAINTEXT_LENGTH else None
        if session is None:
            await super()._write_frame(data)
            return
        async with self._write_lock:
            messages: list[bytes] = []
            for start in range(0, len(data), MAX_PLAINTEXT_LENGTH):
                encrypted = session.encrypt(data[start : start + MAX_PLAINTEXT_LENGTH])
                messages.append(session.read_writer.encode_msg(encrypted))
            await session.read_writer.read_write_closer.write(b"".join(messages))

    async def _read_data_body(self, length: int) -> bytes:
        if max([length, *map(len, self.stream_buffers.values())]) > UNREAD_BYTES_MAX:
            await self._cleanup_on_error()
            raise TransportError("the peer exceeded the flow control window")
        return await super()._read_data_body(length)


class NoAutoConnector(AutoConnector):
    """A libp2p connector that never dials peers automatically.

    libp2p's default connector dials every peer that it learns about, even with a low watermark of 0.
    """

    async def start(self) -> None:
        """Do nothing, so that the connector stays stopped and ignores requests to connect."""

    async def run_background_task(self, nursery: trio.Nursery) -> None:
        """Do nothing, unlike libp2p's default connector, which checks the connections every ten seconds."""


class StaticPeerStore(PeerStore):
    """A libp2p peer store that ignores the addresses that peers report for themselves.

    Every GossipSub message includes a signed list of the sender's addresses, which libp2p would otherwise dial.
    """

    def consume_peer_record(self, envelope: Envelope, ttl: int) -> bool:
        del envelope, ttl
        return True


class MembersSwarm(Swarm):
    """A libp2p swarm (connection manager) that accepts only members and stops any peer from exhausting resources.

    Attributes:
        members: The peers that may connect.
        invitees: A connection handler for each organization that has been invited to join, by key. After the handshake,
            an invitee's connection goes to that handler instead of being added to the swarm.
        coalitions: The number of coalitions that share the swarm.
        on_inbound: Called for every incoming connection from a member.
        count_circuit_streams: Returns how many additional streams a member may open for relayed connections.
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
            # Disable libp2p's retries, because the transport redials peers itself.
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
        """Perform the handshake on an incoming connection, and wait until the connection closes.

        This replaces libp2p's method, which keeps running after the connection closes and so never frees its connection
        slot. There are 250 slots, so the node would stop accepting connections after the first 250. When this method
        returns, the listener closes the socket and ignores any errors.
        """
        del maddr
        if not isinstance(read_write_closer, TrioTCPStream):
            raise LocalProtocolError("the listener is not a TCP listener")
        # Read the address from the socket, because libp2p does not know the address of an IPv6 peer.
        host = str(read_write_closer.stream.socket.getpeername()[0])
        raw = InboundConnection(BufferedSocket(read_write_closer.stream), self.security)
        with trio.fail_after(HANDSHAKE_TIMEOUT_S):
            secured = await self.upgrader.upgrade_security(raw, False)
            peer_id = secured.get_remote_peer()
            is_invitee = peer_id in self.invitees and peer_id not in self.members
            # An unknown peer negotiates a multiplexer and is then refused, which shows it that the node is running.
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
        """Add an authenticated connection to the swarm, or reject it if the peer is not a member.

        libp2p's own connection gate can filter only by address.
        """
        peer_id = muxed_conn.peer_id
        if peer_id not in self.members:
            raise SwarmException(f"{peer_id} is not a member")
        # libp2p's upgrader ignores the yamux class that it is given.
        muxed_conn.__class__ = BoundedYamux
        conn = await super().add_conn(muxed_conn, direction)
        if peer_id not in self.members:
            await conn.close()
            raise SwarmException(f"{peer_id} is no longer a member")
        if direction == "inbound":
            self.on_inbound(peer_id)
        return conn

    def set_stream_handler(self, stream_handler: StreamHandlerFn) -> None:
        """Set the handler for incoming streams, and wrap it so that its exceptions are caught.

        In libp2p, an exception from this handler stops the whole swarm. A peer can trigger such an exception by sending
        a protocol name that is not valid UTF-8.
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
        """Connect to a peer at one specific address.

        libp2p's method for dialing by peer ID has three defects: it waits 60 seconds before redialing a peer that was
        down, each dial takes 0.25 seconds, and it tries only one of the peer's addresses.

        Raises:
            `PeerKeyMismatchError`: if a different peer responds at the address.
            `TransportError`: if the address is unreachable.
        """
        with translate_dial_errors(address):
            await self.dial_addr(Multiaddr(address), peer_id)

    def force_disconnect_peer(self, peer_id: PeerId) -> None:
        """Close all connections to one peer immediately. The peer's streams and tasks then stop on their own."""
        for sock in self._sockets.pop(peer_id, ()):
            sock.force_close()

    def force_disconnect_all_peers(self) -> None:
        """Close all connections immediately and remove them from the swarm.

        libp2p would close them one at a time, each with two 0.1-second pauses and a closing message that can block.
        """
        for peer_id in tuple(self._sockets):
            self.force_disconnect_peer(peer_id)
        self.connections.clear()

    def _track_socket(self, peer_id: PeerId, raw_conn: IRawConnection) -> None:
        sock = raw_conn.stream if isinstance(raw_conn, RawConnection) else None
        if isinstance(sock, BufferedSocket):
            self._sockets.setdefault(peer_id, WeakSet()).add(sock)

    def _trim_connections(self, peer_id: PeerId) -> None:
        """Close a peer's older direct connections, which are left over from reconnecting, and keep the newest ones.

        Relayed connections are left open, so that a new direct connection doesn't interrupt requests that are pending
        on them. Relayed connections have separate limits and close on their own.

        This overrides a libp2p method, which spares each connection for its first 20 seconds and then closes the
        connections with the fewest streams.
        """
        direct = [conn for conn in self.connections[peer_id] if not is_relayed(conn.muxed_conn)]
        for conn in direct[:-CONNECTIONS_PER_PEER_MAX]:
            self.manager.run_task(self._close_connection_async, conn)


class MuxedByteStream:
    """An adapter that exposes a yamux stream as a `ByteStream`.

    It replaces libp2p's read logic to send fewer window updates, each of which is a frame that needs its own encryption
    and system call. libp2p sends an update after nearly every read, whereas this class waits until half of the window
    is used. On a slow link, it sends an update every `CREDIT_INTERVAL_S` seconds instead.
    """

    def __init__(self, stream: INetStream, read_bytes: int = READ_BYTES) -> None:
        muxed = getattr(stream, "muxed_stream", None)
        if not isinstance(muxed, YamuxStream):
            raise LocalProtocolError("the stream is not a yamux stream")
        self._stream = stream
        self._muxed = muxed
        self._uncredited_bytes = 0
        self._credited_at = trio.current_time()
        self._read_bytes = read_bytes
        self._frame_bytes_max = CHUNK_BYTES

    async def widen_receive_window(self) -> None:
        """Increase the receive window from yamux's default of 256 KiB to `WINDOW_BYTES`.

        Raises:
            `TransportError`: if the stream is broken.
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
            # Bypass yamux's locks for concurrent writers, which cost more than the encryption. This stream has one
            # writer.
            await trio.lowlevel.checkpoint_if_cancelled()
            muxed.send_window -= len(data)
            header = struct.pack(YAMUX_HEADER_FORMAT, 0, TYPE_DATA, 0, muxed.stream_id, len(data))
            await muxed.conn._write_frame(header + data)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]

    def _fits_one_frame(self, data: bytes) -> bool:
        if self._muxed.closed:
            return False
        if self._muxed.send_closed:
            return False
        return 0 < len(data) <= min(self._frame_bytes_max, self._muxed.send_window)

    async def reset_stream(self) -> None:
        """Close the stream in both directions. This never fails and takes at most `RESET_TIMEOUT_S` seconds."""
        with trio.move_on_after(RESET_TIMEOUT_S, shield=True):
            await self._stream.reset()

    async def _replenish_receive_window(self, count: int) -> None:
        self._uncredited_bytes += count
        now = trio.current_time()
        is_overdue = (
            self._uncredited_bytes >= CREDIT_BYTES_MIN and now - self._credited_at >= CREDIT_INTERVAL_S
        )
        if is_overdue or self._uncredited_bytes >= WINDOW_BYTES // 2:
            self._credited_at = now
            credit = self._uncredited_bytes
            self._uncredited_bytes = 0
            await self._send_window_credit(credit)

    async def _send_window_credit(self, count: int) -> None:
        self._muxed.recv_window += count
        await self._muxed.send_window_update(count)


def build_upgrader(keys: KeyPair, security: Security) -> TransportUpgrader:
    """Build the libp2p upgrader that negotiates encryption (Noise or TLS) and multiplexing for new connections.

    libp2p's defaults also offer plaintext, which accepts any identity that a peer claims.
    """
    secure = dict[TProtocol, NoiseTransport | TLSTransport]()
    if security == "tls":
        secure[TLS] = TLSTransport(keys)
    secure[NOISE] = NoiseTransport(keys, noise_privkey=create_noise_key_pair().private_key)
    return TransportUpgrader(
        dict(secure), {TProtocol(YAMUX): Yamux}, negotiate_timeout=int(HANDSHAKE_TIMEOUT_S)
    )


def build_host(seed: bytes, security: Security, proxy: TcpConnector = trio.open_tcp_stream) -> BasicHost:
    """Build a members-only libp2p host, without starting it.

    Args:
        seed: The 32-byte seed of the Ed25519 transport key. Never pass the seed of a key that signs records.
        proxy: The function that opens TCP connections to peers.

    Raises:
        `ConfigError`: if the seed has the wrong length.
    """
    if len(seed) != SEED_BYTES:
        raise ConfigError(f"The transport key seed must be {SEED_BYTES} bytes, got {len(seed)}.")
    swarm = MembersSwarm(seed, security, proxy)
    existing_notifees = tuple(swarm.notifees)
    host = BasicHost(swarm, disable_identify_address_discovery=True)
    # The epoch lists the peers, so this host does not need the identify protocol, in which peers describe themselves.
    for protocol in host.get_mux().get_protocols():
        if protocol is not None:
            host.remove_stream_handler(protocol)
    for notifee in tuple(swarm.notifees):
        if notifee not in existing_notifees:
            swarm.remove_notifee(notifee)
    return host


@asynccontextmanager
async def run_host(host: BasicHost, swarm: MembersSwarm, listen: Sequence[str]) -> AsyncGenerator[None]:
    """Run a libp2p host that listens on the given addresses for the duration of the `async with` block.

    libp2p's own shutdown leaves the listeners accepting connections and their sockets open, so the host is closed
    explicitly and shielded from cancellation.

    Raises:
        `ConfigError`: if one of the addresses cannot be bound.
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
        # During shutdown, libp2p tries to start tasks for new connections in a nursery that is already closed.
        closed_nursery_errors, other_errors = group.split(_is_closed_nursery_error)
        if closed_nursery_errors is None:
            raise
        if other_errors is not None:
            raise other_errors from None


def derive_peer_id(transport_key: bytes) -> PeerId:
    """Return the libp2p peer ID for a transport key, or raise `ConfigError` if it is not an Ed25519 public key."""
    try:
        return PeerId.from_pubkey(Ed25519PublicKey.from_bytes(transport_key))
    except (ValueError, TypeError) as exc:
        raise ConfigError(f"Invalid Ed25519 public key: {transport_key.hex()}") from exc


@contextmanager
def translate_libp2p_errors(message_prefix: str) -> Generator[None]:
    """Convert any exception that libp2p raises inside the `with` block into a `TransportError`.

    This is the only place where libp2p's errors are converted. libp2p raises SSL, key, value, runtime, and other
    errors, as well as exception groups, even when a peer has merely disconnected.
    """
    try:
        yield
    except TransportError:
        raise
    except Exception as exc:
        raise TransportError(f"{message_prefix}: {type(exc).__name__}: {exc}") from exc


@contextmanager
def translate_dial_errors(address: str) -> Generator[None]:
    """Convert exceptions that are raised while dialing `address` into a `TransportError` or a subclass.

    Raises:
        `PeerKeyMismatchError`: if the remote node presents an unexpected key.
        `ProxyError`: if the HTTP proxy did not open a tunnel.
    """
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
    """Enable TCP keepalive, so that the kernel detects a vanished peer without waiting for a request to time out.

    Trio has already set `TCP_NODELAY`.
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
    """Raise `ConfigError` with the reason if `address` cannot be bound, because libp2p would discard the reason."""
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

"""Relays connections (circuits) between two peers that cannot dial each other, through a peer that both can reach.

The relay joins two streams together. The endpoints run the usual handshake inside the joined streams, so a circuit
becomes an ordinary connection in the swarm. libp2p's own relay is not used because it closes a peer's other circuits
when one of them closes (see `tests/gossip/test_libp2p_defects.py`).

Spec: docs/spec/peer.md.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Final
from weakref import WeakKeyDictionary

import comity.gossip.libp2p_imports  # pyright: ignore[reportUnusedImport]

import trio
from libp2p.abc import IMuxedConn, INetConn, INetStream
from libp2p.connection_types import ConnectionType
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.utils import read_exactly
from libp2p.network.connection.exceptions import RawConnError
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.protocol_muxer.exceptions import MultiselectClientError
from libp2p.protocol_muxer.multiselect_client import MultiselectClient
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from libp2p.stream_muxer.yamux.yamux import FLAG_SYN, TYPE_PING, YAMUX_HEADER_FORMAT

from comity.gossip.libp2p_host import (
    CHUNK_BYTES,
    HANDSHAKE_TIMEOUT_S,
    LONG_READ_BYTES,
    RELAYED_CONNECTIONS,
    MembersSwarm,
    MuxedByteStream,
    PeerId,
    is_relayed,
    translate_libp2p_errors,
)
from comity.gossip.streams import ByteStream
from comity.protocol.errors import TransportError

RELAY_PROTOCOL: Final = TProtocol("/comity/relay/1.0.0")
"""The protocol for streams to a relay, which begin with the ID of the target peer."""
RELAYED_PROTOCOL: Final = TProtocol("/comity/relayed/1.0.0")
"""The protocol for streams from a relay, which begin with the ID of the peer that requested the circuit."""
RELAYS_FILES_PROTOCOL: Final = TProtocol("/comity/relays-files/1.0.0")
"""The protocol that a node accepts only if it agrees to relay files. Its streams carry no data."""
ID_BYTES: Final = 38
"""The length of the libp2p peer ID for an Ed25519 key."""
CIRCUITS_PER_PEER_MAX: Final = 64
"""The maximum number of circuits that a relay carries at the request of one peer. The relay keeps the newest circuit
for each target, so a pair of peers can have two.
"""
CIRCUITS_MAX: Final = 512
"""The maximum total number of circuits that a relay carries, which is enough for every pair of 32 nodes. Each direction
of a circuit buffers up to one flow control window.
"""
TICK_S: Final = 1.0
"""The length of one tick. Endpoints count ticks instead of elapsed time, so that a pause in their own process does not
terminate the circuit.
"""
PING_TICKS: Final = 2
"""An endpoint sends a ping after it has sent nothing for this many ticks."""
SILENT_TICKS: Final = 6
"""An endpoint terminates the circuit after it has decrypted nothing for this many ticks, because TCP does not detect a
frozen relay.
"""
LINGER_TICKS: Final = 10
"""How many ticks a circuit stays open alongside a direct connection, so that pending requests can get their responses.
"""

_PING: Final = struct.pack(YAMUX_HEADER_FORMAT, 0, TYPE_PING, FLAG_SYN, 0, 0)


class UnknownProtocolError(TransportError):
    """The peer reported that it supports none of the protocols that were proposed for a new stream."""


def get_direct_connection(swarm: MembersSwarm, peer_id: PeerId) -> INetConn | None:
    """Return the open, non-relayed connection to a peer, or `None` if there is none.

    If there are two, return the one with more streams, as libp2p does.
    """
    conns = (c for c in swarm.get_connections(peer_id) if not c.is_closed and not is_relayed(c.muxed_conn))
    return max(conns, key=lambda conn: len(conn.get_streams()), default=None)


async def open_stream(conn: INetConn | None, protocols: Sequence[TProtocol]) -> INetStream:
    """Open a stream on a specific connection, instead of letting libp2p choose among the peer's connections.

    Raises:
        `TransportError`: if `conn` is `None` or the connection fails.
        `UnknownProtocolError`: if the peer accepts none of the protocols.
    """
    if conn is None:
        raise TransportError("cannot open a stream, because there is no connection to the peer")
    with translate_libp2p_errors("cannot open a stream"):
        # If yamux is canceled here, it leaks one of the connection's 256 stream slots.
        with trio.fail_after(HANDSHAKE_TIMEOUT_S, shield=True):
            stream = await conn.new_stream()
        try:
            communicator = MultiselectCommunicator(stream)
            stream.set_protocol(
                await MultiselectClient().select_one_of(protocols, communicator, int(HANDSHAKE_TIMEOUT_S))
            )
        except BaseException as exc:
            await MuxedByteStream(stream).reset_stream()
            if _is_unsupported_protocol_error(exc):
                raise UnknownProtocolError(f"cannot open a stream: {exc}") from exc
            raise
    return stream


def _is_unsupported_protocol_error(error: BaseException) -> bool:
    """Check whether `error` means that the peer supports none of the proposed protocols.

    Only the message text distinguishes this case from a timeout.
    """
    return isinstance(error, MultiselectClientError) and "protocols not supported" in str(error).lower()


class FileRelayConsents:
    """Advertises whether this node agrees to relay files, and finds out whether its peers do.

    A peer's response is cached for the lifetime of the connection.
    """

    def __init__(self, host: BasicHost, swarm: MembersSwarm, *, relays_files: bool) -> None:
        self._swarm = swarm
        self._consent_by_connection = WeakKeyDictionary[INetConn, bool]()
        self._query_locks = defaultdict[PeerId, trio.Lock](trio.Lock)
        if relays_files:
            host.set_stream_handler(RELAYS_FILES_PROTOCOL, self._accept_consent_query)

    def has_refused(self, relay: PeerId) -> bool:
        """Check whether a directly connected peer has already been queried and has declined to relay files."""
        return any(
            self._consent_by_connection.get(conn) is False for conn in self._swarm.get_connections(relay)
        )

    async def query_consent(self, relay: PeerId) -> bool:
        """Return whether a directly connected peer agrees to relay files, querying it unless its response is cached."""
        conn = get_direct_connection(self._swarm, relay)
        if conn is None:
            return False
        async with self._query_locks[relay]:
            try:
                if conn not in self._consent_by_connection:
                    await MuxedByteStream(await open_stream(conn, [RELAYS_FILES_PROTOCOL])).reset_stream()
                    self._consent_by_connection[conn] = True
            except UnknownProtocolError:
                self._consent_by_connection[conn] = False
            except TransportError:
                return False
        return self._consent_by_connection[conn]

    async def _accept_consent_query(self, stream: INetStream) -> None:
        await wait_for_reset(MuxedByteStream(stream))


async def wait_for_reset(pipe: MuxedByteStream) -> None:
    """Wait for the peer to close a stream, and then reset the stream.

    An earlier reset would discard the bytes that the peer has not read yet.
    """
    with trio.move_on_after(HANDSHAKE_TIMEOUT_S), suppress(TransportError):
        await pipe.read()
    await pipe.reset_stream()


class Circuit(ReadWriteCloser):
    """A stream to a directly connected peer that carries one hop of a relayed connection (a circuit).

    Attributes:
        neighbor: The peer at the other end of the stream. If this node is an endpoint of the circuit, that peer is the
            relay.
        conn: The end-to-end connection that runs inside the circuit, once the handshake has finished. It is always
            `None` if this node is the relay.
    """

    def __init__(self, stream: INetStream) -> None:
        self.neighbor = stream.muxed_conn.peer_id
        self.conn: INetConn | None = None
        self.is_terminated = False
        self._pipe = MuxedByteStream(stream, LONG_READ_BYTES)
        self._read_buffer = memoryview(b"")
        self._scopes: set[trio.CancelScope] = set()
        self._ticks_since_read = self._ticks_since_write = 0

    def contains_connection(self, conn: IMuxedConn) -> bool:
        return self.conn is not None and self.conn.muxed_conn is conn

    def terminate(self) -> None:
        self.is_terminated = True
        for scope in self._scopes:
            scope.cancel()

    @contextmanager
    def _cancel_on_termination(self) -> Generator[None]:
        """Tie a `with` block to this relayed connection, so that a failure of either one ends the other.

        If the connection terminates, the block is canceled. If the block fails with a network error, the connection is
        terminated.

        Raises:
            `RawConnError`: if the connection has been terminated. This type is used because the yamux multiplexer keeps
                reading after most other exceptions.
        """
        self._scopes.add(scope := trio.CancelScope())
        if self.is_terminated:
            scope.cancel()
        try:
            with translate_libp2p_errors("relayed connection error"), scope:
                yield
        except TransportError:
            self.terminate()
        finally:
            self._scopes.remove(scope)
        if self.is_terminated:
            raise RawConnError

    @asynccontextmanager
    async def run_until_terminated(self) -> AsyncGenerator[Circuit]:
        """Run the `async with` block until the relayed connection is terminated or fails, then reset its stream."""
        try:
            with suppress(RawConnError), self._cancel_on_termination():
                yield self
        finally:
            self.terminate()
            await self._pipe.reset_stream()

    async def read(self, n: int | None = None) -> bytes:
        if not self._read_buffer:
            with self._cancel_on_termination():
                self._read_buffer = memoryview(await self._pipe.read())
                if not self._read_buffer:
                    self.terminate()
        data = bytes(self._read_buffer[:n])
        self._read_buffer = self._read_buffer[len(data) :]
        return data

    async def write(self, data: bytes) -> None:
        self._ticks_since_write = 0
        with self._cancel_on_termination():
            for start in range(0, len(data), CHUNK_BYTES):
                await self._pipe.write(data[start : start + CHUNK_BYTES])

    async def close(self) -> None:
        self.terminate()

    def get_remote_address(self) -> None:
        return None

    async def copy_to(self, other: ByteStream) -> None:
        """Forward all bytes from this circuit to `other`.

        Each chunk is written before the next is read, so a slow reader slows down only its own circuit.
        """
        await self._pipe.widen_receive_window()
        with suppress(RawConnError):
            while True:
                await other.write(await self.read(CHUNK_BYTES))

    async def perform_handshake(self, swarm: MembersSwarm, peer_id: PeerId, *, initiator: bool) -> INetConn:
        """Run the handshake with `peer_id` inside the circuit, and add the resulting connection to the swarm.

        The handshake fails if any other peer responds.
        """
        with trio.fail_after(HANDSHAKE_TIMEOUT_S):
            await self._pipe.widen_receive_window()
            raw = RawConnection(self, initiator, ConnectionType.RELAYED)
            secured = await swarm.upgrader.upgrade_security(raw, initiator, peer_id)
            if secured.get_remote_peer() != peer_id:
                raise TransportError(
                    "the peer at the other end of the relayed connection is not the one that the relay"
                    " announced"
                )
            read_decrypted = secured.read

            async def read(n: int | None = None) -> bytes:
                # Without this wrapper, yamux would skip a message that it cannot decrypt and treat the next bytes as a
                # header.
                with self._cancel_on_termination():
                    data = await read_decrypted(n)
                self._ticks_since_read = 0
                return data

            secured.read = read  # type: ignore[method-assign]
            muxed = await swarm.upgrader.upgrade_connection(secured, peer_id)
            RELAYED_CONNECTIONS.add(muxed)
            self.conn = await swarm.add_conn(muxed, "outbound" if initiator else "inbound")
        return self.conn

    async def monitor_liveness(self, conn: INetConn, is_redundant: Callable[[], bool]) -> None:
        """Send keepalive pings, and terminate the relayed connection once it goes silent or is no longer needed.

        The `is_redundant` callback is polled every `TICK_S` seconds. The connection is no longer needed once the
        callback has returned true `LINGER_TICKS` times in a row.
        """

        async def send_ping() -> None:
            with suppress(RawConnError):
                await conn.muxed_conn._write_frame(_PING)  # type: ignore[attr-defined]  # noqa: SLF001

        redundant_ticks = 0
        async with trio.open_nursery() as nursery:
            while self._ticks_since_read < SILENT_TICKS and redundant_ticks < LINGER_TICKS:
                await trio.sleep(TICK_S)
                self._ticks_since_read, self._ticks_since_write = (
                    self._ticks_since_read + 1,
                    self._ticks_since_write + 1,
                )
                redundant_ticks = redundant_ticks + 1 if is_redundant() else 0
                if self._ticks_since_write == PING_TICKS:
                    nursery.start_soon(send_ping)
            self.terminate()


class CircuitManager:
    """The manager of a host's relayed connections (circuits), whether the host is their relay or an endpoint.

    Args:
        share_coalition: Returns whether two peers are both active in one of this node's coalitions.
    """

    def __init__(
        self, host: BasicHost, swarm: MembersSwarm, share_coalition: Callable[[PeerId, PeerId], bool]
    ) -> None:
        self._swarm = swarm
        self._share_coalition = share_coalition
        self._circuits: dict[tuple[TProtocol | None, PeerId, PeerId], Circuit] = {}
        self._open_locks = defaultdict[PeerId, trio.Lock](trio.Lock)
        for protocol in (RELAY_PROTOCOL, RELAYED_PROTOCOL):
            host.set_stream_handler(protocol, self._accept_circuit)

    def find_circuit(self, peer_id: PeerId, via: PeerId | None = None) -> Circuit | None:
        """Return the newest relayed connection to a peer, or `None`. If `via` is given, consider only that relay."""
        return next(
            (circuit for circuit in self.list_circuits(peer_id) if via in (None, circuit.neighbor)), None
        )

    def list_circuits(self, peer_id: PeerId) -> list[Circuit]:
        """Return the open relayed connections between this node and a peer, newest first."""
        peer_circuits = (
            circuit for (_, _, far), circuit in reversed(self._circuits.items()) if far == peer_id
        )
        return [
            circuit for circuit in peer_circuits if circuit.conn is not None and not circuit.is_terminated
        ]

    def close_unauthorized_circuits(self) -> None:
        """Terminate the relayed connections between peers that no longer share a coalition."""
        for (_, near, far), circuit in self._circuits.items():
            if not self._share_coalition(near, far):
                circuit.terminate()

    async def ensure_circuit(
        self, relay: PeerId, peer_id: PeerId, nursery: trio.Nursery, *, for_files: bool = False
    ) -> None:
        """Try to open a relayed connection to a peer, unless one is already open.

        A connection may already exist because all of a node's coalitions share their connections. Normally, an existing
        connection through any relay is enough. If `for_files` is true, only a connection through the specified relay
        counts. A newly opened connection runs in the given Trio nursery.
        """
        async with self._open_locks[peer_id]:
            if self.find_circuit(peer_id, relay if for_files else None) is None:
                with suppress(TransportError):
                    await nursery.start(self._initiate_circuit, relay, peer_id)

    async def _initiate_circuit(
        self, relay: PeerId, peer_id: PeerId, *, task_status: trio.TaskStatus[None]
    ) -> None:
        async with Circuit(
            await open_stream(get_direct_connection(self._swarm, relay), [RELAY_PROTOCOL])
        ).run_until_terminated() as circuit:
            with self._register_circuit(None, circuit, peer_id):
                await circuit.write(peer_id.to_bytes())
                conn = await circuit.perform_handshake(self._swarm, peer_id, initiator=True)
                task_status.started()
                await circuit.monitor_liveness(
                    conn, lambda: get_direct_connection(self._swarm, peer_id) is not None
                )
        if circuit.conn is None:
            raise TransportError("the relay did not connect to the peer")

    async def _accept_circuit(self, stream: INetStream) -> None:
        """Handle an incoming circuit stream by acting as either its relay or its far endpoint.

        Every refusal is an identical stream reset, so the peer learns nothing about the reason.
        """
        async with Circuit(stream).run_until_terminated() as near:
            if is_relayed(stream.muxed_conn):
                return
            with trio.fail_after(HANDSHAKE_TIMEOUT_S):
                far = PeerId(await read_exactly(near, ID_BYTES))
            with self._register_circuit(stream.get_protocol(), near, far):
                if stream.get_protocol() == RELAY_PROTOCOL:
                    await self._relay_circuit(near, far)
                else:
                    # Only the initiator knows that a direct connection is newer than the circuit, and therefore alive.
                    await near.monitor_liveness(
                        await near.perform_handshake(self._swarm, far, initiator=False), lambda: False
                    )

    async def _relay_circuit(self, near: Circuit, target: PeerId) -> None:
        initiators = [initiator for role, initiator, _ in self._circuits if role == RELAY_PROTOCOL]
        if len(initiators) > CIRCUITS_MAX or initiators.count(near.neighbor) > CIRCUITS_PER_PEER_MAX:
            return
        stream = await open_stream(get_direct_connection(self._swarm, target), [RELAYED_PROTOCOL])
        async with Circuit(stream).run_until_terminated() as far, trio.open_nursery() as nursery:
            await far.write(near.neighbor.to_bytes())
            nursery.start_soon(near.copy_to, far)
            await far.copy_to(near)

    @contextmanager
    def _register_circuit(self, role: TProtocol | None, circuit: Circuit, far: PeerId) -> Generator[None]:
        """Track a relayed connection (a circuit) during the `with` block, closing any older one that it replaces.

        A circuit replaces an older one if both have the same two peers and the same `role`. For a circuit that a peer
        opened, `role` is the protocol of the incoming stream. For a circuit that this node opened, `role` is `None`.
        """
        if circuit.neighbor == far or not self._share_coalition(circuit.neighbor, far):
            raise TransportError("the peers have no coalition in common")
        key = (role, circuit.neighbor, far)
        if key in self._circuits:
            self._circuits.pop(key).terminate()
        self._circuits[key] = circuit
        try:
            yield
        finally:
            if self._circuits.get(key) is circuit:
                del self._circuits[key]

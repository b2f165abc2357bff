"""Implements the transport interface on libp2p, using TCP, Noise or TLS for encryption, and yamux for multiplexing.

The transport keeps every peer connected: it dials, retries with backoff, chooses relays, and detects two nodes that use
the same key. Each pair of nodes has two long-lived request streams, one in each direction.

For each peer, one task maintains the stream on which this node sends requests. The task dials if there is no
connection, opens the stream, and starts over with exponential backoff if the stream breaks. The node with the smaller
public key dials first and the other dials a moment later, so two nodes rarely dial each other simultaneously. If they
do, both connections are valid.

While there is no direct connection, a second task maintains a request stream through a relay (see
`gossip/libp2p_relay.py`). The direct and relayed streams are independent. A slow dial therefore never delays the
relayed stream, and no request is lost when a dial succeeds.

A node has one transport for each of its coalitions, each with its own peers and streams. The transports share one
libp2p host.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

import comity.gossip.libp2p_imports  # pyright: ignore[reportUnusedImport]

import trio
from libp2p.abc import IMuxedConn, INetConn, INetStream
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost

from comity.gossip.http_proxy import ProxyError, TcpConnector
from comity.gossip.invitees import InviteeHandler
from comity.gossip.libp2p_coalitions import (
    ACCEPTED,
    COALITION_GOSSIP_PROTOCOL,
    GossipHost,
    read_stream_header,
    send_coalition_id,
)
from comity.gossip.libp2p_files import FILES_PROTOCOL, RELAY_REFUSES_FILES, FileRequestClient, PacedStream
from comity.gossip.libp2p_gossip import GossipSettings, Libp2pGossip
from comity.gossip.libp2p_host import (
    DIAL_TIMEOUT_S,
    MembersSwarm,
    MuxedByteStream,
    PeerId,
    PeerKeyMismatchError,
    Security,
    build_host,
    derive_peer_id,
    is_relayed,
    run_host,
)
from comity.gossip.libp2p_invitees import Libp2pInviteeServer
from comity.gossip.libp2p_relay import (
    Circuit,
    CircuitManager,
    FileRelayConsents,
    get_direct_connection,
    open_stream,
    wait_for_reset,
)
from comity.gossip.streams import RequestStream, ResponseStream
from comity.gossip.transport import (
    FILE_REQUESTS_MAX,
    ConnectionFault,
    ConnectionLimits,
    Peer,
    PeerEvent,
    PeerFault,
    PeerName,
    PresenceTracker,
    RequestError,
    RequestFailureReason,
    RequestHandler,
    reject_file_request,
    validate_peers,
)
from comity.protocol.errors import ConfigError, LocalProtocolError, TransportError
from comity.protocol.serialization.identifiers import DIGEST_BYTES

COALITION_REQUEST_PROTOCOL: Final = TProtocol("/comity/request/2.0.0")
"""The protocol for request streams that begin with a coalition ID."""
DIAL_HEAD_START_S: Final = 0.5
"""The head start for the node with the smaller key. It is longer than an intercontinental handshake takes."""
PAUSE_S_MIN: Final = 0.2
PAUSE_S_MAX: Final = 30.0
"""The delay before redialing doubles from `PAUSE_S_MIN` up to this limit. A node that restarts is reconnected
immediately, and a node that stays down costs two dials per minute.
"""
STABLE_STREAM_S: Final = 5.0
"""If a stream stayed open for this long, the backoff is reset to its minimum."""
_DOUBLINGS_MAX: Final = 10
ISOLATED_DOUBLINGS_MAX: Final = 4
"""A node without any direct connection redials at least every 3.2 seconds, because the next peer to come up may be its
only relay.
"""
DIRECT_FIRST_S: Final = 2 * DIAL_HEAD_START_S
"""How long to wait for a direct connection, dialed by either side, before trying a relay."""
RELAYS_TRIED_MAX: Final = 4
"""The maximum number of relays to try for one peer in each attempt, so that a peer that is down does not cost a stream
to every node.
"""
TAKEOVERS_MIN: Final = 4
TAKEOVER_WINDOW_S: Final = 180.0
"""If `TAKEOVERS_MIN` streams are taken over within this period, two nodes are using the same key. The period allows for
their backoff growing to `PAUSE_S_MAX`.
"""
REJECTIONS_MIN: Final = 2
"""A peer that closes this many consecutive connections right after the handshake does not recognize this node as a
peer.
"""

_log = logging.getLogger(__name__)


class _DuplicateKeyDetector:
    """Detects that two nodes use the same key, by noticing when they repeatedly replace each other's streams.

    A node with a unique key never does this, because it opens a new stream only after giving up the previous one.
    """

    def __init__(self) -> None:
        self._times: deque[float] = deque(maxlen=TAKEOVERS_MIN)

    def record_takeover(self) -> None:
        """Record that a stream was closed while its connection stayed open, which may indicate a duplicate key."""
        self._times.append(trio.current_time())

    @property
    def is_duplicate_detected(self) -> bool:
        return (
            len(self._times) == TAKEOVERS_MIN
            and self._times[-1] - self._times[0] <= TAKEOVER_WINDOW_S
            and trio.current_time() - self._times[-1] <= TAKEOVER_WINDOW_S
        )


class _PeerState:
    """The state of this node's connections to one peer.

    Attributes:
        direct_stream: The outgoing request stream on a direct connection.
        relayed_stream: The outgoing request stream on a relayed connection, and the name of the relay.
        request_server_scopes, file_server_scopes: The cancel scopes of the peer's incoming request and file streams,
            keyed by whether the stream is relayed.
        direct_wakeup: Interrupts the backoff before the next dial.
        relay_wakeup: Interrupts the backoff before the next attempt to connect through a relay.
        relay_tried_at: When each relay was last tried, or when its relayed connection closed.
    """

    def __init__(self, peer: Peer, peer_id: PeerId) -> None:
        self.peer = peer
        self.peer_id = peer_id
        self.direct_stream: RequestStream | None = None
        self.relayed_stream: tuple[RequestStream, PeerName] | None = None
        self.request_server_scopes: dict[bool, trio.CancelScope] = {}
        self.file_server_scopes: dict[bool, trio.CancelScope] = {}
        self.files: FileRequestClient | None = None
        self.direct_wakeup = trio.Event()
        self.dial_scope = trio.CancelScope()
        self.relay_wakeup = trio.Event()
        self.relay_tried_at: dict[PeerId, float] = {}
        self.scope = trio.CancelScope()
        self.fault: PeerFault | None = None
        self.duplicate_key_detector = _DuplicateKeyDetector()
        self.rejections = 0

    async def wait_for_connection(self, timeout_s: float) -> None:
        """Wait until this peer has a new connection or a new address, or until the timeout expires."""
        with trio.move_on_after(timeout_s):
            await self.direct_wakeup.wait()


class _SharedHost:
    """The libp2p host that all of a node's coalitions share. It routes each incoming stream to the right transport."""

    def __init__(self, host: BasicHost, *, relays_files: bool) -> None:
        network = host.get_network()
        if not isinstance(network, MembersSwarm):
            raise LocalProtocolError("the host's network is not a MembersSwarm")
        self.host = host
        self.swarm = network
        self.transports: list[Libp2pTransport] = []
        self.invitees = Libp2pInviteeServer(host, network)
        self.circuits = CircuitManager(
            host, network, lambda a, b: any(t.has_active_peers(a, b) for t in self.transports)
        )
        self.consents = FileRelayConsents(host, network, relays_files=relays_files)
        network.on_inbound = self._on_inbound_connection
        # The peer may relay to every other node in the shared coalitions, and this node may do the same for the peer.
        network.count_circuit_streams = lambda peer_id: sum(
            2 * (t.count_nodes() - 2) for t in self.find_transports_with_peer(peer_id)
        )
        host.set_stream_handler(COALITION_REQUEST_PROTOCOL, self._dispatch_stream)
        host.set_stream_handler(FILES_PROTOCOL, self._dispatch_file_stream)

    def add_transport(self, transport: Libp2pTransport) -> None:
        self.transports.append(transport)
        self.swarm.coalitions = len(self.transports)
        if transport.gossip is not None:
            self.host.set_stream_handler(COALITION_GOSSIP_PROTOCOL, self._dispatch_stream)

    def find_transports_with_peer(self, peer_id: PeerId) -> list[Libp2pTransport]:
        """Return the transports, one per coalition, that have the given peer."""
        return [transport for transport in self.transports if transport.get_peer_name(peer_id) is not None]

    async def _read_stream_transport(self, peer_id: PeerId, pipe: MuxedByteStream) -> Libp2pTransport | None:
        """Read the coalition ID that starts a stream, and return that coalition's transport if it has the peer."""
        coalition = await read_stream_header(pipe, DIGEST_BYTES)
        for transport in self.find_transports_with_peer(peer_id):
            if transport.coalition == coalition:
                return transport
        return None

    def _on_inbound_connection(self, peer_id: PeerId) -> None:
        for transport in self.transports:
            transport.interrupt_backoff(peer_id)

    async def _dispatch_stream(self, stream: INetStream) -> None:
        """Pass an incoming request stream or gossip stream to the transport for the stream's coalition.

        If the peer is not in that coalition, it is rejected exactly as if this node didn't know the coalition.
        """
        peer_id = stream.muxed_conn.peer_id
        pipe = MuxedByteStream(stream)
        try:
            transport = await self._read_stream_transport(peer_id, pipe)
            if transport is None:
                return
            if stream.get_protocol() == COALITION_REQUEST_PROTOCOL:
                await pipe.write(ACCEPTED)
                await transport.serve_request_stream(peer_id, pipe, relayed=is_relayed(stream.muxed_conn))
                return
            handler = None if transport.gossip is None else transport.gossip.host.handler
            if handler is not None:
                await pipe.write(ACCEPTED)
                await handler(stream)
        finally:
            await pipe.reset_stream()

    async def _dispatch_file_stream(self, stream: INetStream) -> None:
        """Pass an incoming file stream to the transport for the stream's coalition.

        The stream is refused if it arrived through a relay that doesn't allow file transfers. If the peer is not in the
        coalition, it is rejected exactly as if this node didn't know the coalition.
        """
        conn = stream.muxed_conn
        pipe = PacedStream(stream)
        try:
            transport = await self._read_stream_transport(conn.peer_id, pipe)
            if transport is None:
                return
            if await self._can_transfer_files(conn):
                await transport.serve_file_stream(conn.peer_id, pipe, relayed=is_relayed(conn))
            else:
                await pipe.write(RELAY_REFUSES_FILES)
                await wait_for_reset(pipe)
        finally:
            await pipe.reset_stream()

    async def _can_transfer_files(self, conn: IMuxedConn) -> bool:
        for circuit in self.circuits.list_circuits(conn.peer_id):
            if circuit.contains_connection(conn):
                return await self.consents.query_consent(circuit.neighbor)
        return not is_relayed(conn)


class Libp2pTransport:
    """The libp2p implementation of `Transport` for one node in one coalition.

    The transport works only while `run` is running, and `run` may be called only once.

    Args:
        seed: The 32-byte seed of the Ed25519 transport key, never of a key that signs records. `with_coalition` passes
            another transport's host instead.
        listen: The addresses to listen on, such as `/ip4/0.0.0.0/tcp/4001`. Port 0 picks a free port. May be empty.
        handler: Handles incoming requests, with at most `limits.in_flight` concurrent requests from each peer.
        rng: Randomizes the timing of reconnection attempts and the order in which equally suitable relays are tried.
        gossip: The gossip settings, or `None` to disable gossip.
        coalition: The coalition ID, with which every stream begins.
        proxy: The function that opens TCP connections to peers.
        relays_files: Whether to advertise that this node agrees to relay files.

    Raises:
        `ConfigError`: if the seed or an address is malformed.
    """

    def __init__(
        self,
        seed: bytes | _SharedHost,
        listen: Sequence[str],
        handler: RequestHandler,
        rng: Random,
        *,
        security: Security = "noise",
        limits: ConnectionLimits | None = None,
        gossip: GossipSettings | None = None,
        coalition: bytes,
        proxy: TcpConnector = trio.open_tcp_stream,
        relays_files: bool = False,
    ) -> None:
        if isinstance(seed, bytes):
            seed = _SharedHost(build_host(seed, security, proxy), relays_files=relays_files)
        self._shared = seed
        self._files_handler: RequestHandler = reject_file_request
        self._host, self._swarm = self._shared.host, self._shared.swarm
        self.coalition = coalition
        self._key = self._host.get_public_key().to_bytes()
        self._listen = tuple(listen)
        self._handler = handler
        self._rng = rng
        self._limits = limits if limits is not None else ConnectionLimits()
        self._peer_states: dict[PeerName, _PeerState] = {}
        self._by_id: dict[PeerId, _PeerState] = {}
        self._presence = PresenceTracker()
        self._own_key_detector = _DuplicateKeyDetector()
        self._nursery: trio.Nursery | None = None
        host = GossipHost(self._host, self._swarm, coalition)
        self.gossip = None if gossip is None else Libp2pGossip(host, self._swarm, gossip, self)
        self._shared.add_transport(self)

    def with_coalition(self, coalition: bytes, handler: RequestHandler) -> Libp2pTransport:
        """Create a transport for another coalition that shares this transport's connections.

        Run the new transport only while this transport is running.
        """
        gossip = None if self.gossip is None else self.gossip.build_coalition_settings(coalition)
        return Libp2pTransport(
            self._shared, (), handler, self._rng, limits=self._limits, gossip=gossip, coalition=coalition
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Listen for connections and keep every peer connected until canceled.

        Raises:
            `ConfigError`: if an address cannot be bound.
        """
        is_first = self._shared.transports[0] is self
        host = run_host(self._host, self._swarm, self._listen) if is_first else nullcontext()
        async with host, trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                for peer_state in self._peer_states.values():
                    nursery.start_soon(self._maintain_streams, peer_state)
                if self.gossip is not None:
                    nursery.start_soon(self.gossip.run)
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._nursery = None

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses that the node is listening on, with port 0 replaced by the actual port."""
        return tuple(str(address) for address in self._host.get_transport_addrs())

    def get_connected_peers(self) -> frozenset[PeerName]:
        return self._presence.get_connected_peers()

    def get_peer_name(self, peer_id: PeerId) -> PeerName | None:
        """Return the name of the peer (connected or not) with this libp2p ID, or `None` if the ID is unknown."""
        peer_state = self._by_id.get(peer_id)
        return None if peer_state is None else peer_state.peer.name

    def has_active_peers(self, *peer_ids: PeerId) -> bool:
        """Check whether all of the given IDs belong to peers that are members' nodes with unexpired certificates."""
        return all(peer_id in self._by_id and self._by_id[peer_id].peer.in_force for peer_id in peer_ids)

    def get_connected_peer_ids(self) -> frozenset[PeerId]:
        """Return the libp2p IDs of the peers that can currently receive requests."""
        return frozenset(
            self._peer_states[name].peer_id
            for name in self.get_connected_peers()
            if name in self._peer_states
        )

    def count_nodes(self) -> int:
        """Return the number of nodes in the coalition as far as this node knows: its peers plus itself."""
        return 1 + len(self._peer_states)

    def subscribe(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        return self._presence.subscribe()

    async def request(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:
        peer_state = self._peer_states.get(peer)
        if peer_state is None:
            raise RequestError(RequestFailureReason.NOT_A_MEMBER, peer)
        request_stream = peer_state.direct_stream or (
            peer_state.relayed_stream and peer_state.relayed_stream[0]
        )
        if not request_stream:
            raise RequestError(RequestFailureReason.UNREACHABLE, peer)
        return await request_stream.request(payload, timeout_s)

    async def request_files(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:
        peer_state = self._peer_states.get(peer)
        if peer_state is None:
            raise RequestError(RequestFailureReason.NOT_A_MEMBER, peer)
        if peer_state.files is None:
            raise RequestError(RequestFailureReason.UNREACHABLE, peer)
        return await peer_state.files.request(payload, timeout_s, relayed=peer_state.direct_stream is None)

    def set_file_handler(self, handler: RequestHandler) -> None:
        self._files_handler = handler

    def get_peers_without_file_relay(self) -> dict[PeerName, PeerName]:
        return {
            name: relay
            for name, relay in self.get_relayed_peers().items()
            if all(map(self._shared.consents.has_refused, self._list_relay_ids(self._peer_states[name])))
        }

    async def serve_invitee(
        self,
        invitee_key: bytes,
        handler: InviteeHandler,
        via: PeerName | None = None,
        *,
        task_status: trio.TaskStatus[bool] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        if via is not None and via not in self._peer_states:
            raise ConfigError(
                f"{via} cannot relay the invitee's connection because it is not a peer of this node."
            )
        relay = None if via is None else self._peer_states[via].peer_id
        await self._shared.invitees.serve_invitee(invitee_key, handler, relay, task_status)

    def get_peer_faults(self) -> dict[PeerName, PeerFault]:
        faults: dict[PeerName, PeerFault] = {}
        for name, peer_state in self._peer_states.items():
            if peer_state.duplicate_key_detector.is_duplicate_detected:
                faults[name] = PeerFault(ConnectionFault.TWICE)
            elif (
                peer_state.direct_stream is None
                and peer_state.relayed_stream is None
                and peer_state.fault is not None
            ):
                faults[name] = peer_state.fault
        return faults

    def get_relayed_peers(self) -> dict[PeerName, PeerName]:
        return {
            name: c.relayed_stream[1]
            for name, c in self._peer_states.items()
            if c.relayed_stream and c.direct_stream is None
        }

    def get_dialed_peers(self) -> frozenset[PeerName]:
        return frozenset(
            name
            for name, peer_state in self._peer_states.items()
            for conn in self._swarm.get_connections(peer_state.peer_id)
            if peer_state.direct_stream and conn.muxed_conn.is_initiator and not is_relayed(conn.muxed_conn)
        )

    def has_duplicate_key(self) -> bool:
        return self._own_key_detector.is_duplicate_detected

    def set_peers(self, peers: Sequence[Peer]) -> None:
        peers_by_name = validate_peers(peers, self._key)
        ids = {name: derive_peer_id(peer.transport_key) for name, peer in peers_by_name.items()}
        for name, peer_state in tuple(self._peer_states.items()):
            if ids.get(name) != peer_state.peer_id:
                self._remove_peer(name, peer_state)
        for name, peer in peers_by_name.items():
            existing = self._peer_states.get(name)
            if existing is not None:
                if peer != existing.peer:
                    self.interrupt_backoff(existing.peer_id)
                existing.peer = peer
                continue
            peer_state = _PeerState(peer, ids[name])
            self._peer_states[name] = peer_state
            self._by_id[peer_state.peer_id] = peer_state
            if self._nursery is not None:
                self._nursery.start_soon(self._maintain_streams, peer_state)
        self._swarm.members |= self._by_id.keys()
        self._shared.circuits.close_unauthorized_circuits()

    def _set_peer_connected(self, name: PeerName, *, up: bool) -> None:
        self._presence.set_peer_connected(name, up=up)
        if self.gossip is not None:
            self.gossip.notify_peers_changed()

    def _handle_stream_change(self, peer_state: _PeerState, *, opened: bool) -> None:
        """Update a peer's status after an outgoing stream opens or closes, and wake any affected reconnection tasks."""
        if self._peer_states.get(peer_state.peer.name) is not peer_state:
            return
        up = peer_state.direct_stream is not None or peer_state.relayed_stream is not None
        self._set_peer_connected(peer_state.peer.name, up=up)
        if opened:
            self._query_file_relay_consents(peer_state)
        for other in self._peer_states.values():
            if other is peer_state or other.direct_stream is not None:
                continue
            if opened and peer_state.direct_stream is not None:
                other.relay_wakeup.set()
            elif not up and other.fault is not None and other.fault.fault is ConnectionFault.UNREACHABLE:
                # Another relay may have come up during the backoff.
                other.direct_wakeup.set()

    def _query_file_relay_consents(self, peer_state: _PeerState) -> None:
        """Ask the nodes that could act as relays whether they agree to relay files, and cache their responses.

        The method does nothing unless at least one peer is connected through a relay. `get_peers_without_file_relay`
        later reads the cached responses.
        """
        if self._nursery is None:
            return
        if self.get_relayed_peers():
            for relay in (
                [peer_state.peer_id] if peer_state.direct_stream else self._list_relay_ids(peer_state)
            ):
                self._nursery.start_soon(self._shared.consents.query_consent, relay)

    def _remove_peer(self, name: PeerName, peer_state: _PeerState) -> None:
        del self._peer_states[name]
        del self._by_id[peer_state.peer_id]
        self._set_peer_connected(name, up=False)
        peer_state.scope.cancel()
        for scope in (*peer_state.request_server_scopes.values(), *peer_state.file_server_scopes.values()):
            scope.cancel()
        if not self._shared.find_transports_with_peer(peer_state.peer_id):
            self._swarm.members -= {peer_state.peer_id}
            self._swarm.force_disconnect_peer(peer_state.peer_id)

    def interrupt_backoff(self, peer_id: PeerId) -> None:
        """Cut short the delay before the next attempt to reach a peer, because the peer has connected or changed."""
        peer_state = self._by_id.get(peer_id)
        if peer_state is not None:
            peer_state.direct_wakeup.set()
            peer_state.relay_wakeup.set()
            if get_direct_connection(self._swarm, peer_id) is not None:
                # This node's own dial may be stuck at a firewall. Leave it a little time, in case it is nearly done.
                peer_state.dial_scope.deadline = min(
                    peer_state.dial_scope.deadline, trio.current_time() + DIRECT_FIRST_S
                )

    async def serve_request_stream(self, peer_id: PeerId, pipe: MuxedByteStream, *, relayed: bool) -> None:
        """Handle the requests on a stream that a peer opened, and stop serving the stream that it replaces.

        Only the peer's newest direct stream and newest relayed stream are served, because a peer opens a new stream
        only after giving up the previous stream of the same kind.
        """
        peer_state = self._by_id.get(peer_id)
        if peer_state is None:
            return
        if relayed in peer_state.request_server_scopes:
            peer_state.request_server_scopes[relayed].cancel()
            # A relay can force a peer to reopen its stream, so relayed streams are no evidence of a duplicate key.
            if not relayed:
                peer_state.duplicate_key_detector.record_takeover()
        elif relayed:
            peer_state.relay_wakeup.set()
        elif peer_state.rejections or (peer_state.relayed_stream and peer_state.direct_stream is None):
            # The peer has joined this coalition in the meantime, or another coalition's transport has dialed it.
            peer_state.direct_wakeup.set()
        with trio.CancelScope() as scope:
            peer_state.request_server_scopes[relayed] = scope
            await pipe.widen_receive_window()
            await ResponseStream(peer_state.peer.name, pipe, self._handler, self._limits).run()
        if peer_state.request_server_scopes.get(relayed) is scope:
            del peer_state.request_server_scopes[relayed]

    async def serve_file_stream(self, peer_id: PeerId, pipe: PacedStream, *, relayed: bool) -> None:
        """Handle file requests on a stream that a peer opened, and cancel the stream that it replaces."""
        peer_state = self._by_id.get(peer_id)
        if peer_state is None:
            return
        if relayed in peer_state.file_server_scopes:
            peer_state.file_server_scopes[relayed].cancel()
        limits = replace(self._limits, in_flight=FILE_REQUESTS_MAX)
        with trio.CancelScope() as peer_state.file_server_scopes[relayed]:
            await pipe.write(ACCEPTED)
            await ResponseStream(
                peer_state.peer.name, pipe, self._handle_file_request, limits, wait_when_busy=True
            ).run()

    async def _handle_file_request(self, peer: PeerName, payload: bytes) -> bytes:
        return await self._files_handler(peer, payload)

    def _list_relay_ids(self, peer_state: _PeerState) -> list[PeerId]:
        """Return the relays currently used to reach a peer, followed by the other nodes that might be able to relay."""
        active_relays = [
            circuit.neighbor for circuit in self._shared.circuits.list_circuits(peer_state.peer_id)
        ]
        return list(
            dict.fromkeys(
                active_relays + [relay.peer_id for relay in self._list_candidate_relays(peer_state)]
            )
        )

    def _list_candidate_relays(self, peer_state: _PeerState) -> list[_PeerState]:
        return [
            c
            for c in self._peer_states.values()
            if c.direct_stream and self.has_active_peers(c.peer_id, peer_state.peer_id)
        ]

    async def _find_file_route(
        self, peer_state: _PeerState, nursery: trio.Nursery
    ) -> tuple[INetConn | None, PeerName]:
        """Return a connection to a peer that may be used for files, together with the name of its relay, if any.

        The direct connection is preferred. Otherwise, use a connection through a relay that agrees to relay files.
        """
        circuits = self._shared.circuits
        peer_id = peer_state.peer_id
        if peer_state.direct_stream is not None:
            return get_direct_connection(self._swarm, peer_id), ""
        if peer_state.relayed_stream is None:
            raise RequestError(RequestFailureReason.UNREACHABLE, peer_state.peer.name)
        for relay in self._list_relay_ids(peer_state):
            if await self._shared.consents.query_consent(relay):
                await circuits.ensure_circuit(relay, peer_id, nursery, for_files=True)
                if (circuit := circuits.find_circuit(peer_id, relay)) is not None:
                    names = (
                        transport.get_peer_name(relay)
                        for transport in self._shared.find_transports_with_peer(relay)
                    )
                    return circuit.conn, next(filter(None, names), "")
        # The relayed connection may have closed in the meantime.
        name = self.get_relayed_peers().get(peer_state.peer.name, "")
        raise RequestError(
            RequestFailureReason.RELAY_UNWILLING if name else RequestFailureReason.UNREACHABLE,
            peer_state.peer.name,
            relay=name,
        )

    async def _maintain_streams(self, peer_state: _PeerState) -> None:
        """Keep a request stream to a peer open until the peer is removed."""
        with peer_state.scope:
            async with trio.open_nursery() as nursery:
                route = partial(self._find_file_route, peer_state, nursery)
                peer_state.files = FileRequestClient(
                    peer_state.peer.name, self.coalition, self._limits, nursery, route
                )
                nursery.start_soon(self._maintain_relayed_stream, peer_state, nursery)
                try:
                    await self._maintain_direct_stream(peer_state)
                finally:
                    # File requests check for this cancellation to detect that the nursery accepts no more streams.
                    nursery.cancel_scope.cancel()

    async def _maintain_direct_stream(self, peer_state: _PeerState) -> None:
        failures = 0
        while True:
            peer_state.direct_wakeup = trio.Event()
            started_at = trio.current_time()
            last_conn: IMuxedConn | None = None
            try:
                await self._connect(peer_state)
                try:
                    stream = await self._open_request_stream(
                        get_direct_connection(self._swarm, peer_state.peer_id)
                    )
                except TransportError:
                    peer_state.rejections += 1
                    raise
                peer_state.fault = None
                peer_state.rejections = 0
                await self._run_direct_stream(peer_state, MuxedByteStream(stream))
                last_conn = stream.muxed_conn
            except TransportError as exc:
                _log.debug("no_stream", extra={"peer": peer_state.peer.name, "detail": str(exc)})
            if peer_state.rejections >= REJECTIONS_MIN:
                peer_state.fault = PeerFault(ConnectionFault.TURNED_AWAY)
            failures = 0 if trio.current_time() - started_at >= STABLE_STREAM_S else failures + 1
            if not (
                last_conn or peer_state.rejections or any(c.direct_stream for c in self._peer_states.values())
            ):
                failures = min(failures, ISOLATED_DOUBLINGS_MAX)
            await peer_state.wait_for_connection(self._compute_backoff_s(failures))
            if last_conn is not None and not last_conn.is_closed:
                self._own_key_detector.record_takeover()

    async def _open_request_stream(self, conn: INetConn | None) -> INetStream:
        """Open a request stream to a peer on `conn`, and send the coalition ID.

        Raises:
            `TransportError`: if the peer refuses the stream or has closed the connection.
        """
        stream = await open_stream(conn, [COALITION_REQUEST_PROTOCOL])
        await send_coalition_id(MuxedByteStream(stream), self.coalition)
        return stream

    async def _connect(self, peer_state: _PeerState) -> None:
        """Wait for the peer to connect, or dial each of its addresses in turn. Raise `TransportError` if all fail."""
        if (
            get_direct_connection(self._swarm, peer_state.peer_id) is None
            and self._key > peer_state.peer.transport_key
        ):
            await peer_state.wait_for_connection(DIAL_HEAD_START_S)
        if get_direct_connection(self._swarm, peer_state.peer_id) is not None:
            return
        reasons: list[str] = []
        fault = PeerFault(ConnectionFault.UNREACHABLE)
        for address in peer_state.peer.addresses:
            try:
                with trio.fail_after(DIAL_TIMEOUT_S) as peer_state.dial_scope:
                    await self._swarm.dial(address, peer_state.peer_id)
            except (TransportError, trio.TooSlowError) as exc:
                if get_direct_connection(self._swarm, peer_state.peer_id) is not None:
                    return
                reasons.append(str(exc))
                if isinstance(exc, PeerKeyMismatchError):
                    fault = PeerFault(ConnectionFault.OTHER_KEY, address)
                elif isinstance(exc, ProxyError) and not fault.detail:
                    fault = PeerFault(ConnectionFault.UNREACHABLE, str(exc))
            else:
                return
        peer_state.fault = fault
        peer_state.rejections = 0
        raise TransportError(
            "; ".join(reasons) or "the peer has no address and has not connected to this node"
        )

    async def _run_direct_stream(self, peer_state: _PeerState, stream: MuxedByteStream) -> None:
        request_stream = RequestStream(peer_state.peer.name, stream, self._limits)
        try:
            await stream.widen_receive_window()
            peer_state.direct_stream = request_stream
            self._handle_stream_change(peer_state, opened=True)
            await request_stream.run()
        finally:
            peer_state.direct_stream = None
            self._handle_stream_change(peer_state, opened=False)
            peer_state.relay_wakeup.set()
            if request_stream.is_unresponsive:
                self._swarm.force_disconnect_peer(peer_state.peer_id)
            await stream.reset_stream()

    async def _maintain_relayed_stream(self, peer_state: _PeerState, nursery: trio.Nursery) -> None:
        """Keep a relayed request stream to a peer open whenever there is no direct stream.

        Failures to connect through a relay don't appear in the peer's reported connection problems.
        """
        failures = 0
        while True:
            peer_state.relay_wakeup = trio.Event()
            if peer_state.direct_stream is not None:
                await peer_state.relay_wakeup.wait()
            elif (circuit := await self._obtain_circuit(peer_state, nursery)) is not None:
                with suppress(TransportError):
                    await self._run_relayed_stream(peer_state, circuit)
                if circuit.is_terminated:
                    peer_state.relay_tried_at[circuit.neighbor] = trio.current_time()
                    peer_state.relay_wakeup.set()
            with trio.move_on_after(self._compute_backoff_s(failures)):
                await peer_state.relay_wakeup.wait()
            failures = 0 if peer_state.relay_wakeup.is_set() else failures + 1

    async def _obtain_circuit(self, peer_state: _PeerState, nursery: trio.Nursery) -> Circuit | None:
        """Return a relayed connection to a peer, or `None` if none can be established.

        This first waits briefly for the peer to open the connection. It then tries the available relays, starting with
        the one that was tried least recently.
        """
        circuits = self._shared.circuits
        peer_id = peer_state.peer_id
        head_start_s = DIAL_HEAD_START_S if self._key > peer_state.peer.transport_key else 0
        with trio.move_on_after(DIRECT_FIRST_S + head_start_s):
            while circuits.find_circuit(peer_id) is None:
                await peer_state.relay_wakeup.wait()
                peer_state.relay_wakeup = trio.Event()
        relays = self._list_candidate_relays(peer_state)
        self._rng.shuffle(relays)
        relays.sort(key=lambda c: (peer_state.relay_tried_at.get(c.peer_id, -math.inf), not c.peer.addresses))
        for relay in relays[:RELAYS_TRIED_MAX]:
            if circuits.find_circuit(peer_id) is None and get_direct_connection(self._swarm, peer_id) is None:
                await circuits.ensure_circuit(relay.peer_id, peer_id, nursery)
                peer_state.relay_tried_at[relay.peer_id] = trio.current_time()
        return circuits.find_circuit(peer_id)

    async def _run_relayed_stream(self, peer_state: _PeerState, circuit: Circuit) -> None:
        stream = MuxedByteStream(await self._open_request_stream(circuit.conn))
        request_stream = RequestStream(peer_state.peer.name, stream, self._limits)
        try:
            await stream.widen_receive_window()
            # The relay may be a peer only in another coalition.
            if transports := self._shared.find_transports_with_peer(circuit.neighbor):
                peer_state.relayed_stream = (
                    request_stream,
                    str(transports[0].get_peer_name(circuit.neighbor)),
                )
                self._handle_stream_change(peer_state, opened=True)
                await request_stream.run()
        finally:
            peer_state.relayed_stream = None
            self._handle_stream_change(peer_state, opened=False)
            if request_stream.is_unresponsive:
                circuit.terminate()
            await stream.reset_stream()

    def _compute_backoff_s(self, failures: int) -> float:
        longest = min(PAUSE_S_MAX, PAUSE_S_MIN * 2.0 ** min(failures, _DOUBLINGS_MAX))
        return longest * self._rng.uniform(0.5, 1.0)

"""An in-memory network that implements the transport interface, for testing the layers above the transport.

Delays and losses are drawn from the given random generator in the order that messages are sent. Tests create and heal
partitions explicitly, and time comes from trio's clock. Nothing is encoded, because the real transport's framing has
its own tests.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

import trio

from comity.gossip.gossip import GossipInbox, GossipMessage, RateLimiter, compute_accepted_message_rate
from comity.gossip.invitees import InviteeHandler
from comity.gossip.transport import (
    FILE_REQUESTS_MAX,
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
from comity.protocol.errors import ConfigError, LocalProtocolError
from comity.protocol.limits import NOTICE_BYTES_MAX

_MILLION: Final = 1_000_000
_log = logging.getLogger(__name__)


@dataclass
class MemoryNetwork:
    """A simulated network that tracks the running nodes and delays or drops their messages.

    Attributes:
        rng: The only source of randomness.
        delay_s: The minimum and maximum one-way delay of a message, in seconds.
        loss_ppm: The one-way message loss rate, in parts per million.
        in_transit: The number of messages that have been sent, and have neither arrived nor been lost yet.
    """

    rng: Random
    delay_s: tuple[float, float] = (0.0, 0.0)
    loss_ppm: int = 0
    in_transit: int = 0
    _running: dict[bytes, MemoryTransport] = field(default_factory=dict[bytes, "MemoryTransport"])
    _side: dict[bytes, int] = field(default_factory=dict[bytes, int])
    _disconnected_pairs: set[frozenset[bytes]] = field(default_factory=set[frozenset[bytes]])

    def partition(self, *sides: Iterable[Peer]) -> None:
        """Split the network so that nodes reach only their own side. Unlisted nodes form one additional side."""
        self._side = {peer.transport_key: index for index, side in enumerate(sides, 1) for peer in side}
        self.update_connections()

    def disconnect_pair(self, left: Peer, right: Peer) -> None:
        """Block the direct connection between two nodes, without affecting their other connections."""
        self._disconnected_pairs.add(frozenset((left.transport_key, right.transport_key)))
        self.update_connections()

    def heal_partitions(self) -> None:
        self._disconnected_pairs.clear()
        self.partition()

    def start(self, transport: MemoryTransport) -> None:
        """Add a transport to the network.

        Raises:
            `ConfigError`: If a node with the same key is already running.
        """
        if transport.key in self._running:
            raise ConfigError("a node with this transport key runs already")
        self._running[transport.key] = transport
        self.update_connections()

    def stop(self, transport: MemoryTransport) -> None:
        del self._running[transport.key]
        self.update_connections()

    def update_connections(self) -> None:
        """Connect running nodes that list each other as peers and are not partitioned, and disconnect the rest."""
        for transport in self._running.values():
            transport.update_connections(self._running)

    def can_connect(self, left: bytes, right: bytes) -> bool:
        same_side = self._side.get(left, 0) == self._side.get(right, 0)
        return same_side and frozenset((left, right)) not in self._disconnected_pairs

    def find_reachable_nodes(self, start: MemoryTransport) -> list[MemoryTransport]:
        """List the other nodes that gossip from `start` reaches, either directly or through intermediate nodes."""
        reachable = {start.key: start}
        waiting = [start]
        while waiting:
            for other in waiting.pop().list_neighbors():
                if other.key not in reachable:
                    reachable[other.key] = other
                    waiting.append(other)
        return [other for key, other in reachable.items() if key != start.key]

    async def simulate_transit(self) -> bool:
        """Wait for a random one-way delay, and return whether the message arrives."""
        lost = self.rng.randrange(_MILLION) < self.loss_ppm
        self.in_transit += 1
        try:
            with trio.move_on_after(self.rng.uniform(*self.delay_s)):
                await trio.sleep_forever()
        finally:
            self.in_transit -= 1
        return not lost


@dataclass(eq=False)
class _PendingRequest:
    """A request that is awaiting its response. If it completes with an outcome of `None`, the connection closed."""

    is_for_files: bool = False
    outcome: bytes | RequestFailureReason | None = None
    done: trio.Event = field(default_factory=trio.Event)

    def complete(self, outcome: bytes | RequestFailureReason | None) -> None:
        if not self.done.is_set():
            self.outcome = outcome
            self.done.set()


class MemoryGossip:
    """The gossip interface of a node on the in-memory network."""

    def __init__(self, transport: MemoryTransport) -> None:
        self._transport = transport
        self.listener = GossipInbox()

    def publish(self, payload: bytes) -> None:
        if len(payload) > NOTICE_BYTES_MAX:
            raise LocalProtocolError(
                f"the message is {len(payload)} bytes, but the limit is {NOTICE_BYTES_MAX}"
            )
        self._transport.broadcast(payload)

    def subscribe_to_messages(self) -> trio.MemoryReceiveChannel[GossipMessage]:
        return self.listener.subscribe_to_messages()


class MemoryTransport:
    """A node's transport on the in-memory network. It works only while `run` is running."""

    def __init__(
        self,
        network: MemoryNetwork,
        key: bytes,
        handler: RequestHandler,
        *,
        bounds: ConnectionLimits | None = None,
    ) -> None:
        self.key = key
        self._network = network
        self._handler = handler
        self._files_handler: RequestHandler = reject_file_request
        self.unwilling: dict[PeerName, PeerName] = {}
        """Maps peers to the relays that refuse to carry their files. Tests add entries to simulate such a relay."""
        self._bounds = bounds if bounds is not None else ConnectionLimits()
        self._peers: dict[PeerName, Peer] = {}
        self._links: dict[PeerName, MemoryTransport] = {}
        self._calls: dict[PeerName, set[_PendingRequest]] = {}
        self._request_limiters: dict[tuple[PeerName, bool], trio.CapacityLimiter] = {}
        self._active_request_counts: dict[bytes, int] = {}
        self._presence = PresenceTracker()
        self._nursery: trio.Nursery | None = None
        self._authors = RateLimiter(trio.current_time)
        self.gossip = MemoryGossip(self)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Join the network, and stay connected until the task is canceled.

        Raises:
            `ConfigError`: If a node with the same key is already running.
        """
        async with trio.open_nursery() as nursery:
            self._network.start(self)
            self._nursery = nursery
            try:
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._nursery = None
                self._network.stop(self)
                self.update_connections({})

    def list_neighbors(self) -> list[MemoryTransport]:
        return list(self._links.values())

    def broadcast(self, payload: bytes) -> None:
        """Send a gossip message to every reachable node, with an independent delay and chance of loss for each."""
        if self._nursery is not None:
            for other in self._network.find_reachable_nodes(self):
                self._nursery.start_soon(self._deliver_gossip, other, payload)

    async def _deliver_gossip(self, other: MemoryTransport, payload: bytes) -> None:
        if await self._network.simulate_transit():
            other.receive_gossip(self.key, payload)

    def receive_gossip(self, author: bytes, payload: bytes) -> None:
        """Accept an incoming gossip message, unless its author is not a peer or has exceeded the rate limit.

        No other limit is needed, because nodes on this network don't forward messages and can't forge the author.
        """
        rate = compute_accepted_message_rate(1 + len(self._peers))
        for name, peer in self._peers.items():
            if peer.transport_key == author and self._authors.try_acquire(name, rate):
                self.gossip.listener.deliver_message(name, payload)

    async def serve_invitee(
        self,
        invitee_key: bytes,
        handler: InviteeHandler,
        via: PeerName | None = None,
        *,
        task_status: trio.TaskStatus[bool] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Wait forever, because invitees never connect in memory. Tests of invitations use libp2p."""
        del invitee_key, handler, via
        task_status.started(True)
        await trio.sleep_forever()

    def get_connected_peers(self) -> frozenset[PeerName]:
        return self._presence.get_connected_peers()

    def subscribe(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        return self._presence.subscribe()

    def get_peer_faults(self) -> dict[PeerName, PeerFault]:
        return {}

    def get_relayed_peers(self) -> dict[PeerName, PeerName]:
        return {}

    def get_dialed_peers(self) -> frozenset[PeerName]:
        return frozenset(name for name in self._links if self._peers[name].addresses)

    def has_duplicate_key(self) -> bool:
        return False

    def set_peers(self, peers: Sequence[Peer]) -> None:
        self._peers = validate_peers(peers, self.key)
        self._network.update_connections()

    async def request(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:
        return await self._send_request(peer, payload, timeout_s, _PendingRequest())

    async def request_files(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:
        if peer in self.unwilling:
            raise RequestError(RequestFailureReason.RELAY_UNWILLING, peer, relay=self.unwilling[peer])
        return await self._send_request(peer, payload, timeout_s, _PendingRequest(is_for_files=True))

    def set_file_handler(self, handler: RequestHandler) -> None:
        self._files_handler = handler

    def get_peers_without_file_relay(self) -> dict[PeerName, PeerName]:
        return dict(self.unwilling)

    async def _send_request(
        self, peer: PeerName, payload: bytes, timeout_s: float, call: _PendingRequest
    ) -> bytes:
        if peer not in self._peers:
            raise RequestError(RequestFailureReason.NOT_A_MEMBER, peer)
        if len(payload) > self._bounds.frame_bytes:
            raise RequestError(RequestFailureReason.TOO_LARGE, peer, f"the request is {len(payload)} bytes")
        remote = self._links.get(peer)
        if remote is None:
            raise RequestError(RequestFailureReason.UNREACHABLE, peer)
        calls = self._calls.setdefault(peer, set())
        calls.add(call)
        allowed = FILE_REQUESTS_MAX if call.is_for_files else self._bounds.in_flight
        limiter = self._request_limiters.setdefault((peer, call.is_for_files), trio.CapacityLimiter(allowed))
        try:
            with trio.move_on_after(max(0.0, timeout_s)) as deadline:
                async with limiter:
                    remote.accept_request(self, call, payload)
                    await call.done.wait()
        finally:
            calls.discard(call)
        if deadline.cancelled_caught:
            raise RequestError(RequestFailureReason.TIMEOUT, peer, f"no response within {timeout_s:g} s")
        if call.outcome is None:
            raise RequestError(RequestFailureReason.CLOSED, peer)
        if isinstance(call.outcome, RequestFailureReason):
            raise RequestError(call.outcome, peer, "reported by the peer")
        return call.outcome

    def accept_request(self, sender: MemoryTransport, call: _PendingRequest, payload: bytes) -> None:
        """Start handling a request from another node, or fail it as closed if this transport isn't running."""
        if self._nursery is None:
            call.complete(None)
        else:
            self._nursery.start_soon(self._serve, sender, call, payload)

    def update_connections(self, running_transports: dict[bytes, MemoryTransport]) -> None:
        """Add and drop connections to match `running_transports` and the current partitions. The network calls this."""
        links: dict[PeerName, MemoryTransport] = {}
        for name, peer in self._peers.items():
            remote = running_transports.get(peer.transport_key)
            if (
                remote is not None
                and remote.has_peer(self.key)
                and self._network.can_connect(self.key, remote.key)
            ):
                links[name] = remote
        for name, remote in tuple(self._links.items()):
            if links.get(name) is not remote:
                for call in self._calls.pop(name, set()):
                    call.complete(None)
                self._presence.set_peer_connected(name, up=False)
        self._links = links
        for name in self._links:
            self._presence.set_peer_connected(name, up=True)

    def has_peer(self, key: bytes) -> bool:
        return any(peer.transport_key == key for peer in self._peers.values())

    async def _serve(self, sender: MemoryTransport, call: _PendingRequest, payload: bytes) -> None:
        name = next((peer.name for peer in self._peers.values() if peer.transport_key == sender.key), None)
        if not await self._network.simulate_transit() or name is None or self._links.get(name) is not sender:
            return
        if call.is_for_files:
            outcome = await self._call_handler(self._files_handler, name, payload)
        elif self._active_request_counts.get(sender.key, 0) >= self._bounds.in_flight:
            outcome = RequestFailureReason.BUSY
        else:
            outcome = await self._handle_counted_request(name, sender.key, payload)
        if await self._network.simulate_transit():
            call.complete(outcome)

    async def _handle_counted_request(
        self, name: PeerName, key: bytes, payload: bytes
    ) -> bytes | RequestFailureReason:
        self._active_request_counts[key] = self._active_request_counts.get(key, 0) + 1
        try:
            return await self._call_handler(self._handler, name, payload)
        finally:
            self._active_request_counts[key] -= 1

    async def _call_handler(
        self, handler: RequestHandler, name: PeerName, payload: bytes
    ) -> bytes | RequestFailureReason:
        try:
            response = await handler(name, payload)
        except Exception:  # noqa: BLE001  as in libp2p, a handler error fails only one request
            _log.exception("handler_failed", extra={"peer": name})
            return RequestFailureReason.FAILED
        return response if len(response) <= self._bounds.frame_bytes else RequestFailureReason.TOO_LARGE

"""A network in memory with the transport port: for tests of what stands above it.

Delay and loss are drawn from the given generator in the order of the sends, partitions are set and healed by
hand, and time is trio's. Nothing is encoded: the frames of the real road have tests of their own.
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
    """Who runs, and what happens to what they send.

    Attributes:
        rng: the only source of chance.
        delay_s: the shortest and the longest time that a message takes one way, in seconds.
        loss_ppm: messages lost one way, in parts per million.
    """

    rng: Random
    delay_s: tuple[float, float] = (0.0, 0.0)
    loss_ppm: int = 0
    _running: dict[bytes, MemoryTransport] = field(default_factory=dict[bytes, "MemoryTransport"])
    _side: dict[bytes, int] = field(default_factory=dict[bytes, int])
    _apart: set[frozenset[bytes]] = field(default_factory=set[frozenset[bytes]])

    def partition(self, *sides: Iterable[Peer]) -> None:
        """Only nodes of one side reach each other. Nodes that are not named form one more side."""
        self._side = {peer.transport_key: index for index, side in enumerate(sides, 1) for peer in side}
        self.update_connections()

    def disconnect_pair(self, left: Peer, right: Peer) -> None:
        """These two reach each other no more; both may reach others."""
        self._apart.add(frozenset((left.transport_key, right.transport_key)))
        self.update_connections()

    def heal_partitions(self) -> None:
        self._apart.clear()
        self.partition()

    def start(self, transport: MemoryTransport) -> None:
        """Raises: ConfigError: a node with this key runs already."""
        if transport.key in self._running:
            raise ConfigError("a node with this transport key runs already")
        self._running[transport.key] = transport
        self.update_connections()

    def stop(self, transport: MemoryTransport) -> None:
        del self._running[transport.key]
        self.update_connections()

    def update_connections(self) -> None:
        """Connect every two that run, name each other and share a side; disconnect all others."""
        for transport in self._running.values():
            transport.update_connections(self._running)

    def can_connect(self, left: bytes, right: bytes) -> bool:
        same_side = self._side.get(left, 0) == self._side.get(right, 0)
        return same_side and frozenset((left, right)) not in self._apart

    def find_reachable_nodes(self, start: MemoryTransport) -> list[MemoryTransport]:
        """Everyone whom gossip of a node reaches, over others where there is no connection; without itself."""
        reached = {start.key: start}
        waiting = [start]
        while waiting:
            for other in waiting.pop().list_neighbors():
                if other.key not in reached:
                    reached[other.key] = other
                    waiting.append(other)
        return [other for key, other in reached.items() if key != start.key]

    async def simulate_transit(self) -> bool:
        """One way of one message: how long it takes, and whether it arrives."""
        lost = self.rng.randrange(_MILLION) < self.loss_ppm
        with trio.move_on_after(self.rng.uniform(*self.delay_s)):
            await trio.sleep_forever()
        return not lost


@dataclass(eq=False)
class _PendingRequest:
    """A request whose answer is awaited; an empty outcome says that the connection ended."""

    is_for_files: bool = False
    outcome: bytes | RequestFailureReason | None = None
    done: trio.Event = field(default_factory=trio.Event)

    def complete(self, outcome: bytes | RequestFailureReason | None) -> None:
        if not self.done.is_set():
            self.outcome = outcome
            self.done.set()


class MemoryGossip:
    """The gossip port on the network in memory."""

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
    """A node's end of the network. It works while `run` runs."""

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
        """A test may name peers here that are behind a relay that does not carry files, each with that relay."""
        self._bounds = bounds if bounds is not None else ConnectionLimits()
        self._peers: dict[PeerName, Peer] = {}
        self._links: dict[PeerName, MemoryTransport] = {}
        self._calls: dict[PeerName, set[_PendingRequest]] = {}
        self._places: dict[tuple[PeerName, bool], trio.CapacityLimiter] = {}
        self._working: dict[bytes, int] = {}
        self._presence = PresenceTracker()
        self._nursery: trio.Nursery | None = None
        self._authors = RateLimiter(trio.current_time)
        self.gossip = MemoryGossip(self)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Be part of the network until cancelled.

        Raises:
            ConfigError: a node with this key runs already.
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
        """Bring a message to all who can be reached, each after a time of its own, or not at all."""
        if self._nursery is not None:
            for other in self._network.find_reachable_nodes(self):
                self._nursery.start_soon(self._deliver_gossip, other, payload)

    async def _deliver_gossip(self, other: MemoryTransport, payload: bytes) -> None:
        if await self._network.simulate_transit():
            other.receive_gossip(self.key, payload)

    def receive_gossip(self, author: bytes, payload: bytes) -> None:
        """A message has arrived. That of somebody who is no peer is dropped, and what is beyond its author's pace.

        Nobody forwards here, and nobody can name another as the author: there is nothing else to count.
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
        """No guest comes in memory: tests of invitations use libp2p."""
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
        limiter = self._places.setdefault((peer, call.is_for_files), trio.CapacityLimiter(allowed))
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
        """Take a request of another node of the network."""
        if self._nursery is None:
            call.complete(None)
        else:
            self._nursery.start_soon(self._serve, sender, call, payload)

    def update_connections(self, running: dict[bytes, MemoryTransport]) -> None:
        """Compare the connections with what they should be now. Called by the network."""
        links: dict[PeerName, MemoryTransport] = {}
        for name, peer in self._peers.items():
            remote = running.get(peer.transport_key)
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
        elif self._working.get(sender.key, 0) >= self._bounds.in_flight:
            outcome = RequestFailureReason.BUSY
        else:
            outcome = await self._handle_counted_request(name, sender.key, payload)
        if await self._network.simulate_transit():
            call.complete(outcome)

    async def _handle_counted_request(
        self, name: PeerName, key: bytes, payload: bytes
    ) -> bytes | RequestFailureReason:
        self._working[key] = self._working.get(key, 0) + 1
        try:
            return await self._call_handler(self._handler, name, payload)
        finally:
            self._working[key] -= 1

    async def _call_handler(
        self, handler: RequestHandler, name: PeerName, payload: bytes
    ) -> bytes | RequestFailureReason:
        try:
            response = await handler(name, payload)
        except Exception:  # noqa: BLE001  as on the real road: a handler's fault ends one request and no more
            _log.exception("handler_failed", extra={"peer": name})
            return RequestFailureReason.FAILED
        return response if len(response) <= self._bounds.frame_bytes else RequestFailureReason.TOO_LARGE

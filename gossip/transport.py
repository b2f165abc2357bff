"""Defines the interface for requests between members' nodes, as opaque bytes: peers, their limits, and error codes.

Only `set_peers` decides who may connect. A connection is authorised by the transport key of its other end. The records
that a peer sends over it are verified elsewhere, by their own signatures.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Protocol, TypeAlias

import msgspec
import trio

from comity.gossip.addresses import parse_address
from comity.protocol.errors import ConfigError, TransportError
from comity.protocol.limits import FRAME_BYTES_MAX, IN_FLIGHT_MAX
from comity.protocol.serialization.identifiers import SpiffeId

PeerName: TypeAlias = str
"""A node's name, e.g. `spiffe://clinic-north.example/node/n1`."""

RequestHandler: TypeAlias = Callable[[PeerName, bytes], Awaitable[bytes]]
"""Answers one request of one peer. It is cancelled at an await when the peer's connection ends."""

TRANSPORT_KEY_BYTES: Final = 32
"""An Ed25519 public key (RFC 8032), or the seed of a private one."""
ADDRESSES_MAX: Final = 8
"""Addresses of one peer: each costs a dial that may take its whole time."""
PEERS_MAX: Final = 256
"""Peers of one node: each holds a task, two streams and their buffers."""
EVENTS_MAX: Final = 1_024
"""Events that a subscriber may leave unread: four changes of every peer."""
FILE_REQUESTS_MAX: Final = 4
"""Requests for files that are open with one peer in one coalition. Each end holds the answer of each in memory."""


class RequestFailureReason(StrEnum):
    """Why a request got no answer."""

    UNREACHABLE = "unreachable"
    """No connection to the peer at this moment. Nothing was sent."""
    TIMEOUT = "timeout"
    """No answer in time. The peer may have acted on the request."""
    BUSY = "busy"
    """The peer already works on as many requests of ours as it allows. It did not act on this one."""
    TOO_LARGE = "too_large"
    """The request, or the answer to it, is longer than a frame may be."""
    CLOSED = "closed"
    """The connection ended while the answer was awaited. The peer may have acted on the request."""
    FAILED = "failed"
    """The peer's handler failed. Its own log says why."""
    NOT_A_MEMBER = "not_a_member"
    """The name is not among the peers. Nothing was sent."""
    UNSUPPORTED = "unsupported"
    """The peer runs a release without the stream for files. Nothing was sent."""
    RELAY_UNWILLING = "relay_unwilling"
    """The only way to the peer is a relay that has not agreed to carry files. Nothing was sent."""


class RequestError(TransportError):
    """A request got no answer. `reason` is a stable code. For `RELAY_UNWILLING`, `relay` names the relay."""

    def __init__(
        self, reason: RequestFailureReason, peer: PeerName, detail: str = "", *, relay: PeerName = ""
    ) -> None:
        super().__init__(f"{reason}: {peer}{': ' if detail else ''}{detail}")
        self.reason = reason
        self.peer = peer
        self.detail = detail
        self.relay = relay


class ConnectionFault(StrEnum):
    """Why a peer is not connected, or what is wrong with a connected one."""

    UNREACHABLE = "unreachable"
    """No program answers at its addresses, or it has none and has not connected."""
    OTHER_KEY = "other_key"
    """A node answers at its address that proves another key than the one that is certified."""
    TURNED_AWAY = "turned_away"
    """It answers, and ends each connection, because it does not count our key among its peers."""
    TWICE = "twice"
    """Two nodes that both have its key are connected, and take the connection from each other."""


@dataclass(frozen=True, slots=True)
class PeerFault:
    """A fault of a peer's connection. `detail` has the words of the network, or the addresses."""

    fault: ConnectionFault
    detail: str = ""


@dataclass(frozen=True)
class Peer:
    """A node that may connect and be connected to.

    Attributes:
        name: its SPIFFE id.
        transport_key: its Ed25519 public key for connections, 32 bytes; never the key that signs records.
        addresses: the addresses that it listens on, e.g. `/ip4/192.0.2.7/tcp/4001` or
            `/dns4/node.clinic-a.example/tcp/4001`, tried in this order. Empty for a node that only dials out.
        in_force: it is a member's node whose certificate has not ended. Only such peers relay and are relayed.

    Raises:
        ConfigError: one of the attributes is malformed.
    """

    name: PeerName
    transport_key: bytes
    addresses: tuple[str, ...] = ()
    in_force: bool = True

    def __post_init__(self) -> None:
        try:
            msgspec.convert(self.name, SpiffeId)
        except msgspec.ValidationError as exc:
            raise ConfigError(f"The peer name {self.name!r} must be a lowercase SPIFFE ID.") from exc
        if len(self.transport_key) != TRANSPORT_KEY_BYTES:
            raise ConfigError(
                f"The transport key for {self.name} must be {TRANSPORT_KEY_BYTES} bytes, got"
                f" {len(self.transport_key)}."
            )
        if len(self.addresses) > ADDRESSES_MAX:
            raise ConfigError(
                f"{self.name} has {len(self.addresses)} addresses, but the limit is {ADDRESSES_MAX}."
            )
        for address in self.addresses:
            if parse_address(address)[2] == 0:
                raise ConfigError(f"The address {address!r} for {self.name} cannot use port 0.")


@dataclass(frozen=True)
class ConnectionLimits:
    """The limits of one connection.

    Attributes:
        frame_bytes: longest request and longest answer.
        in_flight: requests that one peer may have open with us, and we with it.
    """

    frame_bytes: int = FRAME_BYTES_MAX
    in_flight: int = IN_FLIGHT_MAX

    def __post_init__(self) -> None:
        if not 1 <= self.frame_bytes <= FRAME_BYTES_MAX:
            raise ConfigError(f"frame_bytes must be between 1 and {FRAME_BYTES_MAX}, got {self.frame_bytes}.")
        if not 1 <= self.in_flight <= IN_FLIGHT_MAX:
            raise ConfigError(f"in_flight must be between 1 and {IN_FLIGHT_MAX}, got {self.in_flight}.")


@dataclass(frozen=True)
class PeerEvent:
    """A change of a peer: from now on it can be asked (`up`), or it cannot."""

    peer: PeerName
    up: bool


class Transport(Protocol):
    """The transport port: requests to peers, and events about their connections."""

    async def request(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:
        """Send a request to one peer and return the answer.

        Without a connection it fails at once; to wait for a connection, use `subscribe`. If as many requests as
        allowed are open with this peer, it waits for one of them to end, within the same timeout.

        Raises:
            RequestError: there was no answer; `reason` says why.
        """
        ...

    async def request_files(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:
        """As `request`, but on a stream of its own for long answers. Its failures do not affect other requests.

        If `FILE_REQUESTS_MAX` requests are open with this peer, it waits for one of them to end.

        Args:
            timeout_s: the longest time without any data on this stream.

        Raises:
            RequestError: there was no answer; `reason` says why.
        """
        ...

    def set_file_handler(self, handler: RequestHandler) -> None:
        """Set the handler of peers' `request_files`, at any time. Without a handler, such requests fail."""
        ...

    def get_peers_without_file_relay(self) -> Mapping[PeerName, PeerName]:
        """The peers that are reached through a relay while no connected node agrees to relay files, with that relay."""
        ...

    def get_connected_peers(self) -> frozenset[PeerName]:
        """The peers that can be asked at this moment."""
        ...

    def get_peer_faults(self) -> Mapping[PeerName, PeerFault]:
        """The peers that are not connected, or not only once, each with the reason that was found last."""
        ...

    def get_relayed_peers(self) -> Mapping[PeerName, PeerName]:
        """The connected peers that are reached through a relay, each with that relay."""
        ...

    def get_dialed_peers(self) -> frozenset[PeerName]:
        """The connected peers that this node has reached by its own direct dial, and not through a relay."""
        ...

    def has_duplicate_key(self) -> bool:
        """Whether another node seems to use our own key: peers keep ending our streams, and keep the connection."""
        ...

    def set_peers(self, peers: Sequence[Peer]) -> None:
        """Replace the peers. A peer that is no longer listed is disconnected, and open requests to it end.

        Raises:
            ConfigError: a name or a key occurs twice, a key is our own, or there are too many.
        """
        ...

    def subscribe(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        """A channel of events: first an `up` for every connected peer, then every change from now on.

        If a subscriber leaves `EVENTS_MAX` events unread, its channel ends. It may subscribe again.
        """
        ...


class PresenceTracker:
    """The connected peers and the subscribers to changes. All adapters share this part of the port."""

    def __init__(self) -> None:
        self._connected_peers: set[PeerName] = set()
        self._subscribers: list[trio.MemorySendChannel[PeerEvent]] = []

    def get_connected_peers(self) -> frozenset[PeerName]:
        return frozenset(self._connected_peers)

    def subscribe(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        send_channel, receive_channel = trio.open_memory_channel[PeerEvent](EVENTS_MAX)
        for name in sorted(self._connected_peers):
            send_channel.send_nowait(PeerEvent(name, up=True))
        self._subscribers.append(send_channel)
        return receive_channel

    def set_peer_connected(self, peer: PeerName, *, up: bool) -> None:
        """Record a change and tell the subscribers; without a change nothing happens."""
        if up == (peer in self._connected_peers):
            return
        (self._connected_peers.add if up else self._connected_peers.discard)(peer)
        event = PeerEvent(peer, up)
        for subscriber in tuple(self._subscribers):
            try:
                subscriber.send_nowait(event)
            except (trio.WouldBlock, trio.BrokenResourceError):
                # The subscriber is too slow, or gone. It would not notice a missing event, but it notices the end.
                subscriber.close()
                self._subscribers.remove(subscriber)


async def reject_file_request(peer: PeerName, payload: bytes) -> bytes:
    """The handler of requests for files until `set_file_handler` sets another."""
    del payload
    await trio.lowlevel.checkpoint()
    raise RequestError(RequestFailureReason.FAILED, peer, "this node does not serve files")


def validate_peers(peers: Sequence[Peer], own_key: bytes) -> dict[PeerName, Peer]:
    """The peers by name. Raises `ConfigError` as `Transport.set_peers` does."""
    if len(peers) > PEERS_MAX:
        raise ConfigError(f"There are {len(peers)} peers, but the limit is {PEERS_MAX}.")
    by_name = {peer.name: peer for peer in peers}
    if len(by_name) != len(peers):
        raise ConfigError("Two peers have the same name.")
    keys = {peer.transport_key for peer in peers}
    if len(keys) != len(peers):
        raise ConfigError("Two peers have the same transport key, so other nodes cannot tell them apart.")
    if own_key in keys:
        raise ConfigError("A peer has the same transport key as this node.")
    return by_name

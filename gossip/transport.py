"""Defines the interface for sending requests between members' nodes, with its peers, limits, and error codes.

Payloads are opaque bytes. Only `set_peers` determines who may connect, and a connection is authorized by the remote
node's transport key. The records that a peer sends are verified elsewhere, by their own signatures.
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
"""A node's name, such as `spiffe://clinic-north.example/node/n1`."""

RequestHandler: TypeAlias = Callable[[PeerName, bytes], Awaitable[bytes]]
"""Handles one request from a peer. If the peer's connection closes, the handler is canceled at its next `await`."""

TRANSPORT_KEY_BYTES: Final = 32
"""The length of an Ed25519 public key (RFC 8032), and of the seed of a private key."""
ADDRESSES_MAX: Final = 8
"""The maximum number of addresses for one peer. Each address costs a dial that may take the full timeout."""
PEERS_MAX: Final = 256
"""The maximum number of peers for one node. Each peer needs a task, two streams, and their buffers."""
EVENTS_MAX: Final = 1_024
"""The maximum number of events that a subscriber may leave unread, which allows four changes for every peer."""
FILE_REQUESTS_MAX: Final = 4
"""The maximum number of pending file requests with one peer in one coalition. Both sides keep each response in memory.
"""


class RequestFailureReason(StrEnum):
    """The reason that a request to a peer received no response."""

    UNREACHABLE = "unreachable"
    """There is currently no connection to the peer. Nothing was sent."""
    TIMEOUT = "timeout"
    """No response arrived in time. The peer may have acted on the request."""
    BUSY = "busy"
    """The peer is already handling the maximum number of requests from this node. It did not act on this request."""
    TOO_LARGE = "too_large"
    """The request or its response exceeds the maximum frame size."""
    CLOSED = "closed"
    """The connection closed before the response arrived. The peer may have acted on the request."""
    FAILED = "failed"
    """The peer's handler failed. The reason is in the peer's log."""
    NOT_A_MEMBER = "not_a_member"
    """The name does not belong to any peer. Nothing was sent."""
    UNSUPPORTED = "unsupported"
    """The peer runs a Comity release that does not support file transfers. Nothing was sent."""
    RELAY_UNWILLING = "relay_unwilling"
    """The only route to the peer is through a relay that has not agreed to relay files. Nothing was sent."""


class RequestError(TransportError):
    """A request to a peer received no response.

    `reason` is a stable error code. If it is `RELAY_UNWILLING`, `relay` is the name of the relay.
    """

    def __init__(
        self, reason: RequestFailureReason, peer: PeerName, detail: str = "", *, relay: PeerName = ""
    ) -> None:
        super().__init__(f"{reason}: {peer}{': ' if detail else ''}{detail}")
        self.reason = reason
        self.peer = peer
        self.detail = detail
        self.relay = relay


class ConnectionFault(StrEnum):
    """The reason that a peer is not connected, or the problem with a peer that is connected."""

    UNREACHABLE = "unreachable"
    """Nothing responds at the peer's addresses, or the peer has no address and has not connected to this node."""
    OTHER_KEY = "other_key"
    """The node at the peer's address authenticates with a different key than the certified key."""
    TURNED_AWAY = "turned_away"
    """The peer responds but closes every connection, because it does not recognize this node's key."""
    TWICE = "twice"
    """Two nodes are connecting with the peer's key, and keep replacing each other's connection."""


@dataclass(frozen=True, slots=True)
class PeerFault:
    """A problem with the connection to a peer. `detail` contains the network error message or the address involved."""

    fault: ConnectionFault
    detail: str = ""


@dataclass(frozen=True)
class Peer:
    """A remote node that is allowed to connect to this node, and that this node may connect to.

    Attributes:
        name: The node's SPIFFE ID.
        transport_key: The node's 32-byte Ed25519 public key for connections, which is never the key that signs records.
        addresses: The addresses to try, in order, such as `/ip4/192.0.2.7/tcp/4001` or
            `/dns4/node.clinic-a.example/tcp/4001`. Empty for a node that only dials out.
        in_force: Whether the node belongs to a member and its certificate has not expired. Only such peers can act as
            relays or be reached through relays.

    Raises:
        `ConfigError`: if an attribute is malformed.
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
    """The size and concurrency limits for requests on one connection.

    Attributes:
        frame_bytes: The maximum size of a request or a response.
        in_flight: The maximum number of pending requests in each direction between this node and one peer.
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
    """A notification that a peer has become available for requests (`up` is true) or unavailable."""

    peer: PeerName
    up: bool


class Transport(Protocol):
    """The interface for sending requests to peers and monitoring their connections."""

    async def request(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:
        """Send a request to a peer and return the response.

        If the peer is not connected, the request fails immediately. Use `subscribe` to wait for a connection. If the
        maximum number of requests to this peer are already pending, wait for one of them to finish, which counts toward
        the timeout.

        Raises:
            `RequestError`: if there was no response. Its `reason` explains why.
        """
        ...

    async def request_files(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:
        """Send a request to a peer on a separate stream for large responses, and return the response.

        This works like `request`, but failures on the file stream don't affect other requests. If `FILE_REQUESTS_MAX`
        file requests to this peer are already pending, wait for one of them to finish.

        Args:
            timeout_s: The maximum time to wait without receiving any data on the file stream.

        Raises:
            `RequestError`: if there was no response. Its `reason` explains why.
        """
        ...

    def set_file_handler(self, handler: RequestHandler) -> None:
        """Set the handler for requests that peers send with `request_files`.

        The handler can be set at any time. Until it is set, file requests fail.
        """
        ...

    def get_peers_without_file_relay(self) -> Mapping[PeerName, PeerName]:
        """Return the peers that can be reached only through a relay, and for which no relay will carry files.

        The result maps each such peer to its current relay.
        """
        ...

    def get_connected_peers(self) -> frozenset[PeerName]:
        """Return the peers that can currently receive requests."""
        ...

    def get_peer_faults(self) -> Mapping[PeerName, PeerFault]:
        """Return the most recent problem for each peer that is disconnected or whose key is in use by two nodes."""
        ...

    def get_relayed_peers(self) -> Mapping[PeerName, PeerName]:
        """Return the peers that are connected through a relay, mapped to the name of that relay."""
        ...

    def get_dialed_peers(self) -> frozenset[PeerName]:
        """Return the connected peers that this node dialed itself, directly and without a relay."""
        ...

    def has_duplicate_key(self) -> bool:
        """Check whether another node appears to be using this node's transport key.

        The symptom is that peers repeatedly close this node's streams but leave the connection open.
        """
        ...

    def set_peers(self, peers: Sequence[Peer]) -> None:
        """Replace the list of peers. Any peer that is no longer listed is disconnected, and its pending requests fail.

        Raises:
            `ConfigError`: if a name or key appears twice, a peer has this node's key, or there are too many peers.
        """
        ...

    def subscribe(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        """Return a channel that yields an `up` event for each connected peer, and then an event for every change.

        If the subscriber leaves `EVENTS_MAX` events unread, the channel is closed. The subscriber can then subscribe
        again.
        """
        ...


class PresenceTracker:
    """Tracks which peers are connected and notifies subscribers of changes, for all `Transport` implementations."""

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
        """Record whether a peer is connected, and notify the subscribers if its status changed."""
        if up == (peer in self._connected_peers):
            return
        (self._connected_peers.add if up else self._connected_peers.discard)(peer)
        event = PeerEvent(peer, up)
        for subscriber in tuple(self._subscribers):
            try:
                subscriber.send_nowait(event)
            except (trio.WouldBlock, trio.BrokenResourceError):
                # The subscriber is too slow or gone. It wouldn't notice a dropped event, but it will notice a closed
                # channel.
                subscriber.close()
                self._subscribers.remove(subscriber)


async def reject_file_request(peer: PeerName, payload: bytes) -> bytes:
    """Fail a file request. This is the default handler until `set_file_handler` replaces it."""
    del payload
    await trio.lowlevel.checkpoint()
    raise RequestError(RequestFailureReason.FAILED, peer, "this node does not serve files")


def validate_peers(peers: Sequence[Peer], own_key: bytes) -> dict[PeerName, Peer]:
    """Validate a list of peers and return them by name.

    Raises:
        `ConfigError`: if a name or key appears twice, a peer has this node's key, or there are too many peers.
    """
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

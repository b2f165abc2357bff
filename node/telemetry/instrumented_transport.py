"""Records metrics for the traffic between this node and its peers: requests by kind and result, and their bytes."""

from __future__ import annotations

from collections.abc import Awaitable, Mapping, Sequence
from typing import Final, Protocol

import trio

from comity.gossip.gossip import Gossip
from comity.gossip.invitees import InviteeHandler, InviteeServer
from comity.gossip.transport import (
    Peer,
    PeerEvent,
    PeerFault,
    PeerName,
    RequestError,
    RequestHandler,
    Transport,
)
from comity.node.telemetry.metrics import Metrics

UNKNOWN: Final = "unknown"
FILES_KIND: Final = "files"
"""The kind under which all requests on the file transfer stream are counted."""
_KINDS_BY_PREFIX: Final = (
    (b"\xa3ask", "ask"),
    # In a request for a list of shares, `after` is a slot, which is a map of up to three fields. In a feed request, it
    # is a number.
    *((b"\xa5after" + slot, "ask_shares") for slot in (b"\x81", b"\x82", b"\x83")),
    (b"\xa5frame\xaaask_shares", "ask_shares"),
    (b"\xa5after", "feed"),
    (b"\xa5asset", "head"),
    (b"\xa5frame\xa5fetch", "fetch"),
    (b"\xa5frame\xa4feed", "feed"),
    (b"\xa5frame\xa5offer", "offer"),
    (b"\xa5frame\xa6cosign", "cosign"),
)
"""The bytes that follow a request's first byte, for each kind of request. They encode the request's first key in
canonical MessagePack order.
"""
_UNREADABLE: Final = b"\xa4code\xabframe_wrong"


class RunnableTransport(Transport, InviteeServer, Protocol):
    """A transport that can be run as a task, and that reports the addresses on which it listens."""

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None: ...

    @property
    def addresses(self) -> tuple[str, ...]: ...

    @property
    def gossip(self) -> Gossip | None: ...

    def with_coalition(self, coalition: bytes, handler: RequestHandler) -> RunnableTransport:
        """Return a transport for another of this node's coalitions, with its own peers.

        The returned transport works only while this transport is running.
        """
        ...


def detect_request_kind(request: bytes) -> str:
    """Identify the kind of a peer request from its first bytes. Decoding is left to the protocol's state machines."""
    return next((kind for start, kind in _KINDS_BY_PREFIX if request.startswith(start, 1)), UNKNOWN)


def instrument_handler(handler: RequestHandler, metrics: Metrics, kind: str = "") -> RequestHandler:
    """Wrap a handler for peer requests so that the requests are counted in the metrics.

    Each request is labeled with `kind`. If `kind` is empty, the label is detected from the request's payload.
    """

    async def handle(peer: PeerName, payload: bytes) -> bytes:
        result = "failed"
        metrics.bytes.add("received", by=len(payload))
        try:
            response = await handler(peer, payload)
            result = "unreadable" if response.startswith(_UNREADABLE, 1) else "answered"
            metrics.bytes.add("sent", by=len(response))
        finally:
            metrics.received.add(kind or detect_request_kind(payload), result)
        return response

    return handle


class InstrumentedTransport:
    """A transport wrapper that records metrics for the requests sent to other nodes."""

    def __init__(self, transport: RunnableTransport, metrics: Metrics) -> None:
        self._transport = transport
        self._metrics = metrics
        self.known_peer_count = 0
        """The number of known peers, whether or not they are connected."""

    @property
    def addresses(self) -> tuple[str, ...]:
        return self._transport.addresses

    @property
    def gossip(self) -> Gossip | None:
        return self._transport.gossip

    def with_coalition(self, coalition: bytes, handler: RequestHandler) -> InstrumentedTransport:
        return InstrumentedTransport(self._transport.with_coalition(coalition, handler), self._metrics)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        await self._transport.run(task_status=task_status)

    async def request(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:
        return await self._await_and_count_response(
            payload, self._transport.request(peer, payload, timeout_s=timeout_s)
        )

    async def request_files(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:
        pending_response = self._transport.request_files(peer, payload, timeout_s=timeout_s)
        return await self._await_and_count_response(payload, pending_response, FILES_KIND)

    def set_file_handler(self, handler: RequestHandler) -> None:
        self._transport.set_file_handler(instrument_handler(handler, self._metrics, FILES_KIND))

    def get_peers_without_file_relay(self) -> Mapping[PeerName, PeerName]:
        return self._transport.get_peers_without_file_relay()

    async def _await_and_count_response(
        self, payload: bytes, pending_response: Awaitable[bytes], kind: str = ""
    ) -> bytes:
        result = "cancelled"
        try:
            response = await pending_response
            result = "answered"
            self._metrics.bytes.add("received", by=len(response))
        except RequestError as exc:
            result = exc.reason.value
            raise
        finally:
            self._metrics.bytes.add("sent", by=len(payload))
            self._metrics.sent.add(kind or detect_request_kind(payload), result)
        return response

    async def serve_invitee(
        self,
        invitee_key: bytes,
        handler: InviteeHandler,
        via: PeerName | None = None,
        *,
        task_status: trio.TaskStatus[bool] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        await self._transport.serve_invitee(invitee_key, handler, via, task_status=task_status)

    def get_connected_peers(self) -> frozenset[PeerName]:
        return self._transport.get_connected_peers()

    def get_peer_faults(self) -> Mapping[PeerName, PeerFault]:
        return self._transport.get_peer_faults()

    def get_relayed_peers(self) -> Mapping[PeerName, PeerName]:
        return self._transport.get_relayed_peers()

    def get_dialed_peers(self) -> frozenset[PeerName]:
        return self._transport.get_dialed_peers()

    def has_duplicate_key(self) -> bool:
        return self._transport.has_duplicate_key()

    def set_peers(self, peers: Sequence[Peer]) -> None:
        self._transport.set_peers(peers)
        self.known_peer_count = len(peers)

    def subscribe(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        return self._transport.subscribe()

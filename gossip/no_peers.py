"""The transport for a node that is the only member of its coalition. It does not import libp2p or open a port."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import trio

from comity.gossip.gossip import Gossip
from comity.gossip.invitees import InviteeHandler
from comity.gossip.transport import (
    Peer,
    PeerEvent,
    PeerFault,
    PeerName,
    RequestError,
    RequestFailureReason,
    RequestHandler,
)
from comity.protocol.errors import ConfigError


class NullTransport:
    """A `RunnableTransport` that has no networking, so every peer is unreachable."""

    def __init__(self) -> None:
        # Retain the send channels, because a subscriber resubscribes whenever its channel closes.
        self._send_channels: list[trio.MemorySendChannel[PeerEvent]] = []

    @property
    def addresses(self) -> tuple[str, ...]:
        return ()

    @property
    def gossip(self) -> Gossip | None:
        return None

    def with_coalition(self, coalition: bytes, handler: RequestHandler) -> NullTransport:  # noqa: ARG002
        return NullTransport()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await trio.sleep_forever()

    async def request(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:  # noqa: ARG002
        await trio.lowlevel.checkpoint()
        raise RequestError(RequestFailureReason.UNREACHABLE, peer)

    async def request_files(self, peer: PeerName, payload: bytes, *, timeout_s: float) -> bytes:
        return await self.request(peer, payload, timeout_s=timeout_s)

    def set_file_handler(self, handler: RequestHandler) -> None:
        pass

    def get_peers_without_file_relay(self) -> Mapping[PeerName, PeerName]:
        return {}

    async def serve_invitee(
        self,
        invitee_key: bytes,  # noqa: ARG002
        handler: InviteeHandler,  # noqa: ARG002
        via: PeerName | None = None,  # noqa: ARG002
        *,
        task_status: trio.TaskStatus[bool] = trio.TASK_STATUS_IGNORED,  # noqa: ARG002
    ) -> None:
        raise ConfigError("This node is running without networking, so invitees cannot connect to it.")

    def get_connected_peers(self) -> frozenset[PeerName]:
        return frozenset()

    def get_peer_faults(self) -> Mapping[PeerName, PeerFault]:
        return {}

    def get_relayed_peers(self) -> Mapping[PeerName, PeerName]:
        return {}

    def get_dialed_peers(self) -> frozenset[PeerName]:
        return frozenset()

    def has_duplicate_key(self) -> bool:
        return False

    def set_peers(self, peers: Sequence[Peer]) -> None:
        pass

    def subscribe(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        send, receive = trio.open_memory_channel[PeerEvent](0)
        self._send_channels.append(send)
        return receive

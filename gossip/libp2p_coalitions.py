"""Prefixes streams with a coalition ID, so that several coalitions can share a node's connections.

The ID is not part of the protocol name, because any peer can list the protocol names that a host supports.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import comity.gossip.libp2p_imports  # pyright: ignore[reportUnusedImport]

import trio
from libp2p.abc import INetStream
from libp2p.custom_types import StreamHandlerFn, TProtocol
from libp2p.host.basic_host import BasicHost

from comity.gossip.libp2p_host import HANDSHAKE_TIMEOUT_S, MembersSwarm, MuxedByteStream, PeerId
from comity.gossip.libp2p_relay import get_direct_connection, open_stream
from comity.protocol.errors import TransportError

COALITION_GOSSIP_PROTOCOL: Final = TProtocol("/comity/gossip/1.0.0")
"""The protocol for streams that carry a coalition ID followed by GossipSub traffic."""
ACCEPTED: Final = b"\x01"


async def read_stream_header(pipe: MuxedByteStream, count: int) -> bytes:
    """Read the header of a stream, which is normally its first `count` bytes.

    The result is shorter if the stream ends or stalls. It can be longer if the peer sent extra bytes, which violates
    the protocol: after the header, the peer must wait for a reply.
    """
    data = b""
    with trio.move_on_after(HANDSHAKE_TIMEOUT_S):
        while len(data) < count and (chunk := await pipe.read()):
            data += chunk
    return data


async def send_coalition_id(pipe: MuxedByteStream, coalition: bytes) -> None:
    """Send the coalition ID at the start of a new stream, and wait for the peer to accept it.

    Raises:
        `TransportError`: if the peer does not accept the stream.
    """
    accepted = False
    try:
        await pipe.write(coalition)
        accepted = await read_stream_header(pipe, len(ACCEPTED)) == ACCEPTED
    finally:
        if not accepted:
            await pipe.reset_stream()
    if not accepted:
        raise TransportError("the peer does not recognize this node as part of the coalition")


class GossipHost:
    """A wrapper that gives one coalition's GossipSub instance its own view of the node's shared libp2p host.

    Each coalition has its own GossipSub instance and streams, because a shared instance would reveal every topic to
    every peer.

    Attributes:
        handler: The handler for incoming streams while GossipSub is running.
    """

    def __init__(self, host: BasicHost, swarm: MembersSwarm, coalition: bytes) -> None:
        self._host = host
        self._swarm = swarm
        self._coalition = coalition
        self.handler: StreamHandlerFn | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._host, name)

    def set_stream_handler(self, _protocol: TProtocol, handler: StreamHandlerFn) -> None:
        """Save the handler instead of registering it, because only streams with a coalition ID may reach it."""
        self.handler = handler

    def remove_stream_handler(self, _protocol: TProtocol) -> None:
        self.handler = None

    async def new_stream(self, peer_id: PeerId, protocols: Sequence[TProtocol]) -> INetStream:
        """Open a GossipSub stream to a peer for this coalition.

        Raises:
            `TransportError`: if the peer does not run GossipSub for this coalition.
        """
        conn = get_direct_connection(self._swarm, peer_id) or next(
            iter(self._swarm.get_connections(peer_id)), None
        )
        stream = await open_stream(conn, [COALITION_GOSSIP_PROTOCOL])
        await send_coalition_id(MuxedByteStream(stream), self._coalition)
        stream.set_protocol(protocols[0])
        return stream

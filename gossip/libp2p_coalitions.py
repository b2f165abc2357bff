"""Streams that begin with the id of their coalition, so that several coalitions can share a node's connections.

The id is not a part of a protocol's name, because any peer can list the names that a host knows.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import trio
from libp2p.abc import INetStream
from libp2p.custom_types import StreamHandlerFn, TProtocol
from libp2p.host.basic_host import BasicHost

from comity.gossip.libp2p_host import HANDSHAKE_TIMEOUT_S, MembersSwarm, MuxedByteStream, PeerId
from comity.gossip.libp2p_relay import get_direct_connection, open_stream
from comity.protocol.errors import TransportError

COALITION_GOSSIP_PROTOCOL: Final = TProtocol("/comity/gossip/1.0.0")
"""Streams that carry GossipSub after the id of their coalition."""
ACCEPTED: Final = b"\x01"


async def read_stream_header(pipe: MuxedByteStream, count: int) -> bytes:
    """The first bytes of a stream, after which its writer waits. There are fewer if the stream ends or stalls."""
    data = b""
    with trio.move_on_after(HANDSHAKE_TIMEOUT_S):
        while len(data) < count and (chunk := await pipe.read()):
            data += chunk
    return data


async def send_coalition_id(pipe: MuxedByteStream, coalition: bytes) -> None:
    """Say which coalition a new stream is for.

    Raises:
        TransportError: the peer does not accept the stream.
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
    """The host, as the GossipSub of one coalition sees it.

    Each coalition has its own GossipSub and streams. A shared one would tell each peer of all topics.

    Args:
        is_first: whether it also has the streams that name no coalition. Nodes of earlier releases know only these.

    Attributes:
        handler: takes the streams of peers, while GossipSub runs.
    """

    def __init__(
        self, host: BasicHost, swarm: MembersSwarm, coalition: bytes | None, *, is_first: bool
    ) -> None:
        self._host, self._swarm, self._coalition, self._is_first = host, swarm, coalition, is_first
        self.handler: StreamHandlerFn | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._host, name)

    def set_stream_handler(self, protocol: TProtocol, handler: StreamHandlerFn) -> None:
        self.handler = handler
        if self._is_first:
            self._host.set_stream_handler(protocol, handler)

    def remove_stream_handler(self, protocol: TProtocol) -> None:
        self.handler = None
        if self._is_first:
            self._host.remove_stream_handler(protocol)

    async def new_stream(self, peer_id: PeerId, protocols: Sequence[TProtocol]) -> INetStream:
        """Open a stream of GossipSub. Raises: TransportError: the peer has none for this coalition."""
        conn = get_direct_connection(self._swarm, peer_id) or next(
            iter(self._swarm.get_connections(peer_id)), None
        )
        coalition_protocols = [COALITION_GOSSIP_PROTOCOL] if self._coalition is not None else []
        stream = await open_stream(conn, [*coalition_protocols, *(protocols if self._is_first else ())])
        if self._coalition is not None and stream.get_protocol() == COALITION_GOSSIP_PROTOCOL:
            await send_coalition_id(MuxedByteStream(stream), self._coalition)
            stream.set_protocol(protocols[0])
        return stream

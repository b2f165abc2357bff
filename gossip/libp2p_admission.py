"""The checks that a gossip message has to pass before it is accepted, from the cheapest to the most expensive.

Any connected peer may forward a message that names another node as its author. A message is therefore counted against
its author only if the author's signature is valid. The check of the signature is counted against the forwarder.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from libp2p.pubsub.pb import rpc_pb2

from comity.gossip.gossip import RateLimiter, compute_accepted_message_rate
from comity.gossip.libp2p_host import PeerId
from comity.gossip.transport import PeerName
from comity.protocol.limits import NOTICE_BYTES_MAX, NOTICES_PER_S

SIGNATURE_BYTES: Final = 64
SEQUENCE_BYTES: Final = 8
ENVELOPE_BYTES_MAX: Final = 512
"""All of a message except its data: names, a topic, a key and a signature take half of it. The key is not signed, and
unknown fields are kept, so a forwarder could make a message longer."""
FORWARDED_PER_S: Final = 2 * NOTICES_PER_S
"""Messages of one forwarder whose signature is verified per second: twice what all authors together may send, as
`compute_accepted_message_rate` is for one author. An honest node forwards only messages that it accepted, which are no more."""
FORWARDED_BURST: Final = 64
"""... and at once after an idle time: the `IDS_MAX` messages of one answer to us, and as many from the mesh."""


SEEN_TTL_NS: Final = 120_000_000_000
"""How long GossipSub remembers a message, in nanoseconds. The numbers of messages are nanoseconds, too."""


class PeerDirectory(Protocol):
    """The names of the peers and the number of nodes, as the transport knows them."""

    def get_peer_name(self, peer_id: PeerId) -> PeerName | None: ...
    def count_nodes(self) -> int: ...


class MessageAdmission:
    """The checks of a message, in this order: `is_well_formed`, `is_recent`, `try_acquire_forwarder_quota`, `try_acquire_author_quota`.

    After `is_well_formed`, GossipSub drops messages that it has already seen. They are not counted against anybody: in
    normal work each message comes from several peers. `clock` gives monotonic seconds.
    """

    def __init__(self, topic: str, members: PeerDirectory, clock: Callable[[], float]) -> None:
        self._topic = topic
        self._members = members
        self._forwarder_limiter = RateLimiter(clock, FORWARDED_BURST)
        self._author_limiter = RateLimiter(clock)
        self._newest_sequence_numbers: dict[bytes, int] = {}

    def is_well_formed(self, msg: rpc_pb2.Message) -> bool:
        """Whether a message names a member as its author, has only our topic, and is within the bounds."""
        return (
            len(msg.seqno) == SEQUENCE_BYTES
            and len(msg.signature) == SIGNATURE_BYTES
            and len(msg.data) <= NOTICE_BYTES_MAX
            and msg.ByteSize() <= len(msg.data) + ENVELOPE_BYTES_MAX
            and list(msg.topicIDs) == [self._topic]
            and self.is_member(PeerId(msg.from_id))
        )

    def is_member(self, peer_id: PeerId) -> bool:
        return self._members.get_peer_name(peer_id) is not None

    def try_acquire_forwarder_quota(self, forwarder: PeerId) -> bool:
        """Whether one more signature is verified for this forwarder now."""
        return self._forwarder_limiter.try_acquire(str(forwarder), FORWARDED_PER_S)

    def is_recent(self, msg: rpc_pb2.Message) -> bool:
        """Whether a message is recent. An old one may be a repeat that GossipSub no longer remembers."""
        return (
            int.from_bytes(msg.seqno, "big") > self._newest_sequence_numbers.get(msg.from_id, 0) - SEEN_TTL_NS
        )

    def try_acquire_author_quota(self, msg: rpc_pb2.Message) -> bool:
        """Whether one more message of this author is accepted now. Call it only if the signature is valid."""
        self._newest_sequence_numbers[msg.from_id] = max(
            self._newest_sequence_numbers.get(msg.from_id, 0), int.from_bytes(msg.seqno, "big")
        )
        author = self._members.get_peer_name(PeerId(msg.from_id))
        return author is not None and self._author_limiter.try_acquire(
            author, compute_accepted_message_rate(self._members.count_nodes())
        )

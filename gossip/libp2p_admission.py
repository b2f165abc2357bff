"""The checks that a gossip message must pass before it is accepted, ordered from cheapest to most expensive.

There are two rate limits: one for a message's author, and one for the peer that forwarded the message. Any connected
peer can forward a message that names another node as its author, so a message counts toward the author's limit only if
the author's signature is valid. Each signature check counts toward the forwarding peer's limit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

import comity.gossip.libp2p_imports  # pyright: ignore[reportUnusedImport]

from libp2p.pubsub.pb import rpc_pb2

from comity.gossip.gossip import RateLimiter, compute_accepted_message_rate
from comity.gossip.libp2p_host import PeerId
from comity.gossip.transport import PeerName
from comity.protocol.limits import NOTICE_BYTES_MAX, NOTICES_PER_S

SIGNATURE_BYTES: Final = 64
SEQUENCE_BYTES: Final = 8
ENVELOPE_BYTES_MAX: Final = 512
"""The maximum size of a message, excluding its data. The names, topic, key, and signature take up half of this. The
limit is needed because the key is not signed and unknown fields are preserved, so a forwarder could pad a message.
"""
FORWARDED_PER_S: Final = 2 * NOTICES_PER_S
"""The number of signatures verified per second for one forwarder. It is twice what all authors together may send, which
is the margin that `compute_accepted_message_rate` allows for one author. An honest node stays within it, because it
forwards only messages that it has accepted.
"""
FORWARDED_BURST: Final = 64
"""The number of signatures verified for one forwarder in a burst after an idle period: the `IDS_MAX` messages in one
response to this node, and as many again from the mesh.
"""


SEEN_TTL_NS: Final = 120_000_000_000
"""How long GossipSub remembers a message, in nanoseconds. Message sequence numbers are also in nanoseconds."""


class PeerDirectory(Protocol):
    """The transport's view of a coalition's peers: their names and the total number of nodes."""

    def get_peer_name(self, peer_id: PeerId) -> PeerName | None: ...
    def count_nodes(self) -> int: ...


class MessageAdmission:
    """The validation and rate limits that are applied to incoming gossip messages.

    The checks run in this order: `is_well_formed`, `is_recent`, `try_acquire_forwarder_quota`, and
    `try_acquire_author_quota`. After `is_well_formed`, GossipSub drops messages that it has already seen. These
    duplicates don't count toward any rate limit, because each message normally arrives from several peers.

    `clock` returns monotonic time in seconds.
    """

    def __init__(self, topic: str, members: PeerDirectory, clock: Callable[[], float]) -> None:
        self._topic = topic
        self._members = members
        self._forwarder_limiter = RateLimiter(clock, FORWARDED_BURST)
        self._author_limiter = RateLimiter(clock)
        self._newest_sequence_numbers: dict[bytes, int] = {}

    def is_well_formed(self, msg: rpc_pb2.Message) -> bool:
        """Check a gossip message's basic validity: its stated author, its topic, and its size.

        The author must be a member, the expected topic must be the only topic, and the size must be within limits.
        """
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
        """Check whether the forwarder's rate limit allows verifying another signature now, and count it if so."""
        return self._forwarder_limiter.try_acquire(str(forwarder), FORWARDED_PER_S)

    def is_recent(self, msg: rpc_pb2.Message) -> bool:
        """Check whether a message is recent. An old message may be a replay that GossipSub no longer remembers."""
        return (
            int.from_bytes(msg.seqno, "big") > self._newest_sequence_numbers.get(msg.from_id, 0) - SEEN_TTL_NS
        )

    def try_acquire_author_quota(self, msg: rpc_pb2.Message) -> bool:
        """Check whether the author's rate limit allows another message now, and count the message if so.

        Call this only after the message's signature has been verified.
        """
        self._newest_sequence_numbers[msg.from_id] = max(
            self._newest_sequence_numbers.get(msg.from_id, 0), int.from_bytes(msg.seqno, "big")
        )
        author = self._members.get_peer_name(PeerId(msg.from_id))
        return author is not None and self._author_limiter.try_acquire(
            author, compute_accepted_message_rate(self._members.count_nodes())
        )

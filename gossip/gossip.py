"""Defines the gossip interface and its rate limits.

Gossip carries small notifications that peers forward to every node in a coalition. A message may be lost, duplicated,
or delayed, so nothing may depend on its delivery. Each message is signed with its author's network key (the transport
key). That proves who wrote the message, but not that its content is true.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

import trio

from comity.gossip.transport import PeerName
from comity.protocol.limits import NOTICES_PER_S

UNREAD_MESSAGES_MAX: Final = 64
"""The maximum number of unread messages. Additional messages are dropped, which is safe because they are only hints and
the next pull fetches the records anyway.
"""
BURST: Final = 8
"""The number of messages that are accepted from one author in a burst after an idle period."""


@dataclass(frozen=True, slots=True)
class GossipMessage:
    """A gossip message of at most `NOTICE_BYTES_MAX` bytes, together with the node that wrote it."""

    author: PeerName
    payload: bytes


class Gossip(Protocol):
    """The interface for broadcasting messages to a coalition and receiving the messages that other nodes broadcast."""

    def publish(self, payload: bytes) -> None:
        """Broadcast a message to every node that is reachable directly or through other nodes, without blocking.

        If a node publishes more often than `compute_publish_interval_s` allows, other nodes may drop its messages.

        Raises:
            `LocalProtocolError`: if the message is longer than `NOTICE_BYTES_MAX`.
        """
        ...

    def subscribe_to_messages(self) -> trio.MemoryReceiveChannel[GossipMessage]:
        """Return a channel that receives the messages that other nodes publish from now on.

        Only one subscriber is supported, so each call closes the channel that the previous call returned.
        """
        ...


def build_coalition_topic(coalition: bytes) -> str:
    """Return the gossip topic name for a coalition, given the ID of the record that created the coalition."""
    return f"/comity/heads/1.0.0/{coalition.hex()}"


def compute_publish_interval_s(nodes: int) -> float:
    """Return how many seconds a node must wait between two gossip messages in a coalition of the given size.

    In a coalition of n nodes, each node may send 50/n messages per second.
    """
    return max(1, nodes) / NOTICES_PER_S


def compute_accepted_message_rate(nodes: int) -> float:
    """Return how many gossip messages per second are accepted from one author in a coalition of the given size.

    This is twice the rate at which an author may send, to allow for differences in clocks and network delays.
    """
    return 2 / compute_publish_interval_s(nodes)


class RateLimiter:
    """A rate limiter with one token bucket for each message author or forwarder.

    `clock` returns monotonic time in seconds.
    """

    def __init__(self, clock: Callable[[], float], burst: int = BURST) -> None:
        self._clock = clock
        self._burst = float(burst)
        self._buckets: dict[str, tuple[float, float]] = {}

    def try_acquire(self, author: str, per_s: float) -> bool:
        """Take one token from the bucket for `author` if one is available, and return whether that succeeded."""
        now = self._clock()
        tokens, at = self._buckets.get(author, (self._burst, now))
        tokens = min(self._burst, tokens + (now - at) * per_s)
        acquired = tokens >= 1
        self._buckets[author] = (tokens - 1 if acquired else tokens, now)
        return acquired


class GossipInbox:
    """The queue of received gossip messages, which all `Gossip` implementations use."""

    def __init__(self) -> None:
        self._send_channel: trio.MemorySendChannel[GossipMessage] | None = None
        self.dropped = 0

    def subscribe_to_messages(self) -> trio.MemoryReceiveChannel[GossipMessage]:
        if self._send_channel is not None:
            self._send_channel.close()
        self._send_channel, receive_channel = trio.open_memory_channel[GossipMessage](UNREAD_MESSAGES_MAX)
        return receive_channel

    def deliver_message(self, author: PeerName, payload: bytes) -> None:
        """Queue a message for the subscriber, or drop it if there is no subscriber or the queue is full."""
        if self._send_channel is None:
            return
        try:
            self._send_channel.send_nowait(GossipMessage(author, payload))
        except (trio.WouldBlock, trio.BrokenResourceError):
            self.dropped += 1

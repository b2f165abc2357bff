"""Defines the gossip interface, for small hints that peers forward to every node of a coalition, and its rate limits.

A message may be lost, arrive twice or arrive late, so nothing may depend on it. The transport key proves who wrote a
message. Nothing proves that its content is true.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

import trio

from comity.gossip.transport import PeerName
from comity.protocol.limits import NOTICES_PER_S

UNREAD_MESSAGES_MAX: Final = 64
"""Messages that wait to be read. Further messages are dropped: they are hints, and the next pull brings the records."""
BURST: Final = 8
"""Messages of one author that are accepted at once after an idle time."""


@dataclass(frozen=True, slots=True)
class GossipMessage:
    """One message, of at most `NOTICE_BYTES_MAX` bytes, and the node that wrote it."""

    author: PeerName
    payload: bytes


class Gossip(Protocol):
    """The gossip port: it publishes messages to the coalition and receives those of other nodes."""

    def publish(self, payload: bytes) -> None:
        """Send a message to every node that can be reached, directly or through other nodes. Never waits.

        If a node publishes more often than `compute_publish_interval_s` allows, other nodes can drop its messages.

        Raises:
            LocalProtocolError: the message is longer than `NOTICE_BYTES_MAX`.
        """
        ...

    def subscribe_to_messages(self) -> trio.MemoryReceiveChannel[GossipMessage]:
        """A channel of the messages that other nodes publish from now on.

        There is one listener. A new call ends the channel of the previous call.
        """
        ...


def build_coalition_topic(coalition: bytes) -> str:
    """The topic of a coalition, named by its genesis."""
    return f"/comity/heads/1.0.0/{coalition.hex()}"


def compute_publish_interval_s(nodes: int) -> float:
    """How long a node waits between two messages, in a coalition of n nodes: each may send 50/n per second."""
    return max(1, nodes) / NOTICES_PER_S


def compute_accepted_message_rate(nodes: int) -> float:
    """Messages accepted from one author per second: twice what it may send, because clocks and delays differ."""
    return 2 / compute_publish_interval_s(nodes)


class RateLimiter:
    """A token bucket for each author or forwarder. `clock` gives monotonic seconds."""

    def __init__(self, clock: Callable[[], float], burst: int = BURST) -> None:
        self._clock = clock
        self._burst = float(burst)
        self._buckets: dict[str, tuple[float, float]] = {}

    def try_acquire(self, author: str, per_s: float) -> bool:
        """Whether one more message of this author is accepted now. If so, it is counted."""
        now = self._clock()
        tokens, at = self._buckets.get(author, (self._burst, now))
        tokens = min(self._burst, tokens + (now - at) * per_s)
        acquired = tokens >= 1
        self._buckets[author] = (tokens - 1 if acquired else tokens, now)
        return acquired


class GossipInbox:
    """The receiving side of the gossip port, which all adapters share."""

    def __init__(self) -> None:
        self._send_channel: trio.MemorySendChannel[GossipMessage] | None = None
        self.dropped = 0

    def subscribe_to_messages(self) -> trio.MemoryReceiveChannel[GossipMessage]:
        if self._send_channel is not None:
            self._send_channel.close()
        self._send_channel, receive_channel = trio.open_memory_channel[GossipMessage](UNREAD_MESSAGES_MAX)
        return receive_channel

    def deliver_message(self, author: PeerName, payload: bytes) -> None:
        """Pass a message to the listener. Drop it if there is no listener or too many messages wait."""
        if self._send_channel is None:
            return
        try:
            self._send_channel.send_nowait(GossipMessage(author, payload))
        except (trio.WouldBlock, trio.BrokenResourceError):
            self.dropped += 1

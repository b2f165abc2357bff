"""Rate-limits incoming handshakes, because anyone can request one and each costs the node several milliseconds.

Before the handshake, only the source address is known. Addresses fall into three categories with separate rate limits,
so that a flood exhausts only the limit of its own category:

- Addresses from which a member has authenticated. Each of these addresses has its own limit.
- Addresses that have made few attempts, such as an invitee's.
- All other addresses.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable
from typing import Final

from comity.gossip.gossip import RateLimiter
from comity.gossip.transport import PEERS_MAX

HANDSHAKES_PER_S: Final = 2
"""The handshake rate for one category of addresses, or for one member's address. It costs about 1% of the event loop's
time.
"""
HANDSHAKES_BURST: Final = 32
"""The number of handshakes allowed in a burst after an idle period, which is enough for a coalition's members to
reconnect after this node restarts.
"""
ATTEMPTS_MAX: Final = 8
ATTEMPT_WINDOW_S: Final = 300.0
"""An address that connects more than `ATTEMPTS_MAX` times within this period shares the limit for all other addresses.
"""
SOURCES_MAX: Final = 16_384
"""The maximum number of addresses whose attempts are counted, which takes about 2 MB. The counts are reset when this
limit is reached.
"""


class HandshakeRateLimiter:
    """The rate limiter for a node's incoming handshakes. `clock` returns monotonic time in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._shared_limiter = RateLimiter(clock, HANDSHAKES_BURST)
        self._member_limiters: dict[str, RateLimiter] = {}
        self._attempts = Counter[str]()
        self._window_ends_at = 0.0

    def try_admit_connection(self, address: str) -> bool:
        """Check whether a connection from this IP address may start a handshake now, and count it if so.

        An address from which a member has authenticated has its own rate limit. All other addresses share two limits:

        - One is reserved for the first `ATTEMPTS_MAX` attempts from each address in a time window, so that repeated
          attempts from one address can't lock out invitees.
        - The other is open to any attempt.
        """
        source = _normalize_source_address(address)
        if source in self._member_limiters:
            return self._member_limiters[source].try_acquire(source, HANDSHAKES_PER_S)
        if self._clock() >= self._window_ends_at or len(self._attempts) >= SOURCES_MAX:
            self._attempts.clear()
            self._window_ends_at = self._clock() + ATTEMPT_WINDOW_S
        self._attempts[source] += 1
        if self._attempts[source] <= ATTEMPTS_MAX and self._shared_limiter.try_acquire(
            "rare", HANDSHAKES_PER_S
        ):
            return True
        return self._shared_limiter.try_acquire("other", HANDSHAKES_PER_S)

    def record_member_address(self, address: str) -> None:
        """Record that a member has authenticated from this address, and restore the address's full burst allowance."""
        self._member_limiters.pop(_normalize_source_address(address), None)
        self._member_limiters[_normalize_source_address(address)] = RateLimiter(self._clock, HANDSHAKES_BURST)
        if len(self._member_limiters) > PEERS_MAX:
            del self._member_limiters[next(iter(self._member_limiters))]


def _normalize_source_address(address: str) -> str:
    """Return the rate-limiting key for an address: the whole IPv4 address, or the first 64 bits of an IPv6 address.

    A single machine may control every IPv6 address that has the same 64-bit prefix.
    """
    if ":" not in address or "." in address:
        return address
    return socket.inet_pton(socket.AF_INET6, address.partition("%")[0])[:8].hex()

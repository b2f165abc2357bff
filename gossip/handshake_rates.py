"""Decides which incoming connections get a handshake. Anybody can ask for one, and each costs the node milliseconds.

Before a handshake only the source address is known. Addresses are of three classes, and each class has its own
rate, so that a flood uses up only the rate of its own class:

- an address from which a member has proved its key; each of these has a rate of its own;
- an address that has not tried often, such as that of a guest;
- all others.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable
from typing import Final

from comity.gossip.gossip import RateLimiter
from comity.gossip.transport import PEERS_MAX

HANDSHAKES_PER_S: Final = 2
"""The rate of one class, or of one member's address: about a hundredth of the event loop's time."""
HANDSHAKES_BURST: Final = 32
"""... and the number at once after an idle time: the members of a coalition, when this node has restarted."""
ATTEMPTS_MAX: Final = 8
ATTEMPT_WINDOW_S: Final = 300.0
"""An address that has connected more often within this time is in the last class."""
SOURCES_MAX: Final = 16_384
"""Addresses whose tries are counted, in about 2 MB. With more, the counting begins anew."""


class HandshakeRateLimiter:
    """The rates of one node's handshakes. `clock` gives monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._shared_limiter = RateLimiter(clock, HANDSHAKES_BURST)
        self._member_limiters: dict[str, RateLimiter] = {}
        self._attempts = Counter[str]()
        self._window_ends_at = 0.0

    def try_admit_connection(self, address: str) -> bool:
        """Whether a connection from this IP address gets a handshake now. If so, it is counted.

        A member's address has its own rate. All others share one rate, and a second one for their first `ATTEMPTS_MAX`.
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
        """Note that a member has proved its key from this address. The address gets a whole burst again."""
        self._member_limiters.pop(_normalize_source_address(address), None)
        self._member_limiters[_normalize_source_address(address)] = RateLimiter(self._clock, HANDSHAKES_BURST)
        if len(self._member_limiters) > PEERS_MAX:
            del self._member_limiters[next(iter(self._member_limiters))]


def _normalize_source_address(address: str) -> str:
    """An IPv4 address, or the first 64 bits of an IPv6 address: one machine may have all addresses behind them."""
    if ":" not in address or "." in address:
        return address
    return socket.inet_pton(socket.AF_INET6, address.partition("%")[0])[:8].hex()

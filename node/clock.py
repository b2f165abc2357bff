"""The clock: the only place where the node reads the time.

Code that judges gets the time as an argument from the node.
"""

from __future__ import annotations

import time
from typing import Final, Protocol

HOUR_S: Final = 3_600
DAY_S: Final = 24 * HOUR_S


class Clock(Protocol):
    """The time as a node needs it: seconds since 1970, and a monotonic clock for durations."""

    @property
    def started(self) -> int:
        """When this process started, in whole seconds since 1970. The node does not vote on asks from before."""
        ...

    def now(self) -> int:
        """Whole seconds since 1970-01-01T00:00:00Z. It may jump when the machine's clock is set."""
        ...

    def get_precise_time(self) -> float:
        """Like `now`, but with the fraction. Use it for retries and measurements, never in a signed record."""
        ...

    def monotonic(self) -> float:
        """Seconds since an arbitrary moment. They never go backwards: use them for durations and deadlines."""
        ...


class SystemClock:
    """The machine's clock."""

    __slots__ = ("_started",)

    def __init__(self) -> None:
        self._started = self.now()

    @property
    def started(self) -> int:
        return self._started

    def now(self) -> int:
        return time.time_ns() // 1_000_000_000

    def get_precise_time(self) -> float:
        return time.time()

    def monotonic(self) -> float:
        return time.monotonic()


class RestartedClock:
    """Another clock, for a node that starts again within its process."""

    __slots__ = ("_clock", "started")

    def __init__(self, clock: Clock) -> None:
        self._clock, self.started = clock, clock.now()

    def now(self) -> int:
        return self._clock.now()

    def get_precise_time(self) -> float:
        return self._clock.get_precise_time()

    def monotonic(self) -> float:
        return self._clock.monotonic()

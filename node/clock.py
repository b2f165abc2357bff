"""Defines the clock that supplies the time to a node's coalitions and background tasks.

Code that evaluates intents doesn't read this clock. The node passes it the time as an argument.
"""

from __future__ import annotations

import time
from typing import Final, Protocol

HOUR_S: Final = 3_600
DAY_S: Final = 24 * HOUR_S


class Clock(Protocol):
    """The node's source of time: Unix time in seconds, and a monotonic clock for durations."""

    @property
    def started(self) -> int:
        """When this process started, in Unix seconds. The node doesn't vote on requests from before that time."""
        ...

    def now(self) -> int:
        """Return the Unix time in whole seconds. The value can jump if the system clock is adjusted."""
        ...

    def get_precise_time(self) -> float:
        """Return the Unix time in fractional seconds. Use it for retries and measurements, never in a signed record."""
        ...

    def monotonic(self) -> float:
        """Return the seconds since an arbitrary point, for durations and deadlines. The value never decreases."""
        ...


class SystemClock:
    """The `Clock` implementation that reads the system clock."""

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
    """A wrapper around a clock that resets `started`, for a node that restarts within the same process."""

    __slots__ = ("_clock", "started")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.started = clock.now()

    def now(self) -> int:
        return self._clock.now()

    def get_precise_time(self) -> float:
        return self._clock.get_precise_time()

    def monotonic(self) -> float:
        return self._clock.monotonic()

"""A clock that a test advances explicitly, for passing to code that takes a node clock."""

from __future__ import annotations


class ManualClock:
    """A clock that changes only when a test advances or sets it."""

    __slots__ = ("_elapsed", "_now", "_started")

    def __init__(self, now: int, *, started: int | None = None) -> None:
        self._now = now
        self._started = now if started is None else started
        self._elapsed = 0.0

    @property
    def started(self) -> int:
        return self._started

    def now(self) -> int:
        return self._now + int(self._elapsed)

    def get_precise_time(self) -> float:
        return self._now + self._elapsed

    def monotonic(self) -> float:
        return self._elapsed

    def advance(self, seconds: float) -> None:
        """Advance both the wall clock and the monotonic clock.

        Raises:
            ValueError: If `seconds` is negative. Use `set_now` to turn the clock back, as an operator would.
        """
        if seconds < 0:
            raise ValueError(f"time passes forwards, not by {seconds} s")
        self._elapsed += seconds

    def set_now(self, now: int) -> None:
        """Set the wall clock to an earlier or later time, without changing the monotonic clock."""
        self._now = now - int(self._elapsed)

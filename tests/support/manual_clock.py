"""A clock for tests."""

from __future__ import annotations


class ManualClock:
    """A clock that stands still until it is moved."""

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
        """Let time pass, for both clocks.

        Raises:
            ValueError: `seconds` is negative. Only `set_now` turns a clock back, as an operator would.
        """
        if seconds < 0:
            raise ValueError(f"time passes forwards, not by {seconds} s")
        self._elapsed += seconds

    def set_now(self, now: int) -> None:
        """Set the time of day, forwards or back. The monotonic clock does not change."""
        self._now = now - int(self._elapsed)

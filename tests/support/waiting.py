"""Backoff and timeouts for tests that poll for a condition, so that they don't take CPU from other tests."""

from __future__ import annotations

import threading
import time

import trio

PAUSE_MIN_S = 0.02
PAUSE_MAX_S = 0.5
PAUSE_FRACTION = 0.1
"""The length of a pause as a fraction of the time waited so far. A long wait therefore needs few polls, and finishes at
most 10% late.
"""


class PollTimer:
    """The backoff and timeout for one polling loop, measured from when this object is created."""

    def __init__(self, within_s: float) -> None:
        self._start_time = time.monotonic()
        self._within_s = within_s

    def pause(self, failure: object = "it did not happen in time") -> None:
        """Sleep before the next poll, or fail the test with the message `failure` if the timeout has passed."""
        threading.Event().wait(self._compute_pause_s(failure))

    async def pause_async(self, failure: object = "it did not happen in time") -> None:
        """Sleep before the next poll while other Trio tasks run, or fail the test if the timeout has passed."""
        with trio.move_on_after(self._compute_pause_s(failure)):
            await trio.sleep_forever()

    def _compute_pause_s(self, failure: object) -> float:
        elapsed = time.monotonic() - self._start_time
        assert elapsed < self._within_s, failure
        return min(max(PAUSE_FRACTION * elapsed, PAUSE_MIN_S), PAUSE_MAX_S)

"""Pauses between two looks at a condition. A test that looks without a pause takes a core from the other tests."""

from __future__ import annotations

import math
import threading
import time

import trio

PAUSE_MIN_S, PAUSE_MAX_S = 0.02, 0.5
LATE_VOTES_S = 3.0
PAUSE_FRACTION = 0.1
"""A pause is this share of the time that has passed. A long wait costs few looks, and ends at most a tenth late."""


class PollTimer:
    """One wait for a condition, from now on."""

    def __init__(self, within_s: float) -> None:
        self._began, self._within_s = time.monotonic(), within_s

    def pause(self, failure: object = "it did not happen in time") -> None:
        """Pause before the next look. The test fails if the time is over."""
        threading.Event().wait(self._compute_pause_s(failure))

    async def pause_async(self, failure: object = "it did not happen in time") -> None:
        """Pause in the same way, while other tasks run."""
        with trio.move_on_after(self._compute_pause_s(failure)):
            await trio.sleep_forever()

    def _compute_pause_s(self, failure: object) -> float:
        elapsed = time.monotonic() - self._began
        assert elapsed < self._within_s, failure
        return min(max(PAUSE_FRACTION * elapsed, PAUSE_MIN_S), PAUSE_MAX_S)


def submit_for_votes(client, form):
    """Submit a step. A test that expects a deferral sets a short wait, and on a busy machine the votes come later."""
    response, wait = client.submit_step(form), PollTimer(math.inf)
    deadline = time.monotonic() + (LATE_VOTES_S if 0 < form.wait_s <= 1 else 0)
    while response.outcome == "defer" and not response.needs and time.monotonic() < deadline:
        wait.pause()
        response = client.get_step(response.intent)
    return response

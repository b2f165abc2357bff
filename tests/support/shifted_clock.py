"""Shifts the wall clock for all nodes and commands in the test process, to simulate the passing of days."""

from __future__ import annotations

import time

import pytest

from comity.node.clock import DAY_S


class ShiftedClock:
    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.day = self.second = 0
        nanoseconds, seconds = time.time_ns, time.time
        patch.setattr(time, "time_ns", lambda: nanoseconds() + (self.day * DAY_S + self.second) * 10**9)
        patch.setattr(time, "time", lambda: seconds() + self.day * DAY_S + self.second)

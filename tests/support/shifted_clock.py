"""Shifts the wall clock for all nodes and commands in the test process, to simulate the passing of days."""

from __future__ import annotations

import time

import pytest

from comity.node.clock import DAY_S
from node_barrier import settle


class ShiftedClock:
    """A wall clock that runs `day` days and `second` seconds ahead. Set either attribute to make it jump."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.day = self.second = 0
        nanoseconds = time.time_ns
        seconds = time.time
        patch.setattr(time, "time_ns", lambda: nanoseconds() + (self.day * DAY_S + self.second) * 10**9)
        patch.setattr(time, "time", lambda: seconds() + self.day * DAY_S + self.second)
        # File times don't jump, so a node would delete an upload in progress as if it were days old.
        patch.setattr("comity.node.node_dir.shared_files.UNRECORDED_FILE_TTL_S", float("inf"))

    def __setattr__(self, name: str, value: int) -> None:
        # A message that was sent before the jump would otherwise arrive days late.
        settle()
        super().__setattr__(name, value)

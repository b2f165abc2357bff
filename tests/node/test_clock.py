"""Tests the system clock and the manual clock that tests control."""

from __future__ import annotations

import time

import pytest

from comity.node.clock import Clock, SystemClock
from manual_clock import ManualClock


def test_system_clock_returns_system_time() -> None:
    clock: Clock = SystemClock()
    before = int(time.time())
    now = clock.now()
    assert before <= now <= time.time()
    assert before - 1 <= clock.started <= now
    assert clock.started == clock.started
    assert clock.monotonic() <= clock.monotonic()


def test_manual_clock_changes_only_when_advanced() -> None:
    clock: Clock = ManualClock(1_000)
    assert (clock.now(), clock.started, clock.monotonic()) == (1_000, 1_000, 0.0)
    assert isinstance(clock, ManualClock)
    clock.advance(1.5)
    clock.advance(0.6)
    assert (clock.now(), clock.started, clock.monotonic()) == (1_002, 1_000, 2.1)


def test_setting_clock_does_not_affect_monotonic_time() -> None:
    clock = ManualClock(1_000, started=990)
    clock.advance(3.5)
    clock.set_now(500)
    assert (clock.now(), clock.started, clock.monotonic()) == (500, 990, 3.5)
    clock.advance(0.5)
    assert clock.now() == 501
    with pytest.raises(ValueError, match="forwards"):
        clock.advance(-1)

"""Tests that every wakeup that a core schedules fires, regardless of how many there are or their order."""

from __future__ import annotations

from typing import Any

import pytest
import trio
import trio.testing

from comity.node.core.outgoing import ScheduledWakeup
from comity.node.core.service import CLOCK_READ_EVERY_S, CoalitionService
from memory_store import MemoryStore
from virtual_time_nodes import InlineRunner, TrioClock


class WakeupCountingCore:
    """A core that only counts when it was woken."""

    def __init__(self) -> None:
        self.clock = TrioClock()
        self.store = MemoryStore()
        self.woken: list[float] = []
        self.outbox: list[Any] = []

    def process_timers(self) -> None:
        self.woken.append(round(self.clock.monotonic(), 3))

    def drain_outbox(self) -> list[Any]:
        outgoing = self.outbox
        self.outbox = []
        return outgoing


@pytest.mark.parametrize("after", [(5.0, 10.0), (10.0, 5.0), (5.0, 7.0, 6.0)])
async def test_all_wakeups_fire_in_time_order(
    autojump_clock: trio.testing.MockClock, after: tuple[float, ...]
) -> None:
    core: Any = WakeupCountingCore()
    service = CoalitionService(core, InlineRunner())
    core.outbox = [ScheduledWakeup(core.clock.get_precise_time() + delay) for delay in after]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(service._run_timer_loop)
        await service.call(lambda: None)
        with trio.move_on_after(20):
            await trio.sleep_forever()
        nursery.cancel_scope.cancel()
    assert core.woken == sorted(after)


async def test_wakeup_fires_soon_after_clock_jumps_forward(
    autojump_clock: trio.testing.MockClock,
) -> None:
    core: Any = WakeupCountingCore()
    service = CoalitionService(core, InlineRunner())
    month_s = 30 * 24 * 3_600.0
    core.outbox = [ScheduledWakeup(core.clock.get_precise_time() + month_s)]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(service._run_timer_loop)
        await service.call(lambda: None)
        with trio.move_on_after(1):
            await trio.sleep_forever()
        core.clock.zero -= month_s
        with trio.move_on_after(CLOCK_READ_EVERY_S):
            await trio.sleep_forever()
        nursery.cancel_scope.cancel()
    assert len(core.woken) == 1

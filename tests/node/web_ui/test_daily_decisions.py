"""Tests the counts in the web UI's chart: each day's permits are read once, and late arrivals are counted correctly."""

from __future__ import annotations

from typing import Any

import pytest
import trio.testing
from msgspec.structs import replace

from comity.node.core.core import CoalitionCore
from comity.node.store.rows import DAY_S
from comity.node.web_ui import daily_decisions
from comity.node.web_ui.daily_decisions import DailyDecisionCounter
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.serialization.envelope import SignedRecord
from core_steps import build_step_request, submit_and_wait
from memory_coalition import NORTH, MemoryCoalition
from virtual_time_nodes import run_virtual_nodes


def list_daily_counts(days: DailyDecisionCounter, core: CoalitionCore) -> list[tuple[int, int]]:
    """The permits, and those for a part, of the days that have any. The oldest day is the first."""
    for _ in days.read_new_permits(core):
        pass
    return [(row["permits"], row["parts"]) for row in days.build_chart_data(core)["days"] if row["permits"]]


async def test_restricted_permits_are_counted_per_day(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(daily_decisions, "PERMITS_PER_REQUEST", 4)
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        await submit_and_wait(north, coalition, build_step_request("plain/a"))
        (first,) = north.store.find_by_kind("permit")
        stored_record: Any = north.core.record_set.get(first.id)
        part = replace(
            stored_record.body, claims=(replace(stored_record.body.claims[0], mode=OutcomeKind.RESTRICT),)
        )

        def create_permit(body: Any, timestamp: int) -> SignedRecord:
            return coalition[NORTH].node.create_record(
                "permit", replace(body, t=timestamp), timestamp, subject=first.header.subject
            )

        now = first.header.at
        days = DailyDecisionCounter()
        assert list_daily_counts(days, north.core) == [(1, 0)]
        north.store.put([create_permit(part, now + 1), create_permit(stored_record.body, now + 2)])
        assert list_daily_counts(days, north.core) == [(3, 1)]
        # One arrives late, and is older than those that were read.
        north.store.put([create_permit(part, now - 1), create_permit(stored_record.body, now + 3)])
        assert list_daily_counts(days, north.core) == [(5, 2)]
        north.store.put([create_permit(part, now - DAY_S * day - n) for day in (1, 2) for n in range(5)])
        # One request reads the permits of some days only, and says so.
        assert list_daily_counts(days, north.core) == [(5, 0), (5, 5), (5, 2)]
        assert days.build_chart_data(north.core)["parts_since"] == (now // DAY_S - 1) * DAY_S
        assert list_daily_counts(days, north.core) == [(5, 5), (5, 5), (5, 2)]
        assert days.build_chart_data(north.core)["parts_since"] == 0

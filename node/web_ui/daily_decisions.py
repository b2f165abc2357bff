"""Counts each day's decisions for the web UI's chart, as allowed, partly allowed, stopped, or refused.

The store counts permits by day, but doesn't know whether they are restricted. Each permit is therefore read once after
the node starts. These functions run on the node's worker thread.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.stopped_steps import compute_stops_subject
from comity.node.store.rows import DAY_S
from comity.node.views.intents_and_decisions import get_decision_outcome
from comity.protocol.bodies.execution import Intent, Permit
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord

Json: TypeAlias = Any

CHART_DAYS: Final = 90
"""Number of days in the chart."""
PERMITS_PER_REQUEST: Final = 3_000
"""After reading this many permits, a request doesn't start another day. The next request continues with the older days.
"""
READ_BATCH_SIZE: Final = 100
"""Number of permits to read before yielding to other work."""


@dataclass(frozen=True, slots=True)
class _DayCounts:
    """The number of permits on one day, how many of them are restricted, and the ID of the newest."""

    permits: int = 0
    restricted: int = 0
    newest: bytes = b""


class DailyDecisionCounter:
    """Counts of recent decisions by day and outcome."""

    def __init__(self) -> None:
        self._days: dict[int, _DayCounts] = {}
        self._stopped = defaultdict[int, dict[bytes, bool]](dict)
        """For each day, the permits under which a step was blocked or failed, and whether each is restricted."""
        self._last_stop_rows = Counter[int]()

    def _read_new_stops(self, core: CoalitionCore, day: int) -> Iterator[None]:
        subject = compute_stops_subject(day)
        while rows := core.store.list_rows_by_subject(subject, self._last_stop_rows[day], READ_BATCH_SIZE):
            headers = filter(None, (row.read_header() for row in rows))
            for permit in core.store.get({header.subject[0] for header in headers}):
                self._stopped[day][permit.id] = _is_restricted(core, permit)
            self._last_stop_rows[day] = rows[-1].row_number
            yield

    def read_new_permits(self, core: CoalitionCore) -> Iterator[None]:
        """Read and count the permits that haven't been read yet, yielding after each batch so other work can run."""
        permits = {
            day: count for (day, kind), count in _count_decisions_by_day(core).items() if kind == "permit"
        }
        for day in permits:
            yield from self._read_new_stops(core, day)
        remaining = PERMITS_PER_REQUEST
        for day in sorted(permits, reverse=True):
            previous = self._days.get(day, _DayCounts())
            if permits[day] == previous.permits:
                continue
            if remaining <= 0:
                return
            read_count = restricted = 0
            newest = b""
            for permit in _iter_permits_on_day(core, day):
                # Permits older than the previous newest one may have arrived since. In that case, the whole day is read
                # again.
                if permit.id == previous.newest and read_count + previous.permits == permits[day]:
                    restricted += previous.restricted
                    break
                newest = newest or permit.id
                read_count += 1
                restricted += _is_restricted(core, permit)
                if read_count % READ_BATCH_SIZE == 0:
                    yield
            self._days[day] = _DayCounts(permits[day], restricted, newest)
            remaining -= read_count

    def build_chart_data(self, core: CoalitionCore) -> Json:
        """Return the data for the web UI's chart of decisions, with one row of counts per day.

        The number of restricted permits is known only for the days whose permits this counter has already read. The
        result's `parts_since` field is the time from which those numbers are complete, or 0 if they are complete for
        all days.
        """
        counts = _count_decisions_by_day(core)
        last = core.clock.now() // DAY_S
        days = range(last - CHART_DAYS + 1, last + 1)
        unread = [day for day in days if counts.get((day, "permit"), 0) and day not in self._days]
        rows = [
            {
                "at": day * DAY_S,
                "permits": counts.get((day, "permit"), 0),
                "parts": max(
                    0, self._days.get(day, _DayCounts()).restricted - sum(self._stopped[day].values())
                ),
                "stopped": len(self._stopped[day]),
                "refusals": counts.get((day, "refusal"), 0),
            }
            for day in days
        ]
        return {"days": rows, "parts_since": (max(unread) + 1) * DAY_S if unread else 0}


def _count_decisions_by_day(core: CoalitionCore) -> Mapping[tuple[int, str], int]:
    today = core.clock.now() // DAY_S
    return core.store.count_decisions_by_day((today - CHART_DAYS + 1) * DAY_S, (today + 1) * DAY_S)


def _iter_permits_on_day(core: CoalitionCore, day: int) -> Iterator[SignedRecord]:
    """Yield the permits issued on one day, newest first."""
    cursor = ((day + 1) * DAY_S, b"")
    while permits := core.store.find_by_kind("permit", before=cursor, limit=READ_BATCH_SIZE):
        for permit in permits:
            if permit.header.at < day * DAY_S:
                return
            yield permit
        cursor = (permits[-1].header.at, permits[-1].id)


def _is_restricted(core: CoalitionCore, permit: SignedRecord) -> bool:
    try:
        body = decode_body(permit, Permit)
        intents = [decode_body(record, Intent) for record in core.store.get([body.intent])]
    except DecodeError:
        # The record's body has been erased.
        return False
    return get_decision_outcome(body, *intents) == "restrict"

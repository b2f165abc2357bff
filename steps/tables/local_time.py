"""Converts timestamps to their zone's local time, including after 2037, where Arrow ignores daylight saving time.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any, Final
from zoneinfo import ZoneInfo

from comity.steps.tables.pandas_types import pa, pc

_TRANSITIONS_END_S: Final = int(datetime(2037, 1, 1, tzinfo=UTC).timestamp())
"""The start of the last year whose transitions a zone's file lists. Arrow doesn't read its rule for later years."""
_CALENDAR_CYCLE_S: Final = 146_097 * 86_400
"""400 years, after which dates fall on the same weekdays again."""
_STEP_S: Final = 900
"""The zones' rules change an offset only at multiples of a quarter of an hour."""
TICKS_PER_SECOND: Final = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}


def convert_to_local_time(column: Any) -> Any:
    """Return the local times of timestamps that have a time zone."""
    kind = column.type
    local = pc.local_timestamp(column)
    ticks = column.cast(pa.int64())
    per_second = TICKS_PER_SECOND[kind.unit]
    has_fixed_offset = kind.tz.startswith(("+", "-"))
    if has_fixed_offset or (pc.max(ticks).as_py() or 0) < _TRANSITIONS_END_S * per_second:
        return local

    is_late = pc.greater_equal(ticks, _TRANSITIONS_END_S * per_second)
    steps = pc.if_else(is_late, pc.divide(ticks, _STEP_S * per_second), None)
    distinct = pc.unique(steps).drop_null()
    zone = ZoneInfo(kind.tz)
    offsets = [_find_offset_s(zone, step * _STEP_S) * per_second for step in distinct.to_pylist()]
    shifts = pa.array(offsets, pa.int64()).take(pc.index_in(steps, value_set=distinct))
    return pc.coalesce(pc.add(ticks, shifts).cast(local.type), local)


def _find_offset_s(zone: ZoneInfo, at: int) -> int:
    # Python's dates end with the year 9999, so use the same day of an earlier cycle.
    if at >= 2 * _CALENDAR_CYCLE_S:
        at = _CALENDAR_CYCLE_S + at % _CALENDAR_CYCLE_S
    offset = datetime.fromtimestamp(at, zone).utcoffset() or timedelta()
    return int(offset.total_seconds())

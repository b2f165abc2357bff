"""Handles the infinite dates and timestamps of PostgreSQL and DuckDB, which Arrow stores as its extreme numbers.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from datetime import date, datetime
from typing import Any, Final

from comity.steps.tables.arrow import pa, pc

INFINITE_DAYS: Final = 2**31 - 1
INFINITE_MICROSECONDS: Final = 2**63 - 1
"""The numbers that DuckDB reads as an infinite date and an infinite timestamp. Their negatives are `-infinity`."""


def replace_infinite_dates(array: Any) -> Any:
    """Replace infinite dates and timestamps with Python's earliest and latest ones, as database drivers do."""
    if pa.types.is_date32(array.type):
        infinity = INFINITE_DAYS
        limits = (date.min, date.max)
    elif pa.types.is_timestamp(array.type) and array.type.unit == "us":
        infinity = INFINITE_MICROSECONDS
        limits = (datetime.min, datetime.max)  # noqa: DTZ901  # Arrow takes them as UTC
    else:
        return array
    for number, limit in zip((-infinity, infinity), limits, strict=True):
        finite = pa.scalar(limit, array.type)
        if zone := getattr(array.type, "tz", None):
            # The limit must be within Python's range both in UTC and in local time.
            local = pc.assume_timezone(pa.scalar(limit), zone)
            finite = local if abs(local.value) < abs(finite.value) else finite
        array = pc.if_else(pc.equal(array, pa.scalar(number, array.type)), finite, array)
    return array

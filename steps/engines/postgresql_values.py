"""Parses PostgreSQL's text representation of numbers, times, intervals, and other scalar values into Arrow arrays.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable
from decimal import Decimal
from typing import Any, Final

import numpy as np

from comity.steps.tables.arrow import pa, pc
from comity.steps.tables.infinite_dates import INFINITE_DAYS, INFINITE_MICROSECONDS

TEXT_FORMAT_SETTINGS: Final = {
    "datestyle": "ISO",
    "intervalstyle": "postgres",
    "extra_float_digits": "1",
    "bytea_output": "hex",
}
"""The session settings that the parsers rely on. The time zone is not among them, because a view may depend on it."""
_TIMESTAMP: Final = re.compile(r"(\d+)(-\d\d-\d\d)(?: ([\d:.]+)([+-][\d:]+)?)?( BC)?")
_INTERVAL: Final = re.compile(r"(?:(\S+) years? ?)?(?:(\S+) mons? ?)?(?:(\S+) days? ?)?(\S+)?")
_DAY_MICROSECONDS: Final = 86_400_000_000


def parse_values(texts: Any, target: Any) -> Any:
    """Convert an Arrow array of strings to the Arrow type `target`, without rounding.

    Raises:
        ArrowException, ValueError, OverflowError: if a value doesn't fit the type.
    """
    if pa.types.is_boolean(target):
        return pc.starts_with(texts, "t")
    if pa.types.is_binary(target):
        return _parse_each(texts, lambda text: bytes.fromhex(text.removeprefix("\\x")), target)
    if target == pa.uuid():
        return target.wrap_array(_parse_each(texts, lambda text: uuid.UUID(text).bytes, target.storage_type))
    if target == pa.json_():
        return target.wrap_array(texts)
    if pa.types.is_interval(target):
        return _parse_each(texts, _parse_interval, target)
    if pa.types.is_time(target):
        return pc.binary_join_element_wise("1970-01-01", texts, " ").cast(pa.timestamp("us")).cast(target)
    try:
        return texts.cast(target)
    except pa.ArrowInvalid:
        # Arrow doesn't parse infinity, years outside 1 to 9999, or historical offsets that include seconds.
        if pa.types.is_date(target):
            return _parse_each(texts, _parse_date, target)
        if pa.types.is_timestamp(target):
            return _parse_each(texts, _parse_timestamp, target)
        raise


def _parse_each(texts: Any, parse: Callable[[str], object], target: Any) -> Any:
    """Parse each distinct string once with a Python function."""
    encoded = texts.dictionary_encode()
    return pa.array(list(map(parse, encoded.dictionary.to_pylist())), target).take(encoded.indices)


def _parse_date(text: str) -> int:
    """Return the number of days since 1970."""
    if text.endswith("infinity"):
        return -INFINITE_DAYS if text.startswith("-") else INFINITE_DAYS
    return _parse_timestamp(text) // _DAY_MICROSECONDS


def _parse_timestamp(text: str) -> int:
    """Return the number of microseconds since 1970."""
    if text.endswith("infinity"):
        return -INFINITE_MICROSECONDS if text.startswith("-") else INFINITE_MICROSECONDS
    year, month_and_day, time, offset, era = _match_groups(_TIMESTAMP, text)
    # The year before 1 AD is the year 0.
    iso_year = 1 - int(year) if era else int(year)
    days = int(np.datetime64(f"{iso_year}{month_and_day}", "D").astype("int64"))
    return days * _DAY_MICROSECONDS + _parse_microseconds(time) - _parse_microseconds(offset)


def _parse_interval(text: str) -> tuple[int, int, int]:
    """Return an interval's months, days, and nanoseconds."""
    years, months, days, time = _match_groups(_INTERVAL, text)
    return 12 * int(years or 0) + int(months or 0), int(days or 0), 1000 * _parse_microseconds(time)


def _parse_microseconds(text: str) -> int:
    """Convert signed hours with optional minutes and seconds, such as `-02:30:15.5`, to microseconds."""
    total = Decimal(0)
    for part, seconds in zip(text.lstrip("+-").split(":"), (3600, 60, 1), strict=False):
        total += Decimal(int(part or 0) * seconds) if seconds > 1 else Decimal(part)
    microseconds = int(total * 1_000_000)
    return -microseconds if text.startswith("-") else microseconds


def _match_groups(pattern: re.Pattern[str], text: str) -> tuple[str, ...]:
    if (match := pattern.fullmatch(text)) is None:
        raise ValueError("unexpected format")
    return match.groups("")

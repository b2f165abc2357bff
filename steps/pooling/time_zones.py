"""Converts timezone-aware timestamps in an offered table to dates, using one time zone for the whole offer.

This makes CSV and Parquet files agree. A CSV file shows the time zone of the program that wrote it, whereas Parquet
often stores only the instant.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date
from typing import Any, Final

from comity.protocol.errors import ConfigError
from comity.steps.tables.pandas_types import STRING_TYPES, pa, pc

_ZONED: Final = (
    r"[T ](?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,]\d+)?)? ?"
    r"(?:Z|UTC|(?P<sign>[+-])(?P<hours>\d\d):?(?P<minutes>\d\d)?)\s*$"
)
_DAY_S: Final = 86_400


def require_known_time_zone(zone: str) -> None:
    """Raise `ConfigError` unless `zone` is empty or is a time zone that is available on this machine."""
    try:
        convert_timestamps_to_dates(pa.array([0], pa.timestamp("s", "UTC")), zone)
    except pa.ArrowInvalid:
        raise ConfigError(
            f"The time zone {zone!r} is not available on the node's machine. Pass --time-zone with a name"
            " such as Europe/Berlin or UTC."
        ) from None


def has_time_zone(cells: Any) -> bool:
    """Check whether a column has timezone-aware timestamps, either as its type or as strings with a UTC offset."""
    if cells.type in STRING_TYPES:
        return bool(pc.any(pc.match_substring_regex(pc.unique(cells), _ZONED)).as_py())
    return bool(getattr(cells.type, "tz", None))


def describe_time_zone_use(columns: Sequence[str], zone: str) -> list[str]:
    """Return a message that says which time zone was used to convert the timestamps in `columns` to dates.

    The message is returned in a list, which is empty if `columns` is empty.
    """
    names = ", ".join(map(repr, columns))
    if zone:
        message = (
            f"Timestamps in {names} are converted to dates in the {zone} time zone. To use a different time"
            " zone, pass --time-zone ZONE."
        )
    else:
        message = (
            f"Timestamps in {names} use the date as it appears in the file, which for Parquet is often the"
            " UTC date. To use your own time zone, offer the table again with --time-zone ZONE."
        )
    return [message] if columns else []


def explain_time_zone_change(earlier_zone: str) -> str:
    """Return a warning that earlier pooled query responses used another time zone, so some rows' dates changed."""
    zone = earlier_zone or "the file's time zone (often UTC for Parquet)"
    return (
        f"Earlier responses used dates in {zone}, so some rows now fall on a different date. Subtracting old"
        " results from new ones could reveal those rows. To keep the earlier dates, offer the table again"
        " with --time-zone set to the earlier time zone."
    )


def convert_timestamps_to_dates(times: Any, zone: str) -> Any:
    """Convert a timestamp column to dates in the time zone `zone`. A timestamp without a time zone keeps its date."""
    if not (zone and times.type.tz):
        return times.cast(pa.date32(), safe=False)
    # UTC doesn't require a time zone database.
    local = times.cast(pa.timestamp(times.type.unit, None if zone == "UTC" else zone))
    days = local.cast(pa.date32(), safe=False)
    # The last moment of the year 9999 means "no end date" in every time zone, so clamp the result.
    days = pc.min_element_wise(days, date.max, skip_nulls=False)
    return pc.max_element_wise(days, date.min, skip_nulls=False)


def convert_timestamp_strings_to_dates(texts: Any, written_dates: Any, zone: str) -> Any:
    """Convert timestamp strings to dates in the time zone `zone`.

    `written_dates` contains the date part of each string, which is returned unchanged for a string that has no time
    zone.
    """
    if not zone:
        return written_dates
    parts = pc.extract_regex(texts, _ZONED)

    def extract_seconds(name: str, size: int) -> Any:
        return pc.multiply(pc.utf8_lpad(pc.struct_field(parts, name), 1, "0").cast(pa.int64()), size)

    time_of_day_s = pc.add(
        pc.add(extract_seconds("hour", 3_600), extract_seconds("minute", 60)), extract_seconds("second", 1)
    )
    offset = pc.add(extract_seconds("hours", 3_600), extract_seconds("minutes", 60))
    offset = pc.if_else(pc.equal(pc.struct_field(parts, "sign"), "-"), pc.negate(offset), offset)
    midnight = pc.multiply(written_dates.cast(pa.int32()).cast(pa.int64()), _DAY_S)
    instants = pc.add(midnight, pc.subtract(time_of_day_s, offset)).cast(pa.timestamp("s", "UTC"))
    return pc.coalesce(convert_timestamps_to_dates(instants, zone), written_dates)

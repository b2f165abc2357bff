"""Spells dates, timestamps, and numbers as a layout specifies, and refuses any value that this would change.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from comity.node.client.file_layout import DATE_FIELD
from comity.steps.tables import csv_cells
from comity.steps.tables.arrow import pa, pc
from comity.steps.tables.pandas_types import STRING_TYPES

_START_OF_YEAR: Final = "0000-01-01 00:00:00.000000000"
"""The text of a timestamp, with the value that a reader assumes for each part that a format omits."""
_SPANS: Final = {
    "%Y": (0, 4),
    "%y": (2, 4),
    "%m": (5, 7),
    "%b": (5, 7),
    "%d": (8, 10),
    "%H": (11, 13),
    "%M": (14, 16),
    "%S": (17, 19),
    "%3f": (20, 23),
    "%f": (20, 26),
}
"""The part of that text that each field writes."""
_MONTHS: Final = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_TWO_DIGIT_YEARS: Final = ("1969", "2069")
"""The years that POSIX readers assume for `%y`, without the end."""
_TEXT_DATE_TYPES: Final = (pa.date32(), pa.timestamp("us"), pa.timestamp("us", "UTC"))
_NUMBER: Final = r"^[+-]?[0-9]+(\.[0-9]*)?([eE][+-]?[0-9]{1,3})?$"


class UnrepresentableError(Exception):
    """A layout can't represent a column. The message follows the column's name, and contains no value."""


def is_date_type(kind: Any) -> bool:
    return bool(pa.types.is_date(kind) or pa.types.is_timestamp(kind))


def has_any(mask: Any) -> bool:
    return bool(pc.any(mask).as_py())


def format_dates(column: Any, date_format: str) -> Any:
    """Format dates, timestamps, or their ISO text. A timestamp with a time zone is written in UTC."""
    if column.type in STRING_TYPES:
        column = _parse_dates(column)
    if not is_date_type(column.type):
        raise UnrepresentableError(f"has the type {column.type}. Remove its `date_format`")
    if pa.types.is_timestamp(column.type):
        column = column.cast(pa.timestamp(column.type.unit))
    texts = format_iso_dates(column).cast(pa.string())
    parts: list[str] = DATE_FIELD.split(date_format)
    _require_no_loss(texts, parts)

    # Every value of a type has the same length, so one suffix completes all of them.
    length = pc.max(pc.binary_length(texts)).as_py() or 0
    texts = csv_cells.join_elementwise(texts, _START_OF_YEAR[length:], separator="").cast(pa.large_binary())
    pieces: list[Any] = []
    for part in filter(None, parts):
        if part == "%b":
            pieces.append(pa.array(("", *_MONTHS)).take(pc.month(column)))
        elif part in _SPANS:
            pieces.append(pc.binary_slice(texts, *_SPANS[part]))
        else:
            pieces.append(part.replace("%%", "%"))
    return csv_cells.join_elementwise(*pieces, separator="")


def format_iso_dates(column: Any) -> Any:
    try:
        return csv_cells.format_dates(column)
    except OverflowError:
        raise UnrepresentableError(
            "has an infinite date, or one beyond the year 30000. Replace such dates in a view, or export a Parquet file"
        ) from None


def _parse_dates(texts: Any) -> Any:
    texts = pc.if_else(pc.equal(texts, ""), None, texts)
    for kind in _TEXT_DATE_TYPES:
        with suppress(pa.ArrowInvalid):
            return texts.cast(kind)
    raise UnrepresentableError(
        "has text that isn't a date in the form YYYY-MM-DD. Correct the source, or remove its `date_format`"
    )


def _require_no_loss(texts: Any, parts: list[str]) -> None:
    """Refuse a value that has a digit which the format omits and a reader wouldn't assume."""
    if not pc.all(pc.match_substring_regex(texts, r"^\d{4}-"), min_count=0).as_py():
        raise UnrepresentableError("has a year that doesn't have four digits. Replace such dates in a view")
    first, end = _TWO_DIGIT_YEARS
    if "%Y" not in parts and has_any(pc.or_(pc.less(texts, first), pc.greater(texts, end))):
        raise UnrepresentableError("has a year outside 1969 to 2068, which %y can't represent. Use %Y")
    pattern = list(_START_OF_YEAR[: pc.max(pc.binary_length(texts)).as_py() or 0])
    for part in {"%Y", *parts} & _SPANS.keys():
        start, stop = _SPANS[part]
        pattern[start:stop] = "." * len(pattern[start:stop])
    if has_any(pc.invert(pc.match_substring_regex(texts, f"^{''.join(pattern)}$"))):
        raise UnrepresentableError(
            "has a value that its format would shorten, such as a time of day or a fraction of a second. Add the"
            " missing fields to the format, or truncate the values in a view"
        )


def format_places(texts: Any, places: int) -> Any:
    """Add or remove trailing zeros, so that each number in a column of text has `places` decimal places."""
    texts = pc.if_else(pc.equal(texts, ""), None, texts)
    if has_any(pc.invert(pc.match_substring_regex(texts, _NUMBER))):
        raise UnrepresentableError(
            "has a value that isn't a finite number such as 12.5. Correct the source, or remove `decimal_places`"
        )
    ended = csv_cells.join_elementwise(csv_cells.format_decimals(texts), ".", separator="")
    parts = pc.split_pattern(ended, ".")
    whole = pc.list_element(parts, 0)
    fraction = pc.ascii_rtrim(pc.list_element(parts, 1), "0")
    if has_any(pc.greater(pc.binary_length(fraction), places)):
        raise UnrepresentableError(
            f"has a value with more than {places} decimal places. Increase `decimal_places`, or round the column in"
            " a view"
        )
    if not places:
        return whole
    return csv_cells.join_elementwise(whole, pc.ascii_rpad(fraction, places, "0"), separator=".")

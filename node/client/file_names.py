"""Fills in the names of a recipient's files, which can contain a date, a time, and a sequence number."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Final

from comity.protocol.errors import ConfigError

SEQUENCE_MAX: Final = 10**15
"""The largest sequence number, which JavaScript can still represent exactly."""
_FIELD: Final = re.compile(
    r"\{(?:date(?::(?=[^}]*%)(?P<date>(?:%[YymdjbBGV]|[\w./-])+))?"
    r"|time(?::(?=[^}]*%)(?P<time>(?:%[HMS]|[\w.-])+))?"
    r"|timestamp|sequence(?::0(?P<width>[1-9]|1[0-5]))?)\}"
)
_DIRECTIVE_PATTERNS: Final = {
    "%Y": r"2\d{3}",
    "%G": r"2\d{3}",
    "%j": r"\d{3}",
    "%b": "[a-z]{3}",
    "%B": "[a-z]+",
}
"""What each directive of `strftime` can produce. All others produce two digits."""


@dataclass(frozen=True, slots=True)
class NameValues:
    """What the fields stand for in all names of one delivery. `started_at` is in UTC."""

    day: date
    started_at: datetime = datetime(2027, 1, 1, tzinfo=UTC)
    sequence: int = 1


EXAMPLE_VALUES: Final = NameValues(date(2027, 1, 1))


def format_file_name(template: str, values: NameValues) -> str:
    """Replace the fields in a name, or raise `ConfigError` if a field is unknown or too narrow for its value."""
    name = _FIELD.sub(lambda field: _format_field(field, values), template)
    if re.search(r"[{}*?#\[\\]", name):
        raise ConfigError(
            "a name can contain {date}, {date:%Y%m%d}, {time}, {time:%H%M}, {timestamp}, {sequence}, or"
            " {sequence:04}, but none of { } * ? # [ \\"
        )
    return name


def has_sequence(template: str) -> bool:
    return "{sequence" in template


def can_collide(first: str, second: str) -> bool:
    """Check whether two templates can produce the same name, even on different days or on a case-insensitive server."""
    return any(
        re.fullmatch(_build_pattern(one), format_file_name(other, EXAMPLE_VALUES), re.IGNORECASE)
        for one, other in ((first, second), (second, first))
    )


def _format_field(field: re.Match[str], values: NameValues) -> str:
    if field[0] == "{timestamp}":
        return str(int(values.started_at.timestamp()))
    if field[0].startswith("{date"):
        return values.day.strftime(_get_time_format(field))
    if field[0].startswith("{time"):
        return values.started_at.strftime(_get_time_format(field))
    number = str(values.sequence)
    width = int(field["width"] or len(number))
    if len(number) > width:
        raise ConfigError(
            f"The sequence number {number} doesn't fit {field[0]}. Change that field to {{sequence:0{len(number)}}}"
            " in comity/recipients.toml, and run `comity policy publish`."
        )
    return number.zfill(width)


def _get_time_format(field: re.Match[str]) -> str:
    return field["date"] or field["time"] or ("%Y-%m-%d" if field[0] == "{date}" else "%H%M%S")


def _build_pattern(template: str) -> str:
    """Return a regular expression that matches every name that a template can produce."""
    parts: list[str] = []
    position = 0
    for field in _FIELD.finditer(template):
        parts.append(re.escape(template[position : field.start()]))
        position = field.end()
        if field[0] == "{timestamp}":
            parts.append(r"\d{10}")
        elif has_sequence(field[0]):
            parts.append(rf"\d{{{field['width']}}}" if field["width"] else r"[1-9]\d*")
        else:
            for piece in re.findall(r"%?.", _get_time_format(field)):
                is_directive = piece.startswith("%")
                parts.append(_DIRECTIVE_PATTERNS.get(piece, r"\d\d") if is_directive else re.escape(piece))
    return "".join(parts) + re.escape(template[position:])

"""Lists and sorts the values of a grouping column in a Table 1, so that `<10` comes before `10-20` and `>20`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from decimal import Decimal
from typing import Final

from comity.protocol.errors import DecodeError
from comity.protocol.pooling.aggregates import AggregateRow, GroupExpression, QueryPlan
from comity.protocol.pooling.response_validation import GroupValues, normalize_group_values
from comity.protocol.pooling.terms import Column

_COMPARISONS: Final = {"<=": -1, "<": -2, "≤": -1, ">=": 1, ">": 2, "≥": 1}
_NUMBER: Final = re.compile(r"(?:(<=|>=|[<>≤≥]) ?)?((?:(?<![^(\[<>=≤≥])-)?[0-9]+(?:\.[0-9]+)?)")
"""An optional comparison and a number. A hyphen is a minus sign only at the start, or after a bracket or comparison."""


def list_levels(column: Column | None, group: GroupExpression) -> list[GroupValues]:
    """Return the values that the policy's table definition lists for a grouping column.

    The values are spelled as they are in the rows of a pooled result.
    """
    if column is None:
        return []
    plan = QueryPlan("", (), "", (group,), ())
    levels = list[GroupValues]()
    is_by_year = (column.type, group.type) == ("date", "integer")
    for value in column.values:
        # Skip values that don't match the key's type, because no site can report them.
        with suppress(DecodeError):
            levels.append(
                normalize_group_values(
                    plan, AggregateRow((value[:4].lstrip("0") if is_by_year else value,), ())
                )
            )
    return levels


def order_levels(
    levels: Iterable[GroupValues], listed: list[GroupValues], group: GroupExpression
) -> list[GroupValues]:
    """Sort the distinct values of a grouping column in a Table 1, with the missing value last.

    If the policy's table definition lists the column's text values in a custom order, that order is used.
    """
    is_custom = group.type == "text" and listed != sorted(listed)
    positions = {level: position for position, level in enumerate(listed)} if is_custom else {}

    def get_sort_key(level: GroupValues) -> tuple[int, list[tuple[str, Decimal, int]], str]:
        text = level[0]
        if text is None:
            return len(listed) + 1, [], ""
        is_number = group.type in ("integer", "decimal", "float") and text != "nan"
        parts = [("", Decimal(text), 0)] if is_number else _split_numbers(text)
        return positions.get(level, len(listed)), parts, text

    return sorted(set(levels), key=get_sort_key)


def _split_numbers(text: str) -> list[tuple[str, Decimal, int]]:
    *parts, rest = _NUMBER.split(text.lstrip("(["))
    numbers = [
        (prefix, Decimal(number), _COMPARISONS.get(comparison, 0))
        for prefix, comparison, number in zip(parts[::3], parts[1::3], parts[2::3], strict=True)
    ]
    return [*numbers, (rest, Decimal("-inf"), 0)]

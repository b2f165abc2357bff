"""Decides whether the values that two columns share could be a coincidence instead of a copy.

Counts, years, flags, and common words overlap all the time. All values must already be normalized by
`column_values.normalize_to_strings`. See section 6.1 of docs/spec/lineage.md.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from decimal import Decimal
from itertools import pairwise
from typing import Final

MANY_VALUES: Final = 32
"""The threshold for treating shared numbers, dates, or short codes as many.

An aggregate such as the maximum of each of a few groups shares fewer values than this with its input.
"""
SEVERAL_VALUES: Final = 10
"""A lower threshold than `MANY_VALUES`, used if the shared values are at least a tenth of the input's values."""
CHANCE_MAX: Final = 1e-6
"""An overlap counts as evidence of a copy if its probability of arising by chance is at most this."""
DENSITY_MAX: Final = 0.5
"""Values are sparse if the input contains at most this fraction of their neighboring values."""
WORD_CHARS_MIN: Final = 20
"""The total length of shared words that counts as evidence of a copy, however common the words are in the input."""
IDENTIFIER_CHARS: Final = 8
"""The minimum length for a single rare string to be evidence of a copy.

An integer needs more digits, because ordinary counts can be this long.
"""
ORDER_BITS: Final = 16
"""The minimum number of bits of information for a matching row order to be evidence of a copy.

Each change of value between rows counts as one bit, and each distinct value adds a few more.
"""
GAP_MAX: Final = 0.25
"""The maximum mean gap between filtered rows in their input, as a fraction of the gap expected by chance."""

_NUMBER: Final = re.compile(r"-?[0-9]{1,24}(\.[0-9]{1,24})?")
_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}([ t][0-9]{2}:[0-9]{2}.*)?")
_NUMBER_LIKE: Final = re.compile(
    r"-?[0-9.]+e[+-]?[0-9]{1,3}|[0-9]{4}-?[hqw][0-9]{1,2}|[0-9]{1,4}([./-])[0-9]{1,2}\1[0-9]{2}( .*)?"
    r"|[0-9]{1,2}([./-])[0-9]{1,2}\3[0-9]{4}( .*)?|[(\[].*, .*[)\]]|([\W_]*[0-9]){0,6}[\W_]*|[0-9]{4}-[0-9]{4}"
)
"""Matches other formats of numbers, dates, periods, and ranges."""
_COMMON_WORD: Final = re.compile(
    r".{0,3}|\W*(none|null|na|unknown|missing|other|undefined|unspecified|not \w+|no \w+|true|false|male|female|high"
    r"|medium|total|hidden|redacted|anonymous|deleted|active|inactive|pending"
    r"|january|february|march|april|june|july|august|september|october|november|december|(mon|tues|wednes|thurs|fri|satur|sun)day"
    r"|spring|summer|autumn|fall|winter|morning|noon|evening|night|week|month|year|north|south|east|west|central|urban|rural"
    r"|green|amber|yellow|orange|blue|gr[ae]y|bronze|silver|gold|platinum|diamond|basic|standard|premium|regular|normal|free"
    r"|small|large|long|short|early|late|first|last|light|heavy|good|fair|poor|best|cold|warm|open|closed|cash|card|pass|fail"
    r"|child|young|adult|junior|middle|senior|minor|major)\W*"
)
"""Matches short codes, and words that programs often hard-code. Many of these words are also people's names."""
_ROUND_STEP_MULTIPLE: Final = 27 * 10**18
"""A number whose divisors include the steps between round numbers, and the length of a day in seconds."""
_WEEK_S: Final = 604_800
_YEARS: Final = range(1800, 2200)


def is_identifier(value: str, *, is_rare: bool) -> bool:
    """Check whether a value is so distinctive that a step's output can only have copied it from the step's input.

    An email address always qualifies. A UUID, long number, or code qualifies only if few rows of the input contain it.
    """
    if "@" in value[1:-1]:
        return True
    if not is_rare:
        return False
    if value.isdecimal():
        return len(value.rstrip("0")) > IDENTIFIER_CHARS
    return _is_distinctive_word(value) and len(value) >= IDENTIFIER_CHARS and any(map(str.isdigit, value))


def _is_distinctive_word(value: str) -> bool:
    return not any(pattern.fullmatch(value) for pattern in (_NUMBER, _DATE, _NUMBER_LIKE, _COMMON_WORD))


def are_distinctive_strings(shared: Mapping[str, bool]) -> bool:
    """Check whether the strings that an output column shares with an input column are evidence of a copy.

    Any of the following is enough evidence:

    - One identifier, such as an email address.
    - Words whose total length reaches a threshold, which is lower for words that are rare in the input. Numbers, dates,
      strings of up to three characters, and common words such as "unknown" don't count.
    - Many short codes.

    Args:
        shared: each shared value, mapped to whether it is rare in the input.
    """
    if any(is_identifier(value, is_rare=is_rare) for value, is_rare in shared.items()):
        return True
    words = list(filter(_is_distinctive_word, shared))
    if sum(len(word) for word in words if shared[word]) >= IDENTIFIER_CHARS:
        return True
    if sum(map(len, words)) >= WORD_CHARS_MIN:
        return True
    return sum(value[0].isalpha() for value in shared) >= MANY_VALUES


def may_be_labels(shared: Sequence[str], share_of_rows: float) -> bool:
    """Check whether the values that an output shares with an input could be labels hard-coded in the step.

    That is plausible if there are only a few values, each is a single word, and few rows of the input contain them.
    """
    if len(shared) >= SEVERAL_VALUES:
        return False
    if share_of_rows > 1 / SEVERAL_VALUES:
        return False
    return all(map(str.isalpha, shared))


def has_irregular_order(values: Sequence[str]) -> bool:
    """Check whether there are many distinct values in an order that neither sorting nor counting would produce."""
    if len(values) < MANY_VALUES:
        return False
    keys = [(float(value), "") if _NUMBER.fullmatch(value) else (0.0, value) for value in values]
    rises = sum(before < after for before, after in pairwise(keys))
    return min(rises, len(values) - rises) >= len(values) / 4


def are_sparse_in_input(
    shared: Sequence[str], distinct_count: int, share_in_input: Callable[[list[str]], float]
) -> bool:
    """Check whether an output shares too many numbers or dates with an input column for chance to explain it.

    The test looks at the neighbors of each shared value, such as 41 and 43 for 42. A column of consecutive IDs contains
    the neighbors too, so almost any value would match it by chance. If the input lacks the neighbors, many matches are
    evidence of a copy.

    Args:
        distinct_count: the number of distinct values in the input.
        share_in_input: a function that takes a list of values and returns the fraction of them that the input contains.
    """
    needed = min(MANY_VALUES, max(SEVERAL_VALUES, distinct_count // SEVERAL_VALUES))
    for pattern, list_neighbors in ((_NUMBER, _list_neighboring_numbers), (_DATE, _list_neighboring_dates)):
        values = list(filter(pattern.fullmatch, shared))
        if len(values) < needed:
            continue
        neighbors = list_neighbors(values)
        if not neighbors:
            continue
        density = max(share_in_input(neighbors), 1 / len(neighbors))
        if density > DENSITY_MAX:
            continue
        if density ** len(values) <= CHANCE_MAX:
            return True
    return False


def _list_neighboring_numbers(values: Sequence[str]) -> list[str]:
    """Return the numbers one step above and below each value, inferring the step from the values.

    For example, salaries in whole thousands have a step of 1,000.
    """
    decimal_places = max(len(value.partition(".")[2]) for value in values)
    integers = (int(Decimal(value).scaleb(decimal_places)) for value in values)
    step = Decimal(math.gcd(_ROUND_STEP_MULTIPLE, *integers)).scaleb(-decimal_places)
    return [f"{(Decimal(value) + offset).normalize():f}" for value in values for offset in (step, -step)]


def _list_neighboring_dates(values: Sequence[str]) -> list[str]:
    """Return the dates or times one step before and after each value, inferring the step from the values.

    Return an empty list if the values represent months or aren't valid dates.
    """
    try:
        moments = [datetime.fromisoformat(value[:19]).replace(tzinfo=None) for value in values]
        if all(1 in (moment.day, (moment + timedelta(days=1)).day) for moment in moments):
            return []
        step = timedelta(
            seconds=math.gcd(_WEEK_S, *(int((moment - moments[0]).total_seconds()) for moment in moments))
        )
        neighbors: list[str] = []
        for moment, value in zip(moments, values, strict=True):
            separator = value[10:11] or " "
            for offset in (step, -step):
                shifted = (moment + offset).isoformat(separator)
                neighbors.append(shifted[: len(value)] + value[19:])
        return neighbors
    except (ValueError, OverflowError):
        return []


def is_distinctive_order(first_values: Sequence[str], changes: int, distinct_count: int) -> bool:
    """Check whether the order of a column's values is too distinctive to match an input's order by chance.

    Args:
        first_values: the column's first distinct values, in row order.
        changes: the number of rows whose value differs from that of the previous row.
    """
    if changes < distinct_count and _are_consecutive(first_values):
        return False
    return changes + sum(3 * min(len(value), 2) for value in first_values) >= ORDER_BITS


def _are_consecutive(values: Sequence[str]) -> bool:
    """Check whether values are consecutive, like row numbers, years, days, or months."""
    if all(map(_DATE.fullmatch, values)):
        following = _list_neighboring_dates(values)[:-2:2]
        return following in ([], list(values[1:]))
    if not all(map(_NUMBER.fullmatch, values)):
        return all(map(_NUMBER_LIKE.fullmatch, values)) and list(values) == sorted(values)
    if any(Decimal(after) - Decimal(before) != 1 for before, after in pairwise(values)):
        return False
    return Decimal(values[0]) <= 1 or int(Decimal(values[0])) in _YEARS

"""Whether chance explains that two columns share values. Counts, years, flags and common words overlap all the time.

All values have the spelling of `column_values.normalize_to_strings`. Spec: docs/spec/lineage.md section 6.1.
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
"""Shared numbers, dates or short codes that count as many. The largest value in each of some groups gives fewer."""
SEVERAL_VALUES: Final = 10
"""The same, if they are at least a tenth of the input's values."""
CHANCE_MAX: Final = 1e-6
"""The likelihood of an overlap below which it counts as evidence."""
DENSITY_MAX: Final = 0.5
"""Values lie sparsely if the input has at most this share of their neighbours."""
WORD_CHARS_MIN: Final = 20
"""Characters of shared words that count as evidence, however many rows have each."""
IDENTIFIER_CHARS: Final = 8
"""Characters from which on one rare text is evidence. A whole number needs more digits, because counts get so large."""
ORDER_BITS: Final = 16
"""The least information in a sequence that is evidence: one bit for each change, and some for each value."""
GAP_MAX: Final = 0.25
"""The mean distance of filtered rows in their input, as a share of that which chance would give."""

_NUMBER: Final = re.compile(r"-?[0-9]{1,24}(\.[0-9]{1,24})?")
_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}([ t][0-9]{2}:[0-9]{2}.*)?")
_NUMBER_LIKE: Final = re.compile(
    r"-?[0-9.]+e[+-]?[0-9]{1,3}|[0-9]{4}-?[hqw][0-9]{1,2}|[0-9]{1,4}([./-])[0-9]{1,2}\1[0-9]{2}( .*)?"
    r"|[0-9]{1,2}([./-])[0-9]{1,2}\3[0-9]{4}( .*)?|[(\[].*, .*[)\]]|([\W_]*[0-9]){0,6}[\W_]*|[0-9]{4}-[0-9]{4}"
)
"""Other spellings of numbers, dates, periods and ranges."""
_COMMON_WORD: Final = re.compile(
    r".{0,3}|\W*(none|null|na|unknown|missing|other|undefined|unspecified|not \w+|no \w+|true|false|male|female|high"
    r"|medium|total|hidden|redacted|anonymous|deleted|active|inactive|pending"
    r"|january|february|march|april|june|july|august|september|october|november|december|(mon|tues|wednes|thurs|fri|satur|sun)day"
    r"|spring|summer|autumn|fall|winter|morning|noon|evening|night|week|month|year|north|south|east|west|central|urban|rural"
    r"|green|amber|yellow|orange|blue|gr[ae]y|bronze|silver|gold|platinum|diamond|basic|standard|premium|regular|normal|free"
    r"|small|large|long|short|early|late|first|last|light|heavy|good|fair|poor|best|cold|warm|open|closed|cash|card|pass|fail"
    r"|child|young|adult|junior|middle|senior|minor|major)\W*"
)
"""Short codes, and words that code writes by itself. Many are also the names of people."""
_ROUND_STEP_MULTIPLE: Final = 27 * 10**18
"""Its divisors are the steps of round numbers, and of days in seconds."""
_WEEK_S: Final = 604_800
_YEARS: Final = range(1800, 2200)


def is_identifier(value: str, *, is_rare: bool) -> bool:
    """Whether one value can be traced to its input: an address, a UUID, or a long number or code that few rows have."""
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
    """Whether shared texts are evidence of a copy: an identifier, enough characters of words, or many short codes.

    Numbers, dates, texts of up to three characters and common words such as "unknown" do not count as words.

    Args:
        shared: each value, with whether it is rare in the input. Rare words need fewer characters.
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
    """Whether shared values are a few single words that only a small share of the input's rows has."""
    if len(shared) >= SEVERAL_VALUES:
        return False
    if share_of_rows > 1 / SEVERAL_VALUES:
        return False
    return all(map(str.isalpha, shared))


def has_irregular_order(values: Sequence[str]) -> bool:
    """Whether many distinct values go up and down, so that neither sorting nor counting gives their order."""
    if len(values) < MANY_VALUES:
        return False
    keys = [(float(value), "") if _NUMBER.fullmatch(value) else (0.0, value) for value in values]
    rises = sum(before < after for before, after in pairwise(keys))
    return min(rises, len(values) - rises) >= len(values) / 4


def are_sparse_in_input(
    shared: Sequence[str], distinct_count: int, share_in_input: Callable[[list[str]], float]
) -> bool:
    """Whether many shared numbers or dates lie sparsely among the `distinct` values of the input.

    An input that also has most of their neighbours would share any such value by chance. `share_in_input` gives the
    share of a list of values that the input has.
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
    """The numbers one step above and below each value. Salaries in whole thousands have a step of 1,000."""
    decimal_places = max(len(value.partition(".")[2]) for value in values)
    integers = (int(Decimal(value).scaleb(decimal_places)) for value in values)
    step = Decimal(math.gcd(_ROUND_STEP_MULTIPLE, *integers)).scaleb(-decimal_places)
    return [f"{(Decimal(value) + offset).normalize():f}" for value in values for offset in (step, -step)]


def _list_neighboring_dates(values: Sequence[str]) -> list[str]:
    """The moments one step before and after each value; none if the values stand for months, or are no dates."""
    try:
        moments = [datetime.fromisoformat(value[:19]).replace(tzinfo=None) for value in values]
        if all(1 in (moment.day, (moment + timedelta(days=1)).day) for moment in moments):
            return []
        step = timedelta(
            seconds=math.gcd(_WEEK_S, *(int((moment - moments[0]).total_seconds()) for moment in moments))
        )
        return [
            (moment + offset).isoformat(value[10:11] or " ")[: len(value)] + value[19:]
            for moment, value in zip(moments, values, strict=True)
            for offset in (step, -step)
        ]
    except (ValueError, OverflowError):
        return []


def is_distinctive_order(first_values: Sequence[str], changes: int, distinct_count: int) -> bool:
    """Whether no code would put these values into the same order as the input, unless it took them from there.

    Args:
        first: the first of the `distinct` values, in the order of the rows.
        changes: the number of rows with another value than the row before.
    """
    if changes < distinct_count and _are_consecutive(first_values):
        return False
    return changes + sum(3 * min(len(value), 2) for value in first_values) >= ORDER_BITS


def _are_consecutive(values: Sequence[str]) -> bool:
    """Whether values follow each other as row numbers, years, days or months do."""
    if all(map(_DATE.fullmatch, values)):
        following = _list_neighboring_dates(values)[:-2:2]
        return following in ([], list(values[1:]))
    if not all(map(_NUMBER.fullmatch, values)):
        return all(map(_NUMBER_LIKE.fullmatch, values)) and list(values) == sorted(values)
    if any(Decimal(after) - Decimal(before) != 1 for before, after in pairwise(values)):
        return False
    return Decimal(values[0]) <= 1 or int(Decimal(values[0])) in _YEARS

"""Recognizes misspelled names, for the linter and for the refusal of a mask that misses its column."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from comity.node.client.step_schemas import CodedReason

_LETTERS_MIN: Final = 3
"""The length below which names aren't compared, because unrelated names such as `id` and `ip` differ by one letter."""
_DISTINCTIVE_LETTERS_MIN: Final = 8
"""The length from which two real names rarely differ by one letter. Shorter ones do, such as `county` and `country`."""


def find_misspelled_mask(masked: Collection[str], columns: Collection[str]) -> CodedReason | None:
    """Return a cause if a mask applies to no column, and evidently was meant for a column that has no mask.

    Args:
        masked: the columns that a permit masks, pseudonymizes, or generalizes by name, and that the table lacks.
        columns: the columns that would be written unchanged.
    """
    for name in masked:
        for column in columns:
            has_same_numbers = re.findall(r"\d+", name) == re.findall(r"\d+", column)
            if has_same_numbers and is_misspelling(name.casefold(), column.casefold(), is_complete=False):
                message = (
                    f'The policy replaces the values of "{name}", but the table has no such column, so "{column}"'
                    f' would be written unchanged. In the policy, change "{name}" to "{column}", and publish it. If'
                    " they are different columns, give the asset its own entry without that setting."
                )
                return CodedReason("obligation_column_missing", {"column": name}, message=message)
    return None


def is_one_edit_apart(one: str, other: str) -> bool:
    """Check whether two strings differ by one added, removed, or replaced character, or by two swapped neighbors."""
    if one == other or abs(len(one) - len(other)) > 1:
        return False
    start = next((i for i, pair in enumerate(zip(one, other, strict=False)) if pair[0] != pair[1]), None)
    if start is None:
        return True
    one, other = one[start:], other[start:]
    return one[1:] in (other, other[1:]) or one == other[1:] or one == other[1::-1] + other[2:]


def is_misspelling(name: str, column: str, *, is_complete: bool) -> bool:
    """Check whether a case-folded name is a misspelling of a column's name.

    Unless `is_complete` is set, `name` may be a real column, so only differences that are rarely intentional count.
    """
    words = re.findall(r"[^\W_]+", name)
    column_words = re.findall(r"[^\W_]+", column)
    typed = "".join(words)
    intended = "".join(column_words)
    if typed == intended:
        return bool(typed)
    if len(intended) < _LETTERS_MIN:
        return False
    if len(words) == len(column_words):
        pairs = [pair for pair in zip(words, column_words, strict=True) if pair[0] != pair[1]]
        # Tags such as those in `score_a` and `score_b` differ on purpose.
        if any(len(word) == len(other) == 1 for word, other in pairs):
            return False
        if is_complete and all(
            is_one_edit_apart(word, other)
            or (len(word) >= _DISTINCTIVE_LETTERS_MIN and sorted(word) == sorted(other))
            for word, other in pairs
        ):
            return True
    if not is_one_edit_apart(typed, intended):
        return False
    is_plural = typed.removesuffix("s") == intended.removesuffix("s")
    is_swapped_or_doubled = sorted(typed) == sorted(intended) or (
        re.sub(r"(.)\1", r"\1", typed) == re.sub(r"(.)\1", r"\1", intended)
    )
    return (
        is_complete or is_swapped_or_doubled or (len(intended) >= _DISTINCTIVE_LETTERS_MIN and not is_plural)
    )

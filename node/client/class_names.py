"""Recognizes a misspelled class name, for the linter and for dbt runs."""

from __future__ import annotations

import re
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final

_TYPO_SIMILARITY_MIN: Final = 0.8
"""The minimum difflib similarity ratio at which a class is considered a misspelling of a class that rules use."""


def find_similar_class(name: str, known: Iterable[str]) -> str:
    """Return the class in `known` that `name` resembles closely enough to be a misspelling, or an empty string."""
    # `outgoing/sub` is not a misspelling of `outgoing`, and `non_personal` is not a misspelling of `personal`.
    # Names that differ only by digits or a short tag, as in `tier1` and `tier2`, differ on purpose.
    candidates = [
        other
        for other in sorted(known)
        if abs(len(other) - len(name)) <= 1
        and re.findall("[a-z]{3,}", name) != re.findall("[a-z]{3,}", other)
    ]
    return "".join(get_close_matches(name, candidates, 1, _TYPO_SIMILARITY_MIN))

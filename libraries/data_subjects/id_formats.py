"""Describes the kinds and formats of a list's IDs, so that a step can notice when a table writes them differently.

A step has only the hashes of a list. To find `C-1007` when the table has `C1007`, the list's index names the formats
that it has, and contains a *format entry* for each ID with punctuation. The patterns here are valid in both Python and
Arrow, and apply to normalized spellings. See section 12.1 of docs/spec/execution.md.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

NUMBER: Final = "number"
EMAIL: Final = "email"
UUID: Final = "uuid"
CODE: Final = "code"
WORD: Final = "word"
KIND_PATTERNS: Final = {
    NUMBER: "^-?[0-9]+$",
    EMAIL: "@",
    UUID: "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$",
    CODE: "[0-9]",
    WORD: "^",
}
"""An ID has the first kind whose pattern it contains."""
PUNCTUATION: Final = "[-./_ ()+#:]"
NOT_PUNCTUATION: Final = "[^-./_ ()+#:]"
AFFIXED_NUMBER: Final = "^([^0-9]+[0-9]+|[0-9]+[-_ /][^0-9]+|[0-9]+[a-z])$"
"""Matches a number with a prefix or a suffix, such as `m-1004` or `1004a`."""
AFFIX: Final = "affix"
"""The format of such an ID in a list that also has plain numbers. Any other format is an ID's punctuation."""
FORMATS_MAX: Final = 16
"""The maximum number of formats in an index. A step may hash its IDs once more for each."""
CODE_CHARACTERS_MAX: Final = 32
"""Longer codes, such as pseudonyms, are generated rather than typed, and get no format entry."""

_KINDS: Final = {kind: re.compile(pattern) for kind, pattern in KIND_PATTERNS.items()}
_PUNCTUATION: Final = re.compile(PUNCTUATION)
_AFFIXED_NUMBER: Final = re.compile(AFFIXED_NUMBER)
_NOT_DIGITS: Final = re.compile("[^0-9]+")


@dataclass(frozen=True, slots=True)
class IdFormats:
    """The kinds and the most common formats of a list's IDs, and the format entries for its index."""

    kinds: tuple[str, ...]
    formats: tuple[str, ...]
    entries: set[str]


def get_entry_prefix(id_format: str) -> str:
    """Return the text that starts each entry of a format. An ID without punctuation is its own entry."""
    return f"\0{id_format}\0" if id_format else ""


def describe_id_formats(spellings: Iterable[str]) -> IdFormats:
    """Describe a list's IDs, given their normalized spellings."""
    by_kind = defaultdict[str, list[str]](list)
    for text in spellings:
        by_kind[_classify_id(text)].append(text)
    numbers = by_kind.get(NUMBER, [])
    codes = [text for text in by_kind.get(CODE, ()) if len(text) <= CODE_CHARACTERS_MAX]

    # Reduce each code to what remains without its punctuation, and without its affix.
    remainders = defaultdict[str, list[str]](list)
    for text in codes:
        remainders["".join(_PUNCTUATION.findall(text))].append(_PUNCTUATION.sub("", text))
        if numbers and _AFFIXED_NUMBER.match(text):
            remainders[AFFIX].append(_NOT_DIGITS.sub("", text).lstrip("0"))

    counts = Counter({id_format: len(texts) for id_format, texts in remainders.items()})
    counts += Counter({"": len(numbers)})
    formats = sorted(counts, key=lambda id_format: (-counts[id_format], id_format))[:FORMATS_MAX]
    entries = set[str]()
    for id_format in filter(None, formats):
        prefix = get_entry_prefix(id_format)
        entries.update(prefix + text for text in remainders[id_format])
    return IdFormats(tuple(sorted(by_kind)), tuple(sorted(formats)), entries)


def _classify_id(text: str) -> str:
    return next(kind for kind, pattern in _KINDS.items() if pattern.search(text))

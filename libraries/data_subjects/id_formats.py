"""Describes the kinds and formats of a list's IDs, so that a step can notice when a table writes them differently.

A step has only the hashes of a list. To find `C-1007` when the table has `C1007`, the list's index names the formats
that it has, and contains a *format entry* for each ID with punctuation or leading zeros. The patterns are valid in
Python and Arrow, and apply to normalized spellings.

Spec: docs/spec/execution.md section 12.1.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

NUMBER: Final = "number"
PHONE: Final = "phone"
EMAIL: Final = "email"
UUID: Final = "uuid"
PUNCTUATED: Final = "punctuated"
CODE: Final = "code"
PHRASE: Final = "phrase"
WORD: Final = "word"
_LETTERS: Final = "a-z\u00c0-\u1fff\u2c00-\U0010ffff"
"""The lowercase ASCII letters, and all other scripts. The gaps leave out Unicode's quotes, dashes, and symbols."""
KIND_PATTERNS: Final = {
    NUMBER: "^-?[0-9]+$",
    PHONE: r"^\+[0-9]{8,15}$",
    EMAIL: f"^[0-9{_LETTERS}!#$%&'*+/=?^_`{{|}}~.-]+@[0-9{_LETTERS}_.-]+$",
    UUID: "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$",
    PUNCTUATED: f"^[^{_LETTERS}]*[0-9][^{_LETTERS}]*$",
    CODE: "^[^@]*[0-9][^@]*$",
    PHRASE: "^[^@]* [^@]*$",
    WORD: "^",
}
"""An ID has the first kind whose pattern it contains. A phone number is judged before it loses its plus sign."""
PUNCTUATION: Final = f"[^0-9{_LETTERS}]+"
NOT_PUNCTUATION: Final = f"[0-9{_LETTERS}]+"
PADDING: Final = "(^|[^0-9])0+([0-9])"
"""Matches the leading zeros of a run of digits, between the two groups."""
AFFIXED_NUMBER: Final = "^([^0-9]+[0-9]+|[0-9]+[^0-9]+)$"
"""Matches a number with a prefix or a suffix, such as `m-1004` or `1004a`."""
AFFIX: Final = "affix"
"""The format of such an ID in a list that also has plain numbers.

Any other format is an ID's punctuation. If the ID has leading zeros, its length follows, as in `-7` for `m-00105`.
"""
GARBLED: Final = (
    "\ufffd|[A-Za-z][?]|[?][A-Za-z]"
    "|[\u00c2-\u00c5][\u0080-\u00bf\u0152-\u0192\u2013-\u2122]"
    "|%[0-9A-Fa-f]{2}.*@"
)
"""Matches an ID, as it was written, whose characters were replaced, decoded with the wrong encoding, or URL-encoded."""
FORMATS_MAX: Final = 16
"""The maximum number of formats in an index. A step may hash its IDs once more for each."""
CODE_CHARACTERS_MAX: Final = 32
"""Longer codes, such as pseudonyms, are generated rather than typed, and get no format entry."""

_KINDS: Final = {kind: re.compile(pattern) for kind, pattern in KIND_PATTERNS.items()}
_PUNCTUATION: Final = re.compile(PUNCTUATION)
_NOT_PUNCTUATION: Final = re.compile(NOT_PUNCTUATION)
_PADDING: Final = re.compile(PADDING)
_AFFIXED_NUMBER: Final = re.compile(AFFIXED_NUMBER)
_NOT_DIGITS: Final = re.compile("[^0-9]+")


@dataclass(frozen=True, slots=True)
class IdFormats:
    """The kinds and the most common formats of a list's IDs, and the format entries for its index."""

    kinds: tuple[str, ...]
    formats: tuple[str, ...]
    entries: set[str]


def get_entry_prefix(id_format: str) -> str:
    """Return the text that starts each entry of a format. An ID of the empty format is its own entry."""
    return f"\0{id_format}\0" if id_format else ""


def describe_id_formats(spellings: Iterable[tuple[str, str]]) -> IdFormats:
    """Describe a list's IDs, given each one's canonical string and normalized spelling."""
    by_kind = defaultdict[str, list[str]](list)
    for written, text in spellings:
        by_kind[PHONE if _KINDS[PHONE].match(written) else _classify_id(text)].append(text)
    numbers = by_kind.get(NUMBER, [])
    codes = [*by_kind.get(PUNCTUATED, ()), *by_kind.get(CODE, ())]
    codes = [text for text in codes if len(text) <= CODE_CHARACTERS_MAX]

    # Reduce each code to what remains without its punctuation and leading zeros, and without its affix.
    remainders = defaultdict[str, list[str]](list)
    for text in codes:
        bare = _PUNCTUATION.sub("", text)
        unpadded = _PADDING.sub(r"\1\2", bare)
        width = "" if unpadded == bare else len(text)
        remainders[f"{_NOT_PUNCTUATION.sub('', text)}{width}"].append(unpadded)
        if numbers and _AFFIXED_NUMBER.match(text):
            remainders[AFFIX].append(_NOT_DIGITS.sub("", text).lstrip("0"))

    counts = Counter({id_format: len(texts) for id_format, texts in remainders.items()})
    counts += Counter({"": len(numbers) + len(by_kind.get(PHONE, ()))})
    formats = sorted(counts, key=lambda id_format: (-counts[id_format], id_format))[:FORMATS_MAX]
    entries = set[str]()
    for id_format in filter(None, formats):
        prefix = get_entry_prefix(id_format)
        entries.update(prefix + text for text in remainders[id_format])
    return IdFormats(tuple(sorted(by_kind)), tuple(sorted(formats)), entries)


def name_id_format(text: str) -> str:
    """Return a normalized ID's kind and punctuation, such as `code -`, or for `007`, its kind and width."""
    kind = _classify_id(text) if text else "blank"
    if kind in (CODE, PUNCTUATED):
        return f"{kind} {_NOT_PUNCTUATION.sub('', text)[:CODE_CHARACTERS_MAX]}"
    if kind == NUMBER and text.startswith("0") and text != "0":
        return f"{kind} {len(text)}"
    return kind


def has_other_format(text: str, formats: Collection[str]) -> bool:
    """Check whether a normalized ID is unlike those of a column, given the results of `name_id_format` for some."""
    own = name_id_format(text)
    if own != NUMBER:
        return own not in formats
    # A number that is shorter than the column's padded ones has probably lost its leading zeros.
    widths = [each.removeprefix(f"{NUMBER} ") for each in formats]
    padded = [int(width) for width in widths if width.isdecimal()]
    return len(text) < min(padded) if padded else own not in formats


def _classify_id(text: str) -> str:
    return next(kind for kind, pattern in _KINDS.items() if pattern.search(text))

"""Guesses whether a low-cardinality text column contains names, postal addresses, or national phone numbers.

Such PII can look like harmless category labels, because it repeats. For example, a customer's name occurs many times in
a table of orders. A guess affects only the suggestions that Comity makes about a column, and never blocks a step.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from comity.node.client.column_schemas import PERSON_NAMES

_TELEPHONE: Final = re.compile(
    r"(?<![\w./-])(?:\(?0[1-9]\d{0,4}\)?(?:[ /-]{0,3}\d){6,10}|0[1-9](?:\.\d\d){4}"
    r"|\(?\d{3}\)?[ .-]\d{3}[ .-]\d{4})(?!\w)"
)
_DATE: Final = re.compile(r"\d\d?[/-]\d\d?[/-]\d{4}\b")
_STREET: Final = (
    r"(?:street|st|road|rd|avenue|ave|lane|ln|drive|boulevard|blvd|way|court|place|square|rue|via|calle|rua"
    r"|\w*(?:stra(?:ß|ss)e|str|weg|platz|allee|gasse|straat|laan|gatan|vej))\b"
)
_ADDRESS: Final = re.compile(
    rf"\b\d{{1,5}}[a-z]?,? (?:[^\W\d]+ ){{0,3}}{_STREET}|\b{_STREET}\.?(?: [^\W\d]+){{0,3}},? \d{{1,4}}[a-z]?\b"
    r"|\d.*, \d{4,5} [^\W\d]",
    re.IGNORECASE,
)
_PARTICLES: Final = frozenset({"al", "bin", "da", "de", "del", "den", "der", "di", "la", "le", "van", "von"})
_NAME_WORD: Final = re.compile(r"[^\W\d_]+(?:[-'\u2019][^\W\d_]+)*[.,]?")
_NAME_WORDS: Final = range(2, 5)
_NAMES_MIN: Final = 3
"""The minimum number of name-like values. Just two, such as "Credit Card" and "Bank Transfer", are more likely category
labels.
"""
_NAMES_SHARE: Final = 0.75
"""The minimum share of name-like values. A set of category labels usually includes several single words."""


def guess_pii_kind(labels: Sequence[str]) -> str:
    """Return the kind of PII that a column's distinct values resemble, or `""` if they look like category labels."""
    if any(_TELEPHONE.search(_DATE.sub("", label)) for label in labels):
        return "telephone numbers"
    if any(map(_ADDRESS.search, labels)):
        return "postal addresses"
    names = sum(map(_looks_like_person_name, labels))
    return PERSON_NAMES if names >= max(_NAMES_MIN, _NAMES_SHARE * len(labels)) else ""


def _looks_like_person_name(label: str) -> bool:
    words = [word for word in label.split() if word not in _PARTICLES]
    return len(words) in _NAME_WORDS and all(
        word[0].isupper() and _NAME_WORD.fullmatch(word) for word in words
    )

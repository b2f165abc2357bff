"""Recognise e-mail addresses, telephone numbers and IBANs by their form. Importing this module imports pyarrow."""

from __future__ import annotations

import re
from collections import Counter
from typing import Any, Final

from comity.node.client.column_forms import ContactKind
from comity.steps.tables.arrow import pc
from comity.steps.tables.column_values import (
    bytes_in,
    columns_in_memory,
    is_number_or_time,
    leaves_of,
    sample_of,
    spelled,
)

SAMPLE_CELLS: Final = 1_000
"""Cells of a column by which its kind is told."""
_ADDRESS: Final = re.compile(r"[^@\s]{1,64}@(?:[\w-]{1,63}\.){1,8}[^\W\d_]{2,63}")
_SEPARATORS: Final = ' \t\r\n,;:<>()[]{}"|'
_BETWEEN_ADDRESSES: Final = "[{}]+".format("".join(f"\\x{ord(sign):02x}" for sign in _SEPARATORS))
_TELEPHONE: Final = re.compile(
    r"\+[1-9](?:[ ()./-]{0,2}\d){7,14}|\(?0\d{1,5}[ )/-]{1,3}\d(?:[ -]?\d){5,10}"
    r"|(?:1[ -])?\(?\d{3}(?:\) ?|[ .-])\d{3}[ .-]\d{4}"
)
"""With a country code, with an area code that begins with 0, or as in North America. Bare digits could be any id."""
_NO_TELEPHONE: Final = re.compile(r"\d\d[ -]\d\d[ -]\d{4}|\+\d+\.\d+")
_IBAN: Final = re.compile(r"[a-z]{2}[0-9]{2}[a-z0-9]{11,30}")
_IBAN_MODULUS: Final = 97


def contact_kind(text: str) -> ContactKind | None:
    """The kind of a text in the spelling of `spelled`; None for any other text."""
    if _ADDRESS.fullmatch(text):
        return "e-mail addresses"
    if _TELEPHONE.fullmatch(text):
        return None if _NO_TELEPHONE.fullmatch(text) else "telephone numbers"
    if _IBAN.fullmatch(compact := text.replace(" ", "")):
        number = int("".join(str(int(sign, 36)) for sign in compact[4:] + compact[:4]))
        return "IBANs" if number % _IBAN_MODULUS == 1 else None
    return None


def kind_of_most(texts: Any) -> ContactKind | None:
    """The kind that at least half of some texts have."""
    kinds = Counter[ContactKind | None](map(contact_kind, sample_of(texts, SAMPLE_CELLS).to_pylist()))
    for kind, count in kinds.items():
        if kind and 2 * count >= kinds.total():
            return kind
    return None


def contact_columns(value: object) -> dict[str, ContactKind]:
    """The columns of a table in memory whose values look like contact or account data."""
    kinds: dict[str, ContactKind] = {}
    for column in columns_in_memory(value):
        for leaf in leaves_of(column.read()):
            if is_number_or_time(leaf):
                continue
            if kind := kind_of_most(pc.unique(spelled(sample_of(leaf, SAMPLE_CELLS)))):
                kinds[column.name] = kind
    return kinds


def addresses_within(texts: Any) -> Any:
    """The words with an `@` in texts that have other words, too."""
    data = bytes_in(texts)
    if b"@" not in data or not any(sign.encode() in data for sign in _SEPARATORS):
        return texts[:0]
    marked = texts.filter(pc.match_substring(texts, "@"))
    prose = marked.filter(pc.match_substring_regex(marked, _BETWEEN_ADDRESSES))
    words = pc.split_pattern_regex(prose, _BETWEEN_ADDRESSES).flatten()
    return pc.utf8_trim(words.filter(pc.match_substring(words, "@")), ".!?'")

"""The keys and lists that work needs to meet the obligations about values. No record, log or variable holds them."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from typing import Final

LISTED_BYTES: Final = 16
"""Bytes of the hash of one entry of a list."""
LISTED_MAX: Final = 500_000
"""Entries of a list. In base64 they fit into one answer of the node."""
KEY_ID_BYTES: Final = 8


def key_id(key: bytes) -> bytes:
    """The name of a key in records. Equal names mean that pseudonyms join."""
    return hashlib.sha256(b"comity key id" + key).digest()[:KEY_ID_BYTES]


@dataclass(frozen=True, slots=True)
class ValuesForm:
    """An intent that is permitted."""

    intent: str


@dataclass(frozen=True, slots=True)
class ListedValues:
    """The entries of a list, from the index of subjects of the version that the intent names."""

    key: bytes = field(repr=False)
    hashes: bytes = field(repr=False)
    """The first 16 bytes of the keyed hash of each entry."""
    has_pseudonyms: bool = False


@dataclass(frozen=True, slots=True)
class PermitValues:
    """The keys and lists that the obligations of a permit name."""

    keys: dict[str, bytes] = field(default_factory=dict[str, bytes], repr=False)
    """The keys for pseudonyms of the intent's purpose: `own`, `shared` or both."""
    lists: dict[str, ListedValues] = field(default_factory=dict[str, ListedValues], repr=False)
    """By the name that an obligation gives."""

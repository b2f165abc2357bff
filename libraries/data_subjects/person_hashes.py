"""Hashes a person's ID for the person index, and intersects and compares sorted sets of such hashes.

A hash is the first eight bytes of the HMAC that a filter list has for the same ID, as a little-endian integer. The
chance that a lookup among ten million people finds someone else is less than one in a trillion.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left
from collections.abc import Iterable
from typing import Final

from comity.libraries.data_subjects.subject_index import (
    canonicalize_subject,
    hash_subject,
    normalize_spelling,
)

PERSON_HASH_BYTES: Final = 8
NORMALIZED_MARK: Final = 1
UPPERCASE_MARK: Final = 2
"""The bits that turn a person's hash into that of the ID's normalized spelling, or of that spelling in uppercase."""
_COMPARED_HASHES_MAX: Final = 64
"""The largest range that is compared hash by hash. Halving a smaller range costs more than it saves."""
_SEARCH_COST: Final = 20
"""About how many hashes can be scanned in the time of one binary search."""

type Hashes = array[int]


def hash_person(key: bytes, person: str) -> int:
    """Hash an ID, so that the spellings that `without_listed` treats as equal have the same hash."""
    spelling = normalize_spelling(canonicalize_subject(person) or "")
    return int.from_bytes(hash_subject(key, spelling)[:PERSON_HASH_BYTES], "little")


def hash_spelling(key: bytes, text: str) -> int:
    """Hash one exact spelling of an ID. The two usual spellings are derived from the person's hash, to save an HMAC."""
    normalized = normalize_spelling(canonicalize_subject(text) or "")
    if text == normalized:
        return hash_person(key, text) ^ NORMALIZED_MARK
    if text == convert_to_ascii_upper(normalized):
        return hash_person(key, text) ^ UPPERCASE_MARK
    return hash_unusual_spelling(key, text)


def hash_unusual_spelling(key: bytes, text: str) -> int:
    """Return the result of `hash_spelling` for a string that is known to have neither of the two usual spellings."""
    return int.from_bytes(hash_subject(key, f"\0spelling\0{text}")[:PERSON_HASH_BYTES], "little")


def convert_to_ascii_upper(text: str) -> str:
    return text.encode(errors="surrogatepass").upper().decode(errors="surrogatepass")


def decode_hashes(data: bytes) -> Hashes:
    """Split concatenated hashes.

    Raises:
        `ValueError`: if the last hash is incomplete.
    """
    hashes = array("Q", data)
    if sys.byteorder == "big":
        hashes.byteswap()
    return hashes


def encode_hashes(hashes: Iterable[int]) -> bytes:
    words = array("Q", hashes)
    if sys.byteorder == "big":
        words.byteswap()
    return words.tobytes()


def intersect_hashes(hashes: Hashes, wanted: set[int]) -> set[int]:
    """Return the wanted hashes that are among the sorted `hashes`."""
    if len(wanted) * _SEARCH_COST > len(hashes):
        return wanted.intersection(hashes)
    last = len(hashes) - 1
    return {each for each in wanted if hashes and hashes[bisect_left(hashes, each, hi=last)] == each}


def compute_difference(first: Hashes, second: Hashes) -> Hashes:
    """Return the sorted hashes that only one of two sorted sets has, by skipping the halves that are equal."""
    if first == second:
        return array("Q")
    if not first or not second:
        return first + second
    larger = max(first, second, key=len)
    if len(larger) <= _COMPARED_HASHES_MAX:
        return array("Q", sorted(set(first).symmetric_difference(second)))
    pivot = larger[len(larger) // 2]
    first_cut = bisect_left(first, pivot)
    second_cut = bisect_left(second, pivot)
    lower = compute_difference(first[:first_cut], second[:second_cut])
    return lower + compute_difference(first[first_cut:], second[second_cut:])

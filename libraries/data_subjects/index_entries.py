"""Counts, splits, and compares the entries of data subject indexes.

A filter list's index can have millions of entries, so these functions work on byte ranges instead of single entries.
They handle one small group of entries at a time, which limits memory use and lets other threads run.
"""

from __future__ import annotations

import bisect
import mmap
import struct
from array import array
from collections.abc import Iterator
from itertools import compress
from operator import not_
from typing import Final

from comity.libraries.data_subjects.subject_index import HASH_BYTES, LIST_HASH_BYTES, NORMALIZED_ENTRY_SUFFIX

GROUP_BYTES: Final = 512 * 1_024
"""The approximate size of a group of entries. Processing a group takes a few milliseconds."""
_FIRST_BYTE_VALUES: Final = 256
_COMPARED_BYTES_MAX: Final = 64 * HASH_BYTES
"""The largest range that is compared entry by entry. Halving a smaller range costs more than it saves."""
_ENTRY: Final = struct.Struct(f"{LIST_HASH_BYTES}s{HASH_BYTES - LIST_HASH_BYTES}s")


def count_subjects(index: bytes | mmap.mmap) -> int:
    """Return the number of people in an index. Entries for normalized spellings aren't counted."""
    groups = _iter_groups(index, len(index))
    return sum(len(group) // HASH_BYTES - group.count(NORMALIZED_ENTRY_SUFFIX) for group in groups)


def split_entries(index: bytes) -> tuple[bytes, bytes]:
    """Return the first 16 bytes of each entry, concatenated: first for the people, and then for their spellings."""
    hashes: list[bytes] = []
    spellings: list[bytes] = []
    for group in _iter_groups(index, len(index)):
        # An entry is four 64-bit words. In the entry for a spelling, the last two are zero.
        words = array("Q", group)
        if NORMALIZED_ENTRY_SUFFIX not in group:
            del words[3::4]
            del words[2::3]
            hashes.append(words.tobytes())
            continue
        is_person = words[2::4].tolist()
        prefixes = struct.Struct("16s16x" * len(is_person)).unpack(group)
        hashes.append(b"".join(compress(prefixes, is_person)))
        spellings.append(b"".join(compress(prefixes, map(not_, is_person))))
    return b"".join(hashes), b"".join(spellings)


def iter_missing_subjects(index: bytes | mmap.mmap, other: bytes | mmap.mmap) -> Iterator[list[bytes]]:
    """Yield the 16-byte hashes of the people whom `index` has and `other` lacks, in ascending groups."""
    size = max(len(index), len(other))
    for group, other_group in zip(_iter_groups(index, size), _iter_groups(other, size), strict=True):
        yield _list_missing(group, other_group)


def _list_missing(entries: bytes, others: bytes) -> list[bytes]:
    """List the people whom only `entries` has, by halving two sorted ranges and skipping the halves that are equal."""
    if not entries or entries == others:
        return []
    larger = max(entries, others, key=len)
    if len(larger) <= _COMPARED_BYTES_MAX or not others:
        known = set(_ENTRY.iter_unpack(others))
        missing = (entry for entry in _ENTRY.iter_unpack(entries) if entry not in known)
        return [prefix for prefix, suffix in missing if suffix != NORMALIZED_ENTRY_SUFFIX]
    # The larger range is always cut in the middle, so the recursion ends even if the entries aren't sorted.
    middle = len(larger) // (2 * HASH_BYTES) * HASH_BYTES
    pivot = larger[middle : middle + HASH_BYTES]
    cut = middle if entries is larger else _find_offset(entries, pivot)
    other_cut = middle if others is larger else _find_offset(others, pivot)
    return _list_missing(entries[:cut], others[:other_cut]) + _list_missing(entries[cut:], others[other_cut:])


def _iter_groups(index: bytes | mmap.mmap, size: int) -> Iterator[bytes]:
    """Yield an index's entries in groups by their first byte. The same `size` gives the same boundaries."""
    count = min(size // GROUP_BYTES + 1, _FIRST_BYTE_VALUES)
    start = index.find(b"\n") + 1
    for number in range(1, count):
        end = _find_offset(index, bytes([number * _FIRST_BYTE_VALUES // count]), start)
        yield index[start:end]
        start = end
    yield index[start : len(index) - (len(index) - start) % HASH_BYTES]


def _find_offset(entries: bytes | mmap.mmap, pivot: bytes, start: int = 0) -> int:
    """Return the offset of the first entry after `start` that isn't less than `pivot`."""
    offsets = range(start, len(entries) - HASH_BYTES + 1, HASH_BYTES)
    position = bisect.bisect_left(offsets, pivot, key=lambda offset: entries[offset : offset + HASH_BYTES])
    return start + position * HASH_BYTES

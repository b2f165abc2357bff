"""The Merkle tree of RFC 9162, section 2.1: its root, and proofs of inclusion and consistency.

Spec: docs/spec/logs.md section 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import sha256
from typing import Final, TypeAlias

EMPTY_ROOT: Final = sha256().digest()
"""The root of a tree without leaves."""
RangeHasher: TypeAlias = Callable[[int, int], bytes]
"""Returns the root over the leaves from one index to before another."""


def hash_leaf(leaf: bytes) -> bytes:
    return sha256(b"\x00" + leaf).digest()


def hash_children(left: bytes, right: bytes) -> bytes:
    return sha256(b"\x01" + left + right).digest()


def compute_left_subtree_size(size: int) -> int:
    """The leaves in the left subtree of a tree with two or more: the largest power of two below its size."""
    return 1 << (size - 1).bit_length() - 1


class IncrementalMerkleTree:
    """The root over leaves that come one by one. It keeps one hash for each bit of its size."""

    def __init__(self, leaves: Iterable[bytes] = ()) -> None:
        self.size = 0
        self._peaks: list[bytes] = []
        for leaf in leaves:
            self.add(leaf)

    def add(self, leaf: bytes) -> None:
        self.add_subtree(1, hash_leaf(leaf))

    def add_subtree(self, count: int, root: bytes) -> None:
        """Add leaves by their root. Their count is a power of two that divides the tree's size."""
        peak, below = root, self.size // count
        while below & 1:
            peak, below = hash_children(self._peaks.pop(), peak), below >> 1
        self._peaks.append(peak)
        self.size += count

    def compute_root(self) -> bytes:
        root, *before = reversed(self._peaks or [EMPTY_ROOT])
        for peak in before:
            root = hash_children(peak, root)
        return root


def iter_covering_subtrees(first: int, end: int) -> Iterator[tuple[int, int]]:
    """The fewest whole subtrees that cover some leaves, as their first leaf and their count."""
    while first < end:
        count = min(first & -first or end, compute_left_subtree_size(end - first + 1))
        yield first, count
        first += count


def _have_hash_length(*values: bytes) -> bool:
    """Values of other lengths could move the border between two children, and still give their parent's hash."""
    return all(len(value) == len(EMPTY_ROOT) for value in values)


def _find_sibling_ranges(index: int, size: int, *, to_leaf: bool) -> tuple[int, list[tuple[int, int]]]:
    """Go down to a leaf, or to the largest subtree that ends with it.

    Returns the first leaf of that subtree, and the ranges of the subtrees beside the way, the lowest first.
    """
    first, end, siblings = 0, size, list[tuple[int, int]]()
    while end - first > 1 and (to_leaf or end != index + 1):
        middle = first + compute_left_subtree_size(end - first)
        siblings.append((middle, end) if index < middle else (first, middle))
        first, end = (first, middle) if index < middle else (middle, end)
    return first, siblings[::-1]


def build_inclusion_proof(index: int, size: int, hash_range: RangeHasher) -> list[bytes]:
    """The proof that a tree has a leaf at an index below its size."""
    return [hash_range(*span) for span in _find_sibling_ranges(index, size, to_leaf=True)[1]]


def is_included(hashed_leaf: bytes, index: int, size: int, proof: Sequence[bytes], root: bytes) -> bool:
    siblings = _find_sibling_ranges(index, size, to_leaf=True)[1]
    if not 0 <= index < size or len(proof) != len(siblings) or not _have_hash_length(hashed_leaf, *proof):
        return False
    for (first, _), other in zip(siblings, proof, strict=True):
        hashed_leaf = (
            hash_children(hashed_leaf, other) if first > index else hash_children(other, hashed_leaf)
        )
    return hashed_leaf == root


def build_consistency_proof(old_size: int, size: int, hash_range: RangeHasher) -> list[bytes]:
    """The proof that a tree continues the tree over its first `old` leaves."""
    if not 0 < old_size < size:
        return []
    first, siblings = _find_sibling_ranges(old_size - 1, size, to_leaf=False)
    return [hash_range(*span) for span in ([(first, old_size)] if first else []) + siblings]


def compute_roots_from_proof(
    old_size: int, size: int, proof: Sequence[bytes], old_root: bytes
) -> tuple[bytes, bytes] | None:
    """The old and the new root that a consistency proof leads to; None if it does not fit the sizes.

    Args:
        old_root: needed only if the old tree is a whole subtree of the new one. The proof then leaves its root out.
    """
    if not 0 < old_size <= size:
        return None
    first, siblings = _find_sibling_ranges(old_size - 1, size, to_leaf=False)
    path = proof if first else (old_root, *proof)
    if len(path) != len(siblings) + 1 or not _have_hash_length(*proof):
        return None
    before = after = path[0]
    for (begin, _), other in zip(siblings, path[1:], strict=True):
        if begin < old_size:
            before, after = hash_children(other, before), hash_children(other, after)
        else:
            after = hash_children(after, other)
    return before, after


def is_consistent(old_size: int, size: int, proof: Sequence[bytes], old_root: bytes, root: bytes) -> bool:
    """Whether a proof shows that a tree continues an older one. Every tree continues the empty one."""
    if old_size == 0:
        return (
            not proof
            and old_root == EMPTY_ROOT
            and (_have_hash_length(root) if size > 0 else root == EMPTY_ROOT)
        )
    return compute_roots_from_proof(old_size, size, proof, old_root) == (old_root, root)

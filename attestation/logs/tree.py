"""The Merkle tree of RFC 9162, section 2.1: root hashes, inclusion proofs, and consistency proofs.

Spec: docs/spec/logs.md section 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import sha256
from typing import Final, TypeAlias

EMPTY_ROOT: Final = sha256().digest()
"""The root of a tree without leaves."""
RangeHasher: TypeAlias = Callable[[int, int], bytes]
"""A function that returns the root hash of the leaves in a half-open index range."""


def hash_leaf(leaf: bytes) -> bytes:
    return sha256(b"\x00" + leaf).digest()


def hash_children(left: bytes, right: bytes) -> bytes:
    return sha256(b"\x01" + left + right).digest()


def compute_left_subtree_size(size: int) -> int:
    """Return the number of leaves in the left subtree, which is the largest power of two below `size`.

    `size` must be at least 2.
    """
    return 1 << (size - 1).bit_length() - 1


class IncrementalMerkleTree:
    """A Merkle tree that computes its root as leaves are appended, storing one hash per set bit of its size."""

    def __init__(self, leaves: Iterable[bytes] = ()) -> None:
        self.size = 0
        self._peaks: list[bytes] = []
        for leaf in leaves:
            self.add(leaf)

    def add(self, leaf: bytes) -> None:
        self.add_subtree(1, hash_leaf(leaf))

    def add_subtree(self, count: int, root: bytes) -> None:
        """Append a complete subtree of `count` leaves, given only its root hash.

        `count` must be a power of two, and the tree's current number of leaves must be a multiple of `count`.
        """
        peak = root
        below = self.size // count
        while below & 1:
            peak = hash_children(self._peaks.pop(), peak)
            below = below >> 1
        self._peaks.append(peak)
        self.size += count

    def compute_root(self) -> bytes:
        root, *before = reversed(self._peaks or [EMPTY_ROOT])
        for peak in before:
            root = hash_children(peak, root)
        return root


def iter_covering_subtrees(first: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the fewest complete subtrees that cover the leaves `[first, end)`, as (first leaf, leaf count) pairs."""
    while first < end:
        count = min(first & -first or end, compute_left_subtree_size(end - first + 1))
        yield first, count
        first += count


def _have_hash_length(*values: bytes) -> bool:
    """Check whether all `values` have the length of a hash.

    In a Merkle tree, a parent's hash covers the concatenation of its two children. Without this check, a forged proof
    could split the same bytes at a different point and still produce the parent's hash.
    """
    return all(len(value) == len(EMPTY_ROOT) for value in values)


def _find_sibling_ranges(index: int, size: int, *, to_leaf: bool) -> tuple[int, list[tuple[int, int]]]:
    """Descend a Merkle tree toward the leaf at `index`, and collect the sibling subtrees along the path.

    If `to_leaf` is false, stop early at the largest subtree whose last leaf is `index`. Return the index of the first
    leaf in the subtree that was reached, and each sibling's range of leaf indices, deepest sibling first.
    """
    first = 0
    end = size
    siblings = list[tuple[int, int]]()
    while end - first > 1 and (to_leaf or end != index + 1):
        middle = first + compute_left_subtree_size(end - first)
        siblings.append((middle, end) if index < middle else (first, middle))
        first, end = (first, middle) if index < middle else (middle, end)
    return first, siblings[::-1]


def build_inclusion_proof(index: int, size: int, hash_range: RangeHasher) -> list[bytes]:
    """Return the Merkle inclusion proof for the leaf at `index`, which must be less than `size`."""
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
    """Return the proof that a Merkle tree of `size` leaves extends the tree of its first `old_size` leaves."""
    if not 0 < old_size < size:
        return []
    first, siblings = _find_sibling_ranges(old_size - 1, size, to_leaf=False)
    return [hash_range(*span) for span in ([(first, old_size)] if first else []) + siblings]


def compute_roots_from_proof(
    old_size: int, size: int, proof: Sequence[bytes], old_root: bytes
) -> tuple[bytes, bytes] | None:
    """Return the old and new Merkle root hashes that a consistency proof implies.

    Return `None` if the proof isn't well-formed for trees of the two given sizes.

    Args:
        old_root: the old tree's root hash. It is needed only if the old tree is a complete subtree of the new tree,
            because the proof then omits that hash.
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
            before = hash_children(other, before)
            after = hash_children(other, after)
        else:
            after = hash_children(after, other)
    return before, after


def is_consistent(old_size: int, size: int, proof: Sequence[bytes], old_root: bytes, root: bytes) -> bool:
    """Check whether `proof` shows that a Merkle tree extends an older tree. Every tree extends the empty tree."""
    if old_size == 0:
        return (
            not proof
            and old_root == EMPTY_ROOT
            and (_have_hash_length(root) if size > 0 else root == EMPTY_ROOT)
        )
    return compute_roots_from_proof(old_size, size, proof, old_root) == (old_root, root)

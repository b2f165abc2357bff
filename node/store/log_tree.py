"""The Merkle tree over a range of a store's leaves. Roots of large subtrees are stored when they are first needed."""

from __future__ import annotations

from typing import Final

from comity.attestation.logs.tree import IncrementalMerkleTree, compute_left_subtree_size, hash_children
from comity.node.store.queries import Store
from comity.node.store.state_rows import SubtreeRootRow

UNCACHED_LEAVES_MAX: Final = 63
"""Leaves of a subtree that is hashed each time. The stored roots above it take less than 2 bytes for each record."""


class LogTree:
    """The tree of the log whose first leaf has the position `first` in the store."""

    def __init__(self, store: Store, first: int) -> None:
        self._store, self._first = store, first

    def compute_root(self, begin: int, end: int) -> bytes:
        """The root over the log's leaves from one index to before another; empty if the store lacks one of them."""
        count, position = end - begin, self._first + begin
        if count <= UNCACHED_LEAVES_MAX:
            leaves = self._store.read_leaves(position, position + count)
            return IncrementalMerkleTree(leaves).compute_root() if len(leaves) == count else b""
        is_complete_subtree = count.bit_count() == 1
        if is_complete_subtree and (cached := self._store.find(SubtreeRootRow, position, count)) is not None:
            return cached.root
        middle = begin + compute_left_subtree_size(count)
        if not (left := self.compute_root(begin, middle)) or not (right := self.compute_root(middle, end)):
            return b""
        root = hash_children(left, right)
        if is_complete_subtree:
            self._store.save(SubtreeRootRow(position, count, root))
        return root

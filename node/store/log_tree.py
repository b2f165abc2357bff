"""Computes Merkle roots over ranges of entries in a node's log, caching the roots of large subtrees."""

from __future__ import annotations

from typing import Final

from comity.attestation.logs.tree import IncrementalMerkleTree, compute_left_subtree_size, hash_children
from comity.node.store.queries import Store
from comity.node.store.state_rows import SubtreeRootRow

UNCACHED_LEAVES_MAX: Final = 63
"""The size, in leaves, of the largest subtree that is rehashed every time instead of cached. The cached roots of larger
subtrees take less than 2 bytes per record.
"""


class LogTree:
    """The Merkle tree over one of the node's append-only logs.

    The store numbers the entries of all logs in a single sequence. `first` is the position at which this log starts.
    """

    def __init__(self, store: Store, first: int) -> None:
        self._store = store
        self._first = first

    def compute_root(self, begin: int, end: int) -> bytes:
        """Compute the Merkle root of the log's leaves from index `begin` up to, but not including, `end`.

        Return empty bytes if any of those leaves is missing from the store.
        """
        count = end - begin
        position = self._first + begin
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

"""Scans a store for a short audit report: the records of a period and of control, and roots for all other leaves."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

from comity.attestation.logs.tree import IncrementalMerkleTree, hash_children
from comity.node.store.history import decode_header_summary
from comity.node.store.log_tree import HASHED_AGAIN_MAX
from comity.node.store.scan import StoreScan
from comity.node.store.sql_statements import LEAVES
from comity.protocol.bodies.control_changes import CONTROLS
from comity.protocol.decision_inputs.governance_index import TAKING_BACK
from comity.protocol.limits import INT_MAX, LATE_S
from comity.protocol.serialization.identifiers import DIGEST_BYTES
from comity.protocol.serialization.kinds import KINDS, list_kinds_with_trait

_OF_KIND: Final = "INSERT OR IGNORE INTO chosen SELECT row FROM records WHERE kind = ? AND at >= ? AND at < ?"
_ABOUT: Final = (
    "INSERT OR IGNORE INTO chosen SELECT row FROM subjects JOIN records USING (row) WHERE subject = ?"
)
_NUMBERS: Final = """
SELECT coalesce(min(own_index), 0), coalesce(max(own_index) + 1, 0) FROM chosen CROSS JOIN records USING (row)
WHERE log = 'execution' AND typeof(own_index) = 'integer'
"""
_CHOSEN: Final = "SELECT row, id, header, own_index IS NOT NULL FROM chosen CROSS JOIN records USING (row)"
_BEFORE_PERIOD: Final = """
SELECT CAST(coalesce(max(first + size), 0) AS INTEGER) FROM checkpoints JOIN logs USING (origin) WHERE at < ?
"""
_PLACE: Final = """
INSERT OR IGNORE INTO places SELECT position - ?1, position, id FROM leaves
WHERE position >= max(?1, ?2) AND position < ?3 AND id IN (SELECT id FROM unplaced)
"""
_PLACED: Final = "DELETE FROM unplaced WHERE id IN (SELECT id FROM places WHERE place >= ? AND place < ?)"
_FILL: Final = """
INSERT OR IGNORE INTO places
VALUES (?1, ?2, coalesce((SELECT CAST(id AS BLOB) FROM leaves WHERE position = ?2), x''))
"""
_SEARCHED_TOGETHER: Final = 16_384
_LOGGED: Final = frozenset(list_kinds_with_trait("logged"))


class PeriodScan(StoreScan):
    """It finds records by the store's indices. A record that they hide still has its leaf, and so is a finding."""

    _SOURCE = "chosen CROSS JOIN records USING (row)"
    _first = 0

    def _fill_temp_tables(self, firsts: list[int]) -> list[int]:
        run = self._run
        run("CREATE TEMP TABLE chosen (row INTEGER PRIMARY KEY)")
        run("CREATE TEMP TABLE unplaced (id PRIMARY KEY, is_leaf) WITHOUT ROWID")
        for kind in KINDS:
            run(_OF_KIND, (kind, *self._period))
        self.numbers = range(*run(_NUMBERS).fetchone())
        for kind in _LOGGED.difference(TAKING_BACK):
            run(_OF_KIND, (kind, 0, INT_MAX))
        # The revocation of a node's certificate says whether its cosignatures count.
        for subject in (
            *CONTROLS,
            *(record.id for record in self._store.list_governance_records("node_certificate")),
        ):
            run(_ABOUT, (subject,))
        self._index_selected_records()
        if not firsts:
            return [0]
        (end,) = run("SELECT coalesce(max(position) + 1, 0) FROM leaves").fetchone()
        self._first = firsts[0]
        self._locate_selected_leaves(end)
        return [position - self._first for position in (*firsts, max(end, firsts[-1]))]

    def _index_selected_records(self) -> None:
        filed, keys = "SELECT 1 FROM subjects WHERE subject = ? AND row = ?", set[bytes]()
        for row, record, data, is_own in self._run(_CHOSEN):
            if (header := decode_header_summary(record, data)) is None:
                continue
            subjects = (i.hex() for i in header.subject if self._run(filed, (i, row)).fetchall())
            self._run("INSERT INTO filed VALUES (?, ?)", (row, ",".join(subjects)))
            keys.update([header.key] if is_own else [])
            self._run(
                "INSERT INTO unplaced VALUES (?, ?)", (record, header.key in keys or header.kind in _LOGGED)
            )

    def _locate_selected_leaves(self, end: int) -> None:
        """Search the leaves from the period on, then the older ones, until all are placed. They have no index by id."""
        begin = max(0, min(end, self._run(_BEFORE_PERIOD, (self._period[0] - LATE_S,)).fetchone()[0]))
        for first in (*range(begin, end, _SEARCHED_TOGETHER), *range(0, begin, _SEARCHED_TOGETHER)):
            if self._run(_PLACE, (self._first, first, first + _SEARCHED_TOGETHER)).rowcount:
                self._run(_PLACED, (first - self._first, first - self._first + _SEARCHED_TOGETHER))
                if not self._run("SELECT 1 FROM unplaced WHERE is_leaf LIMIT 1").fetchall():
                    return

    def _select_checkpoints(self, checkpoints: list[tuple[bytes, int, int]]) -> list[bytes]:
        """Of the checkpoints after the period, the first witnessed and the last are enough."""
        late = [kept for kept in checkpoints if (kept[1] or 0) >= self._period[1] + 2 * LATE_S]
        first = [kept for kept in late if kept[2]][:1] or late[:1]
        spare = set(late[:-1]).difference(first)
        return [kept[0] for kept in checkpoints if kept not in spare]

    def iter_leaves(
        self, first: int, end: int, shown: range, progress: Callable[[str, int, int], object]
    ) -> Iterator[tuple[bytes, Any]]:
        self._store.connection.executemany(
            _FILL, ((place, place + self._first) for place in range(first, end))
        )
        return super().iter_leaves(first, end, shown, progress)

    def compute_subtree_root(self, place: int, count: int) -> bytes:
        """The root of a whole subtree, as the node has stored it, or else from its leaves."""
        position = place + self._first
        if count <= HASHED_AGAIN_MAX:
            leaves = self._run(LEAVES, {"first": position, "end": position + count})
            return IncrementalMerkleTree(leaf for (leaf,) in leaves).compute_root()
        stored = "SELECT CAST(root AS BLOB) FROM subtrees WHERE first = ? AND count = ?"
        for (root,) in self._run(stored, (position, count)).fetchall():
            if len(root or b"") == DIGEST_BYTES:
                return bytes(root)
        return hash_children(
            self.compute_subtree_root(place, count // 2),
            self.compute_subtree_root(place + count // 2, count // 2),
        )

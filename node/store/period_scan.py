"""Scans a store for a short audit report, which covers one period instead of the node's whole log.

The report contains the period's records, plus the records from any time that affect control of the node or coalition,
such as epochs and audit mode changes. The rest of the log is represented only by Merkle hashes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

from comity.attestation.logs.tree import IncrementalMerkleTree, hash_children
from comity.node.store.history import decode_header_summary
from comity.node.store.log_tree import UNCACHED_LEAVES_MAX
from comity.node.store.scan import StoreScan
from comity.node.store.sql_statements import LEAVES
from comity.protocol.bodies.control_changes import CONTROL_CLAIMS_BY_SUBJECT
from comity.protocol.decision_inputs.governance_index import REVOKING_KINDS
from comity.protocol.limits import INT_MAX, LATE_S
from comity.protocol.serialization.identifiers import DIGEST_BYTES
from comity.protocol.serialization.kinds import KINDS, list_kinds_with_trait

_CHOOSE_BY_KIND: Final = (
    "INSERT OR IGNORE INTO chosen SELECT row FROM records WHERE kind = ? AND at >= ? AND at < ?"
)
_CHOOSE_BY_SUBJECT: Final = (
    "INSERT OR IGNORE INTO chosen SELECT row FROM subjects JOIN records USING (row) WHERE subject = ?"
)
_OWN_INDEX_RANGE: Final = """
SELECT coalesce(min(own_index), 0), coalesce(max(own_index) + 1, 0) FROM chosen CROSS JOIN records USING (row)
WHERE log = 'execution' AND typeof(own_index) = 'integer'
"""
_CHOSEN: Final = "SELECT row, id, header, own_index IS NOT NULL FROM chosen CROSS JOIN records USING (row)"
_BEFORE_PERIOD: Final = """
SELECT CAST(coalesce(max(first + size), 0) AS INTEGER) FROM checkpoints JOIN logs USING (origin) WHERE at < ?
"""
_LOCATE_LEAVES: Final = """
INSERT OR IGNORE INTO places SELECT position - ?1, position, id FROM leaves
WHERE position >= max(?1, ?2) AND position < ?3 AND id IN (SELECT id FROM unplaced)
"""
_DELETE_LOCATED: Final = (
    "DELETE FROM unplaced WHERE id IN (SELECT id FROM places WHERE place >= ? AND place < ?)"
)
_FILL_LEAVES: Final = """
INSERT OR IGNORE INTO places
VALUES (?1, ?2, coalesce((SELECT CAST(id AS BLOB) FROM leaves WHERE position = ?2), x''))
"""
_SEARCH_BATCH_SIZE: Final = 16_384
_LOGGED_KINDS: Final = frozenset(list_kinds_with_trait("logged"))


class PeriodScan(StoreScan):
    """A scan that uses the store's indexes to read only the records needed for one period's audit report.

    Someone could edit an index to hide a record from this scan. The record would still have an entry in the node's
    append-only log, so the report would flag the discrepancy.
    """

    _SOURCE = "chosen CROSS JOIN records USING (row)"
    _first = 0

    def _fill_temp_tables(self, log_starts: list[int]) -> list[int]:
        run = self._execute
        run("CREATE TEMP TABLE chosen (row INTEGER PRIMARY KEY)")
        run("CREATE TEMP TABLE unplaced (id PRIMARY KEY, is_leaf) WITHOUT ROWID")
        for kind in KINDS:
            run(_CHOOSE_BY_KIND, (kind, *self._period))
        self.own_index_range = range(*run(_OWN_INDEX_RANGE).fetchone())
        for kind in _LOGGED_KINDS.difference(REVOKING_KINDS):
            run(_CHOOSE_BY_KIND, (kind, 0, INT_MAX))
        # The revocation of a node's certificate determines whether that node's cosignatures are valid.
        for subject in (
            *CONTROL_CLAIMS_BY_SUBJECT,
            *(record.id for record in self._store.list_governance_records("node_certificate")),
        ):
            run(_CHOOSE_BY_SUBJECT, (subject,))
        self._index_selected_records()
        if not log_starts:
            return [0]
        (end,) = run("SELECT coalesce(max(position) + 1, 0) FROM leaves").fetchone()
        self._first = log_starts[0]
        self._locate_selected_leaves(end)
        return [position - self._first for position in (*log_starts, max(end, log_starts[-1]))]

    def _index_selected_records(self) -> None:
        index_query = "SELECT 1 FROM subjects WHERE subject = ? AND row = ?"
        keys = set[bytes]()
        for row, record, data, is_own in self._execute(_CHOSEN):
            if (header := decode_header_summary(record, data)) is None:
                continue
            subjects = (i.hex() for i in header.subject if self._execute(index_query, (i, row)).fetchall())
            self._execute("INSERT INTO filed VALUES (?, ?)", (row, ",".join(subjects)))
            keys.update([header.key] if is_own else [])
            self._execute(
                "INSERT INTO unplaced VALUES (?, ?)",
                (record, header.key in keys or header.kind in _LOGGED_KINDS),
            )

    def _locate_selected_leaves(self, end: int) -> None:
        """Find the position in the node's log of each record that the scan has selected.

        Log entries (leaves) aren't indexed by record ID, so they have to be searched. The search covers the entries
        from the start of the report's period onward, and then the older entries. It stops once every record is found.
        """
        begin = max(0, min(end, self._execute(_BEFORE_PERIOD, (self._period[0] - LATE_S,)).fetchone()[0]))
        for first in (*range(begin, end, _SEARCH_BATCH_SIZE), *range(0, begin, _SEARCH_BATCH_SIZE)):
            if self._execute(_LOCATE_LEAVES, (self._first, first, first + _SEARCH_BATCH_SIZE)).rowcount:
                self._execute(
                    _DELETE_LOCATED, (first - self._first, first - self._first + _SEARCH_BATCH_SIZE)
                )
                if not self._execute("SELECT 1 FROM unplaced WHERE is_leaf LIMIT 1").fetchall():
                    return

    def _select_checkpoints(self, checkpoints: list[tuple[bytes, int, int]]) -> list[bytes]:
        """Return the signed log checkpoints that the audit report needs.

        Checkpoints that were signed after the report's period are dropped, except for two: the first that a witness
        cosigned, and the most recent.
        """
        late = [
            checkpoint for checkpoint in checkpoints if (checkpoint[1] or 0) >= self._period[1] + 2 * LATE_S
        ]
        first = [checkpoint for checkpoint in late if checkpoint[2]][:1] or late[:1]
        unneeded = set(late[:-1]).difference(first)
        return [checkpoint[0] for checkpoint in checkpoints if checkpoint not in unneeded]

    def iter_leaves(
        self, first: int, end: int, header_range: range, progress: Callable[[str, int, int], object]
    ) -> Iterator[tuple[bytes, Any]]:
        self._store.connection.executemany(
            _FILL_LEAVES, ((leaf_index, leaf_index + self._first) for leaf_index in range(first, end))
        )
        return super().iter_leaves(first, end, header_range, progress)

    def compute_subtree_root(self, leaf_index: int, count: int) -> bytes:
        """Return the Merkle root of the `count` log entries that start at `leaf_index`.

        The entries must form a complete subtree. The root comes from the node's cache if possible, and is computed
        otherwise.
        """
        position = leaf_index + self._first
        if count <= UNCACHED_LEAVES_MAX:
            leaves = self._execute(LEAVES, {"first": position, "end": position + count})
            return IncrementalMerkleTree(leaf for (leaf,) in leaves).compute_root()
        stored = "SELECT CAST(root AS BLOB) FROM subtrees WHERE first = ? AND count = ?"
        for (root,) in self._execute(stored, (position, count)).fetchall():
            if len(root or b"") == DIGEST_BYTES:
                return bytes(root)
        return hash_children(
            self.compute_subtree_root(leaf_index, count // 2),
            self.compute_subtree_root(leaf_index + count // 2, count // 2),
        )

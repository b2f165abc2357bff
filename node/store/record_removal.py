"""Deletes old records and compacts a stopped node's store, for `comity node prune`.

While the node runs, the records can be counted.
The callers decide which records go. Every transaction leaves a whole store behind. So the work may be interrupted at
any time, and the next run removes the rest.
"""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import pairwise
from pathlib import Path
from typing import Final, Self

from comity.node.retention_rules import TABLES
from comity.node.store.lock import StoreInUseError
from comity.node.store.queries import Store
from comity.node.store.rows import PRUNED_KEY, Row, decode_record_row
from comity.node.store.sql_statements import RECORD, RECORDS_BY_SUBJECT, add_conditions
from comity.node.store.translated_errors import StoreErrorTranslator
from comity.protocol.serialization.envelope import SignedRecord

DELETE_BATCH_SIZE: Final = 2_000
"""Records of one transaction: a few megabytes."""
_SELECT_PAGE: Final = (
    "SELECT row, id, header, signatures, body FROM records WHERE row > ? ORDER BY row LIMIT 1000"
)
_NEWEST: Final = (
    "SELECT max(row) FROM records",
    "SELECT row, max(own_index) FROM records WHERE own_index IS NOT NULL GROUP BY coalition, log",
)
"""The next record gets the number after these, so they stay."""
_LEAVES: Final = """
SELECT count(*), coalesce(max(position) + 1, 0) FROM leaves CROSS JOIN records USING (id)
WHERE +row IN (SELECT value FROM json_each(?))
"""
_KEY_RANGES: Final = list(pairwise([*(bytes([first]) for first in range(256)), b"\xff" * 64]))
"""Ranges of keys, so that no transaction is large."""


class StorePruner:
    """A store as a context. If its node is stopped, no node can start meanwhile. Otherwise the store is only read.

    The store of a stopped node is brought up to date first, as at a start.

    Attributes:
        held: the store, if no node holds it. Records can be removed only then.

    Raises:
        StoreError: the disk failed.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._error_translator = StoreErrorTranslator(path)
        self.locked_store: Store | None = None
        with self._error_translator, ExitStack() as undo:
            with suppress(StoreInUseError):
                self.locked_store = undo.enter_context(closing(Store(path)))
            self.is_node_stopped = self.locked_store is not None
            self._connection = undo.enter_context(closing(sqlite3.connect(path, isolation_level=None)))
            self._connection.execute(
                "PRAGMA secure_delete=ON" if self.is_node_stopped else "PRAGMA query_only=ON"
            )
            self._close = undo.pop_all().close

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._close()

    def _fetch_rows(self, statement: str, values: Sequence[object] | Mapping[str, object] = ()) -> list[Row]:
        with self._error_translator:
            return self._connection.execute(statement, values).fetchall()

    def get(self, record_id: bytes) -> SignedRecord | None:
        rows = self._fetch_rows(RECORD, {"id": record_id})
        return decode_record_row(rows[0]) if rows else None

    def find_records_about_version(self, version: bytes, kind: str, member: str) -> list[SignedRecord]:
        """The records of one kind by a member that speak of a version."""
        equal = {"kind": kind, "member": member}
        # SQLite takes a negative limit for none.
        values = {**equal, "subject": version, "after": b"", "limit": -1}
        return [
            decode_record_row(row)
            for row in self._fetch_rows(add_conditions(RECORDS_BY_SUBJECT, equal), values)
        ]

    def iter_records(self) -> Iterator[tuple[int, SignedRecord]]:
        """All records, each with its row, in the order in which they were stored."""
        last = 0
        while rows := self._fetch_rows(_SELECT_PAGE, (last,)):
            for row, *record in rows:
                yield row, decode_record_row(tuple(record))
            last = rows[-1][0]

    def list_head_ids(self) -> list[bytes]:
        """The newest version of every slot, in every realm."""
        return [row[0] for row in self._fetch_rows("SELECT DISTINCT actuation FROM heads")]

    def find_latest_rows(self) -> frozenset[int]:
        """The rows that have to stay, because the next records are numbered after them."""
        rows = [row[0] for statement in _NEWEST for row in self._fetch_rows(statement)]
        return frozenset(row for row in rows if row is not None)

    def count_leaves_for_rows(self, rows: Sequence[int]) -> tuple[int, int]:
        """The number of leaves that stand for the records in some rows, and the position after the last of them."""
        count, end = self._fetch_rows(_LEAVES, (str(list(rows)),))[0]
        return count, end

    def count_missing_records(self, position: int) -> int:
        """The number of leaves from a position on whose records are gone."""
        statement = (
            "SELECT count(*) FROM leaves LEFT JOIN records USING (id) WHERE position >= ? AND row IS NULL"
        )
        return int(self._fetch_rows(statement, (position,))[0][0])

    def save_prune_cutoff(self, before: int) -> None:
        """Note that records from before a time are removed, for the answers of `comity uses`."""
        later = "max(CAST(value AS INTEGER), CAST(excluded.value AS INTEGER))"
        statement = f"INSERT INTO facts VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = {later}"  # noqa: S608
        self._fetch_rows(statement, (PRUNED_KEY, str(before)))

    def remove(self, rows: Sequence[int]) -> None:
        """Remove records, a part in each transaction."""
        for first in range(0, len(rows), DELETE_BATCH_SIZE):
            batch = [(row,) for row in rows[first : first + DELETE_BATCH_SIZE]]
            with self._error_translator, self._connection:
                self._connection.execute("BEGIN IMMEDIATE")
                self._connection.executemany("DELETE FROM records WHERE row = ?", batch)

    def remove_orphans(self) -> None:
        """Remove what the store keeps about records that are gone."""
        for name, table in TABLES.items():
            if table.pruning in ("stays", "unneeded"):
                continue
            key = table.pruned_by
            statement = f"DELETE FROM {name} AS pruned WHERE {table.pruning}"  # noqa: S608  our own text
            if key:
                statement += f" AND {key} >= ? AND {key} < ? AND length({key}) > 0"
            ranges: Sequence[Sequence[bytes]] = [*_KEY_RANGES] if key else [()]
            for bounds in ranges:
                with self._error_translator, self._connection:
                    self._connection.execute("BEGIN IMMEDIATE")
                    self._connection.execute(statement, bounds)

    def compact(self) -> bool:
        """Give the free space back to the disk. Returns False if the disk has too little room for the copy."""
        with self._error_translator:
            if shutil.disk_usage(self._path.parent).free < 2 * self._path.stat().st_size:
                return False
            self._connection.execute("VACUUM")
            self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            return True

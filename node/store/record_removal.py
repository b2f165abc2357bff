"""Deletes old records from a stopped node's store and compacts it, for `comity node prune`.

While the node is running, records can only be counted. The caller decides which records to delete. Every transaction
leaves the store consistent, so pruning can be interrupted at any time, and the next run removes the rest.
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
"""The number of records to delete in one transaction, which amounts to a few megabytes."""
_SELECT_PAGE: Final = (
    "SELECT row, id, header, signatures, body FROM records WHERE row > ? ORDER BY row LIMIT 1000"
)
_NEWEST: Final = (
    "SELECT max(row) FROM records",
    "SELECT row, max(own_index) FROM records WHERE own_index IS NOT NULL GROUP BY coalition, log",
)
"""Queries for the rows that must be retained, because new records are numbered after them."""
_LEAVES: Final = """
SELECT count(*), coalesce(max(position) + 1, 0) FROM leaves CROSS JOIN records USING (id)
WHERE +row IN (SELECT value FROM json_each(?))
"""
_KEY_RANGES: Final = list(pairwise([*(bytes([first]) for first in range(256)), b"\xff" * 64]))
"""The key ranges in which rows are deleted, so that no transaction is large."""


class StorePruner:
    """A context manager that opens a store for pruning, or read-only if its node is running.

    If the node is stopped, the store is locked so that no node can start in the meantime. Its schema is also upgraded
    first, as it would be at node startup.

    Attributes:
        locked_store: the open store, or `None` if a node is using it. Records can be removed only if this is set.

    Raises:
        StoreError: if the disk failed.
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
        """Return one member's records of the given kind that are about the asset version `version`."""
        equal = {"kind": kind, "member": member}
        # In SQLite, a negative limit means no limit.
        values = {**equal, "subject": version, "after": b"", "limit": -1}
        return [
            decode_record_row(row)
            for row in self._fetch_rows(add_conditions(RECORDS_BY_SUBJECT, equal), values)
        ]

    def iter_records(self) -> Iterator[tuple[int, SignedRecord]]:
        """Yield every record with its row number, in insertion order."""
        last = 0
        while rows := self._fetch_rows(_SELECT_PAGE, (last,)):
            for row, *record in rows:
                yield row, decode_record_row(tuple(record))
            last = rows[-1][0]

    def list_head_ids(self) -> list[bytes]:
        """Return the ID of the latest version of every asset partition, in every environment."""
        return [row[0] for row in self._fetch_rows("SELECT DISTINCT actuation FROM heads")]

    def find_latest_rows(self) -> frozenset[int]:
        """Return the row numbers of the newest records, which pruning must not delete.

        The store continues its numbering from these records when it adds new ones.
        """
        rows = [row[0] for statement in _NEWEST for row in self._fetch_rows(statement)]
        return frozenset(row for row in rows if row is not None)

    def count_leaves_for_rows(self, rows: Sequence[int]) -> tuple[int, int]:
        """Count the entries in the node's log that belong to the records with the row numbers `rows`.

        Return the count, and the log position just after the last of those entries.
        """
        count, end = self._fetch_rows(_LEAVES, (str(list(rows)),))[0]
        return count, end

    def count_missing_records(self, position: int) -> int:
        """Count the entries in the node's log, from `position` onward, whose records are no longer stored."""
        statement = (
            "SELECT count(*) FROM leaves LEFT JOIN records USING (id) WHERE position >= ? AND row IS NULL"
        )
        return int(self._fetch_rows(statement, (position,))[0][0])

    def save_prune_cutoff(self, before: int) -> None:
        """Record that the records older than `before` have been pruned, so that `comity uses` can report this."""
        later = "max(CAST(value AS INTEGER), CAST(excluded.value AS INTEGER))"
        statement = f"INSERT INTO facts VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = {later}"  # noqa: S608
        self._fetch_rows(statement, (PRUNED_KEY, str(before)))

    def remove(self, rows: Sequence[int]) -> None:
        """Delete the records with the given row numbers, using one transaction per batch."""
        for first in range(0, len(rows), DELETE_BATCH_SIZE):
            batch = [(row,) for row in rows[first : first + DELETE_BATCH_SIZE]]
            with self._error_translator, self._connection:
                self._connection.execute("BEGIN IMMEDIATE")
                self._connection.executemany("DELETE FROM records WHERE row = ?", batch)

    def remove_orphans(self) -> None:
        """Delete the rows in other tables that refer to deleted records."""
        for name, table in TABLES.items():
            if table.pruning in ("stays", "unneeded"):
                continue
            key = table.pruned_by
            statement = f"DELETE FROM {name} AS pruned WHERE {table.pruning}"  # noqa: S608  the SQL is not user input
            if key:
                statement += f" AND {key} >= ? AND {key} < ? AND length({key}) > 0"
            ranges: Sequence[Sequence[bytes]] = [*_KEY_RANGES] if key else [()]
            for bounds in ranges:
                with self._error_translator, self._connection:
                    self._connection.execute("BEGIN IMMEDIATE")
                    self._connection.execute(statement, bounds)

    def compact(self) -> bool:
        """Return unused space to the file system, or return `False` if the disk has no room for the temporary copy."""
        with self._error_translator:
            if shutil.disk_usage(self._path.parent).free < 2 * self._path.stat().st_size:
                return False
            self._connection.execute("VACUUM")
            self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            return True

"""Reads a node's store from outside the node, to take a backup, check the file's integrity, or list records.

These functions read committed data whether or not the node is running, and never modify the store.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import quote

from comity.node.store.rows import decode_record_row
from comity.node.store.sql_statements import RECORDS_BY_KIND, add_conditions
from comity.node.store.state_rows import FactRow
from comity.node.store.translated_errors import StoreErrorTranslator
from comity.protocol.errors import StoreError
from comity.protocol.serialization.envelope import SignedRecord

_NOT_OPENED = "copy closed"
"""The value of the `opened` metadata key in a snapshot. It matches no file, so a program that opens the snapshot
detects that it is a copy.
"""


def write_store_snapshot(store: Path, target: Path) -> None:
    """Copy all of a store's committed data to a new file, leaving out erased data.

    The new file is as large as the store. Writers are not blocked.

    Raises:
        StoreError: if the store doesn't exist, or the new file already exists or can't be written.
    """
    with open_read_only(store) as connection:
        connection.execute("VACUUM INTO ?", (str(target),))
    with StoreErrorTranslator(target), closing(sqlite3.connect(target)) as copy:
        # The database of agent requests has no `facts` table.
        if copy.execute("PRAGMA table_info(facts)").fetchall():
            copy.execute("UPDATE facts SET value = ? WHERE name = 'opened'", (_NOT_OPENED,))
        copy.commit()


@contextmanager
def hold_store_snapshot(store: Path, target: Path) -> Generator[None]:
    """Copy a store to a new file after the `with` block, as the store was when the block began.

    This lets the block copy another store as of nearly the same moment. Writers are not blocked.

    Raises:
        StoreError: if the store doesn't exist, or the new file can't be written.
    """
    with open_read_only(store) as connection:
        # A transaction's first read determines which commits it sees.
        connection.execute("BEGIN")
        connection.execute("SELECT count(*) FROM sqlite_master").fetchall()
        yield
        with StoreErrorTranslator(target), closing(sqlite3.connect(target)) as copy:
            connection.backup(copy)
            copy.execute("PRAGMA journal_mode=DELETE")
            copy.execute("VACUUM")


def has_fact(store: Path, fact: FactRow) -> bool:
    return fact.name in read_facts(store)


def read_facts(store: Path) -> dict[str, str]:
    """Return the facts that a store's file has about itself. A file without tables has none."""
    with open_read_only(store) as connection:
        if not connection.execute("PRAGMA table_info(facts)").fetchall():
            return {}
        return dict(connection.execute("SELECT name, value FROM facts"))


def delete_fact(copy: Path, name: str) -> None:
    """Delete a fact from a copy of a store, which no other connection may have open."""
    if name in read_facts(copy):
        with StoreErrorTranslator(copy), closing(sqlite3.connect(copy)) as connection, connection:
            connection.execute("DELETE FROM facts WHERE name = ?", (name,))


def check_store_integrity(store: Path) -> None:
    """Check every page of a store's file, and raise `StoreError` if the file is corrupted or is not a store."""
    with open_read_only(store) as connection:
        findings = [str(row[0]) for row in connection.execute("PRAGMA quick_check(3)")]
    if findings != ["ok"]:
        raise StoreError(f"The store {store} is corrupted: {'; '.join(findings)}")


def read_records_of_kind(store: Path, kind: str, *, coalition: bytes, member: str) -> list[SignedRecord]:
    """Read all of one member's records of the given kind from a store file, newest first.

    Raises:
        StoreError: if the store doesn't exist or can't be read.
    """
    equal = {"coalition": coalition, "member": member}
    # In SQLite, a negative limit means no limit.
    values = {**equal, "kind": kind, "limit": -1}
    with open_read_only(store) as connection:
        return [
            decode_record_row(row)
            for row in connection.execute(add_conditions(RECORDS_BY_KIND, equal), values)
        ]


@contextmanager
def open_read_only(store: Path) -> Generator[sqlite3.Connection]:
    """Open a read-only connection to a store.

    SQLite errors inside the `with` block are converted to `StoreError`. Other exceptions propagate unchanged.
    """
    with StoreErrorTranslator(store):
        if not store.is_file():
            raise StoreError(
                f"The store {store} does not exist. A node creates its store the first time it runs."
            )
    try:
        with closing(sqlite3.connect(f"file:{quote(str(store.absolute()))}?mode=ro", uri=True)) as connection:
            yield connection
    except sqlite3.Error as exc:
        raise StoreError(f"Error in the store {store}: {exc}") from exc

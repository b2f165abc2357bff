"""Read a node's store from outside of the node: a snapshot for a backup, a check of the file, and records by kind.

These functions read committed data, whether the node runs or not. They change nothing in the store.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.parse import quote

from comity.node.store.rows import decode_record_row
from comity.node.store.sql_statements import RECORDS_BY_KIND, add_conditions
from comity.node.store.translated_errors import StoreErrorTranslator
from comity.protocol.errors import StoreError
from comity.protocol.serialization.envelope import SignedRecord

_NOT_OPENED = "snapshot closed"
"""The fact `opened` in a snapshot. It matches no file, so a program that opens the snapshot knows that it is a copy."""


def write_store_snapshot(store: Path, target: Path) -> None:
    """Write all committed data of a store into a new file, without the erased data.

    The file is as large as the store. Writers do not have to wait.

    Raises:
        StoreError: there is no store, or the new file exists already or cannot be written.
    """
    with open_read_only(store) as connection:
        connection.execute("VACUUM INTO ?", (str(target),))
    with StoreErrorTranslator(target), closing(sqlite3.connect(target)) as copy:
        # The file with the requests of agents has no facts.
        if copy.execute("PRAGMA table_info(facts)").fetchall():
            copy.execute("UPDATE facts SET value = ? WHERE name = 'opened'", (_NOT_OPENED,))
        copy.commit()


def check_store_integrity(store: Path) -> None:
    """Check every page of a file, and raise a `StoreError` if it is damaged or is not a store."""
    with open_read_only(store) as connection:
        findings = [str(row[0]) for row in connection.execute("PRAGMA quick_check(3)")]
    if findings != ["ok"]:
        raise StoreError(f"The store {store} is corrupted: {'; '.join(findings)}")


def read_records_of_kind(store: Path, kind: str, *, coalition: bytes, member: str) -> list[SignedRecord]:
    """All records of a kind by one member, the newest first.

    Raises:
        StoreError: there is no store, or it cannot be read.
    """
    equal = {"coalition": coalition, "member": member}
    # SQLite takes a negative limit for none.
    values = {**equal, "kind": kind, "limit": -1}
    with open_read_only(store) as connection:
        return [
            decode_record_row(row)
            for row in connection.execute(add_conditions(RECORDS_BY_KIND, equal), values)
        ]


@contextmanager
def open_read_only(store: Path) -> Generator[sqlite3.Connection, None, None]:
    """A connection that cannot write. Errors of SQLite become `StoreError`, and others stay as they are."""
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

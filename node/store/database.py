"""Opens and closes a store's SQLite file (WAL), runs and syncs transactions, and notices that it is a copy.

`queries` has what is read and written.
*Durability.* The writing connection uses `synchronous=NORMAL`. A commit then writes to the WAL, which survives the end
of the process. A durable transaction uses `synchronous=FULL`. SQLite then syncs the WAL before the commit returns,
including all earlier commits. The level cannot change inside a transaction, so it is set before the transaction begins.
A test counts the calls to the operating system. `sync` makes earlier commits durable, if others may rely on them.

*Threads.* One connection writes. Another connection reads, and never waits for the disk writes of the first. Each
connection has a lock.

*Exclusion.* One process holds a store, by a lock on a file beside it. A store that was not closed before the machine
went down may lack its newest records. A copied file is a different store. Both get a new incarnation. A copy also
stores the time when it was found to be a copy.
"""

from __future__ import annotations

import secrets
import sqlite3
import threading
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final

from comity.node.store import sql_statements
from comity.node.store.lock import StoreLock, ensure_private_file, read_boot_id
from comity.node.store.rows import INCARNATION_BYTES, Row
from comity.node.store.tables import SCHEMA_VERSION, iter_schema_statements
from comity.node.store.translated_errors import StoreErrorTranslator
from comity.node.store.upgrade import require_schema, upgrade_schema
from comity.protocol.errors import LocalProtocolError, StoreError

BUSY_MS_MAX: Final = 5_000
"""The time that a statement waits for another program that has locked the file, such as a backup."""
WAL_PAGES_MAX: Final = 8_192
"""16 MiB. At this size a commit writes the WAL back into the file, if `maintain` has not done so before."""
PAGE_BYTES: Final = 2_048
"""Half the usual size of a page. A commit writes every page that it changes, about ten for a vote: 24 kB instead of
39 kB. With a quarter of the usual size there are so many pages that they cost noticeable processor time."""
_COPIED_KEY: Final = "copied"
"""The name of a fact that only copies have: the time when the store was found to be a copy."""


class Database:
    """The file of a store, which this process alone uses.

    Args:
        seconds: returns the time in seconds since 1970.
        upgrading: receives the progress in percent while an older store is brought up to date, as in `upgrade`.

    Attributes:
        incarnation: 16 random bytes. The positions of the feed are valid for this incarnation only.
        copied: when this store was found to be a copy, in whole seconds since 1970; 0 if it is not a copy.
            A copy may lack later records of the other store. So new numbers begin above those that may be used
            there (`drafts`). Intents that may be finished there are not resumed (`past_intents`).

    Raises:
        StoreError: another process holds the file, other users can read it, a newer program wrote it, it is not a
            store, or the disk failed.
    """

    def __init__(
        self,
        path: Path,
        seconds: Callable[[], float] = time.time,
        upgrading: Callable[[int], object] = lambda _: None,
    ) -> None:
        self.path = path
        self._clock = seconds
        self._error_translator = StoreErrorTranslator(path)
        self._write_lock = threading.RLock()
        self._read_lock = threading.Lock()
        self._depth = 0
        self._durable = False
        self._batch_failed = False
        self._is_full_sync: bool = False
        self._needs_sync = False
        self._writing_thread: int | None = None
        self._last_counter_values: dict[tuple[str, bytes], int] = {}
        self._closed = False
        self.on_commit: Callable[[float], object] = lambda _: None
        """Called after each commit with its duration in seconds, in the thread that wrote."""
        with self._error_translator, ExitStack() as undo:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = StoreLock(path.with_name(path.name + ".lock"))
            undo.callback(self._lock.release)
            # Only under the lock: closing a descriptor drops every lock of this process on the file.
            ensure_private_file(path)
            self._writer = self._connect()
            undo.callback(self._writer.close)
            self.incarnation = self._initialize_store(upgrading)
            self.copied_at = int(self._read_metadata(_COPIED_KEY) or 0)
            self._reader = self._connect()
            undo.callback(self._reader.close)
            self._reader.execute("PRAGMA query_only=ON")
            undo.pop_all()

    def mark_as_copy(self, at: int) -> None:
        """Mark this store durably as a copy since `at`, for example an empty store that replaces a lost one."""
        with self.open_batch(durable=True):
            self._write_metadata(_COPIED_KEY, str(at))
            self._write_metadata("incarnation", (incarnation := secrets.token_bytes(INCARNATION_BYTES)).hex())
        self.copied_at, self.incarnation = at, incarnation

    # Opening and closing

    def _connect(self) -> sqlite3.Connection:
        with ExitStack() as undo:
            connection = sqlite3.connect(
                self.path, timeout=BUSY_MS_MAX / 1_000, isolation_level=None, check_same_thread=False
            )
            undo.callback(connection.close)
            connection.execute(f"PRAGMA page_size={PAGE_BYTES}")
            (mode,) = connection.execute("PRAGMA journal_mode=WAL").fetchone()
            if mode != "wal":
                raise StoreError(
                    f"Cannot open the store {self.path}: its file system does not support SQLite's"
                    " write-ahead log."
                )
            for pragma in (
                "synchronous=NORMAL",
                # On macOS the ordinary sync stops at the cache of the drive.
                "fullfsync=ON",
                "checkpoint_fullfsync=ON",
                # Erased data is overwritten.
                "secure_delete=ON",
                "trusted_schema=OFF",
                f"wal_autocheckpoint={WAL_PAGES_MAX}",
                # The WAL shrinks again after a large transaction, such as an upgrade.
                f"journal_size_limit={2 * WAL_PAGES_MAX * PAGE_BYTES}",
            ):
                connection.execute(f"PRAGMA {pragma}")
            undo.pop_all()
        return connection

    def _initialize_store(self, on_upgrade_progress: Callable[[int], object]) -> bytes:
        """Create missing tables, check the schema, and note that the store is open. Returns the incarnation."""
        with self.open_batch(durable=True):
            tables = {row[0] for row in self._writer.execute("SELECT name FROM sqlite_master")}
            if not tables:
                self._create_tables()
            elif "facts" not in tables:
                raise StoreError(f"{self.path} is a SQLite database but not a Comity store.")
            schema = self._read_metadata("schema")
            require_schema(self.path, schema)
            if schema != str(SCHEMA_VERSION):
                upgrade_schema(self._writer, int(schema), on_upgrade_progress)
                self._write_metadata("schema", str(SCHEMA_VERSION))
            state = self.path.stat()
            incarnation, opened = (
                bytes.fromhex(self._read_metadata("incarnation")),
                self._read_metadata("opened"),
            )
            inode, boot_id = f"{state.st_ino}", read_boot_id()
            if opened not in (f"{inode} closed", f"{inode} {boot_id}"):
                incarnation = secrets.token_bytes(INCARNATION_BYTES)
                self._write_metadata("incarnation", incarnation.hex())
            if opened and opened.split()[0] != inode:
                self._write_metadata(_COPIED_KEY, str(int(self._clock())))
            self._write_metadata("opened", f"{inode} {boot_id}")
        return incarnation

    def _create_tables(self) -> None:
        for definition in iter_schema_statements():
            self._writer.execute(definition)
        for name, value in (("schema", str(SCHEMA_VERSION)), ("incarnation", ""), ("opened", "")):
            self._write_metadata(name, value)

    def _read_metadata(self, name: str) -> str:
        row = self._execute(sql_statements.METADATA_VALUE, name=name).fetchone()
        if row is None and name == _COPIED_KEY:
            return ""
        if row is None:
            raise StoreError(f"The store {self.path} is missing its `{name}` metadata.")
        return str(row[0])

    def _write_metadata(self, name: str, value: str) -> None:
        self._upsert_row("facts", name=name, value=value)

    def close(self) -> None:
        """Close the store and release its lock. A second call does nothing."""
        with self._write_lock, self._read_lock, self._error_translator:
            if self._closed:
                return
            if self._depth:
                raise LocalProtocolError("cannot close a store inside a batch")
            self._closed = True
            # Lock and connections are released even if the disk is full.
            with ExitStack() as cleanup:
                for release in (self._lock.release, self._writer.close, self._reader.close):
                    cleanup.callback(release)
                with self.open_batch(durable=True):
                    self._write_metadata("opened", f"{self.path.stat().st_ino} closed")

    def checkpoint_wal(self) -> None:
        """Do the maintenance that would otherwise delay a write.

        Call it every few seconds, from a worker thread.
        """
        if self._closed:
            raise StoreError(f"The store {self.path} is closed.")
        # On a connection of its own, so that neither readers nor writers wait while pages are copied.
        with self._error_translator, closing(self._connect()) as connection:
            connection.execute("PRAGMA wal_checkpoint(PASSIVE)")

    def sync(self) -> None:
        """Put all commits on the disk, if one that was not durable has added to the log or to the feed.

        The log has all that this node signs, and peers remember their positions in the feed.
        """
        if self._needs_sync:
            with self.open_batch(durable=True):
                # SQLite syncs only for a commit that changes a page.
                self._write_metadata("synced", secrets.token_hex(8))
            self._needs_sync = False

    # Transactions

    @contextmanager
    def open_batch(self, *, durable: bool = False) -> Generator[None, None, None]:
        """Write all changes inside the batch together. If an exception leaves the batch, none of them is written.

        Only the thread that opened the batch writes meanwhile. Calls inside may not be more durable than the batch.
        If a write inside fails, the whole batch fails, even if the exception was caught.
        """
        with self._write_lock, self._error_translator:
            if self._depth:
                yield from self._run_nested_batch(durable=durable)
                return
            self._begin(durable=durable)
            try:
                yield
                if self._batch_failed:
                    raise LocalProtocolError(
                        "a write in this batch failed, so the whole batch is rolled back"
                    )
                began = time.perf_counter()
                self._writer.execute("COMMIT")
                self.on_commit(time.perf_counter() - began)
            except BaseException:
                # The counters are ahead of the rows, which were not written.
                self._last_counter_values.clear()
                if self._writer.in_transaction:
                    self._writer.execute("ROLLBACK")
                raise
            finally:
                self._depth = 0
                self._writing_thread = None

    def _begin(self, *, durable: bool) -> None:
        if durable is not self._is_full_sync:
            self._writer.execute(f"PRAGMA synchronous={'FULL' if durable else 'NORMAL'}")
            self._is_full_sync = durable
        self._writer.execute("BEGIN IMMEDIATE")
        self._depth, self._durable, self._batch_failed = 1, durable, False
        self._writing_thread = threading.get_ident()

    def _run_nested_batch(self, *, durable: bool) -> Generator[None, None, None]:
        if durable and not self._durable:
            raise LocalProtocolError("cannot make a durable write inside a non-durable batch")
        self._depth += 1
        try:
            yield
        except BaseException:
            self._batch_failed = True
            raise
        finally:
            self._depth -= 1

    def _execute(self, statement: str, /, **values: Any) -> sqlite3.Cursor:
        """Run a statement on the writing connection."""
        return self._writer.execute(statement, values)

    @contextmanager
    def _acquire_read_connection(self) -> Generator[sqlite3.Connection, None, None]:
        """The connection to read from. A thread with an open batch reads from its own connection, with its changes."""
        with self._error_translator:
            if self._writing_thread == threading.get_ident():
                yield self._writer
            else:
                with self._read_lock:
                    yield self._reader

    def _fetch_rows(self, statement: str, /, **values: Any) -> list[Row]:
        with self._acquire_read_connection() as connection:
            return connection.execute(statement, values).fetchall()

    def _increment_counter(
        self, counter: str, scope: bytes, statement: str, *, first: int, **values: Any
    ) -> int:
        """The next number of a counter without gaps: `first`, or one more than the highest number in the table."""
        last = self._last_counter_values.get((counter, scope))
        if last is None:
            (highest,) = self._execute(statement, **values).fetchone()
            last = first - 1 if highest is None else int(highest)
        self._last_counter_values[counter, scope] = last + 1
        return last + 1

    def _upsert_row(self, table: str, **columns: Any) -> None:
        sql_statements.upsert_row(self._writer, table, columns)

"""Opens and closes a store's SQLite file, runs its transactions, and detects when the file has been copied.

The file uses a write-ahead log (WAL). The queries themselves are in `node/store/queries.py`.

*Durability.* The write connection uses `synchronous=NORMAL`, so a commit is written to the WAL and survives a process
crash. A durable transaction uses `synchronous=FULL`, so SQLite syncs the WAL, including all earlier commits, before the
commit returns. `synchronous` can't change inside a transaction, so it is set before the transaction begins. A test
checks the syncs by counting system calls. `Database.sync` makes earlier commits durable if other nodes may rely on
them.

*Threads.* One connection writes. A second connection reads, and never waits for the first one's disk writes. Each
connection has its own lock.

*Exclusive access.* A lock file next to the store ensures that only one process uses the store.

*Crashes and copies.* Each peer remembers how far it has read this store's records. That position is unreliable in two
cases: if the machine went down while the store was open, which may lose the newest records, and if the file was copied.
The store then gets a new random ID, called its incarnation, which tells peers to start over. For a copy, the store also
records when the copy was detected.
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
"""How long a statement waits for another program, such as a backup tool, that has locked the file."""
WAL_PAGES_MAX: Final = 8_192
"""The WAL size (16 MiB) at which a commit checkpoints the WAL into the main file, unless `checkpoint_wal` has already
done so.
"""
PAGE_BYTES: Final = 2_048
"""Half of SQLite's usual page size. A commit writes every page that it changes, which is about ten pages for a vote, so
this size writes 24 kB instead of 39 kB. At a quarter of the usual size, the number of pages would cost noticeable CPU
time.
"""
_COPIED_KEY: Final = "copied"
"""The metadata key for the time at which the store was detected to be a copy. Only copies have this key."""


class Database:
    """A store's SQLite file, opened for exclusive use by this process.

    A store that was copied from another file may lack records that were later added to the original. The node therefore
    gives new asset versions higher version numbers than any that the original may have used (see
    `node/intents/drafting/drafts.py`). It also doesn't resume intents that may have been finished in the original (see
    `node/core/past_intents.py`).

    Args:
        clock: a function that returns the current Unix time in seconds.
        on_upgrade_progress: a callback that receives the percentage completed while `upgrade_schema` migrates an older
            store.

    Attributes:
        incarnation: 16 random bytes that identify this instance of the store. Peers remember how far they have read
            this node's records, and those positions are valid only while this value stays the same.
        copied_at: the Unix time at which this store was detected to be a copy, or 0 if it is not a copy.

    Raises:
        StoreError: if the disk failed or the file is unusable. The file is unusable if another process has it open,
            other users can read it, a newer version of Comity wrote it, or it is not a store.
    """

    def __init__(
        self,
        path: Path,
        clock: Callable[[], float] = time.time,
        on_upgrade_progress: Callable[[int], object] = lambda _: None,
    ) -> None:
        self.path = path
        self._clock = clock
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
        """A callback that runs in the writing thread after each commit, and receives the commit's duration in seconds.
        """
        with self._error_translator, ExitStack() as undo:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock = StoreLock(path.with_name(path.name + ".lock"))
            undo.callback(self._lock.release)
            # This must happen under the lock, because closing a descriptor drops all of this process's locks on the
            # file.
            ensure_private_file(path)
            self._writer = self._connect()
            undo.callback(self._writer.close)
            self.incarnation = self._initialize_store(on_upgrade_progress)
            self.copied_at = int(self._read_metadata(_COPIED_KEY) or 0)
            self._reader = self._connect()
            undo.callback(self._reader.close)
            self._reader.execute("PRAGMA query_only=ON")
            undo.pop_all()

    def mark_as_copy(self, at: int) -> None:
        """Durably mark this store as a copy as of the time `at`, for example when it replaces a lost store."""
        with self.open_batch(durable=True):
            self._write_metadata(_COPIED_KEY, str(at))
            self._write_metadata("incarnation", (incarnation := secrets.token_bytes(INCARNATION_BYTES)).hex())
        self.copied_at = at
        self.incarnation = incarnation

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
                # On macOS, an ordinary fsync doesn't flush the drive's cache.
                "fullfsync=ON",
                "checkpoint_fullfsync=ON",
                # Overwrite deleted data.
                "secure_delete=ON",
                "trusted_schema=OFF",
                f"wal_autocheckpoint={WAL_PAGES_MAX}",
                # Let the WAL shrink again after a large transaction, such as an upgrade.
                f"journal_size_limit={2 * WAL_PAGES_MAX * PAGE_BYTES}",
            ):
                connection.execute(f"PRAGMA {pragma}")
            undo.pop_all()
        return connection

    def _initialize_store(self, on_upgrade_progress: Callable[[int], object]) -> bytes:
        """Create or upgrade the tables, mark the store as open, and return its incarnation ID.

        The incarnation ID is a random value that identifies this instance of the store. It changes if the store was
        copied, or if it was not closed before the machine restarted.
        """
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
            inode = f"{state.st_ino}"
            boot_id = read_boot_id()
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
        """Close the store and release its lock. Calling this method again has no effect."""
        with self._write_lock, self._read_lock, self._error_translator:
            if self._closed:
                return
            if self._depth:
                raise LocalProtocolError("cannot close a store inside a batch")
            self._closed = True
            # Release the lock and the connections even if the disk is full.
            with ExitStack() as cleanup:
                for release in (self._lock.release, self._writer.close, self._reader.close):
                    cleanup.callback(release)
                with self.open_batch(durable=True):
                    self._write_metadata("opened", f"{self.path.stat().st_ino} closed")

    def checkpoint_wal(self) -> None:
        """Checkpoint the write-ahead log now, so that a later write isn't delayed by doing so.

        Call this method every few seconds, and never while another thread may commit. Before version 3.51.3, SQLite can
        corrupt a database if a checkpoint runs during a commit.
        """
        if self._closed:
            raise StoreError(f"The store {self.path} is closed.")
        # Use a separate connection, so that neither readers nor writers wait while pages are copied.
        with self._error_translator, closing(self._connect()) as connection:
            connection.execute("PRAGMA wal_checkpoint(PASSIVE)")

    def sync(self) -> None:
        """Sync all commits to disk, if the store has an unsynced record that other nodes may rely on.

        Other nodes rely on two groups of records. One is the node's append-only log, which contains everything that the
        node signs. The other is the list of records that peers download in order, because each peer remembers its
        position in that list.
        """
        if self._needs_sync:
            with self.open_batch(durable=True):
                # SQLite syncs only if the commit changes a page.
                self._write_metadata("synced", secrets.token_hex(8))
            self._needs_sync = False

    # Transactions

    @contextmanager
    def open_batch(self, *, durable: bool = False) -> Generator[None]:
        """Group the writes in a `with` block into one transaction, which is rolled back if the block raises.

        While the batch is open, only the thread that opened it can write. A non-durable batch can't contain a durable
        write. If any write in the batch fails, the whole batch fails, even if the exception was caught.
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
                # The cached counters are ahead of the rows, which were never written.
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
        self._depth = 1
        self._durable = durable
        self._batch_failed = False
        self._writing_thread = threading.get_ident()

    def _run_nested_batch(self, *, durable: bool) -> Generator[None]:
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
        """Execute a SQL statement on the write connection."""
        return self._writer.execute(statement, values)

    @contextmanager
    def _acquire_read_connection(self) -> Generator[sqlite3.Connection]:
        """Yield the connection to use for a read.

        A thread that has a batch open gets the write connection, so that it sees its own uncommitted changes.
        """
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
        """Increment one of the store's gapless counters, and return the new value.

        Counters are cached in memory. The first call for a counter runs the SQL query `statement` to find the highest
        value in the database. If the query finds none, the counter starts at `first`.
        """
        last = self._last_counter_values.get((counter, scope))
        if last is None:
            (highest,) = self._execute(statement, **values).fetchone()
            last = first - 1 if highest is None else int(highest)
        self._last_counter_values[counter, scope] = last + 1
        return last + 1

    def _upsert_row(self, table: str, **columns: Any) -> None:
        sql_statements.upsert_row(self._writer, table, columns)

"""Opens short-lived connections to the DuckDB store's database file, and sets the file's permissions.

DuckDB allows one writing process at a time, and no other process can read in the meantime. A connection is therefore
open only during a read or a write. A process that finds the file in use waits for up to `busy_max_s` seconds. This is
the only module that translates DuckDB's exceptions.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import importlib.util
import os
import re
import threading
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final, TypeAlias

from comity.protocol.errors import ConfigError
from comity.steps.storage.disk.file_system import (
    GROUP_MODES,
    PRIVATE_MODES,
    PermissionModes,
    copy_permissions,
    set_mode,
)
from comity.steps.storage.duckdb.attaching import connect
from comity.steps.storage.interfaces import FileError, translate_disk_errors

Connection: TypeAlias = Any
"""A `duckdb.DuckDBPyConnection`. DuckDB's types are used only inside the DuckDB-specific modules."""

BUSY_MAX_S: Final = 60.0
"""The default time to wait for a database that another process has open. Writing a large version takes seconds."""
BUSY_LIMIT_S: Final = 3_600.0
"""The largest allowed `busy_max_s`, which equals the longest time that a step may wait for its decision."""
_PAUSE_S: Final = 0.01
_PAUSE_MAX_S: Final = 0.5
"""The longest pause between connection attempts. The pause doubles after each attempt, so that a free file is opened
quickly and a busy file is cheap to poll.
"""
_RESERVED_CATALOGS: Final = frozenset({"main", "system", "temp"})
_WAL_SUFFIX: Final = ".wal"
"""The suffix of the write-ahead log (WAL), the file next to a database that DuckDB writes changes to first."""

_SETTINGS: Final = {
    # Prevent a database's content, even if malicious, from loading code. `connect` also blocks access to other files.
    "autoinstall_known_extensions": "false",
    "autoload_known_extensions": "false",
    # Rows must be read in the order in which they were written, because a version's digest depends on row order.
    "preserve_insertion_order": "true",
    # Let other programs open a new database with an older DuckDB release, down to the oldest that Comity supports.
    "storage_compatibility_version": "v1.3.0",
}
_SAFE_ERROR_TYPES: Final = ("IOException", "ConnectionException", "CatalogException", "PermissionException")
"""The DuckDB errors whose messages mention only files and tables. Other messages may contain data values, so they are
not shown.
"""
_DISK_FULL: Final = os.strerror(errno.ENOSPC)
_LOCKED_PATTERN: Final = re.compile(r"Could not set lock on file")
_ALREADY_OPEN_MESSAGE: Final = "Unique file handle conflict"
_LOCK_HOLDER_PATTERN: Final = re.compile(r"PID (\d+)")

_database_locks_guard: Final = threading.Lock()
_database_locks: Final[dict[Path, threading.Lock]] = {}
"""One lock per database file, because a process can have a database open in only one mode at a time."""
_held_connections: Final[dict[tuple[Path, int], Connection]] = {}
"""The connections that `hold_duckdb` keeps open, by database file and thread."""


class DatabaseBusyError(FileError):
    """The database is in use by another process, thread or connection."""

    retryable = True


def require_duckdb() -> Any:
    """Import and return `duckdb`, or raise `ConfigError` with installation instructions if it is missing."""
    if importlib.util.find_spec("duckdb") is None:
        raise ConfigError(
            "Storing tables in DuckDB requires the duckdb package. Install the extras from the same source"
            " as Comity: pip install '/path/to/comity[tables,duckdb]'"
        )
    return importlib.import_module("duckdb")


@contextlib.contextmanager
def open_duckdb(
    path: Path, *, writes: bool, busy_max_s: float = BUSY_MAX_S, group: bool = False
) -> Generator[Connection]:
    """Open a DuckDB database file and yield a connection that is closed when the context exits.

    If `writes` is true and the file doesn't exist, it is created.

    Args:
        group: whether the file's Unix group may read it.

    Raises:
        DatabaseBusyError: if the database is still in use after `busy_max_s` seconds.
        `FileError`: if the database cannot be opened, read, or written.
        `ConfigError`: if DuckDB is not installed.
    """
    duckdb = require_duckdb()
    deadline = time.monotonic() + busy_max_s
    path = path.absolute()
    if not writes and (held := _held_connections.get((path, threading.get_ident()))) is not None:
        with translate_duckdb_errors(path):
            yield held
        return
    with _acquire_database_lock(path, busy_max_s), translate_duckdb_errors(path):
        modes = GROUP_MODES if group else PRIVATE_MODES
        connection = _connect_when_free(duckdb, path, deadline, busy_max_s, modes, writes=writes)
        try:
            yield connection
        finally:
            if writes:
                _remove_empty_wal(path)
            connection.close()


@contextlib.contextmanager
def hold_duckdb(path: Path) -> Generator[None]:
    """Keep writers out of a database during the block. This thread's reads take turns on one connection."""
    key = (path.absolute(), threading.get_ident())
    with open_duckdb(path, writes=False) as connection:
        _held_connections[key] = connection
        try:
            yield
        finally:
            _held_connections.pop(key, None)


@contextlib.contextmanager
def translate_duckdb_errors(path: Path) -> Generator[None]:
    """Convert DuckDB errors raised inside the context to a `FileError` that includes the database path."""
    try:
        yield
    except require_duckdb().Error as exc:
        raise FileError(f"{path}: {_format_redacted_error(exc)}") from None


def get_catalog_name(path: Path) -> str:
    """Return DuckDB's catalog name for a database file, which is the first dot-separated part of the file name.

    DuckDB appends `_db` if that name is reserved.
    """
    name = next((part for part in path.name.split(".") if part), "")
    return f"{name}_db" if name.casefold() in _RESERVED_CATALOGS else name


def fetch_all_rows(connection: Connection, sql: str, *parameters: object) -> list[tuple[Any, ...]]:
    """Run a query and return all of its rows, because a partially fetched result would block the connection."""
    rows: list[tuple[Any, ...]] = connection.execute(sql, list(parameters)).fetchall()
    return rows


@contextlib.contextmanager
def run_in_transaction(connection: Connection) -> Generator[None]:
    """Run the enclosed statements in one transaction, which commits on success and rolls back on an exception.

    When the context exits, either all of the changes are on disk or none of them are.
    """
    connection.execute("BEGIN TRANSACTION")
    try:
        yield
    except BaseException:
        connection.execute("ROLLBACK")
        raise
    connection.execute("COMMIT")


def _connect_when_free(
    duckdb: Any, path: Path, deadline: float, busy_max_s: float, modes: PermissionModes, *, writes: bool
) -> Connection:
    pause = _PAUSE_S
    while True:
        try:
            return _connect(duckdb, path, modes, writes=writes)
        except duckdb.Error as exc:
            text = str(exc)
            if isinstance(exc, duckdb.ConnectionException) or _ALREADY_OPEN_MESSAGE in text:
                raise DatabaseBusyError(
                    f"{path} is already open through another connection in this process, so the IO manager"
                    " cannot open it. Close that connection before the step returns."
                ) from None
            if not _LOCKED_PATTERN.search(text):
                raise
            if time.monotonic() + pause > deadline:
                holder = _LOCK_HOLDER_PATTERN.search(text)
                pid_suffix = f" (PID {holder[1]})" if holder else ""
                raise DatabaseBusyError(
                    f"{path} has been locked by another process{pid_suffix} for more than {busy_max_s:g} s, and"
                    " DuckDB allows only one process to write at a time. Close the database in that"
                    " process, or increase the IO manager's `busy_max_s`."
                ) from None
        time.sleep(pause)
        pause = min(2 * pause, _PAUSE_MAX_S)


def _connect(duckdb: Any, path: Path, modes: PermissionModes, *, writes: bool) -> Connection:
    is_new = writes and not path.exists()
    if is_new:
        with translate_disk_errors(f"Cannot create {path}"):
            path.parent.mkdir(modes.folder, parents=True, exist_ok=True)
    wal_path = _get_wal_path(path)
    with translate_disk_errors(f"Cannot set the permissions of {path}"):
        if wal_path.exists():
            # The WAL was left by a process that exited before DuckDB had moved all rows into the database.
            copy_permissions(wal_path, path)
        connection = connect(duckdb, path, get_catalog_name(path), _SETTINGS, writes=writes)
        if writes:
            if is_new:
                set_mode(path, modes.file)
            elif modes is GROUP_MODES:
                copy_permissions(path, path, minimum_mode=GROUP_MODES.file)
            # The WAL contains rows, and DuckDB would create it world-readable. Create it first, because DuckDB reuses
            # an existing file.
            wal_path.touch(PRIVATE_MODES.file)
            copy_permissions(wal_path, path)
    return connection


def _get_wal_path(path: Path) -> Path:
    return path.with_name(path.name + _WAL_SUFFIX)


def _remove_empty_wal(path: Path) -> None:
    """Delete the write-ahead log if it is empty. Call this only while no other process can open the database."""
    wal_path = _get_wal_path(path)
    with contextlib.suppress(OSError):
        if wal_path.stat().st_size == 0:
            wal_path.unlink()


@contextlib.contextmanager
def _acquire_database_lock(path: Path, busy_max_s: float) -> Generator[None]:
    with _database_locks_guard:
        lock = _database_locks.setdefault(path, threading.Lock())
    if not lock.acquire(timeout=busy_max_s):
        raise DatabaseBusyError(
            f"{path} has been in use by another thread for more than {busy_max_s:g} s. Increase the IO"
            " manager's `busy_max_s`."
        )
    try:
        yield
    finally:
        lock.release()


def _format_redacted_error(exc: Exception) -> str:
    """Format a DuckDB error as one line, omitting any text that could contain data values."""
    kind = type(exc).__name__
    if _DISK_FULL in str(exc):
        # Match on the message, because DuckDB reports a full disk with several exception types.
        return f"DuckDB error: {_DISK_FULL}"
    if kind not in _SAFE_ERROR_TYPES:
        return f"DuckDB error ({kind})"
    return f"DuckDB error: {str(exc).partition(chr(10))[0]}"

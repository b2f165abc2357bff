"""Dagster's SQLite databases in the process of the tests: the same statements, without what Dagster repeats.

Dagster makes a SQLAlchemy engine for each connection, so it compiles each statement anew, and it reads all its
migrations for each instance and each run. Here the engines share what is compiled. They do not wait for the disk: no
test in this process is about a loss of power.
"""

from __future__ import annotations

import functools
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any, Final

import pytest
import sqlalchemy as db
from alembic.config import Config
from alembic.script import ScriptDirectory
from dagster._core.storage.event_log import in_memory as events_in_memory
from dagster._core.storage.event_log.schema import SqlEventLogStorageMetadata
from dagster._core.storage.event_log.sqlite import sqlite_event_log
from dagster._core.storage.runs import in_memory as runs_in_memory
from dagster._core.storage.runs.schema import RunStorageSqlMetadata
from dagster._core.storage.runs.sqlite import sqlite_run_storage
from dagster._core.storage.schedules.sqlite import sqlite_schedule_storage

MODULES: Final = (
    events_in_memory,
    runs_in_memory,
    sqlite_event_log,
    sqlite_run_storage,
    sqlite_schedule_storage,
)
STATEMENTS_MAX: Final = 5_000


@contextmanager
def quick_databases() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ScriptDirectory, "from_config", _migrations(ScriptDirectory.from_config))
        for module in MODULES:
            patch.setattr(module, "create_engine", _engine_of)
        patch.setattr(events_in_memory, "SqlEventLogStorageMetadata", _Tables(SqlEventLogStorageMetadata))
        patch.setattr(runs_in_memory, "RunStorageSqlMetadata", _Tables(RunStorageSqlMetadata))
        for module in (events_in_memory, runs_in_memory):
            # Nothing migrates a database in memory.
            patch.setattr(module, "stamp_alembic_rev", lambda *_: None)
        patch.setattr(events_in_memory.InMemoryEventLogStorage, "_connect", _events)
        patch.setattr(runs_in_memory.InMemoryRunStorage, "connect", lambda runs: runs._engine.begin())
        yield


@contextmanager
def _events(storage: events_in_memory.InMemoryEventLogStorage) -> Iterator[db.Connection]:
    with storage._db_lock, storage._engine.begin() as connection:
        yield connection


class _Tables:
    """The empty tables of a new database in memory. They are created once, and then copied."""

    def __init__(self, described: db.MetaData) -> None:
        self._described = described
        self._empty = b""

    def create_all(self, connection: db.Connection) -> None:
        database = connection.connection.driver_connection
        if not self._empty:
            self._described.create_all(connection)
            self._empty = database.serialize()
            return
        with closing(sqlite3.connect(":memory:")) as empty:
            empty.deserialize(self._empty)
            empty.backup(database)


def _migrations(read: Any) -> Any:
    known = dict[str | None, ScriptDirectory]()

    def read_once(config: Config) -> ScriptDirectory:
        place = config.get_main_option("script_location")
        if place not in known:
            known[place] = read(config)
        return known[place]

    return read_once


_kept = dict[str, db.Engine]()


def _engine_of(url: str, *, poolclass: Any, connect_args: Mapping[str, float] | None = None) -> db.Engine:
    if url not in _kept:
        options = {**(connect_args or {}), "check_same_thread": False}
        made = db.create_engine(url, poolclass=db.QueuePool, connect_args=options)
        if "mode=memory" in url:
            # Dagster would set this anew for each statement.
            db.event.listen(made, "connect", lambda opened, _: opened.execute("PRAGMA foreign_keys=ON"))
        else:
            # Dagster disposes of such an engine after each event.
            made.dispose = lambda: None
        # Statements are compiled for a dialect, and are found by it.
        made.dialect = made.pool._dialect = _first().dialect
        made._compiled_cache = _first()._compiled_cache
        db.event.listen(made, "connect", _without_waiting)
        _kept[url] = made
    return _kept[url]


def close_databases() -> None:
    """Close what was opened since the last time."""
    while _kept:
        _kept.popitem()[1].pool.dispose()


@functools.cache
def _first() -> db.Engine:
    made = db.create_engine("sqlite://", query_cache_size=STATEMENTS_MAX)
    with made.connect():
        # Its first connection tells the dialect what this SQLite can do.
        return made


def _without_waiting(connection: sqlite3.Connection, _: object) -> None:
    connection.execute("PRAGMA synchronous=OFF")

"""Speeds up Dagster's SQLite databases in the test process, without changing the statements that they run.

Dagster creates a SQLAlchemy engine for each connection, so it recompiles every statement. It also reads all its
migrations for each instance and each run. With this module, the engines share their compiled statements. They also skip
disk syncs, because no test in this process simulates a power loss.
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
def speed_up_dagster_databases() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ScriptDirectory, "from_config", _cache_migrations(ScriptDirectory.from_config))
        for module in MODULES:
            patch.setattr(module, "create_engine", _get_or_create_engine)
        patch.setattr(
            events_in_memory, "SqlEventLogStorageMetadata", _CachedSchema(SqlEventLogStorageMetadata)
        )
        patch.setattr(runs_in_memory, "RunStorageSqlMetadata", _CachedSchema(RunStorageSqlMetadata))
        for module in (events_in_memory, runs_in_memory):
            # An in-memory database is never migrated.
            patch.setattr(module, "stamp_alembic_rev", lambda *_: None)
        patch.setattr(events_in_memory.InMemoryEventLogStorage, "_connect", _connect_event_log)
        patch.setattr(runs_in_memory.InMemoryRunStorage, "connect", lambda runs: runs._engine.begin())
        yield


@contextmanager
def _connect_event_log(storage: events_in_memory.InMemoryEventLogStorage) -> Iterator[db.Connection]:
    with storage._db_lock, storage._engine.begin() as connection:
        yield connection


class _CachedSchema:
    """A stand-in for SQLAlchemy metadata that creates the empty tables once and copies them into new databases."""

    def __init__(self, metadata: db.MetaData) -> None:
        self._metadata = metadata
        self._empty = b""

    def create_all(self, connection: db.Connection) -> None:
        database = connection.connection.driver_connection
        if not self._empty:
            self._metadata.create_all(connection)
            self._empty = database.serialize()
            return
        with closing(sqlite3.connect(":memory:")) as empty:
            empty.deserialize(self._empty)
            empty.backup(database)


def _cache_migrations(read: Any) -> Any:
    cache = dict[str | None, ScriptDirectory]()

    def load_cached_scripts(config: Config) -> ScriptDirectory:
        location = config.get_main_option("script_location")
        if location not in cache:
            cache[location] = read(config)
        return cache[location]

    return load_cached_scripts


_engines_by_url = dict[str, db.Engine]()


def _get_or_create_engine(
    url: str, *, poolclass: Any, connect_args: Mapping[str, float] | None = None
) -> db.Engine:
    if url not in _engines_by_url:
        options = {**(connect_args or {}), "check_same_thread": False}
        engine = db.create_engine(url, poolclass=db.QueuePool, connect_args=options)
        if "mode=memory" in url:
            # Dagster would otherwise set this pragma again for every statement.
            db.event.listen(engine, "connect", lambda opened, _: opened.execute("PRAGMA foreign_keys=ON"))
        else:
            # Dagster disposes of file-based engines after every event.
            engine.dispose = lambda: None
        # Compiled statements are cached by dialect, so all engines must share one dialect object.
        engine.dialect = engine.pool._dialect = _get_template_engine().dialect
        engine._compiled_cache = _get_template_engine()._compiled_cache
        db.event.listen(engine, "connect", _disable_sync)
        _engines_by_url[url] = engine
    return _engines_by_url[url]


def close_databases() -> None:
    """Close all database connections that were opened since the previous call."""
    while _engines_by_url:
        _engines_by_url.popitem()[1].pool.dispose()


@functools.cache
def _get_template_engine() -> db.Engine:
    engine = db.create_engine("sqlite://", query_cache_size=STATEMENTS_MAX)
    with engine.connect():
        # The first connection lets the dialect detect the features of this SQLite version.
        return engine


def _disable_sync(connection: sqlite3.Connection, _: object) -> None:
    connection.execute("PRAGMA synchronous=OFF")

"""Lets the sources of one delivery read their tables from the same snapshot of a database."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress

from comity.steps.engines.engine_base import Engine
from comity.steps.engines.table import Table
from comity.steps.export.database_urls import get_duckdb_path, open_engine
from comity.steps.storage.duckdb.connection import hold_duckdb


class SharedSnapshot:
    """One state of several tables in PostgreSQL or DuckDB. Snowflake has no snapshot that outlasts a statement.

    The snapshot starts when the first rows are read, so that nothing is locked during the wait for the first permit.
    Until `close`, a reload of these tables has to wait. Any other connection to them could in turn wait for that reload
    forever, so all of the job's sources in this database must connect through this object.
    """

    def __init__(self, url: str, tables: Sequence[str]) -> None:
        self._url = url
        self._tables = [Table(table, "unused") for table in tables]
        self._stack = ExitStack()
        self._engine: Engine | None = None

    def start(self) -> None:
        """Lock all of the tables, and take the snapshot, unless that has been done."""
        if self._engine is not None:
            return
        with ExitStack() as stack:
            if (path := get_duckdb_path(self._url)) is not None:
                stack.enter_context(hold_duckdb(path))
            engine = stack.enter_context(open_engine(self._url))
            names = [table.split_name(engine.resolve_unquoted_name) for table in self._tables]
            with engine.translate_errors("Cannot lock the delivery's tables", hide_values=True):
                stack.enter_context(engine.hold_snapshot(list(map(engine.quote_table_name, names))))
            self._engine = engine
            self._stack = stack.pop_all()

    @contextmanager
    def connect(self) -> Generator[Engine]:
        """Yield the snapshot's engine or, before the snapshot has started, a separate one."""
        if self._engine is not None:
            yield self._engine
            return
        with open_engine(self._url) as engine:
            yield engine

    def close(self) -> None:
        """Release the tables. The next read starts a new snapshot."""
        self._engine = None
        # Nothing was written, so a lost connection no longer matters.
        with suppress(Exception):
            self._stack.close()

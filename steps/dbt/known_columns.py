"""Lists the columns of a dbt model's inputs in as few statements as possible, to trace the model's column lineage."""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence
from contextlib import ExitStack, suppress

from comity.libraries.sql_tracing.columns import SqlSources, remove_quotes
from comity.libraries.sql_tracing.sources import trace_column_sources
from comity.steps.dbt.adapters import RemoteEngine
from comity.steps.engines.engine_base import Engine


class KnownColumns:
    """The column names of the tables that a dbt process has built or described. dbt's threads can share an instance."""

    def __init__(self) -> None:
        self._columns: dict[str, list[str]] = {}
        self._locks: dict[str, threading.Lock] = {}

    def update(self, table: str, names: Collection[str]) -> None:
        self._columns[remove_quotes(table)] = list(names)

    def find(self, table: str) -> list[str] | None:
        return self._columns.get(remove_quotes(table))

    def trace_query(self, engine: Engine, sql: str) -> SqlSources:
        """Trace a query's column lineage, and describe the unknown tables that it reads in a single statement."""
        missing: dict[str, str] = {}

        def look_up(_: tuple[str, ...], table: str) -> list[str] | None:
            key = remove_quotes(table)
            if (names := self._columns.get(key)) is None:
                missing[key] = table
            return names

        sources = trace_column_sources(sql, engine.parser, look_up, with_tables=True)
        if not missing:
            return sources
        with ExitStack() as locks:
            # Wait for any thread that is describing one of these tables. The fixed order prevents deadlocks.
            for key in sorted(missing):
                locks.enter_context(self._locks.setdefault(key, threading.Lock()))
            self._describe(engine, [table for key, table in missing.items() if key not in self._columns])
        # If a table is still unknown, the `KeyError` makes the lineage incomplete.
        return trace_column_sources(
            sql, engine.parser, lambda _, table: self._columns[remove_quotes(table)], with_tables=True
        )

    def _describe(self, engine: Engine, tables: Sequence[str]) -> None:
        """Store the columns of the tables, up to the first table that the warehouse can't describe."""
        if len(tables) > 1 and isinstance(engine, RemoteEngine):
            # The combined statement can exceed a limit on columns or joins, and each driver has its own exceptions.
            with suppress(Exception):
                columns = dict(zip(tables, engine.describe_tables(tables), strict=True))
                for table, names in columns.items():
                    self.update(table, names)
                return
        with suppress(Exception):
            for table in tables:
                self.update(table, engine.get_column_types(table))

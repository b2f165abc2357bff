"""Runs Comity's own SQL statements through a dbt adapter, on the calling thread's connection.

With DuckDB and PostgreSQL, the statements run in dbt's transaction and don't appear in dbt's log. With other adapters,
including Spark, Comity asks dbt to run each statement, because those adapters can connect in many different ways.
Comity only reads data through those adapters.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Any, Final

from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.adapters.generic_dbapi import GenericDbApiEngine
from comity.steps.engines.adapters.postgresql import PostgreSQLEngine
from comity.steps.engines.adapters.spark import SparkEngine
from comity.steps.engines.engine_base import Engine

DIRECT_DRIVER_ADAPTERS: Final = ("duckdb", "postgres")
"""The dbt adapters whose database driver Comity uses directly. Only with these can Comity mask values, remove data from
an existing table, and load a table's rows.
"""
_ENUM_TYPES_SQL: Final = "select oid, typarray from pg_type where typtype = 'e'"


def create_dbt_engine(adapter: Any) -> Engine:
    if adapter.type() not in DIRECT_DRIVER_ADAPTERS:
        return _DbtSparkEngine(adapter) if adapter.type() == "spark" else _DbtGenericEngine(adapter)
    handle = adapter.connections.get_thread_connection().handle
    return _DbtPostgreSQLEngine(handle) if adapter.type() == "postgres" else DuckDBEngine(handle.cursor())


class _DbtPostgreSQLEngine(PostgreSQLEngine):
    def get_enum_replacement_types(self, rows: str) -> dict[str, str]:
        """Map each enum column to the type that replaces it in a masked dbt model: `text`, or `text[]` for an array.

        The type can be changed because dbt builds a masked model as a new table.
        """
        columns, enums = self.get_column_types(rows), dict[str | None, str]()
        for enum, array in self.run(_ENUM_TYPES_SQL):
            enums |= {self._type_names.get(enum): "text", self._type_names.get(array): "text[]"}
        return {name: enums[type_name] for name, type_name in columns.items() if type_name in enums}


class _DbtSparkEngine(SparkEngine):
    def run(self, sql: str) -> list[tuple[Any, ...]]:
        return list(map(tuple, self.connection.execute(sql, fetch=True)[1].rows))

    def iter_row_batches(self, sql: str) -> Iterator[list[tuple[Any, ...]]]:
        return Engine.iter_row_batches(self, sql)

    def get_column_types(self, rows: str) -> dict[str, str]:
        return {
            name: type_name
            for name, type_name, _ in self.run(f"describe query select * from {rows} comity_rows")
        }

    def iter_distinct_values(self, rows: str, column: str) -> Iterator[Any]:
        """Yield the distinct values of a string column, such as a column of counts that are stored as strings."""
        from comity.steps.tables.arrow import pa

        values = self.run(f"select distinct {self.quote_identifier(column)} from {rows} comity_rows")
        yield pa.array([value for (value,) in values], pa.string())


class _DbtGenericEngine(GenericDbApiEngine):
    def __init__(self, adapter: Any) -> None:
        super().__init__(adapter)
        self.dialect = self.parser = adapter.type()

    def quote_identifier(self, name: str) -> str:
        return str(self.connection.quote(name))

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        return list(map(tuple, self.connection.execute(sql, fetch=True)[1].rows))

    def get_column_types(self, rows: str) -> dict[str, str]:
        _, table = self.connection.execute(f"select * from {rows} comity_rows where 1 = 0", fetch=True)
        return dict.fromkeys(table.column_names, "")

    @contextmanager
    def open_transaction(self, *, writes: bool) -> Generator[None]:
        del writes
        yield

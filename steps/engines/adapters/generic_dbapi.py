"""Fallback adapter for DB-API connections, such as SQLite or MySQL, that have no dedicated adapter.

It can only write the entire result of a query to a table, and it computes no digest. Many databases commit implicitly
when a table is created, so the transaction begins only when the old rows are replaced.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, Final

from comity.steps.engines.engine_base import BATCH_ROWS, Engine, TypeFamily
from comity.steps.engines.table import TableName

_SQLGLOT_DIALECTS: Final = {
    **{name: name for name in ("bigquery", "databricks", "snowflake", "trino")},
    **dict.fromkeys(("mysql", "pymysql", "mysqldb", "mariadb"), "mysql"),
    "sqlite3": "sqlite",
    "oracledb": "oracle",
}
"""The sqlglot dialect for each known component of a driver's module name. Other drivers get standard SQL."""
_REDSHIFT_SERVER_VERSION: Final = 80_002
"""The version of PostgreSQL that Redshift reports."""
_MISSING_TABLE_ERROR: Final = re.compile(
    r"no such table|(not|n't) exist|(not|cannot be) found|invalid object", re.IGNORECASE
)
_TRIGGERS_SQL: Final = (
    "select 1 from information_schema.triggers where event_object_table = {table} and event_manipulation <> 'UPDATE'"
    " union all select 1 from information_schema.referential_constraints"
)
_REPLACE_BLOCKER_QUERIES: Final = {
    "sqlite": "select 1 from {schema}.sqlite_master m where type in ('trigger', 'view') and tbl_name = {table} collate"
    ' nocase or exists (select 1 from pragma_foreign_key_list(m.name) where "table" = {table} collate nocase)',
    "mysql": _TRIGGERS_SQL
    + " where referenced_table_name = {table} union all select 1 from information_schema.tables"
    " where table_name = {table} and coalesce(engine, '') <> 'InnoDB'",
    "": _TRIGGERS_SQL
    + " r join information_schema.table_constraints c on c.constraint_name = r.unique_constraint_name"
    " and c.constraint_schema = r.unique_constraint_schema where c.table_name = {table}",
}


class GenericDbApiEngine(Engine):
    can_restrict = False
    can_search = False

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._has_begun = False
        if not self.drivers:
            module_parts = [
                part for base in type(connection).__mro__ for part in base.__module__.lower().split(".")
            ]
            driver = next((part for part in module_parts if part in _SQLGLOT_DIALECTS), module_parts[0])
            if not {"psycopg", "psycopg2"}.isdisjoint(module_parts):
                # The PostgreSQL adapter rejected this connection, so work out which other server it leads to.
                get_setting = connection.info.parameter_status
                fallback_driver = (
                    "redshift"
                    if connection.info.server_version == _REDSHIFT_SERVER_VERSION
                    else "postgres_protocol"
                )
                driver = "cockroachdb" if get_setting("crdb_version") else fallback_driver
            self.dialect = re.sub(r"[^a-z0-9_]", "_", driver)
            self.parser = _SQLGLOT_DIALECTS.get(driver, "")
        if not self.parser and self.accepts_connection(connection):
            # SQLite has many drivers, so probe the database instead of relying on the driver's name.
            connection.commit()
            try:
                self.parser = self.run("select 'sqlite', sqlite_version()")[0][0]
            except Exception:  # noqa: BLE001  # each driver has its own exception types
                self._try_rollback()
        self._sqlglot: Any = importlib.import_module("sqlglot")

    @classmethod
    def accepts_connection(cls, candidate: object) -> bool:
        has_methods = all(callable(getattr(candidate, name, None)) for name in ("cursor", "commit", "close"))
        return (
            has_methods
            and not isinstance(candidate, type)
            and (not cls.drivers or super().accepts_connection(candidate))
        )

    def quote_identifier(self, name: str) -> str:
        return str(self._sqlglot.exp.to_identifier(name, quoted=True).sql(self.parser))

    def quote_literal(self, text: str) -> str:
        return str(self._sqlglot.exp.Literal.string(text).sql(self.parser))

    def resolve_unquoted_name(self, identifier: str) -> str:
        dialect = self._sqlglot.Dialect.get_or_raise(self.parser)
        return str(
            dialect.normalize_identifier(self._sqlglot.exp.to_identifier(identifier, quoted=False)).name
        )

    def cast(self, value: str, family: TypeFamily) -> str:
        if (self.parser, family) == ("sqlite", "time"):
            # SQLite stores times as strings, and a cast would leave only the year.
            return f"datetime({value})"
        types = {"text": "char", "time": "datetime(6)"} if self.parser == "mysql" else self.widest_types
        return f"cast({value} as {types[family]})"

    def iter_row_batches(self, sql: str) -> Iterator[list[tuple[Any, ...]]]:
        with closing(self.connection.cursor()) as cursor:
            cursor.execute(sql)
            while (self.drivers or cursor.description) and (rows := cursor.fetchmany(BATCH_ROWS)):
                yield [tuple(row.values() if issubclass(row.__class__, dict) else row) for row in rows]

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        return [row for rows in self.iter_row_batches(sql) for row in rows]

    @contextmanager
    def open_transaction(self, *, writes: bool) -> Generator[None]:
        del writes
        self.connection.commit()
        try:
            yield
            self._finish_transaction("commit")
        except BaseException:
            self._try_rollback()
            raise
        finally:
            with suppress(Exception):
                self.drop_temporaries()
                self.connection.commit()

    def _begin_transaction(self) -> None:
        self.connection.commit()
        try:
            self.run("begin")
            self._has_begun = True
        except Exception:
            # Some drivers begin transactions implicitly and reject `begin`. `Engine.describe_missing_privileges` has
            # already tested that rollback works.
            if self.drivers or getattr(self.connection, "autocommit", False) is True:
                raise

    def _finish_transaction(self, statement: str) -> None:
        """Commit or roll back the transaction by calling the driver's `commit` or `rollback` method.

        A driver in autocommit mode may ignore those methods. If the transaction began with an explicit SQL `begin`, the
        SQL `commit` or `rollback` is therefore sent as well.
        """
        has_begun = self._has_begun
        self._has_begun = False
        if has_begun:
            self.run(statement)
        getattr(self.connection, statement)()

    def _try_rollback(self) -> None:
        with suppress(Exception):
            self._finish_transaction("rollback")

    def get_column_types(self, rows: str) -> dict[str, str]:
        with closing(self.connection.cursor()) as cursor:
            cursor.execute(f"select * from {rows} comity_rows where 1 = 0")
            cursor.fetchall()
            return {column[0]: f"type {column[1]}" for column in cursor.description}

    def get_type_family(self, name: str) -> TypeFamily:
        del name
        return "other"

    def iter_distinct_values(self, rows: str, column: str) -> Iterator[Any]:
        from comity.steps.tables.arrow import pa

        # Deduplicate in Python, because under a collation `distinct` could merge the IDs of two data subjects.
        batches = self.iter_row_batches(
            f"select comity_rows.{self.quote_identifier(column)} from {rows} comity_rows"
        )
        return (pa.array(list({value for (value,) in batch})) for batch in batches)

    def open_row_reader(self, rows: str) -> Any:
        from comity.steps.engines.driver_rows import convert_driver_rows

        # The types are inferred from the values, so all rows are loaded at once.
        records = self.run(f"select * from {rows} comity_rows")
        return convert_driver_rows(list(self.get_column_types(rows)), records).to_reader()

    def find_table(self, name: TableName) -> TableName | None:
        try:
            self.get_column_types(self.quote_table_name(name))
        except Exception as exc:
            if not _MISSING_TABLE_ERROR.search(str(exc)):
                raise
            self._try_rollback()
            return None
        return name

    def list_sibling_tables(self, name: TableName) -> list[str]:
        sql = "select table_name from information_schema.tables"
        if self.parser == "sqlite":
            sql = f"select name from {self.quote_table_name(name[:-1]) or 'main'}.sqlite_master where type = 'table'"
        elif len(name) > 1:
            sql += f" where table_schema = {self.quote_literal(name[-2])}"
        return self.fetch_first_column(sql)

    def describe_missing_privileges(self, name: TableName) -> str:
        del name
        requirement = f"support for temporary tables and transactions, but {self.dialect}"
        try:
            probe_table = self.create_temp_table("select 1 as n")
            self._begin_transaction()
            self.run(f"delete from {probe_table}")
            self._finish_transaction("rollback")
            return (
                ""
                if self.count_rows(probe_table)
                else f"{requirement} did not roll back a test transaction. Return a DataFrame instead"
            )
        except Exception as exc:  # each driver has its own exception types
            if self.is_transient(exc):
                raise
            return (
                f"{requirement} rejected them ({self.format_error(exc, hide_values=False)})."
                " Return a DataFrame instead"
            )

    def find_replace_blocker(self, name: TableName) -> str:
        sql = _REPLACE_BLOCKER_QUERIES.get(self.parser, _REPLACE_BLOCKER_QUERIES[""])
        rows = self.run(
            sql.format(schema=self.quote_table_name(name[:-1]) or "main", table=self.quote_literal(name[-1]))
        )
        return "it is not a regular table, has a trigger, or is referenced by a foreign key" if rows else ""

    def create_table(self, name: TableName, query: str) -> None:
        self.run(f"create table {self.quote_table_name(name)} as {query}")

    def replace_rows(self, name: TableName, columns: Sequence[str], staged: str, where: str) -> None:
        self._begin_transaction()
        super().replace_rows(name, columns, staged, where)


ENGINE: Final = GenericDbApiEngine

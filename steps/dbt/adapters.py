"""Runs Comity's own SQL statements through a dbt adapter, on the calling thread's connection.

With DuckDB, PostgreSQL, and Snowflake, Comity uses the adapter's driver directly, so the statements don't appear in
dbt's log. With other adapters, Comity asks dbt to run each statement, because those adapters can connect in many
different ways. Comity only reads data through those adapters.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import cache, cached_property
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_dialects import DIALECTS, ColumnKind, DbtDialect
from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.adapters.generic_dbapi import GenericDbApiEngine
from comity.steps.engines.adapters.postgresql import PostgreSQLEngine
from comity.steps.engines.adapters.snowflake import SnowflakeEngine
from comity.steps.engines.adapters.spark import SparkEngine
from comity.steps.engines.engine_base import Engine, EngineFailedError, TypeFamily

PII_CANDIDATES_MAX: Final = 1_000_000
"""The maximum number of distinct rows that a PII scan fetches through dbt, which loads a whole result into memory."""
_INPUT_ALIAS: Final = "comity_input_"
_SEPARATOR_COLUMN: Final = "comity_separator"
_ENUM_TYPES_SQL: Final = "select oid, typarray from pg_type where typtype = 'e'"
_INLINE_ENUM: Final = re.compile(r"Enum\d*\((?:'(?:[^'\\]|\\.)*'|[^')])*\)")
"""Matches a ClickHouse enum, including the list of its values."""
_TYPE_FAMILIES: Final[dict[ColumnKind, TypeFamily]] = {
    "text": "text",
    "integer": "whole",
    "float": "fraction",
    "date": "time",
    "timestamp": "time",
    "timestamptz": "zoned",
    "nested": "nested",
}
_SQLGLOT_TYPES: Final[dict[ColumnKind, str]] = {
    "integer": "bigint",
    "decimal": "decimal(18, 2)",
    "float": "double",
    "timestamp": "timestampntz",
}
"""The sqlglot type for each kind of column whose own name doesn't mean that type."""
_BIGQUERY_TYPES: Final = {"INTEGER": "INT64", "FLOAT": "FLOAT64"}
"""The SQL names of the numeric types that BigQuery's API reports under a legacy name."""


def create_dbt_engine(adapter: Any) -> Engine:
    if adapter.type() == "duckdb":
        return _DbtDuckDBEngine(adapter.connections.get_thread_connection().handle.cursor())
    if engine_class := _DRIVER_ENGINES.get(adapter.type()):
        return engine_class(adapter.connections.get_thread_connection().handle)
    default = _ListedEngine if adapter.type() in DIALECTS else _UnlistedEngine
    return _ADAPTER_ENGINES.get(adapter.type(), default)(adapter)


def build_cast(adapter: str, value: str, kind: ColumnKind) -> str:
    """Return SQL that converts a value to an adapter's usual type for a kind of column."""
    template = DIALECTS[adapter].to_text if kind == "text" else ""
    return (template or _build_cast_template(adapter, kind)).format(value)


@cache
def _build_cast_template(adapter: str, kind: ColumnKind) -> str:
    cast = importlib.import_module("sqlglot").exp.cast("comity_value", _SQLGLOT_TYPES.get(kind, kind))
    return str(cast.sql(adapter)).replace("comity_value", "{0}")


class _DbtDuckDBEngine(DuckDBEngine):
    """Describes each table only once in a read-only transaction, where its columns can't change."""

    _column_cache: dict[str, dict[str, str]] | None = None

    @contextmanager
    def open_transaction(self, *, writes: bool) -> Generator[None]:
        with super().open_transaction(writes=writes):
            self._column_cache = None if writes else {}
            try:
                yield
            finally:
                self._column_cache = None

    def get_column_types(self, rows: str) -> dict[str, str]:
        if self._column_cache is None:
            return super().get_column_types(rows)
        if rows not in self._column_cache:
            self._column_cache[rows] = super().get_column_types(rows)
        return dict(self._column_cache[rows])


class _DbtPostgreSQLEngine(PostgreSQLEngine):
    def get_enum_replacement_types(self, rows: str) -> dict[str, str]:
        """Map each enum column to the type that replaces it in a masked dbt model: `text`, or `text[]` for an array.

        The type can be changed because dbt builds a masked model as a new table.
        """
        columns = self.get_column_types(rows)
        enums = dict[str | None, str]()
        for enum, array in self.run(_ENUM_TYPES_SQL):
            enums |= {self._type_names.get(enum): "text", self._type_names.get(array): "text[]"}
        return {name: enums[type_name] for name, type_name in columns.items() if type_name in enums}


class RemoteEngine(Engine):
    """A warehouse in which each statement costs a round trip, and in which dbt uses no transactions for reading."""

    @cached_property
    def column_cache(self) -> dict[str, dict[str, str]]:
        """The column types of each table or query. Clear the cache whenever dbt may have changed a table."""
        return {}

    def get_column_types(self, rows: str) -> dict[str, str]:
        if rows not in self.column_cache:
            self.column_cache[rows] = self._fetch_column_types(rows)
        return dict(self.column_cache[rows])

    def _fetch_column_types(self, rows: str) -> dict[str, str]:
        raise NotImplementedError

    def describe_tables(self, tables: Sequence[str]) -> list[list[str]]:
        """Return the column names of each table, using one statement that reads no rows.

        The statement joins the tables, and puts a separator column before the columns of each. All separators have the
        same name, so they also reveal whether the warehouse or its driver renames or merges duplicate columns.

        Raises:
            `EngineFailedError`: if the result doesn't have exactly one separator per table.
        """
        inputs = [
            f"(select 1 as {_SEPARATOR_COLUMN}, comity_rows.* from {table} comity_rows)" for table in tables
        ]
        columns: list[list[str]] = [[]]
        for reported in self._fetch_column_names(f"select * from {_build_cross_join(inputs)}"):
            # ClickHouse prefixes a duplicate name with its table's alias.
            name = re.sub(rf"^{_INPUT_ALIAS}\d+\.", "", reported)
            if name.lower() == _SEPARATOR_COLUMN:
                columns.append([])
            else:
                columns[-1].append(name)
        unassigned, *by_table = columns
        if unassigned or len(by_table) != len(tables) or not all(by_table):
            raise EngineFailedError("The warehouse did not preserve the column names of the joined tables.")
        return by_table

    def _fetch_column_names(self, query: str) -> list[str]:
        """Return the names of a query's columns, including duplicates."""
        raise NotImplementedError

    @contextmanager
    def open_transaction(self, *, writes: bool) -> Generator[None]:
        del writes
        try:
            yield
        finally:
            self.drop_temporaries()


class _DbtSnowflakeEngine(RemoteEngine, SnowflakeEngine):
    def _fetch_column_types(self, rows: str) -> dict[str, str]:
        return SnowflakeEngine.get_column_types(self, rows)

    def _fetch_column_names(self, query: str) -> list[str]:
        with closing(self.connection.cursor()) as cursor:
            return [column.name for column in cursor.describe(query)]


class _AdapterEngine(RemoteEngine):
    """An engine whose `connection` is a dbt adapter."""

    def __init__(self, adapter: Any) -> None:
        super().__init__(adapter)
        self.dialect = self.parser = adapter.type()

    @property
    def _templates(self) -> DbtDialect:
        return DIALECTS[self.dialect]

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        return list(map(tuple, self.connection.execute(sql, fetch=True)[1].rows))

    def iter_row_batches(self, sql: str) -> Iterator[list[tuple[Any, ...]]]:
        return Engine.iter_row_batches(self, sql)

    def iter_text_batches(self, sql: str) -> Iterator[list[Any]]:
        limited = f"select distinct * from ({sql}) comity_candidates limit {PII_CANDIDATES_MAX + 1}"
        for batch in Engine.iter_text_batches(self, limited if self._templates.is_metered else sql):
            if self._templates.is_metered and len(batch[0]) > PII_CANDIDATES_MAX:
                raise EngineFailedError(
                    f"More than {PII_CANDIDATES_MAX:,} distinct rows of the export may contain PII, which is too"
                    " many to scan through dbt. Remove the columns with such text from `keep`, or list them under"
                    " `plain` or `keep_personal`."
                )
            yield batch

    def _fetch_column_types(self, rows: str) -> dict[str, str]:
        # Athena reports `real` under a name that its casts don't accept.
        return {
            name: "real" if (self.dialect, kind) == ("athena", "float") else kind
            for name, kind in self._describe_query(f"select * from {rows} comity_rows")
        }

    def _fetch_column_names(self, query: str) -> list[str]:
        return [name for name, _ in self._describe_query(query)]

    def _describe_query(self, query: str) -> list[tuple[str, str]]:
        if self._templates.describe:
            return [(name, kind) for name, kind, *_ in self.run(self._templates.describe.format(query))]
        connections = self.connection.connections
        # dbt's `get_column_schema_from_query` would discard the types of an array's items.
        _, cursor = connections.add_select_query(f"{query} where 1 = 0 limit 0")
        return [
            (name, code if isinstance(code, str) else connections.data_type_code_to_name(code))
            for name, code, *_ in cursor.description
        ]


class _DbtSparkEngine(_AdapterEngine, SparkEngine):
    def iter_distinct_values(self, rows: str, column: str) -> Iterator[Any]:
        """Yield the distinct values of a string column, such as a column of counts that are stored as strings."""
        from comity.steps.tables.arrow import pa

        values = self.run(f"select distinct {self.quote_identifier(column)} from {rows} comity_rows")
        yield pa.array([value for (value,) in values], pa.string())


class _UnlistedEngine(_AdapterEngine, GenericDbApiEngine):
    def quote_identifier(self, name: str) -> str:
        return str(self.connection.quote(name))

    def _fetch_column_types(self, rows: str) -> dict[str, str]:
        _, table = self.connection.execute(f"select * from {rows} comity_rows where 1 = 0", fetch=True)
        return dict.fromkeys(table.column_names, "")

    def describe_tables(self, tables: Sequence[str]) -> list[list[str]]:
        """Describe each table separately, because the adapter's handling of duplicate column names is unknown."""
        return [list(self.get_column_types(table)) for table in tables]


class _ListedEngine(_AdapterEngine, GenericDbApiEngine):
    """A warehouse that is defined only by its entry in `DIALECTS`."""

    can_search = True

    def get_type_family(self, name: str) -> TypeFamily:
        return _TYPE_FAMILIES.get(self._templates.classify_type(name), "other")

    def cast(self, value: str, family: TypeFamily) -> str:
        kinds: dict[TypeFamily, ColumnKind] = {family: kind for kind, family in _TYPE_FAMILIES.items()}
        return build_cast(self.dialect, value, kinds[family])

    def build_sample_text_sql(self, value: str, family: TypeFamily) -> str:
        # Nested values can't be cast to strings, and not all of them can be converted to JSON.
        return (
            f"case when {value} is not null then '' end" if family == "nested" else self.cast(value, "text")
        )

    def build_exact_match_key_sql(self, text: str) -> str:
        return self._templates.exact_text.format(text)

    def build_regex_match_sql(self, text: str, pattern: str) -> str:
        return self._templates.matches.format(text, self.quote_literal(pattern))

    def build_text_extraction_sql(self, value: str, type_name: str) -> str | None:
        kind = self._templates.classify_type(type_name)
        if kind == "text":
            return self.cast(value, "text")
        if kind == "binary" and self._templates.decode_utf8:
            return self._templates.decode_utf8.format(value)
        # JSON would encode bytes in Base64, which hides their text.
        if kind in ("array", "nested") and not re.search(r"(?i)\b(varbinary|bytes)[,)>]", type_name):
            return self._templates.to_json.format(value)
        if kind in ("binary", "array", "nested", "unlisted"):
            raise EngineFailedError(
                f"Comity cannot scan column {value.removeprefix('comity_rows.')} for PII, because its type is"
                f" {type_name}. Cast it to a string in the model, or list it under `plain` or `keep_personal`."
            )
        return None


class BigQueryEngine(_ListedEngine):
    max_partition: tuple[str, str] = ("", "")
    """The type and the query of `_dbt_max_partition`, a variable that dbt declares only during the build."""

    def cache_table_columns(self, rows: str, relation: Any) -> None:
        """Read a table's columns from its metadata, which needs neither a query nor a partition filter."""
        if (table := self.connection.get_bq_table(relation)) and table.schema:
            self.column_cache[rows] = {field.name: _format_bigquery_type(field) for field in table.schema}

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        return [tuple(row.values()) for row in self._execute(sql, self.max_partition[1])]

    def _fetch_column_types(self, rows: str) -> dict[str, str]:
        # dbt's `get_column_schema_from_query` would flatten structs, which would hide that they are nested.
        schema = self._execute(f"select * from {rows} comity_rows where false limit 0").schema
        return {field.name: _format_bigquery_type(field) for field in schema}

    def describe_tables(self, tables: Sequence[str]) -> list[list[str]]:
        """Select each table's row as a struct, because a BigQuery result can't have duplicate column names."""
        structs = ", ".join(f"{_INPUT_ALIAS}{index}" for index in range(len(tables)))
        joined = _build_cross_join([f"(select * from {table})" for table in tables])
        schema = self._execute(f"select {structs} from {joined} where false limit 0").schema
        if not all(struct.fields for struct in schema):
            raise EngineFailedError("BigQuery did not report the columns of the joined tables.")
        return [[field.name for field in struct.fields] for struct in schema]

    def _execute(self, sql: str, max_partition: str = "null") -> Any:
        connections = self.connection.connections
        execute = getattr(connections, "raw_execute_with_comment", connections.raw_execute)
        if self.max_partition[0] and "_dbt_max_partition" in sql:
            sql = f"declare _dbt_max_partition {self.max_partition[0]} default ({max_partition});\n{sql}"
        return execute(sql)[1]


class ClickHouseEngine(_ListedEngine):
    query_settings = ""
    """The model's `SETTINGS` clause, which can change the types and rows of its query."""

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        return super().run(sql + self.query_settings)

    def get_enum_replacement_types(self, rows: str) -> dict[str, str]:
        types = self.get_column_types(rows)
        return {
            name: _INLINE_ENUM.sub("String", kind)
            for name, kind in types.items()
            if _INLINE_ENUM.search(kind)
        }


def _build_cross_join(inputs: Sequence[str]) -> str:
    return " cross join ".join(f"{rows} {_INPUT_ALIAS}{index}" for index, rows in enumerate(inputs))


def _format_bigquery_type(field: Any) -> str:
    name = _BIGQUERY_TYPES.get(field.field_type, str(field.field_type))
    if field.fields:
        name = f"STRUCT<{', '.join(map(_format_bigquery_type, field.fields))}>"
    return f"ARRAY<{name}>" if field.mode == "REPEATED" else name


_DRIVER_ENGINES: Final[dict[str, type[Engine]]] = {
    "postgres": _DbtPostgreSQLEngine,
    "snowflake": _DbtSnowflakeEngine,
}
_ADAPTER_ENGINES: Final[dict[str, type[Engine]]] = {
    "bigquery": BigQueryEngine,
    "clickhouse": ClickHouseEngine,
    "databricks": _DbtSparkEngine,
    "spark": _DbtSparkEngine,
}

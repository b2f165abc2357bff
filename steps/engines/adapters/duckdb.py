"""DuckDB adapter for `comity.Table`, which finds and hashes tables and replaces their rows.

DuckDB runs in this process, so it can call Python functions directly with Arrow arrays.
"""

from __future__ import annotations

import hashlib
import re
import threading
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final
from weakref import WeakSet

from comity.node.client.step_schemas import DatasetLocation
from comity.steps.engines.engine_base import (
    BATCH_ROWS,
    DECIMAL_DIGITS_MAX,
    IS_VIEW,
    PSEUDONYM_PATTERN,
    ColumnFunction,
    ComputedColumn,
    Engine,
    EngineFailedError,
    TypeFamily,
    generate_temp_name,
    match_type_family,
)
from comity.steps.engines.table import TableName
from comity.steps.storage.dataset_names import build_table_dataset_name
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

_GROUP_ROWS: Final = 2_048
"""The number of row hashes in each group. This number is part of the definition of the digest."""
_SIMPLE_TYPES: Final = re.compile(
    r"U?[A-Z]*INT(EGER)?|FLOAT|DOUBLE|DECIMAL\([0-9,]+\)|BOOLEAN|UUID|DATE|TIMESTAMP"
)
"""The types whose text representation is never empty and never contains a comma."""
_TIME_FORMAT_SETTINGS: Final = {"TimeZone": "UTC", "Calendar": "gregorian"}
"""The session settings that affect how a timestamp with a time zone is formatted as text."""
_ENUM: Final = re.compile(r"""("(?:[^"]|"")*")|ENUM\((?:'(?:[^']|'')*'(?:, )?)*\)""")
"""Matches an enum inside a type name, or a quoted field name."""
_TYPES_WITH_TEXT: Final = re.compile(r"VARCHAR|ENUM|JSON|VARIANT|BLOB")
_TYPES_WITHOUT_ARROW_TYPE: Final = "TIME WITH TIME ZONE|BIT|BIGNUM|VARINT"
"""The types that lose their offset in Arrow, or arrive as DuckDB's internal bytes."""
_HUGE_INTEGERS: Final = "U?HUGEINT"
"""The types that become decimals in Arrow, although their largest values have one digit too many."""
_TYPE_FAMILIES: Final[dict[TypeFamily, str]] = {
    "nested": r"(STRUCT|TUPLE|MAP|UNION)\(.*|(VARIANT|JSON)(\[.*)?",
    "text": r"VARCHAR|ENUM\(.*\)",
    "whole": r"U?(TINYINT|SMALLINT|INTEGER|BIGINT|HUGEINT)",
    "fraction": r"FLOAT|DOUBLE",
    "zoned": r"TIMESTAMP WITH TIME ZONE",
    "time": r"DATE|TIMESTAMP(_S|_MS|_NS)?",
}
_WRITE_LOCKS: Final[dict[str, threading.Lock]] = {}
"""One lock per table name, because DuckDB detects no conflict between two writers that have no rows to delete."""
_STREAM_ERROR_KIND: Final = re.compile(r"(Conversion|Out of Range|Invalid Input|Out of Memory|IO) Error")


class DuckDBEngine(Engine):
    dialect = "duckdb"
    drivers = ("duckdb", "_duckdb")
    parser = "duckdb"
    requires_staging = False
    client_types = "arrow"

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._functions: dict[str, ColumnFunction] = {}
        self._udf_errors: list[UnwritableError] = []
        self._locks = ExitStack()
        self._is_writing = False
        self._constraints: list[tuple[str, str]] = []
        """The type and the columns of each constraint on the table whose rows are being replaced."""
        self._row_readers = WeakSet[Any]()

    def abandon_reads(self) -> None:
        # An unfinished reader would keep the file open for as long as a traceback refers to it.
        while self._row_readers:
            self._row_readers.pop().close()

    def format_error(self, error: Exception, *, hide_values: bool) -> str:
        """Format a DuckDB error, identifying a violated key constraint by its columns.

        DuckDB doesn't store constraint names, and its own message would reveal the key values.
        """
        # An error in a stream of rows arrives through Arrow, and only its text says what kind it is.
        if hide_values and isinstance(error, OSError) and (kind := _STREAM_ERROR_KIND.match(str(error))):
            return f"{kind[0]}. The error message is hidden, because it may contain a withheld value."
        if type(error).__name__ != "ConstraintException":
            return super().format_error(error, hide_values=hide_values)
        if str(error).startswith(("Constraint Error: NOT NULL", "Constraint Error: CHECK")):
            return super().format_error(error, hide_values=False)
        candidates = [
            f"{kind} ({columns})" for kind, columns in self._constraints if kind in str(error).upper()
        ]
        return f"the new rows violate the constraint {' or '.join(candidates) or 'on a key'}"

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        try:
            self.connection.execute(sql)
            rows: list[tuple[Any, ...]] = self.connection.fetchall()
        except Exception:
            if self._udf_errors:
                raise self._udf_errors.pop() from None
            raise
        return rows

    @contextmanager
    def open_transaction(self, *, writes: bool) -> Generator[None]:
        # Check for an open transaction first, because a second `begin` would abort the user's transaction.
        if self.run("select txid_current()") == self.run("select txid_current()"):
            raise EngineFailedError("The connection has an open transaction. Commit it first.")
        self._is_writing = writes
        try:
            with self._locks, super().open_transaction(writes=writes):
                yield
        finally:
            self.unregister_udfs()

    def unregister_udfs(self) -> None:
        """Unregister this adapter's Python UDFs, so that other connections can't call them to get pseudonyms."""
        while self._functions:
            with suppress(Exception):
                self.connection.remove_function(self._functions.popitem()[0])

    def get_column_types(self, rows: str) -> dict[str, str]:
        # In a subquery, DuckDB renames a second `id` column to `id_1`. dbt models rely on that behavior, but a `Query`
        # with duplicate column names must be rejected.
        is_query = self._is_writing and rows[0] == "("
        sql = f"describe {rows}" if is_query else f"describe select * from {rows} comity_rows"
        if ";" in rows and len(self.connection.extract_statements(sql)) > 1:
            # DuckDB may parse quotes and comments differently from sqlglot.
            raise build_unwritable_error(
                "query_invalid",
                "A Query must be a single read-only SELECT statement, but this one contains several"
                " statements.",
            )
        result_rows = self.run(sql)
        if len({self.fold_case(name) for name, *_ in result_rows}) < len(result_rows):
            problem = "Every column in the query must have a unique name. Add column aliases."
            raise build_unwritable_error("columns_not_named", problem)
        return {name: kind for name, kind, *_ in result_rows}

    def get_type_family(self, name: str) -> TypeFamily:
        return match_type_family(_TYPE_FAMILIES, name)

    def get_enum_replacement_types(self, rows: str) -> dict[str, str]:
        column_types = self.get_column_types(rows)
        plain_types = {
            name: _ENUM.sub(lambda match: match[1] or "VARCHAR", kind) for name, kind in column_types.items()
        }
        return {name: kind for name, kind in plain_types.items() if kind != column_types[name]}

    def build_empty_array(self, rows: str, column: str) -> Any:
        from comity.steps.tables.arrow import pa

        value, _ = self._build_udf_argument(rows, column)
        empty = pa.table(self.connection.sql(f"select {value} from {rows} comity_rows limit 0"))
        return empty.column(0).combine_chunks()

    def iter_distinct_values(self, rows: str, column: str) -> Iterator[Any]:
        from comity.steps.tables.duckdb_types import open_relation_reader

        value, kind = self._build_udf_argument(rows, column)
        exact = f'{value} collate "C"' if kind == "VARCHAR" else value
        relation = self.connection.sql(f"select distinct {exact} from {rows} comity_rows")
        return (batch.column(0) for batch in open_relation_reader(relation, BATCH_ROWS))

    def apply_python_function(
        self, rows: str, column: str, function: ColumnFunction, result: str
    ) -> ComputedColumn:
        name = generate_temp_name()
        functions = self._functions
        udf_errors = self._udf_errors

        def run_udf(values: Any) -> Any:
            encoded = values.combine_chunks().dictionary_encode(null_encoding="encode")
            try:
                return functions[name](encoded.dictionary).take(encoded.indices)
            except UnwritableError as exc:
                udf_errors.append(exc)
                raise

        value, kind = self._build_udf_argument(rows, column)
        self.connection.create_function(name, run_udf, [kind], result, type="arrow", null_handling="special")
        functions[name] = function
        return ComputedColumn(f"{name}({value})")

    def _build_udf_argument(self, rows: str, column: str) -> tuple[str, str]:
        """Return the SQL expression that passes a column to a Python UDF, and the type of that expression.

        Enums, UUIDs, and numbers that Arrow can't represent are passed as strings.
        """
        kind = self.get_column_types(rows)[column]
        value = f"comity_rows.{self.quote_identifier(column)}"
        is_text = kind in ("UUID", "UHUGEINT") or self.get_type_family(kind) == "text"
        # The round trip through bytes removes any collation, which the result would otherwise inherit.
        return (f"decode(encode(cast({value} as varchar)))", "VARCHAR") if is_text else (value, kind)

    def build_pseudonym_test_sql(self, text: str) -> str:
        return f"regexp_matches(cast({text} as varchar), '{PSEUDONYM_PATTERN}')"

    def build_text_extraction_sql(self, value: str, type_name: str) -> str | None:
        if type_name == "BLOB":
            return f"try(decode({value}))"
        if "BLOB" in type_name and (parts := self._extract_nested_text(value, type_name)):
            # A cast would escape the bytes.
            return f"""(concat_ws(chr(10), {", ".join(parts)}) collate "C")"""
        return f'(cast({value} as varchar) collate "C")' if _TYPES_WITH_TEXT.search(type_name) else None

    def _extract_nested_text(self, value: str, type_name: str) -> list[str]:
        """Return SQL expressions that extract the text from the items or fields of a nested value."""
        kind = self.connection.type(type_name)
        parts: list[str | None] = []
        if kind.id in ("list", "array"):
            item = generate_temp_name()
            text = self.build_text_extraction_sql(item, str(kind.children[0][1]))
            parts = [text and f"array_to_string(list_transform({value}, lambda {item}: {text}), chr(10))"]
        elif kind.id == "map":
            parts = [
                self.build_text_extraction_sql(f"map_{side}s({value})", f"{child}[]")
                for side, child in kind.children
            ]
        elif kind.id in ("struct", "union"):
            parts = [
                self.build_text_extraction_sql(
                    f"{kind.id}_extract({value}, {self.quote_literal(name) if name else position})",
                    str(child),
                )
                for position, (name, child) in enumerate(kind.children, 1)
            ]
        return [part for part in parts if part]

    def build_regex_match_sql(self, text: str, pattern: str) -> str:
        return f"regexp_matches({text}, {self.quote_literal(pattern)})"

    def iter_text_batches(self, sql: str) -> Iterator[list[Any]]:
        from comity.steps.tables.duckdb_types import open_relation_reader

        return (batch.columns for batch in open_relation_reader(self.connection.sql(sql), BATCH_ROWS))

    def compute_group_hashes(self, rows: str, types: Mapping[str, str]) -> list[tuple[str, int]]:
        """Sort a table's row hashes, split them into fixed-size groups, and return each group's SHA-256 and size.

        The groups are consecutive slices of the sorted hashes, so even a table with many duplicate rows has no
        oversized group. The groups are hashed in Python instead of SQL, because DuckDB can spill a sort to disk but
        can't spill a string aggregation. Rows are fetched without Arrow, because even for a million rows, importing
        Arrow costs as much time as it saves.
        """
        cells = ", ".join(
            _build_cell_concat_args(self.quote_identifier(name), kind) for name, kind in types.items()
        )
        hashes = f"""select sha256(concat({cells})) collate "C" as h from {rows} comity_rows order by 1 asc"""
        groups = list[tuple[str, int]]()
        with self._use_utc_formatting(types):
            self.connection.execute(hashes)
            while chunk := self.connection.fetchmany(_GROUP_ROWS):
                text = "".join([row_hash for (row_hash,) in chunk])
                groups.append((hashlib.sha256(text.encode()).hexdigest(), len(chunk)))
        return groups

    @contextmanager
    def _use_utc_formatting(self, types: Mapping[str, str]) -> Generator[None]:
        """Temporarily switch the session to UTC if hashing these column types formats a time zone as text.

        The settings are changed only when necessary, because the user may have locked them.
        """
        is_needed = any(
            re.search("TIME ZONE|TZ", kind) and self.get_type_family(kind) != "zoned"
            for kind in types.values()
        )
        previous_settings = {
            name: self.run(f"select current_setting('{name}')")[0][0]
            for name in _TIME_FORMAT_SETTINGS
            if is_needed
        }
        try:
            for name in previous_settings:
                self.run(f"set session {name} = '{_TIME_FORMAT_SETTINGS[name]}'")
            yield
        finally:
            for name, value in previous_settings.items():
                with suppress(Exception):
                    self.run(f"set session {name} = {self.quote_literal(value)}")

    def open_row_reader(self, rows: str) -> Any:
        from comity.steps.tables.arrow import pa
        from comity.steps.tables.duckdb_types import open_relation_reader, with_relation_type_markers

        relation = self.connection.sql(f"select * from {rows} comity_rows")
        casts: list[str] = []
        for name, kind in self.get_column_types(rows).items():
            if (exact_type := self._find_exact_type(rows, name, kind)) != kind:
                column = self.quote_identifier(name)
                casts.append(f"cast({column} as {exact_type}) as {column}")
        exact = relation.select(f"* replace ({', '.join(casts)})") if casts else relation
        reader = open_relation_reader(exact, min(BATCH_ROWS, self.batch_rows_max))
        self._row_readers.add(reader)
        marked = with_relation_type_markers(pa.Table.from_batches([], reader.schema), relation)
        return pa.RecordBatchReader.from_batches(marked.schema, reader)

    def _find_exact_type(self, rows: str, name: str, kind: str) -> str:
        """Return a column's type, with `VARCHAR` in place of each part whose values would change in Arrow."""
        exact_type = _replace_types(kind, _TYPES_WITHOUT_ARROW_TYPE, "VARCHAR")
        as_decimals = _replace_types(kind, _HUGE_INTEGERS, f"DECIMAL({DECIMAL_DIGITS_MAX}, 0)")
        if as_decimals == kind:
            return exact_type
        column = self.quote_identifier(name)
        is_changed = f"cast(try_cast({column} as {as_decimals}) as {kind}) is distinct from {column}"
        if self.has_rows(f"(select 1 from {rows} comity_rows where {is_changed})"):
            return _replace_types(exact_type, _HUGE_INTEGERS, "VARCHAR")
        return exact_type

    def load_rows_for_hashing(self, rows: str) -> object:
        from comity.steps.tables.arrow import pa

        return pa.table(self.connection.sql(f"select * from {rows} comity_rows"))

    def find_table(self, name: TableName) -> TableName | None:
        result_rows = self.run(
            "select table_catalog, table_schema, table_name, in_search_path(table_catalog, table_schema),"
            " current_database(), current_schema() from information_schema.tables"
            f" where lower(table_name) = lower({self.quote_literal(name[-1])})"
        )
        folded_name = tuple(map(self.fold_case, name))
        matches = dict[TableName, bool]()
        for database, schema, table, is_searched, *current in result_rows:
            # A two-part name means either a schema and a table, or a database and a table.
            spellings: list[TableName] = [(database, schema, table)]
            spellings += [(table,)] if is_searched else []
            spellings += [(schema, table)] if is_searched or database == current[0] else []
            spellings += [(database, table)] if is_searched or schema == "main" else []
            if folded_name in (tuple(map(self.fold_case, spelling)) for spelling in spellings):
                matches[database, schema, table] = [database, schema] == current
        best_matches = [full_name for full_name in matches if matches[full_name]] or list(matches)
        if len(best_matches) > 1 or any(full_name[0] == "temp" for full_name in matches):
            problem = (
                f"{self.quote_table_name(name)} is ambiguous, because it could refer to a temporary table or to more"
                " than one table."
            )
            raise EngineFailedError(f"{problem} Specify the database and schema of a permanent table.")
        return best_matches[0] if best_matches else None

    def list_sibling_tables(self, name: TableName) -> list[str]:
        return self.fetch_first_column(
            f"select table_name from duckdb_tables() where {self._build_catalog_filter(name[:2])}"
        )

    def list_view_sources(self, name: TableName) -> set[TableName] | None:
        from comity.steps.engines.query_parsing import list_table_names

        views = "(select *, view_name as table_name from duckdb_views())"
        definitions = self.fetch_first_column(
            f"select sql from {views} where {self._build_catalog_filter(name)}"
        )
        if not definitions:
            return set()
        # These functions, and any macro, can read a table that the view doesn't mention.
        macros = self.fetch_first_column("select function_name from duckdb_functions() where not internal")
        readers = "|".join(map(re.escape, ["query", "query_table", *macros]))
        if re.search(rf"""(?<!\w)({readers})"?\(""", definitions[0], re.IGNORECASE):
            return None
        sources = set[TableName]()
        for source in list_table_names(self, definitions[0]) or ():
            # DuckDB looks for an unqualified name in the view's own schema first.
            if found := self.find_table(name[: 3 - len(source)] + source) or self.find_table(source):
                sources.add(found)
        # A definition that was parsed includes the view's own name.
        return sources or None

    def find_replace_blocker(self, name: TableName) -> str:
        if not self.run(f"select 1 from duckdb_tables() where {self._build_catalog_filter(name)}"):
            return IS_VIEW
        ((is_read_only, kind),) = self.run(
            f"select readonly, type from duckdb_databases() where {self._build_catalog_filter(name[:1])}"
        )
        if is_read_only:
            return "its database is read-only"
        if kind in ("postgres", "mysql", "sqlite"):
            return f"DuckDB cannot list the triggers of a {kind} database"
        # DuckDB 1.x has no triggers.
        if not self.run("select version()")[0][0].startswith("v1."):
            trigger_filter = f"{self._build_catalog_filter(name)} and event_manipulation <> 'UPDATE'"
            if triggers := self.run(f"select trigger_name from duckdb_triggers() where {trigger_filter}"):
                return f"it has the trigger {triggers[0][0]}"
        referencing_tables = self.run(
            f"select table_name from duckdb_constraints() where {self._build_catalog_filter(name[:2])}"
            f" and constraint_type = 'FOREIGN KEY' and lower(referenced_table) = lower({self.quote_literal(name[2])})"
        )
        return f"a foreign key in {referencing_tables[0][0]} references it" if referencing_tables else ""

    def get_not_null_columns(self, name: TableName) -> set[str]:
        sql = f"select column_name from duckdb_columns() where not is_nullable and {self._build_catalog_filter(name)}"
        return set(self.fetch_first_column(sql))

    def get_dataset(self, name: TableName) -> DatasetLocation | None:
        ((path,),) = self.run(
            f"select path from duckdb_databases() where {self._build_catalog_filter(name[:1])}"
        )
        # Strip the query string from the path, because it may contain a token.
        return build_table_dataset_name(f"duckdb://{(path or ':memory:').partition('?')[0]}", *name)

    def lock_table(self, name: TableName) -> None:
        self._locks.enter_context(_WRITE_LOCKS.setdefault(self.fold_case(name[-1]), threading.Lock()))

    def replace_rows(self, name: TableName, columns: Sequence[str], staged: str, where: str) -> None:
        """Replace a table's rows that match the SQL condition `where`, or all rows if `where` is empty.

        The new rows come from `staged`, which is a table or a query. A query may read the target table, so it has to
        run before the old rows are deleted. If the target table has no index, the query's rows are inserted first.
        Otherwise, they go through a temporary table.
        """
        table = self.quote_table_name(name)
        names = map(self.fold_case, columns)
        self._constraints = self.run(
            "select constraint_type, array_to_string(constraint_column_names, ', ') from duckdb_constraints()"
            f" where {self._build_catalog_filter(name)} union all select 'UNIQUE',"
            " 'index ' || index_name from duckdb_indexes()"
            f" where is_unique and {self._build_catalog_filter(name)}"
        )
        unindexed_table_query = (
            "from duckdb_tables() join duckdb_databases() using (database_name)"
            f" where {self._build_catalog_filter(name)} and index_count = 0 and type = 'duckdb'"
        )
        if staged[0] == "(" and "rowid" not in names and self.run(unindexed_table_query):
            (end,) = self.compute_aggregates(table, ["max(rowid) + 1"])
            self.run(f"insert into {table} by name select * from {staged} comity_rows")
            self.run(f"delete from {table} where rowid < {end} and ({where or 'true'})")
            return
        staged = self.create_temp_table(f"select * from {staged} comity_rows") if staged[0] == "(" else staged
        super().replace_rows(name, columns, staged, where)

    def create_table(self, name: TableName, query: str) -> None:
        databases = self.fetch_first_column("select database_name from duckdb_databases()")
        if tuple(map(self.fold_case, name[:-1])) in [(self.fold_case(database),) for database in databases]:
            # A new schema with the name of a database would make the name ambiguous.
            self.run(f"create table {self.quote_table_name(name)} as {query}")
        else:
            super().create_table(name, query)

    def _build_catalog_filter(self, name: TableName) -> str:
        parts = zip(("database_name", "schema_name", "table_name"), name, strict=False)
        return " and ".join(f"{column} = {self.quote_literal(part)}" for column, part in parts)


def _replace_types(kind: str, pattern: str, replacement: str) -> str:
    """Replace the scalar types that match `pattern` in a possibly nested type, but not field names or enum values."""
    quoted = r""""(?:[^"]|"")*"|'(?:[^']|'')*'"""
    return re.sub(rf"({quoted})|\b(?:{pattern})(?=$|[,)\[])", lambda match: match[1] or replacement, kind)


def _build_cell_concat_args(column: str, kind: str) -> str:
    """Return the SQL `concat` arguments that encode a column's value unambiguously for row hashing.

    The encoding relies on `concat` skipping nulls.
    """
    text = f"""(cast({column} as varchar) collate "C")"""
    if kind == "TIMESTAMP WITH TIME ZONE":
        return f"coalesce(cast(epoch_us({column}) as varchar), {text}), ','"
    if _SIMPLE_TYPES.fullmatch(kind):
        return f"{text}, ','"
    if re.search(r"UNION\(|VARIANT", kind):
        # The text of a union or variant doesn't show the type of its value, so append its JSON too.
        text = f"({text} || cast(to_json({column}) as varchar))"
    return f"strlen({text}), ':', {text}, ','"


ENGINE: Final = DuckDBEngine

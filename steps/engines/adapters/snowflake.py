"""Snowflake adapter, which maps types, detects policies, uploads masked values, and hashes and streams tables.

It uses `snowflake.connector` and is tested against fakesnow. Snowflake's query history shows both statement text and
bound values, so masking must not put data in either. Instead, Snowflake assigns a number to each distinct value of a
column. Python then computes each value's replacement, and uploads a file that maps the numbers to the replacements.
The distinct values are a query result, which the same Snowflake user can read again for 24 hours.
"""

from __future__ import annotations

import importlib
import json
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any, ClassVar, Final

from comity.node.client.step_schemas import DatasetLocation
from comity.steps.engines.adapters.generic_dbapi import GenericDbApiEngine
from comity.steps.engines.engine_base import (
    DECIMAL_DIGITS_MAX,
    HAS_ROW_SECURITY,
    IS_VIEW,
    NUMBERS_AS_TEXT,
    PSEUDONYM_PATTERN,
    ColumnFunction,
    ComputedColumn,
    EngineFailedError,
    EngineUnavailableError,
    HiddenRowsRefusal,
    TypeFamily,
    generate_temp_name,
)
from comity.steps.engines.query_parsing import list_table_names
from comity.steps.engines.table import TableName
from comity.steps.storage.dataset_names import build_table_dataset_name

_TYPE_INFO: Final[dict[str, tuple[TypeFamily, str, str]]] = {
    "text": ("text", "string", "sha2({0}, 256)"),
    r"number\(\d+,0\)": ("whole", "int64", "cast({0} as text)"),
    # A float's text has only about ten digits. The difference between the float and that text supplies the rest.
    "double": (
        "fraction",
        "float64",
        "cast({0} as text) || ' ' || cast({0} - cast(cast({0} as text) as double) as text)",
    ),
    "boolean": ("other", "bool", "cast({0} as text)"),
    "date": ("time", "date32", "cast(datediff(day, date '1970-01-01', {0}) as text)"),
    r"time\(.*": ("other", "", "to_char({0}, 'HH24:MI:SS.FF9')"),
    "timestamp_ntz.*": ("time", "timestamp[us]", "cast(date_part(epoch_nanosecond, {0}) as text)"),
    "timestamp_l?tz.*": ("zoned", "timestamp[us]", "cast(date_part(epoch_nanosecond, {0}) as text)"),
    "binary": ("other", "", "hex_encode({0})"),
    "variant|(object|array|map).*": ("nested", "", "sha2(to_json(cast({0} as variant)), 256)"),
    "geography|geometry": ("other", "", "sha2(hex_encode(st_asewkb({0})), 256)"),
    "vector.*": ("other", "", "sha2(to_json(cast({0} as array)), 256)"),
    ".*": ("other", "", "sha2(cast({0} as text), 256)"),
}
"""The type family, Arrow type, and SQL template for each pattern of Snowflake type names.

The template converts a value to text that doesn't depend on any format setting or collation.
"""
_DECFLOAT: Final = "number(38,None)"
_EXACT_VALUE_SQL: Final = {
    "timestamp_ntz": "to_char({0}, 'YYYY-MM-DD HH24:MI:SS.FF9')",
    "timestamp_tz": "to_char({0}, 'YYYY-MM-DD HH24:MI:SS.FF9TZH:TZM')",
    "timestamp_ltz": "to_char(convert_timezone('UTC', {0}), 'YYYY-MM-DD HH24:MI:SS.FF9TZH:TZM')",
    "time": "'1970-01-01 ' || to_char({0}, 'HH24:MI:SS.FF9')",
    re.escape(_DECFLOAT): "cast({0} as text)",
    r"(object|array|map)\(": "cast({0} as variant)",
    "": "{0}",
}
"""The SQL that reads a value, by its type's prefix. The driver would drop nanoseconds and round a `DECFLOAT`."""
_NO_ACTIVE_WAREHOUSE: Final = "57P03"
"""The SQLSTATE for a session without an active warehouse, which is a configuration error and is not retried.

PostgreSQL uses the same SQLSTATE during startup, where a retry helps.
"""
_HIDING_POLICY: Final = re.compile(r"\b(row access|masking|projection|aggregation) policy\b")
"""Matches the kinds of Snowflake policy that can hide a table's rows or values from a query."""
_QUOTED_TEXT: Final = re.compile(r"""("[^"]*"|'(?:[^'\\]|\\.)*')""", re.DOTALL)
_VIEW_HEADER: Final = re.compile(r"\s*create\b[a-z\s]*?\sview\s.*?\bas\b", re.DOTALL | re.IGNORECASE)
"""Matches the part of a view's definition before its query, once quoted text is blanked out."""
_INDIRECT_READ: Final = re.compile(r"\b(identifier|table)\s*\((?!\s*flatten\b)", re.IGNORECASE)
"""Matches the ways in which a query can read a table without having its name as an identifier."""
_FAKESNOW_LACKS_GET_DDL: Final = "catalog error: scalar function with name get_ddl does not exist"
"""The error from DuckDB, on which fakesnow runs. fakesnow has no policies, and Snowflake never returns this text."""


class SnowflakeEngine(GenericDbApiEngine):
    dialect = "snowflake"
    drivers = ("snowflake", "fakesnow")
    parser = "snowflake"
    has_snapshots = False
    can_restrict = True
    can_search = True
    computes_via_join = True
    widest_types: ClassVar[Mapping[str, str]] = {
        **GenericDbApiEngine.widest_types,
        "time": "timestamp_ntz",
        "zoned": "timestamp_tz",
    }

    _last_write: tuple[TableName, str] = ((), "")
    """The name of the table that the transaction has written, and the SQL that refers to its new rows."""

    def quote_table_name(self, name: TableName) -> str:
        """Return the SQL that refers to a table, which is normally the table's quoted name.

        If this transaction has written the table, the SQL refers only to the newly written rows. Comity can then hash
        exactly the rows that it inserted, even if another connection has changed the table since.
        """
        is_written = self._last_write[0] and self._last_write[0] == self._qualify_table_name(name)
        return self._last_write[1] if is_written else super().quote_table_name(name)

    def is_transient(self, error: Exception) -> bool:
        return getattr(error, "sqlstate", None) != _NO_ACTIVE_WAREHOUSE and super().is_transient(error)

    def drop_temporaries(self) -> None:
        self._last_write = ((), "")
        super().drop_temporaries()

    def get_column_types(self, rows: str) -> dict[str, str]:
        with closing(self.connection.cursor()) as cursor:
            # The public method omits the parameters of vectors and structured types. Snowpark uses this one too.
            describe = getattr(cursor, "_describe_internal", cursor.describe)
            return {col.name: _get_type_name(col) for col in describe(f"select * from {rows} comity_rows")}

    def get_type_family(self, name: str) -> TypeFamily:
        return _get_type_info(name)[0]

    def build_empty_array(self, rows: str, column: str) -> Any:
        return _to_arrow_array([], self.get_column_types(rows)[column])

    def iter_distinct_values(self, rows: str, column: str) -> Iterator[Any]:
        kind = self.get_column_types(rows)[column]
        batches = self._iter_all_rows(["v"], f"({self._build_distinct_values_query(rows, column, kind)})")
        return (_to_arrow_array([value for (value,) in batch], kind) for batch in batches)

    def _iter_all_rows(self, cells: Sequence[str], rows: str) -> Iterator[list[tuple[Any, ...]]]:
        """Yield the values of `cells` in batches, and fail if Snowflake cuts off the result.

        The same statement counts the rows, because the table may change between two statements.
        """
        received = 0
        total = 0
        sql = f"select {', '.join(cells)}, count(*) over () from {rows} comity_rows"
        for batch in self.iter_row_batches(sql):
            received += len(batch)
            total = batch[0][-1]
            yield [row[:-1] for row in batch]
        if received != total:
            raise EngineFailedError(
                f"Snowflake returned only {received:,} of {total:,} rows. Set the parameter ROWS_PER_RESULTSET to 0"
                " for this user or session."
            )

    def apply_python_function(
        self, rows: str, column: str, function: ColumnFunction, result: str
    ) -> ComputedColumn:
        kind = self.get_column_types(rows)[column]
        results = generate_temp_name()
        distinct_query = self._build_distinct_values_query(rows, column, kind)
        keys = self.create_temp_table(
            f"select row_number() over (order by k) as n, k, v from ({distinct_query})"
        )
        self.run(f"create temporary table {results} (v variant)")
        self.temporaries.append(results)
        with tempfile.TemporaryDirectory() as folder:
            for batch in self.iter_row_batches(f"select n, v from {keys}"):
                new_values = (
                    function(_to_arrow_array([value for _, value in batch], kind)).cast("string").to_pylist()
                )
                lines = (
                    json.dumps({"n": int(n), "c": c}) for (n, _), c in zip(batch, new_values, strict=True)
                )
                file = Path(folder, f"{batch[0][0]}.json")
                file.write_text("\n".join(lines), encoding="ascii")
                self.run(f"put {self.quote_literal(f'file://{file.as_posix()}')} @%{results}")
        self.run(f"copy into {results} from @%{results} file_format = (type = json) purge = true")
        if self.count_rows(results) != self.count_rows(keys):
            raise EngineUnavailableError(
                f"Snowflake did not load all of the new values for column {column!r}. Materialize the asset"
                " again."
            )
        join = f"join {keys} on {keys}.k = {self._build_cell_expression(column, kind)}"
        join += f" join {results} on {results}.v:n::bigint = {keys}.n"
        return ComputedColumn(f"cast({results}.v:c::varchar as {result})", join)

    def _build_cell_expression(self, column: str, kind: str) -> str:
        return (
            f"coalesce({_get_type_info(kind)[2].format(f'comity_rows.{self.quote_identifier(column)}')}, '-')"
        )

    def _build_distinct_values_query(self, rows: str, column: str, kind: str) -> str:
        value = f"any_value(comity_rows.{self.quote_identifier(column)})"
        return (
            f"select {self._build_cell_expression(column, kind)} as k,"
            f" {value} as v from {rows} comity_rows group by 1"
        )

    def build_pseudonym_test_sql(self, text: str) -> str:
        return f"regexp_like(collate({text}, ''), '{PSEUDONYM_PATTERN}')"

    def build_text_extraction_sql(self, value: str, type_name: str) -> str | None:
        if type_name == "binary":
            return f"try_hex_decode_string(hex_encode({value}))"
        if self.get_type_family(type_name) == "nested":
            return f"to_json(cast({value} as variant))"
        return f"collate({value}, '')" if type_name == "text" else None

    def build_regex_match_sql(self, text: str, pattern: str) -> str:
        # `regexp_like` matches the entire string. The `s` flag makes a dot match line breaks too.
        return f"regexp_like({text}, {self.quote_literal(f'.*({pattern}).*')}, 's')"

    def compute_group_hashes(self, rows: str, types: Mapping[str, str]) -> list[tuple[str, int]]:
        cells = " || ',' || ".join(self._build_cell_expression(*column) for column in types.items())
        hashes = f"select sha2({cells}, 256) as h, count(*) as n from {rows} comity_rows group by 1"
        joined = "listagg(h || cast(n as text), ',') within group (order by h)"
        groups = self.run(f"select sha2({joined}, 256), sum(n) from ({hashes}) group by left(h, 3)")
        return [(digest, int(count)) for digest, count in groups]

    def open_row_reader(self, rows: str) -> Any:
        from comity.steps.tables.arrow import pa
        from comity.steps.tables.duckdb_types import with_type_markers

        types = self.get_column_types(rows)
        aggregates = (_build_profile_sql(self.quote_identifier(name), kind) for name, kind in types.items())
        aliased = (f"{sql} as p{number}" for number, sql in enumerate(chain.from_iterable(aggregates)))
        # Every query draws a different random sample, so profile the rows that the sample is drawn from.
        population = re.sub(r" order by random\(\) limit \d+\)$", ")", rows)
        (profiles,) = self.run(f"select {', '.join(aliased)} from {population} comity_rows")
        fields: list[Any] = []
        cells: list[str] = []
        for position, (name, kind) in enumerate(types.items()):
            column = self.quote_identifier(name)
            arrow_type = self._choose_arrow_type(
                rows, column, kind, profiles[3 * position : 3 * position + 3]
            )
            metadata = NUMBERS_AS_TEXT if kind == _DECFLOAT else None
            fields.append(pa.field(name.lower(), arrow_type, metadata=metadata))
            template = next(sql for pattern, sql in _EXACT_VALUE_SQL.items() if re.match(pattern, kind))
            cells.append(template.format(column))
        nested = [name.lower() for name, kind in types.items() if self.get_type_family(kind) == "nested"]
        schema = with_type_markers(
            pa.schema(fields).empty_table(), {name: ["JSON"] for name in nested}
        ).schema
        batches = self._iter_all_rows(cells, rows)
        converted = (_convert_rows(batch, schema) for batch in batches)
        return pa.RecordBatchReader.from_batches(schema, chain.from_iterable(converted))

    def _choose_arrow_type(self, rows: str, column: str, kind: str, profile: Sequence[Any]) -> Any:
        """Return the Arrow type that represents every value of a column, given the results of `_build_profile_sql`."""
        from comity.steps.tables.arrow import pa

        is_wide, is_distant, zoned_value = profile
        family = self.get_type_family(kind)
        unit = "ns" if is_wide else "us"
        if family == "nested" or kind == _DECFLOAT or (is_wide and is_distant):
            return pa.string()
        if kind.startswith("timestamp"):
            zone = pa.scalar(zoned_value).type.tz if zoned_value else "UTC"
            return pa.timestamp(unit, zone if family == "zoned" else None)
        if kind.startswith("time"):
            return pa.time64(unit)
        if (empty := _to_arrow_array([], kind)) is not None:
            return pa.decimal128(DECIMAL_DIGITS_MAX) if is_wide else empty.type
        if kind == "binary":
            return pa.binary()
        # The driver decides the form of the remaining types, such as GeoJSON or WKB for a geography.
        example = f"(select {column} from {rows} comity_rows where {column} is not null limit 1)"
        return super().open_row_reader(example).schema.types[0]

    def load_rows_for_hashing(self, rows: str) -> Any:
        return super().load_rows_for_hashing(rows).rename(columns=str.lower)

    def _qualify_table_name(self, name: TableName) -> TableName:
        full_name = (self.connection.database, self.connection.schema)[: 3 - len(name)] + name
        if not all(full_name):
            raise EngineFailedError(
                f"Cannot resolve {self.quote_table_name(name)}, because the connection has no default database or"
                " schema. Set both on the connection."
            )
        return full_name

    def _query_information_schema(
        self, expression: str, view: str, name: TableName, extra_condition: str = ""
    ) -> list[str]:
        """Select one expression from an `information_schema` view, filtered to the schema or table in `name`."""
        parts = zip(("table_schema", "table_name"), name[1:], strict=False)
        where = " and ".join(f"{column} = {self.quote_literal(part)}" for column, part in parts)
        return self.fetch_first_column(
            f"select {expression} from {self.quote_identifier(name[0])}.information_schema.{view} where"
            f" {where} {extra_condition}"
        )

    def find_table(self, name: TableName) -> TableName | None:
        full_name = self._qualify_table_name(name)
        return (
            full_name
            if any(self._query_information_schema("1", view, full_name) for view in ("tables", "views"))
            else None
        )

    def list_sibling_tables(self, name: TableName) -> list[str]:
        return self._query_information_schema("table_name", "tables", name[:2])

    def _is_regular_table(self, name: TableName) -> bool:
        condition = "and table_type = 'BASE TABLE' and is_dynamic = 'NO' and is_hybrid = 'NO'"
        return bool(self._query_information_schema("1", "tables", name, condition))

    def list_view_sources(self, name: TableName) -> set[TableName] | None:
        try:
            if self._is_regular_table(name):
                return set()
            listed = self._query_information_schema("view_definition", "views", name)
            query = _extract_view_query(self._fetch_definition(name) or "".join(filter(None, listed)))
        except Exception as exc:
            if self.is_transient(exc):
                raise
            # The role may see neither a secure view's definition nor the objects behind a view.
            return None
        names = list_table_names(self, query) if query and not _INDIRECT_READ.search(query) else None
        return None if names is None else {name[: 3 - len(source)] + source for source in names}

    def find_replace_blocker(self, name: TableName) -> str:
        if not self._is_regular_table(name):
            return f"{IS_VIEW} or another kind of non-standard table"
        policy = _HIDING_POLICY.search(self._fetch_policy_text(name, self._fetch_definition(name)))
        return f"{HAS_ROW_SECURITY} or column-level security (a Snowflake {policy[0]})" if policy else ""

    def forbid_hidden_rows(self, rows: str, refusal: HiddenRowsRefusal) -> None:
        """Refuse any policy on the tables that `rows` reads, because Comity can't tell whether it exempts the role."""
        seen = set[TableName]()
        queries: list[tuple[TableName, str]] = [((), f"select * from {rows} comity_rows")]
        while queries:
            schema, sql = queries.pop()
            if (names := list_table_names(self, sql)) is None:
                raise refusal.build_error(
                    "Comity cannot parse a query or view to look up its tables' policies"
                )
            # A view's unqualified names refer to its own schema.
            for name in {self._qualify_table_name(schema[: 3 - len(name)] + name) for name in names} - seen:
                seen.add(name)
                if not self._is_visible(name):
                    continue
                definition = self._fetch_definition(name)
                if policy := _HIDING_POLICY.search(self._fetch_policy_text(name, definition)):
                    raise refusal.build_error(f"{self.quote_table_name(name)} has a Snowflake {policy[0]}")
                if query := _extract_view_query(definition):
                    queries.append((name[:2], query))

    def _is_visible(self, name: TableName) -> bool:
        """Check whether the role can see a table. It may have a view without the table, or the database, behind it."""
        try:
            return self.find_table(name) is not None
        except Exception as exc:
            if self.is_transient(exc) or "does not exist" not in str(exc):
                raise
            return False

    def _fetch_definition(self, name: TableName) -> str:
        table = self.quote_literal(super().quote_table_name(name))
        try:
            return str(self.fetch_first_column(f"select get_ddl('TABLE', {table})")[0])
        except Exception as exc:
            if _FAKESNOW_LACKS_GET_DDL in str(exc).lower():
                return ""
            raise

    def _fetch_policy_text(self, name: TableName, definition: str) -> str:
        """Return lowercase text that mentions each kind of policy on a table, such as `masking policy`.

        `GET_DDL` reveals a policy to any role that can see the table, whereas `POLICY_REFERENCES` omits policies or
        fails, depending on the role's privileges. The latter is therefore used only for policies that tags attach.
        """
        table = self.quote_literal(super().quote_table_name(name))
        keywords = _QUOTED_TEXT.sub("?", definition).lower()
        if _HIDING_POLICY.search(keywords) or not re.search(r"\bwith tag\b", keywords):
            return keywords
        domain = "VIEW" if _extract_view_query(definition) else "TABLE"
        kinds = self.fetch_first_column(
            f"select policy_kind from table({self.quote_identifier(name[0])}.information_schema.policy_references("
            f"ref_entity_name => {table}, ref_entity_domain => '{domain}'))"
        )
        return ", ".join(kinds).lower().replace("_", " ")

    def get_not_null_columns(self, name: TableName) -> set[str]:
        return set(self._query_information_schema("column_name", "columns", name, "and is_nullable = 'NO'"))

    def get_dataset(self, name: TableName) -> DatasetLocation | None:
        return build_table_dataset_name(f"snowflake://{getattr(self.connection, 'account', '')}", *name)

    def describe_missing_privileges(self, name: TableName) -> str:
        del name
        return ""

    def create_table(self, name: TableName, query: str) -> None:
        super().create_table(name, query)
        self._last_write = self._qualify_table_name(name), f"({query})"

    def replace_rows(self, name: TableName, columns: Sequence[str], staged: str, where: str) -> None:
        super().replace_rows(name, columns, staged, where)
        self._last_write = name, staged

    def lock_table(self, name: TableName) -> None:
        """Prepare to write a table by creating its schema if needed and making sure that the session has a schema.

        No lock is acquired here, because `DELETE` acquires it later. Temporary tables need a current schema, so a
        session without one uses the table's schema.
        """
        full_name = self._qualify_table_name(name)
        session_schema = (self.connection.database, self.connection.schema)
        schemata = self.run(
            f"select schema_name from {self.quote_identifier(full_name[0])}.information_schema.schemata"
        )
        if (full_name[1],) not in schemata:
            # This statement requires a privilege even if the schema exists, and it changes the session's schema.
            self.run(f"create schema if not exists {self.quote_table_name(full_name[:2])}")
        if (full_name[1],) not in schemata or not all(session_schema):
            self.run(
                f"use schema {self.quote_table_name(session_schema if all(session_schema) else full_name[:2])}"
            )


def _extract_view_query(definition: str) -> str:
    """Return the query in a view's `CREATE` statement, or an empty string if the statement creates a table."""
    header = _VIEW_HEADER.match(_QUOTED_TEXT.sub(lambda quoted: "?" * len(quoted[0]), definition))
    return definition[header.end() :] if header else ""


def _get_type_name(column: Any) -> str:
    """Return the normalized name of a column's type. All string types share one name, as do all integer types."""
    kind: str = (
        importlib.import_module("snowflake.connector.constants").FIELD_ID_TO_NAME[column.type_code].lower()
    )
    if fields := getattr(column, "fields", None):
        parameters = [_get_type_name(field) for field in fields]
        if kind == "vector":
            parameters = ["float" if parameters == ["double"] else "int", str(column.vector_dimension)]
        elif kind == "object":
            keys = (str(field.name).replace('"', '""') for field in fields)
            parameters = [f'"{key}" {type_name}' for key, type_name in zip(keys, parameters, strict=True)]
        return f"{kind}({', '.join(parameters)})"
    if kind == "fixed":
        return f"number({column.precision if column.scale else 38},{column.scale})"
    return f"{kind}({column.scale})" if kind.startswith("time") else kind.replace("real", "double")


def _get_type_info(kind: str) -> tuple[TypeFamily, str, str]:
    return next(entry for pattern, entry in _TYPE_INFO.items() if re.fullmatch(pattern, kind, re.DOTALL))


def _build_profile_sql(column: str, kind: str) -> list[str]:
    """Return the three aggregates that decide a column's Arrow type.

    They count the values that don't fit 64 bits or microseconds, count the timestamps outside the range of Arrow's
    nanoseconds, and select a timestamp in the column's time zone, unless its rows have different offsets.
    """
    wide = "false"
    distant = "false"
    zoned = "null"
    if _get_type_info(kind)[0] == "whole":
        wide = f"{column} not between {-(2**63)} and {2**63 - 1}"
    if kind.startswith("time"):
        wide = f"{column} <> cast({column} as {kind.partition('(')[0]}(6))"
    if kind.startswith("timestamp"):
        distant = f"year({column}) not between 1678 and 2261"
    if kind.startswith("timestamp_ltz"):
        zoned = f"max({column})"
    if kind.startswith("timestamp_tz"):
        zoned = f"iff(count(distinct to_char({column}, 'TZH:TZM')) = 1, min({column}), null)"
    return [f"count_if({wide})", f"count_if({distant})", zoned]


def _convert_rows(records: Sequence[Sequence[Any]], schema: Any) -> Any:
    """Convert rows to Arrow batches. A value may not fit its type if it was written after the table was profiled."""
    from comity.steps.tables.arrow import pa, pc
    from comity.steps.tables.formats import build_unwritable_error

    columns: list[Any] = []
    for field, values in zip(schema, zip(*records, strict=True), strict=True):
        try:
            if pa.types.is_timestamp(field.type) or pa.types.is_time(field.type):
                texts = pc.replace_substring_regex(pa.array(values, pa.string()), r"(\.\d{6})000", r"\1")
                moments = texts.cast(pa.timestamp(field.type.unit, getattr(field.type, "tz", None)))
                columns.append(moments.cast(field.type))
            else:
                columns.append(pa.array(values, field.type))
        except (pa.ArrowException, OverflowError):
            message = (
                f"Column {field.name!r} contains a value that doesn't fit the Arrow type {field.type}. If the table"
                " changed while it was read, try again. Otherwise, cast the column to text."
            )
            raise build_unwritable_error("column_not_writable", message, column=field.name) from None
    return pa.table(columns, schema=schema).to_batches()


def _to_arrow_array(values: Sequence[Any], kind: str) -> Any:
    from comity.steps.tables.arrow import pa

    family, alias, _ = _get_type_info(kind)
    is_large = family == "whole" and any(abs(int(value or 0)) >> 63 for value in values)
    if (number := re.fullmatch(r"number\((\d+),(\d+)\)", kind)) and (is_large or not alias):
        return pa.array(values, pa.decimal128(*map(int, number.groups())))
    return pa.array(values, pa.timestamp("us", "UTC") if family == "zoned" else alias) if alias else None


ENGINE: Final = SnowflakeEngine

"""PostgreSQL adapter (psycopg 2 or 3), which checks, locks, and hashes tables and replaces their rows.

The checks cover privileges and triggers. To transform a column, Python computes a result for each distinct value, and
the server joins the results from a temporary table.
"""

from __future__ import annotations

import importlib
import io
import re
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, date, datetime
from functools import cache, partial
from typing import Any, Final

from comity.node.client.step_schemas import DatasetLocation
from comity.steps.engines.engine_base import (
    ASCII_LOWERCASE_TABLE,
    BATCH_ROWS,
    HAS_ROW_SECURITY,
    IS_VIEW,
    ColumnFunction,
    ComputedColumn,
    Engine,
    EngineFailedError,
    HiddenRowsRefusal,
    TypeFamily,
    generate_temp_name,
)
from comity.steps.engines.postgresql_snapshots import (
    BEGIN_SNAPSHOT_SQL,
    require_no_replaced_tables,
    start_locked_snapshot,
)
from comity.steps.engines.table import TableName
from comity.steps.storage.dataset_names import build_table_dataset_name
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

_NAME_BYTES_MAX: Final = 63
"""The server truncates longer names, so two different names could refer to the same table."""
_VERSION_MIN: Final = 120_000
"""PostgreSQL 12 supports every statement in this module. Redshift reports itself as version 8."""
_READER_SETTINGS: Final = {
    # Otherwise, the scan of a large table would start where an earlier one stopped, such as that of a sample.
    "synchronize_seqscans": "off",
    # The planner overestimates the padding of `build_records_sql`, and would compile the query for no gain.
    "jit": "off",
}
_BYTEA_OID: Final = 17
_IN_TRANSACTION: Final = 2
"""The status of a connection whose transaction is open and hasn't failed."""
_DIGITS_MAX: Final = 76
"""The precision of Arrow's largest decimal type."""
_ARROW_TYPES: Final = {
    "boolean": "bool",
    "smallint": "int16",
    "integer": "int32",
    "bigint": "int64",
    "real": "float32",
    "double precision": "float64",
    "uuid": "string",
    "date": "date32",
    "timestamp without time zone": "timestamp[us]",
}
"""The Arrow equivalent of each type that can be passed to a Python function.

Strings, `numeric`, and timestamps with a time zone are handled separately.
"""
_TYPE_FAMILIES: Final[dict[str, TypeFamily]] = {
    **dict.fromkeys(("smallint", "integer", "bigint"), "whole"),
    **dict.fromkeys(("real", "double precision", "numeric"), "fraction"),
    **dict.fromkeys(("date", "timestamp without time zone"), "time"),
    "timestamp with time zone": "zoned",
}
_TYPES_WITHOUT_TEXT: Final = re.compile(
    r"(smallint|integer|bigint|real|double precision|numeric|money|boolean|uuid|date|interval|time(stamp)? with.*)"
    r"(\[\])?"
)
"""The types that value searches skip. All other types are searched, because an extension's type may contain text."""
_UTF8_IN_HEX: Final = (
    "^([0-7].|(c[2-9a-f]|d.|e0[ab].|ed[89].|(e[1-9abcef]|f0[9ab].|f[1-3][89ab].|f48.)[89ab].)[89ab].)*$"
)
"""Matches hex-encoded, valid UTF-8. `convert_from` fails on anything else, including overlong forms and surrogates."""
_HEX_BYTEA_PATTERN: Final = r"\\x((?:[0-9a-f]{2})+)"
_NON_ASCII: Final = r"[^\x01-\x7f]"
_TEXT_FORMAT_SETTINGS: Final = {
    "timezone": "UTC",
    "datestyle": "ISO, YMD",
    "intervalstyle": "postgres",
    "extra_float_digits": "1",
    "bytea_output": "hex",
    "lc_monetary": "C",
}
"""The session settings that affect how a value is formatted as text."""
_JOIN_SETTINGS: Final = {"jit": "off", "work_mem": "64MB"}
"""Settings for Comity's own statements. `work_mem` fits a million hashes, and JIT costs more than it saves."""
_HASH_SETTINGS: Final = {**_JOIN_SETTINGS, "enable_hashagg": "off", "parallel_tuple_cost": "0"}
"""Settings that force a parallel sort, which halves the time needed to hash a table.

The planner otherwise assumes that the hashes are cheap to compute and often equal.
"""
_SQLSTATES_WITHOUT_DATA: Final = ("08", "23", "25", "40", "42501", "53", "55", "57")
"""SQLSTATE prefixes of errors whose messages contain no data values.

They cover connections, constraints, transactions, privileges, resources, and locks.
"""
_TYPE_INFO_SQL: Final = """
select t.oid, case when nspname = 'pg_catalog' then format_type(t.oid, -1) else format('%I.%I', nspname, t.typname) end,
  case when t.typcategory in ('S', 'E') then 'text' when exists (
    with recursive inside as (
      select t.oid union select unnest(array[typelem, typbasetype, rngsubtype])
      from inside join pg_type using (oid) left join pg_range on rngtypid = inside.oid
    )
    select from inside join pg_type using (oid)
    where typtype = 'c' or typname in ('record', 'json', 'jsonb', 'hstore', 'xml')
  ) then 'nested' end
from pg_type t join pg_namespace n on n.oid = t.typnamespace
where t.oid in ({numbers})
"""
"""The query for the name and type family of each type OID.

Type names are included in digests, so they must not depend on the search path. Arrays, domains, and ranges count as
nested if they contain a type with fields.
"""
_LOSSY_COLUMNS_SQL: Final = """
select old.attname, format_type(old.atttypid, old.atttypmod)
from pg_attribute old join pg_attribute new using (attname) join pg_type t on t.oid = old.atttypid
where old.attrelid = {table}::regclass and new.attrelid = {staged}::regclass
  and (old.atttypid, old.atttypmod) <> (new.atttypid, new.atttypmod)
  and (old.atttypmod >= 0 or typtypmod >= 0 or typcategory in ('D', 'E', 'N', 'S', 'T', 'V'))
"""
"""The query for columns that might round or truncate staged values due to a different length, precision, or domain."""
_MISSING_PRIVILEGES_SQL: Final = """
with own as (
  select to_regclass({table}) as target, coalesce({schema}, current_schema()) as space, current_database() as base
)
select case when {schema} is null and space is null then 'a schema in its search path'
  else format('CREATE on the %s', coalesce('schema ' || nspname, 'database ' || base)) end
  from own left join pg_namespace n on nspname = space where target is null
  and not coalesce(has_schema_privilege(n.oid, 'CREATE'), space is not null and has_database_privilege(base, 'CREATE'))
union all select 'TEMPORARY on the database ' || base from own where not has_database_privilege(base, 'TEMPORARY')
union all select each || ' on the table' from own, unnest(array['SELECT', 'INSERT', 'DELETE']) each
  where not has_table_privilege(target, each)
union all select 'a read-write session' where current_setting('transaction_read_only')::boolean
"""
_REPLACE_BLOCKERS_SQL: Final = """
with own as (select {table}::regclass as oid union select relid from pg_partition_tree({table}::regclass))
select '{is_view} or a foreign table' from pg_class join own using (oid) where relkind not in ('r', 'p')
union all select '{has_row_security}' from own where row_security_active(oid)
union all select format('it has the trigger %I', tgname) from pg_trigger join own on own.oid = tgrelid
  join pg_proc p on p.oid = tgfoid
  where not (tgisinternal and pronamespace = 'pg_catalog'::regnamespace) and tgenabled <> 'D' and tgtype & 12 <> 0
union all select format('it has the rule %I', rulename) from pg_rewrite join own on own.oid = ev_class
  where ev_type in ('3', '4')
union all select format('a foreign key in %s references it', conrelid::regclass)
  from pg_constraint join own on own.oid = confrelid
union all select format('its column %I is generated', attname) from pg_attribute join own on own.oid = attrelid
  where attgenerated <> ''
union all select format('%s inherits from it', inhrelid::regclass)
  from pg_inherits join own on own.oid = inhparent where inhrelid not in (select oid from own)
"""
"""The query for the reasons why a table's rows can't be replaced.

Triggers and rules count if they fire on `INSERT` or `DELETE`. Before PostgreSQL 15, inherited triggers are flagged as
internal.
"""
_VIEW_SOURCES_SQL: Final = """
with used as (
  select refclassid, refobjid from pg_class c join pg_namespace n on n.oid = relnamespace
    join pg_rewrite r on ev_class = c.oid and ev_type = '1'
    join pg_depend on classid = 'pg_rewrite'::regclass and objid = r.oid
  where nspname = {schema} and relname = {table}
)
select current_database(), nspname, relname from used
  join pg_class c on refclassid = 'pg_class'::regclass and refobjid = c.oid join pg_namespace n on n.oid = relnamespace
union select null, null, null from used join pg_proc p on refclassid = 'pg_proc'::regclass and refobjid = p.oid
  where provolatile <> 'i'
  and not exists (select from pg_depend where classid = 'pg_proc'::regclass and objid = p.oid and deptype = 'e')
"""
"""The query for the relations that a view or materialized view reads, which needs no privileges on them.

A row of nulls stands for a user's function, which can read any table unless it is immutable.
"""
_MISSING_REPLICA_IDENTITY_SQL: Final = """
with recursive own as (select {table}::regclass as oid union select relid from pg_partition_tree({table}::regclass)),
above as (select oid from own union select pg_partition_ancestors({table}::regclass)),
published as (
  select p.oid as publication, relid from pg_publication p, pg_get_publication_tables(pubname)
  where (pubdelete or pubupdate) and relid in (table above)
), sent as (
  select publication, relid as sender, relid from published
  union select publication, published.relid, tree.relid from published, pg_partition_tree(relid) tree where isleaf
), keyless as (
  select c.* from (select relid from sent intersect table above) concerned join pg_class c on c.oid = relid
  where relreplident <> 'f' and pg_get_replica_identity_index(relid) is null
), inside as (
  select attrelid, attname, atttypid as oid from pg_attribute where attrelid in (select oid from keyless) and attnum > 0
  union select attrelid, attname, unnest(array[typbasetype, case when typlen = -1 then typelem end]
    || array(select atttypid from pg_attribute where attrelid = typrelid)) from inside join pg_type using (oid)
)
select format('%s.%I', relnamespace::regnamespace, relname), relreplident = 'd' and pg_has_role(relowner, 'USAGE'), (
  select format('subscribers cannot compare the values of its column %I', attname)
    from inside join pg_type t using (oid)
    where attrelid = c.oid and typtype = 'b' and not (typlen = -1 and typelem <> 0) and not exists (
      select from pg_opclass join pg_am on pg_am.oid = opcmethod where opcdefault and amname in ('btree', 'hash')
      and (opcintype = t.oid or opcintype in (
        select casttarget from pg_cast where castsource = t.oid and castmethod = 'b' and castcontext = 'i'
      ))
    )
  union all select format('its column %I is generated', attname) from pg_attribute
    where attrelid = c.oid and attgenerated <> '' and not attisdropped
  union all select 'the publication has a column list for it' from sent join pg_publication_rel r
    on (prpubid, prrelid) = (publication, sender) where relid = c.oid and to_jsonb(r) ->> 'prattrs' is not null
  union all select format('its partition %s has a different replica identity', relid) from pg_partition_tree(c.oid)
    join pg_class leaf on leaf.oid = relid
    where isleaf and leaf.relreplident <> 'f' and relid not in (select oid from keyless)
  limit 1
) from keyless c order by 1
"""
"""The query for tables and partitions that belong to a publication but have no replica identity.

Each row contains the table's name, whether Comity may set its identity, and any reason why `FULL` could break a
subscriber or the write. A publication may send a partition's rows under the name and identity of its parent.
"""
_INFINITY_VALUES: Final = {
    "date": (date.min, date.max),
    "timestamp": (datetime.min, datetime.max),  # noqa: DTZ901  # the type has no time zone
    "timestamptz": (datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)),
}
"""The values that psycopg 2 returns for `-infinity` and `infinity`."""


@cache
def _build_infinity_loader(type_name: str, finite_loader: Any) -> Any:
    """Build a psycopg 3 loader class that accepts infinite dates and timestamps, unlike the default loader."""
    infinities = dict[bytes, date](zip((b"-infinity", b"infinity"), _INFINITY_VALUES[type_name], strict=True))

    def init_loader(loader: Any, oid: int, context: Any = None) -> None:
        loader.finite = finite_loader(oid, context)

    def load_value(loader: Any, data: Any) -> Any:
        return infinities.get(bytes(data)) or loader.finite.load(data)

    base = importlib.import_module("psycopg.adapt").Loader
    return type("WithInfinity", (base,), {"__init__": init_loader, "load": load_value})


class PostgreSQLEngine(Engine):
    dialect = "postgresql"
    drivers = ("psycopg2", "psycopg")
    parser = "postgres"
    computes_via_join = True
    # The row reader runs a query twice, so a sample must have the same rows each time.
    sample_order = "hashtext(comity_rows::text)"

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._type_families = dict(_TYPE_FAMILIES)
        self._type_names: dict[int, str] = {}
        self._hidden_rows_refusal: HiddenRowsRefusal | None = None
        self._holds_snapshot = False
        self._column_cache: dict[str, dict[str, str]] | None = None
        """The cached column types of each table or query, or `None` outside this adapter's transactions.

        The transaction's locks prevent other sessions from changing the columns.
        """

    @classmethod
    def accepts_connection(cls, candidate: Any) -> bool:
        """Check whether an object is a psycopg connection to PostgreSQL 12 or later, or a closed one.

        Other servers, such as Redshift and CockroachDB, use the same protocol but lack the required catalog, locks, or
        functions.
        """
        if not super().accepts_connection(candidate):
            return False
        return bool(candidate.closed) or (
            candidate.info.server_version >= _VERSION_MIN
            and not candidate.info.parameter_status("crdb_version")
        )

    def quote_literal(self, text: str) -> str:
        return "E" + super().quote_literal(text.replace("\\", "\\\\"))

    def resolve_unquoted_name(self, identifier: str) -> str:
        return identifier.translate(ASCII_LOWERCASE_TABLE)

    def fold_case(self, name: str) -> str:
        return name

    @contextmanager
    def _open_cursor(self) -> Generator[Any]:
        """Open a cursor that returns rows as tuples, regardless of the connection's row factory."""
        if hasattr(self.connection, "row_factory"):
            options = {"row_factory": importlib.import_module("psycopg.rows").tuple_row}
        else:
            options = {"cursor_factory": importlib.import_module("psycopg2.extensions").cursor}
        with self.connection.cursor(**options) as cursor:
            if hasattr(cursor, "adapters"):
                for name in _INFINITY_VALUES:
                    finite_loader = cursor.adapters.get_loader(cursor.adapters.types[name].oid, cursor.format)
                    cursor.adapters.register_loader(name, _build_infinity_loader(name, finite_loader))
            yield cursor

    def _execute(self, sql: str, *, is_binary: bool = False) -> tuple[Any, list[tuple[Any, ...]]]:
        """Execute SQL and return the cursor's column description and the result rows.

        The statement is never prepared, because a prepared statement would remain in the user's session.
        """
        with self._open_cursor() as cursor:
            options: dict[str, bool] = {}
            if hasattr(cursor, "pgresult"):
                options = {"prepare": False, "binary": True} if is_binary else {"prepare": False}
            elif is_binary:
                # psycopg 2 would otherwise decode the bytes as text.
                cursor.string_types = {_BYTEA_OID: importlib.import_module("psycopg2.extensions").BYTES}
            try:
                cursor.execute(sql, **options)
            except Exception as exc:
                diagnostics: Any = getattr(exc, "diag", None)
                is_row_security = getattr(diagnostics, "source_function", "") == "check_enable_rls"
                if is_row_security and self._hidden_rows_refusal is not None:
                    policy = f"row-level security applies ({diagnostics.message_primary})"
                    raise self._hidden_rows_refusal.build_error(policy) from None
                raise
            return cursor.description, cursor.fetchall() if cursor.description else []

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        if self._column_cache and not sql.lstrip().startswith(("select", "with")):
            self._column_cache.clear()
        return self._execute(sql)[1]

    @contextmanager
    def open_transaction(self, *, writes: bool) -> Generator[None]:
        if self._holds_snapshot:
            with self._open_savepoint():
                yield
            return
        connection = self.connection
        if connection.info.transaction_status and self.run("select txid_current_if_assigned()")[0][0]:
            raise EngineFailedError("The connection has uncommitted changes. Commit them first.")
        connection.commit()
        previous_autocommit = connection.autocommit
        connection.autocommit = False
        self._column_cache = {}
        try:
            # Writers use `read committed`, so that they see the rows of any writer whose lock they waited for.
            self.run("set transaction isolation level read committed" if writes else BEGIN_SNAPSHOT_SQL)
            yield
            if not writes and connection.info.transaction_status == _IN_TRANSACTION:
                self.require_valid_snapshot()
            self.drop_temporaries()
            connection.commit()
        finally:
            self._column_cache = None
            self._hidden_rows_refusal = None
            self.temporaries.clear()
            # If the connection was lost, the server has already rolled back.
            with suppress(Exception):
                connection.rollback()
                connection.autocommit = previous_autocommit

    @contextmanager
    def _open_savepoint(self) -> Generator[None]:
        """Run a read within the held snapshot, and then undo its settings, its cursors, and any error."""
        self.run(f"savepoint {(name := generate_temp_name())}")
        try:
            yield
            if self.connection.info.transaction_status == _IN_TRANSACTION:
                self.require_valid_snapshot()
        finally:
            self._hidden_rows_refusal = None
            # If the connection was lost, the next read fails too.
            with suppress(Exception):
                self.run(f"rollback to {name}; release {name}")

    def start_snapshot(self, table: str) -> None:
        if self._holds_snapshot:
            self.require_valid_snapshot()
        else:
            start_locked_snapshot(self, [table])

    @contextmanager
    def hold_snapshot(self, tables: Sequence[str]) -> Generator[None]:
        with self.open_transaction(writes=False):
            start_locked_snapshot(self, tables)
            self._holds_snapshot = True
            try:
                yield
            finally:
                self._holds_snapshot = False

    def abandon_reads(self) -> None:
        # A commit would make the server compute all unread rows of an abandoned cursor.
        if not self._holds_snapshot:
            self.connection.rollback()

    def require_valid_snapshot(self) -> None:
        require_no_replaced_tables(self)

    def forbid_hidden_rows(self, rows: str, refusal: HiddenRowsRefusal) -> None:
        # With this setting, the server rejects any statement that a policy would affect, even in a view or function.
        self._apply_local_settings({"row_security": "off"})
        self._hidden_rows_refusal = refusal
        self.run(f"select from {rows} comity_rows limit 0")

    def create_temp_table(self, query: str) -> str:
        if self._column_cache is None:
            # The transaction belongs to dbt, whose models are allowed to call functions that write.
            return super().create_temp_table(query)
        # Read-only mode makes the server reject functions that write. Releasing the savepoint allows writes again.
        self._execute(
            f"create temporary table {(name := generate_temp_name())} as {query} with no data; savepoint {name};"
            f" set local transaction_read_only = on; insert into {name} {query}; release {name}"
        )
        self.temporaries.append(name)
        return name

    def format_error(self, error: Exception, *, hide_values: bool) -> str:
        diagnostics: Any = getattr(error, "diag", None)
        if not (state := getattr(diagnostics, "sqlstate", None)):
            return (
                "the connection was lost"
                if self.connection.closed
                else super().format_error(error, hide_values=hide_values)
            )
        # A database function can raise any SQLSTATE with any message. Its errors are recognizable by their context.
        is_from_server = not diagnostics.context or diagnostics.source_function in (
            "PreventCommandIfReadOnly",
            "aclcheck_error",
        )
        if diagnostics.source_function == "CheckCmdReplicaIdentity":
            return (
                f"SQLSTATE {state}, {diagnostics.message_primary}."
                f" {diagnostics.message_detail or diagnostics.message_hint}"
            )
        if is_from_server and state.startswith(_SQLSTATES_WITHOUT_DATA):
            return f"SQLSTATE {state}, {type(error).__name__}: {diagnostics.message_primary}"
        return f"SQLSTATE {state}, {super().format_error(error, hide_values=hide_values)}"

    def get_column_types(self, rows: str) -> dict[str, str]:
        column_cache = {} if self._column_cache is None else self._column_cache
        query = f"select * from {rows} comity_rows limit 0"
        if rows in column_cache:
            return dict(column_cache[rows])
        if ";" in rows:
            # The server may parse quotes and comments differently from sqlglot. It refuses to open a cursor for
            # multiple statements, so opening one is a reliable check.
            block = f"declare c refcursor; begin open c for execute {self.quote_literal(query)}; close c; end"
            self._execute(f"do {self.quote_literal(block)}")
        column_oids = [(column[0], column[1]) for column in self._execute(query)[0] or ()]
        if len(dict(column_oids)) < len(column_oids) or not column_oids:
            raise build_unwritable_error(
                "columns_not_named", "Every column in the query must have a unique name. Add column aliases."
            )
        if new_oids := ", ".join(str(oid) for _, oid in column_oids if oid not in self._type_names):
            for oid, name, kind in self.run(_TYPE_INFO_SQL.format(numbers=new_oids)):
                self._type_names[oid], self._type_families[name] = name, kind or self.get_type_family(name)
        column_cache[rows] = {column: self._type_names[oid] for column, oid in column_oids}
        return dict(column_cache[rows])

    def get_column_access(self, table: str) -> dict[str, bool]:
        columns = self.run(
            "select attname, has_column_privilege(attrelid, attnum, 'SELECT') from pg_attribute where attnum > 0"
            f" and not attisdropped and attrelid = {self.quote_literal(table)}::regclass order by attnum"
        )
        return {name: bool(is_readable) for name, is_readable in columns}

    def get_type_family(self, name: str) -> TypeFamily:
        return self._type_families.get(name, "other")

    def build_empty_array(self, rows: str, column: str) -> Any:
        return self._to_arrow_array([], self.get_column_types(rows)[column])

    def iter_distinct_values(self, rows: str, column: str) -> Iterator[Any]:
        return (values for _, values in self._iter_keys_and_values(rows, column))

    def apply_python_function(
        self, rows: str, column: str, function: ColumnFunction, result: str
    ) -> ComputedColumn:
        from comity.steps.tables.arrow import pa

        self._apply_local_settings(_JOIN_SETTINGS)
        mapping = self.create_temp_table(
            f"select cast(null as text) as original, cast(null as {result}) as changed limit 0"
        )
        statement = f"copy {mapping} from stdin (format csv, header, encoding 'utf8')"
        for keys, values in self._iter_keys_and_values(rows, column):
            lines = io.BytesIO()
            importlib.import_module("pyarrow.csv").write_csv(
                pa.table({"a": keys, "b": function(values)}), lines
            )
            with self._open_cursor() as cursor:
                if hasattr(cursor, "copy_expert"):
                    cursor.copy_expert(statement, io.BytesIO(lines.getvalue()))
                else:
                    with cursor.copy(statement) as copy:
                        copy.write(lines.getvalue())
        self._execute(f"analyze {mapping} (original)")
        # This is an inner join, so a row is dropped if its value is missing from the mapping.
        return ComputedColumn(
            f"{mapping}.changed", f"join {mapping} on {mapping}.original = {self._build_join_key(column)}"
        )

    def _build_join_key(self, column: str) -> str:
        """Return a SQL expression that encodes each value of a column, including null, as a distinct string.

        The strings are compared byte by byte, regardless of the column's collation.
        """
        return f"""(coalesce('=' || cast(comity_rows.{self.quote_identifier(column)} as text), '') collate "C")"""

    def _iter_keys_and_values(self, rows: str, column: str) -> Iterator[tuple[Any, Any]]:
        """Yield a column's distinct values in batches, each a pair of Arrow arrays: string join keys and values."""
        from comity.steps.tables.arrow import pa, pc

        kind = self.get_column_types(rows)[column]
        key = self._build_join_key(column)
        is_text = kind == "uuid" or self.get_type_family(kind) == "text"
        value = f"comity_rows.{self.quote_identifier(column)}"
        if self.get_type_family(kind) in ("time", "zoned"):
            # Convert to UTC, because in the session's time zone the end of the year 9999 may fall in the next year.
            time = f"({value} at time zone 'UTC')" if self.get_type_family(kind) == "zoned" else value
            value = f"case when not isfinite({time}) or extract(year from {time}) between 1 and 9999 then {time} end"
        select_list = key if is_text else f"on ({key}) {key}, {value}"
        for batch in self.iter_row_batches(f"select distinct {select_list} from {rows} comity_rows"):
            if is_text:
                keys = pa.array([row[0] for row in batch], pa.string())
                yield keys, pc.if_else(pc.equal(keys, ""), None, pc.utf8_slice_codeunits(keys, 1))
                continue
            cells = {row[0]: row[1] for row in batch}
            if any(text and cell is None for text, cell in cells.items()):
                raise _build_out_of_range_error(column, "dates outside the years 1 to 9999")
            # Arrow decimals can't be infinite, so yield infinities separately as floats.
            if infinite := [
                text for text in ("=-Infinity", "=Infinity") if kind == "numeric" and text in cells
            ]:
                yield pa.array(infinite), pa.array([float(cells.pop(text)) for text in infinite])
            try:
                values = self._to_arrow_array(list(cells.values()), kind)
            except pa.ArrowInvalid:
                raise _build_out_of_range_error(
                    column, f"numbers with more than {_DIGITS_MAX} digits"
                ) from None
            yield pa.array(list(cells), pa.string()), values

    def _to_arrow_array(self, values: list[Any], kind: str) -> Any:
        from comity.steps.tables.arrow import pa

        if kind == "numeric":
            # Arrow decimals can't represent NaN, so treat it as null.
            values = [None if value is None or value.is_nan() else value for value in values]
            scale = max((-value.as_tuple().exponent for value in values if value is not None), default=0)
            return pa.array(values, pa.decimal256(_DIGITS_MAX, scale))
        if self.get_type_family(kind) == "zoned":
            return pa.array(values, pa.timestamp("us", "UTC"))
        alias = "string" if self.get_type_family(kind) == "text" else _ARROW_TYPES.get(kind)
        return None if alias is None else pa.array(values, pa.type_for_alias(alias))

    def build_exact_match_key_sql(self, text: str) -> str:
        # Avoid MD5, which is unavailable on a server in FIPS mode.
        return f'({text} collate "C")'

    def build_pseudonym_test_sql(self, text: str) -> str:
        # Check the length separately, because a regular expression with a repetition count is several times slower.
        expression = f"""(cast({text} as text) collate "C")"""
        return f"(octet_length({expression}) in (0, 34) and {expression} ~ '^$|^p_[0-9a-f]*$')"

    def build_text_extraction_sql(self, value: str, type_name: str) -> str | None:
        if type_name == "bytea":
            return self._build_decode_utf8_sql(value)
        if type_name == "bytea[]":
            return self._build_decode_items_sql("comity_item", f"unnest({value})")
        text = f'(cast({value} as text) collate "C")'
        if ("." in type_name or type_name.startswith("record")) and self.get_type_family(type_name) != "text":
            # Composite types and arrays of domains print their bytes in hexadecimal.
            hex_matches = f"regexp_matches({text}, {self.quote_literal(_HEX_BYTEA_PATTERN)}, 'g')"
            decoded = self._build_decode_items_sql("decode(comity_item[1], 'hex')", hex_matches)
            return f"concat_ws(chr(10), {text}, {decoded})"
        return None if _TYPES_WITHOUT_TEXT.fullmatch(type_name) else text

    def _build_decode_items_sql(self, item: str, items: str) -> str:
        return f"(select string_agg({self._build_decode_utf8_sql(item)}, chr(10)) from {items} comity_item)"

    def _build_decode_utf8_sql(self, value: str) -> str:
        """Return a SQL expression that decodes bytes as text, or evaluates to null if they aren't valid UTF-8.

        NUL bytes become line breaks.
        """
        is_text = self.build_regex_match_sql(f"encode({value}, 'hex')", _UTF8_IN_HEX)
        escaped = rf"replace(replace(encode({value}, 'escape'), E'\\\\', E'\\134'), E'\\000', E'\\012')"
        return f"case when {is_text} then convert_from(decode({escaped}, 'escape'), 'UTF8') end"

    def build_regex_match_sql(self, text: str, pattern: str) -> str:
        if pattern.isascii():
            return f"{text} ~ {self.quote_literal(pattern)}"
        # Encodings other than UTF-8 may lack these characters or use different code points, so any non-ASCII text
        # counts as a match in those encodings.
        escaped = re.sub(_NON_ASCII, lambda match: f"\\u{ord(match[0]):04x}", pattern)
        ((encoding,),) = self.run("show server_encoding")
        return self.build_regex_match_sql(text, escaped if encoding == "UTF8" else f"{escaped}|{_NON_ASCII}")

    def iter_row_batches(self, sql: str) -> Iterator[list[tuple[Any, ...]]]:
        return self._iter_fetches(sql, min(BATCH_ROWS, self.batch_rows_max))

    def _iter_fetches(
        self, sql: str, count: int, *, is_binary: bool = False
    ) -> Iterator[list[tuple[Any, ...]]]:
        """Yield a query's rows, `count` at a time. With `is_binary`, all of its columns must be `bytea`."""
        cursor = generate_temp_name()
        self._execute(
            f"declare {cursor} {'binary ' if is_binary else ''}no scroll cursor with hold for {sql}"
        )
        try:
            while batch := self._execute(f"fetch {count} from {cursor}", is_binary=is_binary)[1]:
                yield batch
        finally:
            # In a held snapshot, the savepoint may already have closed it, and an error would fail the next read.
            if not self._holds_snapshot:
                with suppress(Exception):
                    self._execute(f"close {cursor}")

    def compute_group_hashes(self, rows: str, types: Mapping[str, str]) -> list[tuple[str, int]]:
        cells = ", ".join(map(self.quote_identifier, types))
        hashes = f"select sha256(convert_to(row({cells})::text, 'UTF8')) as h, count(*) as n from {rows} comity_rows"
        # An aggregate with one argument sorts faster than `string_agg`.
        joined = "array_send(array_agg(h || int8send(n) order by h || int8send(n)))"
        settings = _TEXT_FORMAT_SETTINGS | _HASH_SETTINGS
        (previous_values,) = self.run(
            "select " + ", ".join(f"current_setting('{name}')" for name in settings)
        )
        self._apply_local_settings(settings)
        groups = self.run(
            f"select encode(sha256({joined}), 'hex'), sum(n) from ({hashes} group by 1) comity_rows"
            " group by get_byte(h, 0) * 16 + get_byte(h, 1) / 16"
        )
        self._apply_local_settings(dict(zip(settings, previous_values, strict=True)))
        return [(digest, int(count)) for digest, count in groups]

    def load_rows_for_hashing(self, rows: str) -> Any:
        from comity.steps.engines.postgresql_hashing import load_table_for_hashing

        table = load_table_for_hashing(self, rows)
        return super().load_rows_for_hashing(rows) if table is None else table

    def open_row_reader(self, rows: str) -> Any:
        from comity.steps.engines.postgresql_rows import DeclaredColumn, open_postgresql_reader
        from comity.steps.engines.postgresql_values import TEXT_FORMAT_SETTINGS

        types = self.get_column_types(rows)
        description, _ = self._execute(f"select * from {rows} comity_rows limit 0")
        columns = [
            DeclaredColumn(column.name, types[column.name], column.type_code, column.precision, column.scale)
            for column in description
        ]
        self._apply_local_settings(TEXT_FORMAT_SETTINGS | _READER_SETTINGS)
        fetch_binary = partial(self._iter_fetches, is_binary=True)
        return open_postgresql_reader(self, rows, columns, fetch_binary, self._get_client_encoding())

    def _get_client_encoding(self) -> str:
        """Return the Python codec with which the driver decodes text."""
        if hasattr(self.connection, "row_factory"):
            return str(self.connection.info.encoding)
        return str(importlib.import_module("psycopg2.extensions").encodings[self.connection.encoding])

    def _apply_local_settings(self, settings: Mapping[str, str]) -> None:
        """Change server settings for the rest of the current transaction."""
        self.run(
            "select "
            + ", ".join(f"set_config('{k}', {self.quote_literal(v)}, true)" for k, v in settings.items())
        )

    def find_table(self, name: TableName) -> TableName | None:
        result_rows = self.run(
            "select current_database(), nspname, relname from pg_class c join pg_namespace n on n.oid = relnamespace"
            f" where c.oid = to_regclass({self.quote_literal(self.quote_table_name(name))})"
        )
        return result_rows[0] if result_rows else None

    def list_sibling_tables(self, name: TableName) -> list[str]:
        return self.fetch_first_column(
            f"select tablename from pg_tables where schemaname = {self.quote_literal(name[1])}"
        )

    def list_view_sources(self, name: TableName) -> set[TableName] | None:
        sql = _VIEW_SOURCES_SQL.format(schema=self.quote_literal(name[1]), table=self.quote_literal(name[2]))
        sources = set(self.run(sql))
        return sources if all(map(all, sources)) else None

    def find_replace_blocker(self, name: TableName) -> str:
        obstacles = self.run(
            _REPLACE_BLOCKERS_SQL.format(
                is_view=IS_VIEW,
                has_row_security=HAS_ROW_SECURITY,
                table=self.quote_literal(self.quote_table_name(name)),
            )
        )
        return (
            str(obstacles[0][0])
            if obstacles
            else _describe_replica_identity_problem(
                self._find_missing_replica_identities(self.quote_table_name(name))
            )
        )

    def _find_missing_replica_identities(self, table: str) -> list[tuple[Any, ...]]:
        if not self.run("select 1 from pg_publication limit 1"):
            return []
        # The planner expects many rows from each function, so it would JIT-compile the statement.
        self._apply_local_settings({"jit": "off"})
        return self.run(_MISSING_REPLICA_IDENTITY_SQL.format(table=self.quote_literal(table)))

    def describe_missing_privileges(self, name: TableName) -> str:
        if any(len(part.encode()) > _NAME_BYTES_MAX for part in name):
            return f"table and schema names of at most {_NAME_BYTES_MAX} bytes"
        schema = self.quote_literal(name[-2]) if len(name) > 1 else "null"
        missing_privileges = self.fetch_first_column(
            _MISSING_PRIVILEGES_SQL.format(
                table=self.quote_literal(self.quote_table_name(name)), schema=schema
            )
        )
        return ", and ".join(missing_privileges)

    def get_not_null_columns(self, name: TableName) -> set[str]:
        result_rows = self.run(
            "select attname from pg_attribute join pg_type t on t.oid = atttypid"
            f" where attrelid = {self.quote_literal(self.quote_table_name(name))}::regclass and (attnotnull"
            " or typnotnull)"
        )
        return {column for (column,) in result_rows}

    def get_dataset(self, name: TableName) -> DatasetLocation | None:
        return build_table_dataset_name(
            f"postgres://{self.connection.info.host}:{self.connection.info.port}", *name
        )

    def lock_table(self, name: TableName) -> None:
        # Lock the names before the transaction reads the catalog, which could otherwise be out of date.
        schema = self.quote_literal(name[-2]) if name[:-1] else "current_schema()"
        lock = f"pg_advisory_xact_lock(hashtext('comity ' || {schema})"
        self.run(
            f"select case when to_regnamespace(quote_ident({schema})) is null then {lock}, 0) end,"
            f" {lock}, hashtext({self.quote_literal(name[-1])}))"
        )
        if self.find_table(name) is not None:
            self.run(f"lock table {self.quote_table_name(name)} in share row exclusive mode")

    def needs_staging(self, name: TableName | None, query: str) -> bool:
        if name is None:
            return True
        # The checks for nested fields and for types that round values need to read the staged rows.
        if "nested" in map(self.get_type_family, self.get_column_types(f"({query})").values()):
            return True
        table = self.quote_literal(self.quote_table_name(name))
        empty = self.create_temp_table(f"{query} limit 0")
        if self.run(_LOSSY_COLUMNS_SQL.format(table=table, staged=self.quote_literal(empty))):
            return True
        # A foreign key's trigger locks rows, which isn't allowed in a read-only transaction.
        if self.run(
            f"select 1 from pg_class where oid = {table}::regclass and (relhastriggers or relkind <> 'r')"
        ):
            return True
        # A volatile function would see the table half written. Such a function prevents the planner from inlining the
        # query, so the name of the CTE then appears in the plan.
        return empty in str(self.run(f"explain with {empty} as ({query}) table {empty}"))

    def _replace_without_staging(self, table: str, columns: str, rows: str) -> None:
        """Replace a table's rows with a query's result in one statement, so that the query still sees the old rows.

        The query comes from the step and must not be able to write. The statement therefore includes an `OFFSET`
        expression that switches the transaction to read-only. PostgreSQL evaluates that expression after the old rows
        are deleted, and before the query produces its first row.
        """
        self.allow_deletes(table)
        self._execute(
            f"savepoint {(name := generate_temp_name())}; with {name} as (delete from {table} returning 1)"
            f" insert into {table} ({columns}) overriding system value select {columns} from {rows} comity_rows"
            f" offset (select 0 * count(*) * length(set_config('transaction_read_only', 'on', true)) from {name});"
            f" release {name}"
        )

    def create_table(self, name: TableName, query: str) -> None:
        # `create schema if not exists` requires the privilege to create a schema, even if the schema exists.
        if len(name) > 1 and not self.run(
            f"select 1 from pg_namespace where nspname = {self.quote_literal(name[-2])}"
        ):
            self.run(f"create schema {self.quote_identifier(name[-2])}")
        self.run(f"create table {self.quote_table_name(name)} as {query}")
        self.allow_deletes(self.quote_table_name(name))

    def allow_deletes(self, table: str) -> None:
        keyless_tables = self._find_missing_replica_identities(table)
        if problem := _describe_replica_identity_problem(keyless_tables):
            raise build_unwritable_error("table_not_replaceable", problem)
        for partition, may_alter, _ in keyless_tables:
            statement = f"ALTER TABLE {partition} REPLICA IDENTITY FULL"
            if not may_alter:
                problem = (
                    f"Cannot delete rows from {partition}, because it belongs to a publication and has no"
                    " replica identity."
                )
                raise build_unwritable_error(
                    "table_not_replaceable", f"{problem} Ask the table's owner to run: {statement}"
                )
            self.run(statement)

    def replace_rows(self, name: TableName, columns: Sequence[str], staged: str, where: str) -> None:
        table = self.quote_table_name(name)
        column_list = ", ".join(map(self.quote_identifier, columns))
        if staged[0] == "(" and not where:
            self._replace_without_staging(table, column_list, staged)
            return
        types = self.get_column_types(staged)
        values = {column: self.quote_identifier(column) for column in columns}
        for column, kind in self.run(
            _LOSSY_COLUMNS_SQL.format(table=self.quote_literal(table), staged=self.quote_literal(staged))
        ):
            values[column] = f"cast({self.quote_identifier(column)} as {kind})"
            is_changed = f"cast({values[column]} as {types[column]}) <> {self.quote_identifier(column)}"
            if self.run(f"select 1 from {staged} where {is_changed} limit 1"):
                problem = (
                    f"Column {column!r} in {table} has type {kind}, which would round or truncate the new"
                    " values."
                )
                raise build_unwritable_error(
                    "columns_changed", f"{problem} Change the column's type, or cast it in the query."
                )
        self.allow_deletes(table)
        self._execute(
            f"delete from {table} where {where or 'true'}; insert into {table} ({column_list})"
            f" overriding system value select {', '.join(values.values())} from {staged}"
        )


def _describe_replica_identity_problem(keyless_tables: Sequence[tuple[Any, ...]]) -> str:
    """Explain why `REPLICA IDENTITY FULL` can't be used for a replicated table that has no key.

    PostgreSQL needs that setting to delete rows from such a table. Return an empty string if the setting works for all
    of the given tables.

    Args:
        keyless_tables: the tables to check, as rows returned by the query `_MISSING_REPLICA_IDENTITY_SQL`.
    """
    for table, _, reason in keyless_tables:
        if reason:
            return (
                f"{table} belongs to a publication but has no key, and REPLICA IDENTITY FULL would not work,"
                f" because {reason}. Add a primary key to the table, and include the key's columns in the"
                " publication."
            )
    return ""


def _build_out_of_range_error(column: str, description: str) -> UnwritableError:
    problem = (
        f"Cannot apply the permit's obligations to column {column!r}, because it contains {description}. Replace"
        " those values in the query."
    )
    return build_unwritable_error("obligation_column_invalid", problem, column=column)


ENGINE: Final = PostgreSQLEngine

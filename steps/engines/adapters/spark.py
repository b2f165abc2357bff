"""PySpark adapter, which masks and hashes rows and replaces tables through a staging table.

Spark's executors call Python functions, so Comity must be installed on them too.

Spark has no transactions, and a failed overwrite leaves a table empty. New rows therefore go into a staging table, and
a single catalog change points the target table at the staging table's directory. The staging table also acts as a lock
between writers of the same table.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import re
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from typing import Any, ClassVar, Final

from comity.node.client.step_schemas import DatasetLocation
from comity.steps.engines.engine_base import (
    BATCH_ROWS,
    IS_VIEW,
    PSEUDONYM_PATTERN,
    ColumnFunction,
    ComputedColumn,
    Engine,
    EngineFailedError,
    EngineUnavailableError,
    TypeFamily,
    generate_temp_name,
    match_type_family,
)
from comity.steps.engines.table import TableName
from comity.steps.storage.dataset_names import build_table_dataset_name
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

LEASE_SECONDS = 30.0
"""The time without a heartbeat after which a staging table is considered abandoned.

A live writer sends six heartbeats in that time.
"""
TASK_ROWS = 250_000
"""The number of row hashes that each task keeps in memory, which takes about 60 MB."""
_GROUPS: Final = 16**3
_TASKS_MIN: Final = 48
"""The minimum number of tasks when row hashes are repartitioned, which gives each task fewer than 128 hash groups.

With more groups, Spark sorts all of a task's rows before collecting them.
"""
_REPARTITION_THRESHOLD_TASKS: Final = 8
"""If the rows need fewer tasks than this, sorting them costs less than starting `_TASKS_MIN` tasks."""
_FILE_FORMATS: Final = ("parquet", "orc", "avro", "json", "csv")
_LAKE_FORMATS: Final = ("delta", "iceberg")
"""The table formats that can replace rows in a single commit without a staging table."""
_TYPE_FAMILIES: Final[dict[TypeFamily, str]] = {
    "nested": r".*\b(struct<|map<|variant\b).*",
    "text": r"string( collate .*)?|(var)?char\(.*",
    "whole": r"(tiny|small|big)?int",
    "fraction": r"float|double",
    "zoned": r"timestamp",
    "time": r"date|timestamp_ntz",
}
_ARROW_TYPES: Final = {
    "tinyint": "int8",
    "smallint": "int16",
    "int": "int32",
    "bigint": "int64",
    "boolean": "bool",
    "float": "float32",
    "double": "float64",
    "date": "date32",
    "timestamp_ntz": "timestamp[us]",
    "void": "string",
}
"""The Arrow equivalent of each type that can be passed to a Python function.

Strings, decimals, and timestamps with a time zone are handled separately.
"""
_SIMPLE_TYPES: Final = r"(tiny|small|big)?int|boolean|float|double|date|timestamp(_ntz)?|decimal\(\d+,[0-6]\)"
"""The types whose text has no comma and is the same in every session. Decimals of larger scale may use an exponent."""
_TYPES_WITH_TEXT: Final = r"string|char|variant|binary"
_TYPES_WITHOUT_ARROW_TYPE: Final = r"interval( (year|month).*)?"
_AS_JSON: Final = (
    "to_json(named_struct('v', {}), map('timeZone', 'UTC', 'ignoreNullFields', 'false', 'timestampFormat',"
    " 'yyyy-MM-dd HH:mm:ss.SSSSSS', 'timestampNTZFormat', 'yyyy-MM-dd HH:mm:ss.SSSSSS'))"
)


class SparkEngine(Engine):
    dialect = "spark"
    drivers = ("pyspark",)
    parser = "spark"
    requires_staging = False
    has_snapshots = False
    client_types = "spark"
    widest_types: ClassVar[Mapping[str, str]] = {
        "text": "string",
        "whole": "bigint",
        "fraction": "double",
        "time": "timestamp_ntz",
        "zoned": "timestamp",
    }

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._cleanups = ExitStack()
        self._pending_writes: dict[TableName, tuple[str, Callable[[], object]]] = {}
        """The new rows of each table that the transaction has written, and the function that commits those rows."""

    @classmethod
    def accepts_connection(cls, candidate: object) -> bool:
        return any(base.__name__ == "SparkSession" for base in type(candidate).__mro__)

    def quote_identifier(self, name: str) -> str:
        if "${" in name:
            raise build_unwritable_error(
                "columns_not_named",
                f"Spark would interpret part of the name {name!r} as a variable. Use a different name.",
            )
        return "`" + name.replace("`", "``") + "`"

    def quote_table_name(self, name: TableName) -> str:
        """Return a table's quoted name, or a reference to the uncommitted rows if this transaction wrote the table."""
        pending_rows = (
            rows
            for full_name, (rows, _) in self._pending_writes.items()
            if full_name[-len(name) :] == self._lowercase_name(name)
        )
        return next(pending_rows, None) or super().quote_table_name(name)

    def _lowercase_name(self, name: TableName) -> TableName:
        return tuple(map(self.fold_case, name))

    def quote_literal(self, text: str) -> str:
        return "'" + re.sub(r"[\\'$]", lambda match: f"\\u{ord(match[0]):04x}", text) + "'"

    def fold_case(self, name: str) -> str:
        return name.lower()

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        with _translate_executor_errors():
            return list(map(tuple, self.connection.sql(sql).collect()))

    def format_error(self, error: Exception, *, hide_values: bool) -> str:
        condition = re.match(r"\[[A-Z_.]+\] ", str(error)) if hide_values else None
        return (condition[0] if condition else "") + super().format_error(error, hide_values=hide_values)

    def _register_cleanup(self, cleanup: Callable[..., object], *arguments: object) -> None:
        """Register a cleanup function to call when the transaction ends. Its errors are ignored."""
        self._cleanups.callback(_call_ignoring_errors, cleanup, *arguments)

    def to_dataframe(self, rows: str) -> Any:
        return self.connection.sql(f"select * from {rows} comity_rows")

    def create_temporary_view(self, frame: Any) -> str:
        """Register a DataFrame as a view that lasts until the transaction ends, and return the view's name."""
        frame.createTempView(name := generate_temp_name())
        # Avoid `DROP VIEW`, which would also evict the user's own DataFrame from Spark's cache.
        self._register_cleanup(_drop_view, self.connection, name)
        return name

    def checkpoint_query(self, query: str, *, eager: bool) -> Any:
        """Return a DataFrame of a query's rows, checkpointed on the executors.

        Unlike cached rows, checkpointed rows are never recomputed.
        """
        with _translate_executor_errors():
            return self.connection.sql(query).localCheckpoint(eager=eager)

    def create_temp_table(self, query: str) -> str:
        # The checkpoint is lazy, so the first job that reads it populates it.
        frame = self.checkpoint_query(query, eager=False)
        self._register_cleanup(free_checkpoint, frame)
        return self.create_temporary_view(frame)

    def drop_temporaries(self) -> None:
        self._pending_writes.clear()
        self._cleanups.close()

    @contextmanager
    def open_transaction(self, *, writes: bool) -> Generator[None]:
        """Emulate a transaction by committing table creations and row replacements only when the block ends.

        All other statements take effect immediately.
        """
        del writes
        try:
            yield
            commits = [commit for _, commit in self._pending_writes.values()]
            self._pending_writes.clear()
            for commit in commits:
                commit()
        finally:
            self.drop_temporaries()

    def get_column_types(self, rows: str) -> dict[str, str]:
        types: list[tuple[str, str]] = self.to_dataframe(rows).dtypes
        if not types or len({self.fold_case(name) for name, _ in types}) < len(types):
            raise build_unwritable_error(
                "columns_not_named", "Every column must have a unique name. Rename the duplicate columns."
            )
        return dict(types)

    def get_type_family(self, name: str) -> TypeFamily:
        return match_type_family(_TYPE_FAMILIES, name)

    def build_empty_array(self, rows: str, column: str) -> Any:
        from comity.steps.tables.arrow import pa

        kind = self.get_column_types(rows)[column]
        if digits := re.fullmatch(r"decimal\((\d+),(\d+)\)", kind):
            return pa.array([], pa.decimal128(*map(int, digits.groups())))
        if self.get_type_family(kind) == "zoned":
            return pa.array([], pa.timestamp("us", "UTC"))
        alias = "string" if self.get_type_family(kind) == "text" else _ARROW_TYPES.get(kind)
        return None if alias is None else pa.array([], pa.type_for_alias(alias))

    def _build_string_cast(self, column: str, kind: str) -> str:
        """Return a SQL expression that casts a column to a string for transfer to Python.

        Strings are used because neither pandas nor the session's time zone alters them.
        """
        value = f"comity_rows.{self.quote_identifier(column)}"
        return (
            f"cast({f'unix_micros({value})' if self.get_type_family(kind) == 'zoned' else value} as string)"
        )

    def iter_distinct_values(self, rows: str, column: str) -> Iterator[Any]:
        kind = self.build_empty_array(rows, column).type
        text = self._build_string_cast(column, self.get_column_types(rows)[column])
        for records in self.iter_row_batches(f"select distinct {text} from {rows} comity_rows"):
            yield _parse_strings([value for (value,) in records], kind)

    def apply_python_function(
        self, rows: str, column: str, function: ColumnFunction, result: str
    ) -> ComputedColumn:
        from comity.steps.tables.arrow import pa, redact_errors

        kind = self.build_empty_array(rows, column).type
        name = generate_temp_name()

        @redact_errors
        def transform_strings(texts: Any) -> Any:
            encoded = pa.array(texts, pa.string()).dictionary_encode(null_encoding="encode")
            results = function(_parse_strings(encoded.dictionary, kind)).cast(pa.string())
            return results.take(encoded.indices).to_pandas()

        def run_udf(texts):  # type: ignore[no-untyped-def]  # noqa: ANN001, ANN202  # PySpark interprets type hints
            try:
                return transform_strings(texts)
            except UnwritableError as exc:
                cause = json.dumps([exc.cause.code, str(exc), dict(exc.cause.parameters)])
                raise ValueError(f"comity_cause_{cause.encode().hex()}") from None

        # Mark the UDF as nondeterministic, so that the optimizer can't call it on rows that a filter would remove.
        udf = (
            importlib.import_module("pyspark.sql.functions")
            .pandas_udf(run_udf, "string")
            .asNondeterministic()
        )
        self.connection.udf.register(name, udf)
        self._register_cleanup(self.run, f"drop temporary function if exists {name}")
        return ComputedColumn(
            f"cast({name}({self._build_string_cast(column, self.get_column_types(rows)[column])}) as {result})"
        )

    def build_pseudonym_test_sql(self, text: str) -> str:
        # In Java, `$` also matches before a trailing line break, and an explicit character list is faster than two
        # ranges.
        pattern = PSEUDONYM_PATTERN.replace("$", r"\z").replace("0-9a-f", "0123456789abcdef")
        return f"cast({text} as string) rlike {self.quote_literal(pattern)}"

    def build_text_extraction_sql(self, value: str, type_name: str) -> str | None:
        # The round trip through bytes removes any collation.
        text = f"cast(cast(cast({value} as string) as binary) as string)"
        if type_name == "binary":
            # Only valid UTF-8 survives the round trip through a Java string.
            return f"case when cast(regexp_replace({text}, '^', '') as binary) = {value} then {text} end"
        if array := re.fullmatch("array<((array<)*binary>*)>", type_name):
            item = generate_temp_name()
            return (
                f"array_join(transform({value}, {item} -> {self.build_text_extraction_sql(item, array[1])}),"
                " chr(10))"
            )
        return text if re.search(_TYPES_WITH_TEXT, type_name) else None

    def build_regex_match_sql(self, text: str, pattern: str) -> str:
        return f"({text} rlike {self.quote_literal(pattern)})"

    def iter_row_batches(self, sql: str) -> Iterator[list[tuple[Any, ...]]]:
        with _translate_executor_errors():
            stream: Iterator[Sequence[Any]] = self.connection.sql(sql).toLocalIterator()
            while records := list(map(tuple, islice(stream, BATCH_ROWS))):
                yield records

    def compute_group_hashes(self, rows: str, types: Mapping[str, str]) -> list[tuple[str, int]]:
        texts = list[str]()
        cells = list[str]()
        for number, (name, kind) in enumerate(types.items()):
            is_simple = re.fullmatch(_SIMPLE_TYPES, kind)
            cell = f"c{number}"
            is_cast = is_simple or self.get_type_family(kind) == "text"
            texts.append(
                f"{self._build_string_cast(name, kind) if is_cast else _AS_JSON.format(self.quote_identifier(name))}"
                f" as {cell}"
            )
            cell = cell if is_simple else f"concat(octet_length({cell}), ':', {cell})"
            cells.append(f"coalesce({cell}, '-')")
        select_list = ", ".join(texts)
        joined = ", ',', ".join(cells)
        hashes = (
            f"select sha2(concat({joined}), 256) as h from (select {select_list} from {rows} comity_rows)"
        )
        repartitioned = (
            f"select /*+ repartition({self._build_task_count_hint(rows)}g) */ left(h, 3) as g,"
            f" h from ({hashes})"
        )
        groups = self.run(
            "select sha2(concat_ws('', sort_array(collect_list(entry))), 256), sum(n) from"
            " (select g, concat(h, count(*), ',') as entry,"
            f" count(*) as n from ({repartitioned}) group by h, g) group by g"
        )
        return [(digest, int(count)) for digest, count in groups]

    def _build_task_count_hint(self, rows: str) -> str:
        """Choose how many Spark tasks should hash a table, and return the number as SQL for a `repartition` hint.

        The number is followed by a comma. An empty string lets Spark choose the number of tasks.
        """
        ((plan,),) = self.run(f"explain cost select * from {rows} comity_rows")
        # Counting the rows isn't worth a Spark job if the estimated size is small or unknown.
        if not re.search(r"sizeInBytes=[\d.]+ [MGT]iB", plan):
            return ""
        tasks_needed = self.count_rows(rows) // TASK_ROWS
        return (
            f"{min(max(tasks_needed, _TASKS_MIN), _GROUPS)}, "
            if tasks_needed >= _REPARTITION_THRESHOLD_TASKS
            else ""
        )

    def open_row_reader(self, rows: str) -> Any:
        from comity.steps.tables.arrow import pa
        from comity.steps.tables.duckdb_types import with_type_markers

        cells: list[str] = []
        markers: dict[str, list[str]] = {}
        for name, kind in self.get_column_types(rows).items():
            column = self.quote_identifier(name)
            if re.fullmatch(_TYPES_WITHOUT_ARROW_TYPE, kind):
                cells.append(f"cast({column} as string) as {column}")
            elif kind == "variant":
                cells.append(f"to_json({column}) as {column}")
                markers[name] = ["JSON"]
            else:
                cells.append(column)
        with _translate_executor_errors():
            table = _collect_arrow_table(self.to_dataframe(rows).selectExpr(*cells))
        zoned = pa.timestamp("us", self.connection.conf.get("spark.sql.session.timeZone"))
        for position, field in enumerate(table.schema):
            if getattr(field.type, "tz", None):
                table = table.set_column(position, field.name, table.column(position).cast(zoned))
        return with_type_markers(table, markers).to_reader()

    def load_rows_for_hashing(self, rows: str) -> object:
        return self.to_dataframe(rows).toPandas()

    def find_table(self, name: TableName) -> TableName | None:
        catalog = self.connection.catalog
        table = super().quote_table_name(name)
        if not catalog.tableExists(table):
            return None
        # The session may have cached a list of files that another process has since replaced.
        catalog.refreshTable(table)
        entry = catalog.getTable(table)
        return (entry.name,) if entry.isTemporary else (entry.catalog, *entry.namespace, entry.name)

    def list_sibling_tables(self, name: TableName) -> list[str]:
        result_rows = self.run(f"show tables in {super().quote_table_name(name[:-1])}") if name[:-1] else []
        return [table for _, table, is_temporary in result_rows if not is_temporary]

    def _read_table_metadata(self, table: str) -> dict[str, str]:
        """Return a table's catalog metadata from `DESCRIBE TABLE EXTENDED`, without its columns."""
        lines = [(key, value) for key, value, _ in self.run(f"describe table extended {table}")]
        return dict(
            lines[next((n for n, (key, _) in enumerate(lines) if key[:1] in ("", "#")), len(lines)) :]
        )

    def find_replace_blocker(self, name: TableName) -> str:
        metadata = self._read_table_metadata(self.quote_table_name(name))
        remedy = "Use a Delta or Iceberg table, or let Comity create the table"
        if metadata.get("Type", "VIEW") == "VIEW" and "Provider" not in metadata:
            return IS_VIEW
        if (provider := metadata.get("Provider", "").lower()) in _LAKE_FORMATS:
            return ""
        for reason, applies in (
            (f"its provider is {provider}", provider not in _FILE_FORMATS),
            ("it is an external table", metadata.get("Type") != "MANAGED"),
            ("it is a partitioned Spark table", "# Partition Information" in metadata),
        ):
            if applies:
                return f"{reason}, so Spark cannot replace its files atomically. {remedy}"
        return ""

    def get_not_null_columns(self, name: TableName) -> set[str]:
        return {
            field.name
            for field in self.connection.table(self.quote_table_name(name)).schema
            if not field.nullable
        }

    def get_dataset(self, name: TableName) -> DatasetLocation | None:
        # The warehouse URL may contain a password.
        folder = re.sub(r"^\w+:(//)?(.*@)?", "", self.connection.conf.get("spark.sql.warehouse.dir", ""))
        return build_table_dataset_name(f"spark://{folder}", *name)

    def create_table(self, name: TableName, query: str) -> None:
        catalog = self.connection.catalog
        table = self.quote_table_name(name)
        name = (catalog.currentCatalog(), catalog.currentDatabase(), *name)[: 3 - len(name)] + name
        if not catalog.databaseExists(self.quote_table_name(name[:-1])):
            self.run(f"create schema if not exists {self.quote_table_name(name[:-1])}")
        provider = self.connection.conf.get("spark.sql.sources.default")
        if provider.lower() in _LAKE_FORMATS or self.fold_case(name[0]) != "spark_catalog":
            rows = self.create_temp_table(query)
            self._pending_writes[self._lowercase_name(name)] = (
                rows,
                lambda: self.run(f"create table {table} as select * from {rows}"),
            )
            return
        column_list = ", ".join(
            f"{self.quote_identifier(col)} {kind}"
            for col, kind in self.get_column_types(f"({query})").items()
        )
        staging, confirm_ownership = self._acquire_staging_table(name, f"({column_list}) using {provider}")
        self.run(f"insert into {staging} {query}")

        def commit() -> None:
            confirm_ownership()
            try:
                self.run(f"alter table {staging} rename to {self.quote_table_name(name[1:])}")
            except Exception as exc:
                if "rename is not supported" not in str(exc):
                    raise
                raise EngineFailedError(
                    "The catalog does not support renaming tables, so Comity cannot create the table"
                    f" atomically. Create it first by running: create table {table} ({column_list}) using"
                    f" {provider}"
                ) from None
            _call_ignoring_errors(
                self.run,
                f"alter table {table} unset tblproperties if exists ('comity.writer', 'comity.sign')",
            )

        self._pending_writes[self._lowercase_name(name)] = staging, commit

    def replace_rows(self, name: TableName, columns: Sequence[str], staged: str, where: str) -> None:
        del columns
        table = self.quote_table_name(name)
        column_list = ", ".join(map(self.quote_identifier, types := self.get_column_types(table)))
        if self._read_table_metadata(table)["Provider"].lower() in _LAKE_FORMATS:
            cast = ", ".join(
                f"cast({self.quote_identifier(n)} as {kind}) as {self.quote_identifier(n)}"
                for n, kind in types.items()
            )
            rows = self.create_temp_table(f"select {cast} from {staged} comity_rows")
            overwrite_condition = importlib.import_module("pyspark.sql.functions").expr(where or "true")
            self._pending_writes[self._lowercase_name(name)] = (
                rows,
                lambda: self.to_dataframe(rows).writeTo(table).overwrite(overwrite_condition),
            )
            return
        staging, confirm_ownership = self._acquire_staging_table(name, f"like {table}", relocate=True)
        self.run(f"refresh table {table}")
        retained_rows_sql = (
            f" union all select {column_list} from {table} where ({where}) is not true" if where else ""
        )
        self.run(f"insert into {staging} select {column_list} from {staged} comity_rows{retained_rows_sql}")

        def commit() -> None:
            confirm_ownership()
            old, new = (
                self.quote_literal(self._read_table_metadata(table_name)["Location"])
                for table_name in (table, staging)
            )
            self.run(f"alter table {staging} set tblproperties ('comity.old' = {old})")
            self.run(f"alter table {table} set location {new}")

        self._pending_writes[self._lowercase_name(name)] = staging, commit

    def _acquire_staging_table(
        self, name: TableName, definition: str, *, relocate: bool = False
    ) -> tuple[str, Callable[[], None]]:
        """Wait for other writers of a table, then create an empty staging table and start sending heartbeats.

        Returns:
            The staging table's name, and a function that stops the heartbeats and checks that this writer still owns
            the staging table.
        """
        name_hash = hashlib.sha256(self.fold_case(name[-1]).encode()).hexdigest()[:16]
        writer = generate_temp_name()
        staging = self.quote_table_name((*name[:-1], f"comity_staging_{name_hash}"))
        last_properties = dict[str, str]()
        since = time.monotonic()
        while True:
            if properties := self._read_table_properties(staging):
                if properties != last_properties:
                    last_properties = properties
                    since = time.monotonic()
                elif time.monotonic() - since > LEASE_SECONDS:
                    self._drop_staging_table(name, staging, properties.get("comity.writer"))
                time.sleep(LEASE_SECONDS / 60)
                continue
            try:
                self.run(f"create table {staging} {definition} tblproperties ('comity.writer' = '{writer}')")
                break
            except Exception:
                if not self._read_table_properties(staging):
                    raise
        self._register_cleanup(self._drop_staging_table, name, staging, writer)
        if relocate:
            folder = (
                f"{self._read_table_metadata(staging)['Location'].rpartition('/')[0]}/{name[-1]}.{writer}"
            )
            self.run(f"alter table {staging} set location {self.quote_literal(folder)}")
        stop_event = threading.Event()

        def send_heartbeats() -> None:
            while not stop_event.wait(LEASE_SECONDS / 6):
                _call_ignoring_errors(
                    self.run,
                    f"alter table {staging} set tblproperties ('comity.sign' = '{generate_temp_name()}')",
                )

        def confirm_ownership() -> None:
            stop_event.set()
            heartbeat_thread.join()
            if self._read_table_properties(staging).get("comity.writer") != writer:
                raise EngineUnavailableError(
                    "Another run took over the write to this table. Materialize the asset again."
                )

        (heartbeat_thread := threading.Thread(target=send_heartbeats, daemon=True)).start()
        self._register_cleanup(heartbeat_thread.join)
        self._register_cleanup(stop_event.set)
        return staging, confirm_ownership

    def _read_table_properties(self, table: str) -> dict[str, str]:
        """Return a table's properties, or an empty dictionary if the table doesn't exist."""
        exists = self.connection.catalog.tableExists
        try:
            # Check that the table exists first, because PySpark logs every failed statement.
            return {"": table, **dict(self.run(f"show tblproperties {table}"))} if exists(table) else {}
        except Exception:
            if exists(table):
                raise
            return {}

    def _drop_staging_table(self, name: TableName, staging: str, writer: str | None) -> None:
        """Drop a staging table and whichever data directory is no longer needed, if `writer` owns the staging table.

        If the write was committed, the target table's old directory is deleted. Otherwise, the directory with the new
        rows is deleted.
        """
        if (
            not (properties := self._read_table_properties(staging))
            or properties.get("comity.writer") != writer
        ):
            return
        tables = (
            (staging, super().quote_table_name(name))
            if "comity.old" in properties and self.find_table(name)
            else ()
        )
        if len({self._read_table_metadata(table)["Location"] for table in tables}) == 1:
            self.run(f"alter table {staging} set location {self.quote_literal(properties['comity.old'])}")
        self.run(f"drop table if exists {staging}")


def _parse_strings(texts: Any, kind: Any) -> Any:
    """Parse the strings produced by `SparkEngine._build_string_cast` into an Arrow array of type `kind`."""
    from comity.steps.tables.arrow import pa

    values = pa.array(texts, pa.string())
    return (values.cast(pa.int64()) if getattr(kind, "tz", None) else values).cast(kind)


def _collect_arrow_table(frame: Any) -> Any:
    """Collect a DataFrame's rows as an Arrow table. Only PySpark 4 has a public method for this."""
    from comity.steps.tables.arrow import pa

    if hasattr(frame.__class__, "toArrow"):
        return frame.toArrow()
    if not hasattr(frame.__class__, "_collect_as_arrow"):
        client = frame.sparkSession.client
        return client.to_table(frame._plan.to_proto(client))[0]  # noqa: SLF001  # Spark Connect 3.5
    batches = frame._collect_as_arrow()  # noqa: SLF001  # PySpark 3.5
    if batches:
        return pa.Table.from_batches(batches)
    schema = importlib.import_module("pyspark.sql.pandas.types").to_arrow_schema(frame.schema)
    return pa.Table.from_batches([], schema)


def _call_ignoring_errors(function: Callable[..., object], *arguments: object) -> None:
    with suppress(Exception):
        function(*arguments)


def free_checkpoint(frame: Any) -> None:
    """Free the local checkpoint behind a Spark DataFrame, ignoring errors.

    Spark Connect frees a checkpoint automatically when its last reference is gone.
    """
    with suppress(Exception):
        frame._jdf.queryExecution().analyzed().collectLeaves().head().rdd().unpersist(False)  # noqa: SLF001


def _drop_view(session: Any, view: str) -> None:
    jvm_session = getattr(session, "__dict__", {}).get("_jsparkSession")
    (jvm_session.sessionState().catalog() if jvm_session else session.catalog).dropTempView(view)


@contextmanager
def _translate_executor_errors() -> Generator[None]:
    """Convert errors from Spark executors into Comity errors.

    An `UnwritableError` from a UDF is raised again as the same type. A package that is missing on the executors raises
    an `EngineFailedError` that explains the fix.
    """
    try:
        yield
    except Exception as exc:
        if match := re.search(r"comity_cause_([0-9a-f]+)", str(exc)):
            code, message, parameters = json.loads(bytes.fromhex(match[1]))
            raise build_unwritable_error(code, message, **parameters) from None
        if match := re.search(r"No module named '(comity|pandas|pyarrow|numpy)\b", str(exc)):
            raise EngineFailedError(
                f"The {match[1]} package is not installed on the Spark executors. Install pandas, pyarrow,"
                " and the same version of Comity on them, or set PYSPARK_PYTHON to an interpreter that has"
                " these packages."
            ) from None
        raise


ENGINE: Final = SparkEngine

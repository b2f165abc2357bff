"""Wraps a dbt node and its adapter, to read the model's settings and to replace its SQL.

This module uses dbt's private APIs, which `steps/dbt/internals.py` checks before dbt starts.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from dataclasses import dataclass, replace
from importlib import import_module
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_declarations import has_classified_source
from comity.libraries.sql_tracing.dbt_dialects import DIALECTS, LOCAL_ADAPTERS
from comity.libraries.sql_tracing.dbt_forecast import has_generated_sql, has_unknown_sources
from comity.libraries.sql_tracing.dbt_support import (
    COLUMN_SETTINGS,
    STANDARD_MATERIALIZATIONS,
    STORED_QUERY_MATERIALIZATIONS,
    ModelSettings,
    has_this_reference,
)
from comity.libraries.sql_tracing.selected_columns import find_names_read_with_table
from comity.node.client.step_schemas import DatasetLocation
from comity.node.client.stored_data_schemas import Relation
from comity.steps.dbt.adapters import BigQueryEngine, ClickHouseEngine, RemoteEngine, create_dbt_engine
from comity.steps.dbt.hook_inserts import forbid_hook_inserts
from comity.steps.dbt.plain_sql import PlainSql
from comity.steps.dbt.relations import build_name_pattern, identify_relation
from comity.steps.engines.engine_base import ASCII_LOWERCASE_TABLE, HAS_ROW_SECURITY, Engine
from comity.steps.storage.dataset_names import build_table_dataset_name

_HUDI_COLUMNS: Final = frozenset(
    f"_hoodie_{name}" for name in ("commit_time", "commit_seqno", "record_key", "partition_path", "file_name")
)
_PYTHON_THIS: Final = re.compile(r"""[.'"]this\b""")
"""Matches `dbt.this`, through which a Python model reads its own table."""


@dataclass(frozen=True, slots=True)
class Constraint:
    """A constraint in a model's contract. `kind` is dbt's type, such as `not_null`, and `columns` are case-folded."""

    kind: str
    columns: set[str]
    expression: str


def _tolerate_failed_lookups(engine: Engine) -> None:
    """Keep a query of a missing table from aborting the current DuckDB transaction, which it does since version 2."""
    ((version, is_locked),) = engine.run("select version(), current_setting('lock_configuration')")
    if not version.startswith("v1.") and not is_locked:
        engine.run("set current_transaction_invalidation_policy = 'SYNTACTIC_ERRORS_DO_NOT_INVALIDATE'")


class DbtModel:
    """A dbt model, seed, or snapshot, together with the database connection through which dbt builds it."""

    def __init__(self, adapter: Any, node: Any, context: dict[str, Any]) -> None:
        self.adapter = adapter
        self.node = node
        self._context = context
        self.id: str = node.unique_id
        self.has_run_pre_hooks = False
        self.has_written = True
        """Whether the materialization may have stored rows. See `steps/dbt/kept_tables.py`."""
        self.has_kept_rows: bool | None = None
        """Whether a custom materialization may have kept rows, if `steps/dbt/replaced_tables.py` has watched it."""
        self.has_reused_table = False
        """Whether that materialization wrote to the existing table, with its existing columns."""
        self._are_hooks_postponed = False
        self.traced_columns: set[str] | None = None
        """The case-folded columns that no post-hook has added, if an added one could be a copy of a protected one."""

    @property
    def context(self) -> dict[str, Any]:
        """The Jinja context in which dbt builds the model."""
        return self._context

    def _call_macro(self, name: str, *arguments: object, **keywords: object) -> Any:
        """Call one of dbt's macros without adding it to the dependencies that packages such as Elementary store."""
        macros = self.node.depends_on.macros
        count = len(macros)
        try:
            return self._context[name](*arguments, **keywords)
        finally:
            del macros[count:]

    @functools.cached_property
    def settings(self) -> ModelSettings:
        is_target = self.dialect == "clickhouse" and bool(
            getattr(self.get_relation(), "mvs_pointing_to_it", None)
        )
        return ModelSettings(
            self.dialect, self.kind, self.node.config, is_view_target=is_target, raw_code=self.node.raw_code
        )

    @functools.cached_property
    def build_settings(self) -> ModelSettings:
        """The model's settings, including how this run builds it. First read this property before the build."""
        if self.materialized != "incremental":
            return replace(self.settings, reads_itself=self.reads_itself)
        # In DuckDB and PostgreSQL, the first build of an incremental model supports everything that a table does.
        is_refreshed = self.is_full_refresh or (self.is_local and not self.will_add_to_existing_table())
        # The compiled SQL of a first build doesn't show what later builds will read.
        will_read_itself = not is_refreshed and has_this_reference(self.node.raw_code)
        return replace(
            self.settings, is_refreshed=is_refreshed, reads_itself=self.reads_itself or will_read_itself
        )

    @property
    def is_full_refresh(self) -> bool:
        return bool(self._call_macro("should_full_refresh"))

    @property
    def may_hide_renamed_columns(self) -> bool:
        """Whether only the compiled SQL can show that the model renames a column that has a class by its name."""
        is_generated = has_generated_sql(self.node.raw_code) or bool(getattr(self.node, "extra_ctes", ()))
        if is_generated or has_classified_source(self._context["graph"], self.id):
            return True
        # A source may have no record, and "any column" then gives the forecast no class.
        reads_source = self.kind != "python" and any(parent.startswith("source.") for parent in self.parents)
        return reads_source and has_unknown_sources(self.node.raw_code, self.dialect)

    @property
    def kind(self) -> str:
        """The kind of node: `seed`, `python`, `snapshot`, or `sql` for any other model."""
        kind = str(self.node.resource_type)
        return kind if kind in ("seed", "snapshot") else str(self.node.language)

    @property
    def materialized(self) -> str:
        return self.settings.materialized

    @property
    def dialect(self) -> str:
        """The type of the dbt adapter, such as `duckdb`."""
        return str(self.adapter.type())

    @property
    def is_local(self) -> bool:
        return self.dialect in LOCAL_ADAPTERS

    @property
    def is_listed(self) -> bool:
        """Whether Comity can restrict models with this adapter."""
        return self.dialect in DIALECTS

    @property
    def is_metered(self) -> bool:
        """Whether queries may cost money."""
        return not self.is_listed or DIALECTS[self.dialect].is_metered

    @functools.cached_property
    def engine(self) -> Engine:
        engine = create_dbt_engine(self.adapter)
        if isinstance(engine, BigQueryEngine) and (column := self._get_bigquery_partition_column()):
            kind = self.adapter.parse_partition_by(
                self.node.config.get("partition_by")
            ).data_type_for_partition()
            latest = f"select cast(max({column}) as {kind}) from {self.name} where {column} is not null"
            engine.max_partition = kind, latest
        if isinstance(engine, ClickHouseEngine) and (settings := self.node.config.get("query_settings")):
            engine.query_settings = self.adapter.get_model_query_settings(
                {"config": {"query_settings": settings}}
            )
        return engine

    @property
    def plain_sql(self) -> PlainSql:
        return PlainSql(self.engine, self.dialect)

    def _get_bigquery_partition_column(self) -> str:
        partitioning = self.dialect == "bigquery" and self.adapter.parse_partition_by(
            self.node.config.get("partition_by")
        )
        if not partitioning or self.materialized == "view":
            return ""
        return (
            "_PARTITIONTIME"
            if partitioning.time_ingestion_partitioning
            else f"`{partitioning.field.strip('`')}`"
        )

    @property
    def stored_rows(self) -> str:
        """A SQL table expression for all rows of the model's table, even if BigQuery requires a partition filter."""
        column = self.node.config.get("require_partition_filter") and self._get_bigquery_partition_column()
        return (
            f"(select * from {self.name} where {column} is null or {column} is not null)"
            if column
            else self.name
        )

    def _forget_column_types(self) -> None:
        if isinstance(self.engine, RemoteEngine):
            self.engine.column_cache.clear()

    def prepare_temporary_tables(self) -> None:
        """Make sure that a Snowflake session has a schema for temporary tables. The profile's may not exist."""
        if self.dialect == "snowflake" and not self.engine.run("select current_schema()")[0][0]:
            self.engine.run(f"use schema {self.relation_name.without_identifier()}")

    @contextmanager
    def read_committed_state(self) -> Generator[None]:
        """Open a read-only transaction that sees a consistent state of the tables after the build.

        Any transaction that dbt left open is rolled back first, as dbt itself would do.
        """
        self.engine.drop_temporaries()
        self._forget_column_types()
        if isinstance(self.engine, BigQueryEngine):
            self.engine.cache_table_columns(self.stored_rows, self.relation_name)
        self.adapter.connections.rollback_if_open()
        with self.engine.open_transaction(writes=False):
            yield

    @property
    def has_contract(self) -> bool:
        """Whether the model has a contract, so that dbt enforces its column names and types."""
        return bool(self.node.contract.enforced)

    def list_constraints(self) -> list[Constraint]:
        """Return the constraints that the database will enforce when dbt builds the model."""
        is_table = self.node.config.materialized in ("table", "incremental")
        if not (self.has_contract and is_table):
            return []
        declared = [(rule, rule.columns) for rule in self.node.constraints]
        for column in self.node.columns.values():
            name = self.engine.quote_identifier(column.name) if column.quote else column.name
            declared += [(rule, name) for rule in column.constraints]
        constraints: list[Constraint] = []
        for rule, columns in declared:
            if not self.is_local and self.adapter.CONSTRAINT_SUPPORT.get(rule.type) != "enforced":
                continue
            names = self._extract_identifiers(rule.expression if rule.type.value == "check" else columns)
            constraints.append(Constraint(rule.type.value, names, rule.expression or ""))
        return constraints

    @property
    def alias(self) -> str:
        """The unquoted name of the model's table, without its schema."""
        return str(self.node.alias)

    @property
    def has_header(self) -> bool:
        """Whether dbt runs a `sql_header` before the query."""
        # The `set_sql_header` macro stores its text in the same setting.
        return bool(str(self.node.config.get("sql_header") or "").strip())

    @property
    def sql(self) -> str:
        """The model's compiled SQL query."""
        return str(self.node.compiled_code)

    @sql.setter
    def sql(self, sql: str) -> None:
        self.node.compiled_code = sql
        self._context["model"].update(compiled_code=sql, compiled_sql=sql)
        self._context["compiled_code"] = self._context["sql"] = sql

    @property
    def subquery(self) -> str:
        """The model's query in parentheses, with a line break at the end in case the query ends with a comment."""
        return f"({self.sql.rstrip().removesuffix(';')}\n)"

    @property
    def reads_itself(self) -> bool:
        """Whether the model's query references the model's own table."""
        pattern = build_name_pattern(self.name)
        # dbt appends the table's name to every Python model's compiled code.
        if self.kind == "python":
            return bool(_PYTHON_THIS.search(self.node.raw_code) or pattern.search(self.node.raw_code))
        return bool(pattern.search(str(getattr(self.node, "compiled_code", ""))))

    @property
    def parents(self) -> list[str]:
        """The unique IDs of the dbt nodes that the model depends on. A seed depends only on macros."""
        return list(getattr(self.node.depends_on, "nodes", ()))

    @functools.cached_property
    def relation(self) -> Relation:
        return identify_relation(self.adapter, self.node)

    @property
    def is_unit_test(self) -> bool:
        return str(self.node.resource_type) == "unit_test"

    @property
    def key_columns(self) -> set[str]:
        """The case-folded columns by which dbt or the warehouse matches new rows with other rows."""
        return set(map(self.engine.fold_case, self.settings.key_columns))

    def _extract_identifiers(self, value: Any) -> set[str]:
        return set(map(self.engine.fold_case, self.settings.extract_identifiers(value)))

    @property
    def is_incremental_or_snapshot(self) -> bool:
        """Whether the model is incremental or a snapshot, so that dbt adds to a table that it built earlier."""
        return self.node.config.materialized in {"incremental", "snapshot"}

    def will_add_to_existing_table(self) -> bool:
        """Check whether this dbt run will add rows to an existing table instead of rebuilding it."""
        return self.is_incremental_or_snapshot and self._will_reuse_relation("table")

    def may_add_to_existing_table(self) -> bool:
        """Check whether the build may keep existing rows, as any custom materialization can."""
        if self.materialized in STANDARD_MATERIALIZATIONS:
            return self.will_add_to_existing_table()
        # Other adapters have more kinds of relations that keep rows.
        return not self.is_local or self._will_reuse_relation("table")

    def has_hidden_rows(self) -> bool:
        """Check whether a warehouse policy is known to hide rows or values of the existing table from a query."""
        if self.dialect == "snowflake":
            return self.engine.find_replace_blocker(self.catalog_name).startswith(HAS_ROW_SECURITY)
        return self.dialect == "databricks" and bool(
            self.node.config.get("row_filter")
            or any("column_mask" in column.extra for column in self.node.columns.values())
        )

    def will_keep_stored_query(self) -> bool:
        """Check whether dbt will only refresh an existing materialized view or dynamic table, ignoring the query."""
        return self.materialized in STORED_QUERY_MATERIALIZATIONS and self._will_reuse_relation(
            self.materialized
        )

    def _will_reuse_relation(self, kind: str) -> bool:
        relation = self.get_relation()
        # Most adapters add rows to any relation that isn't a view, such as an external table.
        is_any_table = kind == "table" and not self.is_local
        if relation is None or (relation.type == "view" if is_any_table else relation.type != kind):
            return False
        return self.materialized == "snapshot" or not self.is_full_refresh

    @property
    def bookkeeping_columns(self) -> set[str]:
        """The case-folded names of the columns that dbt or its adapter adds to a snapshot or a Hudi table.

        They contain only times, file names, and copies of key columns, which a permit never withholds.
        """
        names = set(_HUDI_COLUMNS if self.node.config.get("file_format") == "hudi" else ())
        if self.kind == "snapshot":
            names |= self._extract_identifiers(self.node.config.snapshot_table_column_names)
            # Athena and Spark also store a copy of each part of a composite key.
            key: Any = self.node.config.unique_key
            if self.dialect in ("athena", "spark", "databricks") and not isinstance(key, str):
                names |= {f"dbt_unique_key_{number + 1}" for number in range(len(key))}
        return names

    def describe_from_catalog_if_needed(self) -> None:
        """Make the engine use the catalog's columns for a relation that rejects `select *`, such as a metric view."""
        if isinstance(self.engine, RemoteEngine) and self.materialized not in STANDARD_MATERIALIZATIONS:
            try:
                self.engine.get_column_types(self.stored_rows)
            except Exception:
                if not (
                    columns := self.adapter.get_columns_in_relation(self.get_relation() or self.relation_name)
                ):
                    raise
                self.engine.column_cache[self.stored_rows] = {column.name: column.dtype for column in columns}

    def find_table_columns(self, table: str) -> list[str] | None:
        """Return the columns of a table that the query reads, or `None` if it doesn't exist at the moment."""
        is_aborted_by_error = self.dialect in ("postgres", "redshift")
        connection = self.adapter.connections.get_thread_connection().handle if is_aborted_by_error else None
        # A savepoint keeps a failure from undoing the pre-hooks. Redshift has none.
        has_savepoint = self.dialect == "postgres" and bool(connection and connection.info.transaction_status)
        if has_savepoint:
            self.engine.run("savepoint comity_lookup")
        elif self.dialect == "duckdb":
            _tolerate_failed_lookups(self.engine)
        try:
            return list(self.engine.get_column_types(table))
        except Exception:  # noqa: BLE001  # each driver has its own exceptions
            if has_savepoint:
                self.engine.run("rollback to savepoint comity_lookup")
            elif connection is not None:
                connection.rollback()
            return None
        finally:
            if has_savepoint:
                self.engine.run("release savepoint comity_lookup")

    def list_static_columns(self) -> list[str]:
        """Return the columns in a seed's file, or the columns that the project declares for a Python model."""
        if self.kind == "seed":
            names: list[str] = list(self._context["load_agate_table"]().column_names)
            quoted = self.node.config.get("quote_columns") is not False
            return names if quoted else [name.translate(ASCII_LOWERCASE_TABLE) for name in names]
        return list(self.node.columns)

    def get_required_columns(self, names: Iterable[str]) -> set[str]:
        """Return the case-folded columns among `names` that must exist in the model, even if they are withheld.

        A column is required in any of these cases:

        - The model has a dbt contract.
        - One of the model's settings refers to the column.
        - dbt will add rows to an existing table that has the column.
        """
        required = set(map(self.engine.fold_case, self.settings.find_columns(COLUMN_SETTINGS)))
        if self.dialect == "databricks":
            required |= {
                self.engine.fold_case(name)
                for name, column in self.node.columns.items()
                if column.extra.keys() & {"databricks_tags", "column_mask"}
            }
        if self.will_add_to_existing_table():
            required |= set(map(self.engine.fold_case, self.engine.get_column_types(self.stored_rows)))
        columns = set(map(self.engine.fold_case, names))
        return columns if self.has_contract else columns & required

    def find_self_referenced_column(self, withheld: Iterable[str], *, is_replaced: bool = False) -> str:
        """Return the first withheld column that a model's query reads from its own existing table (`{{ this }}`).

        Return an empty string if the query doesn't need any withheld column from that table. With `is_replaced`, the
        columns are masked instead, so a query that returns or compares whole rows needs them too.
        """
        if not self.reads_itself or not self.will_add_to_existing_table():
            return ""
        sql = build_name_pattern(self.name).sub("comity_own", self.sql)
        names = {
            self.engine.fold_case(name): self.engine.quote_identifier(name)
            for name in self.engine.get_column_types(self.stored_rows)
        }
        if self.is_metered:
            # Trying the query without each column would cost round trips, and some warehouses compare any two types.
            read = find_names_read_with_table(sql, self.dialect, "comity_own")
            needed = (
                name
                for name in withheld
                if read is None or name.casefold() in read or (is_replaced and "*" in read)
            )
            return next(needed, "")
        row = "struct(1)" if self.dialect == "spark" else "row(1)"
        for name in withheld:
            others = [quoted for folded, quoted in names.items() if folded != self.engine.fold_case(name)]
            # If a column is missing, a subquery falls back to an outer column with the same name. So also try replacing
            # the column with a row value, which can't be compared with anything.
            with_row = [*others, f"{row} as {self.engine.quote_identifier(name)}"]
            for columns in (others or ["1 as comity_none"], with_row):
                stand_in = f"with comity_own as (select {', '.join(columns)} from {self.name})"
                try:
                    self.engine.get_column_types(f"({stand_in} select * from ({sql}\n) comity_rows)")
                except Exception:  # noqa: BLE001  # each driver has its own exceptions
                    return name
        return ""

    @property
    def has_pre_hooks(self) -> bool:
        return bool(self.node.config.get("pre_hook"))

    @property
    def has_post_hooks(self) -> bool:
        return bool(self.node.config.get("post_hook"))

    @contextmanager
    def try_without_pre_hooks(self) -> Generator[bool]:
        """Keep the block from running the pre-hooks, and yield whether the model's query is valid without them."""
        self._are_hooks_postponed = True
        is_valid = True
        if self.kind in ("sql", "snapshot") and not self.has_header:
            try:
                self.engine.get_column_types(self.subquery)
            except Exception:  # noqa: BLE001  # each driver has its own exceptions
                is_valid = False
                if self.dialect in ("postgres", "redshift"):
                    self.adapter.connections.get_thread_connection().handle.rollback()
        try:
            yield is_valid
        finally:
            self._are_hooks_postponed = False

    def forbid_hook_inserts(self) -> None:
        error = self.build_dbt_error(
            "Comity: A post-hook would add rows that cannot be checked, because the permit filters rows by a column"
            " that is withheld or masked. Add those rows in the model's query instead."
        )
        forbid_hook_inserts(self.node, self._context, error)

    def run_pre_hooks(self) -> None:
        """Run the model's pre-hooks now, because its query may depend on them, and keep dbt from running them again."""
        if (hooks := self._context["pre_hooks"]) and not self._are_hooks_postponed:
            self.has_run_pre_hooks = True
            # The other adapters mostly ignore hooks that have `transaction: false`, so leave those to dbt.
            passes = (
                (False, True)
                if self.dialect in (*LOCAL_ADAPTERS, "redshift", "clickhouse") or not self.is_listed
                else (True,)
            )
            for inside in passes:
                self._call_macro("run_hooks", hooks, inside_transaction=inside)
            # Change the list in place, because Databricks reads it from another macro.
            hooks[:] = [hook for hook in hooks if hook["transaction"] not in passes]
            self._forget_column_types()

    @property
    def name(self) -> str:
        """The quoted name of the table or view that the model builds."""
        return str(self.relation_name)

    @functools.cached_property
    def relation_name(self) -> Any:
        return self.adapter.Relation.create_from(self.adapter.config, self.node)

    @property
    def catalog_name(self) -> tuple[str, ...]:
        """The database, schema, and name of the model's table, as the catalog spells them."""
        relation = self.relation_name
        return tuple(
            getattr(relation, part)
            if getattr(relation.quote_policy, part)
            else self.engine.resolve_unquoted_name(getattr(relation, part))
            for part in ("database", "schema", "identifier")
        )

    @property
    def dataset(self) -> DatasetLocation | None:
        """The dataset name that OpenLineage's dbt integration uses for the model's table or view."""
        profile = self.adapter.config.credentials
        node = self.node
        if profile.type == "postgres":
            namespace = f"postgres://{profile.host}:{profile.port}"
        elif profile.type == "duckdb":
            # Drop the path's options, which may contain a token.
            namespace = f"duckdb://{profile.path.partition('?')[0]}"
        else:
            return self.engine.get_dataset(self.catalog_name) if profile.type == "snowflake" else None
        return build_table_dataset_name(namespace, node.database, node.schema, node.alias)

    def get_relation(self) -> Any:
        """Return dbt's relation for the model's table or view, or `None` if it doesn't exist in the database."""
        return self.adapter.get_relation(self.node.database, self.node.schema, self.node.alias)

    @property
    def row_id(self) -> str:
        """The name of the hidden column that identifies a row."""
        return "ctid" if self.dialect == "postgres" else "rowid"

    def build_dbt_error(self, message: str) -> Exception:
        """Build the exception that makes dbt report the model as failed with `message`."""
        return get_dbt_error_class()(message)

    @contextmanager
    def translate_driver_errors(self) -> Generator[None]:
        """Convert driver errors in the block to dbt errors, so that dbt doesn't treat them as its own bugs."""
        try:
            yield
        except get_dbt_error_class():
            raise
        except Exception as exc:
            raise self.build_dbt_error(str(exc).strip()) from exc


def get_dbt_error_class() -> type[Exception]:
    error: type[Exception] = import_module("dbt_common.exceptions").DbtRuntimeError
    return error

"""Contains every use of dbt's private APIs: version checks, patches, model settings, and table operations.

dbt has no public hook around the build of a model, so this module patches the methods that select, build, and test
models. Before dbt starts, the names and parameters that this module relies on are looked up in the installed dbt.
Importing this module doesn't import dbt.
"""

from __future__ import annotations

import functools
import re
import threading
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from inspect import signature
from typing import Any, Final, Protocol

from comity.node.client.step_schemas import DatasetLocation
from comity.protocol.errors import ConfigError
from comity.steps.dbt.adapters import DIRECT_DRIVER_ADAPTERS, create_dbt_engine
from comity.steps.engines.engine_base import ASCII_LOWERCASE_TABLE, Engine
from comity.steps.storage.dataset_names import build_table_dataset_name

SUPPORTED_VERSIONS: Final = ("1.9.3", "1.12")
"""The oldest and newest supported versions of dbt-core."""

REQUIRED_DBT_APIS: Final = {
    "dbt.cli.main": ("cli.commands",),
    "dbt.flags": ("get_flags",),
    "dbt.graph.selector": ("NodeSelector.get_selected(self, ...)",),
    "dbt.graph.graph": ("Graph.nodes(self)", "Graph.select_children(self, selected)"),
    "dbt.artifacts.resources": ("SnapshotConfig.snapshot_table_column_names",),
    "dbt.task.run": (
        "ModelRunner._execute_model(self, model, context, ...)",
        "MicrobatchBatchRunner._execute_model(self, model, context, ...)",
        "MicrobatchModelRunner.execute(self, model, ...)",
    ),
    "dbt.task.test": ("TestRunner.execute(self, test, ...)",),
    "dbt.contracts.results": (
        "RunResult(status, timing, thread_id, execution_time, adapter_response, message, failures, node)",
        "TestStatus.Warn",
    ),
    "dbt.adapters.base": (
        "BaseRelation.create_from(quoting, relation_config)",
        "BaseRelation.incorporate(self)",
    ),
    "dbt.adapters.sql": (
        "SQLAdapter.get_relation(self, database, schema, identifier)",
        "SQLAdapter.drop_relation(self, relation)",
        "SQLAdapter.rename_relation(self, from_relation, to_relation)",
        "SQLAdapter.execute(self, sql, fetch)",
        "SQLAdapter.cache_added(self, relation)",
        "SQLAdapter.connection_named(self, name, query_header_context)",
        "SQLConnectionManager.add_select_query(self, sql)",
        "SQLConnectionManager.begin(self)",
        "SQLConnectionManager.commit(self)",
        "SQLConnectionManager.rollback_if_open(self)",
    ),
    "dbt_common.exceptions": ("DbtRuntimeError(msg)",),
}
"""The dbt names that this module uses, with their parameters, keyed by module. `...` stands for parameters that are
only passed through.
"""

UNSUPPORTED_COMMANDS: Final = ("clone", "retry")
"""The dbt commands that build models in their own way, bypassing the selection or the permits."""

_LATEST_VIEW_METHOD: Final = "_latest_version_pointer_identifier"
_WITHHELD_SUFFIX: Final = "__comity_withheld"
_NAME_BYTES_MAX: Final = 63
"""The maximum length of a relation name in PostgreSQL, in bytes."""

_GRANTEES_SQL: Final = """
select distinct case grantee when 0 then 'public' else grantee::regrole::text end
from pg_class, aclexplode(relacl) where oid = {relation}::regclass and grantee <> relowner
"""
"""A PostgreSQL query for the roles that can access a new table because of default privileges."""
_IDENTIFIERS: Final = re.compile(r"""'(?:[^']|'')*'|"((?:[^"]|"")+)"|([^\W\d][\w$]*)""")
"""Matches the quoted and unquoted identifiers in a SQL fragment, skipping string literals."""
_KEY_SETTINGS: Final = (
    "unique_key",
    "updated_at",
    "event_time",
    "predicates",
    "incremental_predicates",
    "merge_on_using_columns",
    "merge_update_condition",
    "merge_insert_condition",
)
"""The model settings that specify the columns by which dbt matches existing rows."""
_COLUMN_SETTINGS: Final = (
    "check_cols",
    "clustered_by",
    "indexes",
    "merge_exclude_columns",
    "merge_update_columns",
    "partition_by",
    "partitioned_by",
    "sorted_by",
)
"""The other model settings that refer to columns, which must therefore exist."""


@dataclass(frozen=True, slots=True)
class Constraint:
    """A constraint in a model's contract. `kind` is dbt's type, such as `not_null`, and `columns` are case-folded."""

    kind: str
    columns: set[str]
    expression: str


class DbtModel:
    """A dbt model, seed, or snapshot, together with the database connection through which dbt builds it."""

    def __init__(self, adapter: Any, node: Any, context: dict[str, Any]) -> None:
        self._adapter = adapter
        self._node = node
        self._context = context
        self.id: str = node.unique_id

    @property
    def kind(self) -> str:
        """The kind of node: `seed`, `python`, `snapshot`, or `sql` for any other model."""
        kind = str(self._node.resource_type)
        return kind if kind in ("seed", "snapshot") else str(self._node.language)

    @property
    def materialized(self) -> str:
        """The model's dbt materialization, or `microbatch` for an incremental model that uses that strategy."""
        config = self._node.config
        is_batched = self.is_incremental_or_snapshot and config.get("incremental_strategy") == "microbatch"
        return "microbatch" if is_batched else str(config.materialized)

    @property
    def dialect(self) -> str:
        """The type of the dbt adapter, such as `duckdb`."""
        return str(self._adapter.type())

    @property
    def has_direct_driver(self) -> bool:
        return self.dialect in DIRECT_DRIVER_ADAPTERS

    @functools.cached_property
    def engine(self) -> Engine:
        return create_dbt_engine(self._adapter)

    @contextmanager
    def read_committed_state(self) -> Generator[None]:
        """Open a read-only transaction that sees a consistent state of the tables after the build.

        Any transaction that dbt left open is rolled back first, as dbt itself would do.
        """
        self.engine.drop_temporaries()
        self._adapter.connections.rollback_if_open()
        with self.engine.open_transaction(writes=False):
            yield

    @property
    def has_contract(self) -> bool:
        """Whether the model has a contract, so that dbt enforces its column names and types."""
        return bool(self._node.contract.enforced)

    def list_constraints(self) -> list[Constraint]:
        """Return the constraints that DuckDB or PostgreSQL will enforce when dbt builds the model."""
        is_table = self._node.config.materialized in ("table", "incremental")
        if not (self.has_contract and self.has_direct_driver and is_table):
            return []
        declared = [(rule, rule.columns) for rule in self._node.constraints]
        for column in self._node.columns.values():
            name = self.engine.quote_identifier(column.name) if column.quote else column.name
            declared += [(rule, name) for rule in column.constraints]
        constraints: list[Constraint] = []
        for rule, columns in declared:
            names = self._extract_identifiers(rule.expression if rule.type.value == "check" else columns)
            constraints.append(Constraint(rule.type.value, names, rule.expression or ""))
        return constraints

    @property
    def alias(self) -> str:
        """The unquoted name of the model's table, without its schema."""
        return str(self._node.alias)

    @property
    def has_header(self) -> bool:
        """Whether dbt runs a `sql_header` before the query."""
        # The `set_sql_header` macro stores its text in the same setting.
        return bool(self._node.config.get("sql_header"))

    @property
    def sql(self) -> str:
        """The model's compiled SQL query."""
        return str(self._node.compiled_code)

    @sql.setter
    def sql(self, sql: str) -> None:
        self._node.compiled_code = sql
        self._context["model"]["compiled_code"] = sql
        self._context["compiled_code"] = self._context["sql"] = sql

    @property
    def subquery(self) -> str:
        """The model's query in parentheses, with a line break at the end in case the query ends with a comment."""
        return f"({self.sql}\n)"

    @property
    def reads_itself(self) -> bool:
        """Whether the model's query references the model's own table."""
        return bool(self._own_name_pattern.search(str(getattr(self._node, "compiled_code", ""))))

    @property
    def _own_name_pattern(self) -> re.Pattern[str]:
        # Require word boundaries, because an unquoted name may be part of a longer name.
        return re.compile(rf"(?<!\w){re.escape(self.name)}(?!\w)")

    @property
    def parents(self) -> list[str]:
        """The unique IDs of the dbt nodes that the model depends on. A seed depends only on macros."""
        return list(getattr(self._node.depends_on, "nodes", ()))

    @property
    def key_columns(self) -> set[str]:
        """The case-folded columns by which dbt matches existing rows in an incremental model or snapshot."""
        # Spark's `insert_overwrite` replaces the partitions for which it receives rows.
        settings = (*_KEY_SETTINGS, "partition_by") if self.dialect == "spark" else _KEY_SETTINGS
        return self._get_columns_in_settings(settings) if self.is_incremental_or_snapshot else set()

    def _get_columns_in_settings(self, settings: Iterable[str]) -> set[str]:
        return {
            name for setting in settings for name in self._extract_identifiers(self._node.config.get(setting))
        }

    def _extract_identifiers(self, value: str | list[Any] | dict[str, Any] | None) -> set[str]:
        """Return the case-folded identifiers in a model setting, which is a SQL fragment or a list or dict of them."""
        if isinstance(value, dict):
            value = list(value.values())
        if isinstance(value, list):
            return {name for part in value for name in self._extract_identifiers(part)}
        if not isinstance(value, str):
            return set()
        return {
            self.engine.fold_case(
                quoted.replace('""', '"')
                or _add_identifier_suffix(plain.translate(ASCII_LOWERCASE_TABLE), "")
            )
            for quoted, plain in _IDENTIFIERS.findall(value)
            if quoted or plain
        }

    @property
    def is_incremental_or_snapshot(self) -> bool:
        """Whether the model is incremental or a snapshot, so that dbt adds to a table that it built earlier."""
        return self._node.config.materialized in {"incremental", "snapshot"}

    def will_add_to_existing_table(self) -> bool:
        """Check whether this dbt run will add rows to an existing table instead of rebuilding it."""
        return self.is_incremental_or_snapshot and self._will_reuse_relation("table")

    def will_refresh_materialized_view(self) -> bool:
        """Check whether this dbt run will only refresh an existing materialized view, ignoring the model's query."""
        return self._node.config.materialized == "materialized_view" and self._will_reuse_relation(
            "materialized_view"
        )

    def _will_reuse_relation(self, kind: str) -> bool:
        relation = self.get_relation()
        if relation is None or relation.type != kind:
            return False
        return self.materialized == "snapshot" or not self._context["should_full_refresh"]()

    @property
    def snapshot_meta_columns(self) -> set[str]:
        """The case-folded names of the columns that dbt automatically adds to a snapshot."""
        if self.kind != "snapshot":
            return set()
        return self._extract_identifiers(self._node.config.snapshot_table_column_names)

    def list_static_columns(self) -> list[str]:
        """Return the columns in a seed's file, or the columns that the project declares for a Python model."""
        if self.kind == "seed":
            names: list[str] = list(self._context["load_agate_table"]().column_names)
            quoted = self._node.config.get("quote_columns") is not False
            return names if quoted else [name.translate(ASCII_LOWERCASE_TABLE) for name in names]
        return list(self._node.columns)

    def get_required_columns(self, names: Iterable[str]) -> set[str]:
        """Return the case-folded columns among `names` that must exist in the model, even if they are withheld.

        A column is required in any of these cases:

        - The model has a dbt contract.
        - One of the model's settings refers to the column.
        - dbt will add rows to an existing table that has the column.
        """
        required = self._get_columns_in_settings(_COLUMN_SETTINGS)
        if self.will_add_to_existing_table():
            required |= set(map(self.engine.fold_case, self.engine.get_column_types(self.name)))
        columns = set(map(self.engine.fold_case, names))
        return columns if self.has_contract else columns & required

    def find_self_referenced_column(self, withheld: Iterable[str]) -> str:
        """Return the first withheld column that a model's query reads from its own existing table (`{{ this }}`).

        Return an empty string if the query doesn't need any withheld column from that table.
        """
        if not self.reads_itself or not self.will_add_to_existing_table():
            return ""
        sql = self._own_name_pattern.sub("comity_own", self.sql)
        names = {
            self.engine.fold_case(name): self.engine.quote_identifier(name)
            for name in self.engine.get_column_types(self.name)
        }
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

    def run_pre_hooks(self) -> None:
        """Run the model's pre-hooks now, because its query may depend on them, and keep dbt from running them again."""
        if hooks := self._context["pre_hooks"]:
            for inside in (False, True):
                self._context["run_hooks"](hooks, inside_transaction=inside)
            self._context["pre_hooks"] = []

    def _execute_sql(self, sql: str) -> Any:
        return self._adapter.connections.add_select_query(sql)[1]

    @property
    def name(self) -> str:
        """The quoted name of the table or view that the model builds."""
        return str(self._adapter.Relation.create_from(self._adapter.config, self._node))

    @property
    def dataset(self) -> DatasetLocation | None:
        """The dataset name that OpenLineage's dbt integration uses for the model's table or view."""
        profile, node = self._adapter.config.credentials, self._node
        if profile.type == "postgres":
            namespace = f"postgres://{profile.host}:{profile.port}"
        elif profile.type == "duckdb":
            # Drop the path's options, which may contain a token.
            namespace = f"duckdb://{profile.path.partition('?')[0]}"
        else:
            return None
        return build_table_dataset_name(namespace, node.database, node.schema, node.alias)

    def get_relation(self) -> Any:
        """Return dbt's relation for the model's table or view, or `None` if it doesn't exist in the database."""
        return self._adapter.get_relation(self._node.database, self._node.schema, self._node.alias)

    @property
    def row_id(self) -> str:
        """The name of the hidden column that identifies a row."""
        return "ctid" if self.dialect == "postgres" else "rowid"

    def back_up_and_restrict_table(self, columns_to_clear: Iterable[str], delete_sql: str) -> str:
        """Back up the model's table, then delete rows and clear columns in the original.

        Only the database role that owns the backup can read it. The original table keeps its indexes, grants, and
        dependent views. Two cases are handled differently:

        - A view has no rows of its own, so it is dropped, as dbt also does when it rebuilds a view.
        - With adapters other than DuckDB and PostgreSQL, the table is only renamed to the backup's name.

        Args:
            columns_to_clear: The columns to set to null.
            delete_sql: The statement that deletes rows, or an empty string.

        Returns:
            The name of the backup table, or an empty string for a view.
        """
        relation, connections = self.get_relation(), self._adapter.connections
        if not connections.get_thread_connection().transaction_open:
            connections.begin()
        if relation.type == "view" or (self.has_direct_driver and relation.type != "table"):
            self._adapter.drop_relation(relation)
            connections.commit()
            return ""
        number, copy_name = 1, _add_identifier_suffix(relation.identifier, _WITHHELD_SUFFIX)
        while self._adapter.get_relation(relation.database, relation.schema, copy_name):
            number += 1
            copy_name = _add_identifier_suffix(relation.identifier, f"{_WITHHELD_SUFFIX}{number}")
        copy = relation.incorporate(path={"identifier": copy_name})
        if not self.has_direct_driver:
            self._adapter.rename_relation(relation, copy)
            connections.commit()
            return str(copy)
        postgres = self.dialect == "postgres"
        if postgres:
            # dbt leaves `begin` to the driver, which assumes that a connection's first transaction is its only one.
            self._execute_sql("begin")
            self._execute_sql(f"lock table {self.name} in exclusive mode")
        self._execute_sql(f"create table {copy} as select * from {self.name}")
        if postgres:
            for (reader,) in self._execute_sql(
                _GRANTEES_SQL.format(relation=self.engine.quote_literal(str(copy)))
            ).fetchall():
                self._execute_sql(f"revoke all on {copy} from {reader}")
        self.engine.allow_deletes(self.name)
        if delete_sql:
            self._execute_sql(delete_sql)
        if columns_to_clear := list(columns_to_clear):
            self._allow_nulls(relation, columns_to_clear)
            nulls = ", ".join(f"{self.engine.quote_identifier(name)} = null" for name in columns_to_clear)
            self._execute_sql(f"update {self.name} set {nulls}")
        connections.commit()
        self._adapter.cache_added(copy)
        return str(copy)

    def _allow_nulls(self, relation: Any, names: Iterable[str]) -> None:
        table = self.engine.find_table((relation.database, relation.schema, relation.identifier))
        not_null_columns = (
            self.engine.get_not_null_columns(table).intersection(names) if table else set[str]()
        )
        if not_null_columns and self.dialect == "duckdb":
            # DuckDB can't alter a table that has indexes.
            self._adapter.execute_macro("drop_indexes_on_relation", kwargs={"relation": relation})
        for name in not_null_columns:
            self._execute_sql(
                f"alter table {self.name} alter column {self.engine.quote_identifier(name)} drop not null"
            )

    def build_dbt_error(self, message: str) -> Exception:
        """Build the exception that makes dbt report the model as failed with `message`."""
        return _get_dbt_error_class()(message)

    @contextmanager
    def translate_driver_errors(self) -> Generator[None]:
        """Convert driver errors in the block to dbt errors, so that dbt doesn't treat them as its own bugs."""
        try:
            yield
        except _get_dbt_error_class():
            raise
        except Exception as exc:
            raise self.build_dbt_error(str(exc).strip()) from exc


def _get_dbt_error_class() -> type[Exception]:
    error: type[Exception] = import_module("dbt_common.exceptions").DbtRuntimeError
    return error


def _add_identifier_suffix(name: str, suffix: str) -> str:
    """Append `suffix` to `name`, truncating `name` so that the result fits PostgreSQL's length limit."""
    return name.encode()[: _NAME_BYTES_MAX - len(suffix)].decode(errors="ignore") + suffix


class ModelEnforcer(Protocol):
    """The interface for enforcing permits on models while dbt builds them."""

    @property
    def excluded_nodes(self) -> frozenset[str]:
        """The unique IDs of the dbt nodes that must not be built. Their descendants aren't built either."""
        ...

    def check_parsed_project(
        self, project: str, graph: Mapping[str, Any], macros: Iterable[tuple[str, str]]
    ) -> str:
        """Return the reason why a parsed dbt project must not run, or an empty string if it may run.

        `macros` contains the package name and file path of each macro.
        """
        ...

    def on_before_build(self, model: DbtModel) -> None:
        """Restrict a model that dbt is about to build, or raise an error to reject it."""
        ...

    def on_after_build(self, model: DbtModel, *, built: bool = True) -> None:
        """Check a built dbt model against its permit, and hash the model's table or view.

        If nothing was built because the model was refused, raise an error that explains why.
        """
        ...

    def explain_error(self, model: DbtModel, error: Exception) -> str:
        """Explain how a permit made the database reject a model's query, or return an empty string if it didn't."""
        ...


def run_dbt(arguments: list[str], enforcer: ModelEnforcer) -> None:
    """Run the dbt CLI with permits enforced. The process exits with dbt's exit status.

    Raises:
        `ConfigError`: if the installed dbt is not supported.
    """
    require_supported_dbt()
    install_enforcement_hooks(enforcer)
    cli = import_module("dbt.cli.main").cli
    for name in UNSUPPORTED_COMMANDS:
        cli.commands[name].callback = functools.partial(_refuse_command, name)
    cli(arguments, prog_name="dbt")


def run_dbt_in_audit_mode(arguments: list[str], on_built: Callable[[DbtModel], None]) -> None:
    """Run the dbt CLI without enforcing permits, and call `on_built` for each model that it builds.

    If the installed dbt is not supported, it runs without the callback.
    """

    def build_and_report(original: Callable[[], Any], call_arguments: Mapping[str, Any]) -> Any:
        result = original()
        on_built(DbtModel(call_arguments["self"].adapter, call_arguments["model"], call_arguments["context"]))
        return result

    with suppress(ConfigError):
        require_supported_dbt()
        _patch_method(import_module("dbt.task.run").ModelRunner, "_execute_model", build_and_report)
    import_module("dbt.cli.main").cli(arguments, prog_name="dbt")


def require_supported_dbt() -> None:
    """Raise `ConfigError` unless the installed dbt has every API in `REQUIRED_DBT_APIS`, with matching parameters."""
    for module, uses in REQUIRED_DBT_APIS.items():
        for use in uses:
            name, _, parameters = use.partition("(")
            try:
                function = functools.reduce(getattr, name.split("."), import_module(module))
                used = parameters.rstrip(")").split(", ")
                problem = _find_signature_mismatch(function, used) if parameters else ""
            except (ImportError, AttributeError) as exc:
                problem = str(exc)
            if problem:
                first, last = SUPPORTED_VERSIONS
                raise ConfigError(
                    f"dbt-core {_get_installed_dbt_version()} is not supported. Governed models require"
                    f" {module}.{use}, but it is missing or has changed ({problem}). Install a dbt-core"
                    f" version from {first} to {last}: pip install 'dbt-core~={last}.0'"
                )


def _find_signature_mismatch(function: Any, used: list[str]) -> str:
    """Describe how a dbt function's parameters differ from the parameter names that Comity relies on (`used`).

    Return an empty string if they match.
    """
    parameters = signature(function).parameters
    if missing := [name for name in used if name not in parameters and name != "..."]:
        return f"it has no parameter {missing[0]!r}"
    required = [
        param.name
        for param in parameters.values()
        if param.default is param.empty and param.kind not in (param.VAR_POSITIONAL, param.VAR_KEYWORD)
    ]
    extra_required = [] if "..." in used else [name for name in required if name not in used]
    return f"it requires the additional parameter {extra_required[0]!r}" if extra_required else ""


def _get_installed_dbt_version() -> str:
    try:
        return version("dbt-core")
    except PackageNotFoundError:
        return "(not installed)"


def _refuse_command(name: str, *_: object, **__: object) -> None:
    from click import ClickException

    raise ClickException(f"Comity cannot enforce permits with `dbt {name}`. Use `dbt build` or `dbt run`.")


def install_enforcement_hooks(enforcer: ModelEnforcer) -> None:
    """Patch dbt so that `enforcer` sees every node selection, model build, and failed test query in this process."""
    run = import_module("dbt.task.run")

    def select_without_excluded_nodes(original: Callable[[], Any], arguments: Mapping[str, Any]) -> set[str]:
        _require_unchanged_project(enforcer, (selector := arguments["self"]).manifest)
        selected: set[str] = original()
        for name in selected:
            config: Any = getattr(selector.manifest.nodes.get(name), "config", None)
            if getattr(config, "on_error", None):
                # Since 1.12, dbt can continue downstream of a failed model, and would then read the table from an
                # earlier run.
                config.on_error = None
        excluded: set[str] = selector.full_graph.nodes() & enforcer.excluded_nodes
        descendants: set[str] = selector.full_graph.select_children(excluded)
        return selected - excluded - descendants

    def build_model(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        model = DbtModel(arguments["self"].adapter, arguments["model"], arguments["context"])
        try:
            with model.translate_driver_errors():
                enforcer.on_before_build(model)
            result = original()
        except Exception as exc:
            if reason := enforcer.explain_error(model, exc):
                raise model.build_dbt_error(f"{exc}\n{reason}") from exc
            raise
        # A microbatch model is checked after its last batch.
        if not isinstance(arguments["self"], run.MicrobatchBatchRunner):
            with model.translate_driver_errors():
                enforcer.on_after_build(model)
        return result

    def build_batches(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        result = original()
        adapter, node = arguments["self"].adapter, arguments["model"]
        # The batches have closed this thread's connection.
        model = DbtModel(adapter, node, {})
        with adapter.connection_named(node.unique_id, node), model.translate_driver_errors():
            # If no batch ran, the table may not exist.
            enforcer.on_after_build(
                model, built=str(result.status) != "error" and model.get_relation() is not None
            )
        return result

    def run_test(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        node = arguments["test"]
        try:
            return original()
        except Exception as exc:
            reason = enforcer.explain_error(DbtModel(arguments["self"].adapter, node, {}), exc)
            if not reason:
                raise
            # A withheld column can't be tested. The models are built correctly, so the run continues.
            return _build_skipped_test_result(node, reason)

    _patch_method(
        import_module("dbt.graph.selector").NodeSelector, "get_selected", select_without_excluded_nodes
    )
    _patch_method(import_module("dbt.task.test").TestRunner, "execute", run_test)
    _patch_method(run.ModelRunner, "_execute_model", build_model)
    _patch_method(run.MicrobatchBatchRunner, "_execute_model", build_model)
    _patch_method(run.MicrobatchModelRunner, "execute", build_batches)
    if hasattr(run.ModelRunner, _LATEST_VIEW_METHOD):
        _patch_method(run.ModelRunner, _LATEST_VIEW_METHOD, _check_latest_view_name)


def _build_skipped_test_result(node: Any, reason: str) -> Any:
    results = import_module("dbt.contracts.results")
    return results.RunResult(
        node=node,
        status=results.TestStatus.Warn,
        timing=[],
        thread_id=threading.current_thread().name,
        execution_time=0,
        message=f"Test skipped: {reason}",
        adapter_response={},
        failures=1,
    )


def _require_unchanged_project(enforcer: ModelEnforcer, manifest: Any) -> None:
    """Raise `DbtRuntimeError` if dbt parsed different files from those that the members voted on."""
    # Exclude generic tests, which are also macros.
    macros = (macro for macro in manifest.macros.values() if not macro.name.startswith("test_"))
    files = {(macro.package_name, macro.original_file_path) for macro in macros}
    project = import_module("dbt.flags").get_flags().PROJECT_DIR
    if problem := enforcer.check_parsed_project(project, manifest.flat_graph, files):
        raise _get_dbt_error_class()(problem)


def _check_latest_view_name(original: Callable[[], Any], arguments: Mapping[str, Any]) -> str:
    """Return the name of the view that dbt 1.12 creates to point to the latest version of a versioned model.

    Raise an error if another model already has that name, because the view would replace that model.
    """
    name, node = str(original()), arguments["model"]
    for other in arguments["manifest"].nodes.values():
        if not other.is_relational or other.is_ephemeral_model or other.unique_id == node.unique_id:
            continue
        if (other.database, other.schema, other.alias.lower()) == (node.database, node.schema, name.lower()):
            raise _get_dbt_error_class()(
                f"The view for the latest version of {node.name} would replace {other.unique_id}. Give the"
                " view a different name with `latest_version_pointer: {alias: NAME}`."
            )
    return name


def _patch_method(
    owner: Any, name: str, wrapper: Callable[[Callable[[], Any], Mapping[str, Any]], Any]
) -> None:
    """Replace the method `name` of `owner` with `wrapper`.

    The wrapper receives a callable that invokes the original method, and the call's arguments keyed by name.
    """
    original = getattr(owner, name)
    parameters = signature(original)

    @functools.wraps(original)
    def call_wrapper(*args: Any, **kwargs: Any) -> Any:
        arguments = parameters.bind(*args, **kwargs).arguments
        return wrapper(functools.partial(original, *args, **kwargs), arguments)

    setattr(owner, name, call_wrapper)

"""Finds the files, values and table columns of a project's IO managers, and puts database writes in a transaction.

Dagster gives an IO manager one context for all partitions. Each partition has a record of its own, so the contexts here
are for one partition.
"""

from __future__ import annotations

import contextlib
import copy
import gc
import importlib
import re
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias, cast

import dagster as dg
from dagster._core.execution.plan.outputs import StepOutputHandle
from dagster._core.storage.asset_value_loader import AssetValueLoader
from dagster._core.storage.db_io_manager import DbIOManager
from dagster._core.storage.fs_io_manager import PickledObjectFilesystemIOManager
from dagster._core.storage.upath_io_manager import UPathIOManager

from comity.dagster_bridge.introspection.internals import (
    DagsterInvariantViolationError,
    StepExecutionContext,
    create_pickle_io_manager,
    get_current_step,
    partition_loading_context,
)
from comity.dagster_bridge.introspection.step_facts import iter_op_input_keys
from comity.protocol.serialization.identifiers import sha256
from comity.steps.project_stores.stored_content import ExistingTable
from comity.steps.tables.formats import UnwritableError, build_unwritable_error, is_spark_frame_class
from comity.steps.tables.open_file import AnyPath

_QUERY_METHODS: Final = ("execute", "cursor", "query")
"""In this order: DuckDB and SQLAlchemy, DB-API, BigQuery."""
_COLUMN_CATALOGS: Final = (
    "information_schema.columns WHERE lower(table_schema) = lower('{schema}') AND lower(table_name) = lower('{table}')",
    "`{database}.{schema}`.INFORMATION_SCHEMA.COLUMNS WHERE lower(table_name) = lower('{table}')",
    "(SELECT name column_name, iif(\"notnull\", 'NO', 'YES') is_nullable FROM pragma_table_info('{table}'))",
)
"""The lists of the columns of a table: in most databases, in BigQuery, and in SQLite."""
_POSITIONAL_SUFFIXES: Final = (".csv", ".tsv")
"""Files in which the cells of an added row belong to columns by their position."""
_ERROR_CHARS_MAX: Final = 300
"""Most characters of a database's own error that a message repeats."""
_SERVER_SETTINGS: Final = ("account", "host", "port", "project")
"""Settings that name the server of a database. No secret is among them."""
VERSIONS_MAX: Final = 100
"""Newest versions that are searched for one of production. The others are those of previews."""


def list_context_partitions(context: dg.InputContext | dg.OutputContext) -> tuple[str, ...]:
    """The partitions that a context is for; one empty name if the asset has none."""
    return tuple(map(str, context.asset_partition_keys)) if context.has_asset_partitions else ("",)


def narrow_context_to_partition(context: dg.InputContext, partition: str) -> dg.InputContext:
    """The context for one partition, without metadata that select a part of the table."""
    input_context: Any = copy.copy(context)
    input_context._definition_metadata = {}
    input_context._resources_cm = None
    if partition:
        input_context._asset_partitions_subset = _build_partition_subset(context, partition)
    return cast("dg.InputContext", input_context)


def clone_context_for_partition(
    context: dg.InputContext, partition: str, metadata: Mapping[str, Any]
) -> dg.InputContext:
    """The context in which another partition is loaded outside of a run. Dagster would make two instances for it."""
    clone: Any = copy.copy(context)
    clone._resources_cm = None
    clone._definition_metadata, clone._partition_key = metadata, partition
    definition = clone._asset_partitions_def
    with partition_loading_context(dynamic_partitions_store=context.instance):
        keys = dg.PartitionKeyRange(partition, partition)
        clone._asset_partitions_subset = definition.empty_subset().with_partition_key_range(definition, keys)
    return cast("dg.InputContext", clone)


def build_readback_context(context: dg.OutputContext, value: object, partition: str) -> dg.InputContext:
    """The context in which an IO manager loads what it has just stored, as a value of the same type."""
    output_context: Any = context
    partitions_def = output_context.asset_partitions_def if partition else None
    return dg.InputContext(
        name=context.name,
        job_name=output_context.job_name,
        op_def=output_context.op_def,
        upstream_output=context,
        dagster_type=dg.PythonObjectDagsterType(_get_public_class(type(value))),
        log_manager=output_context.log,
        resource_config=output_context.resource_config,
        resources=output_context.resources,
        step_context=output_context.step_context,
        asset_key=context.asset_key,
        partition_key=partition or None,
        asset_partitions_subset=_build_partition_subset(context, partition) if partition else None,
        asset_partitions_def=partitions_def,
        instance=output_context.step_context.instance,
    )


def _get_public_class(value_type: type) -> type:
    """The class by which an annotation names a value. Spark's frames are of a subclass."""
    return (
        importlib.import_module("pyspark.sql").DataFrame if is_spark_frame_class(value_type) else value_type
    )


def with_spark_frame_type(context: dg.InputContext) -> dg.InputContext:
    """The context of an input that asks for a data frame of Spark."""
    input_context: Any = copy.copy(context)
    input_context._dagster_type = dg.PythonObjectDagsterType(importlib.import_module("pyspark.sql").DataFrame)
    input_context._resources_cm = None
    return cast("dg.InputContext", input_context)


def _build_partition_subset(context: dg.InputContext | dg.OutputContext, partition: str) -> Any:
    definition: Any = context.asset_partitions_def
    keys = context.asset_partition_keys
    return definition.subset_with_partition_keys([next(key for key in keys if str(key) == partition)])


def get_partition_paths(
    manager: object, context: dg.InputContext | dg.OutputContext
) -> Mapping[str, AnyPath] | None:
    """The file or folder of each partition, if an IO manager keeps values in files; otherwise None."""
    if not isinstance(manager, UPathIOManager):
        return None
    untyped: Any = manager
    if context.has_asset_key and context.has_asset_partitions:
        return {str(key): path for key, path in untyped._get_paths_for_partitions(context).items()}
    return {"": untyped._get_path(context)}


def may_retain_existing_files(manager: object, context: StepExecutionContext, output: dg.Output[Any]) -> bool:
    """Whether an IO manager keeps an output in files, and may keep a part of those that exist."""
    if not isinstance(manager, UPathIOManager) or is_overwriting_manager(manager):
        return False
    paths = (
        get_partition_paths(manager, build_output_context(context, output.output_name, output.metadata)) or {}
    )
    try:
        return any(path.exists() for path in paths.values())
    except OSError:
        return True


def is_overwriting_manager(manager: object) -> bool:
    """Whether an IO manager is known to keep exactly the value that it got last: Dagster's own for files."""
    base: Any = PickledObjectFilesystemIOManager
    return all(
        getattr(type(manager), name, None) is getattr(base, name)
        for name in ("dump_to_path", "handle_output")
    )


def is_database_manager(manager: object) -> bool:
    """Whether an IO manager is one of Dagster's for databases.

    They delete the old rows of a table and then insert the new ones, mostly by position. Another number of columns
    would empty the table, and another order would shift its values.
    """
    return isinstance(manager, DbIOManager)


def inspect_existing_table(
    manager: Any, context: StepExecutionContext, output: dg.Output[Any], withheld: Sequence[str]
) -> ExistingTable | None:
    """The table that an IO manager is about to write to; None if there is no table that stays.

    Raises:
        UnwritableError: nobody can tell whether there is a table, or which columns it has; or the rows of a partition
            could not be found again.
    """
    output_context = build_output_context(context, output.output_name, output.metadata)
    if (paths := get_partition_paths(manager, output_context)) is not None:
        if all(path.suffix.lower() in _POSITIONAL_SUFFIXES for path in paths.values()):
            with contextlib.suppress(UnwritableError):
                existing = _inspect_table_by_loading(manager, output_context, output.value)
                return existing and replace(existing, may_differ=True)
        return None
    if not is_database_manager(manager):
        return _inspect_table_by_loading(manager, output_context, output.value)
    table = manager._get_table_slice(output_context, output_context)
    for dimension in table.partition_dimensions or ():
        for name in withheld:
            if re.search(rf"\b{re.escape(name)}\b", str(dimension.partition_expr), re.IGNORECASE):
                message = (
                    f"The permit withholds column {name!r}, which the database uses to find a partition's"
                    " rows. Use a different column in `partition_expr`."
                )
                raise build_unwritable_error("restriction_not_enforceable", message)
    table = table._replace(partition_dimensions=None, columns=None)
    existing = _inspect_database_table(manager._db_client, output_context, table)
    if existing is not None and withheld:
        nullability = _query_column_nullability(manager._db_client, output_context, table) or {}
        existing = replace(
            existing, required=frozenset(name for name, optional in nullability.items() if not optional)
        )
    return existing


def build_output_context(
    context: StepExecutionContext, output_name: str, metadata: Mapping[str, Any] | None
) -> Any:
    untyped: Any = context
    return untyped.get_output_context(StepOutputHandle(context.step.key, output_name), metadata)


def _inspect_table_by_loading(manager: Any, output_context: Any, value: object) -> ExistingTable | None:
    """The table that an IO manager loads; None if it only writes, finds no file, or loads a value without columns.

    If loading fails and Dagster knows an earlier materialization, this raises `UnwritableError`.
    """
    partition = list_context_partitions(output_context)[0]
    try:
        table: Any = manager.load_input(build_readback_context(output_context, value, partition))
    except (NotImplementedError, FileNotFoundError):
        # The receiver of an export may take each file away.
        return None
    except Exception as exc:
        query = dg.AssetRecordsFilter(
            output_context.asset_key, asset_partitions=[partition] if partition else None
        )
        if not output_context.step_context.instance.fetch_materializations(query, limit=1).records:
            return None
        name = output_context.asset_key.to_user_string()
        raise build_unwritable_error(
            "columns_changed",
            f"Cannot determine the columns of the existing table, because {type(manager).__name__} failed to"
            f" load the previous version ({_summarize_error(exc)}). If that version no longer exists, run `dagster"
            f" asset wipe {name}`.",
        ) from exc
    columns = getattr(table, "columns", None)
    return None if columns is None else ExistingTable("", tuple(map(str, columns)))


def _inspect_database_table(client: Any, output_context: Any, table: Any) -> ExistingTable | None:
    """The table as its own database describes it. Only an empty answer of the catalogue says that there is none."""
    name = f"{table.schema}.{table.table}"
    try:
        with client.connect(output_context, table) as connection:
            if not any(hasattr(connection, method) for method in _QUERY_METHODS):
                # A format such as Delta or Iceberg: it replaces a version at once, and knows columns by their names.
                return None
            columns, _ = _run_query(connection, f"{client.get_select_statement(table)} WHERE 1 = 0")
            return ExistingTable(name, tuple(columns))
    except Exception as exc:  # noqa: BLE001  # each library has errors of its own
        # The error itself would keep its connection open, and with it DuckDB's file locked.
        error = _summarize_error(exc)
    nullability = _query_column_nullability(client, output_context, table)
    if nullability is not None and not nullability:
        return None
    what = "it cannot be read" if nullability else "the database does not report whether it exists"
    message = f"Cannot determine the columns of table {name}, because {what} ({error})."
    raise build_unwritable_error("columns_changed", message)


def _query_column_nullability(client: Any, output_context: Any, table: Any) -> dict[str, bool] | None:
    """By column of a table: whether it takes missing values. Empty if there is no such table; None if nobody says."""
    names = {part: str(getattr(table, part)).replace("'", "''") for part in ("database", "schema", "table")}
    for catalog in _COLUMN_CATALOGS:
        # An error ends the transaction of some databases, so each question has a connection of its own.
        with contextlib.suppress(Exception), client.connect(output_context, table) as connection:
            client.ensure_schema_exists(output_context, table, connection)
            query = f"SELECT column_name, is_nullable FROM {catalog.format(**names)}"  # noqa: S608  # escaped names
            _, rows = _run_query(connection, query)
            return {str(column): str(optional).upper() == "YES" for column, optional in rows}
    return None


def _run_query(connection: Any, query: str) -> tuple[list[str], list[tuple[Any, ...]]]:
    """The names of the columns and the rows of an answer, whichever library the connection is of."""
    if hasattr(connection, "exec_driver_sql"):
        rows = connection.exec_driver_sql(query)
        return list(rows.keys()), list(rows)
    if hasattr(connection, "execute") or hasattr(connection, "cursor"):
        cursor = connection if hasattr(connection, "execute") else connection.cursor()
        cursor = cursor.execute(query) or cursor
        return [str(column[0]) for column in cursor.description], cursor.fetchall()
    rows = connection.query(query).result()
    return [column.name for column in rows.schema], [tuple(row.values()) for row in rows]


def _summarize_error(error: Exception) -> str:
    return f"{type(error).__name__}: {error}".partition("\n")[0][:_ERROR_CHARS_MAX]


def open_duckdb_connection(
    manager: Any, context: StepExecutionContext, output: dg.Output[Any]
) -> contextlib.ExitStack:
    """Keep the database of Dagster's IO manager for DuckDB open, until the returned stack is closed.

    A governed write connects three times: for the columns of the table, to write, and to read back. DuckDB starts its
    engine for the first connection only, if that stays open.
    """
    stack = contextlib.ExitStack()
    client = manager._db_client if is_database_manager(manager) else None
    if client is not None and type(getattr(client, "_client", client)).__name__ == "DuckDbClient":
        output_context = build_output_context(context, output.output_name, output.metadata)
        # The next connection reports the error.
        with contextlib.suppress(Exception):
            stack.enter_context(
                client.connect(output_context, manager._get_table_slice(output_context, output_context))
            )
    return stack


def enable_transactional_writes(manager: Any) -> None:
    """Have an IO manager for databases delete old rows and insert the new ones in one transaction."""
    if is_database_manager(manager) and not isinstance(manager._db_client, _TransactionalClient):
        manager._db_client = _TransactionalClient(manager._db_client)


class _TransactionalClient:
    """The client of a database, with a transaction around each write.

    Connections of DuckDB and Snowflake commit each statement by themselves. Others have a transaction already.
    """

    def __init__(self, client: Any) -> None:
        self._client = client
        self._transaction_connection: Any = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    @contextlib.contextmanager
    def connect(self, context: Any, table: Any) -> Generator[Any, None, None]:
        with self._client.connect(context, table) as connection:
            try:
                yield connection
                if self._transaction_connection is connection:
                    connection.commit()
            except BaseException:
                if self._transaction_connection is connection:
                    # A lost connection has undone everything already.
                    with contextlib.suppress(Exception):
                        connection.rollback()
                    context.log.info(
                        "Comity: Rolled back the write to %s.%s. Its existing rows are unchanged.",
                        table.schema,
                        table.table,
                    )
                raise
            finally:
                self._transaction_connection = None

    def delete_table_slice(self, context: Any, table: Any, connection: Any) -> None:
        self._transaction_connection = connection if _begin_transaction(connection) else None
        self._client.delete_table_slice(context, table, connection)
        if self._transaction_connection is not None:
            try:
                _run_query(connection, "SELECT 1")
            except Exception:  # noqa: BLE001  # each library has its own error for a transaction that has failed
                # The client has passed over an error, because there is no table yet. Nothing was deleted.
                connection.rollback()
                self._transaction_connection = None


def _begin_transaction(connection: Any) -> bool:
    """Begin a transaction, if the connection has none of its own."""
    if hasattr(connection, "exec_driver_sql") or not hasattr(connection, "rollback"):
        return False
    try:
        (connection if hasattr(connection, "execute") else connection.cursor()).execute("BEGIN")
    except Exception:  # noqa: BLE001  # each library has its own error for a transaction that has begun
        return False
    return True


def get_base_path(manager: object) -> str:
    """The folder or bucket of an IO manager that keeps each value in a file; empty for other IO managers."""
    untyped: Any = manager
    return str(untyped._base_path) if isinstance(manager, UPathIOManager) else ""


def hash_output_location(context: StepExecutionContext, output_name: str, manager: object) -> str:
    """A digest of the place in which an IO manager keeps an output; empty if the place is not known.

    It tells whether a preview would write where production's data are.
    """
    untyped: Any = manager
    location_parts: list[Any]
    if isinstance(manager, UPathIOManager):
        location_parts = [get_base_path(manager)]
    elif isinstance(manager, DbIOManager):
        output_context = build_output_context(context, output_name, None)
        table = untyped._get_table_slice(output_context, output_context)
        config: Any = output_context.resource_config or {}
        location_parts = [
            *(config.get(name) for name in _SERVER_SETTINGS),
            table.database,
            table.schema,
            table.table,
        ]
    else:
        return ""
    # Paths can be relative to the folder in which the run works.
    return sha256("\n".join(map(str, [Path.cwd(), *location_parts])).encode()).hex()


def find_latest_metadata_value(
    context: StepExecutionContext, key: dg.AssetKey, name: str, without: str
) -> object:
    """A value in the metadata of the newest materialization that has it, and has nothing under `without`; else None."""
    newest = context.instance.fetch_materializations(dg.AssetRecordsFilter(key), limit=VERSIONS_MAX)
    for record in newest.records:
        event = record.asset_materialization
        if event is not None and name in event.metadata and without not in event.metadata:
            return event.metadata[name].value
    return None


def get_dagster_instance(context: dg.InputContext) -> dg.DagsterInstance | None:
    """The Dagster instance that an input is loaded for; None if the caller outside of a run has named none."""
    step = get_current_step()
    if step is not None:
        return step.instance
    with contextlib.suppress(DagsterInvariantViolationError):
        return context.instance
    return None


def is_default_manager(manager: object, instance: dg.DagsterInstance) -> bool:
    """Whether an IO manager is the one that Dagster gives to definitions that name none."""
    default = PickledValueStore(instance).manager
    return type(manager) is type(default) and getattr(manager, "base_dir", None) == default.base_dir


class PickledValueStore:
    """Values that are no tables, in the files in which Dagster's own IO manager keeps them for one instance.

    Dagster uses that IO manager for assets that name none, so such an asset keeps its value under the governed IO
    manager, too.
    """

    def __init__(self, instance: dg.DagsterInstance) -> None:
        self.manager: Any = create_pickle_io_manager(Path(instance.storage_directory()))

    def write(self, context: dg.OutputContext, value: object) -> None:
        self.manager.handle_output(context, value)

    def read(self, context: dg.InputContext) -> Mapping[str, object]:
        """The values that exist, by partition."""
        paths = get_partition_paths(self.manager, context) or {}
        return {
            partition: self.manager.load_from_path(context, path)
            for partition, path in paths.items()
            if path.is_file()
        }

    def delete(self, context: dg.OutputContext) -> None:
        """Delete the values that tables have replaced."""
        for path in (get_partition_paths(self.manager, context) or {}).values():
            if path.is_file():
                path.unlink(missing_ok=True)


LoadFunction: TypeAlias = Callable[[dg.IOManager, dg.InputContext], object]


class _LoadOnlyManager(dg.IOManager):
    """An IO manager that only loads: by a function, which gets an IO manager of the project."""

    def __init__(self, manager: dg.IOManager, load: LoadFunction) -> None:
        self._manager, self._load = manager, load

    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        raise NotImplementedError

    def load_input(self, context: dg.InputContext) -> object:
        return self._load(self._manager, context)


class AssetLoader(AssetValueLoader):
    """Loads the assets of a graph outside of any run, through a function that gets their IO manager."""

    def __init__(self, graph: Any, instance: dg.DagsterInstance, load: LoadFunction) -> None:
        super().__init__({key: graph.get(key).assets_def for key in graph.get_all_asset_keys()}, instance)
        self._load = load

    def _ensure_resource_instances_in_cache(self, *args: Any, **kwargs: Any) -> None:
        super()._ensure_resource_instances_in_cache(*args, **kwargs)
        cache: dict[str, Any] = self._resource_instance_cache
        for key, resource in cache.items():
            if isinstance(resource, dg.IOManager) and not isinstance(resource, _LoadOnlyManager):
                cache[key] = _LoadOnlyManager(resource, self._load)

    def __exit__(self, *exc: object) -> None:
        super().__exit__(*exc)  # type: ignore[no-untyped-call]
        # Dagster leaves the databases of its contexts to the garbage collector, and only this thread may close them.
        gc.collect()


def iter_sibling_op_inputs(
    context: StepExecutionContext,
) -> Iterator[tuple[dg.AssetKey, Callable[[str], object]]]:
    """The inputs of the graph around an op that only its other ops load, each with a loader of a partition."""
    assets = context.assets_def
    if assets is None or context.node_handle.parent is None:
        return

    def load(key: dg.AssetKey, input_def: Any, partition: str) -> object:
        upstream = {key: context.job_def.asset_layer.get(key).assets_def}
        loader: Any = dg.AssetValueLoader(upstream, instance=context.instance)
        with loader:
            return loader.load_asset_value(
                key,
                python_type=input_def.dagster_type,
                partition_key=partition or None,
                input_definition_metadata=dict(input_def.metadata),
                resource_config=context.run_config.get("resources"),
            )

    loaded_here = set(iter_op_input_keys(context, loaded=True))
    for name, key in assets.keys_by_input_name.items():
        node: Any = assets.node_def
        inner = name
        while isinstance(node, dg.GraphDefinition):
            target = node.get_input_mapping(inner).maps_to
            node, inner = node.node_named(target.node_name).definition, target.input_name
        if key not in loaded_here and not node.input_def_named(inner).dagster_type.is_nothing:
            yield key, partial(load, key, node.input_def_named(inner))


def iter_publishable_assets(
    job: dg.JobDefinition, assets: dg.AssetsDefinition | None
) -> Iterator[dg.AssetKey]:
    """The assets whose IO manager gives copies to partners. An op within a graph has not built that IO manager."""
    if assets is None:
        return
    for key in assets.keys:
        resource_def = job.resource_defs.get(assets.get_io_manager_key_for_asset_key(key))
        if hasattr(getattr(resource_def, "configurable_resource_cls", None), "copy_approved"):
            yield key

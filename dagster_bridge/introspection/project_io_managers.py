"""Inspects the files, values, and table columns that a project's own Dagster IO managers store.

The module also wraps database writes in a transaction. Dagster gives an IO manager one context for all partitions, but
Comity records each partition separately, so the contexts built here cover a single partition.
"""

from __future__ import annotations

import contextlib
import copy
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
"""The methods that run a query on a connection: `execute` for DuckDB and SQLAlchemy, `cursor` for DB-API, and `query`
for BigQuery.
"""
_COLUMN_CATALOGS: Final = (
    "information_schema.columns WHERE lower(table_schema) = lower('{schema}') AND lower(table_name) = lower('{table}')",
    "`{database}.{schema}`.INFORMATION_SCHEMA.COLUMNS WHERE lower(table_name) = lower('{table}')",
    "(SELECT name column_name, iif(\"notnull\", 'NO', 'YES') is_nullable FROM pragma_table_info('{table}'))",
)
"""SQL `FROM` clauses that list a table's columns: for most databases, for BigQuery, and for SQLite."""
_POSITIONAL_SUFFIXES: Final = (".csv", ".tsv")
"""File formats in which the cells of an appended row are matched to columns by position."""
_ERROR_CHARS_MAX: Final = 300
"""The maximum number of characters of a database error to include in a message."""
_SERVER_SETTINGS: Final = ("account", "host", "port", "project")
"""The resource settings that identify a database server. None of them is a secret."""
VERSIONS_MAX: Final = 100
"""The maximum number of recent materializations to search for a production version among preview versions."""


def list_context_partitions(context: dg.InputContext | dg.OutputContext) -> tuple[str, ...]:
    """Return the partition keys that a context covers, or `("",)` if the asset is unpartitioned."""
    return tuple(map(str, context.asset_partition_keys)) if context.has_asset_partitions else ("",)


def narrow_context_to_partition(context: dg.InputContext, partition: str) -> dg.InputContext:
    """Copy an input context so that it loads all of one partition.

    The copy drops the input's metadata, because that metadata could select only part of the table, such as certain
    columns.
    """
    input_context: Any = copy.copy(context)
    input_context._definition_metadata = {}
    input_context._resources_cm = None
    if partition:
        input_context._asset_partitions_subset = _build_partition_subset(context, partition)
    return cast("dg.InputContext", input_context)


def clone_context_for_partition(
    context: dg.InputContext, partition: str, metadata: Mapping[str, Any]
) -> dg.InputContext:
    """Copy an input context so that it loads a different partition outside of a run.

    Having Dagster build a new context would create two Dagster instances.
    """
    clone: Any = copy.copy(context)
    clone._resources_cm = None
    clone._definition_metadata = metadata
    clone._partition_key = partition
    definition = clone._asset_partitions_def
    with partition_loading_context(dynamic_partitions_store=context.instance):
        keys = dg.PartitionKeyRange(partition, partition)
        clone._asset_partitions_subset = definition.empty_subset().with_partition_key_range(definition, keys)
    return cast("dg.InputContext", clone)


def build_readback_context(context: dg.OutputContext, value: object, partition: str) -> dg.InputContext:
    """Build an input context in which an IO manager reloads the value that it just stored, as the same type."""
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
    """Return the class to use in a type annotation, which for any Spark subclass is `pyspark.sql.DataFrame`."""
    return (
        importlib.import_module("pyspark.sql").DataFrame if is_spark_frame_class(value_type) else value_type
    )


def with_spark_frame_type(context: dg.InputContext) -> dg.InputContext:
    """Copy an input context so that it requests a Spark DataFrame."""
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
    """Return the file or directory of each partition, or `None` if the IO manager is not file-based."""
    if not isinstance(manager, UPathIOManager):
        return None
    untyped: Any = manager
    if context.has_asset_key and context.has_asset_partitions:
        return {str(key): path for key, path in untyped._get_paths_for_partitions(context).items()}
    return {"": untyped._get_path(context)}


def may_retain_existing_files(manager: object, context: StepExecutionContext, output: dg.Output[Any]) -> bool:
    """Check whether an output's files already exist, and writing the output might leave some old data in them."""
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
    """Check whether an IO manager is known to store exactly the last value that it received.

    This is known only for IO managers that use the write methods of Dagster's built-in filesystem IO manager.
    """
    base: Any = PickledObjectFilesystemIOManager
    return all(
        getattr(type(manager), name, None) is getattr(base, name)
        for name in ("dump_to_path", "handle_output")
    )


def is_database_manager(manager: object) -> bool:
    """Check whether an IO manager is one of Dagster's database IO managers.

    These IO managers delete a table's old rows and then insert the new rows, usually matching columns by position. A
    different number of columns would leave the table empty, and a different order would put values in the wrong
    columns.
    """
    return isinstance(manager, DbIOManager)


def inspect_existing_table(
    manager: Any, context: StepExecutionContext, output: dg.Output[Any], withheld: Sequence[str]
) -> ExistingTable | None:
    """Describe the existing table that an IO manager is about to write to.

    Returns `None` if there is no such table, or if the write won't reuse it.

    Raises:
        `UnwritableError`: if the table's existence or columns can't be determined, or if the permit withholds a column
            that the database needs to find a partition's rows.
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
    if not table.partition_dimensions and _is_table_recreated(
        manager, output_context.resource_config or {}, output.value
    ):
        return None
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


def _is_table_recreated(manager: Any, config: Mapping[str, object], value: object) -> bool:
    """Check whether a database IO manager is known to drop an unpartitioned table before it stores `value`.

    The check looks at where the methods are defined, because a subclass that overrides them may keep the table.
    """
    client = getattr(manager._db_client, "_client", manager._db_client)
    delete = getattr(client, "delete_table_slice", None)
    if delete is not None and delete.__module__.startswith("dagster_gcp."):
        return config.get("write_mode") == "replace"
    handlers = (handler for kind, handler in manager._handlers_by_type.items() if isinstance(value, kind))
    handler = next(handlers, None)
    return handler is not None and handler.handle_output.__module__.startswith("dagster_snowflake_polars.")


def build_output_context(
    context: StepExecutionContext, output_name: str, metadata: Mapping[str, Any] | None
) -> Any:
    untyped: Any = context
    return untyped.get_output_context(StepOutputHandle(context.step.key, output_name), metadata)


def _inspect_table_by_loading(manager: Any, output_context: Any, value: object) -> ExistingTable | None:
    """Describe the table that an IO manager already stores for an output, by loading it.

    Returns `None` if the IO manager is write-only, finds no file, or loads a value that has no columns.

    Raises:
        `UnwritableError`: if loading fails, but Dagster's event log shows that the asset was materialized before.
    """
    partition = list_context_partitions(output_context)[0]
    try:
        table: Any = manager.load_input(build_readback_context(output_context, value, partition))
    except (NotImplementedError, FileNotFoundError):
        # The recipient of an export may remove each file after it is written.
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
    """Read an existing table's columns from its database.

    If the table can't be read, it is considered missing only when the database catalog lists no columns for it.
    """
    name = f"{table.schema}.{table.table}"
    try:
        with client.connect(output_context, table) as connection:
            if not any(hasattr(connection, method) for method in _QUERY_METHODS):
                # Formats such as Delta and Iceberg replace a version atomically and match columns by name.
                return None
            columns, _ = _run_query(connection, f"{client.get_select_statement(table)} WHERE 1 = 0")
            return ExistingTable(name, tuple(columns))
    except Exception as exc:  # noqa: BLE001  # each library has its own error types
        # Retaining the exception object would keep its connection open, and with it the lock on DuckDB's file.
        error = _summarize_error(exc)
    nullability = _query_column_nullability(client, output_context, table)
    if nullability is not None and not nullability:
        return None
    what = "it cannot be read" if nullability else "the database does not report whether it exists"
    message = f"Cannot determine the columns of table {name}, because {what} ({error})."
    raise build_unwritable_error("columns_changed", message)


def _query_column_nullability(client: Any, output_context: Any, table: Any) -> dict[str, bool] | None:
    """Query the database catalog for whether each column of a table is nullable.

    Returns an empty dict if the table doesn't exist, or `None` if no catalog can be queried.
    """
    names = {part: str(getattr(table, part)).replace("'", "''") for part in ("database", "schema", "table")}
    for catalog in _COLUMN_CATALOGS:
        # In some databases an error aborts the transaction, so each query uses its own connection.
        with contextlib.suppress(Exception), client.connect(output_context, table) as connection:
            client.ensure_schema_exists(output_context, table, connection)
            query = f"SELECT column_name, is_nullable FROM {catalog.format(**names)}"  # noqa: S608  # names are escaped
            _, rows = _run_query(connection, query)
            return {str(column): str(optional).upper() == "YES" for column, optional in rows}
    return None


def _run_query(connection: Any, query: str) -> tuple[list[str], list[tuple[Any, ...]]]:
    """Run a query on any supported kind of database connection, and return the column names and rows."""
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
    """Open the database of Dagster's DuckDB IO manager, and leave it open until the returned stack is closed.

    A governed write connects three times: to read the table's columns, to write, and to read the result back. While the
    first connection stays open, DuckDB doesn't have to restart its engine for the others.
    """
    stack = contextlib.ExitStack()
    client = manager._db_client if is_database_manager(manager) else None
    if client is not None and type(getattr(client, "_client", client)).__name__ == "DuckDbClient":
        output_context = build_output_context(context, output.output_name, output.metadata)
        # If connecting fails, the next connection attempt reports the error.
        with contextlib.suppress(Exception):
            stack.enter_context(
                client.connect(output_context, manager._get_table_slice(output_context, output_context))
            )
    return stack


def enable_transactional_writes(manager: Any) -> None:
    """Make a database IO manager delete the old rows and insert the new rows in a single transaction."""
    if is_database_manager(manager) and not isinstance(manager._db_client, _TransactionalClient):
        manager._db_client = _TransactionalClient(manager._db_client)


class _TransactionalClient:
    """A wrapper for an IO manager's database client that runs each write in a transaction.

    DuckDB and Snowflake connections commit every statement automatically. Other connections already use a transaction.
    """

    def __init__(self, client: Any) -> None:
        self._client = client
        self._transaction_connection: Any = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    @contextlib.contextmanager
    def connect(self, context: Any, table: Any) -> Generator[Any]:
        with self._client.connect(context, table) as connection:
            try:
                yield connection
                if self._transaction_connection is connection:
                    connection.commit()
            except BaseException:
                if self._transaction_connection is connection:
                    _roll_back_write(connection, context.log, f"{table.schema}.{table.table}")
                raise
            finally:
                self._transaction_connection = None

    def delete_table_slice(self, context: Any, table: Any, connection: Any) -> None:
        self._transaction_connection = connection if _begin_transaction(connection) else None
        self._client.delete_table_slice(context, table, connection)
        if self._transaction_connection is not None:
            try:
                _run_query(connection, "SELECT 1")
            except Exception:  # noqa: BLE001  # each library has its own error for a failed transaction
                # The client ignored an error because the table doesn't exist yet. Nothing was deleted.
                connection.rollback()
                self._transaction_connection = None


def _roll_back_write(connection: Any, log: Any, table: str) -> None:
    """Roll back a failed write, and log whether the table is known to still have its existing rows.

    That is known only in DuckDB. In Snowflake, for example, an upload creates a stage, which commits the deletion.
    """
    with contextlib.suppress(Exception):
        connection.rollback()
        if type(connection).__name__ == "DuckDBPyConnection":
            log.info("Comity: Rolled back the write to %s. Its existing rows are unchanged.", table)
            return
    log.warning(
        "Comity: The write to %s failed. Its existing rows may be lost, because the database may have already"
        " committed their deletion. Check the table, and materialize the asset again.",
        table,
    )


def _begin_transaction(connection: Any) -> bool:
    """Begin a transaction unless the connection manages its own, and return whether a transaction was begun."""
    if hasattr(connection, "exec_driver_sql") or not hasattr(connection, "rollback"):
        return False
    try:
        (connection if hasattr(connection, "execute") else connection.cursor()).execute("BEGIN")
    except Exception:  # noqa: BLE001  # each library has its own error for an open transaction
        return False
    return True


def get_base_path(manager: object) -> str:
    """Return the base directory or bucket of a file-based IO manager, or an empty string for other IO managers."""
    untyped: Any = manager
    return str(untyped._base_path) if isinstance(manager, UPathIOManager) else ""


def hash_output_location(context: StepExecutionContext, output_name: str, manager: object) -> str:
    """Hash the location where an IO manager stores an output, or return an empty string if it is unknown.

    The hash is used to detect a preview that would write to the same location as production.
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
    # Paths can be relative to the run's working directory.
    return sha256("\n".join(map(str, [Path.cwd(), *location_parts])).encode()).hex()


def find_latest_metadata_value(
    context: StepExecutionContext, key: dg.AssetKey, name: str, without: str
) -> object:
    """Search an asset's materializations, newest first, and return the first value of the metadata key `name`.

    `without` is another metadata key, and materializations that have it are skipped. Returns `None` if nothing matches.
    """
    newest = context.instance.fetch_materializations(dg.AssetRecordsFilter(key), limit=VERSIONS_MAX)
    for record in newest.records:
        event = record.asset_materialization
        if event is not None and name in event.metadata and without not in event.metadata:
            return event.metadata[name].value
    return None


def get_dagster_instance(context: dg.InputContext) -> dg.DagsterInstance | None:
    """Return the Dagster instance for an input, or `None` if a caller outside of a run didn't specify an instance."""
    step = get_current_step()
    if step is not None:
        return step.instance
    with contextlib.suppress(DagsterInvariantViolationError):
        return context.instance
    return None


def is_default_manager(manager: object, instance: dg.DagsterInstance) -> bool:
    """Check whether an IO manager is the default that Dagster uses for definitions that don't specify their own."""
    default = PickledValueStore(instance).manager
    return type(manager) is type(default) and getattr(manager, "base_dir", None) == default.base_dir


class PickledValueStore:
    """Storage for non-tabular values, in the same pickle files that Dagster's default IO manager uses.

    Because the files are the same, an asset's existing value remains available when the asset switches from the default
    IO manager to one of Comity's IO managers.
    """

    def __init__(self, instance: dg.DagsterInstance) -> None:
        self.manager: Any = create_pickle_io_manager(Path(instance.storage_directory()))

    def write(self, context: dg.OutputContext, value: object) -> None:
        self.manager.handle_output(context, value)

    def read(self, context: dg.InputContext) -> Mapping[str, object]:
        """Load the pickled values that exist for an input, keyed by partition."""
        paths = get_partition_paths(self.manager, context) or {}
        return {
            partition: self.manager.load_from_path(context, path)
            for partition, path in paths.items()
            if path.is_file()
        }

    def delete(self, context: dg.OutputContext) -> None:
        """Delete an output's pickled values after tables have replaced them."""
        for path in (get_partition_paths(self.manager, context) or {}).values():
            if path.is_file():
                path.unlink(missing_ok=True)


LoadFunction: TypeAlias = Callable[[dg.IOManager, dg.InputContext], object]


class _LoadOnlyManager(dg.IOManager):
    """A read-only wrapper around a project's IO manager that hands each load to a custom function."""

    def __init__(self, manager: dg.IOManager, load: LoadFunction) -> None:
        self._manager = manager
        self._load = load

    def handle_output(self, context: dg.OutputContext, obj: object) -> None:
        raise NotImplementedError

    def load_input(self, context: dg.InputContext) -> object:
        return self._load(self._manager, context)


class _RunConfigLoader(AssetValueLoader):
    """A loader that accepts a run's whole resource configuration. Dagster's own loader rejects unneeded entries."""

    def _ensure_resource_instances_in_cache(
        self,
        resource_defs: Mapping[str, dg.ResourceDefinition],
        resource_config: Mapping[str, Any] | None = None,
    ) -> None:
        needed = {key: config for key, config in (resource_config or {}).items() if key in resource_defs}
        super()._ensure_resource_instances_in_cache(resource_defs, needed)


class AssetLoader(_RunConfigLoader):
    """A loader that reads assets outside of a run by passing each asset's IO manager to a custom load function."""

    def __init__(self, graph: Any, instance: dg.DagsterInstance, load: LoadFunction) -> None:
        super().__init__({key: graph.get(key).assets_def for key in graph.get_all_asset_keys()}, instance)
        self._load = load

    def load_asset_value(self, *args: Any, **kwargs: Any) -> object:
        # Dagster builds two temporary instances for the contexts of each load, which takes a fifth of a second. The
        # contexts' resources already exist, so this loader's instance serves as well.
        module: Any = importlib.import_module("dagster._core.execution.build_resources")
        original = module.ephemeral_instance_if_missing
        module.ephemeral_instance_if_missing = lambda given: original(given or self._instance)  # pyright: ignore[reportUnknownLambdaType]
        try:
            return super().load_asset_value(*args, **kwargs)
        finally:
            module.ephemeral_instance_if_missing = original

    def _ensure_resource_instances_in_cache(self, *args: Any, **kwargs: Any) -> None:
        super()._ensure_resource_instances_in_cache(*args, **kwargs)
        cache: dict[str, Any] = self._resource_instance_cache
        for key, resource in cache.items():
            if isinstance(resource, dg.IOManager) and not isinstance(resource, _LoadOnlyManager):
                cache[key] = _LoadOnlyManager(resource, self._load)


def iter_sibling_op_inputs(
    context: StepExecutionContext,
) -> Iterator[tuple[dg.AssetKey, Callable[[str], object]]]:
    """Yield the inputs of a graph-backed asset that the current op doesn't load, but another op in the graph does.

    Each item is an asset key and a function that loads one partition of that asset.
    """
    assets = context.assets_def
    if assets is None or context.node_handle.parent is None:
        return

    def load(key: dg.AssetKey, input_def: Any, partition: str) -> object:
        upstream = {key: context.job_def.asset_layer.get(key).assets_def}
        loader: Any = _RunConfigLoader(upstream, instance=context.instance)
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
            node = node.node_named(target.node_name).definition
            inner = target.input_name
        if key not in loaded_here and not node.input_def_named(inner).dagster_type.is_nothing:
            yield key, partial(load, key, node.input_def_named(inner))


def iter_publishable_assets(
    job: dg.JobDefinition, assets: dg.AssetsDefinition | None
) -> Iterator[dg.AssetKey]:
    """Yield the assets whose IO manager can copy versions to partners.

    This inspects the resource definitions, because an op inside a graph hasn't instantiated that IO manager.
    """
    if assets is None:
        return
    for key in assets.keys:
        resource_def = job.resource_defs.get(assets.get_io_manager_key_for_asset_key(key))
        if hasattr(getattr(resource_def, "configurable_resource_cls", None), "copy_approved"):
            yield key

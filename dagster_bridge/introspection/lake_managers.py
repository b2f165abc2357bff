"""Reads the table and write mode from the IO managers of dagster-deltalake, dagster-iceberg, and dagster-polars."""

# ruff: noqa: SLF001  # Dagster has no public API for inspecting what an IO manager stores

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import dagster as dg

from comity.dagster_bridge.introspection.project_io_managers import (
    build_readback_context,
    get_partition_paths,
    is_database_manager,
    narrow_context_to_partition,
)

if TYPE_CHECKING:
    from comity.steps.lakes.partitions import PartitionSelector
    from comity.steps.lakes.snapshot import LakeSnapshot
    from comity.steps.lakes.writing import WriteMode

_DELTA: Final = "DeltaLakeDbClient"
_ICEBERG: Final = "IcebergDbClient"
_POLARS: Final = "PolarsDeltaIOManager"
_REBUILD_METADATA: Final = {
    _DELTA: '{"mode": "overwrite", "overwrite_schema": True}',
    _POLARS: '{"mode": "overwrite", "delta_write_options": {"schema_mode": "overwrite"}}',
    _ICEBERG: '{"write_mode": "overwrite"}',
}
"""The metadata that makes an IO manager replace a table, keyed by the class name of the manager or its client."""


def get_lake_manager_kind(manager: Any) -> str:
    """Return the class name that identifies a Delta or Iceberg IO manager, or `""` for any other IO manager."""
    writer = (
        getattr(manager._db_client, "_client", manager._db_client)
        if is_database_manager(manager)
        else manager
    )
    return next(
        (base.__name__ for base in writer.__class__.__mro__ if base.__name__ in _REBUILD_METADATA), ""
    )


def open_lake_snapshot(manager: Any, context: Any, partition: str) -> LakeSnapshot | None:
    """Open the Delta or Iceberg snapshot of a partition that an IO manager reads or writes.

    The result is `None` if the IO manager has no such table.
    """
    if not (kind := get_lake_manager_kind(manager)):
        return None
    from comity.steps.lakes.delta import load_delta_snapshot
    from comity.steps.lakes.iceberg import load_iceberg_snapshot

    is_input = isinstance(context, dg.InputContext)
    load_context: Any = (
        narrow_context_to_partition(context, partition)
        if is_input
        else build_readback_context(context, None, partition)
    )
    partition_filter = _build_partition_filter(manager, load_context, partition)
    if kind == _POLARS:
        path = (get_partition_paths(manager, load_context) or {})[partition]
        # A reader can request an earlier table version, which may contain withheld values.
        version = (context.definition_metadata or {}).get("version") if is_input else None
        version = manager.version if is_input and version is None else version
        return load_delta_snapshot(
            str(path), manager.storage_options, partition_filter, None if version is None else int(version)
        )
    table = manager._get_table_slice(load_context, load_context.upstream_output)
    with manager._db_client.connect(load_context, table) as connection:
        if kind == _ICEBERG:
            return load_iceberg_snapshot(connection, f"{table.schema}.{table.table}", partition_filter)
        return load_delta_snapshot(connection.table_uri, connection.storage_options, partition_filter)


def get_output_partition_filter(manager: Any, context: Any, partition: str) -> PartitionSelector:
    """Return the row filter for a partition that an IO manager writes, even if its table doesn't exist yet."""
    return _build_partition_filter(manager, build_readback_context(context, None, partition), partition)


def _build_partition_filter(manager: Any, load_context: Any, partition: str) -> PartitionSelector:
    if get_lake_manager_kind(manager) == _POLARS:
        is_shared = partition and _to_dict(load_context.upstream_output.definition_metadata).get(
            "partition_by"
        )
        return (
            {name: keys[0] for name, _, keys in manager.get_partition_filters(load_context)}
            if is_shared
            else {}
        )
    table = manager._get_table_slice(load_context, load_context.upstream_output)
    return {
        part.partition_expr: _get_key_or_time_window(part.partitions)
        for part in table.partition_dimensions or ()
    }


def _get_key_or_time_window(keys: Any) -> Any:
    is_window = isinstance(keys, dg.TimeWindow)
    return (keys.start.replace(tzinfo=None), keys.end.replace(tzinfo=None)) if is_window else str(keys[0])


def get_lake_write_mode(manager: Any, context: Any) -> WriteMode:
    """Determine how a Delta or Iceberg IO manager will write an output, such as whether it retains existing rows."""
    from comity.steps.lakes.writing import DROP_TABLE_ADVICE, WriteMode

    kind = get_lake_manager_kind(manager)
    definition_metadata = _to_dict(context.definition_metadata)
    config = _to_dict(context.resource_config)
    partition_setting = "partition_by" if kind == _POLARS else "partition_expr"
    partition_columns = definition_metadata.get(partition_setting) if context.has_asset_partitions else None
    columns: Any = (
        [partition_columns]
        if isinstance(partition_columns, str)
        else list(_to_dict(partition_columns).values())
    )
    keys: Any = ()
    if kind == _ICEBERG:
        output_metadata = _to_dict(context.output_metadata)
        mode = _unwrap_value(output_metadata.get("write_mode") or definition_metadata.get("write_mode"))
        new_schema = False
        for options in (
            _to_dict(source.get("upsert_options"))
            for source in (definition_metadata, output_metadata)
            if mode == "upsert"
        ):
            keys = options.get("join_cols", keys)
    elif kind == _DELTA:
        mode = _unwrap_value(definition_metadata.get("mode") or config.get("mode"))
        new_schema = bool(definition_metadata.get("overwrite_schema") or config.get("overwrite_schema"))
    else:
        mode, options = (
            _unwrap_value(definition_metadata.get("mode") or manager.mode),
            _to_dict(definition_metadata.get("delta_write_options")),
        )
        new_schema = (
            _unwrap_value(getattr(manager, "schema_mode", None) or options.get("schema_mode")) == "overwrite"
        )
        # An overwrite with a user-supplied predicate replaces only some of the rows.
        mode = "append" if options.get("predicate") and not columns else mode
    keeps_rows = mode not in (None, "overwrite")
    replaces_schema = new_schema and not keeps_rows and not columns
    rebuild = (
        "To rebuild the table without its existing rows, materialize it once with the metadata"
        f" {_REBUILD_METADATA[kind]}."
    )
    retype = DROP_TABLE_ADVICE if kind == _ICEBERG or columns else rebuild
    return WriteMode(rebuild, retype, keeps_rows, replaces_schema, tuple(keys), tuple(columns))


def _unwrap_value(value: Any) -> Any:
    """Return the raw value of a setting that may be wrapped in an enum or a Dagster metadata value."""
    return getattr(value, "value", value)


def _to_dict(settings: Any) -> dict[str, Any]:
    return dict(_unwrap_value(settings) or ())

"""Reads outputs, inputs, and partitions from Dagster's asset graph, and parses metadata such as `comity/subject`.

The run launcher uses this information to submit a step's intent before the run starts. The running step must later
derive exactly the same information, or it won't find that intent.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import dagster as dg

from comity.dagster_bridge.introspection.column_facts import (
    DBT_ID,
    DBT_MANIFEST,
    build_column_annotations,
    get_schema_columns,
    hash_dbt_model_code,
    list_hidden_parent_keys,
    may_retain_older_rows,
)
from comity.dagster_bridge.introspection.internals import StepExecutionContext, partition_loading_context
from comity.dagster_bridge.introspection.reversibility import ReversibilityByAsset
from comity.node.client import InputSpec, OutputSpec
from comity.protocol.errors import ConfigError
from comity.protocol.limits import INTENT_PARTITIONS_MAX
from comity.protocol.serialization.name_escaping import AssetPartitionKey, escape_asset_name
from comity.steps.storage.declared_columns import DeclaredColumns

if TYPE_CHECKING:
    from comity.dagster_bridge.introspection.internals import AssetGraph
    from comity.steps.tables.column_checks import TimeWindow

_DBT_MATERIALIZATION: Final = "dagster-dbt/materialization_type"
ASSET_KEY: Final = "comity/asset"
"""Asset metadata that you set. Identifies an external asset as a partner's asset by its full ID, `<member>/<path>`."""
SHARED_KEY: Final = "comity/shared"
"""Metadata on a partner's asset, set by `partner_assets`. Indicates that the partner shares the asset through its
node."""
STUB_KEY: Final = "dagster/auto_created_stub_asset"
"""The metadata key with which Dagster marks an asset that appears only in `deps`."""
DEV_READ_ONLY_KEY: Final = "comity/set_apart"
"""Internal. Marks an asset that a development run only reads, and that has been given a `comity/asset` ID that no
policy covers."""
EXTERNAL_EFFECT: Final = "comity/external_effect"
"""Asset metadata that you set. Use `True` if the asset's function has a side effect that can't be undone."""
SUBJECT: Final = "comity/subject"
"""Asset metadata that you set. The column that identifies the person each row is about (the data subject)."""
PARTITION_EXPR: Final = "partition_expr"
"""Dagster's metadata key for the column that determines a row's partition, or for one such column per dimension."""
UNTYPED: Final = "string"
"""The type that Dagster assigns to a column with no declared type. Such a column is not type-checked."""

INPUTS_MAX: Final = INTENT_PARTITIONS_MAX
"""The maximum number of asset partitions that one step can read, which equals the number that an intent can write."""


def get_asset_id(key: dg.AssetKey, metadata: Mapping[str, Any]) -> str:
    """Return an asset's Comity ID: the `comity/asset` metadata of a partner's asset, or else the path of its key.

    Raises:
        `ConfigError`: if the metadata is not a valid asset ID.
    """
    declared_id = metadata.get(ASSET_KEY)
    if declared_id is None:
        return escape_asset_name("/".join(key.path))
    text = declared_id.value if isinstance(declared_id, dg.TextMetadataValue) else declared_id
    if not isinstance(text, str) or "/" not in text:
        raise ConfigError(
            f"Invalid {ASSET_KEY} metadata on {key.to_user_string()}: expected `<member>/<path>`, got"
            f" {text!r}."
        )
    return escape_asset_name(text)


def is_partner_asset(metadata: Mapping[str, Any]) -> bool:
    """Check whether an asset's metadata indicates that a partner writes the asset."""
    return ASSET_KEY in metadata and DEV_READ_ONLY_KEY not in metadata


def get_asset_id_from_graph(graph: AssetGraph, key: dg.AssetKey) -> str:
    """Return the Comity ID of an asset that the graph defines or only refers to.

    This function raises the same errors as `get_asset_id`.
    """
    return get_asset_id(key, graph.get(key).metadata if graph.has(key) else {})


def collect_output_and_upstream_ids(
    graph: AssetGraph, outputs: Collection[dg.AssetKey], input_keys: Iterable[dg.AssetKey] = ()
) -> tuple[frozenset[str], frozenset[str]]:
    """Return two sets of asset IDs: one for the assets in `outputs`, and one for everything upstream of them.

    The upstream set also includes any additional input assets given in `input_keys`. Neither set is ever truncated.

    Raises:
        `ConfigError`: if a partner's asset has no valid ID.
    """
    origins = {origin for key in outputs for origin in graph.get_ancestor_asset_keys(key)}
    name = partial(get_asset_id_from_graph, graph)
    return frozenset(map(name, outputs)), frozenset(map(name, origins.union(input_keys)))


def find_input_keys(graph: AssetGraph, keys: Collection[dg.AssetKey]) -> set[dg.AssetKey]:
    """Return the parent assets that a step reads in order to materialize `keys`.

    Parents that the same step materializes are excluded, except for an asset that depends on its own earlier
    partitions.
    """
    return {
        parent
        for key in keys
        for parent in find_parent_keys(graph, key)
        if parent not in keys or parent == key
    }


def find_parent_keys(graph: AssetGraph, key: dg.AssetKey) -> set[dg.AssetKey]:
    """Return the assets that an asset reads, including those that dbt's graph omits."""
    node = graph.get(key)
    return {*node.parent_keys, *list_hidden_parent_keys(node.metadata)}


def is_virtual(graph: AssetGraph, key: dg.AssetKey) -> bool:
    """Check whether an asset is declared as a virtual view of its parents.

    Older Dagster releases have no virtual assets.
    """
    return graph.has(key) and bool(getattr(graph.get(key), "is_virtual", False))


def trace_view_sources(graph: AssetGraph, key: dg.AssetKey) -> tuple[set[dg.AssetKey], set[dg.AssetKey]]:
    """Trace a dbt view upstream through other views, and return two sets of asset keys.

    The first set contains the view and the views that it is built from. The second contains every asset that those
    views read. Both sets are empty if the asset is not a dbt view.
    """
    full_graph: AssetGraph = getattr(graph, "source_asset_graph", graph)
    views = set[dg.AssetKey]()
    sources = set[dg.AssetKey]()
    pending = {key}
    while pending:
        if _is_dbt_view(full_graph, view := pending.pop()):
            views.add(view)
            parents = find_parent_keys(full_graph, view)
            pending |= parents - sources
            sources |= parents
    return views, sources


def list_view_parents(graph: AssetGraph, key: dg.AssetKey) -> list[str] | None:
    """Return the IDs of the assets that a dbt view reads directly, or `None` if the asset is not a dbt view."""
    full_graph: AssetGraph = getattr(graph, "source_asset_graph", graph)
    if not _is_dbt_view(full_graph, key):
        return None
    return sorted(get_asset_id_from_graph(full_graph, parent) for parent in find_parent_keys(full_graph, key))


def _is_dbt_view(graph: AssetGraph, key: dg.AssetKey) -> bool:
    """Check whether an asset is a dbt model that is materialized as a view.

    Views that aren't dbt models (Dagster's virtual assets) don't count. Such a view has a declared location, so a step
    that reads it can verify its data there.
    """
    kind = graph.get(key).metadata.get(_DBT_MATERIALIZATION) if graph.has(key) else None
    return bool(getattr(kind, "value", kind) == "view")


def _require_view_sources_declared(
    step_label: str, graph: AssetGraph, input_keys: Collection[dg.AssetKey]
) -> None:
    """Raise `ConfigError` if a step reads a view without also listing the view's upstream assets as inputs.

    This applies only to virtual assets (views) that no step materializes.
    """
    # Use the full graph, because a job's graph contains only the job's assets and their parents.
    full_graph: AssetGraph = getattr(graph, "source_asset_graph", graph)
    for key in input_keys:
        if not is_virtual(full_graph, key):
            continue
        if full_graph.get(key).is_materializable:
            continue
        sources = full_graph.get_non_virtual_ancestor_keys(key)
        if undeclared := sorted(source.to_user_string() for source in sources if source not in input_keys):
            raise ConfigError(
                f"Cannot run {step_label}, because it reads {key.to_user_string()}, a virtual asset without a"
                " function. The step's lineage would omit the data behind that view. Add"
                f" {', '.join(undeclared)} to the step's `deps`."
            )


def iter_output_specs(
    step_label: str,
    graph: AssetGraph,
    keys: Collection[dg.AssetKey],
    partitions: tuple[str, ...],
    stores: ReversibilityByAsset,
    unchecked_assets: Collection[str],
) -> Iterator[OutputSpec]:
    """Yield an `OutputSpec` for each asset partition that a step materializes.

    Each output of a Python function is assumed to be derived from all of the function's inputs, whatever dependencies
    the asset declares. A dbt model is derived only from the inputs that it references.

    Args:
        step_label: how to refer to the step in error messages.
        unchecked_assets: the assets whose declared columns Comity cannot check.

    Raises:
        `ConfigError`: if there are more outputs than one intent can contain. Also raised for invalid asset metadata
            about side effects (such as sending a message) or about the column that identifies people.
    """
    if len(keys) * max(1, len(partitions)) > INTENT_PARTITIONS_MAX:
        raise ConfigError(
            f"Cannot run {step_label}, because it materializes {len(partitions)} partitions of {len(keys)} assets"
            f" at once, and the limit is {INTENT_PARTITIONS_MAX} outputs per step. Run it in smaller partition ranges."
        )
    external_parents = {parent for key in keys for parent in graph.get(key).parent_keys if parent not in keys}
    for key in keys:
        node = graph.get(key)
        name = get_asset_id_from_graph(graph, key)
        metadata = node.metadata
        internal_parents = {parent for parent in node.parent_keys if parent in keys and parent != key}
        # `None` means all of the step's inputs.
        input_keys = (
            find_parent_keys(graph, key)
            if DBT_ID in metadata
            else external_parents | internal_parents
            if internal_parents
            else None
        )
        reads = (
            sorted(get_asset_id_from_graph(graph, source) for source in input_keys)
            if input_keys is not None
            else None
        )
        columns = get_declared_column_names(metadata)
        notes = build_column_annotations(metadata)
        model_code = hash_dbt_model_code(metadata)
        external_effect = _has_external_effect(name, metadata)
        # Validate the metadata now, so that an invalid value stops the step before it sends an intent.
        get_subject_column(metadata)
        for partition in partitions if node.partitions_def is not None and partitions else ("",):
            yield OutputSpec(
                name,
                partition,
                columns,
                reversible=stores.get(name) == "versioned",
                isolates=name in stores,
                external_effect=external_effect,
                reads=reads,
                column_notes=notes,
                keeps_rows=may_retain_older_rows(metadata),
                is_unseen=name in unchecked_assets,
                model_code=model_code,
                is_dbt_model=DBT_ID in metadata,
            )


def build_input_specs(
    step_label: str,
    graph: AssetGraph,
    instance: dg.DagsterInstance,
    outputs: tuple[dg.AssetKey, ...],
    input_keys: Collection[dg.AssetKey],
    partitions: tuple[str, ...],
) -> tuple[InputSpec, ...]:
    """Return an `InputSpec` for each partition that a step reads from the assets in `input_keys`.

    `step_label` identifies the step in error messages.

    Raises:
        `ConfigError`: if the step reads more partitions than one intent can contain, or reads a view without listing
            the view's sources.
    """
    if outputs:
        _require_view_sources_declared(step_label, graph, input_keys)
    slots: set[AssetPartitionKey] = set()
    with partition_loading_context(dynamic_partitions_store=instance):
        for key in input_keys:
            name = get_asset_id_from_graph(graph, key)
            if not graph.has(key) or graph.get(key).partitions_def is None:
                slots.add(AssetPartitionKey(name, ""))
                continue
            for child in outputs:
                if key not in graph.get(child).parent_keys:
                    continue
                for partition in partitions if graph.get(child).partitions_def is not None else (None,):
                    mapped = graph.get_parent_partition_keys_for_child(partition, key, child)
                    slots.update(
                        AssetPartitionKey(name, str(part))
                        for part in mapped.partitions_subset.get_partition_keys()
                    )
                    if len(slots) > INPUTS_MAX:
                        raise ConfigError(
                            f"Cannot run {step_label}, because it reads more than {INPUTS_MAX} partitions at"
                            " once. Run it in smaller partition ranges."
                        )
            if not outputs:
                slots.update(AssetPartitionKey(name, part) for part in partitions or ("",))
    return tuple(InputSpec(asset=name, partition=partition) for name, partition in sorted(slots))


def _has_external_effect(name: str, metadata: Mapping[str, Any]) -> bool:
    entry = metadata.get(EXTERNAL_EFFECT, False)
    declared = entry.value if isinstance(entry, dg.BoolMetadataValue) else entry
    if not isinstance(declared, bool):
        # If an invalid value counted as `False`, a side effect such as sending a message could happen without approval.
        raise ConfigError(
            f"Invalid {EXTERNAL_EFFECT} metadata on {name}: expected True or False, got {declared!r:.80}."
        )
    return declared


def get_subject_column(metadata: Mapping[str, Any]) -> str:
    """Return the column that identifies the person each row of an asset is about, or `""` if none is declared.

    Raises:
        `ConfigError`: if the metadata is not a column name.
    """
    entry = metadata.get(SUBJECT)
    manifest = getattr(metadata.get(DBT_MANIFEST), "manifest", None)
    if entry is None and manifest is not None:
        from comity.libraries.sql_tracing.dbt_manifest import get_dbt_subject_column

        entry = get_dbt_subject_column(manifest, str(metadata.get(DBT_ID)))
    if entry is None:
        return ""
    column = entry.value if isinstance(entry, dg.TextMetadataValue) else entry
    if not isinstance(column, str) or not column:
        raise ConfigError(f"Invalid {SUBJECT} metadata: expected a column name, got {column!r:.80}.")
    return column


def get_declared_column_names(metadata: Mapping[str, Any]) -> list[str] | None:
    if DBT_ID in metadata:
        # A dbt project describes only the columns that someone chose to document, which may not be all of a model's
        # columns.
        return None
    # A schema without columns declares nothing. It must not be mistaken for a table that has no columns to protect.
    return [column.name for column in get_schema_columns(metadata)] or None


def read_column_declarations(
    context: StepExecutionContext, key: dg.AssetKey, partition: str
) -> DeclaredColumns:
    """Read the column types, partition columns, and subject column that are declared for one partition of an asset.

    Raises:
        `ConfigError`: if `partition_expr` doesn't specify a column for each dimension of the asset's partitions.
    """
    node = context.job_def.asset_layer.get(key)
    types = {
        column.name: column.type for column in get_schema_columns(node.metadata) if column.type != UNTYPED
    }
    return DeclaredColumns(
        types, get_partition_conditions(node, partition), get_subject_column(node.metadata)
    )


def get_partition_conditions(node: Any, partition: str, column: str = "") -> dict[str, str | TimeWindow]:
    """Return the conditions that select one partition's rows, as a mapping from column to key or time window.

    The `column` argument specifies the partition column. If it is empty, the asset's `partition_expr` metadata is used.
    This function raises the same errors as `read_column_declarations`.
    """
    return _build_partition_filter(
        node.partitions_def, column or node.metadata.get(PARTITION_EXPR), partition, node.key
    )


def _build_partition_filter(
    partitions: dg.PartitionsDefinition[Any] | None, expr: Any, partition: str, key: dg.AssetKey
) -> dict[str, str | TimeWindow]:
    expr = expr.value if isinstance(expr, (dg.TextMetadataValue, dg.JsonMetadataValue)) else expr
    if partitions is None or not partition or expr is None:
        return {}
    if isinstance(partitions, dg.MultiPartitionsDefinition):
        keys = partitions.get_partition_key_from_str(partition).keys_by_dimension
        dimensions = {dimension.name: dimension.partitions_def for dimension in partitions.partitions_defs}
        if not isinstance(expr, Mapping) or set(cast("Mapping[str, Any]", expr)) != set(dimensions):
            raise ConfigError(
                f"The {PARTITION_EXPR} metadata on {key.to_user_string()} must specify a column for each"
                f" partition dimension: {', '.join(sorted(dimensions))}."
            )
        by_dimension = cast("Mapping[str, object]", expr)
        return {
            str(by_dimension[name]): _get_key_or_time_window(part, keys[name])
            for name, part in sorted(dimensions.items())
        }
    if not isinstance(expr, str):
        raise ConfigError(
            f"Invalid {PARTITION_EXPR} metadata on {key.to_user_string()}: expected a column name, got"
            f" {expr!r:.80}."
        )
    return {expr: _get_key_or_time_window(partitions, partition)}


def _get_key_or_time_window(partitions: dg.PartitionsDefinition[Any], key: str) -> str | TimeWindow:
    if isinstance(partitions, dg.TimeWindowPartitionsDefinition):
        window = partitions.time_window_for_partition_key(key)
        return window.start, window.end
    return key


def is_external_with_io_manager(node: Any) -> bool:
    """Check whether a node of the asset graph is an external asset that specifies the IO manager that reads it."""
    return bool(node.is_external) and node.io_manager_key != "io_manager"

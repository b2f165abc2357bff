"""Looks up which assets and partitions a code location defines, and which of them its Dagster instance still has."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import dagster as dg
from dagster_shared.check import CheckError

from comity.dagster_bridge.introspection.asset_facts import get_asset_id
from comity.dagster_bridge.introspection.instance import (
    ASSET_PARTITION_RANGE_END_TAG,
    ASSET_PARTITION_RANGE_START_TAG,
    PARTITION_NAME_TAG,
)
from comity.dagster_bridge.introspection.internals import (
    StepExecutionContext,
    iter_executable_assets,
    partition_loading_context,
)
from comity.dagster_bridge.introspection.partitionings import get_partition_dimensions
from comity.protocol.exchange.partitioning import KEY_SEPARATOR


class MissingPartitions(NamedTuple):
    """The partitions that Dagster doesn't have. An unpartitioned version has the empty key."""

    undefined: set[str]
    unmaterialized: set[str]
    wiped_at: float
    """The Unix time at which the asset was last wiped, or 0 if Dagster reports none."""


def map_defined_assets(context: StepExecutionContext, definitions: dg.Definitions) -> dict[str, dg.AssetSpec]:
    """Return the assets that a step's code location can materialize, keyed by asset ID without the domain."""
    defined = [*iter_executable_assets(definitions), *context.job_def.asset_layer.asset_graph.assets_defs]
    # The repository includes definitions that were merged in after `govern`. An in-process run has no repository.
    with suppress(CheckError):
        defined += context.repository_def.asset_graph.assets_defs
    return {
        get_asset_id(spec.key, {}): spec
        for assets in defined
        if assets.is_executable
        for spec in assets.specs
    }


def find_missing_partitions(
    context: StepExecutionContext, spec: dg.AssetSpec, keys: set[str]
) -> MissingPartitions:
    """Return the partitions in `keys` that Dagster doesn't have, and that the current run won't materialize."""
    instance = context.instance
    definition = spec.partitions_def
    entry = next((record.asset_entry for record in instance.get_asset_records([spec.key])), None)
    is_selected = spec.key in context.job_def.asset_layer.executable_asset_keys
    if definition is None:
        defined = {""}
        present = {""} if is_selected or (entry and entry.last_materialization) else set[str]()
    else:
        present = set(instance.get_materialized_partitions(spec.key))
        with partition_loading_context(dynamic_partitions_store=instance):
            defined = set(_iter_defined_keys(definition, keys))
            present.update(_list_run_partitions(context.dagster_run, definition) if is_selected else ())
    wiped_at = entry.asset_details.last_wipe_timestamp if entry and entry.asset_details else None
    return MissingPartitions(keys - defined, keys - present, wiped_at or 0.0)


def _iter_defined_keys(definition: dg.PartitionsDefinition[Any], keys: set[str]) -> Iterator[str]:
    # Compare each dimension separately, because their product can have millions of keys.
    dimensions = [set(part.get_partition_keys()) for part in get_partition_dimensions(definition).values()]
    for key in keys:
        parts = key.split(KEY_SEPARATOR, len(dimensions) - 1)
        if len(parts) == len(dimensions) and all(
            part in valid for part, valid in zip(parts, dimensions, strict=True)
        ):
            yield key


def _list_run_partitions(run: dg.DagsterRun, definition: dg.PartitionsDefinition[Any]) -> Collection[str]:
    first = run.tags.get(ASSET_PARTITION_RANGE_START_TAG)
    last = run.tags.get(ASSET_PARTITION_RANGE_END_TAG)
    if first and last:
        return definition.get_partition_keys_in_range(dg.PartitionKeyRange(first, last))
    return [run.tags.get(PARTITION_NAME_TAG, "")]


def get_repository_label(run: dg.DagsterRun) -> str:
    """Return the repository and code location that a run was launched from, or `""` for an in-process run."""
    return run.remote_job_origin.repository_origin.get_label() if run.remote_job_origin is not None else ""

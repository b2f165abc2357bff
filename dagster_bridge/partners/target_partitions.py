"""Maps the partitions of a partner's asset to those of a sensor's target, such as days to months."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import dagster as dg

from comity.dagster_bridge.gate.shared_tables import ALLOW_MISSING_PARTITIONS
from comity.dagster_bridge.introspection.asset_facts import get_asset_id_from_graph
from comity.dagster_bridge.introspection.partner_mappings import has_unknown_partitioning


def map_to_target_partitions(
    job: dg.JobDefinition, asset: str, versions: Mapping[str, str]
) -> dict[str, str]:
    """Map each partition of a job to the versions of one partner asset that it would read, such as a month's days.

    A partition of the job is omitted if any input that it needs is missing.

    Args:
        versions: The ID of the latest version of each partition of the partner asset. If the job doesn't read the
            asset, the result is a copy of this dict.
    """
    graph = job.asset_layer.asset_graph
    readers = [
        dict(_find_complete_partitions(job, child, parent, versions))
        for child in sorted(job.asset_layer.executable_asset_keys)
        for parent in graph.get(child).parent_keys
        if get_asset_id_from_graph(graph, parent) == asset
    ]
    if not readers:
        return dict(versions)
    mapped: dict[str, str] = {}
    for partition in {partition for reader in readers for partition in reader}:
        inputs = [reader.get(partition, reader.get("", [])) for reader in readers]
        if all(inputs):
            mapped[partition] = " ".join(sorted({versions[key] for keys in inputs for key in keys}))
    return mapped


def _find_complete_partitions(
    job: dg.JobDefinition, child: dg.AssetKey, parent: dg.AssetKey, versions: Mapping[str, str]
) -> Iterator[tuple[str, list[str]]]:
    """Yield each partition of `child` that can run, with the partitions of `parent` that it reads."""
    graph = job.asset_layer.asset_graph
    upstream = graph.get(parent).partitions_def
    downstream = graph.get(child).partitions_def
    mapping = graph.get_partition_mapping(child, parent)
    if downstream is None and isinstance(mapping, dg.AllPartitionMapping):
        # The loaded definitions may not include the newest partition keys, but the run reloads the definitions.
        expected = upstream.get_partition_keys() if upstream is not None else ()
        if _allows_missing_partitions(job, child, parent) or versions.keys() >= set(expected):
            yield "", list(versions)
        return
    if (
        upstream is None
        or has_unknown_partitioning(graph, parent)
        or isinstance(mapping, dg.IdentityPartitionMapping)
    ):
        yield from _match_partitions_by_key(downstream, versions)
        return
    candidates: Iterable[str] = [""]
    if downstream is not None:
        existing = upstream.subset_with_partition_keys(
            list(filter(upstream.has_partition_key, filter(None, versions)))
        )
        candidates = mapping.get_downstream_partitions_for_partitions(
            existing, upstream, downstream
        ).get_partition_keys()
    for partition in candidates:
        mapped = graph.get_parent_partition_keys_for_child(partition or None, parent, child)
        needed = list(mapped.partitions_subset.get_partition_keys())
        present = [key for key in needed if versions.get(key)]
        is_complete = len(present) == len(needed) or _allows_missing_partitions(job, child, parent)
        if isinstance(mapping, dg.AllPartitionMapping):
            # Such an input skips the partitions that are no longer shared, whose version ID is empty.
            is_complete |= versions.keys() >= set(needed)
        if is_complete and mapped.required_but_nonexistent_subset.is_empty:
            yield str(partition), present


def _match_partitions_by_key(
    downstream: dg.PartitionsDefinition[Any] | None, versions: Mapping[str, str]
) -> Iterator[tuple[str, list[str]]]:
    """Pair each partition of a partner's asset with the partition of the sensor's job that has the same key.

    Keys that the job doesn't have are skipped, because requesting a run for such a key would fail the whole sensor
    tick.
    """
    if downstream is None:
        yield "", list(versions)
        return
    yield from ((key, [key]) for key in versions if not key or downstream.has_partition_key(key))


def _allows_missing_partitions(job: dg.JobDefinition, child: dg.AssetKey, parent: dg.AssetKey) -> bool:
    assets = job.asset_layer.get(child).assets_def
    names = (name for name, key in assets.node_keys_by_input_name.items() if key == parent)
    return any(assets.node_def.input_def_named(name).metadata.get(ALLOW_MISSING_PARTITIONS) for name in names)

"""Rejects partition mappings that could silently load the wrong partitions of a partner's asset.

If a partner doesn't report how an asset is partitioned, `partner_assets` declares the existing keys as static
partitions, which Dagster matches by key alone. For example, if a monthly asset reads a partner's daily asset, its
partition `2024-02-01` would load only February 1 instead of the whole month.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import (
    ASSET_KEY,
    get_asset_id_from_graph,
    is_partner_asset,
)
from comity.dagster_bridge.introspection.partitionings import get_partition_dimensions
from comity.node.client.problems import format_truncated_list
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.partitioning import KEY_SEPARATOR

if TYPE_CHECKING:
    from comity.dagster_bridge.introspection.internals import AssetGraph

PARTITIONING: Final = "comity/partitioning"
"""Metadata on a partner's asset. `unknown` if the partner doesn't report how the asset is partitioned, or `truncated`
if some partition keys are also missing."""
UNKNOWN: Final = "unknown"
TRUNCATED: Final = "truncated"
_STRUCTURED_MAPPINGS: Final = (dg.TimeWindowPartitionMapping, dg.MultiPartitionMapping)


def has_unknown_partitioning(graph: AssetGraph, key: dg.AssetKey) -> bool:
    """Check whether an asset's partitions were guessed, because the partner that writes it didn't report them.

    In that case, `partner_assets` declares the keys that it found as static partitions.
    """
    if not graph.has(key) or PARTITIONING not in graph.get(key).metadata:
        return False
    return isinstance(graph.get(key).partitions_def, dg.StaticPartitionsDefinition)


def require_safe_mappings(
    graph: AssetGraph, outputs: Iterable[dg.AssetKey], partitions: Collection[str]
) -> None:
    """Raise `ConfigError` if it is unclear which partitions of a partner's asset a step must read.

    Every parent of the assets in `outputs` is checked.
    """
    for child in outputs:
        for parent in graph.get(child).parent_keys:
            if problem := _explain_unsafe_mapping(graph, child, parent, partitions):
                metadata = {ASSET_KEY: get_asset_id_from_graph(graph, parent)}
                raise ConfigError(
                    f"{child.to_user_string()} cannot read {parent.to_user_string()}: {problem}. To declare"
                    " the partitioning yourself, add this to your assets:"
                    f" dg.AssetSpec({list(parent.path)!r}, partitions_def=..., metadata={metadata!r})"
                )


def is_partitioned_partner_asset(graph: AssetGraph, key: dg.AssetKey) -> bool:
    return (
        graph.has(key)
        and is_partner_asset(graph.get(key).metadata)
        and graph.get(key).partitions_def is not None
    )


def _explain_unsafe_mapping(
    graph: AssetGraph, child: dg.AssetKey, parent: dg.AssetKey, partitions: Collection[str]
) -> str:
    if not is_partitioned_partner_asset(graph, parent):
        return ""
    if has_unknown_partitioning(graph, parent):
        problem = _explain_unknown_partitioning_risk(graph, child, parent, partitions)
        return problem and (
            f"{problem}. The partner asset's partitioning is unknown. A partner reports it only if they"
            " share the asset with you, write it with Dagster, and run Comity 0.6.0 or later"
        )
    reader = graph.get(child).partitions_def
    source = graph.get(parent).partitions_def
    if (
        reader is None
        or source is None
        or len(get_partition_dimensions(reader)) == len(get_partition_dimensions(source))
    ):
        return ""
    is_matched_by_key = isinstance(graph.get_partition_mapping(child, parent), dg.IdentityPartitionMapping)
    has_keys = isinstance(source, dg.StaticPartitionsDefinition) and all(
        map(source.has_partition_key, partitions)
    )
    if is_matched_by_key and not has_keys:
        return (
            "Dagster found no partition dimension that the two assets have in common. A partner's dynamic"
            " partitions appear as static partitions in your project"
        )
    return ""


def _explain_unknown_partitioning_risk(
    graph: AssetGraph, child: dg.AssetKey, parent: dg.AssetKey, partitions: Collection[str]
) -> str:
    reader = graph.get(child)
    source = graph.get(parent)
    mapping = graph.get_partition_mapping(child, parent)
    keys: Sequence[str] = (
        source.partitions_def.get_partition_keys() if source.partitions_def is not None else []
    )
    is_multi = isinstance(reader.partitions_def, dg.MultiPartitionsDefinition)
    needs_dimensions = isinstance(mapping, dg.MultiToSingleDimensionPartitionMapping) and not is_multi
    if needs_dimensions or isinstance(mapping, _STRUCTURED_MAPPINGS):
        return f"{type(mapping).__name__} requires the time windows or dimensions of the upstream partitions"
    marker = source.metadata[PARTITIONING]
    if isinstance(mapping, dg.AllPartitionMapping) and getattr(marker, "value", marker) == TRUNCATED:
        return f"it depends on all upstream partitions, but only {len(keys):,} of them could be listed"
    if isinstance(mapping, dg.LastPartitionMapping) and not _are_chronologically_sortable(keys):
        return "the order of the upstream partitions is unknown, so the last one cannot be determined"
    if not isinstance(mapping, dg.IdentityPartitionMapping) or reader.partitions_def is None:
        return ""
    if parent not in reader.partition_mappings and not _have_same_windows(keys, reader.partitions_def):
        return (
            f"the upstream partitions ({format_truncated_list(keys)}) may cover different time periods than the"
            " downstream partitions"
        )
    missing = sorted(set(partitions).difference(keys))
    return (
        f"the upstream asset has no partition {format_truncated_list(missing)} (available:"
        f" {format_truncated_list(keys)})"
        if missing
        else ""
    )


def _are_chronologically_sortable(keys: Sequence[str]) -> bool:
    """Check whether the partition keys sort chronologically as strings, as ISO dates do."""
    return len(keys) == 1 or all(key[:4].isdecimal() and len(key) == len(keys[0]) for key in keys)


def _have_same_windows(keys: Sequence[str], definition: dg.PartitionsDefinition[Any]) -> bool:
    """Check whether an upstream asset's partition keys appear to use the same time windows as `definition`.

    `definition` is a Dagster partitions definition. If it is multidimensional, each time dimension is checked.
    """
    dimensions = list(get_partition_dimensions(definition).values())
    split_keys = [key.split(KEY_SEPARATOR, len(dimensions) - 1) for key in keys]
    if any(len(parts) != len(dimensions) for parts in split_keys):
        return False
    return all(
        _matches_time_windows({parts[index] for parts in split_keys}, dimension)
        for index, dimension in enumerate(dimensions)
        if isinstance(dimension, dg.TimeWindowPartitionsDefinition)
    )


def _matches_time_windows(keys: Collection[str], definition: dg.TimeWindowPartitionsDefinition) -> bool:
    try:
        windows = {key: definition.time_window_for_partition_key(key) for key in keys}
    except ValueError:
        return False
    if all(
        _is_finest_window_for_format(window.start, window.end, definition.fmt) for window in windows.values()
    ):
        return True
    # A key can have a suffix that distinguishes the repeated hour at the end of daylight saving time.
    if not all(key.startswith(window.start.strftime(definition.fmt)) for key, window in windows.items()):
        return False
    # A single key proves nothing for long windows, because a daily asset may so far have only the first day of a month.
    return len(keys) > 1 or all(
        window.end - window.start <= timedelta(hours=1) for window in windows.values()
    )


def _is_finest_window_for_format(start: datetime, end: datetime, key_format: str) -> bool:
    """Check whether a time window is no longer than the smallest unit in a partition key's date format.

    For example, with `%Y-%m-%d`, this is true of a daily window but not of a monthly one.
    """
    # A day that starts at an offset, such as 06:00, spans two dates.
    probe = start.replace(hour=0, minute=0) if end - start == timedelta(days=1) else start
    return probe.strftime(key_format) == (probe + (end - start) - timedelta(seconds=1)).strftime(key_format)

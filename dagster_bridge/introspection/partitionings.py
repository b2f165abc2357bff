"""Converts between Dagster partitions definitions and the `Partitioning` that is sent with a shared asset."""

from __future__ import annotations

from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import dagster as dg
import msgspec

from comity.dagster_bridge.introspection.internals import partition_loading_context
from comity.protocol.exchange.partitioning import PartitionDimension, Partitioning, TimeWindows
from comity.protocol.limits import PARTITIONING_BYTES_MAX


def get_partition_dimensions(
    definition: dg.PartitionsDefinition[Any],
) -> dict[str, dg.PartitionsDefinition[Any]]:
    """Return a partitions definition's dimensions by name, in the order of the parts of a partition key.

    A definition with a single dimension uses the empty string as its name.
    """
    if not isinstance(definition, dg.MultiPartitionsDefinition):
        return {"": definition}
    dimensions = sorted(definition.partitions_defs, key=lambda dimension: dimension.name)
    return {dimension.name: dimension.partitions_def for dimension in dimensions}


def to_partitioning(
    definition: dg.PartitionsDefinition[Any] | None, instance: dg.DagsterInstance
) -> Partitioning | None:
    """Convert a partitions definition to a `Partitioning` for partners, or return `None` if it exceeds the limits."""
    if definition is None:
        return None
    with partition_loading_context(dynamic_partitions_store=instance):
        dimensions = tuple(
            _describe_dimension(*entry) for entry in get_partition_dimensions(definition).items()
        )
    data = msgspec.json.encode(Partitioning(dimensions))
    try:
        return msgspec.json.decode(data, type=Partitioning) if len(data) <= PARTITIONING_BYTES_MAX else None
    except msgspec.ValidationError:
        return None


def _describe_dimension(name: str, definition: dg.PartitionsDefinition[Any]) -> PartitionDimension:
    if not isinstance(definition, dg.TimeWindowPartitionsDefinition):
        is_dynamic = not isinstance(definition, dg.StaticPartitionsDefinition)
        keys = tuple(map(str, definition.get_partition_keys()))
        return PartitionDimension(name, keys=keys, is_dynamic=is_dynamic)
    exclusions = definition.exclusions or ()
    windows = TimeWindows(
        cron=definition.cron_schedule,
        key_format=definition.fmt,
        time_zone=definition.timezone,
        start=int(definition.start.timestamp()),
        end=int(definition.end.timestamp()) if definition.end is not None else 0,
        end_offset=definition.end_offset,
        excluded_crons=tuple(entry for entry in exclusions if isinstance(entry, str)),
        excluded_times=tuple(int(entry.timestamp) for entry in exclusions if not isinstance(entry, str)),
    )
    return PartitionDimension(name, windows)


def build_partitions_definition(partitioning: Partitioning) -> dg.PartitionsDefinition[Any] | None:
    """Rebuild a Dagster partitions definition from a partner's description of it.

    The description is untrusted, so Dagster may raise any exception. Dynamic partitions become static, because their
    keys are stored in the partner's Dagster instance.
    """
    built = {dimension.name: _build_dimension(dimension) for dimension in partitioning.dimensions}
    return dg.MultiPartitionsDefinition(built) if len(built) > 1 else next(iter(built.values()), None)


def _build_dimension(dimension: PartitionDimension) -> dg.PartitionsDefinition[Any]:
    windows = dimension.windows
    if windows is None:
        return dg.StaticPartitionsDefinition(list(dimension.keys))
    zone = ZoneInfo(windows.time_zone)
    excluded_times = (datetime.fromtimestamp(time, zone) for time in windows.excluded_times)
    return dg.TimeWindowPartitionsDefinition(
        cron_schedule=windows.cron,
        fmt=windows.key_format,
        timezone=windows.time_zone,
        start=datetime.fromtimestamp(windows.start, zone),
        end=datetime.fromtimestamp(windows.end, zone) if windows.end else None,
        end_offset=windows.end_offset,
        exclusions=[*windows.excluded_crons, *excluded_times] or None,
    )

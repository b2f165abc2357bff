"""Determines which assets are shared, which versions can be transferred as files, and why a file is missing.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from typing import Final

from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import MaterializationRecord

PARQUET: Final = "application/vnd.apache.parquet"
_FILE_TYPES: Final = (PARQUET, "text/csv")
RETURN_TABLE_HINT: Final = (
    "add a downstream asset that reads the data and returns it as a table, and share that asset instead"
)


def list_sharing_coalitions(core: CoalitionCore, asset: str) -> list[CoalitionCore]:
    """Return the coalitions in which the operator has shared one of this organization's assets."""
    if not any(asset in coalition.shares for coalition in core.coalitions):
        return []
    return [coalition for coalition in core.coalitions.list_active_cores() if asset in coalition.shares]


def is_shared_with(core: CoalitionCore, asset: str, member: str) -> bool:
    return any(member in coalition.shares[asset].to for coalition in list_sharing_coalitions(core, asset))


def is_partition_stopped(core: CoalitionCore, asset: str, partition: str) -> bool:
    """Check whether no coalition would serve a partition's next version, so that the node needs none of its files."""
    return all(
        coalition.shares[asset].stopped_partitions.get(partition) == "stopped"
        for coalition in list_sharing_coalitions(core, asset)
    )


def get_latest_generation(core: CoalitionCore, asset: str, partition: str) -> int:
    """Return a partition's highest generation (version number) in production across all coalitions, or 0 if none."""
    heads = (other.store.list_heads(asset, partition, coalition=other.coalition) for other in core.coalitions)
    return max((head.generation for coalition_heads in heads for head in coalition_heads), default=0)


def get_transfer_media_type(version: MaterializationRecord) -> str:
    """Return the media type of the file used to send a version to partners, or `""` if its record has no such file."""
    if version.shared is not None:
        return PARQUET
    if version.content.bound_by is not None:
        return ""
    return version.content.media_type if version.content.media_type in _FILE_TYPES else ""


def build_missing_file_cause(version: MaterializationRecord) -> CodedReason:
    """Build the cause that explains why the node received no file to share for a version that it just recorded."""
    text = (
        f"the node did not receive a file for {version.asset}. A table can be shared only if a step returns"
        " it and its store does not retain rows from earlier runs. For dbt models, database or Spark"
        f" tables, and appends, {RETURN_TABLE_HINT}. Attested steps must use Comity's file store, and every"
        " step must run this version of Comity"
    )
    return CodedReason("shared_file_missing", {"asset": version.asset}, message=text)

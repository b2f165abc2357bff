"""Loads a table from its engine as exact Arrow data: all rows with their digest, or a sample to compare with inputs."""

from __future__ import annotations

from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.steps.engines.connections import ConnectedTable, PartitionFilter
from comity.steps.engines.contents import measure_partition_as
from comity.steps.storage.interfaces import UNBOUND, FileMissingError, MeasuredVersion


def is_table_media_type(media_type: str) -> bool:
    """Check whether a version with this media type can be compared with a table in a database engine.

    Versions that are files or other non-table values can't be.
    """
    if not media_type or is_engine_table(media_type):
        return True
    from comity.steps.storage.content_digest import TABLE_CONTENT_MEDIA_TYPE

    return media_type.startswith(TABLE_CONTENT_MEDIA_TYPE)


def load_and_measure_partition(
    target: ConnectedTable, partition_filter: PartitionFilter, media_type: str
) -> tuple[MeasuredVersion, object]:
    """Load one partition of a table and compute its digest, both in the same transaction.

    Return the digest information and an Arrow table. `media_type` comes from the partition's materialization record,
    and determines the hashing method.
    """
    engine = target.engine
    with target.open_snapshot():
        if engine.find_table(target.name) is None:
            raise FileMissingError(f"Cannot find {target}.")
        content = measure_partition_as(target, partition_filter, media_type) if media_type else UNBOUND
        return content, engine.open_row_reader(target.build_partition_subquery(partition_filter)).read_all()


def load_comparison_sample(target: ConnectedTable) -> object:
    """Load a table that a step wrote, or a random sample if it is large, for comparison with the step's inputs."""
    from comity.steps.tables.column_values import ENGINE_ROWS

    engine = target.engine
    with target.open_snapshot(hide_values=True):
        if engine.find_table(target.name) is None:
            return None
        if engine.count_rows(target.sql) <= ENGINE_ROWS:
            return engine.open_row_reader(target.sql).read_all()
        # Engines that have no adapter each use their own syntax for random sampling.
        sample = (
            f"(select * from {target.sql} comity_rows order by {engine.sample_order} limit {ENGINE_ROWS})"
        )
        return engine.open_row_reader(sample).read_all() if engine.can_restrict else None

"""Loads a table from its engine into memory: all rows with their digest, or a sample to compare with the inputs."""

from __future__ import annotations

from comity.protocol.bodies.engine_media_types import is_in_engine
from comity.steps.engines.connections import ConnectedTable, PartitionFilter
from comity.steps.engines.contents import content_as
from comity.steps.storage.interfaces import UNBOUND, FileMissingError, MeasuredVersion


def is_of_rows(media_type: str) -> bool:
    """Whether a version can be compared with a table in an engine: it is no file, and no other value."""
    if not media_type or is_in_engine(media_type):
        return True
    from comity.steps.storage.content_digest import TABLE_CONTENT

    return media_type.startswith(TABLE_CONTENT)


def loaded_as(
    target: ConnectedTable, belongs: PartitionFilter, media_type: str
) -> tuple[MeasuredVersion, object]:
    """As `recorded_content`, with the rows that were hashed."""
    engine = target.engine
    with engine.reading(f"Cannot read {target}"):
        if engine.find_table(target.name) is None:
            raise FileMissingError(f"Cannot find {target}.")
        content = content_as(target, belongs, media_type) if media_type else UNBOUND
        return content, engine.loaded(target.rows(belongs))


def some_rows(target: ConnectedTable) -> object:
    """The rows of a table that a step has written, to be compared with its inputs: a random sample if they are many."""
    from comity.steps.tables.column_values import ENGINE_ROWS

    engine = target.engine
    with engine.reading(f"Cannot read {target}", hides=True):
        if engine.find_table(target.name) is None:
            return None
        if engine.count(target.sql) <= ENGINE_ROWS:
            return engine.loaded(target.sql)
        # Engines without an adapter spell this in their own ways.
        sample = f"(select * from {target.sql} order by random() limit {ENGINE_ROWS})"
        return engine.loaded(sample) if engine.can_restrict else None

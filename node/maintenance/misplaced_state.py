"""Moves node-wide rows from other coalitions' stores into the main store (see `node/core/node_state.py`).

A node saves such rows while its main store is unavailable. Comity 0.7.0 and earlier did so whenever the first coalition
was unavailable, and never moved them, so either of two rows with the same key can be the newer one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec.structs import astuple, replace

from comity.node.client.stored_data_schemas import RelationBuild
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.returned_columns import decode_returned_columns
from comity.node.derived_state.stopped_steps import StoppedStep
from comity.node.store.rows import DAY_S
from comity.node.store.state_rows import (
    DatasetRow,
    DescriptionRow,
    FileCheckRow,
    ModelLineageRow,
    NodeRow,
    RelationRow,
    ReturnedColumnsRow,
    StoppedStepRow,
    VersionFactsRow,
    VersionRelationRow,
)


def move_misplaced_state(core: CoalitionCore) -> None:
    """Move the node-wide rows of every open coalition into the main store, if it is available."""
    state = core.coalitions.node_state
    for coalition in core.coalitions:
        if state.is_available and not state.is_main_store(coalition.store):
            _move_rows(coalition)
            _move_held_runs(coalition)


def _move_rows(core: CoalitionCore) -> None:
    state = core.coalitions.node_state
    for row_type, (key_length, merge) in MERGE_RULES.items():
        if not (rows := core.store.find_all(row_type)):
            continue
        # The rows must be on disk before their originals are deleted.
        with state.open_batch(durable=True):
            for row in rows:
                existing = state.find(row_type, *astuple(row)[:key_length])
                state.save(row if existing in (None, row) else merge(core, existing, row))
        core.store.delete(row_type)


def _move_held_runs(core: CoalitionCore) -> None:
    main_store = core.coalitions.node_state.held_run_store
    while rows := core.store.list_runs():
        for row in rows:
            if main_store.get_run(row.run) is None:
                main_store.save_run(row)
            core.store.delete_run(row.run)


def _merge_markers(core: CoalitionCore, existing: FileCheckRow, moved: FileCheckRow) -> FileCheckRow:
    """Choose the later of two attempts that uploaded a file with the same name, because it replaced the file."""
    return max(existing, moved, key=lambda row: _get_record_time(core, row.start))


def _merge_relations(core: CoalitionCore, existing: RelationRow, moved: RelationRow) -> RelationRow:
    """Choose the later build. If the order is unknown, choose one that has protections."""
    existing_at = _get_record_time(core, existing.version)
    moved_at = _get_record_time(core, moved.version)
    if existing_at and moved_at and existing_at != moved_at:
        return existing if existing_at > moved_at else moved
    return moved if msgspec.json.decode(moved.build, type=RelationBuild).protections else existing


def _merge_version_relations(
    _core: CoalitionCore, existing: VersionRelationRow, moved: VersionRelationRow
) -> VersionRelationRow:
    return max(existing, moved, key=lambda row: row.generation)


def _merge_facts(_core: CoalitionCore, existing: VersionFactsRow, moved: VersionFactsRow) -> VersionFactsRow:
    if existing.generation != moved.generation:
        return max(existing, moved, key=lambda row: row.generation)
    return replace(
        existing,
        view_sources=existing.view_sources or moved.view_sources,
        has_lost_write=max(existing.has_lost_write, moved.has_lost_write),
    )


def _merge_locations(core: CoalitionCore, existing: DatasetRow, moved: DatasetRow) -> DatasetRow:
    """Retain both locations, because the rows have no time. The check for undeclared reads covers any environment."""
    core.coalitions.node_state.save(replace(existing, realm=f"displaced from {existing.realm}"))
    return moved


def _merge_returned_columns(
    _core: CoalitionCore, existing: ReturnedColumnsRow, moved: ReturnedColumnsRow
) -> ReturnedColumnsRow:
    return max(moved, existing, key=lambda row: (decode_returned_columns(row).has_result, row.at))


def _keep_newer(
    _core: CoalitionCore, existing: ModelLineageRow | DescriptionRow, moved: ModelLineageRow | DescriptionRow
) -> NodeRow:
    return max(moved, existing, key=lambda row: row.at)


def _merge_stops(_core: CoalitionCore, existing: StoppedStepRow, moved: StoppedStepRow) -> StoppedStepRow:
    try:
        entries = [msgspec.json.decode(row.entry, type=StoppedStep) for row in (existing, moved)]
    except msgspec.DecodeError:
        return existing
    earlier, later = sorted(entries, key=lambda entry: entry.at)
    if earlier.at // DAY_S == later.at // DAY_S:
        later = replace(later, count=earlier.count + later.count)
    return replace(existing, entry=msgspec.json.encode(later))


def _get_record_time(core: CoalitionCore, record_id: bytes) -> int:
    """Return a record's time, or 0 if no open coalition has the record."""
    records = core.coalitions.find_core_with_record(record_id, core).store.get([record_id])
    return records[0].header.at if records else 0


MERGE_RULES: Final[dict[type[NodeRow], tuple[int, Callable[[CoalitionCore, Any, Any], NodeRow]]]] = {
    FileCheckRow: (3, _merge_markers),
    RelationRow: (2, _merge_relations),
    VersionRelationRow: (3, _merge_version_relations),
    VersionFactsRow: (3, _merge_facts),
    DatasetRow: (3, _merge_locations),
    ReturnedColumnsRow: (2, _merge_returned_columns),
    ModelLineageRow: (1, _keep_newer),
    DescriptionRow: (1, _keep_newer),
    StoppedStepRow: (2, _merge_stops),
}
"""For each kind of row, the number of fields in its key, and the function that merges two rows with the same key."""

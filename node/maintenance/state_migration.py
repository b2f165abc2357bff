"""Migrates node-wide rows out of the coalitions' stores, where Comity 0.8.0 and earlier saved them.

Those releases used the first coalition's store, or another store while that coalition was unavailable. If two stores
have a row with the same key, either row can therefore be the newer one.

The rows are copied first, in a transaction that also notes which stores they came from. Each of those stores is then
cleared and marked as migrated. After a crash in between, the note keeps the rows from being copied twice.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping
from typing import Final

import msgspec
from msgspec.structs import astuple, replace

from comity.node.client.stored_data_schemas import RelationBuild
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store import state_rows
from comity.node.store.queries import Store
from comity.node.store.state_rows import (
    MIGRATED_FACT,
    DatasetRow,
    FactRow,
    FileCheckRow,
    NodeRow,
    RelationRow,
    VersionFactsRow,
    VersionRelationRow,
)

_KEY_LENGTHS: Final[dict[type[NodeRow], int]] = {
    FileCheckRow: 3,
    RelationRow: 2,
    VersionRelationRow: 3,
    VersionFactsRow: 3,
    DatasetRow: 3,
    state_rows.ReturnedColumnsRow: 2,
    state_rows.ModelLineageRow: 1,
    state_rows.DescriptionRow: 1,
    state_rows.StoppedStepRow: 2,
}
"""The kinds of node-wide row that Comity 0.8.0 had, each with the number of fields in its key."""


def is_migrated(store: Store) -> bool:
    return store.find(FactRow, MIGRATED_FACT.name) is not None


def copy_node_rows(database: Store, stores: Mapping[NodeDirectory, Store]) -> None:
    """Copy the stores' node-wide rows and held runs into the node-wide database, in one durable transaction."""
    with database.open_batch(durable=True):
        for home, store in stores.items():
            for row_type, key_length in _KEY_LENGTHS.items():
                for row in store.find_all(row_type):
                    existing = database.find(row_type, *astuple(row)[:key_length])
                    for kept in _resolve_conflict(existing, row, stores.values()):
                        database.save(kept)
            for run in store.list_runs(limit=sys.maxsize):
                if database.get_run(run.run) is None:
                    database.save_run(run)
            database.save(_build_copy_note(home))


def finish_migration(database: Store, home: NodeDirectory, store: Store) -> None:
    """Delete a coalition's node-wide rows, and mark its store as migrated, unless that has been done.

    The rows are copied first if the database has never seen them. That happens if the store was unreadable when the
    database was created, or was put back to run an earlier release.
    """
    note = _build_copy_note(home)
    if not is_migrated(store):
        if database.find(FactRow, note.name) is None:
            copy_node_rows(database, {home: store})
        with store.open_batch(durable=True):
            for row_type in _KEY_LENGTHS:
                store.delete(row_type)
            for run in store.list_runs(limit=sys.maxsize):
                store.delete_run(run.run)
            store.save(MIGRATED_FACT)
    with database.open_batch(durable=True):
        database.delete(FactRow, note.name)


def _build_copy_note(home: NodeDirectory) -> FactRow:
    return FactRow(f"copied from {home.store.name}", "1")


def _resolve_conflict(existing: NodeRow | None, row: NodeRow, stores: Collection[Store]) -> list[NodeRow]:
    """Return the rows to save when `row` is copied and the database already has `existing` under its key."""
    if existing is None or existing == row:
        return [row]
    if isinstance(existing, DatasetRow):
        # The rows have no time, so both are retained. The check for undeclared reads searches every environment.
        return [row, replace(existing, realm=f"{existing.realm} {existing.namespace} {existing.name}")]

    # A row that protects no data is never chosen over the existing one, because later steps replace it anyway.
    is_newer = False
    if isinstance(existing, FileCheckRow) and isinstance(row, FileCheckRow):
        # The later attempt's upload replaced the file.
        is_newer = _find_record_time(stores, row.start) > _find_record_time(stores, existing.start)
    elif isinstance(existing, RelationRow) and isinstance(row, RelationRow):
        is_newer = _should_replace_build(existing, row, stores)
    elif isinstance(existing, VersionRelationRow) and isinstance(row, VersionRelationRow):
        is_newer = row.generation > existing.generation
    elif isinstance(existing, VersionFactsRow) and isinstance(row, VersionFactsRow):
        if row.generation == existing.generation:
            view_sources = existing.view_sources or row.view_sources
            lost_write = max(existing.has_lost_write, row.has_lost_write)
            return [replace(existing, view_sources=view_sources, has_lost_write=lost_write)]
        is_newer = row.generation > existing.generation
    return [row] if is_newer else []


def _should_replace_build(existing: RelationRow, row: RelationRow, stores: Collection[Store]) -> bool:
    """Check whether `row` is the later build or, if the order is unknown, whether it has protections."""
    existing_at = _find_record_time(stores, existing.version)
    row_at = _find_record_time(stores, row.version)
    if existing_at and row_at and existing_at != row_at:
        return row_at > existing_at
    return bool(msgspec.json.decode(row.build, type=RelationBuild).protections)


def _find_record_time(stores: Collection[Store], record_id: bytes) -> int:
    """Return a record's time, or 0 if none of the stores has the record."""
    for store in stores:
        if records := store.get([record_id]):
            return records[0].header.at
    return 0

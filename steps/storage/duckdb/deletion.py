"""Finds and deletes the tables of versions that are out of date, in a DuckDB store and its separate databases.

A dropped table leaves its rows in the file, so the database is written anew. The entry of a version stays in
`comity.versions`: no earlier version becomes the current one, and a second try finds the version again.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import stat
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from comity.node.client import NodeClient
from comity.node.client.governance_schemas import DeletionRequest, OutOfDateVersion
from comity.steps.storage.disk.asset_folder import APART_FOLDER
from comity.steps.storage.disk.file_system import PRIVATE, flush_folder
from comity.steps.storage.duckdb import versions
from comity.steps.storage.duckdb.connection import (
    Connection,
    get_catalog_name,
    open_duckdb,
    run_in_transaction,
)
from comity.steps.storage.generations import parse_generation
from comity.steps.storage.interfaces import AssetPartition, FileError, translate_disk_errors
from comity.steps.tables.duckdb_types import quote_identifier, quote_literal


@dataclass(slots=True)
class OutOfDateTables:
    """The tables of one version.

    Attributes:
        tables: by each database that has its partition, and so may hold its rows, the tables that are left.
        slot: its place in these databases.
        doubt: why another table may hold its rows. Then nothing of the version is deleted.
    """

    version: OutOfDateVersion
    tables: dict[Path, list[str]] = field(default_factory=dict[Path, list[str]])
    slot: AssetPartition = field(default=AssetPartition((), ""))
    doubt: str = ""

    def list_locations(self) -> list[str]:
        return [f"{name} in {database}" for database, names in self.tables.items() for name in names]


def find_out_of_date_tables(
    store: Path, old: Mapping[tuple[str, str, int], OutOfDateVersion]
) -> list[OutOfDateTables]:
    """The old versions of those partitions that a store has records of. A version may have no table left.

    Args:
        old: by asset, partition and generation.

    Raises:
        FileError: a database cannot be read.
    """
    of_slot = defaultdict[tuple[str, str], list[OutOfDateTables]](list)
    for key in sorted(old):
        of_slot[key[:2]].append(OutOfDateTables(old[key]))
    apart = (path for path in sorted((store.parent / APART_FOLDER).rglob("*")) if path.name == store.name)
    for database in (store, *apart):
        with open_duckdb(database, writes=False) as connection:
            if versions.has_version_tables(connection):
                _collect_out_of_date_tables(connection, database, of_slot)
    return [version for of_partition in of_slot.values() for version in of_partition if version.tables]


def _collect_out_of_date_tables(
    connection: Connection, database: Path, old: Mapping[tuple[str, str], Sequence[OutOfDateTables]]
) -> None:
    existing, staged, placed = versions.list_table_names(connection), dict[str, AssetPartition](), set[str]()
    for entry in versions.iter_all_entries(connection):
        slot = AssetPartition.from_name(entry.asset, entry.partition)
        if entry.number:
            placed.add(entry.name)
        else:
            staged[entry.name] = slot
        if (generation := parse_generation(entry.sidecar)) is None:
            continue
        for version in old.get((generation.asset, generation.partition), ()):
            version.slot, tables = slot, version.tables.setdefault(database, [])
            if generation.number == version.version.generation:
                tables += existing & {entry.name}
    unfinished = {slot for name, slot in staged.items() if name not in placed}
    for version in (version for of_partition in old.values() for version in of_partition):
        if version.slot in unfinished:
            version.doubt = (
                f"{database} contains a staged table for {version.slot.describe()}. Wait for its step to"
                " finish, or read the asset in a step to complete the interrupted write."
            )


def delete_tables(client: NodeClient, old: Sequence[OutOfDateTables]) -> int:
    """Drop the tables, write their databases anew, and only then have the node sign. Returns the number of tables.

    Raises:
        FileError: a database is busy, has a second name, or cannot be written anew.
        NodeError: the node does not answer.
    """
    for database in sorted({database for version in old for database in version.tables}):
        here = [version for version in old if database in version.tables]
        with translate_disk_errors(f"Cannot rewrite {database}"):
            _rewrite_without_versions(database, here)
    for version in old:
        client.record_deletion(
            DeletionRequest(version.version.actuation, "store", len(version.list_locations()))
        )
    return sum(len(version.list_locations()) for version in old)


def _rewrite_without_versions(database: Path, old: Sequence[OutOfDateTables]) -> None:
    # A connection reaches other files only in this folder.
    file, draft = database.resolve(), Path(f"{database}.tmp", "anew")
    before = file.stat()
    if before.st_nlink > 1:
        raise FileError(
            f"{database} has another hard link, through which the deleted rows would remain readable. Remove"
            " that link first."
        )
    # To close any descriptor of a file ends this process's lock on it, so both are closed after the connection.
    with ExitStack() as descriptors, open_duckdb(database, writes=True) as connection:
        with run_in_transaction(connection):
            for name in (name for version in old for name in version.tables[database]):
                connection.execute(f"DROP TABLE IF EXISTS {versions.quote_version_table(name)}")
            for slot in {
                (version.slot.path, not version.slot.partition): version.slot for version in old
            }.values():
                versions.recreate_view(connection, slot)
        connection.execute("CHECKPOINT")
        shutil.rmtree(draft.parent, ignore_errors=True)
        draft.parent.mkdir(PRIVATE.folder)
        descriptors.callback(shutil.rmtree, draft.parent, ignore_errors=True)
        copy = f"COPY FROM DATABASE {quote_identifier(get_catalog_name(database))} TO comity_anew"
        connection.execute(
            f"ATTACH {quote_literal(draft)} AS comity_anew; {copy}; CHECKPOINT comity_anew; DETACH comity_anew"
        )
        replaced, new = (descriptors.enter_context(path.open("r+b")) for path in (file, draft))
        fcntl.lockf(new, fcntl.LOCK_EX)
        os.fchown(new.fileno(), before.st_uid, before.st_gid)
        os.fchmod(new.fileno(), stat.S_IMODE(before.st_mode))
        os.fsync(new.fileno())
        draft.replace(file)
        flush_folder(file.parent)
        # A process that has just opened the old file fails, instead of writing where nobody reads.
        replaced.truncate(0)

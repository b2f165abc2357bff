"""Deletes versions from a DuckDB store, after a person has withdrawn consent or an asset's partitioning has changed.

Out-of-date versions are also deleted from the store's separate databases for previews and non-default execution modes.
Dropping a table leaves its data in the file, so the whole database is rewritten.

A deleted version stays listed in the `comity.versions` table. That entry prevents an earlier version from becoming
current, and lets a retry find the deleted version again.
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
from comity.steps.storage.disk.asset_folder import ISOLATED_FOLDER
from comity.steps.storage.disk.file_system import PRIVATE_MODES, flush_folder
from comity.steps.storage.duckdb import versions
from comity.steps.storage.duckdb.connection import (
    Connection,
    get_catalog_name,
    open_duckdb,
    run_in_transaction,
)
from comity.steps.storage.generations import parse_generation
from comity.steps.storage.interfaces import (
    AssetPartition,
    FileError,
    require_superseded,
    translate_disk_errors,
)
from comity.steps.tables.duckdb_types import quote_identifier, quote_literal


@dataclass(slots=True)
class OutOfDateTables:
    """The DuckDB tables that still store one asset version that is out of date because someone withdrew consent.

    Attributes:
        tables: a mapping from database file to the version's remaining tables in that file. Every database that stores
            the version's partition has an entry, even if no tables remain.
        slot: the asset and partition under which these databases store the version.
        skip_reason: an explanation of why the version's rows may also be in a table that `tables` doesn't list. It is
            normally empty. If it is set, none of the version's tables are deleted.
    """

    version: OutOfDateVersion
    tables: dict[Path, list[str]] = field(default_factory=dict[Path, list[str]])
    slot: AssetPartition = field(default=AssetPartition((), ""))
    skip_reason: str = ""

    def list_locations(self) -> list[str]:
        return [f"{name} in {database}" for database, names in self.tables.items() for name in names]


def find_out_of_date_tables(
    store: Path, outdated: Mapping[tuple[str, str, int], OutOfDateVersion]
) -> list[OutOfDateTables]:
    """Find the DuckDB tables that still store asset versions that are out of date because someone withdrew consent.

    The result has one item per out-of-date version, provided that the store contains the version's partition. A version
    is included even if its tables are already gone.

    Args:
        outdated: the out-of-date versions, keyed by asset, partition, and version sequence number.

    Raises:
        `FileError`: if a database cannot be read.
    """
    by_partition = defaultdict[tuple[str, str], list[OutOfDateTables]](list)
    for key in sorted(outdated):
        by_partition[key[:2]].append(OutOfDateTables(outdated[key]))
    separate_databases = (
        path for path in sorted((store.parent / ISOLATED_FOLDER).rglob("*")) if path.name == store.name
    )
    for database in (store, *separate_databases):
        with open_duckdb(database, writes=False) as connection:
            if versions.has_version_tables(connection):
                _collect_out_of_date_tables(connection, database, by_partition)
    return [
        version
        for partition_versions in by_partition.values()
        for version in partition_versions
        if version.tables
    ]


def _collect_out_of_date_tables(
    connection: Connection, database: Path, outdated: Mapping[tuple[str, str], Sequence[OutOfDateTables]]
) -> None:
    existing = versions.list_table_names(connection)
    staged = dict[str, AssetPartition]()
    committed = set[str]()
    for entry in versions.iter_all_entries(connection):
        slot = AssetPartition.from_name(entry.asset, entry.partition)
        if entry.number:
            committed.add(entry.name)
        else:
            staged[entry.name] = slot
        if (generation := parse_generation(entry.sidecar)) is None:
            continue
        for version in outdated.get((generation.asset, generation.partition), ()):
            version.slot, tables = slot, version.tables.setdefault(database, [])
            if generation.number == version.version.generation:
                tables += existing & {entry.name}
    unfinished = {slot for name, slot in staged.items() if name not in committed}
    for version in (version for partition_versions in outdated.values() for version in partition_versions):
        if version.slot in unfinished:
            version.skip_reason = (
                f"{database} contains a staged table for {version.slot.describe()}. Wait for its step to"
                " finish, or read the asset in a step to complete the interrupted write."
            )


def delete_tables(client: NodeClient, outdated: Sequence[OutOfDateTables]) -> int:
    """Drop the tables of out-of-date versions and rewrite their databases, then have the node record the deletion.

    Returns:
        The number of tables that were dropped.

    Raises:
        `FileError`: if a database is busy, has another hard link, or cannot be rewritten.
        `NodeError`: if the node doesn't respond.
    """
    for database in sorted({database for version in outdated for database in version.tables}):
        in_database = [version for version in outdated if database in version.tables]
        with translate_disk_errors(f"Cannot rewrite {database}"):
            names = [name for version in in_database for name in version.tables[database]]
            _rewrite_without_tables(database, names, [version.slot for version in in_database])
    for version in outdated:
        client.record_deletion(
            DeletionRequest(version.version.actuation, "store", len(version.list_locations()))
        )
    return sum(len(version.list_locations()) for version in outdated)


def find_leftover_tables(database: Path, asset: str, *, partitioned: bool) -> list[str]:
    """Return the tables of an asset's old partitions, or of its old unpartitioned versions.

    Raises:
        `FileError`: if the database cannot be read, or if the asset was last written to one of these tables.
    """
    with open_duckdb(database, writes=False) as connection:
        if not versions.has_version_tables(connection):
            return []
        old = versions.list_asset_tables(connection, asset, partitioned=partitioned)
        current = versions.list_asset_tables(connection, asset, partitioned=not partitioned)
    require_superseded(asset, old.values(), current.values(), partitioned=partitioned)
    return sorted(old)


def delete_leftover_tables(database: Path, asset: str, names: Sequence[str], *, partitioned: bool) -> None:
    """Drop the tables that `find_leftover_tables` returned, and rewrite the database.

    Raises:
        `FileError`: if the database is busy, has another hard link, or cannot be rewritten.
    """
    # The view needs to know only whether the asset is now partitioned, so any partition key will do.
    slot = AssetPartition.from_name(asset, "" if partitioned else "any")
    with translate_disk_errors(f"Cannot rewrite {database}"):
        _rewrite_without_tables(database, names, [slot])


def _rewrite_without_tables(database: Path, names: Sequence[str], slots: Sequence[AssetPartition]) -> None:
    """Drop version tables, recreate the views of the assets in `slots`, and rewrite the database file."""
    # Write the copy in the database's `.tmp` directory, the only place where a connection can access other files.
    file = database.resolve()
    temp_path = Path(f"{database}.tmp", "anew")
    original_stat = file.stat()
    if original_stat.st_nlink > 1:
        raise FileError(
            f"{database} has another hard link, through which the deleted rows would remain readable. Remove"
            " that link first."
        )
    # Closing any descriptor of a file releases this process's lock on the file, so both files are closed after the
    # connection.
    with ExitStack() as descriptors, open_duckdb(database, writes=True) as connection:
        with run_in_transaction(connection):
            for name in names:
                connection.execute(f"DROP TABLE IF EXISTS {versions.quote_version_table(name)}")
            for slot in {(slot.path, not slot.partition): slot for slot in slots}.values():
                versions.recreate_view(connection, slot)
        connection.execute("CHECKPOINT")
        shutil.rmtree(temp_path.parent, ignore_errors=True)
        temp_path.parent.mkdir(PRIVATE_MODES.folder)
        descriptors.callback(shutil.rmtree, temp_path.parent, ignore_errors=True)
        copy = f"COPY FROM DATABASE {quote_identifier(get_catalog_name(database))} TO comity_anew"
        connection.execute(
            f"ATTACH {quote_literal(temp_path)} AS comity_anew; {copy}; CHECKPOINT comity_anew; DETACH comity_anew"
        )
        old_file, new_file = (descriptors.enter_context(path.open("r+b")) for path in (file, temp_path))
        fcntl.lockf(new_file, fcntl.LOCK_EX)
        os.fchown(new_file.fileno(), original_stat.st_uid, original_stat.st_gid)
        os.fchmod(new_file.fileno(), stat.S_IMODE(original_stat.st_mode))
        os.fsync(new_file.fileno())
        temp_path.replace(file)
        flush_folder(file.parent)
        # Make a process that has just opened the old file fail, instead of writing to a file that nobody will read.
        old_file.truncate(0)

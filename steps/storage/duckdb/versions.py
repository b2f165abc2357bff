"""The DuckDB store's SQL: lists, prunes and rolls back versions, and names and makes each asset's view.

    comity.versions                  a row for each version: slot, digest, sidecar, number
    comity_versions.v_<random>       its rows, in a table that is never changed; large_<random> for a large version
    <schema>.<name>                  a view of the current version; the last part of the asset's key is its name

A version with the number 0 is staged. The numbers of the other versions ascend in the order in which the versions were
made. If the generations are known, they are the numbers. The current version has the highest number of all versions
that were not rolled back. The other versions are kept.

To promote a version, the store gives it a number and makes the view again, in one transaction. No rows are moved. If
another process than its writer promotes a version, the version also stays staged, and both entries share one table. The
view of a partitioned asset shows all of its partitions, with their keys in the column `comity_partition`.

Every function here takes a connection. Functions that change anything are called within a transaction.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import msgspec

from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import split_asset_name
from comity.steps.storage.disk.asset_folder import NAME_BYTES_MAX, SIDECAR_BYTES_MAX
from comity.steps.storage.disk.large_files import FILE_BYTES_MAX
from comity.steps.storage.duckdb.attaching import use_all_cores
from comity.steps.storage.duckdb.connection import Connection, fetch_all_rows
from comity.steps.storage.generations import compute_next_version_number, parse_generation
from comity.steps.storage.interfaces import AssetPartition, FileError
from comity.steps.tables.duckdb_types import quote_identifier, quote_literal

COMITY_SCHEMA: Final = "comity"
VERSIONS_SCHEMA: Final = "comity_versions"
DEFAULT_SCHEMA: Final = "main"
PARTITION_COLUMN: Final = "comity_partition"
"""The column with the partition's key, in the view of a partitioned asset."""
FORMAT_VERSION: Final = 1
"""The form of these tables. A program that knows only an older form does not touch the database."""

VIEW_PARTITIONS_MAX: Final = 1_000
"""Most partitions that the view of one asset shows. With more, every query would take seconds, so the view only says
that there are too many."""
SMALL_TABLE_PREFIX: Final = "v_"
LARGE_TABLE_PREFIX: Final = "large_"
"""Beginnings of the names of versions' tables. They tell which digest a version has."""
_ROW_GROUP_SIZE: Final = 122_880
"""DuckDB gives each core a group of so many rows."""
_RANDOM_BYTES: Final = 8
_RESERVED_SCHEMAS: Final = ("information_schema", "pg_catalog", "system", "temp")
"""Schemas of DuckDB's own."""

_CREATE_TABLES_SQL: Final = f"""
CREATE SCHEMA IF NOT EXISTS {COMITY_SCHEMA};
CREATE SCHEMA IF NOT EXISTS {VERSIONS_SCHEMA};
CREATE TABLE IF NOT EXISTS {COMITY_SCHEMA}.form (form INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS {COMITY_SCHEMA}.versions (
    name VARCHAR NOT NULL, asset VARCHAR NOT NULL, partition VARCHAR NOT NULL, digest VARCHAR NOT NULL,
    number BIGINT NOT NULL, rolled_back BOOLEAN NOT NULL, sidecar BLOB NOT NULL, staged_at BIGINT NOT NULL,
    promoted_at BIGINT NOT NULL
);
"""
_COLUMNS: Final = "name, asset, partition, digest, number, rolled_back"
_SIDECAR_SQL: Final = f"CASE WHEN octet_length(sidecar) <= {SIDECAR_BYTES_MAX} THEN sidecar END"
_EMPTY_SIDECAR_SQL: Final = "''::BLOB"
_Row: TypeAlias = tuple[str, str, str, str, int, bool, bytes]


@dataclass(frozen=True, slots=True)
class VersionEntry:
    """One version: the name of its table, its slot, the digest that it was staged with, its number and its sidecar."""

    name: str
    asset: str
    partition: str
    digest: str
    number: int
    rolled_back: bool
    sidecar: bytes

    @property
    def is_large(self) -> bool:
        """Whether it was written in batches, and has the digest of a large table."""
        return self.name.startswith(LARGE_TABLE_PREFIX)


@dataclass(frozen=True, slots=True)
class AssetView:
    """The view in which users of DuckDB find an asset."""

    schema: str
    name: str

    @property
    def sql(self) -> str:
        return f"{quote_identifier(self.schema)}.{quote_identifier(self.name)}"

    @property
    def casefolded_name(self) -> tuple[str, str]:
        """The name as DuckDB compares it: without a difference between upper and lower case."""
        return self.schema.casefold(), self.name.casefold()


def get_asset_view(path: Sequence[str]) -> AssetView:
    """The schema and name of an asset's view. Two assets have different names, perhaps only in upper and lower case.

    Raises:
        ConfigError: a part of the key cannot be used in these names.
    """
    for part in path:
        if not part or "/" in part or not part.isprintable() or len(part.encode()) > NAME_BYTES_MAX:
            raise ConfigError(
                f"The asset key segment {part[:80]!r} cannot be used as a table name. It must be printable,"
                f" contain no slashes, and be at most {NAME_BYTES_MAX} bytes long."
            )
    schema = "/".join(path[:-1]) or DEFAULT_SCHEMA
    folded = schema.casefold()
    if folded.startswith(COMITY_SCHEMA) or folded in _RESERVED_SCHEMAS:
        raise ConfigError(
            f"Asset {'/'.join(path)} would be placed in the reserved schema {schema!r}. Use a different"
            " asset key."
        )
    return AssetView(schema, path[-1])


def quote_version_table(name: str) -> str:
    """The table of a version, in SQL."""
    return f"{quote_identifier(VERSIONS_SCHEMA)}.{quote_identifier(name)}"


def list_table_names(connection: Connection) -> set[str]:
    """The names of the tables of versions. An entry in the list of versions may have lost its table."""
    sql = (
        "SELECT table_name FROM duckdb_tables() WHERE database_name = current_database() AND schema_name = ?"
    )
    return {str(name) for (name,) in fetch_all_rows(connection, sql, VERSIONS_SCHEMA)}


def has_version_tables(connection: Connection) -> bool:
    """Whether the database has versions.

    Raises:
        FileError: a newer program has made them.
    """
    count = fetch_all_rows(
        connection,
        "SELECT count(*) FROM duckdb_tables() WHERE database_name = current_database()"
        " AND schema_name = ? AND table_name IN ('form', 'versions')",
        COMITY_SCHEMA,
    )
    if count != [(2,)]:
        return False
    format_rows = fetch_all_rows(connection, f"SELECT max(form) FROM {COMITY_SCHEMA}.form")  # noqa: S608  # our own name
    if format_rows != [(FORMAT_VERSION,)]:
        raise FileError(
            f"The database uses format version {format_rows[0][0]}, but this version of Comity supports only format"
            f" version {FORMAT_VERSION}. Upgrade Comity."
        )
    return True


def create_version_tables(connection: Connection) -> None:
    """Make the tables for versions if they do not exist. Raises as `has_version_tables`."""
    if has_version_tables(connection):
        return
    connection.execute(_CREATE_TABLES_SQL)
    connection.execute(f"INSERT INTO {COMITY_SCHEMA}.form VALUES (?)", [FORMAT_VERSION])  # noqa: S608  # our own name


def list_partition_versions(
    connection: Connection, slot: AssetPartition, *, sidecars: bool = True
) -> list[VersionEntry]:
    """All versions of a slot: first the staged versions, the oldest first, then the others by number.

    The tables for versions have to exist (`has_version_tables`, `make`).

    Args:
        sidecars: whether the sidecars are read. DuckDB then reads the sidecars of all other slots, too.

    Raises:
        FileError: the table has a row that this program did not write.
    """
    rows = fetch_all_rows(
        connection,
        f"SELECT {_COLUMNS}, {_SIDECAR_SQL if sidecars else _EMPTY_SIDECAR_SQL} FROM {COMITY_SCHEMA}.versions"  # noqa: S608  # our own names
        " WHERE asset = ? AND partition = ? ORDER BY number, staged_at, name",
        slot.name,
        slot.partition,
    )
    try:
        return [VersionEntry(*row) for row in msgspec.convert(rows, list[_Row])]
    except msgspec.ValidationError as exc:
        raise FileError(
            f"{COMITY_SCHEMA}.versions contains a row for {slot.describe()} that Comity did not write: {exc}"
        ) from None


def iter_all_entries(connection: Connection) -> Iterator[VersionEntry]:
    """The entries of all slots, one by one. The connection serves nothing else meanwhile."""
    columns = f"{_COLUMNS}, coalesce({_SIDECAR_SQL}, {_EMPTY_SIDECAR_SQL})"
    rows = connection.execute(f"SELECT {columns} FROM {COMITY_SCHEMA}.versions")  # noqa: S608  # our own names
    return (VersionEntry(*row) for row in iter(rows.fetchone, None))


def list_staged_partitions(connection: Connection, asset: str) -> set[str]:
    """The partitions of an asset that have staged versions which are not in place."""
    rows = fetch_all_rows(
        connection,
        f"SELECT partition FROM {COMITY_SCHEMA}.versions WHERE asset = ? GROUP BY partition, name HAVING max(number) = 0",  # noqa: S608  # our own name
        asset,
    )
    return {str(partition) for (partition,) in rows}


def require_view_name_available(
    connection: Connection, slot: AssetPartition, staged_after_ms: int, *, tables_exist: bool = False
) -> None:
    """Check that an asset can be shown under its name.

    Args:
        staged_after_ms: assets with versions staged since this time count as well, because these may be promoted.
        exist: whether the tables for versions are known to exist.

    Raises:
        ConfigError: another asset has that name, or a table or view that Comity did not make.
    """
    view = get_asset_view(slot.path)
    committed: dict[str, bool] = {}
    if tables_exist or has_version_tables(connection):
        rows = fetch_all_rows(
            connection,
            f"SELECT asset, max(number) > 0 FROM {COMITY_SCHEMA}.versions"  # noqa: S608  # our own name
            " WHERE number > 0 OR staged_at >= ? GROUP BY asset",
            staged_after_ms,
        )
        committed = {str(asset): bool(is_committed) for asset, is_committed in rows}
    for other in sorted(committed.keys() - {slot.name}):
        if get_asset_view(split_asset_name(other)).casefolded_name == view.casefolded_name:
            raise ConfigError(
                f"{slot.name} and {other} cannot be stored in the same database, because DuckDB treats their"
                " names as identical. Change the key of one asset, or store it in a separate database."
            )
    if _is_view_name_taken(connection, view, include_views=not committed.get(slot.name, False)):
        raise ConfigError(
            f"{view.sql} already exists and was not created by Comity. Drop or rename it, or store"
            f" {slot.name} in a different database."
        )


def _is_view_name_taken(connection: Connection, view: AssetView, *, include_views: bool) -> bool:
    """Whether a table has the name of an asset's view; with `by_views`, also whether a view has it."""
    names = fetch_all_rows(
        connection,
        "SELECT schema_name, table_name FROM duckdb_tables() WHERE database_name = current_database()"
        " UNION ALL SELECT schema_name, view_name FROM duckdb_views()"
        " WHERE database_name = current_database() AND NOT internal AND ?",
        include_views,
    )
    return any(
        AssetView(str(schema), str(name)).casefolded_name == view.casefolded_name for schema, name in names
    )


def write_rows(connection: Connection, table: Any, kind: str = SMALL_TABLE_PREFIX) -> str:
    """Write a table or reader of Arrow into a table that no view shows. Returns the name of the new table."""
    name = f"{kind}{secrets.token_hex(_RANDOM_BYTES)}"
    if getattr(table, "num_rows", 0) > _ROW_GROUP_SIZE:
        use_all_cores(connection)
    connection.register("comity_incoming", table)
    connection.execute(f"CREATE TABLE {quote_version_table(name)} AS SELECT * FROM comity_incoming")  # noqa: S608  # our own names
    # Not in a `finally`: if the statement fails, the connection ends, and a second error would hide the first one.
    connection.unregister("comity_incoming")
    return name


def save_original_types(connection: Connection, name: str, types: str) -> None:
    """Keep the original types of a version's columns as the comment of its table."""
    connection.execute(f"COMMENT ON TABLE {quote_version_table(name)} IS {quote_literal(types)}")


def read_original_types(connection: Connection, name: str) -> str:
    """The text that `save_original_types` has kept; empty if there is none."""
    rows = fetch_all_rows(
        connection,
        "SELECT comment FROM duckdb_tables() WHERE database_name = current_database() AND schema_name = ?"
        " AND table_name = ?",
        VERSIONS_SCHEMA,
        name,
    )
    return str(rows[0][0] or "") if rows else ""


def add_staged_entry(
    connection: Connection, slot: AssetPartition, name: str, digest: str, now_ms: int
) -> None:
    """Record the slot that a staged table belongs to."""
    connection.execute(
        f"INSERT INTO {COMITY_SCHEMA}.versions VALUES (?, ?, ?, ?, 0, FALSE, ''::BLOB, ?, 0)",  # noqa: S608  # our own name
        [name, slot.name, slot.partition, digest, now_ms],
    )


def read_all_rows(connection: Connection, source: str) -> Any:
    """All rows of a table in SQL, as an Arrow table, in the order in which they were written.

    Raises:
        FileError: it is too large to be held in memory.
    """
    relation = connection.sql(f"SELECT * FROM {source}")  # noqa: S608  # a quoted name
    ((rows,),) = fetch_all_rows(connection, f"SELECT count(*) FROM {source}")  # noqa: S608  # a quoted name
    # A cell takes one byte at least. So this shows before reading that a table is too large.
    if rows * len(relation.columns) > FILE_BYTES_MAX:
        raise FileError(
            f"{source} is too large to load into memory. Its {rows} rows exceed the limit of"
            f" {FILE_BYTES_MAX} bytes."
        )
    if rows > _ROW_GROUP_SIZE:
        use_all_cores(connection)
    return relation.to_arrow_table()


def commit_version(
    connection: Connection,
    slot: AssetPartition,
    versions: Sequence[VersionEntry],
    version: VersionEntry,
    retain_count: int,
    now_ms: int,
) -> None:
    """Make a staged version the current one: number it, and keep `kept` versions before it.

    The caller has to call `show` afterwards. If a later version is already current, the new version gets a number
    before it. The version also stays staged.

    Args:
        versions: the numbered versions of the slot.
    """
    staged = parse_generation(version.sidecar)
    newest = parse_generation(versions[-1].sidecar) if versions else None
    number, rolled_back = compute_next_version_number(versions[-1].number if versions else 0, staged), False
    if staged is not None and newest is not None and (newest == staged or newest.is_later_than(staged)):
        number = staged.number
        for duplicate in (entry for entry in versions if parse_generation(entry.sidecar) == staged):
            # The same version is already there, and somebody may have changed its rows since.
            number, rolled_back = duplicate.number, duplicate.rolled_back
            delete_entry(connection, duplicate.name, duplicate.number)
    connection.execute(
        f"INSERT INTO {COMITY_SCHEMA}.versions SELECT name, asset, partition, digest, ?, ?, ?, staged_at, ?"  # noqa: S608  # our own name
        f" FROM {COMITY_SCHEMA}.versions WHERE name = ? AND number = 0",
        [number, rolled_back, version.sidecar, now_ms, version.name],
    )
    if versions:
        _prune_old_versions(connection, slot, retain_count)


def restore_version(
    connection: Connection, slot: AssetPartition, version: VersionEntry, retain_count: int
) -> None:
    """Make an earlier version the current one again. The versions after it are rolled back."""
    connection.execute(
        f"UPDATE {COMITY_SCHEMA}.versions SET rolled_back = number > ? WHERE asset = ? AND partition = ? AND number >= ?",  # noqa: S608  # our own name
        [version.number, slot.name, slot.partition, version.number],
    )
    recreate_view(connection, slot)
    _prune_old_versions(connection, slot, retain_count)


def _prune_old_versions(connection: Connection, slot: AssetPartition, retain_count: int) -> None:
    """Delete the oldest versions if more than `kept` exist, separately for earlier and for rolled-back versions."""
    versions = [entry for entry in list_partition_versions(connection, slot, sidecars=False) if entry.number]
    previous = [entry for entry in versions if not entry.rolled_back][:-1]
    for group in (previous, [entry for entry in versions if entry.rolled_back]):
        for version in group[: max(0, len(group) - retain_count)]:
            # It is also still staged if its writer was killed and another process has put it in place.
            for number in (version.number, 0):
                delete_entry(connection, version.name, number)


def delete_entry(connection: Connection, name: str, number: int = 0) -> None:
    """Delete an entry of a version, and its table with the last entry that uses it. A missing entry is no error."""
    connection.execute(f"DELETE FROM {COMITY_SCHEMA}.versions WHERE name = ? AND number = ?", [name, number])  # noqa: S608  # our own name
    if not fetch_all_rows(connection, f"SELECT 1 FROM {COMITY_SCHEMA}.versions WHERE name = ? LIMIT 1", name):  # noqa: S608  # our own name
        connection.execute(f"DROP TABLE IF EXISTS {quote_version_table(name)}")


def delete_abandoned_entries(
    connection: Connection, slot: AssetPartition, name: str, staged_before_ms: int
) -> None:
    """Delete versions of a slot that were staged before a time: the one with this name, or all if the name is empty."""
    old = fetch_all_rows(
        connection,
        f"SELECT name FROM {COMITY_SCHEMA}.versions"  # noqa: S608  # our own name
        " WHERE ? IN ('', name) AND asset = ? AND partition = ? AND number = 0 AND staged_at < ?",
        name,
        slot.name,
        slot.partition,
        staged_before_ms,
    )
    for (old_name,) in old:
        delete_entry(connection, str(old_name))


def recreate_view(connection: Connection, slot: AssetPartition) -> None:
    """Make the view of an asset again."""
    view = get_asset_view(slot.path)
    if _is_view_name_taken(connection, view, include_views=False):
        # Somebody has made a table with this name since the version was staged. The version still counts for all
        # readers except users of the view. The next write reports the conflict.
        return
    connection.execute(f"CREATE SCHEMA IF NOT EXISTS {quote_identifier(view.schema)}")
    connection.execute(f"CREATE OR REPLACE VIEW {view.sql} AS {_build_view_query(connection, slot)}")


def _build_view_query(connection: Connection, slot: AssetPartition) -> str:
    current_tables = fetch_all_rows(
        connection,
        f"WITH counts AS (SELECT partition, arg_max(name, number) AS name FROM {COMITY_SCHEMA}.versions"  # noqa: S608  # our own name
        " WHERE asset = ? AND number > 0 AND NOT rolled_back AND (partition = '') = ? GROUP BY partition)"
        # A table that somebody has dropped is missing for its own partition alone.
        " SELECT partition, name FROM counts WHERE name IN"
        " (SELECT table_name FROM duckdb_tables() WHERE database_name = current_database() AND schema_name = ?)"
        " ORDER BY partition",
        slot.name,
        not slot.partition,
        VERSIONS_SCHEMA,
    )
    names = [str(name) for _, name in current_tables]
    if not names:
        return _build_error_query(f"The data for {slot.name} no longer exists. Materialize the asset again.")
    if not slot.partition:
        return f"SELECT * FROM {quote_version_table(names[0])}"  # noqa: S608  # a quoted name
    if len(names) > VIEW_PARTITIONS_MAX:
        return _build_error_query(
            f"{slot.name} has more than {VIEW_PARTITIONS_MAX} partitions, which is too many for one view. To"
            " find the table for each partition, query comity.versions."
        )
    type_conflicts = fetch_all_rows(
        connection,
        "SELECT min(column_name) FROM duckdb_columns() WHERE database_name = current_database() AND schema_name = ?"
        " AND table_name IN (SELECT unnest(?::VARCHAR[])) GROUP BY lower(column_name)"
        " HAVING count(DISTINCT data_type) > 1 ORDER BY 1 LIMIT 1",
        VERSIONS_SCHEMA,
        names,
    )
    if type_conflicts:
        return _build_error_query(
            f"Column {type_conflicts[0][0]} has different types in different partitions of {slot.name}. To find the"
            " table for each partition, query comity.versions."
        )
    return " UNION ALL BY NAME ".join(
        f"SELECT {quote_literal(str(partition))} AS {PARTITION_COLUMN}, * FROM {quote_version_table(str(name))}"  # noqa: S608  # quoted
        for partition, name in current_tables
    )


def _build_error_query(message: str) -> str:
    return f"SELECT error({quote_literal(message)}) AS {PARTITION_COLUMN}"

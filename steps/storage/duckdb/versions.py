"""The DuckDB store's SQL for listing, committing, pruning, and rolling back versions, and for creating views.

    comity.versions                  one row per version: asset, partition, digest, signed records, and number
    comity_versions.v_<random>       a version's rows, in an immutable table (large_<random> for a large version)
    <schema>.<name>                  a view of the current version, named after the last part of the asset key

A staged version, which is written but not yet committed, has the number 0. Committed versions are numbered in creation
order, using the sequence numbers from their materialization records where possible. The current version is the
highest-numbered version that was not rolled back. The other versions are kept for rollbacks.

To commit a version, the store assigns it a number and recreates the view in one transaction, without moving any data.
Sometimes one process stages a version and another process commits it. `comity.versions` then lists the version twice,
as staged and as committed, and both entries point to the same table.

The view of a partitioned asset contains all partitions, with their keys in the `comity_partition` column.

Functions that modify the database must be called inside a transaction.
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
"""The column that contains the partition key in the view of a partitioned asset."""
FORMAT_VERSION: Final = 1
"""The format version of the version-tracking tables. A release that supports only an older format refuses to use the
database.
"""

VIEW_PARTITIONS_MAX: Final = 1_000
"""The maximum number of partitions in an asset's view. With more, every query would take seconds, so the view only
raises an error that says there are too many.
"""
SMALL_TABLE_PREFIX: Final = "v_"
LARGE_TABLE_PREFIX: Final = "large_"
"""The table name prefix for large versions. A table's prefix determines which kind of digest its version has."""
_ROW_GROUP_SIZE: Final = 122_880
"""DuckDB's row group size. DuckDB assigns one row group to each CPU core."""
_RANDOM_BYTES: Final = 8
_RESERVED_SCHEMAS: Final = ("information_schema", "pg_catalog", "system", "temp")
"""The schema names that DuckDB reserves."""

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
    """A row of `comity.versions`, which describes one staged or committed version of an asset partition.

    `name` is the name of the table that contains the version's rows, and `digest` is the digest that the version was
    staged with.
    """

    name: str
    asset: str
    partition: str
    digest: str
    number: int
    rolled_back: bool
    sidecar: bytes

    @property
    def is_large(self) -> bool:
        """Whether the version was written in batches, and therefore uses the digest format for large tables."""
        return self.name.startswith(LARGE_TABLE_PREFIX)


@dataclass(frozen=True, slots=True)
class AssetView:
    """The schema and name of the view through which DuckDB users query an asset."""

    schema: str
    name: str

    @property
    def sql(self) -> str:
        return f"{quote_identifier(self.schema)}.{quote_identifier(self.name)}"

    @property
    def casefolded_name(self) -> tuple[str, str]:
        """The schema and view name, case-folded because DuckDB compares names case-insensitively."""
        return self.schema.casefold(), self.name.casefold()


def get_asset_view(path: Sequence[str]) -> AssetView:
    """Return the schema and name of the view for the asset whose key is `path`.

    Different assets get different view names, although the names may differ only in case.

    Raises:
        `ConfigError`: if a part of the key cannot be used in a schema or view name.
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
    """Return the quoted, schema-qualified SQL name of the table that stores a version's rows."""
    return f"{quote_identifier(VERSIONS_SCHEMA)}.{quote_identifier(name)}"


def list_table_names(connection: Connection) -> set[str]:
    """Return the names of the existing tables that store versions' rows.

    An entry in `comity.versions` may refer to a table that no longer exists.
    """
    sql = (
        "SELECT table_name FROM duckdb_tables() WHERE database_name = current_database() AND schema_name = ?"
    )
    return {str(name) for (name,) in fetch_all_rows(connection, sql, VERSIONS_SCHEMA)}


def has_version_tables(connection: Connection) -> bool:
    """Check whether the database contains Comity's version-tracking tables.

    Raises:
        `FileError`: if the tables use an unsupported format, as written by a newer release of Comity.
    """
    count = fetch_all_rows(
        connection,
        "SELECT count(*) FROM duckdb_tables() WHERE database_name = current_database()"
        " AND schema_name = ? AND table_name IN ('form', 'versions')",
        COMITY_SCHEMA,
    )
    if count != [(2,)]:
        return False
    format_rows = fetch_all_rows(connection, f"SELECT max(form) FROM {COMITY_SCHEMA}.form")  # noqa: S608  # the name is a constant
    if format_rows != [(FORMAT_VERSION,)]:
        raise FileError(
            f"The database uses format version {format_rows[0][0]}, but this version of Comity supports only format"
            f" version {FORMAT_VERSION}. Upgrade Comity."
        )
    return True


def create_version_tables(connection: Connection) -> None:
    """Create Comity's version-tracking tables if they don't exist.

    Raises:
        `FileError`: if the tables already exist in an unsupported format.
    """
    if has_version_tables(connection):
        return
    connection.execute(_CREATE_TABLES_SQL)
    connection.execute(f"INSERT INTO {COMITY_SCHEMA}.form VALUES (?)", [FORMAT_VERSION])  # noqa: S608  # the name is a constant


def list_partition_versions(
    connection: Connection, slot: AssetPartition, *, sidecars: bool = True
) -> list[VersionEntry]:
    """Return all versions of a partition: staged versions first (oldest first), then committed versions by number.

    The version-tracking tables must exist (see `has_version_tables` and `create_version_tables`).

    Args:
        sidecars: whether to load each version's signed records. Doing so makes DuckDB read the signed records of all
            other partitions too.

    Raises:
        `FileError`: if `comity.versions` contains a row that Comity didn't write.
    """
    rows = fetch_all_rows(
        connection,
        f"SELECT {_COLUMNS}, {_SIDECAR_SQL if sidecars else _EMPTY_SIDECAR_SQL} FROM {COMITY_SCHEMA}.versions"  # noqa: S608  # the names are constants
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
    """Iterate over every row of `comity.versions`. The connection can't run other queries during the iteration."""
    columns = f"{_COLUMNS}, coalesce({_SIDECAR_SQL}, {_EMPTY_SIDECAR_SQL})"
    rows = connection.execute(f"SELECT {columns} FROM {COMITY_SCHEMA}.versions")  # noqa: S608  # the names are constants
    return (VersionEntry(*row) for row in iter(rows.fetchone, None))


def list_staged_partitions(connection: Connection, asset: str) -> set[str]:
    """Return the keys of an asset's partitions that have staged versions that are not yet committed."""
    rows = fetch_all_rows(
        connection,
        f"SELECT partition FROM {COMITY_SCHEMA}.versions"  # noqa: S608  # the name is a constant
        " WHERE asset = ? GROUP BY partition, name HAVING max(number) = 0",
        asset,
    )
    return {str(partition) for (partition,) in rows}


def list_asset_tables(connection: Connection, asset: str, *, partitioned: bool) -> dict[str, int]:
    """Map the tables of an asset's partitioned or unpartitioned versions to when they were staged, in milliseconds.

    The version-tracking tables must exist.
    """
    rows = fetch_all_rows(
        connection,
        f"SELECT name, staged_at FROM {COMITY_SCHEMA}.versions WHERE asset = ? AND (partition <> '') = ?",  # noqa: S608  # the name is a constant
        asset,
        partitioned,
    )
    existing = list_table_names(connection) if rows else set[str]()
    return {str(name): int(staged_at) for name, staged_at in rows if name in existing}


def require_view_name_available(
    connection: Connection, slot: AssetPartition, staged_after_ms: int, *, tables_exist: bool = False
) -> None:
    """Check that the name of an asset's view doesn't conflict with another asset, table, or view.

    Args:
        staged_after_ms: a cutoff time. An asset that has only uncommitted versions counts as a conflict if one of them
            was written since this time, because that version may still be committed.
        tables_exist: whether Comity's version-tracking tables are already known to exist.

    Raises:
        `ConfigError`: if the name is used by another asset, or by a table or view that Comity didn't create.
    """
    view = get_asset_view(slot.path)
    committed: dict[str, bool] = {}
    if tables_exist or has_version_tables(connection):
        rows = fetch_all_rows(
            connection,
            f"SELECT asset, max(number) > 0 FROM {COMITY_SCHEMA}.versions"  # noqa: S608  # the name is a constant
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
    """Check whether a table already has the name of `view`. With `include_views`, check existing views too."""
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
    """Write an Arrow table or record batch reader to a new database table, and return the new table's name.

    No view exposes the new table yet.
    """
    name = f"{kind}{secrets.token_hex(_RANDOM_BYTES)}"
    if getattr(table, "num_rows", 0) > _ROW_GROUP_SIZE:
        use_all_cores(connection)
    connection.register("comity_incoming", table)
    connection.execute(f"CREATE TABLE {quote_version_table(name)} AS SELECT * FROM comity_incoming")  # noqa: S608  # Comity generates the name
    # Don't use `finally`. If the statement fails, the connection is closed anyway, and a second error would hide the
    # first.
    connection.unregister("comity_incoming")
    return name


def save_original_types(connection: Connection, name: str, types: str) -> None:
    """Save a version's original column types as the comment on its database table."""
    connection.execute(f"COMMENT ON TABLE {quote_version_table(name)} IS {quote_literal(types)}")


def read_original_types(connection: Connection, name: str) -> str:
    """Return the original column types saved by `save_original_types`, or an empty string if none were saved."""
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
    """Insert a row into `comity.versions` that registers a table as a staged version of a partition."""
    connection.execute(
        f"INSERT INTO {COMITY_SCHEMA}.versions VALUES (?, ?, ?, ?, 0, FALSE, ''::BLOB, ?, 0)",  # noqa: S608  # the name is a constant
        [name, slot.name, slot.partition, digest, now_ms],
    )


def read_all_rows(connection: Connection, source: str) -> Any:
    """Read the table with the SQL name `source` into an Arrow table, preserving the order of its rows.

    Raises:
        `FileError`: if the table is too large to load into memory.
    """
    relation = connection.sql(f"SELECT * FROM {source}")  # noqa: S608  # the name is quoted
    ((rows,),) = fetch_all_rows(connection, f"SELECT count(*) FROM {source}")  # noqa: S608  # the name is quoted
    # Each cell takes at least one byte, so this detects an oversized table before reading it.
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
    """Commit a staged version by giving it a version number, which normally makes it the current version.

    If a later version is already current, it stays current, and the staged version gets a lower number. Besides the
    current version, only `retain_count` earlier versions are kept.

    This function adds an entry for the committed version to `comity.versions`, and leaves the staged entry in place.
    The caller must call `recreate_view` afterward.

    Args:
        versions: the partition's committed versions.
    """
    staged = parse_generation(version.sidecar)
    newest = parse_generation(versions[-1].sidecar) if versions else None
    number = compute_next_version_number(versions[-1].number if versions else 0, staged)
    rolled_back = False
    if staged is not None and newest is not None and (newest == staged or newest.is_later_than(staged)):
        number = staged.number
        for duplicate in (entry for entry in versions if parse_generation(entry.sidecar) == staged):
            # This version is already committed, but its rows may have been modified since, so replace the entry.
            number = duplicate.number
            rolled_back = duplicate.rolled_back
            delete_entry(connection, duplicate.name, duplicate.number)
    connection.execute(
        f"INSERT INTO {COMITY_SCHEMA}.versions SELECT name, asset, partition, digest, ?, ?, ?, staged_at, ?"  # noqa: S608  # the name is a constant
        f" FROM {COMITY_SCHEMA}.versions WHERE name = ? AND number = 0",
        [number, rolled_back, version.sidecar, now_ms, version.name],
    )
    if versions:
        _prune_old_versions(connection, slot, retain_count)


def restore_version(
    connection: Connection, slot: AssetPartition, version: VersionEntry, retain_count: int
) -> None:
    """Make an earlier version current again, and mark the versions after it as rolled back."""
    connection.execute(
        f"UPDATE {COMITY_SCHEMA}.versions SET rolled_back = number > ?"  # noqa: S608  # the name is a constant
        " WHERE asset = ? AND partition = ? AND number >= ?",
        [version.number, slot.name, slot.partition, version.number],
    )
    recreate_view(connection, slot)
    _prune_old_versions(connection, slot, retain_count)


def _prune_old_versions(connection: Connection, slot: AssetPartition, retain_count: int) -> None:
    """Delete a partition's oldest versions, keeping the current version and `retain_count` earlier ones.

    Rolled-back versions are counted separately, so up to `retain_count` of them are kept as well.
    """
    versions = [entry for entry in list_partition_versions(connection, slot, sidecars=False) if entry.number]
    previous = [entry for entry in versions if not entry.rolled_back][:-1]
    for group in (previous, [entry for entry in versions if entry.rolled_back]):
        for version in group[: max(0, len(group) - retain_count)]:
            # The version also has a staged entry if its writer was killed and another process committed it.
            for number in (version.number, 0):
                delete_entry(connection, version.name, number)


def delete_entry(connection: Connection, name: str, number: int = 0) -> None:
    """Delete a version's row from `comity.versions`, and drop its table if no other row refers to the table.

    A missing row is not an error.
    """
    connection.execute(f"DELETE FROM {COMITY_SCHEMA}.versions WHERE name = ? AND number = ?", [name, number])  # noqa: S608  # the name is a constant
    if not fetch_all_rows(connection, f"SELECT 1 FROM {COMITY_SCHEMA}.versions WHERE name = ? LIMIT 1", name):  # noqa: S608  # the name is a constant
        connection.execute(f"DROP TABLE IF EXISTS {quote_version_table(name)}")


def delete_abandoned_entries(
    connection: Connection, slot: AssetPartition, name: str, staged_before_ms: int
) -> None:
    """Delete a partition's staged versions that were staged before `staged_before_ms`.

    If `name` is not empty, only the version with that table name is considered.
    """
    old = fetch_all_rows(
        connection,
        f"SELECT name FROM {COMITY_SCHEMA}.versions"  # noqa: S608  # the name is a constant
        " WHERE ? IN ('', name) AND asset = ? AND partition = ? AND number = 0 AND staged_at < ?",
        name,
        slot.name,
        slot.partition,
        staged_before_ms,
    )
    for (old_name,) in old:
        delete_entry(connection, str(old_name))


def recreate_view(connection: Connection, slot: AssetPartition) -> None:
    """Create or replace an asset's view so that it shows the current version of each partition."""
    view = get_asset_view(slot.path)
    if _is_view_name_taken(connection, view, include_views=False):
        # Someone has created a table with this name since the version was staged. The version remains valid for all
        # readers that don't use the view, and the next write reports the conflict.
        return
    connection.execute(f"CREATE SCHEMA IF NOT EXISTS {quote_identifier(view.schema)}")
    connection.execute(f"CREATE OR REPLACE VIEW {view.sql} AS {_build_view_query(connection, slot)}")


def _build_view_query(connection: Connection, slot: AssetPartition) -> str:
    current_tables = fetch_all_rows(
        connection,
        f"WITH counts AS (SELECT partition, arg_max(name, number) AS name FROM {COMITY_SCHEMA}.versions"  # noqa: S608  # the name is a constant
        " WHERE asset = ? AND number > 0 AND NOT rolled_back AND (partition = '') = ? GROUP BY partition)"
        # Skip dropped tables, so that a missing table affects only its own partition.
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
        return f"SELECT * FROM {quote_version_table(names[0])}"  # noqa: S608  # the name is quoted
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
        f"SELECT {quote_literal(str(partition))} AS {PARTITION_COLUMN}, * FROM {quote_version_table(str(name))}"  # noqa: S608  # all values are quoted
        for partition, name in current_tables
    )


def _build_error_query(message: str) -> str:
    return f"SELECT error({quote_literal(message)}) AS {PARTITION_COLUMN}"

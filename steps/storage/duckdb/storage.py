"""Implements the DuckDB store's operations: staging, verifying, committing, and reading asset versions.

Each version has its own table in a single database file, and a view exposes the current version. The store can also
import a `WrittenTable`, which a step wrote to a separate database.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final

from comity.node.client.step_schemas import DatasetLocation
from comity.protocol.errors import ConfigError
from comity.steps.enforcement.checking import TableToCheck, require_within_permit, wrap_arrow_table
from comity.steps.enforcement.nested_fields import require_no_unrestrictable_columns
from comity.steps.enforcement.obligations import is_withholding_data, with_obligations_satisfied
from comity.steps.storage.dataset_names import build_table_dataset_name
from comity.steps.storage.declared_columns import DeclaredColumns, validate_declared_columns
from comity.steps.storage.disk.asset_folder import ABANDONED_AFTER_S, ISOLATED_FOLDER, STAGED_VERSIONS_MAX
from comity.steps.storage.duckdb import large_tables as duckdb_large
from comity.steps.storage.duckdb import versions as duckdb_versions
from comity.steps.storage.duckdb.connection import (
    BUSY_MAX_S,
    Connection,
    get_catalog_name,
    open_duckdb,
    run_in_transaction,
    translate_duckdb_errors,
)
from comity.steps.storage.duckdb.large_tables import StoredTable
from comity.steps.storage.duckdb.versions import (
    COMITY_SCHEMA,
    DEFAULT_SCHEMA,
    PARTITION_COLUMN,
    VERSIONS_SCHEMA,
    VersionEntry,
    get_asset_view,
    list_partition_versions,
    quote_version_table,
    read_all_rows,
)
from comity.steps.storage.generations import parse_generation
from comity.steps.storage.interfaces import (
    BATCH_BYTES,
    BATCH_VERSIONS_MAX,
    AssetPartition,
    FileError,
    FileMissingError,
    LeftoverData,
    MeasuredVersion,
    Storage,
    StoredVersion,
)
from comity.steps.tables.duckdb_types import (
    quote_identifier,
    require_lossless_arrow_types,
    with_relation_type_markers,
)
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

if TYPE_CHECKING:
    from comity.node.client import PermittedOutput
    from comity.steps.storage.disk.large_files import ContentWriter
    from comity.steps.tables.arrow import Table
    from comity.steps.tables.batches import BatchedTable
    from comity.steps.tables.digest import TableDigest
    from comity.steps.tables.parquet_batches import ParquetTable

_ABANDONED_AFTER_MS: Final = ABANDONED_AFTER_S * 1_000


@dataclass(frozen=True, slots=True)
class WrittenTable:
    """A table that a step wrote to a separate DuckDB database. Return this from the step's function to use that table.

    ```python
    @dg.asset
    def wards() -> WrittenTable:
        with duckdb.connect("scratch.duckdb") as connection:
            connection.execute("create or replace table wards as select * from 'wards.csv'")
        return WrittenTable("scratch.duckdb", "wards")
    ```

    Comity copies the table to a staging area and checks it against the permit. Comity never removes data from the
    table, so if it contains more than the permit allows, the whole table is discarded.

    Your function must close the database before it returns, so that Comity can open it for reading. Cast any UHUGEINT,
    TIMETZ, and BIT columns to another type first.
    """

    path: Path | str
    table: str
    schema: str = DEFAULT_SCHEMA


@dataclass(frozen=True, slots=True)
class PreparedTable:
    """A table that is ready to be written to DuckDB as a staged (not yet committed) version.

    A small table has been converted to the types that the database stores. A large table is left unchanged.

    Attributes:
        types: the table's original column types, serialized. A large table's types are known only after the table is
            written.
        permit_violation: an error that explains how the table contains more than its permit allows. If this is set, no
            rows are written.
        restricted: always `None`. The file store uses this attribute to report data that it removed from a table that
            the step wrote directly, but the DuckDB store never removes such data.
    """

    table: Table | BatchedTable
    types: str = ""
    permit_violation: UnwritableError | None = None
    restricted: None = None

    @property
    def size(self) -> int:
        # A large table has no `nbytes`. Report the batch limit, so that no further version is added to its batch.
        return int(getattr(self.table, "nbytes", BATCH_BYTES))


@dataclass(frozen=True, slots=True)
class StagedTable:
    """A new version's database table, which no view exposes yet, and the digest of the rows written to it.

    If `permit_violation` is set, it explains why nothing was written. In that case the table doesn't exist, and
    `digest` is the digest of the rows that the step produced.
    """

    slot: AssetPartition
    name: str
    digest: TableDigest
    permit_violation: UnwritableError | None = None


@dataclass(frozen=True, slots=True)
class LoadedTable:
    """An asset version that was read from DuckDB in one pass: its rows, digest, and `comity.versions` entry.

    Attributes:
        table: the rows. For a large version, this is a temporary copy that is private to this process, or `None` if
            only the digest was requested.
        types: the serialized column types that the table had before it was stored. The copy of a large version already
            has these types.
    """

    version: VersionEntry
    table: Table | ParquetTable | None
    digest: TableDigest
    types: str

    def to_typed_table(self) -> object:
        """Return the table with the column types that it had before it was stored in the database."""
        from comity.steps.tables.original_types import restore_original_types

        return self.table if self.version.is_large else restore_original_types(self.table, self.types)


@dataclass(frozen=True, slots=True)
class _Transaction:
    """An open DuckDB transaction, with the state that the operations inside it share."""

    connection: Connection
    checked_assets: set[tuple[str, ...]] = field(default_factory=set[tuple[str, ...]])
    """The keys of the assets whose names have already been checked for conflicts."""
    stale_views: dict[tuple[str, ...], AssetPartition] = field(
        default_factory=dict[tuple[str, ...], AssetPartition]
    )
    """The assets whose views must be recreated before the commit, each with one of its partitions."""


@dataclass(frozen=True, slots=True)
class _ReadAheadBuffer:
    """A buffer that lists the partitions that a step is about to read, and holds the versions prefetched for them.

    A prefetched version is removed from the buffer when it is read.
    """

    pending: list[AssetPartition]
    loaded: dict[AssetPartition, LoadedTable | None] = field(
        default_factory=dict[AssetPartition, "LoadedTable | None"]
    )


@dataclass(frozen=True, slots=True)
class DuckDBStorage(Storage[PreparedTable, StagedTable]):
    """Storage for asset versions as tables in a DuckDB database file.

    Attributes:
        versions: the number of previous versions to retain for each partition.
        busy_max_s: the number of seconds to wait while another process has the database open.
        group: whether the database file's Unix group may read it.
        active_transaction: the transaction that all operations share inside `Storage.open_batch`, if any.
        read_ahead: the prefetch buffer that `Storage.with_expected_reads` sets up, if any.
        leftover_counts: for each asset that this object has committed, the number of tables from before its
            partitioning changed. They are counted during the commit, because opening the database again is slow.
    """

    path: Path
    versions: int = 0
    busy_max_s: float = BUSY_MAX_S
    group: bool = False
    active_transaction: _Transaction | None = field(default=None, repr=False, compare=False)
    read_ahead: _ReadAheadBuffer | None = field(default=None, repr=False, compare=False)
    leftover_counts: dict[str, int] = field(default_factory=dict[str, int], repr=False, compare=False)

    def with_isolated_storage(self, folder: str) -> DuckDBStorage:
        path = self.path.parent / ISOLATED_FOLDER / folder / self.path.name
        return replace(self, path=path, versions=0, group=False, read_ahead=None, leftover_counts={})

    def get_dataset_location(self, slot: AssetPartition) -> DatasetLocation | None:
        view = get_asset_view(slot.path)
        return build_table_dataset_name(
            f"duckdb://{self.path.absolute()}", self.path.stem, view.schema, view.name
        )

    def with_expected_reads(self, slots: Sequence[AssetPartition]) -> DuckDBStorage:
        return replace(self, read_ahead=_ReadAheadBuffer(list(slots)))

    @contextmanager
    def open_batch(self) -> Generator[DuckDBStorage]:
        with self._open_transaction() as txn:
            yield replace(self, active_transaction=txn)

    def require_valid_names(self, *slots: AssetPartition) -> None:
        for slot in slots:
            if not slot.partition.isprintable():
                raise ConfigError(
                    f"The partition key {slot.partition[:80]!r} contains non-printable characters, which"
                    " cannot be used in a view."
                )
            self._require_distinct_catalog_name(slot)
        if self.path.exists():
            with self._open_connection(writes=False) as connection:
                for slot in {slot.path: slot for slot in slots}.values():
                    duckdb_versions.require_view_name_available(
                        connection, slot, _get_current_time_ms() - _ABANDONED_AFTER_MS
                    )

    def filter_possibly_staged(self, slots: Sequence[AssetPartition]) -> list[AssetPartition]:
        if not self.path.exists():
            return []
        with self._open_connection(writes=False) as connection:
            if not duckdb_versions.has_version_tables(connection):
                return []
            staged = {
                name: duckdb_versions.list_staged_partitions(connection, name)
                for name in {slot.name for slot in slots}
            }
        return [slot for slot in slots if slot.partition in staged[slot.name]]

    def find_leftover_data(self, slot: AssetPartition) -> LeftoverData | None:
        if (count := self.leftover_counts.get(slot.name)) is None:
            with self._open_connection(writes=False) as connection:
                count = _count_leftover_tables(connection, slot)
        tables = "1 table" if count == 1 else f"{count:,} tables"
        location = f"{self.path} ({tables} in the schema {VERSIONS_SCHEMA})"
        return LeftoverData(self.path, location) if count else None

    def prepare(self, table: Table | BatchedTable) -> PreparedTable:
        from comity.steps.tables.batches import to_batches_if_large
        from comity.steps.tables.digest import cast_to_canonical_types
        from comity.steps.tables.original_types import serialize_column_types

        large = to_batches_if_large(table)
        plain = cast_to_canonical_types(table if large is None else large.schema.empty_table())
        names = [str(name) for name in plain.column_names]
        folded = {name.casefold() for name in names}
        if not names or len(folded) != len(names) or not all(names) or PARTITION_COLUMN in folded:
            message = (
                "A database table needs at least one column. Column names must be non-empty, unique"
                f" regardless of case, and different from {PARTITION_COLUMN}."
            )
            raise build_unwritable_error("columns_not_named", message)
        return PreparedTable(plain, serialize_column_types(table)) if large is None else PreparedTable(large)

    def import_written_table(
        self, written: WrittenTable, permitted: PermittedOutput | None = None
    ) -> PreparedTable:
        from comity.steps.enforcement.restriction import iter_nested_columns, restrict_table
        from comity.steps.tables.batches import BatchedTable, collect_table, read_first_batches

        path = Path(written.path)
        if not path.exists():
            raise FileError(
                f"{path} does not exist. A function that returns this path must write the file first."
            )
        source = f"{quote_identifier(written.schema)}.{quote_identifier(written.table)}"
        with open_duckdb(path, writes=False, busy_max_s=self.busy_max_s) as connection:
            relation = connection.sql(f"SELECT * FROM {source}")  # noqa: S608  # the name is quoted
            require_lossless_arrow_types(relation)
            table = StoredTable(connection, source)
            schema = table.schema
            rows = table.iter_batches()
            first, rest = read_first_batches(rows)
            if rest is None or path.resolve() == self.path.resolve():
                cells = collect_table(BatchedTable(schema, chain(first, rows)))
            else:
                # Close the reader to free the connection for the next query.
                rows.close()
                cells = BatchedTable(schema, self._iter_written_batches(path, source))
            if permitted is None:
                return self.prepare(cells)
            try:
                require_within_permit(TableToCheck(schema.names, table.iter_batches, "written"), permitted)
            except UnwritableError as exc:
                # Never write this table, because rows remain in a database file even after their table is dropped.
                return replace(self.prepare(cells), permit_violation=exc)
            require_no_unrestrictable_columns(
                iter_nested_columns(with_relation_type_markers(schema.empty_table(), relation).schema),
                permitted,
            )
        # Rebuild the table if data is withheld, because an enum type also lists values that appear in no row.
        return self.prepare(
            restrict_table(cells, with_obligations_satisfied(permitted)).table
            if is_withholding_data(permitted)
            else cells
        )

    def _iter_written_batches(self, path: Path, source: str) -> Iterator[Table]:
        """Yield batches of a table that a step wrote to another database, which stays open during the iteration."""
        with open_duckdb(path, writes=False, busy_max_s=self.busy_max_s) as connection:
            yield from StoredTable(connection, source).iter_batches()

    def stage(self, slot: AssetPartition, prepared: PreparedTable) -> StagedTable:
        self._require_distinct_catalog_name(slot)
        if prepared.permit_violation is not None:
            return StagedTable(slot, "", _compute_digest(prepared.table), prepared.permit_violation)
        now_ms = _get_current_time_ms()
        with self._open_transaction() as txn:
            if slot.path not in txn.checked_assets:
                duckdb_versions.require_view_name_available(
                    txn.connection, slot, now_ms - _ABANDONED_AFTER_MS, tables_exist=True
                )
                txn.checked_assets.add(slot.path)
            name, digest = _write_table(txn.connection, prepared)
            duckdb_versions.add_staged_entry(txn.connection, slot, name, digest.digest, now_ms)
        return StagedTable(slot, name, digest)

    def verify(
        self, staged: StagedTable, permitted: PermittedOutput, declared: DeclaredColumns
    ) -> MeasuredVersion:
        from comity.steps.tables.digest import TABLE_MEDIA_TYPE, compute_table_digest

        if staged.permit_violation is not None:
            raise staged.permit_violation
        with self._open_connection(writes=False) as connection:
            if staged.digest.media_type != TABLE_MEDIA_TYPE:
                # A large table is not hashed again here. The next reader detects any change made since it was written.
                stored = StoredTable(connection, quote_version_table(staged.name))
                result = TableToCheck(stored.schema.names, stored.iter_batches)
                return _verify_and_measure(staged, result, stored, permitted, declared)
            table = read_all_rows(connection, quote_version_table(staged.name))
        if compute_table_digest(table) != staged.digest:
            # Someone else has modified the table since it was written.
            raise build_unwritable_error(
                "staged_bytes_changed", "The staged data was modified after it was written."
            )
        return _verify_and_measure(staged, wrap_arrow_table(table), table, permitted, declared)

    def measure_staged(self, staged: StagedTable) -> MeasuredVersion:
        return MeasuredVersion(staged.digest.digest, staged.digest.size, staged.digest.media_type, 0, [])

    def create_shared_file_writer(self, staged: StagedTable, prepared: PreparedTable) -> ContentWriter:
        from comity.steps.tables.batches import BatchedTable
        from comity.steps.tables.original_types import restore_original_types
        from comity.steps.tables.parquet_batches import write_parquet_table

        def write(file: BinaryIO) -> None:
            if not isinstance(prepared.table, BatchedTable):
                write_parquet_table(restore_original_types(prepared.table, prepared.types), file)
                return
            with self._open_connection(writes=False) as connection:
                stored = StoredTable(connection, quote_version_table(staged.name))
                write_parquet_table(BatchedTable(stored.schema, stored.iter_batches()), file)

        return write

    def commit_version(self, slot: AssetPartition, staged: StagedTable, sidecar: bytes) -> None:
        with self._open_transaction() as txn:
            is_committed = self._commit_version(txn, slot, staged.name, sidecar)
            duckdb_versions.delete_entry(txn.connection, staged.name)
        if not is_committed:
            raise FileError(f"The staged data for {slot.describe()} is no longer in {self.path}.")

    def write_ungoverned(self, slot: AssetPartition, prepared: PreparedTable) -> None:
        # No policy applies, so no record refers to the staged versions, and old ones are safe to delete.
        self._delete_abandoned(slot, "")
        self.commit_version(slot, self.stage(slot, prepared), b"")

    def commit_recovered_version(
        self, slot: AssetPartition, staged: StoredVersion[LoadedTable], sidecar: bytes
    ) -> None:
        name = staged.content.version.name
        with self._open_transaction() as txn:
            self._commit_version(txn, slot, name, sidecar)
            duckdb_versions.delete_abandoned_entries(
                txn.connection, slot, name, _get_current_time_ms() - _ABANDONED_AFTER_MS
            )

    def _commit_version(self, txn: _Transaction, slot: AssetPartition, name: str, sidecar: bytes) -> bool:
        """Commit the uncommitted version whose rows are in the table `name`, and return whether that succeeded.

        The result is also true if the version was already committed, or if a later version has superseded it.
        """
        new = parse_generation(sidecar)
        versions = list_partition_versions(txn.connection, slot, sidecars=False)
        last = max((entry.number for entry in versions), default=0)
        if [entry.number for entry in versions if entry.name == name] != [0] or (new and new.number <= last):
            # This version or a later one may already be committed. Load the other versions' sidecars to find out.
            versions = list_partition_versions(txn.connection, slot)
        if any(entry.number and (entry.name, entry.sidecar) == (name, sidecar) for entry in versions):
            return True
        staged = next((entry for entry in versions if entry.name == name and not entry.number), None)
        if staged is None:
            committed = (parse_generation(entry.sidecar) for entry in versions if entry.number)
            return new is not None and any(
                old and (old == new or old.is_later_than(new)) for old in committed
            )
        numbered = [entry for entry in versions if entry.number]
        version = replace(staged, sidecar=sidecar)
        duckdb_versions.commit_version(
            txn.connection, slot, numbered, version, self.versions, _get_current_time_ms()
        )
        txn.stale_views[slot.path] = slot
        return True

    def restore_version(self, slot: AssetPartition, digest: str) -> bool:
        if not self.path.exists():
            return False
        with self._open_connection(writes=True) as connection:
            versions = [
                version for version in _list_versions_if_initialized(connection, slot) if version.number
            ]
            newest_first = versions[::-1]
            # Several versions can have the same rows, so prefer a version that was not rolled back.
            for version in sorted(newest_first, key=lambda version: version.rolled_back):
                if version.digest != digest or not version.sidecar:
                    continue
                # A version cannot be restored if its table has been dropped or modified.
                loaded = self._try_read_version(connection, version)
                if loaded is None or loaded.digest.digest != digest:
                    continue
                if version is not _find_current_version(versions):
                    with run_in_transaction(connection):
                        duckdb_versions.restore_version(connection, slot, version, self.versions)
                return True
        return False

    def delete_if_abandoned(self, slot: AssetPartition, staged: StoredVersion[LoadedTable]) -> None:
        self._delete_abandoned(slot, staged.content.version.name)

    def _delete_abandoned(self, slot: AssetPartition, name: str) -> None:
        """Delete staged versions that are so old that the write that created them can't still be running.

        If `name` is given, only the version stored in that table is considered. Otherwise, all of the partition's
        staged versions are.
        """
        with self._open_transaction() as txn:
            duckdb_versions.delete_abandoned_entries(
                txn.connection, slot, name, _get_current_time_ms() - _ABANDONED_AFTER_MS
            )

    def discard(self, staged: StagedTable) -> None:
        if staged.permit_violation is not None:
            return
        with self._open_transaction() as txn:
            duckdb_versions.delete_entry(txn.connection, staged.name)

    def release_staged(self, staged: StagedTable) -> None:
        """Do nothing, because the database doesn't track whether a staged version's writer is still running."""

    def read_current(self, slot: AssetPartition, description: str) -> StoredVersion[LoadedTable]:
        loaded = self.load_current_table(slot)
        if loaded is None:
            raise FileMissingError(
                f"There is no version of {description} in {self.path} yet. Materialize it, or wait for its step to"
                " finish."
            )
        return self._to_stored_version(loaded)

    def _to_stored_version(self, loaded: LoadedTable) -> StoredVersion[LoadedTable]:
        digest = loaded.digest
        location = f"{loaded.version.name} in {self.path}"
        return StoredVersion(
            loaded, digest.digest, digest.size, location, loaded.version.sidecar, digest.media_type
        )

    def load_current_table(self, slot: AssetPartition) -> LoadedTable | None:
        """Read the current version of a partition, or return `None` if the partition has no version.

        If read-ahead is enabled, the partitions that are expected next are prefetched on the same connection.

        Raises:
            `FileError`: if the database cannot be read.
            `UnwritableError`: if the version's table has a column type that versions don't support.
        """
        if self.read_ahead is not None and slot in self.read_ahead.loaded:
            return self.read_ahead.loaded.pop(slot)
        if not self.path.exists():
            return None
        with self._open_connection(writes=False) as connection:
            loaded = _read_current(connection, slot, self.path.parent)
            if self.read_ahead is not None:
                self._read_ahead(connection, self.read_ahead, slot)
            return loaded

    def _read_ahead(self, connection: Connection, buffer: _ReadAheadBuffer, after: AssetPartition) -> None:
        if after in buffer.pending:
            del buffer.pending[: buffer.pending.index(after) + 1]
        size = 0
        while buffer.pending and len(buffer.loaded) < BATCH_VERSIONS_MAX and size < BATCH_BYTES:
            slot = buffer.pending.pop(0)
            try:
                with translate_duckdb_errors(self.path):
                    loaded = _read_current(connection, slot, self.path.parent)
            except (FileError, UnwritableError):
                # Stop prefetching. The error is raised again when this partition is actually requested.
                return
            buffer.loaded[slot] = loaded
            size += loaded.digest.size if loaded is not None else 0

    def iter_staged_versions(self, slot: AssetPartition) -> Iterator[StoredVersion[LoadedTable]]:
        """Yield a partition's most recent staged but uncommitted versions, skipping missing or unreadable versions.

        Small versions are read several at a time, because opening the database takes longer than reading them.
        """
        remaining: list[VersionEntry] | None = None
        while self.path.exists() and remaining != []:
            tables = list[LoadedTable]()
            size = 0
            with self._open_connection(writes=False) as connection:
                staged = _filter_uncommitted(_list_versions_if_initialized(connection, slot))
                remaining = (
                    staged[-STAGED_VERSIONS_MAX:]
                    if remaining is None
                    else [entry for entry in remaining if entry in staged]
                )
                while remaining and size < BATCH_BYTES:
                    loaded = self._try_read_version(connection, remaining.pop(0))
                    if loaded is not None:
                        tables.append(loaded)
                        size += loaded.digest.size
            yield from map(self._to_stored_version, tables)

    def _try_read_version(self, connection: Connection, version: VersionEntry) -> LoadedTable | None:
        try:
            with translate_duckdb_errors(self.path):
                return _read_version(connection, version, None)
        except (FileError, UnwritableError):
            return None

    def _require_distinct_catalog_name(self, slot: AssetPartition) -> None:
        """Raise `ConfigError` if the database file has the same name as a schema that the store needs.

        Those schemas are the one for the asset's view and Comity's own. DuckDB names a database's catalog after its
        file, and would confuse the catalog with a schema of the same name.
        """
        schema = get_asset_view(slot.path).schema
        catalog = get_catalog_name(self.path)
        for name in (COMITY_SCHEMA, VERSIONS_SCHEMA, schema):
            if name.casefold() == catalog.casefold():
                raise ConfigError(
                    f"Cannot store {slot.name} in {self.path.name}. DuckDB names the database {catalog}"
                    f" after its file, which conflicts with the schema {name}. Rename the file."
                )

    def _open_connection(self, *, writes: bool) -> Any:
        if self.active_transaction is not None:
            return nullcontext(self.active_transaction.connection)
        return open_duckdb(self.path, writes=writes, busy_max_s=self.busy_max_s, group=self.group)

    @contextmanager
    def _open_transaction(self) -> Generator[_Transaction]:
        """Open a transaction for one operation, or reuse the shared transaction inside `Storage.open_batch`."""
        if self.active_transaction is not None:
            yield self.active_transaction
            return
        with self._open_connection(writes=True) as connection, run_in_transaction(connection):
            duckdb_versions.create_version_tables(connection)
            txn = _Transaction(connection)
            yield txn
            for slot in txn.stale_views.values():
                duckdb_versions.recreate_view(connection, slot)
                self.leftover_counts[slot.name] = _count_leftover_tables(connection, slot)


def _count_leftover_tables(connection: Connection, slot: AssetPartition) -> int:
    return len(duckdb_versions.list_asset_tables(connection, slot.name, partitioned=not slot.partition))


def _compute_digest(table: Table | BatchedTable) -> TableDigest:
    from comity.steps.tables.batches import BatchedTable
    from comity.steps.tables.digest import compute_table_digest

    return (
        duckdb_large.compute_large_digest(table)
        if isinstance(table, BatchedTable)
        else compute_table_digest(table)
    )


def _write_table(connection: Connection, prepared: PreparedTable) -> tuple[str, TableDigest]:
    """Write a new version's rows to a new database table, and return the table's name and digest."""
    from comity.steps.tables.batches import BatchedTable

    if isinstance(prepared.table, BatchedTable):
        return duckdb_large.write_large_table(connection, prepared.table)
    with ThreadPoolExecutor(max_workers=1) as executor:
        hashing = executor.submit(_compute_digest, prepared.table)
        name = duckdb_versions.write_rows(connection, prepared.table)
        duckdb_versions.save_original_types(connection, name, prepared.types)
        return name, hashing.result()


def _list_versions_if_initialized(connection: Connection, slot: AssetPartition) -> list[VersionEntry]:
    """Return all versions of a partition, or an empty list if the database has no version-tracking tables."""
    return list_partition_versions(connection, slot) if duckdb_versions.has_version_tables(connection) else []


def _read_current(connection: Connection, slot: AssetPartition, folder: Path) -> LoadedTable | None:
    version = _find_current_version(_list_versions_if_initialized(connection, slot))
    return _read_version(connection, version, folder) if version is not None else None


def _read_version(connection: Connection, version: VersionEntry, folder: Path | None) -> LoadedTable:
    """Read a version's rows from DuckDB, and compute their digest.

    The rows of a large version are copied to a temporary file in the directory `folder`. If `folder` is `None`, a large
    version is hashed without keeping its rows.
    """
    from comity.steps.tables.digest import compute_table_digest

    types = duckdb_versions.read_original_types(connection, version.name)
    if version.is_large:
        table, digest = duckdb_large.read_large_table(connection, version.name, folder, types)
        return LoadedTable(version, table, digest, types)
    table = read_all_rows(connection, quote_version_table(version.name))
    return LoadedTable(version, table, compute_table_digest(table), types)


def _find_current_version(versions: list[VersionEntry]) -> VersionEntry | None:
    return next((entry for entry in reversed(versions) if entry.number and not entry.rolled_back), None)


def _filter_uncommitted(versions: list[VersionEntry]) -> list[VersionEntry]:
    """Return the entries, out of all of a partition's versions, that are staged and have not been committed."""
    committed = {version.name for version in versions if version.number}
    return [version for version in versions if version.name not in committed]


def _verify_and_measure(
    staged: StagedTable,
    result: TableToCheck,
    table: Table,
    permitted: PermittedOutput,
    declared: DeclaredColumns,
) -> MeasuredVersion:
    names = require_within_permit(result, permitted)
    digest = staged.digest
    rows = len(table)
    subjects = validate_declared_columns(result, table.schema, declared)
    return MeasuredVersion(digest.digest, digest.size, digest.media_type, rows, names, subjects=subjects)


def _get_current_time_ms() -> int:
    return time.time_ns() // 1_000_000

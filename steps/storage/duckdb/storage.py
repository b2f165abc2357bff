"""Stages, verifies, promotes and reads versions in the DuckDB store, and takes in a `WrittenTable`.

Each version has its own table in one database file; a view shows the current one.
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
    """A table in the types that the database holds, or a large table as it came.

    Attributes:
        types: the types that it had before, as text. Those of a large table are known when it is written.
        beyond: why the table exceeds its permit. Then none of it is written.
        restricted: nothing is taken out of a table that the work has written.
    """

    table: Table | BatchedTable
    types: str = ""
    permit_violation: UnwritableError | None = None
    restricted: None = None

    @property
    def size(self) -> int:
        # Nothing joins a large table.
        return int(getattr(self.table, "nbytes", BATCH_BYTES))


@dataclass(frozen=True, slots=True)
class StagedTable:
    """The name of a table that no view shows, and the digest of the rows that were written into it.

    `beyond`: why nothing was written. Then there is no such table, and the digest is that of the rows that the work
    made.
    """

    slot: AssetPartition
    name: str
    digest: TableDigest
    permit_violation: UnwritableError | None = None


@dataclass(frozen=True, slots=True)
class LoadedTable:
    """A version as it was read, once: its entry with the sidecar, its rows, and their digest.

    `table`: the rows of a large version are in a copy that only this process has, or None if only the digest is wanted.
    `types`: the types that the table had before the database kept it, as text. A large version has them already.
    """

    version: VersionEntry
    table: Table | ParquetTable | None
    digest: TableDigest
    types: str

    def to_typed_table(self) -> object:
        """The table with the types that it had before the database kept it."""
        from comity.steps.tables.original_types import restore_original_types

        return self.table if self.version.is_large else restore_original_types(self.table, self.types)


@dataclass(frozen=True, slots=True)
class _Transaction:
    """A transaction, and the state that several changes within it share."""

    connection: Connection
    checked_assets: set[tuple[str, ...]] = field(default_factory=set[tuple[str, ...]])
    """The assets whose names were checked."""
    stale_views: dict[tuple[str, ...], AssetPartition] = field(
        default_factory=dict[tuple[str, ...], AssetPartition]
    )
    """One slot of each asset whose view has to be made again."""


@dataclass(frozen=True, slots=True)
class _ReadAheadBuffer:
    """Slots that are about to be read, and versions that were read ahead. Each version is returned once."""

    pending: list[AssetPartition]
    loaded: dict[AssetPartition, LoadedTable | None] = field(
        default_factory=dict[AssetPartition, "LoadedTable | None"]
    )


@dataclass(frozen=True, slots=True)
class DuckDBStorage(Storage[PreparedTable, StagedTable]):
    """Tables in a database file.

    Attributes:
        versions: how many versions before the newest are kept of each slot.
        busy_max_s: how long to wait while another process has the database open.
        group: whether the group of the database can read it.
        change: the transaction that includes all changes, if there is one (`together`).
        ahead: the slots that are read together (`expecting`).
    """

    path: Path
    versions: int = 0
    busy_max_s: float = BUSY_MAX_S
    group: bool = False
    active_transaction: _Transaction | None = field(default=None, repr=False, compare=False)
    read_ahead: _ReadAheadBuffer | None = field(default=None, repr=False, compare=False)

    def with_isolated_storage(self, folder: str) -> DuckDBStorage:
        path = self.path.parent / ISOLATED_FOLDER / folder / self.path.name
        return replace(self, path=path, versions=0, group=False, read_ahead=None)

    def get_dataset_name(self, slot: AssetPartition) -> DatasetLocation | None:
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
            relation = connection.sql(f"SELECT * FROM {source}")  # noqa: S608  # a quoted name
            require_lossless_arrow_types(relation)
            table = StoredTable(connection, source)
            schema, rows = table.schema, table.iter_batches()
            first, rest = read_first_batches(rows)
            if rest is None or path.resolve() == self.path.resolve():
                cells = collect_table(BatchedTable(schema, chain(first, rows)))
            else:
                # The connection has to be free for the next query.
                rows.close()
                cells = BatchedTable(schema, self._iter_written_batches(path, source))
            if permitted is None:
                return self.prepare(cells)
            try:
                require_within_permit(TableToCheck(schema.names, table.iter_batches, "written"), permitted)
            except UnwritableError as exc:
                # Rows stay in a database file even after their table is dropped. So this table is never written.
                return replace(self.prepare(cells), permit_violation=exc)
            require_no_unrestrictable_columns(
                iter_nested_columns(with_relation_type_markers(schema.empty_table(), relation).schema),
                permitted,
            )
        # The type of an enum also lists values that no row has.
        return self.prepare(
            restrict_table(cells, with_obligations_satisfied(permitted)).table
            if is_withholding_data(permitted)
            else cells
        )

    def _iter_written_batches(self, path: Path, source: str) -> Iterator[Table]:
        """The rows of a table in another database, which is open while they are read."""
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
                # The next reader finds out whether somebody else has changed the table since it was written.
                stored = StoredTable(connection, quote_version_table(staged.name))
                result = TableToCheck(stored.schema.names, stored.iter_batches)
                return _verify_and_measure(staged, result, stored, permitted, declared)
            table = read_all_rows(connection, quote_version_table(staged.name))
        if compute_table_digest(table) != staged.digest:
            # Somebody else has changed the table since it was written.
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

    def put_ungoverned(self, slot: AssetPartition, prepared: PreparedTable) -> None:
        # Without a policy, no record covers the staged versions, so old ones can be deleted.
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
        """Put a version in place. Returns whether it is in place, now or before, or a later version has followed it."""
        new = parse_generation(sidecar)
        versions = list_partition_versions(txn.connection, slot, sidecars=False)
        last = max((entry.number for entry in versions), default=0)
        if [entry.number for entry in versions if entry.name == name] != [0] or (new and new.number <= last):
            # The version may be in place already, or a later one may be. The sidecars of the other versions tell.
            versions = list_partition_versions(txn.connection, slot)
        if any(entry.number and (entry.name, entry.sidecar) == (name, sidecar) for entry in versions):
            return True
        staged = next((entry for entry in versions if entry.name == name and not entry.number), None)
        if staged is None:
            committed = (parse_generation(entry.sidecar) for entry in versions if entry.number)
            return new is not None and any(
                old and (old == new or old.is_later_than(new)) for old in committed
            )
        numbered, version = [entry for entry in versions if entry.number], replace(staged, sidecar=sidecar)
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
            # Several versions can have the same rows: prefer one that was not rolled back.
            for version in sorted(newest_first, key=lambda version: version.rolled_back):
                if version.digest != digest or not version.sidecar:
                    continue
                # A version whose table was dropped or changed since cannot be put back.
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
        """Delete a staged version if it is older than any write lasts; without a name, all such of the slot."""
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
        """Do nothing: the database does not record whether the writer of a staged version still runs."""

    def read_current(self, slot: AssetPartition, description: str) -> StoredVersion[LoadedTable]:
        loaded = self.load_current_table(slot)
        if loaded is None:
            raise FileMissingError(
                f"There is no version of {description} in {self.path} yet. Materialize it, or wait for its step to"
                " finish."
            )
        return self._to_stored_version(loaded)

    def _to_stored_version(self, loaded: LoadedTable) -> StoredVersion[LoadedTable]:
        digest, location = loaded.digest, f"{loaded.version.name} in {self.path}"
        return StoredVersion(
            loaded, digest.digest, digest.size, location, loaded.version.sidecar, digest.media_type
        )

    def load_current_table(self, slot: AssetPartition) -> LoadedTable | None:
        """The current version of a slot, read once; None if there is none. The slots expected next are read with it.

        Raises:
            FileError: the database cannot be read.
            UnwritableError: its table has a column type that no version can have.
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
                # The error is raised again when this slot itself is read.
                return
            buffer.loaded[slot] = loaded
            size += loaded.digest.size if loaded is not None else 0

    def iter_staged_versions(self, slot: AssetPartition) -> Iterator[StoredVersion[LoadedTable]]:
        """Small versions are read together, because opening the database takes longer than reading them.

        Versions that are gone or cannot be read are skipped.
        """
        remaining: list[VersionEntry] | None = None
        while self.path.exists() and remaining != []:
            tables, size = list[LoadedTable](), 0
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
        """Refuse a database file with the name of the asset's schema, or of Comity's. DuckDB would confuse them."""
        schema, catalog = get_asset_view(slot.path).schema, get_catalog_name(self.path)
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
        """Open a transaction for one change, or use the transaction of `together`."""
        if self.active_transaction is not None:
            yield self.active_transaction
            return
        with self._open_connection(writes=True) as connection, run_in_transaction(connection):
            duckdb_versions.create_version_tables(connection)
            txn = _Transaction(connection)
            yield txn
            for slot in txn.stale_views.values():
                duckdb_versions.recreate_view(connection, slot)


def _compute_digest(table: Table | BatchedTable) -> TableDigest:
    from comity.steps.tables.batches import BatchedTable
    from comity.steps.tables.digest import compute_table_digest

    return (
        duckdb_large.compute_large_digest(table)
        if isinstance(table, BatchedTable)
        else compute_table_digest(table)
    )


def _write_table(connection: Connection, prepared: PreparedTable) -> tuple[str, TableDigest]:
    """Write the rows of a new version. Returns the name of its table, and its digest."""
    from comity.steps.tables.batches import BatchedTable

    if isinstance(prepared.table, BatchedTable):
        return duckdb_large.write_large_table(connection, prepared.table)
    with ThreadPoolExecutor(max_workers=1) as executor:
        hashing = executor.submit(_compute_digest, prepared.table)
        name = duckdb_versions.write_rows(connection, prepared.table)
        duckdb_versions.save_original_types(connection, name, prepared.types)
        return name, hashing.result()


def _list_versions_if_initialized(connection: Connection, slot: AssetPartition) -> list[VersionEntry]:
    """All versions of a slot; empty if the database has no tables for versions."""
    return list_partition_versions(connection, slot) if duckdb_versions.has_version_tables(connection) else []


def _read_current(connection: Connection, slot: AssetPartition, folder: Path) -> LoadedTable | None:
    version = _find_current_version(_list_versions_if_initialized(connection, slot))
    return _read_version(connection, version, folder) if version is not None else None


def _read_version(connection: Connection, version: VersionEntry, folder: Path | None) -> LoadedTable:
    """Read a version. Without a folder for the copy, only the digest of a large version is read."""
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
    """Those of all versions of a slot that are staged and not in place."""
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
    digest, rows = staged.digest, len(table)
    subjects = validate_declared_columns(result, table.schema, declared)
    return MeasuredVersion(digest.digest, digest.size, digest.media_type, rows, names, subjects=subjects)


def _get_current_time_ms() -> int:
    return time.time_ns() // 1_000_000

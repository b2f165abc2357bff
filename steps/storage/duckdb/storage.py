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
from comity.steps.enforcement.checking import TableToCheck, require_within, result_in
from comity.steps.enforcement.nested_fields import require_flat
from comity.steps.enforcement.obligations import as_met, withholds
from comity.steps.storage.dataset_names import table_dataset
from comity.steps.storage.declared_columns import DeclaredColumns, require_declared
from comity.steps.storage.disk.asset_folder import APART_FOLDER, LEFT_OVER_S, NEXT_MAX
from comity.steps.storage.duckdb import large_tables as duckdb_large
from comity.steps.storage.duckdb import versions as duckdb_versions
from comity.steps.storage.duckdb.connection import (
    BUSY_MAX_S,
    Connection,
    catalog_of,
    opened,
    transaction,
    translated,
)
from comity.steps.storage.duckdb.large_tables import StoredTable
from comity.steps.storage.duckdb.versions import (
    DEFAULT_SCHEMA,
    OWN_SCHEMA,
    PARTITION_COLUMN,
    VERSIONS_SCHEMA,
    VersionEntry,
    rows_of,
    table_of,
    versions_of,
    view_of,
)
from comity.steps.storage.generations import generation_of
from comity.steps.storage.interfaces import (
    TOGETHER_BYTES,
    TOGETHER_MAX,
    AssetPartition,
    FileError,
    FileMissingError,
    MeasuredVersion,
    Storage,
    StoredVersion,
)
from comity.steps.tables.duckdb_types import marked_as, quoted, require_whole_in_arrow
from comity.steps.tables.formats import UnwritableError, unwritable

if TYPE_CHECKING:
    from comity.node.client import PermittedOutput
    from comity.steps.storage.disk.large_files import ContentWriter
    from comity.steps.tables.arrow import Table
    from comity.steps.tables.batches import BatchedTable
    from comity.steps.tables.digest import TableDigest
    from comity.steps.tables.parquet_batches import ParquetTable

_LEFT_OVER_MS: Final = LEFT_OVER_S * 1_000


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
    beyond: UnwritableError | None = None
    restricted: None = None

    @property
    def size(self) -> int:
        # Nothing joins a large table.
        return int(getattr(self.table, "nbytes", TOGETHER_BYTES))


@dataclass(frozen=True, slots=True)
class StagedTable:
    """The name of a table that no view shows, and the digest of the rows that were written into it.

    `beyond`: why nothing was written. Then there is no such table, and the digest is that of the rows that the work
    made.
    """

    slot: AssetPartition
    name: str
    digest: TableDigest
    beyond: UnwritableError | None = None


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

    def parsed(self) -> object:
        """The table with the types that it had before the database kept it."""
        from comity.steps.tables.original_types import typed

        return self.table if self.version.is_large else typed(self.table, self.types)


@dataclass(frozen=True, slots=True)
class _Transaction:
    """A transaction, and the state that several changes within it share."""

    connection: Connection
    placed: set[tuple[str, ...]] = field(default_factory=set[tuple[str, ...]])
    """The assets whose names were checked."""
    moved: dict[tuple[str, ...], AssetPartition] = field(
        default_factory=dict[tuple[str, ...], AssetPartition]
    )
    """One slot of each asset whose view has to be made again."""


@dataclass(frozen=True, slots=True)
class _ReadAheadBuffer:
    """Slots that are about to be read, and versions that were read ahead. Each version is returned once."""

    wanted: list[AssetPartition]
    read: dict[AssetPartition, LoadedTable | None] = field(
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
    change: _Transaction | None = field(default=None, repr=False, compare=False)
    ahead: _ReadAheadBuffer | None = field(default=None, repr=False, compare=False)

    def apart(self, way: str) -> DuckDBStorage:
        path = self.path.parent / APART_FOLDER / way / self.path.name
        return replace(self, path=path, versions=0, group=False, ahead=None)

    def dataset(self, slot: AssetPartition) -> DatasetLocation | None:
        view = view_of(slot.path)
        return table_dataset(f"duckdb://{self.path.absolute()}", self.path.stem, view.schema, view.name)

    def expecting(self, slots: Sequence[AssetPartition]) -> DuckDBStorage:
        return replace(self, ahead=_ReadAheadBuffer(list(slots)))

    @contextmanager
    def together(self) -> Generator[DuckDBStorage]:
        with self._transaction() as change:
            yield replace(self, change=change)

    def require_place(self, *slots: AssetPartition) -> None:
        for slot in slots:
            if not slot.partition.isprintable():
                raise ConfigError(
                    f"The partition key {slot.partition[:80]!r} contains non-printable characters, which"
                    " cannot be used in a view."
                )
            self._require_catalog(slot)
        if self.path.exists():
            with self._opened(writes=False) as connection:
                for slot in {slot.path: slot for slot in slots}.values():
                    duckdb_versions.require_place(connection, slot, _now_ms() - _LEFT_OVER_MS)

    def unsettled(self, slots: Sequence[AssetPartition]) -> list[AssetPartition]:
        if not self.path.exists():
            return []
        with self._opened(writes=False) as connection:
            if not duckdb_versions.are_here(connection):
                return []
            staged = {
                name: duckdb_versions.staged_partitions(connection, name)
                for name in {slot.name for slot in slots}
            }
        return [slot for slot in slots if slot.partition in staged[slot.name]]

    def prepare(self, table: Table | BatchedTable) -> PreparedTable:
        from comity.steps.tables.batches import in_batches
        from comity.steps.tables.digest import plain_table
        from comity.steps.tables.original_types import types_of

        large = in_batches(table)
        plain = plain_table(table if large is None else large.schema.empty_table())
        names = [str(name) for name in plain.column_names]
        folded = {name.casefold() for name in names}
        if not names or len(folded) != len(names) or not all(names) or PARTITION_COLUMN in folded:
            message = (
                "A database table needs at least one column. Column names must be non-empty, unique"
                f" regardless of case, and different from {PARTITION_COLUMN}."
            )
            raise unwritable("columns_not_named", message)
        return PreparedTable(plain, types_of(table)) if large is None else PreparedTable(large)

    def adopt(self, written: WrittenTable, permitted: PermittedOutput | None = None) -> PreparedTable:
        from comity.steps.enforcement.restriction import nested_columns, restricted
        from comity.steps.tables.batches import BatchedTable, first_batches, whole

        path = Path(written.path)
        if not path.exists():
            raise FileError(
                f"{path} does not exist. A function that returns this path must write the file first."
            )
        source = f"{quoted(written.schema)}.{quoted(written.table)}"
        with opened(path, writes=False, busy_max_s=self.busy_max_s) as connection:
            relation = connection.sql(f"SELECT * FROM {source}")  # noqa: S608  # a quoted name
            require_whole_in_arrow(relation)
            table = StoredTable(connection, source)
            schema, rows = table.schema, table.tables()
            first, rest = first_batches(rows)
            if rest is None or path.resolve() == self.path.resolve():
                cells = whole(BatchedTable(schema, chain(first, rows)))
            else:
                # The connection has to be free for the next query.
                rows.close()
                cells = BatchedTable(schema, self._rows_written(path, source))
            if permitted is None:
                return self.prepare(cells)
            try:
                require_within(TableToCheck(schema.names, table.tables, "written"), permitted)
            except UnwritableError as exc:
                # Rows stay in a database file even after their table is dropped. So this table is never written.
                return replace(self.prepare(cells), beyond=exc)
            require_flat(nested_columns(marked_as(schema.empty_table(), relation).schema), permitted)
        # The type of an enum also lists values that no row has.
        return self.prepare(restricted(cells, as_met(permitted)).table if withholds(permitted) else cells)

    def _rows_written(self, path: Path, source: str) -> Iterator[Table]:
        """The rows of a table in another database, which is open while they are read."""
        with opened(path, writes=False, busy_max_s=self.busy_max_s) as connection:
            yield from StoredTable(connection, source).tables()

    def stage(self, slot: AssetPartition, prepared: PreparedTable) -> StagedTable:
        self._require_catalog(slot)
        if prepared.beyond is not None:
            return StagedTable(slot, "", _digest_of(prepared.table), prepared.beyond)
        now_ms = _now_ms()
        with self._transaction() as change:
            if slot.path not in change.placed:
                duckdb_versions.require_place(change.connection, slot, now_ms - _LEFT_OVER_MS, exist=True)
                change.placed.add(slot.path)
            name, digest = _write_table(change.connection, prepared)
            duckdb_versions.add_staged(change.connection, slot, name, digest.digest, now_ms)
        return StagedTable(slot, name, digest)

    def verify(
        self, staged: StagedTable, permitted: PermittedOutput, declared: DeclaredColumns
    ) -> MeasuredVersion:
        from comity.steps.tables.digest import TABLE_MEDIA_TYPE, table_digest

        if staged.beyond is not None:
            raise staged.beyond
        with self._opened(writes=False) as connection:
            if staged.digest.media_type != TABLE_MEDIA_TYPE:
                # The next reader finds out whether somebody else has changed the table since it was written.
                stored = StoredTable(connection, table_of(staged.name))
                result = TableToCheck(stored.schema.names, stored.tables)
                return _verified(staged, result, stored, permitted, declared)
            table = rows_of(connection, table_of(staged.name))
        if table_digest(table) != staged.digest:
            # Somebody else has changed the table since it was written.
            raise unwritable("staged_bytes_changed", "The staged data was modified after it was written.")
        return _verified(staged, result_in(table), table, permitted, declared)

    def describe(self, staged: StagedTable) -> MeasuredVersion:
        return MeasuredVersion(staged.digest.digest, staged.digest.size, staged.digest.media_type, 0, [])

    def shared_file(self, staged: StagedTable, prepared: PreparedTable) -> ContentWriter:
        from comity.steps.tables.batches import BatchedTable
        from comity.steps.tables.original_types import typed
        from comity.steps.tables.parquet_batches import write_table

        def write(file: BinaryIO) -> None:
            if not isinstance(prepared.table, BatchedTable):
                write_table(typed(prepared.table, prepared.types), file)
                return
            with self._opened(writes=False) as connection:
                stored = StoredTable(connection, table_of(staged.name))
                write_table(BatchedTable(stored.schema, stored.tables()), file)

        return write

    def promote(self, slot: AssetPartition, staged: StagedTable, sidecar: bytes) -> None:
        with self._transaction() as change:
            is_there = self._put_in_place(change, slot, staged.name, sidecar)
            duckdb_versions.take_away(change.connection, staged.name)
        if not is_there:
            raise FileError(f"The staged data for {slot.words()} is no longer in {self.path}.")

    def put(self, slot: AssetPartition, prepared: PreparedTable) -> None:
        # Without a policy, no record covers the staged versions, so old ones can be deleted.
        self._sweep(slot, "")
        self.promote(slot, self.stage(slot, prepared), b"")

    def finish(self, slot: AssetPartition, staged: StoredVersion[LoadedTable], sidecar: bytes) -> None:
        name = staged.content.version.name
        with self._transaction() as change:
            self._put_in_place(change, slot, name, sidecar)
            duckdb_versions.sweep(change.connection, slot, name, _now_ms() - _LEFT_OVER_MS)

    def _put_in_place(self, change: _Transaction, slot: AssetPartition, name: str, sidecar: bytes) -> bool:
        """Put a version in place. Returns whether it is in place, now or before, or a later version has followed it."""
        new = generation_of(sidecar)
        versions = versions_of(change.connection, slot, sidecars=False)
        last = max((entry.number for entry in versions), default=0)
        if [entry.number for entry in versions if entry.name == name] != [0] or (new and new.number <= last):
            # The version may be in place already, or a later one may be. The sidecars of the other versions tell.
            versions = versions_of(change.connection, slot)
        if any(entry.number and (entry.name, entry.sidecar) == (name, sidecar) for entry in versions):
            return True
        staged = next((entry for entry in versions if entry.name == name and not entry.number), None)
        if staged is None:
            placed = (generation_of(entry.sidecar) for entry in versions if entry.number)
            return new is not None and any(old and (old == new or old.follows(new)) for old in placed)
        numbered, version = [entry for entry in versions if entry.number], replace(staged, sidecar=sidecar)
        duckdb_versions.put_in_place(change.connection, slot, numbered, version, self.versions, _now_ms())
        change.moved[slot.path] = slot
        return True

    def put_back(self, slot: AssetPartition, digest: str) -> bool:
        if not self.path.exists():
            return False
        with self._opened(writes=True) as connection:
            versions = [version for version in _versions(connection, slot) if version.number]
            later_first = versions[::-1]
            # Several versions can have the same rows: prefer one that was not rolled back.
            for version in sorted(later_first, key=lambda version: version.rolled_back):
                if version.digest != digest or not version.sidecar:
                    continue
                # A version whose table was dropped or changed since cannot be put back.
                kept = self._read_or_none(connection, version)
                if kept is None or kept.digest.digest != digest:
                    continue
                if version is not _current_among(versions):
                    with transaction(connection):
                        duckdb_versions.put_back(connection, slot, version, self.versions)
                return True
        return False

    def sweep(self, slot: AssetPartition, staged: StoredVersion[LoadedTable]) -> None:
        self._sweep(slot, staged.content.version.name)

    def _sweep(self, slot: AssetPartition, name: str) -> None:
        """Delete a staged version if it is older than any write lasts; without a name, all such of the slot."""
        with self._transaction() as change:
            duckdb_versions.sweep(change.connection, slot, name, _now_ms() - _LEFT_OVER_MS)

    def discard(self, staged: StagedTable) -> None:
        if staged.beyond is not None:
            return
        with self._transaction() as change:
            duckdb_versions.take_away(change.connection, staged.name)

    def leave(self, staged: StagedTable) -> None:
        """Do nothing: the database does not record whether the writer of a staged version still runs."""

    def find(self, slot: AssetPartition, words: str) -> StoredVersion[LoadedTable]:
        kept = self.current(slot)
        if kept is None:
            raise FileMissingError(
                f"There is no version of {words} in {self.path} yet. Materialize it, or wait for its step to"
                " finish."
            )
        return self._stored_version(kept)

    def _stored_version(self, kept: LoadedTable) -> StoredVersion[LoadedTable]:
        digest, where = kept.digest, f"{kept.version.name} in {self.path}"
        return StoredVersion(kept, digest.digest, digest.size, where, kept.version.sidecar, digest.media_type)

    def current(self, slot: AssetPartition) -> LoadedTable | None:
        """The current version of a slot, read once; None if there is none. The slots expected next are read with it.

        Raises:
            FileError: the database cannot be read.
            UnwritableError: its table has a column type that no version can have.
        """
        if self.ahead is not None and slot in self.ahead.read:
            return self.ahead.read.pop(slot)
        if not self.path.exists():
            return None
        with self._opened(writes=False) as connection:
            kept = _read_current(connection, slot, self.path.parent)
            if self.ahead is not None:
                self._read_ahead(connection, self.ahead, slot)
            return kept

    def _read_ahead(self, connection: Connection, ahead: _ReadAheadBuffer, after: AssetPartition) -> None:
        if after in ahead.wanted:
            del ahead.wanted[: ahead.wanted.index(after) + 1]
        size = 0
        while ahead.wanted and len(ahead.read) < TOGETHER_MAX and size < TOGETHER_BYTES:
            slot = ahead.wanted.pop(0)
            try:
                with translated(self.path):
                    kept = _read_current(connection, slot, self.path.parent)
            except (FileError, UnwritableError):
                # The error is raised again when this slot itself is read.
                return
            ahead.read[slot] = kept
            size += kept.digest.size if kept is not None else 0

    def unfinished(self, slot: AssetPartition) -> Iterator[StoredVersion[LoadedTable]]:
        """Small versions are read together, because opening the database takes longer than reading them.

        Versions that are gone or cannot be read are skipped.
        """
        left: list[VersionEntry] | None = None
        while self.path.exists() and left != []:
            tables, size = list[LoadedTable](), 0
            with self._opened(writes=False) as connection:
                staged = _only_staged(_versions(connection, slot))
                left = staged[-NEXT_MAX:] if left is None else [entry for entry in left if entry in staged]
                while left and size < TOGETHER_BYTES:
                    kept = self._read_or_none(connection, left.pop(0))
                    if kept is not None:
                        tables.append(kept)
                        size += kept.digest.size
            yield from map(self._stored_version, tables)

    def _read_or_none(self, connection: Connection, version: VersionEntry) -> LoadedTable | None:
        try:
            with translated(self.path):
                return _read_version(connection, version, None)
        except (FileError, UnwritableError):
            return None

    def _require_catalog(self, slot: AssetPartition) -> None:
        """Refuse a database file with the name of the asset's schema, or of Comity's. DuckDB would confuse them."""
        schema, catalog = view_of(slot.path).schema, catalog_of(self.path)
        for name in (OWN_SCHEMA, VERSIONS_SCHEMA, schema):
            if name.casefold() == catalog.casefold():
                raise ConfigError(
                    f"Cannot store {slot.name} in {self.path.name}. DuckDB names the database {catalog}"
                    f" after its file, which conflicts with the schema {name}. Rename the file."
                )

    def _opened(self, *, writes: bool) -> Any:
        if self.change is not None:
            return nullcontext(self.change.connection)
        return opened(self.path, writes=writes, busy_max_s=self.busy_max_s, group=self.group)

    @contextmanager
    def _transaction(self) -> Generator[_Transaction]:
        """Open a transaction for one change, or use the transaction of `together`."""
        if self.change is not None:
            yield self.change
            return
        with self._opened(writes=True) as connection, transaction(connection):
            duckdb_versions.make(connection)
            change = _Transaction(connection)
            yield change
            for slot in change.moved.values():
                duckdb_versions.show(connection, slot)


def _digest_of(table: Table | BatchedTable) -> TableDigest:
    from comity.steps.tables.batches import BatchedTable
    from comity.steps.tables.digest import table_digest

    return duckdb_large.digest_of(table) if isinstance(table, BatchedTable) else table_digest(table)


def _write_table(connection: Connection, prepared: PreparedTable) -> tuple[str, TableDigest]:
    """Write the rows of a new version. Returns the name of its table, and its digest."""
    from comity.steps.tables.batches import BatchedTable

    if isinstance(prepared.table, BatchedTable):
        return duckdb_large.write(connection, prepared.table)
    with ThreadPoolExecutor(max_workers=1) as beside_the_disk:
        hashing = beside_the_disk.submit(_digest_of, prepared.table)
        name = duckdb_versions.write_rows(connection, prepared.table)
        duckdb_versions.keep_types(connection, name, prepared.types)
        return name, hashing.result()


def _versions(connection: Connection, slot: AssetPartition) -> list[VersionEntry]:
    """All versions of a slot; empty if the database has no tables for versions."""
    return versions_of(connection, slot) if duckdb_versions.are_here(connection) else []


def _read_current(connection: Connection, slot: AssetPartition, folder: Path) -> LoadedTable | None:
    version = _current_among(_versions(connection, slot))
    return _read_version(connection, version, folder) if version is not None else None


def _read_version(connection: Connection, version: VersionEntry, folder: Path | None) -> LoadedTable:
    """Read a version. Without a folder for the copy, only the digest of a large version is read."""
    from comity.steps.tables.digest import table_digest

    types = duckdb_versions.types_of(connection, version.name)
    if version.is_large:
        table, digest = duckdb_large.read(connection, version.name, folder, types)
        return LoadedTable(version, table, digest, types)
    table = rows_of(connection, table_of(version.name))
    return LoadedTable(version, table, table_digest(table), types)


def _current_among(versions: list[VersionEntry]) -> VersionEntry | None:
    return next((entry for entry in reversed(versions) if entry.number and not entry.rolled_back), None)


def _only_staged(versions: list[VersionEntry]) -> list[VersionEntry]:
    """Those of all versions of a slot that are staged and not in place."""
    placed = {version.name for version in versions if version.number}
    return [version for version in versions if version.name not in placed]


def _verified(
    staged: StagedTable,
    result: TableToCheck,
    table: Table,
    permitted: PermittedOutput,
    declared: DeclaredColumns,
) -> MeasuredVersion:
    names = require_within(result, permitted)
    digest, rows = staged.digest, len(table)
    subjects = require_declared(result, table.schema, declared)
    return MeasuredVersion(digest.digest, digest.size, digest.media_type, rows, names, subjects=subjects)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000

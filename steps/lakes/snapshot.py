"""The base class for Delta and Iceberg snapshots, which hashes their files and lists the columns in them.

A snapshot covers either a whole table or one partition.
"""

from __future__ import annotations

import contextlib
import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias
from urllib.parse import unquote

import msgspec

from comity.libraries.os_utils.local_files import compute_digest_and_size
from comity.protocol.serialization.encoding import pack
from comity.steps.lakes.partitions import PartitionSelector
from comity.steps.storage.dataset_names import build_file_dataset_name
from comity.steps.storage.interfaces import LAKE_TABLE_MEDIA_TYPE, MeasuredVersion
from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.parquet_reader import ParquetReader
from comity.steps.tables.table_inspection import InspectedTable

FileHashes: TypeAlias = dict[str, tuple[str, int]]
"""The hex SHA-256 and the size of each file, keyed by `TableFile.cache_key`."""

_HASH_CACHE_DIR: Final = "_comity"
"""The table subdirectory that caches file hashes. `VACUUM` ignores directories that start with an underscore."""
FIELD_ID: Final = b"PARQUET:field_id"
_POSITION_DELETE_FIELD_ID: Final = 2_147_483_546
"""The field ID that Iceberg reserves for the first field of a position delete file."""
_NULL_PARTITION_VALUES: Final = ("null", "__HIVE_DEFAULT_PARTITION__")
"""The strings that represent null in the name of a partition directory."""


@dataclass(frozen=True, slots=True)
class TableFile:
    """A file of a Delta or Iceberg table.

    `cache_key` identifies the file in the cache of file hashes. It changes whenever the file's name or size changes.
    For a file on a local disk, it also changes with every write.
    """

    name: str
    cache_key: str


@dataclass(frozen=True, slots=True)
class DataFile:
    """A data file in a table snapshot.

    Attributes:
        rows: the number of rows, or 0 if they have to be counted.
        log_metadata: what the table's log records about the rows: partition values and the hash of any deletion vector.
        deletes: the delete files that apply to this file.
        has_deleted_rows: whether the file still contains rows that are marked as deleted.
    """

    file: TableFile
    rows: int
    log_metadata: tuple[str, ...]
    deletes: tuple[TableFile, ...] = ()
    has_deleted_rows: bool = False


@dataclass(frozen=True, slots=True)
class FileColumn:
    """One column as it is physically stored in a data file of a Delta or Iceberg table, including deleted rows.

    The `name` field may be the column's current name or a former one. The `origin` field is one of the following:

    - `shown`: a current column, which queries show.
    - `alias`: a column under its former name, a value that is stored in a directory name, or a column that the writing
      library uses internally.
    - `dropped`: a dropped column.
    - `unnamed`: a dropped column whose name is no longer known.

    Attributes:
        current_name: the column's name in the table's schema, or an empty string if it isn't in the schema.
    """

    name: str
    origin: Literal["shown", "alias", "dropped", "unnamed"]
    current_name: str
    type: Any
    read: Callable[[], Any]


class LakeSnapshot(ABC):
    """A snapshot of a Delta or Iceberg table, or of one of its partitions.

    Methods may raise the errors of the table format's library.

    Attributes:
        name: a phrase that identifies the table in messages.
        schema: the table's columns, as an Arrow schema.
        fields: a serialized description of each column, for use in the snapshot's digest.
        where: the filter that selects the partition, which is empty for the whole table.
        file_selector: the part of that filter that can be used to select whole files.
        other_snapshots: the IDs of snapshots that have never been current, such as those on a branch.
    """

    format: str
    name: str
    schema: Any
    fields: Sequence[str]
    files: frozenset[DataFile]
    other_snapshots = frozenset[int]()

    def __init__(self, location: str, where: PartitionSelector) -> None:
        self.location = location.rstrip("/")
        self.where = where
        self.file_selector = where

    @abstractmethod
    def iter_batches(self, names: Sequence[str], files: Collection[DataFile]) -> Iterator[Table]:
        """Yield the given columns of the given data files as Arrow tables, without deleted rows.

        The result may also include rows from the snapshot's other files.
        """

    @abstractmethod
    def iter_earlier_snapshots(self) -> Iterator[LakeSnapshot]:
        """Yield the snapshots that precede this one, newest first."""

    @abstractmethod
    def _open_file(self, name: str, *, to_write: bool = False) -> Any: ...

    @abstractmethod
    def format_rewrite_statement(self, columns_to_clear: Sequence[str] = ()) -> str:
        """Return Python code that a user can run to rewrite the visible rows into new files.

        The code omits the values of `columns_to_clear`.
        """

    @abstractmethod
    def resolve_column_names(self, file: str, field: Any) -> tuple[str, Collection[str]]:
        """Look up the names of a column that is stored in one of the table's data files.

        Return the column's current name, and the names that it had when the file was written. They differ if the column
        has been renamed since. The current name is empty if the column isn't in the table's schema.
        """

    @abstractmethod
    def _iter_partition_values(self, file: str) -> Iterator[tuple[Any, Any]]:
        """Yield each partition field of a data file together with its value."""

    def is_file_missing(self, file: str) -> bool:
        """Check whether one of the table's files is known not to exist."""
        with contextlib.suppress(FileNotFoundError), self._open_file(file):
            return False
        return True

    def iter_file_columns(self, file: str) -> Iterator[FileColumn]:
        """Yield the columns for which a Parquet data file reveals values.

        These include the columns inside the file, its partition values, and any `name=value` directories in its path.
        Only the file's footer is read.
        """
        with self._open_file(file) as stream:
            footer = ParquetReader(stream)
        schema = footer.footer_schema
        rows = footer.rows
        fields = [(field, partial(self._read_column, file, field.name)) for field in schema]
        if any(get_field_id(field) == _POSITION_DELETE_FIELD_ID for field in schema):
            # An Iceberg delete file may contain copies of the rows that it deletes.
            inner = [field for row in list(schema)[2:] for field in row.type]
            fields = [(field, partial(self._read_column, file, "row", field.name)) for field in inner]
        fields += [
            (field, partial(_repeat_value, value, rows)) for field, value in self._iter_partition_values(file)
        ]
        for field, read in fields:
            current_name, former_names = self.resolve_column_names(file, field)
            if current_name:
                yield FileColumn(current_name, "shown", current_name, field.type, read)
            elif not former_names:
                yield FileColumn(field.name, "unnamed", "", field.type, read)
            for name in sorted(set(former_names) - {current_name}):
                is_alias = current_name or name.startswith("_")
                yield FileColumn(name, "alias" if is_alias else "dropped", current_name, field.type, read)
        partition_fields = {field.name for field, _ in self._iter_partition_values(file)}
        for folder in file.split("/")[:-1]:
            name, _, value = map(unquote, folder.partition("="))
            if value and value not in _NULL_PARTITION_VALUES and name not in partition_fields:
                yield FileColumn(name, "alias", "", pa.string(), partial(_repeat_value, value, 1))

    def _read_column(self, file: str, name: str, inner: str = "") -> Any:
        with self._open_file(file) as stream:
            cells = ParquetReader(stream).read([name])[name]
        return pc.struct_field(cells, [inner]) if inner else cells

    def as_table_view_with_deleted_rows(self) -> InspectedTable:
        """Return a lazy view of all rows in the table's data files, including rows that are marked as deleted."""

        def iter_batches(names: Sequence[str]) -> Iterator[Table]:
            schema = pa.schema(self.schema.field(name).with_nullable(True) for name in names)
            for file, count in rows.items():
                columns_by_name = {column.current_name: column for column in self.iter_file_columns(file)}
                cells = [
                    columns_by_name[name].read() if name in columns_by_name else pa.nulls(count)
                    for name in names
                ]
                yield pa.table(cells, list(names)).cast(schema)

        rows: dict[str, int] = {}
        for data_file in self.files:
            with self._open_file(data_file.file.name) as stream:
                rows[data_file.file.name] = ParquetReader(stream).rows
        return InspectedTable(
            self.schema.names, lambda: sum(rows.values()), iter_batches, get_schemas=lambda: [self.schema]
        )

    def _resolve_path(self, name: str) -> str:
        return name if ":/" in name or name.startswith("/") else f"{self.location}/{name}"

    def _build_table_file(self, name: str, size: int) -> TableFile:
        scheme, _, path = self._resolve_path(name).rpartition("://")
        stamp = [size]
        if scheme in ("", "file"):
            with contextlib.suppress(OSError):
                status = Path(path).stat()
                stamp += [status.st_size, status.st_mtime_ns, status.st_ctime_ns]
        return TableFile(name, _hash_value([name, stamp]))

    def count_rows(self, files: Collection[DataFile]) -> int:
        if all(data_file.rows for data_file in files):
            return sum(data_file.rows for data_file in files)
        return sum(map(len, self.iter_batches(self.schema.names[:1], files)))

    def is_column_empty(self, name: str) -> bool:
        """Check whether a column contains only nulls."""
        return all(part[name].null_count == len(part) for part in self.iter_batches([name], self.files))

    def as_table_view(self, files: Collection[DataFile]) -> InspectedTable:
        return InspectedTable(
            self.schema.names,
            lambda: self.count_rows(files),
            lambda names: self.iter_batches(names, files),
            get_schemas=lambda: [self.schema],
        )

    def read_table(self, names: Sequence[str] | None = None) -> Table:
        """Read all rows into an Arrow table, with either all columns or only those in `names`."""
        schema = pa.schema([self.schema.field(name) for name in names or self.schema.names])
        parts = (part.cast(schema) for part in self.iter_batches(schema.names, self.files))
        return pa.concat_tables([schema.empty_table(), *parts])

    def has_same_content(self, other: LakeSnapshot | None) -> bool:
        """Check whether another snapshot has the same files and fields. Changes to other partitions are ignored."""
        return other is not None and (other.files, other._list_digest_fields()) == (  # noqa: SLF001
            self.files,
            self._list_digest_fields(),
        )

    def measure_content(self, hashes: FileHashes | None = None) -> MeasuredVersion:
        """Compute the snapshot's digest, size, and row count from its schema and files.

        Files that aren't in the `hashes` cache are read, and their hashes are added to the cache.
        """
        known_hashes: FileHashes = {} if hashes is None else hashes

        def hash_file(file: TableFile) -> list[str]:
            if file.cache_key not in known_hashes:
                with self._open_file(file.name) as stream:
                    known_hashes[file.cache_key] = compute_digest_and_size(stream)
            return [file.name, known_hashes[file.cache_key][0]]

        files = sorted(
            [
                hash_file(data_file.file),
                list(data_file.log_metadata),
                sorted(map(hash_file, data_file.deletes)),
            ]
            for data_file in self.files
        )
        return MeasuredVersion(
            _hash_value([self.format, self._list_digest_fields(), files]),
            sum(known_hashes[cache_key][1] for cache_key in self._get_cache_keys()),
            f"{LAKE_TABLE_MEDIA_TYPE}; format={self.format}",
            self.count_rows(self.files),
            tuple(self.schema.names),
            "table",
            build_file_dataset_name(self.location),
        )

    def _list_digest_fields(self) -> list[str]:
        """Return the serialized column definitions that are hashed into this snapshot's digest.

        If the snapshot covers one partition, columns that a write to another partition added to the table are left out.
        """
        if not self.where or not self.files:
            return sorted(self.fields)
        with self._open_file(min(data_file.file.name for data_file in self.files)) as stream:
            in_file = ParquetReader(stream).names
        return sorted(
            field
            for name, field in zip(self.schema.names, self.fields, strict=True)
            if name in in_file or not self.is_column_empty(name)
        )

    def _get_cache_keys(self) -> set[str]:
        return {file.cache_key for data_file in self.files for file in (data_file.file, *data_file.deletes)}

    def load_hash_cache(self) -> FileHashes:
        """Return the file hashes that the last write cached, or an empty dictionary if they can't be read.

        Anyone can modify the cache, so trust it only if the resulting digest matches a record.
        """
        with contextlib.suppress(Exception), self._open_file(self._get_hash_cache_name()) as stream:
            return msgspec.json.decode(stream.read(), type=FileHashes)
        return {}

    def save_hash_cache(self, hashes: FileHashes) -> None:
        """Cache the file hashes for the next write. Errors are ignored, and the next write then hashes all files."""
        with (
            contextlib.suppress(Exception),
            self._open_file(self._get_hash_cache_name(), to_write=True) as stream,
        ):
            stream.write(
                msgspec.json.encode({cache_key: hashes[cache_key] for cache_key in self._get_cache_keys()})
            )

    def _get_hash_cache_name(self) -> str:
        return f"{_HASH_CACHE_DIR}/{_hash_value(str(sorted(self.where.items())))}.json"


def get_field_id(field: Any) -> int:
    """Return the ID of a Parquet field, or 0 if it has none."""
    return int(field.metadata.get(FIELD_ID, 0)) if field.metadata else 0


def _repeat_value(value: Any, rows: int) -> Any:
    return pa.chunked_array([pa.repeat(value, rows)])


def _hash_value(value: Any) -> str:
    return hashlib.sha256(pack(value)).hexdigest()

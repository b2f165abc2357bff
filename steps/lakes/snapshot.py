"""The base class of Delta and Iceberg snapshots: hashes a table's or partition's files, and lists their columns."""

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

from comity.node.os_utils.local_files import compute_digest_and_size
from comity.protocol.serialization.encoding import pack
from comity.steps.lakes.partitions import PartitionSelector
from comity.steps.storage.dataset_names import build_file_dataset_name
from comity.steps.storage.interfaces import LAKE_TABLE, MeasuredVersion
from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.parquet_reader import ParquetReader
from comity.steps.tables.table_inspection import InspectedTable

FileHashes: TypeAlias = dict[str, tuple[str, int]]
"""The SHA-256 (hex) and the size of files, by their marks."""

_NOTES: Final = "_comity"
"""The folder in a table with the hashes of its files. `VACUUM` leaves folders with an underscore alone."""
FIELD_ID: Final = b"PARQUET:field_id"
_DELETE_FILE: Final = 2_147_483_546
"""The id that Iceberg reserves for the first field of a file with the positions of deleted rows."""
_NO_VALUE: Final = ("null", "__HIVE_DEFAULT_PARTITION__")
"""A missing value in the name of a folder."""


@dataclass(frozen=True, slots=True)
class TableFile:
    """A file below a table. Its `mark` changes with its name and size, and on a local disk with each write."""

    name: str
    mark: str


@dataclass(frozen=True, slots=True)
class DataFile:
    """A data file of a snapshot.

    Attributes:
        rows: the number of its rows; 0 if they have to be counted.
        facts: the data about its rows that the log holds: partition values, and the hash of a deletion vector.
        deletes: the files that delete some of its rows.
        hides_rows: whether it keeps rows that are marked as deleted.
    """

    file: TableFile
    rows: int
    facts: tuple[str, ...]
    deletes: tuple[TableFile, ...] = ()
    hides_rows: bool = False


@dataclass(frozen=True, slots=True)
class FileColumn:
    """The values of a column in one file, deleted rows included, under one of its names.

    Attributes:
        origin: an `alias` is a former name, a folder's name or a writer's own column. `unnamed` is dropped, too.
        shown_as: its name in the table's schema; empty if it has none.
    """

    name: str
    origin: Literal["shown", "alias", "dropped", "unnamed"]
    shown_as: str
    type: Any
    read: Callable[[], Any]


class LakeSnapshot(ABC):
    """A snapshot. The methods raise the errors of the format's library.

    Attributes:
        name: the table in a sentence.
        schema: its columns, as a schema of Arrow.
        fields: each column as the digest names it.
        selected: the part of `where` by which it tells files apart.
        other_snapshots: the snapshots that have never been the current one, such as those of a branch.
    """

    format: str
    name: str
    schema: Any
    fields: Sequence[str]
    files: frozenset[DataFile]
    other_snapshots = frozenset[int]()

    def __init__(self, location: str, where: PartitionSelector) -> None:
        self.location, self.where = location.rstrip("/"), where
        self.selected = where

    @abstractmethod
    def iter_batches(self, names: Sequence[str], files: Collection[DataFile]) -> Iterator[Table]:
        """Some columns of some files, without deleted rows. Rows of the snapshot's other files may be among them."""

    @abstractmethod
    def iter_earlier_snapshots(self) -> Iterator[LakeSnapshot]:
        """The snapshots before this one, the newest first."""

    @abstractmethod
    def _open_file(self, name: str, *, to_write: bool = False) -> Any: ...

    @abstractmethod
    def format_rewrite_statement(self, emptied: Sequence[str] = ()) -> str:
        """The statement that writes the visible rows into new files, without the values of some columns."""

    @abstractmethod
    def resolve_column_names(self, file: str, field: Any) -> tuple[str, Collection[str]]:
        """The name that the schema gives to a field of a file, or an empty one, and the names that it had there."""

    @abstractmethod
    def _iter_partition_values(self, file: str) -> Iterator[tuple[Any, Any]]:
        """The fields of a file's partition, each with its value."""

    def is_file_missing(self, file: str) -> bool:
        """Whether a file is known to be gone."""
        with contextlib.suppress(FileNotFoundError), self._open_file(file):
            return False
        return True

    def iter_file_columns(self, file: str) -> Iterator[FileColumn]:
        """All columns of a Parquet file, of its partition and of its path. Only the file's footer is read."""
        with self._open_file(file) as opened:
            footer = ParquetReader(opened)
        schema, rows = footer.footer_schema, footer.rows
        fields = [(field, partial(self._read_column, file, field.name)) for field in schema]
        if any(get_field_id(field) == _DELETE_FILE for field in schema):
            # A delete file of Iceberg may repeat the rows that it deletes.
            inner = [field for row in list(schema)[2:] for field in row.type]
            fields = [(field, partial(self._read_column, file, "row", field.name)) for field in inner]
        fields += [
            (field, partial(_repeat_value, value, rows)) for field, value in self._iter_partition_values(file)
        ]
        for field, read in fields:
            shown_as, former = self.resolve_column_names(file, field)
            if shown_as:
                yield FileColumn(shown_as, "shown", shown_as, field.type, read)
            elif not former:
                yield FileColumn(field.name, "unnamed", "", field.type, read)
            for name in sorted(set(former) - {shown_as}):
                is_alias = shown_as or name.startswith("_")
                yield FileColumn(name, "alias" if is_alias else "dropped", shown_as, field.type, read)
        constant = {field.name for field, _ in self._iter_partition_values(file)}
        for folder in file.split("/")[:-1]:
            name, _, value = map(unquote, folder.partition("="))
            if value and value not in _NO_VALUE and name not in constant:
                yield FileColumn(name, "alias", "", pa.string(), partial(_repeat_value, value, 1))

    def _read_column(self, file: str, name: str, inner: str = "") -> Any:
        with self._open_file(file) as opened:
            cells = ParquetReader(opened).read([name])[name]
        return pc.struct_field(cells, [inner]) if inner else cells

    def as_table_view_with_deleted_rows(self) -> InspectedTable:
        """The table as its files have it."""

        def iter_batches(names: Sequence[str]) -> Iterator[Table]:
            schema = pa.schema(self.schema.field(name).with_nullable(True) for name in names)
            for file, count in rows.items():
                shown = {column.shown_as: column for column in self.iter_file_columns(file)}
                cells = [shown[name].read() if name in shown else pa.nulls(count) for name in names]
                yield pa.table(cells, list(names)).cast(schema)

        rows: dict[str, int] = {}
        for data in self.files:
            with self._open_file(data.file.name) as opened:
                rows[data.file.name] = ParquetReader(opened).rows
        return InspectedTable(
            self.schema.names, lambda: sum(rows.values()), iter_batches, schemas=lambda: [self.schema]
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
        if all(data.rows for data in files):
            return sum(data.rows for data in files)
        return sum(map(len, self.iter_batches(self.schema.names[:1], files)))

    def is_column_empty(self, name: str) -> bool:
        """Whether a column has no value."""
        return all(part[name].null_count == len(part) for part in self.iter_batches([name], self.files))

    def as_table_view(self, files: Collection[DataFile]) -> InspectedTable:
        return InspectedTable(
            self.schema.names,
            lambda: self.count_rows(files),
            lambda names: self.iter_batches(names, files),
            schemas=lambda: [self.schema],
        )

    def read_table(self, names: Sequence[str] | None = None) -> Table:
        """All rows, of all columns or of some."""
        schema = pa.schema([self.schema.field(name) for name in names or self.schema.names])
        parts = (part.cast(schema) for part in self.iter_batches(schema.names, self.files))
        return pa.concat_tables([schema.empty_table(), *parts])

    def has_same_content(self, other: LakeSnapshot | None) -> bool:
        """Whether another look at the table finds the same files and fields. Other partitions may have changed."""
        return other is not None and (other.files, other._list_digest_fields()) == (
            self.files,
            self._list_digest_fields(),
        )  # noqa: SLF001

    def measure_content(self, hashes: FileHashes | None = None) -> MeasuredVersion:
        """The digest of the schema and the files. Files that `hashes` lacks are read, and added to it."""
        known: FileHashes = {} if hashes is None else hashes

        def hash_file(file: TableFile) -> list[str]:
            if file.mark not in known:
                with self._open_file(file.name) as opened:
                    known[file.mark] = compute_digest_and_size(opened)
            return [file.name, known[file.mark][0]]

        files = sorted(
            [hash_file(data.file), list(data.facts), sorted(map(hash_file, data.deletes))]
            for data in self.files
        )
        return MeasuredVersion(
            _hash_value([self.format, self._list_digest_fields(), files]),
            sum(known[mark][1] for mark in self._get_cache_keys()),
            f"{LAKE_TABLE}; format={self.format}",
            self.count_rows(self.files),
            tuple(self.schema.names),
            "table",
            build_file_dataset_name(self.location),
        )

    def _list_digest_fields(self) -> list[str]:
        """The fields in the digest. A partition goes without the columns that the write of another one has added."""
        if not self.where or not self.files:
            return sorted(self.fields)
        with self._open_file(min(data.file.name for data in self.files)) as opened:
            in_file = ParquetReader(opened).names
        return sorted(
            field
            for name, field in zip(self.schema.names, self.fields, strict=True)
            if name in in_file or not self.is_column_empty(name)
        )

    def _get_cache_keys(self) -> set[str]:
        return {file.mark for data in self.files for file in (data.file, *data.deletes)}

    def load_hash_cache(self) -> FileHashes:
        """The hashes that the last write has noted. Anybody can change them: trust them only if a record agrees."""
        with contextlib.suppress(Exception), self._open_file(self._get_hash_cache_name()) as opened:
            return msgspec.json.decode(opened.read(), type=FileHashes)
        return {}

    def save_hash_cache(self, hashes: FileHashes) -> None:
        """Keep the hashes for the next write. If that fails, the next write hashes all files."""
        with (
            contextlib.suppress(Exception),
            self._open_file(self._get_hash_cache_name(), to_write=True) as opened,
        ):
            opened.write(msgspec.json.encode({mark: hashes[mark] for mark in self._get_cache_keys()}))

    def _get_hash_cache_name(self) -> str:
        return f"{_NOTES}/{_hash_value(str(sorted(self.where.items())))}.json"


def get_field_id(field: Any) -> int:
    """The id of a field of a Parquet file; 0 if it has none."""
    return int(field.metadata.get(FIELD_ID, 0)) if field.metadata else 0


def _repeat_value(value: Any, rows: int) -> Any:
    return pa.chunked_array([pa.repeat(value, rows)])


def _hash_value(value: Any) -> str:
    return hashlib.sha256(pack(value)).hexdigest()

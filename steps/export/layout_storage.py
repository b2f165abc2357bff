"""Stages an export's permitted rows as a temporary file in its final layout, and checks those rows.

A file in the default layout is read back, like any staged file. Another layout renames columns and spells values
differently, so its rows are also saved as they enter the writer, and the same checks read that copy.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final

from comity.node.client import PermittedOutput
from comity.node.client.file_layout import LAYOUT_MEDIA_TYPE, ColumnKind, ColumnTypes, FileLayout
from comity.steps.enforcement.checking import TableToCheck, require_within_permit
from comity.steps.export.column_kinds import list_column_kinds
from comity.steps.storage.declared_columns import DeclaredColumns, validate_declared_columns
from comity.steps.storage.disk.asset_folder import AssetFolder
from comity.steps.storage.files.named_file import NamedFileStore, NamedTableStorage
from comity.steps.storage.files.storage import FilesStorage, PreparedFile, StagedFile
from comity.steps.storage.interfaces import AssetPartition, MeasuredVersion, translate_disk_errors
from comity.steps.tables.arrow import Table, get_float_types, pa
from comity.steps.tables.batches import BatchedTable, to_batches
from comity.steps.tables.formats import FileFormat
from comity.steps.tables.layout_writer import LayoutWriter
from comity.steps.tables.stable_types import cast_to_stable_types, read_stable_types

_ROWS_FILE: Final = "rows.arrow"


@dataclass(slots=True)
class ExportWriter:
    """The layout of one export's file, and what its source says about the types of its columns."""

    layout: FileLayout
    _stable_types: dict[str, Any] = field(default_factory=dict[str, Any])
    _replaced: Collection[str] = ()
    _kinds: dict[str, ColumnKind] = field(default_factory=dict[str, ColumnKind])
    schema: Any = None
    """The schema of the rows that were written, if any."""
    numbers: Collection[str] = ()
    """As for `LayoutWriter`."""

    def describe_types(self, *, accepts_changes: bool) -> ColumnTypes:
        """Return the types of the columns that have been formatted, for the node's last check."""
        return ColumnTypes(self._kinds, [] if accepts_changes else self.layout.list_formatted_kinds())

    def note_source(self, schema: Any, replaced: Collection[str]) -> None:
        """Remember the source's stable types, because applying a permit removes them with all other metadata."""
        self._stable_types = read_stable_types(schema)
        self._replaced = replaced

    def _select_stable_types(self, schema: Any) -> dict[str, Any]:
        """Return the stable types of the permitted columns, except those whose replacement changed their type."""
        types: dict[str, Any] = {}
        for column in schema:
            is_retyped = column.name in self._replaced and not pa.types.is_decimal(column.type)
            if column.name in self._stable_types and not is_retyped:
                types[column.name] = self._stable_types[column.name]
        return types

    def with_stable_types(self, table: Table | BatchedTable) -> Table | BatchedTable:
        cast = partial(cast_to_stable_types, types=self._select_stable_types(table.schema))
        self.schema = cast(table.schema.empty_table()).schema
        if isinstance(table, BatchedTable):
            return BatchedTable(self.schema, map(cast, table.tables))
        return cast(table)

    def iter_text(self, table: BatchedTable) -> Iterator[bytes]:
        types = self._select_stable_types(table.schema)
        numbers = [name for name, kind in types.items() if pa.types.is_decimal(kind)]
        self.schema = table.schema
        self.numbers = numbers
        self._kinds = list_column_kinds(table.schema, self.layout, numbers)
        return LayoutWriter(table, self.layout, numbers).iter_chunks()

    def count_writable_rows(self, table: BatchedTable, file_format: FileFormat) -> int:
        """Format a table without writing it, and return its number of rows."""
        sizes: list[int] = []

        def iter_counted() -> Iterator[Table]:
            for batch in table.tables:
                sizes.append(batch.num_rows)
                yield batch

        counted = replace(table, tables=iter_counted())
        is_text = file_format == "csv"
        for _ in self.iter_text(counted) if is_text else to_batches(self.with_stable_types(counted)).tables:
            pass
        return sum(sizes)


@dataclass(frozen=True, slots=True, kw_only=True)
class _TemporaryStorage(NamedTableStorage):
    def get_dataset_location(self, slot: AssetPartition) -> None:
        """Return nothing, because the file is deleted when the command exits."""
        del slot


@dataclass(frozen=True, slots=True, kw_only=True)
class _ExportStorage(_TemporaryStorage):
    writer: ExportWriter

    @property
    def _rows_path(self) -> Path:
        return self.asset_folder.root / _ROWS_FILE

    def prepare(self, table: Table | BatchedTable) -> PreparedFile:
        if self.file_format == "parquet":
            return FilesStorage.prepare(self, self.writer.with_stable_types(table))
        write = partial(self._write_text, to_batches(table))
        return PreparedFile(b"", stream_writer=write, float_types=get_float_types(table.schema))

    def _write_text(self, table: BatchedTable, file: BinaryIO) -> None:
        if not self.writer.layout.is_default:
            table = replace(table, tables=self._save_rows(table))
        for chunk in self.writer.iter_text(table):  # noqa: FURB122  # the hashing writer has only `write`
            file.write(chunk)

    def _save_rows(self, table: BatchedTable) -> Iterator[Table]:
        options = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
        with (
            pa.OSFile(str(self._rows_path), "wb") as file,
            pa.ipc.new_stream(file, table.schema, options=options) as rows,
        ):
            for batch in table.tables:
                rows.write_table(batch)
                yield batch

    def _iter_saved_rows(self, all_names: list[str], names: Sequence[str]) -> Iterable[Table]:
        options = pa.ipc.IpcReadOptions(included_fields=[all_names.index(name) for name in names] or [0])
        with pa.OSFile(str(self._rows_path)) as file:
            for batch in pa.ipc.open_stream(file, options=options):
                yield pa.Table.from_batches([batch]).select(names)

    def verify(
        self, staged: StagedFile, permitted: PermittedOutput, declared: DeclaredColumns
    ) -> MeasuredVersion:
        if self.writer.layout.is_default:
            return FilesStorage.verify(self, staged, permitted, declared)
        staged.require_unchanged()
        with translate_disk_errors(f"Cannot read {self._rows_path}"):
            with pa.OSFile(str(self._rows_path)) as file:
                schema = pa.ipc.open_stream(file).schema
            result = TableToCheck(schema.names, partial(self._iter_saved_rows, schema.names))
            names = require_within_permit(result, permitted)
            subjects = validate_declared_columns(result, schema, declared)
            rows = sum(batch.num_rows for batch in result.iter_batches(schema.names[:1]))
        return replace(self.measure_staged(staged), rows=rows, columns=names, subjects=subjects)

    def measure_staged(self, staged: StagedFile) -> MeasuredVersion:
        measured = FilesStorage.measure_staged(self, staged)
        return measured if self.writer.layout.is_default else replace(measured, media_type=LAYOUT_MEDIA_TYPE)


@dataclass(frozen=True, slots=True, kw_only=True)
class TemporaryStore(NamedFileStore):
    """The store for an export's file or, without a `writer`, for a filter list."""

    writer: ExportWriter | None = None

    @property
    def primary_storage(self) -> FilesStorage:
        asset_folder = AssetFolder(Path(self.base), shared=False, versions=0)
        if self.writer is None:
            return _TemporaryStorage(asset_folder, self.file_format, name=self.name)
        return _ExportStorage(asset_folder, self.file_format, name=self.name, writer=self.writer)

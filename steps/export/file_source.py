"""Reads a Parquet or CSV file as the source of an export."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from typing import Any, BinaryIO, cast

from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import MAGIC
from comity.protocol.exchange.sidecar import read_sidecar_salt
from comity.protocol.limits import BUNDLE_BYTES_MAX
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.steps.export.file_urls import FileUrl
from comity.steps.export.source import ColumnReader, Source, SourceIdentity
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.python_api.location_base import AssetLocation
from comity.steps.storage.content_digest import TABLE_CONTENT_MEDIA_TYPE, compute_content_digest
from comity.steps.storage.dataset_names import build_file_dataset_name
from comity.steps.storage.disk.asset_folder import SIDECAR_SUFFIX, read_own_version
from comity.steps.storage.disk.large_files import InMemoryFile, LargeFile, apply_salt
from comity.steps.storage.disk.sealed_files import VersionFile
from comity.steps.storage.files.storage import FormattedFile, read_written_cells
from comity.steps.storage.generations import parse_materialization_record
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import FileError, FileMissingError, StoredVersion, translate_disk_errors
from comity.steps.tables.arrow import parse_table
from comity.steps.tables.csv_reader import open_csv_reader
from comity.steps.tables.formats import CsvSettings, build_unwritable_error
from comity.steps.tables.open_file import OpenFile
from comity.steps.tables.parquet_batches import ParquetTable, to_batch_reader


@dataclass(frozen=True, slots=True)
class _RemoteFile:
    """Stands in for an `OpenFile` whose views are read one after the other."""

    stream: BinaryIO

    def open_view(self) -> BinaryIO:
        self.stream.seek(0)
        return self.stream


class FileSource(Source):
    """A local or remote file. A recorded remote file is loaded into memory, so that the hashed bytes are parsed."""

    def __init__(self, url: FileUrl, settings: CsvSettings) -> None:
        if url.is_gzipped:
            raise ConfigError(f"{url.display} is compressed. Decompress it before you export it.")
        self._url = url
        self._settings = settings
        self.is_separator_detected = url.file_format == "csv" and not settings.separator
        self._stack = ExitStack()
        self._verified: InMemoryFile | LargeFile | None = None

    def identify(self) -> SourceIdentity:
        url = self._url
        with url.open_for_reading():
            pass
        locations = [url.address]
        if url.local_path is not None:
            locations.append(str(url.local_path.resolve()))
        datasets = [dataset for dataset in map(build_file_dataset_name, locations) if dataset is not None]
        identity = SourceIdentity(url.display, datasets, is_file=True)
        if (record := parse_materialization_record(self._read_sidecar())) is None:
            return identity
        _, version = record
        return replace(
            identity, sidecar_asset=unescape_asset_names(version.asset), sidecar_partition=version.partition
        )

    def _read_sidecar(self) -> bytes:
        with (
            suppress(FileMissingError),
            self._url.with_suffix_added(SIDECAR_SUFFIX).open_for_reading() as file,
        ):
            return file.read(BUNDLE_BYTES_MAX)
        return b""

    @contextmanager
    def open_snapshot(self) -> Generator[None]:
        with self._stack:
            yield

    def to_input_asset(self, lifecycle: StepLifecycle, location: AssetLocation) -> InputAsset[Any]:
        media_type = lifecycle.fetch_recorded_media_type(location.name, location.asset.partition)
        return _FileInput(location.name, location.is_partner_asset, self, media_type)

    def read_version(self, media_type: str) -> StoredVersion[FormattedFile]:
        """Hash the file's bytes or, if an IO manager of the project wrote it, the table that it contains."""
        url = self._url
        sidecar = self._read_sidecar()
        content = FormattedFile(self._hash_file(sidecar), url.file_format)
        version = content.as_version(url.display, sidecar)
        if not media_type.startswith(TABLE_CONTENT_MEDIA_TYPE):
            return version
        table = parse_table(content.plaintext.data, url.file_format, as_arrow=url.file_format == "parquet")
        measured = compute_content_digest(table)
        return replace(version, digest=measured.digest, size=measured.size, media_type=media_type)

    def _hash_file(self, sidecar: bytes) -> VersionFile:
        url = self._url
        if url.local_path is None:
            with url.open_for_reading() as stream:
                data = stream.read()
            file = InMemoryFile(cast("Any", url.display), data, hashlib.sha256(data).hexdigest())
            return apply_salt(file, read_sidecar_salt(sidecar))
        if (local := read_own_version(url.local_path.resolve())) is None:
            raise FileError(f"{url.display} no longer exists.")
        return local

    def accept_version(self, version: StoredVersion[Any]) -> None:
        self._verified = cast("FormattedFile", version.content).plaintext

    def open_reader(self) -> Any:
        if self._url.file_format == "parquet":
            return to_batch_reader(self._open_parquet())
        file = self._open_file()
        stream = io.BytesIO(file) if isinstance(file, bytes) else cast("BinaryIO", file.open_view())
        return open_csv_reader(stream, self.expected_columns, **asdict(self._settings))

    def open_column_reader(self) -> ColumnReader | None:
        if self._url.file_format != "parquet":
            return None
        table = self._open_parquet()
        names = table.columns

        def read(positions: Sequence[int], batch_rows: int) -> Any:
            return to_batch_reader(table.select([names[position] for position in positions]), batch_rows)

        return ColumnReader(len(names), read) if names else None

    def count_rows(self) -> int:
        return len(self._open_parquet()) if self._url.file_format == "parquet" else super().count_rows()

    def _open_parquet(self) -> ParquetTable:
        file = self._open_file()
        _require_stored_index(ParquetTable(file).schema)
        return cast("ParquetTable", read_written_cells(file, "parquet"))

    def _open_file(self) -> OpenFile | bytes:
        if self._verified is not None:
            return self._verified.opened if isinstance(self._verified, LargeFile) else self._verified.data
        with translate_disk_errors(f"Cannot read {self._url.display}"):
            if (path := self._url.local_path) is None:
                file = cast("OpenFile", _RemoteFile(self._stack.enter_context(self._url.open_for_reading())))
            else:
                file = OpenFile(path.resolve())
            is_sealed = file.open_view().read(len(MAGIC)) == MAGIC
        if is_sealed:
            raise build_unwritable_error(
                "input_sealed",
                f"{self._url.display} is sealed, and its key is available only under a permit to read its record.",
                "A list of erasures, a dry run, and a source without a record have no such permit, so use an unsealed"
                " file or a database table instead.",
            )
        return file


def _require_stored_index(schema: Any) -> None:
    """Refuse a named `RangeIndex`, which pandas stores only in the file's metadata."""
    metadata: dict[str, Any] = schema.pandas_metadata or {}
    for level in metadata.get("index_columns", ()):
        if not isinstance(level, str) and (name := level.get("name")):
            message = f"The pandas index {name!r} isn't stored as a column. Write the file with `index=True`."
            raise build_unwritable_error("column_not_writable", message, column=name)


@dataclass(frozen=True, slots=True)
class _FileInput:
    name: str
    partners: bool
    source: FileSource
    media_type: str

    def read_current(self, partition: str) -> StoredVersion[FormattedFile]:
        del partition
        return self.source.read_version(self.media_type)

"""Finds a version in the folders and DuckDB files of `[agents] data`, and reads it once the node admits its content.

Nothing is written there. A name only says where to look: the digest decides whether data are the version.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol, TypeAlias, cast

from comity.node.client import ReadResponse
from comity.node.client.result_preview_schemas import ResultPreviewJob, VersionContent
from comity.node.client.runner_pipe import ExtractTableSpec, RunnerSettings
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import compute_salted_digest
from comity.protocol.serialization.name_escaping import AssetName, split_asset_name, unescape_asset_names
from comity.steps.engines import table as engine_table
from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.connections import ConnectedTable
from comity.steps.engines.reading import load_and_measure_partition
from comity.steps.lifecycle.reading import KeyLookup
from comity.steps.storage.content_digest import compute_content_digest
from comity.steps.storage.disk.asset_folder import (
    ISOLATED_FOLDER,
    SIDECAR_SUFFIX,
    AssetFolder,
    get_results_folder,
    list_earlier_versions,
    read_materialization_record,
    read_own_version,
    read_salt,
    read_version_into_memory,
)
from comity.steps.storage.disk.large_files import InMemoryFile, LargeFile
from comity.steps.storage.disk.sealed_files import SealedFile, VersionFile, parse_sealed_file
from comity.steps.storage.duckdb.connection import open_duckdb
from comity.steps.storage.duckdb.storage import DuckDBStorage
from comity.steps.storage.duckdb.versions import read_all_rows
from comity.steps.storage.exchange.location import build_copy_name
from comity.steps.storage.interfaces import (
    KEY_UNAVAILABLE_MESSAGE,
    UNBOUND,
    AssetPartition,
    FileError,
    MeasuredVersion,
)
from comity.steps.storage.samples_and_previews import is_isolated_folder
from comity.steps.tables.arrow import ReadLimits, Table, pa, parse_table, parse_written_table
from comity.steps.tables.csv_cells import get_quoted_columns, parse_iso_datetimes
from comity.steps.tables.data_frames import with_default_pandas_kind
from comity.steps.tables.digest import TableDigest
from comity.steps.tables.duckdb_types import quote_identifier, with_relation_type_markers
from comity.steps.tables.formats import FORMATS, UnhashableError
from comity.steps.tables.open_file import OpenFile
from comity.steps.tables.pandas_types import ARROW_ERRORS
from comity.steps.tables.parquet_batches import ParquetTable

PARTNER_BYTES_MAX: Final = 2 * 1_024**3
"""One partition of a partner's table in memory: a few compressed bytes may stand for any number of values."""
CANDIDATE_TABLES_MAX: Final = 32
"""Tables of a database that are tried for an asset because they have its columns. Each is read as a whole."""
_PARQUET_MAGIC: Final = b"PAR1"
_COLUMNS_SQL: Final = """
SELECT table_schema, table_name, column_name FROM information_schema.columns
WHERE table_schema NOT IN ('comity', 'comity_versions') ORDER BY ALL
"""

ContentCheck: TypeAlias = Callable[[str, int], ReadResponse]
"""Asks the node about the digest and the size of some content."""


@dataclass(frozen=True, slots=True)
class PartitionLookup:
    """One partition of a table. `way` names the place of results that are kept apart, as `get_output_folder` does."""

    table: ExtractTableSpec
    partition: str
    way: str
    check: ContentCheck
    key_of: KeyLookup | None = None

    @property
    def path(self) -> tuple[str, ...]:
        return split_asset_name(unescape_asset_names(self.table.path))

    def matches_record(self, content: MeasuredVersion | TableDigest | VersionFile) -> bool:
        return self.check(content.digest, content.size).admitted

    def decrypt_if_sealed(self, file: VersionFile) -> InMemoryFile | LargeFile:
        """The plaintext of an admitted file. Raises: FileError: it is sealed, and changed or without a key."""
        if not isinstance(file, SealedFile):
            return file
        if self.key_of is None or (key := self.key_of(file.heading)) is None:
            raise FileError(f"{file.path} {KEY_UNAVAILABLE_MESSAGE}")
        return file.decrypt(key)

    def fetch_recorded_media_type(self) -> str:
        """The media type of the version, which says how to hash it; empty if it has no digest."""
        return self.check(UNBOUND.digest, 0).media_type


class DataSource(Protocol):
    def read(self, request: PartitionLookup) -> object | None:
        """The table that the node admits; None if this place has none."""
        ...


def create_sources(paths: Sequence[str]) -> list[DataSource]:
    """The folders and the files of DuckDB with these paths."""
    return [_DuckDBSource(path) if path.is_file() else _FolderSource(path) for path in map(Path, paths)]


def open_version_file(
    settings: RunnerSettings, job: ResultPreviewJob, version: VersionContent
) -> OpenFile | bytes | None:
    """The open file of an own version that is in place or kept, or its plaintext. It has the recorded digest."""
    path = AssetName.from_id(job.asset).unescaped_parts
    for root in filter(Path.is_absolute, map(Path, (*settings.data, settings.results))):
        for location in _FolderSource(root).iter_candidate_paths(job.asset, path, job.partition):
            for candidate in (
                get_results_folder(location) / version.digest,
                location,
                *list_earlier_versions(location),
            ):
                with contextlib.suppress(OSError, FileError):
                    sealed = parse_sealed_file(candidate, file := OpenFile(candidate))
                    is_candidate = sealed is None and file.size == version.size
                    if (
                        is_candidate
                        and compute_salted_digest(file.compute_digest(), read_salt(candidate))
                        == version.digest
                    ):
                        return file
                    if sealed is None or sealed.digest != version.digest:
                        continue
                    if sealed.heading in dict(job.keys):
                        return sealed.decrypt(dict(job.keys)[sealed.heading]).data
    with contextlib.suppress(OSError, FileError):
        return _read_shared_file(job, version)
    return None


def _read_shared_file(job: ResultPreviewJob, version: VersionContent) -> bytes | None:
    """The plaintext of the file that the node keeps for a share. A store keeps waiting results only if it publishes."""
    path = Path(version.shared_file)
    file, keys = OpenFile(path), dict(job.keys)
    if (sealed := parse_sealed_file(path, file)) is not None:
        if sealed.digest != version.digest:
            return None
        return sealed.decrypt(keys[sealed.heading]).data if sealed.heading in keys else None
    view = file.open_view()
    data, salt = view.read(version.size), view.read()
    return data if compute_salted_digest(hashlib.sha256(data).hexdigest(), salt) == version.digest else None


class _FolderSource:
    """Files with their records beside them: of Comity's IO manager, of `comity exec`, and copies of partners."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._files: dict[tuple[str, str], list[Path]] = {}

    def read(self, request: PartitionLookup) -> object | None:
        for path in self.iter_candidate_paths(
            request.table.asset, request.path, request.partition, request.way
        ):
            file = (
                read_own_version(path)
                if request.table.is_own and path.suffix != ".csv"
                else read_version_into_memory(path)
            )
            if file is not None and (response := request.check(file.digest, file.size)).admitted:
                return load_table_from_file(
                    request.decrypt_if_sealed(file),
                    None if request.table.is_own else ReadLimits(PARTNER_BYTES_MAX, response.rows),
                )
        return None

    def iter_candidate_paths(
        self, asset: str, path: Sequence[str], partition: str, way: str = ""
    ) -> Iterator[Path]:
        """The usual places of a version, and then the files whose records name it."""
        asset_folder, writer = AssetFolder(self._root, shared=False), AssetName.from_id(asset).member
        for file_format in FORMATS.values():
            with contextlib.suppress(ConfigError):
                if is_isolated_folder(way):
                    yield asset_folder.get_isolated_folder(way).resolve_path(path, partition, file_format)
                yield asset_folder.resolve_path(path, partition, file_format)
                yield self._root / build_copy_name([writer, *path], partition, file_format)
        slot = asset, partition
        known = self._files.get(slot, [])
        yield from known
        self._index_sidecars()
        yield from (file for file in self._files.get(slot, []) if file not in known)

    def _index_sidecars(self) -> None:
        self._files = {}
        for folder, folders, names in os.walk(self._root):
            folders[:] = [name for name in folders if name == ISOLATED_FOLDER or not name.startswith(".")]
            for name in names:
                file = Path(folder, name.removesuffix(SIDECAR_SUFFIX))
                if (
                    name.endswith(SIDECAR_SUFFIX)
                    and (version := read_materialization_record(file)) is not None
                ):
                    self._files.setdefault((version.asset, version.partition), []).append(file)


def load_table_from_file(file: InMemoryFile | LargeFile, bounds: ReadLimits | None = None) -> object:
    """The table in a file of Parquet or CSV that the node has admitted."""
    if isinstance(file, LargeFile) and file.path.suffix != ".csv":
        return ParquetTable(file.opened)
    if file.data.startswith(_PARQUET_MAGIC):
        return with_default_pandas_kind(parse_table(file.data, "parquet", as_arrow=True, bounds=bounds))
    return with_default_pandas_kind(_parse_csv_table(file.data, bounds))


def _parse_csv_table(data: bytes, bounds: ReadLimits | None) -> Table:
    """A CSV file with the types that a step gets. As in DuckDB, dates and times without quotes are no texts."""
    frame: Any = parse_table(data, "csv", as_arrow=False, bounds=bounds)
    texts = parse_written_table(data, "csv")
    quoted_names, columns = get_quoted_columns(texts), list(texts.columns)
    for index, name in enumerate(texts.column_names):
        # A number that is too large for Arrow stays a text.
        with contextlib.suppress(*ARROW_ERRORS):
            columns[index] = pa.chunked_array([pa.array(frame.iloc[:, index], from_pandas=True)])
        if name not in quoted_names:
            columns[index] = parse_iso_datetimes(columns[index])
    return pa.table(columns, names=texts.column_names)


class _DuckDBSource:
    """A file of DuckDB: that of Comity's IO manager, or one with a table or view of the asset."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self, request: PartitionLookup) -> object | None:
        main_storage = DuckDBStorage(self._path)
        for storage in (
            (main_storage.with_isolated_storage(request.way), main_storage)
            if is_isolated_folder(request.way)
            else (main_storage,)
        ):
            stored = storage.load_current_table(AssetPartition(request.path, request.partition))
            if stored is not None and request.matches_record(stored.digest):
                return stored.to_typed_table()
        for name, table in self._iter_candidate_tables(request):
            with contextlib.suppress(UnhashableError):
                content = compute_content_digest(table)
                if (response := request.check(content.digest, content.size)).admitted:
                    return cast("object", table)
                if is_engine_table(response.media_type):
                    with open_duckdb(self._path, writes=False) as connection:
                        target = ConnectedTable(
                            DuckDBEngine(connection), name, engine_table.Table(name, connection)
                        )
                        content, rows = load_and_measure_partition(target, {}, response.media_type)
                    if request.matches_record(content):
                        return rows
        return None

    def _iter_candidate_tables(self, request: PartitionLookup) -> Iterator[tuple[tuple[str, str], Table]]:
        """The tables and views that are named like the asset, and then those with its columns, as under an alias."""
        columns: dict[tuple[str, str], set[str]] = {}
        with open_duckdb(self._path, writes=False) as connection:
            for schema, name, column in connection.execute(_COLUMNS_SQL).fetchall():
                columns.setdefault((schema, name), set()).add(column.casefold())
        recorded = {name.casefold() for name in request.table.columns}
        name_matches = [key for key in columns if key[1].lower() == request.path[-1].lower()]
        column_matches = [
            key for key in columns if recorded and recorded <= columns[key] and key not in name_matches
        ]
        for candidate in [
            *name_matches,
            *sorted(column_matches, key=lambda candidate: len(columns[candidate]))[:CANDIDATE_TABLES_MAX],
        ]:
            source, table = ".".join(map(quote_identifier, candidate)), None
            # A table that cannot be read may belong to another asset.
            with (
                contextlib.nullcontext() if candidate in name_matches else contextlib.suppress(FileError),
                open_duckdb(self._path, writes=False) as connection,
            ):
                table = with_relation_type_markers(
                    read_all_rows(connection, source), connection.sql(f"FROM {source}")
                )
            if table is not None:
                yield candidate, table

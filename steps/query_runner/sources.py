"""Finds an asset version in the directories and DuckDB files that the `[agents] data` setting lists.

The asset's name only suggests where to search. The digest determines whether a file or table is the required version.
Data is parsed only after the node has confirmed the digest, and nothing is written to these locations.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal, Protocol, TypeAlias, cast

from comity.node.client import PermittedOutput, ReadResponse
from comity.node.client.result_preview_schemas import ResultPreviewJob, VersionContent
from comity.node.client.runner_pipe import ExtractTableSpec, RunnerSettings
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import compute_salted_digest
from comity.protocol.serialization.name_escaping import AssetName, split_asset_name, unescape_asset_names
from comity.steps.engines import table as engine_table
from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.connections import ConnectedTable
from comity.steps.engines.contents import measure_for_verification
from comity.steps.engines.reading import is_table_media_type, load_and_measure_partition
from comity.steps.lifecycle.reading import KeyLookup
from comity.steps.lifecycle.stored_lists import ListCopy, describe_hashed_copy, describe_labeled_copy
from comity.steps.project_stores.stored_content import FILE_MEDIA_TYPE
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
    read_sidecar,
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
from comity.steps.tables.csv_cells import get_quoted_columns, parse_iso_datetimes, with_nans
from comity.steps.tables.data_frames import with_default_pandas_kind
from comity.steps.tables.digest import TableDigest
from comity.steps.tables.duckdb_types import quote_identifier, with_relation_type_markers
from comity.steps.tables.formats import FORMATS, UnhashableError
from comity.steps.tables.open_file import OpenFile
from comity.steps.tables.pandas_types import ARROW_ERRORS
from comity.steps.tables.parquet_batches import ParquetTable

PARTNER_BYTES_MAX: Final = 2 * 1_024**3
"""The maximum in-memory size of one partition of a partner's table. A few compressed bytes can expand to any number of
values.
"""
CANDIDATE_TABLES_MAX: Final = 32
"""The maximum number of database tables to try because they have the asset's columns. Each table is read in full."""
_PARQUET_MAGIC: Final = b"PAR1"
_COLUMNS_SQL: Final = """
SELECT table_schema, table_name, column_name FROM information_schema.columns
WHERE table_schema NOT IN ('comity', 'comity_versions') ORDER BY ALL
"""

ContentCheck: TypeAlias = Callable[[str, int], ReadResponse]
"""A callback that asks the node whether a digest and size match the required version."""


@dataclass(frozen=True, slots=True)
class PartitionLookup:
    """A request to find and read one partition of a table.

    Some versions are stored apart from production data. The `way` field says which folder to search for them, such as
    `preview/pr-12` for a preview. The folder name comes from `get_output_folder`.

    If `permitted` is set, a source may return nulls for the columns that the permit neither allows nor reads.
    """

    table: ExtractTableSpec
    partition: str
    way: str
    check: ContentCheck
    key_of: KeyLookup | None = None
    index_levels: Literal["all", "named", "none"] = "all"
    """The levels of a pandas index that become columns, if the source has to convert a DataFrame to Arrow."""
    permitted: PermittedOutput | None = None

    @property
    def path(self) -> tuple[str, ...]:
        return split_asset_name(unescape_asset_names(self.table.path))

    def matches_record(self, content: MeasuredVersion | TableDigest | VersionFile) -> bool:
        return self.check(content.digest, content.size).admitted

    def decrypt_if_sealed(self, file: VersionFile) -> InMemoryFile | LargeFile:
        """Return the plaintext of a file that has been verified against its record, decrypting it if it is sealed.

        Raises:
            `FileError`: if a sealed file has been modified, or its key isn't available.
        """
        if not isinstance(file, SealedFile):
            return file
        if self.key_of is None or (key := self.key_of(file.heading)) is None:
            raise FileError(f"{file.path} {KEY_UNAVAILABLE_MESSAGE}")
        return file.decrypt(key)

    def fetch_recorded_media_type(self) -> str:
        """Ask the node for the version's media type, which determines how to hash the data.

        The media type is empty if the version has no digest.
        """
        return self.check(UNBOUND.digest, 0).media_type


class DataSource(Protocol):
    def read(self, request: PartitionLookup) -> object | None:
        """Return the requested table if this source has a copy that matches its record, or else `None`."""
        ...


class ListSource(DataSource, Protocol):
    def iter_list_copies(self, asset: str, record: ReadResponse) -> Iterator[ListCopy | None]:
        """Hash the data in this source that is known to be a filter list, given the list's ID and its record."""
        ...


def create_sources(paths: Sequence[str]) -> list[ListSource]:
    """Create a data source for each path, treating files as DuckDB databases and other paths as directories."""
    return [_DuckDBSource(path) if path.is_file() else _FolderSource(path) for path in map(Path, paths)]


def open_version_file(
    settings: RunnerSettings, job: ResultPreviewJob, version: VersionContent
) -> OpenFile | bytes | None:
    """Find and open the file that matches the recorded digest of one of this organization's versions.

    The search covers the asset's current file and the files that are retained for its other versions.

    Returns:
        The open file, or `None` if no file matches. If the file is sealed, or is the node's copy for sharing with
            partners, its plaintext bytes are returned instead.
    """
    # Search the configured directories, skipping files that can't be read or decrypted.
    for path in _iter_version_paths(settings, job, version):
        with contextlib.suppress(OSError, FileError):
            content = _open_matching_file(path, job, version)
            if content is not None:
                return content

    # Fall back on the node's own copy.
    try:
        return _read_shared_file(job, version)
    except (OSError, FileError):
        return None


def _iter_version_paths(
    settings: RunnerSettings, job: ResultPreviewJob, version: VersionContent
) -> Iterator[Path]:
    """Yield the paths at which a version may be: awaiting approval, current, or retained as an earlier version."""
    name = AssetName.from_id(job.asset).unescaped_parts
    for root in map(Path, (*settings.data, settings.results)):
        if not root.is_absolute():
            continue
        for location in _FolderSource(root).iter_candidate_paths(job.asset, name, job.partition):
            yield get_results_folder(location) / version.digest
            yield location
            yield from list_earlier_versions(location)


def _open_matching_file(
    path: Path, job: ResultPreviewJob, version: VersionContent
) -> OpenFile | bytes | None:
    """Open a file if it contains the version, or return its plaintext if it is sealed."""
    file = OpenFile(path)
    sealed = parse_sealed_file(path, file)
    if sealed is not None:
        return _decrypt_matching_file(sealed, job, version)
    if file.size != version.size:
        return None
    digest = compute_salted_digest(file.compute_digest(), read_salt(path))
    return file if digest == version.digest else None


def _decrypt_matching_file(
    sealed: SealedFile, job: ResultPreviewJob, version: VersionContent
) -> bytes | None:
    """Return a sealed file's plaintext, if the file contains the version and the job has its key."""
    keys = dict(job.keys)
    if sealed.digest != version.digest or sealed.heading not in keys:
        return None
    return sealed.decrypt(keys[sealed.heading]).data


def _read_shared_file(job: ResultPreviewJob, version: VersionContent) -> bytes | None:
    """Read the copy of a version that the node keeps for sharing with partners, and return its plaintext.

    Return `None` if the copy can't be verified or read. This copy is the fallback for showing a version to an approver,
    because not every store retains versions that await approval. Only a store that publishes versions to partners
    itself does so.
    """
    path = Path(version.shared_file)
    file = OpenFile(path)
    sealed = parse_sealed_file(path, file)
    if sealed is not None:
        return _decrypt_matching_file(sealed, job, version)
    view = file.open_view()
    data = view.read(version.size)
    salt = view.read()
    return data if compute_salted_digest(hashlib.sha256(data).hexdigest(), salt) == version.digest else None


class _FolderSource:
    """A directory of data files, each with its materialization record in a separate file next to it.

    The data files come from Comity's IO manager or `comity exec`, or are copies received from partners.
    """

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

    def iter_list_copies(self, asset: str, record: ReadResponse) -> Iterator[ListCopy | None]:
        recorded_path = record.dataset.name if record.dataset else ""
        parts = AssetName.from_id(asset).unescaped_parts
        asset_folder = AssetFolder(self._root, shared=False)
        names = {
            Path(recorded_path).name,
            *(asset_folder.resolve_path(parts, "", each).name for each in FORMATS.values()),
        }
        for path in self._iter_files_named(names):
            if (file := read_own_version(path)) is None:
                continue
            copy = describe_labeled_copy(asset, file.digest, file.size, read_sidecar(path) or b"")
            # A file without a sidecar may be the list's source, unless the list was recorded at such a path.
            if copy is None and recorded_path.endswith(f"/{path.relative_to(self._root).as_posix()}"):
                content = MeasuredVersion(file.digest, file.size, FILE_MEDIA_TYPE)
                copy = describe_hashed_copy(content, record.media_type)
            yield copy

    def _iter_files_named(self, names: set[str]) -> Iterator[Path]:
        """Search the directory by file name, which is fast enough for every query, and skip previews."""
        for folder, folders, files in os.walk(self._root):
            folders[:] = [name for name in folders if not name.startswith(".")]
            yield from (Path(folder, name) for name in names.intersection(files))

    def iter_candidate_paths(
        self, asset: str, path: Sequence[str], partition: str, way: str = ""
    ) -> Iterator[Path]:
        """Yield the paths that may contain an asset partition, starting with its standard locations.

        The remaining paths are found by reading the materialization record that is stored next to each data file.
        """
        asset_folder = AssetFolder(self._root, shared=False)
        writer = AssetName.from_id(asset).member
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
    """Load the table from a Parquet or CSV file that has already been verified against its record."""
    if isinstance(file, LargeFile) and file.path.suffix != ".csv":
        return ParquetTable(file.opened)
    if file.data.startswith(_PARQUET_MAGIC):
        return with_default_pandas_kind(parse_table(file.data, "parquet", as_arrow=True, bounds=bounds))
    return with_default_pandas_kind(_parse_csv_table(file.data, bounds))


def _parse_csv_table(data: bytes, bounds: ReadLimits | None) -> Table:
    """Parse a CSV file with the column types that a step would get.

    As in DuckDB, unquoted dates and times are parsed instead of being kept as strings.
    """
    frame: Any = parse_table(data, "csv", as_arrow=False, bounds=bounds)
    typed = with_nans(frame, data)
    texts = parse_written_table(data, "csv")
    quoted_names = get_quoted_columns(texts)
    columns = list(texts.columns)
    for index, name in enumerate(texts.column_names):
        # A number that is too large for Arrow remains a string.
        with contextlib.suppress(*ARROW_ERRORS):
            columns[index] = (
                pa.chunked_array([pa.array(frame.iloc[:, index], from_pandas=True)])
                if typed is frame
                else typed.column(index)
            )
        if name not in quoted_names:
            columns[index] = parse_iso_datetimes(columns[index])
    return pa.table(columns, names=texts.column_names)


class _DuckDBSource:
    """A DuckDB file in which to look for an asset's data.

    The file is either managed by Comity's IO manager, or is an ordinary database that has the asset as a table or view.
    """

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

    def iter_list_copies(self, asset: str, record: ReadResponse) -> Iterator[ListCopy | None]:
        path = AssetName.from_id(asset).unescaped_parts
        if stored := DuckDBStorage(self._path).load_current_table(AssetPartition(path, "")):
            yield describe_labeled_copy(
                asset, stored.digest.digest, stored.digest.size, stored.version.sidecar
            )
            return
        dataset = record.dataset
        if not is_table_media_type(record.media_type) or (
            dataset and not dataset.namespace.startswith("duckdb")
        ):
            return
        with open_duckdb(self._path, writes=False) as connection:
            names = {(schema, table) for schema, table, _ in connection.execute(_COLUMNS_SQL).fetchall()}
            # Another table with the list's name may be its source.
            if dataset is not None:
                names = {
                    name for name in names if dataset.name.lower().endswith(".".join(("", *name)).lower())
                }
            else:
                names = {name for name in names if name[1].lower() == path[-1].lower()}
            if len(names) == 1:
                (name,) = names
                target = ConnectedTable(DuckDBEngine(connection), name, engine_table.Table(name, connection))
                content = measure_for_verification(target, {}, record.media_type)
                yield describe_hashed_copy(content, record.media_type)

    def _iter_candidate_tables(self, request: PartitionLookup) -> Iterator[tuple[tuple[str, str], Table]]:
        """Yield the tables and views in the DuckDB file that may contain the requested asset.

        Tables with the asset's name come first. Tables with the asset's columns follow, in case the asset is stored
        under an alias.
        """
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
            source = ".".join(map(quote_identifier, candidate))
            table = None
            # Skip an unreadable table that only matches by columns, because it may belong to another asset.
            with (
                contextlib.nullcontext() if candidate in name_matches else contextlib.suppress(FileError),
                open_duckdb(self._path, writes=False) as connection,
            ):
                table = with_relation_type_markers(
                    read_all_rows(connection, source), connection.sql(f"FROM {source}")
                )
            if table is not None:
                yield candidate, table

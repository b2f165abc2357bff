"""Reads a snapshot of a Delta table with the `deltalake` library."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import cached_property
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

from comity.steps.lakes.partitions import PartitionSelector, build_partition_filter, guard_key_conversion
from comity.steps.lakes.snapshot import DataFile, LakeSnapshot
from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.parquet_reader import ParquetReader, build_microsecond_read_options

DELTA_LOG_DIR: Final = "_delta_log"
VERSION_MIN: Final = (1, 7)
"""Older `deltalake` releases read mapped columns as empty, and those before 1.2 report wrong partition file names."""
_LOG_FILE: Final = re.compile(rf"{DELTA_LOG_DIR}/(\d{{20}}|_sidecars/).*\.(json|parquet)")
_ORIGINAL_NAMES_FILE: Final = "_comity/first_names.json"
_RANDOM_NAME: Final = re.compile(r"col-[0-9a-f-]{36}")


def import_deltalake() -> Any:
    """Import and return the `deltalake` module, or raise `UnwritableError` if the installed version is too old."""
    library: Any = import_module("deltalake")
    if tuple(map(int, re.findall(r"\d+", library.__version__)[:3])) < VERSION_MIN:
        min_version = ".".join(map(str, VERSION_MIN))
        problem = f"Comity requires deltalake {min_version} or later, but {library.__version__} is installed."
        raise build_unwritable_error(
            "config_wrong", f"{problem} Upgrade it with `pip install 'deltalake>={min_version}'`."
        )
    return library


def load_delta_snapshot(
    uri: str, options: Mapping[str, str] | None, where: PartitionSelector, version: int | None = None
) -> LakeSnapshot | None:
    """Return the latest snapshot of a Delta table, or the given `version`, or `None` if the table doesn't exist."""
    library = import_deltalake()
    if not library.DeltaTable.is_deltatable(uri, options or None):
        return None
    return DeltaSnapshot(library.DeltaTable(uri, version, options or None), options or None, where)


class DeltaSnapshot(LakeSnapshot):
    format = "delta"

    def __init__(self, table: Any, options: Mapping[str, str] | None, where: PartitionSelector) -> None:
        super().__init__(unquote(table.table_uri), where)
        self._table, self.name = table, f"the Delta table {self.location.removeprefix('file://')}"
        self._options = options
        self._store = get_storage_handler(table, options)
        self.schema = pa.schema(table.schema().to_arrow())
        self.fields = [
            json.dumps([field["name"], field["type"], _get_column_mapping(field["metadata"])], sort_keys=True)
            for field in json.loads(table.schema().to_json())["fields"]
        ]
        self._logical_names = _map_physical_to_logical_names(table.schema().to_json())
        self._partitions: dict[str, dict[str, Any]] = {}
        # Files can be attributed to a partition only if the table is physically partitioned by that column.
        columns = table.metadata().partition_columns
        self._partition_filter = pc.scalar(True)
        self.file_selector = {name: key for name, key in where.items() if name in columns}
        for name, key in self.file_selector.items():
            with guard_key_conversion(key, name, self.schema) as kind:
                self._partition_filter &= build_partition_filter(name, kind, key)
        self.files = frozenset(self._iter_data_files(columns))

    def _iter_data_files(self, columns: Sequence[str]) -> Iterator[DataFile]:
        # Flatten with Arrow, because `deltalake` can't flatten the list if only some files have a deletion vector.
        added = pa.table(self._table.get_add_actions()).flatten()
        added = added.rename_columns(
            [re.sub(r"^partition_values\.", "partition.", name) for name in added.column_names]
        )
        if not added.num_rows:
            return
        values = pa.table({name: added[f"partition.{name}"] for name in columns} | {"": range(len(added))})
        values = values.filter(self._partition_filter)
        vectors = self._hash_deletion_vectors()
        added = added.select(["path", "size_bytes", "num_records"]).take(values[""])
        for action, keys in zip(added.to_pylist(), values.to_pylist(), strict=True):
            name = unquote(action["path"])
            deleted = sorted(vectors.get(name.rpartition("/")[2], ()))
            log_metadata = (
                *(json.dumps([column, keys[column]], default=str) for column in columns),
                *deleted,
            )
            self._partitions[name], rows = keys, 0 if deleted else action["num_records"] or 0
            yield DataFile(
                self._build_table_file(name, action["size_bytes"]),
                rows,
                log_metadata,
                has_deleted_rows=bool(deleted),
            )

    def _hash_deletion_vectors(self) -> dict[str, list[str]]:
        """Return the SHA-256 hashes of the table's deletion vectors, keyed by the base name of their data file."""
        hashes: dict[str, list[str]] = {}
        if "deletionVectors" in (self._table.protocol().reader_features or ()):
            for batch in pa.RecordBatchReader.from_stream(self._table.deletion_vectors()):
                for path, selection_vector in zip(
                    batch["filepath"].to_pylist(), batch["selection_vector"], strict=True
                ):
                    digest = hashlib.sha256(
                        selection_vector.values.to_numpy(zero_copy_only=False).tobytes()
                    ).hexdigest()
                    hashes.setdefault(unquote(path).rpartition("/")[2], []).append(digest)
        return hashes

    def iter_batches(self, names: Sequence[str], files: Collection[DataFile]) -> Iterator[Table]:
        file_names = {data.file.name for data in files}
        try:
            dataset = self._table.to_pyarrow_dataset(parquet_read_options=build_microsecond_read_options())
            fragments = {part.path: part for part in dataset.get_fragments()}
        except import_module("deltalake.exceptions").DeltaProtocolError:
            # Only the library's own engine supports deletion vectors and renamed columns. It reads all files.
            scan = self._table.scan(list(dict.fromkeys([*names, *self.where])))
            if file_names:
                for batch in pa.RecordBatchReader.from_stream(scan):
                    schema = pa.schema(map(self.schema.field, batch.schema.names))
                    yield pa.table(batch).cast(schema).filter(self._partition_filter).select(names)
            return
        for name in sorted(file_names):
            yield fragments[name].to_table(schema=self.schema, columns=list(names))

    def format_rewrite_statement(self, columns_to_clear: Sequence[str] = ()) -> str:
        clear_statement = (
            f"table.update({dict.fromkeys(map('`{}`'.format, columns_to_clear), 'NULL')}); "
            if columns_to_clear
            else ""
        )
        return f"{clear_statement}write_deltalake(table, pyarrow.table(table.scan()), mode='overwrite')"

    def resolve_column_names(self, file: str, field: Any) -> tuple[str, Collection[str]]:
        current_name = self._logical_names.get(field.name, "")
        original_name = self._original_column_names.get(file, {}).get(field.name)
        if original_name is not None:
            return current_name, [original_name]
        return current_name, [] if _RANDOM_NAME.fullmatch(field.name) else [field.name]

    @cached_property
    def _original_column_names(self) -> dict[str, dict[str, str]]:
        """The column names that each data file had when it was first added to the log, keyed by file.

        This is empty unless the table uses column mapping, because only mapped columns can be renamed.
        """
        by_file = dict[str, dict[str, str]]()
        names = dict[str, str]()
        if self._table.metadata().configuration.get("delta.columnMapping.mode", "none") == "none":
            return by_file
        with suppress(FileNotFoundError), self._open_file(_ORIGINAL_NAMES_FILE) as stream:
            by_file.update(json.loads(stream.read()))
        for _, actions in iter_log_actions(self._store):
            for metadata_action in actions["metaData"]:
                names = _map_physical_to_logical_names(metadata_action["schemaString"])
            for added in actions["add"]:
                by_file.setdefault(unquote(added["path"]), names)
        return by_file

    def save_original_column_names(self) -> None:
        """Save the original names of dropped and renamed columns to a file, before the Delta log is pruned.

        Pruning would otherwise remove those names from the log.
        """
        current = {
            file: names for file, names in self._original_column_names.items() if file in self._partitions
        }
        if current:
            changed = {file: names for file, names in current.items() if names != self._logical_names}
            with self._open_file(_ORIGINAL_NAMES_FILE, to_write=True) as stream:
                stream.write(json.dumps(changed).encode())

    def _iter_partition_values(self, file: str) -> Iterator[tuple[Any, Any]]:
        for physical, name in self._logical_names.items():
            if name in self._partitions.get(file, ()):
                yield self.schema.field(name).with_name(physical), self._partitions[file][name]

    def is_file_missing(self, file: str) -> bool:
        # The table's storage handler can access only the table's own directory.
        if "://" in file:
            return False
        return not Path(file).exists() if file.startswith("/") else super().is_file_missing(file)

    def iter_earlier_snapshots(self) -> Iterator[LakeSnapshot]:
        for version in reversed(range(self._table.version())):
            table = type(self._table)(self._table.table_uri, version, self._options)
            yield DeltaSnapshot(table, self._options, self.where)

    def _open_file(self, name: str, *, to_write: bool = False) -> Any:
        if to_write:
            # The library's public stream doesn't accept the buffers that Arrow passes to it.
            return closing(self._store._handler.open_output_stream(name))  # noqa: SLF001
        return self._store.open_input_file(name)


def get_storage_handler(table: Any, options: Mapping[str, str] | None = None) -> Any:
    """Return a storage handler that accesses a Delta table's files through the table's own connection."""
    return import_module("deltalake.fs").DeltaStorageHandler.from_table(table._table, options)  # noqa: SLF001


def iter_log_actions(store: Any) -> Iterator[tuple[str, dict[str, list[Any]]]]:
    """Yield each commit and checkpoint file in a Delta log, oldest first, as a pair of its name and its actions.

    The actions are grouped by kind. Only schema changes (`metaData`) and file changes (`add`, `remove`, and `cdc`) are
    included.
    """
    file_infos = store.get_file_info_selector(
        import_module("pyarrow.fs").FileSelector(DELTA_LOG_DIR, recursive=True)
    )
    for name in sorted(filter(_LOG_FILE.fullmatch, (info.path for info in file_infos))):
        with store.open_input_file(name) as stream:
            if name.endswith(".json"):
                rows = [json.loads(line) for line in stream.read().splitlines() if line.strip()]
            else:
                rows = ParquetReader(stream).read().to_pylist()
        kinds = ("metaData", "add", "remove", "cdc")
        yield name, {kind: [row[kind] for row in rows if row.get(kind)] for kind in kinds}


def _map_physical_to_logical_names(schema: str) -> dict[str, str]:
    fields = json.loads(schema)["fields"]
    return {
        str(_get_column_mapping(field["metadata"])[1] or field["name"]): field["name"] for field in fields
    }


def _get_column_mapping(metadata: Mapping[str, object]) -> list[object]:
    """Return the column mapping ID and the physical name under which data files store a Delta column."""
    return [metadata.get(f"delta.columnMapping.{key}") for key in ("id", "physicalName")]

"""Finds and expires a Delta table's old versions and log files, for `comity node prune --snapshots`."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Iterator
from importlib import import_module
from typing import Any, Final
from urllib.parse import unquote

from comity.protocol.errors import ConfigError
from comity.steps.lakes.delta import (
    DELTA_LOG_DIR,
    DeltaSnapshot,
    get_storage_handler,
    import_deltalake,
    iter_log_actions,
)
from comity.steps.lakes.history import TableHistory
from comity.steps.tables.arrow import pa

_RETENTION_PROPERTY: Final = "delta.deletedFileRetentionDuration"
_VERSIONED_LOG_FILE: Final = re.compile(rf"{DELTA_LOG_DIR}/(\d{{20}})\.[^/]*")


class DeltaHistory(TableHistory):
    """The old versions and files of a Delta table, for pruning.

    Raises:
        `ConfigError`: if there is no Delta table at the URI.
        `UnwritableError`: if the installed `deltalake` is too old.
    """

    def __init__(self, uri: str) -> None:
        library = import_deltalake()
        handler = import_module("deltalake.fs").DeltaStorageHandler
        if not library.DeltaTable.is_deltatable(uri):
            raise ConfigError(
                f"{uri} is not a Delta table. For an Iceberg table, specify NAMESPACE.TABLE and --catalog."
            )
        self._table = library.DeltaTable(uri)
        self._store = get_storage_handler(self._table)
        super().__init__(
            DeltaSnapshot(self._table, None, {}), import_module("pyarrow.fs").PyFileSystem(self._store)
        )
        self._version = self._table.version()
        has_commits = False
        for log, file, _ in _iter_file_actions(self._store):
            self.referenced_files.add(self.to_relative_name(file))
            has_commits |= log.endswith(".json")
        logs = [log for log in map(_VERSIONED_LOG_FILE.fullmatch, self.modified_times) if log is not None]
        has_old_files = bool(self.referenced_files - self.find_needed_files())
        # The two commits from the previous pruning don't count as old snapshots.
        self.old_snapshot_count = len({log[1] for log in logs}) - 1 if has_commits or has_old_files else 0
        if self.old_snapshot_count or has_old_files:
            self.referenced_files.update(log[0] for log in logs)
            self.referenced_files.update(
                name for name in self.modified_times if name.startswith(f"{DELTA_LOG_DIR}/_sidecars/")
            )
        if self._folder is not None:
            # A table has no record of its shallow clones, so look for them in nearby directories.
            nearby_paths = {
                *self._folder.parent.iterdir(),
                *(self._folder / name for name in self.excluded_paths),
            }
            for other in {
                path.resolve() for path in nearby_paths if os.access(path / DELTA_LOG_DIR, os.R_OK)
            } - {self._folder}:
                for _, file, _ in _iter_file_actions(handler(str(other))):
                    absolute = file if ":/" in file else str(other / file)
                    self.shared_files[self.to_relative_name(absolute)] = f"the table {other}"

    def find_needed_files(self) -> set[str]:
        return {
            self.to_relative_name(data.file.name)
            for data in self.lake.files | DeltaSnapshot(self._table, None, {}).files
        }

    def iter_file_statistics(self) -> Iterator[tuple[str, str, Collection[str]]]:
        for log, file, action in _iter_file_actions(self._store):
            stats = action.get("stats_parsed") or json.loads(action.get("stats") or "{}")
            parts = filter(
                None, (stats.get("minValues"), stats.get("maxValues"), action.get("partitionValues"))
            )
            columns_with_values = {
                name for part in parts for name, value in dict(part).items() if value not in (None, "")
            }
            resolved_names = (
                self.lake.resolve_column_names(file, pa.field(name, pa.null()))
                for name in columns_with_values
            )
            names = {
                name
                for current_name, former_names in resolved_names
                for name in ([current_name] if current_name else former_names)
            }
            yield log, self.to_relative_name(file), names

    def _create_s3_filesystem(self) -> Any:
        names = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
        endpoint = next(filter(None, map(os.environ.get, names)), None)
        return import_module("s3fs").S3FileSystem(endpoint_url=endpoint, skip_instance_cache=True)

    def _expire_snapshots(self) -> None:
        self._table.update_incremental()
        if self._table.version() != self._version:
            raise self._build_table_changed_error()
        DeltaSnapshot(self._table, None, {}).save_original_column_names()
        retention = self._table.metadata().configuration.get(_RETENTION_PROPERTY, "interval 1 week")
        # With a nonzero retention, the checkpoint would list the removed files along with their partition values.
        self._table.alter.set_table_properties({_RETENTION_PROPERTY: "interval 0 seconds"})
        try:
            self._table.create_checkpoint()
        finally:
            self._table.alter.set_table_properties({_RETENTION_PROPERTY: retention})


def _iter_file_actions(store: Any) -> Iterator[tuple[str, str, Any]]:
    """Yield (log file, data file, action) for each `add`, `remove`, and `cdc` action in a Delta log."""
    for log, actions in iter_log_actions(store):
        for action in (*actions["add"], *actions["remove"], *actions["cdc"]):
            yield log, unquote(action["path"]), action

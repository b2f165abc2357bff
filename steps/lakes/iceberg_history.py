"""Opens an Iceberg catalog and expires a table's old snapshots and tags, for `comity node prune --snapshots`."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator
from importlib import import_module
from typing import Any, Final

from comity.protocol.errors import ConfigError
from comity.steps.lakes.history import TableHistory
from comity.steps.lakes.iceberg import IcebergSnapshot

_PATH_PROPERTIES: Final = (
    "write.data.path",
    "write.metadata.path",
    "write.folder-storage.path",
    "write.object-storage.path",
)
"""The table properties that can place files outside the table's directory."""


class IcebergHistory(TableHistory):
    """The old snapshots, tags, and files of an Iceberg table, for pruning.

    Raises:
        `ConfigError`: if the catalog or the table isn't found, or the table has garbage collection disabled.
    """

    def __init__(self, catalog: str, name: str) -> None:
        table = self._table = _load_prunable_table(catalog, name)
        io = import_module("pyiceberg.io.pyarrow").PyArrowFileIO(table.io.properties)
        scheme, host, path = io.parse_location(table.location())
        files = import_module("pyarrow.fs").SubTreeFileSystem(path, io.fs_by_scheme(scheme, host))
        super().__init__(IcebergSnapshot(table, {}), files)
        self.extra_folders = sorted(set(filter(None, map(table.properties.get, _PATH_PROPERTIES))))
        refs = table.metadata.refs
        self.tags = sorted(tag for tag, ref in refs.items() if ref.snapshot_ref_type == "tag")
        heads = {ref.snapshot_id for branch, ref in refs.items() if branch not in self.tags}
        self._expired_snapshot_ids = {snapshot.snapshot_id for snapshot in table.snapshots()} - heads
        self._expired_snapshot_ids -= {
            snapshot.snapshot_id for snapshot in table.snapshots() if self._is_snapshot_staged(snapshot)
        }
        current = table.current_snapshot()
        self._dead_manifests = {
            self.to_relative_name(manifest.manifest_path)
            for manifest in (current.manifests(table.io) if current else ())
            if not (manifest.has_added_files() or manifest.has_existing_files())
        }
        """Manifests that list only deleted files. They retain min/max statistics until the next snapshot drops them."""
        self._superseded_files = (
            {*self._dead_manifests, self.to_relative_name(current.manifest_list)}
            if self._dead_manifests
            else set[str]()
        )
        if self._expired_snapshot_ids or self.tags or self._dead_manifests:
            self._superseded_files.add(self.to_relative_name(table.metadata_location))
        self.old_snapshot_count = len(self._expired_snapshot_ids)
        for branch in refs.keys() - {"main", *self.tags}:
            needed = self._iter_snapshot_files(table, [table.snapshot_by_name(branch)])
            self.shared_files.update(dict.fromkeys(needed, f"the branch {branch}"))
        for other in set(_iter_catalog_tables(table.catalog, ())) - {table.name()}:
            self._mark_files_as_shared(table.catalog.load_table(other), f"the table {'.'.join(other)}")
        self._read_earlier_metadata()

    def _is_snapshot_staged(self, snapshot: Any) -> bool:
        """Check whether a snapshot may still be awaiting its audit, as in Spark's write-audit-publish workflow."""
        is_recent = snapshot.timestamp_ms / 1000 > self._abandoned_before
        return is_recent and bool(snapshot.summary and snapshot.summary.get("wap.id"))

    def _read_earlier_metadata(self) -> None:
        """Read older metadata files to find the files of expired snapshots and any other tables in the directory."""
        table = self._table
        static = import_module("pyiceberg.table").StaticTable
        snapshots = {snapshot.snapshot_id: snapshot for snapshot in table.snapshots()}
        committed = {
            self.to_relative_name(table.metadata_location),
            *(self.to_relative_name(entry.metadata_file) for entry in table.metadata.metadata_log),
        }
        versions = {
            name: static.from_metadata(f"{self.lake.location}/{name}", table.io.properties)
            for name in self.modified_times
            if name.endswith(".metadata.json")
        }
        settled_before = min(self._abandoned_before, table.metadata.last_updated_ms / 1000)
        for name, version in sorted(versions.items(), key=lambda pair: -pair[1].metadata.last_updated_ms):
            is_same_table = version.metadata.table_uuid == table.metadata.table_uuid
            if is_same_table and self.modified_times[name] < settled_before:
                committed.add(name)
            if name in committed:
                committed.update(
                    self.to_relative_name(entry.metadata_file) for entry in version.metadata.metadata_log
                )
                snapshots |= {snapshot.snapshot_id: snapshot for snapshot in version.snapshots()}
                self.referenced_files.update(self._list_metadata_files(version))
            else:
                self._mark_files_as_shared(version, f"another table or writer ({name})")
        self.referenced_files.update(committed.difference(self.modified_times))
        self.referenced_files.update(self._iter_snapshot_files(table, snapshots.values(), with_deleted=True))

    def _mark_files_as_shared(self, other: Any, user: str) -> None:
        for name in (*self._list_metadata_files(other), *self._iter_snapshot_files(other, other.snapshots())):
            self.shared_files.setdefault(name, user)

    def _list_metadata_files(self, table: Any) -> list[str]:
        statistics = (*table.metadata.statistics, *getattr(table.metadata, "partition_statistics", ()))
        paths = (table.metadata_location, *(file.statistics_path for file in statistics))
        return list(map(self.to_relative_name, paths))

    def _iter_snapshot_files(
        self, table: Any, snapshots: Iterable[Any], *, with_deleted: bool = False
    ) -> Iterator[str]:
        manifests: dict[str, Any] = {}
        for snapshot in snapshots:
            yield self.to_relative_name(snapshot.manifest_list)
            with contextlib.suppress(FileNotFoundError):
                manifests |= {manifest.manifest_path: manifest for manifest in snapshot.manifests(table.io)}
        for path, manifest in manifests.items():
            yield self.to_relative_name(path)
            with contextlib.suppress(FileNotFoundError):
                for entry in manifest.fetch_manifest_entry(table.io, discard_deleted=not with_deleted):
                    yield self.to_relative_name(entry.data_file.file_path)

    def find_needed_files(self) -> set[str]:
        retained_snapshots = (
            snapshot
            for snapshot in self._table.snapshots()
            if snapshot.snapshot_id not in self._expired_snapshot_ids
        )
        return {
            *self._list_metadata_files(self._table),
            *self._iter_snapshot_files(self._table, retained_snapshots),
        } - self._superseded_files

    def iter_file_statistics(self) -> Iterator[tuple[str, str, Collection[str]]]:
        table = self._table
        schemas = (*table.metadata.schemas, table.schema())
        names = {field.field_id: field.name for schema in schemas for field in schema.fields}
        manifests = {
            manifest.manifest_path: manifest
            for snapshot in table.snapshots()
            for manifest in snapshot.manifests(table.io)
        }
        for path, manifest in manifests.items():
            partition = table.specs()[manifest.partition_spec_id].fields
            for entry in manifest.fetch_manifest_entry(table.io, discard_deleted=False):
                file = entry.data_file
                bounds = filter(None, (file.lower_bounds, file.upper_bounds))
                field_ids_with_values = {
                    field_id for bound in bounds for field_id, value in bound.items() if value
                }
                field_ids_with_values.update(
                    field.source_id for at, field in enumerate(partition) if file.partition[at] is not None
                )
                columns = {names[field_id] for field_id in field_ids_with_values & names.keys()}
                yield self.to_relative_name(path), self.to_relative_name(file.file_path), columns

    def _create_s3_filesystem(self) -> Any:
        return import_module("pyiceberg.io.fsspec").FsspecFileIO(self._table.io.properties).get_fs("s3")

    def _expire_snapshots(self) -> None:
        table = self._table
        updates = import_module("pyiceberg.table.update")
        if table.catalog.load_table(table.name()).metadata_location != table.metadata_location:
            raise self._build_table_changed_error()
        if not self._superseded_files:
            return
        self._superseded_files.clear()
        refs = dict(table.metadata.refs)
        current = table.current_snapshot()
        with table.transaction() as transaction:
            if self._dead_manifests:
                transaction.update_snapshot().fast_append().commit()
                del refs["main"]
                heads = {ref.snapshot_id for name, ref in refs.items() if name not in self.tags}
                self._expired_snapshot_ids |= {current.snapshot_id} - heads
            removals = [updates.RemoveSnapshotRefUpdate(ref_name=tag) for tag in self.tags]
            removals.append(updates.RemoveSnapshotsUpdate(snapshot_ids=sorted(self._expired_snapshot_ids)))
            ref_assertions = (
                updates.AssertRefSnapshotId(ref=name, snapshot_id=ref.snapshot_id)
                for name, ref in refs.items()
            )
            transaction._apply(tuple(removals), tuple(ref_assertions))  # noqa: SLF001  # the public API needs one commit per change


def _load_prunable_table(catalog: str, name: str) -> Any:
    try:
        table = import_module("pyiceberg.catalog").load_catalog(catalog).load_table(name)
    except import_module("pyiceberg.exceptions").NoSuchTableError:
        raise ConfigError(
            f"Table {name} was not found in catalog {catalog}. Specify it as NAMESPACE.TABLE."
        ) from None
    except ValueError:
        variable = f"PYICEBERG_CATALOG__{catalog.upper()}__URI"
        raise ConfigError(
            f"pyiceberg cannot open the catalog {catalog}. Configure it in .pyiceberg.yaml, or set"
            f" {variable}."
        ) from None
    if table.properties.get("gc.enabled", "true").lower() != "true":
        raise ConfigError(
            f"{name} has gc.enabled=false, so its files may belong to another table. Nothing was deleted."
        )
    return table


def _iter_catalog_tables(catalog: Any, parent: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    for namespace in set(catalog.list_namespaces(parent)) - {parent}:
        yield from catalog.list_tables(namespace)
        yield from _iter_catalog_tables(catalog, namespace)

"""Finds and deletes the files of out-of-date versions, for `comity node prune --out-of-date`.

An out-of-date version may contain data about someone who has since withdrawn consent. This module handles your
organization's own files. It identifies their versions from the `.comity` files of signed records, and never opens the
data files.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from comity.node.client import NodeClient
from comity.node.client.governance_schemas import DeletionRequest, OutOfDateVersion
from comity.steps.storage.disk.asset_folder import (
    STAGING_FOLDER,
    VERSIONS_FOLDER,
    get_results_folder,
    get_sidecar_path,
    iter_files_with_sidecars,
    list_staged_files,
    read_materialization_record,
)
from comity.steps.storage.disk.file_system import flush_folder
from comity.steps.storage.disk.locks import get_salt_path, lock_folder
from comity.steps.storage.interfaces import FileError

VersionKey = tuple[str, str, int]
"""A version's asset, partition, and generation. The key is the same for the version's records in every coalition."""


@dataclass(slots=True)
class OutOfDateFiles:
    """The files in a directory that store one asset version that is out of date because someone withdrew consent.

    Attributes:
        paths: the data files that have a `.comity` file of signed records next to them.
        results: the copies of the version that were retained for an approval.
        skip_reason: an explanation of why the `.comity` files may not describe the data files correctly. It is normally
            empty. If it is set, none of the version's files are deleted.
    """

    version: OutOfDateVersion
    paths: list[Path] = field(default_factory=list[Path])
    results: list[Path] = field(default_factory=list[Path])
    skip_reason: str = ""

    def list_locations(self) -> list[str]:
        return [str(path) for path in (*self.paths, *self.results)]

    def delete(self, client: NodeClient) -> int:
        """Delete the version's files, have the node record the deletion, and return the number of files deleted.

        The `.comity` files, which identify the version, are deleted last, so that a retry can still find the version.

        Raises:
            `FileError`: if a file cannot be deleted.
            `NodeError`: if the node doesn't respond.
        """
        deleted_count = 0
        try:
            for path in (*self.results, *self.paths):
                deleted_count += self._unlink_if_unchanged(path, path)
            client.record_deletion(DeletionRequest(self.version.actuation, "store", deleted_count))
            for path in self.paths:
                self._unlink_if_unchanged(path, get_sidecar_path(path))
        except OSError as exc:
            raise FileError(f"Cannot delete {exc.filename}: {exc.strerror}") from exc
        return deleted_count

    def _unlink_if_unchanged(self, path: Path, file: Path) -> bool:
        """Delete `file`, which is either the data file `path` or its `.comity` file of signed records.

        Nothing is deleted if another version has been written to `path` since the out-of-date files were listed.
        """
        with lock_folder(path.parent if _is_current_file(path) else path.parent.parent):
            is_same = path in self.results or _read_version_key(path) == get_version_key(self.version)
            if not is_same or not file.is_file():
                return False
            if path not in self.results and (skip_reason := _explain_stale_sidecar(path, self)):
                raise FileError(skip_reason)
            file.unlink()
            get_salt_path(file).unlink(missing_ok=True)
            flush_folder(file.parent)
            return True


def get_version_key(version: OutOfDateVersion) -> VersionKey:
    return version.asset, version.partition, version.generation


def find_out_of_date_files(
    root: Path, outdated: Mapping[VersionKey, OutOfDateVersion], retained: Collection[tuple[str, str, str]]
) -> list[OutOfDateFiles]:
    """Find the files under `root` that still store versions that are out of date because someone withdrew consent.

    The result has one item per out-of-date version, provided that `root` contains the version's partition. A version is
    included even if its files are already gone.

    Args:
        retained: the asset, partition, and digest of each version that must still be kept for an approval. The files
            kept for these versions are left out of the result, even if they have the same bytes as an out-of-date
            version.

    Raises:
        `FileError`: if a directory cannot be listed.
    """
    by_partition: dict[tuple[str, str], list[OutOfDateFiles]] = {}
    for version in sorted(outdated.values(), key=get_version_key):
        by_partition.setdefault(get_version_key(version)[:2], []).append(OutOfDateFiles(version))
    seen: set[tuple[str, str]] = set()
    for path in iter_files_with_sidecars(root):
        key = _read_version_key(path)
        if key is None:
            continue
        for files in by_partition.get(key[:2], ()):
            seen.add(get_version_key(files.version)[:2])
            if key == get_version_key(files.version):
                files.paths.append(path)
            files.skip_reason = files.skip_reason or _explain_stale_sidecar(path, files)
            result = get_results_folder(path) / files.version.digest
            if (
                result.is_file()
                and (*get_version_key(files.version)[:2], files.version.digest) not in retained
            ):
                files.results.append(result)
    return [files for slot in sorted(seen) for files in by_partition[slot]]


def _read_version_key(path: Path) -> VersionKey | None:
    materialization = read_materialization_record(path)
    return (
        (materialization.asset, materialization.partition, materialization.generation)
        if materialization is not None
        else None
    )


def _is_current_file(path: Path) -> bool:
    return path.parent.name not in (STAGING_FOLDER, VERSIONS_FOLDER)


def _explain_stale_sidecar(path: Path, outdated: OutOfDateFiles) -> str:
    """Explain why the signed records next to an asset's current file may not describe that file's data.

    There are two possible reasons: the file may have been overwritten without a new record, or a write is still staged.
    If neither applies, the result is an empty string.
    """
    if path in outdated.paths and _is_current_file(path) and outdated.version.may_be_replaced:
        return (
            f"{path} may have been overwritten without a record, either in audit mode or while no policy"
            " covered it."
        )
    if _is_current_file(path) and (
        staged := [*list_staged_files(path), *list_staged_files(path, sidecars=True)]
    ):
        return (
            f"{staged[0]} is still staged. Wait for its step to finish, or read the asset in a step to"
            " complete the interrupted write."
        )
    return ""

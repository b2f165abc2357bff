"""Finds and deletes the files that a Delta or Iceberg table no longer needs.

These are abandoned files, and files that belong only to old snapshots. The libraries' own cleanup isn't suitable.
pyiceberg doesn't delete files at all. Delta's full `VACUUM` deletes too much: it includes tables in subdirectories, and
the files of a writer that hasn't committed yet.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
import unicodedata
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, Final, TypeAlias

from comity.libraries.phrases import format_count
from comity.protocol.errors import ConfigError
from comity.steps.lakes.snapshot import LakeSnapshot
from comity.steps.storage.exchange.object_versions import list_object_versions

ProgressCallback: TypeAlias = Callable[[str, int, int], object]

UNCOMMITTED_GRACE_S: Final = 7 * 86_400
"""An unreferenced file younger than this may belong to a running writer. Delta's `VACUUM` waits equally long."""
_WRITER_PATH: Final = re.compile(
    r"((data|metadata|_change_data|\w\w|[01]+|[^/]*=[^/]*)/)*[^/]+\.(parquet|avro)"
)
"""Matches the paths at which table writers create files. Other directories are assumed to belong to someone else."""
_LOG_FILE: Final = re.compile(r"(|.*/)(_delta_log/.*|metadata/[^/]*\.metadata\.json(?:\.gz)?)")
_POINTER_FILE: Final = re.compile(r".*/(_comity/\w+\.json|_last_checkpoint|version-hint\.text)")
"""Matches the bookkeeping files that every write overwrites. They contain no data values."""
_UNVERSIONED_SCHEMES: Final = ("hdfs", "viewfs")
"""The URI schemes of remote stores that have no object versioning."""


class TableHistory(ABC):
    """An inventory of all files in a Delta or Iceberg table's directory, for pruning old snapshots.

    File names are relative to the table's directory. Methods may raise the errors of the table format's library.

    Attributes:
        modified_times: the modification time of each file, excluding files of tables in subdirectories.
        excluded_paths: the symlinks and nested tables in the directory, which Comity neither deletes nor searches.
        referenced_files: the files that any current or past snapshot of the table references.
        shared_files: the files that a branch or another table needs, each with a description of that branch or table.
        old_snapshot_count: the number of old snapshots.
        extra_folders: the directories in which the table's settings place new files.
    """

    old_snapshot_count: int
    shared_files: dict[str, str]
    tags: Sequence[str] = ()
    extra_folders: Sequence[str] = ()

    def __init__(self, lake: LakeSnapshot, filesystem: Any) -> None:
        self.lake = lake
        self._filesystem = filesystem
        self._folder = _to_local_path(lake.location)
        self.referenced_files = set[str]()
        self.shared_files = dict[str, str]()
        self.excluded_paths = set[str]()
        self._abandoned_before = time.time() - UNCOMMITTED_GRACE_S
        modified_times = dict(self._iter_modified_times())
        logs = [log for log in map(_LOG_FILE.fullmatch, modified_times) if log is not None]
        if len({log[2].partition("/")[0] for log in logs if not log[1]}) > 1:
            raise ConfigError(
                f"The directory of {lake.name} contains both Delta and Iceberg metadata. Prune the table"
                " with the engine that writes it."
            )
        nested = tuple({log[1] for log in logs if log[1]})
        self.excluded_paths.update(nested)
        self.modified_times = {name: at for name, at in modified_times.items() if not name.startswith(nested)}

    @abstractmethod
    def find_needed_files(self) -> set[str]:
        """Return the files that the table will still need after its old snapshots have expired."""

    @abstractmethod
    def iter_file_statistics(self) -> Iterator[tuple[str, str, Collection[str]]]:
        """Yield the columns whose values appear in the table's log, for example as min/max statistics.

        There is one item for each log entry: a tuple of the log file, the data file that the entry describes, and the
        column names. Partition values count too.
        """

    @abstractmethod
    def _expire_snapshots(self) -> None:
        """Commit a change that expires the old snapshots, so that the table no longer needs their files."""

    @abstractmethod
    def _create_s3_filesystem(self) -> Any:
        """Return an s3fs file system for the table's store, because the table libraries can't list object versions."""

    def find_obsolete_files(self) -> list[str]:
        """Return the table's files that can be deleted, in the order in which to delete them.

        Each file comes before the metadata files that reference it. If the deletion is interrupted, a retry can
        therefore still find the remaining files.

        Raises:
            `ConfigError`: if a file that the table still needs isn't in the directory listing. The file might be listed
                under another name, so nothing is safe to delete.
        """
        unlisted = sorted(self.find_needed_files().difference(self.modified_times))
        if missing := list(filter(self.lake.is_file_missing, unlisted)):
            raise ConfigError(
                f"Some current files of {self.lake.name} are missing: {_summarize_files(missing)}."
                " Nothing was deleted or"
                " scanned. Restore the files, or rewrite the table."
            )
        if unlisted:
            raise ConfigError(
                f"Some current files of {self.lake.name} are outside its directory, or appear under a"
                f" different name in the directory listing: {_summarize_files(unlisted)}. Nothing was deleted or"
                " scanned. Prune the table with the engine that writes it."
            )
        # Another table may also spell a file's path differently.
        users = {self._normalize_for_comparison(name): user for name, user in self.shared_files.items()}
        self.shared_files |= {
            name: users[key]
            for name in self.modified_times
            if (key := self._normalize_for_comparison(name)) in users
        }
        return self._list_unneeded_files()

    def _list_unneeded_files(self) -> list[str]:
        abandoned = {name for name, at in self.modified_times.items() if at < self._abandoned_before}
        table_files = self.referenced_files | set(filter(_WRITER_PATH.fullmatch, abandoned))
        obsolete_files = table_files.intersection(self.modified_times).difference(
            self.find_needed_files(), self.shared_files
        )
        return sorted(
            obsolete_files,
            key=lambda name: (
                bool(_LOG_FILE.fullmatch(name)),
                name.endswith(".avro"),
                "/snap-" in name,
                name,
            ),
        )

    def prune_snapshots(self, progress: ProgressCallback) -> list[str]:
        """Expire the old snapshots, delete the obsolete files, and return the names of those files.

        Raises the same errors as `find_obsolete_files`.
        """
        self.find_obsolete_files()
        self._expire_snapshots()
        obsolete_files = self._list_unneeded_files()
        for done, name in enumerate(obsolete_files):
            progress("deleting files", done, len(obsolete_files))
            with contextlib.suppress(FileNotFoundError):
                self._filesystem.delete_file(name)
            if self._folder is not None:
                _clean_up_after_delete(self._folder, Path(name))
        return obsolete_files

    def find_old_external_files(self) -> list[str]:
        """Return the files of old snapshots that still exist but are stored outside the table's directory."""
        listed_paths = set(map(self._normalize_for_comparison, self.modified_times))
        links = [(self._folder / name).resolve() for name in self.excluded_paths] if self._folder else []
        names = (
            name
            for name in self.referenced_files
            if _is_absolute(name) and self._normalize_for_comparison(name) not in listed_paths
        )
        unlinked = (name for name in names if not any(map(Path(name).is_relative_to, links)))
        return sorted(name for name in unlinked if not self.lake.is_file_missing(name))

    def describe_unsearched_locations(self) -> list[str]:
        """Describe the other locations that may contain the table's old values. Comity doesn't search them."""
        folders = (self.to_relative_name(f"{folder.rstrip('/')}/_") for folder in self.extra_folders)
        locations = [f"the directory {name.removesuffix('/_')}" for name in folders if _is_absolute(name)]
        scheme, _, path = self.lake.location.partition("://")
        if self._folder is not None or scheme in _UNVERSIONED_SCHEMES:
            return locations
        remedy = "Delete them with your storage provider's tools"
        # Without s3fs or the permission to list versions, the number of versions is unknown.
        with contextlib.suppress(Exception):
            if scheme.startswith("s3"):
                noncurrent_versions = (
                    version
                    for version in list_object_versions(self._create_s3_filesystem(), f"{path}/")
                    if not version.is_current
                )
                if count := sum(not _POINTER_FILE.fullmatch(version.path) for version in noncurrent_versions):
                    locations.append(
                        f"{format_count(count, 'noncurrent object version')} in {self.lake.location}. {remedy}"
                    )
                return locations
        unknown = f"any noncurrent object versions and soft-deleted objects in {self.lake.location}. {remedy}"
        return [
            *locations,
            (
                f"{unknown}. Comity can count them only in S3, and only with s3fs and the"
                " s3:ListBucketVersions permission"
            ),
        ]

    def _normalize_for_comparison(self, name: str) -> str:
        """Return a file's path without its scheme and host, case-folded and Unicode-normalized for comparison."""
        path = name if _is_absolute(name) else f"{self._folder or self.lake.location}/{name}"
        return unicodedata.normalize("NFC", re.sub(r"^\w+://[^/]*", "", path)).casefold()

    def to_relative_name(self, path: str) -> str:
        """Convert a path from the table's log to a name relative to the table's directory.

        A file outside that directory keeps an absolute name.
        """
        if not _is_absolute(path):
            path = f"{self.lake.location}/{path}"
        if (local := _to_local_path(path)) is not None:
            return str(local).removeprefix(f"{self._folder}/")
        # The same bucket can be addressed with several schemes, such as `s3` and `s3a`.
        rest = path.partition(":")[2]
        folder = f"{self.lake.location.partition(':')[2]}/"
        return rest.removeprefix(folder) if rest.startswith(folder) else path

    def _iter_modified_times(self) -> Iterator[tuple[str, float]]:
        if self._folder is None:
            file_infos = self._filesystem.get_file_info(
                import_module("pyarrow.fs").FileSelector("", recursive=True)
            )
            yield from ((info.path, info.mtime.timestamp()) for info in file_infos if info.is_file)
            return
        # Use `os.walk`, because Arrow's listing would follow symlinks.
        for folder, folders, files in os.walk(
            self._folder, onerror=lambda exc: self.excluded_paths.add(str(exc.filename))
        ):
            for path in (Path(folder, name) for name in (*folders, *files)):
                name = str(path.relative_to(self._folder))
                if path.is_symlink():
                    self.excluded_paths.add(name)
                elif path.is_file():
                    yield name, path.stat().st_mtime

    def _build_table_changed_error(self) -> ConfigError:
        return ConfigError(
            f"Nothing was deleted, because {self.lake.name} changed while the command was running. Run the"
            " command again."
        )


def redact_partition_values(file: str) -> str:
    return re.sub(r"=[^/]*/", "=*/", file)


def _summarize_files(files: Sequence[str]) -> str:
    return redact_partition_values(files[0]) + (f" and {len(files) - 1:,} more" if files[1:] else "")


def _is_absolute(path: str) -> bool:
    return "://" in path or path.startswith(("/", "file:"))


def _to_local_path(location: str) -> Path | None:
    path = re.sub(r"^file:(//)?", "", location)
    return None if "://" in path else Path(path).resolve()


def _clean_up_after_delete(folder: Path, deleted: Path) -> None:
    """Remove a deleted file's Hadoop checksum and empty parent directories, whose names contain partition values."""
    with contextlib.suppress(OSError):
        (folder / deleted.with_name(f".{deleted.name}.crc")).unlink(missing_ok=True)
        for parent in deleted.parents[:-1]:
            (folder / parent).rmdir()

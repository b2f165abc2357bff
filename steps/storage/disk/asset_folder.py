"""Stages, commits, and reads an asset's files on disk, and retains, prunes, and rolls back its versions.

Each data file has a sidecar, a companion file with the signed records that prove the data's lineage. The layout is:

    <base>/<asset path>[/partition=<partition>].<ext>                the organization's own file
    <exchange>/<member>/<asset path>[/partition=<partition>].<ext>   the copy for partners
    <file>.comity                                                    the sidecar
    .next/<file>.<random>[.comity]                                   a staged (not yet committed) file and sidecar
    .next/<file>.<random>.lock, .part                                temporary files of a running writer
    .versions/<file>.<number>[.comity]                               earlier versions, as many as configured
    .versions/<file>.<number>.back                                   an empty marker for a rolled-back version
    .results/<file>/<digest>                                         versions awaiting approval, and the last approved
    <staged file or result>.salt                                     the digest's salt, if the file has no sidecar

No component of an asset's key begins with `partition=`, so a partition and a nested asset never share a file. A long
partition name is split into several path components (see `steps/storage/disk/file_names.py`). In `.next` and
`.versions`, a long name is replaced by its digest. A new version inherits the previous file's mode, group, and ACL.

A write has three stages:

1. The data is staged in `.next`.
2. Once the node has recorded the new version, the sidecar is staged too.
3. The staged pair replaces the current pair. If the process exits first, the next process does this
   (`AssetFolder.commit_pending`).

Only one process at a time moves files in a folder (see `steps/storage/disk/locks.py`). A version never replaces a later
version, unless the later version was rolled back (`AssetFolder.restore_version`).

This module doesn't trust any name or file that a partner created.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import secrets
import stat
import time
from collections.abc import Collection, Generator, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from comity.libraries.os_utils.atomic_files import write_atomically
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.storage.disk.file_names import (
    NUMBER_DIGITS,
    are_aliases,
    encode_partition_path,
    get_short_name,
    has_exact_name,
    is_case_sensitive_name,
    list_numbered_files,
    validate_key_segment,
)
from comity.steps.storage.disk.file_system import (
    GROUP_MODES,
    PRIVATE_MODES,
    SHARED_MODES,
    PermissionModes,
    copy_permissions,
    flush_folder,
    inherit_folder_group,
    replace_file,
    set_mode,
)
from comity.steps.storage.disk.large_files import (
    FILE_BYTES_MAX,
    ContentWriter,
    InMemoryFile,
    LargeFile,
    apply_salt,
    create_copy_writer,
    open_if_large,
)
from comity.steps.storage.disk.locks import (
    LOCK_SUFFIX,
    WriterLock,
    delete_staged,
    get_lock_path,
    get_partial_path,
    get_salt_path,
    is_lock_abandoned,
    lock_folder,
)
from comity.steps.storage.disk.sealed_files import SealedFile, VersionFile, open_if_sealed
from comity.steps.storage.generations import (
    Generation,
    compute_next_version_number,
    parse_generation,
    parse_materialization_record,
)
from comity.steps.storage.interfaces import FileError, describe_asset_partition, translate_disk_errors
from comity.steps.tables.open_file import OpenFile

if TYPE_CHECKING:
    from comity.protocol.bodies.execution import MaterializationRecord

SIDECAR_SUFFIX: Final = ".comity"

STAGING_FOLDER: Final = ".next"
"""The folder for staged versions, next to the asset's file. It can't collide with an asset, because no component of an
asset's key begins with a dot.
"""
VERSIONS_FOLDER: Final = ".versions"
"""The folder for earlier versions, next to the asset's file. They have ascending hex numbers, which are their
generations if those are known.
"""
RESULTS_FOLDER: Final = ".results"
"""The folder, next to the asset's file, for versions that each need an approval before they are copied to partners."""
INTERMEDIATE_FOLDER: Final = ".intermediate"
"""The folder under the root for the values that are passed between the ops of a graph."""
_ROLLED_BACK_SUFFIX: Final = ".back"
ISOLATED_FOLDER: Final = ".apart"
"""The folder under the root for the results of previews and other execution modes, which are never committed as the
current version.
"""
STAGED_VERSIONS_MAX: Final = 16
"""The maximum number of unfinished writes of one file that a read inspects. Each one results from a crash between two
consecutive lines of code.
"""
ABANDONED_AFTER_S: Final = 86_400
"""The age after which a staged file's writer is assumed to have exited, because no write takes a day."""

SIDECAR_BYTES_MAX: Final = 8 * 1_048_576
"""The maximum size of a sidecar. A sidecar contains a materialization record and its decision, so it fits in a request
to the node.
"""
NAME_BYTES_MAX: Final = 255
"""The longest file name that common file systems allow. The sidecar suffix counts toward this limit."""

_READ_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_CHUNK_BYTES: Final = 1_048_576


@dataclass(frozen=True, slots=True)
class AssetFolder:
    """A directory that stores asset files and their versions.

    Every method that writes raises `FileError` if a file operation fails.

    Attributes:
        shared: whether other users of the machine can read the files.
        versions: the number of earlier versions to retain for each file.
        group: whether the directory's group can read the files.
    """

    root: Path
    shared: bool
    versions: int = 0
    group: bool = False

    @property
    def _modes(self) -> PermissionModes:
        private_modes = GROUP_MODES if self.group else PRIVATE_MODES
        return SHARED_MODES if self.shared else private_modes

    @property
    def _minimum_mode(self) -> int:
        """The permission bits that every file gets, regardless of the permissions of the file that it replaces."""
        return GROUP_MODES.file if self.group else 0

    def get_isolated_folder(self, name: str) -> AssetFolder:
        """Return the subdirectory that keeps the outputs of a preview or execution mode apart from production data.

        `name` identifies the preview or mode. The subdirectory retains no old versions.
        """
        return AssetFolder(self.root / ISOLATED_FOLDER / name, shared=False)

    def resolve_path(self, asset: Sequence[str], partition: str, suffix: str) -> Path:
        """Return the path of the file for one partition of an asset.

        On a case-insensitive disk, two partition keys could map to the same file. To prevent that, letters in a new
        partition's file name are percent-encoded in either of these cases:

        - The partition key has capital letters.
        - The unencoded name is already taken.

        Existing files keep their names. Letters are never encoded in an exchange, because partners must be able to
        derive the same file names.

        Raises:
            `ConfigError`: if the asset key and partition key don't form a valid path inside this folder.
        """
        plain = self._build_path(asset, partition, suffix, escape_case=False)
        if self.shared or not is_case_sensitive_name(partition):
            return plain
        escaped = self._build_path(asset, partition, suffix, escape_case=True)
        folder = self.root.joinpath(*asset)
        if os.path.lexists(escaped):
            return escaped
        ignores_case = os.path.lexists(folder / STAGING_FOLDER.upper())
        if not ignores_case:
            return plain
        with translate_disk_errors(f"Cannot read {folder}"):
            is_usable = (
                has_exact_name(plain, folder) if os.path.lexists(plain) else partition == partition.lower()
            )
        return plain if is_usable else escaped

    def prepare_partition(self, asset: Sequence[str], partition: str) -> None:
        """Create an asset's directory for uncommitted versions, before a partition is written.

        `resolve_path` needs this directory to detect a case-insensitive disk: it tests whether the directory can also
        be found under its name in uppercase.
        """
        if is_case_sensitive_name(partition):
            folder = self.root.joinpath(*map(validate_key_segment, asset))
            with translate_disk_errors(f"Cannot write to {folder}"):
                self._create_folder(folder / STAGING_FOLDER)

    def _build_path(self, asset: Sequence[str], partition: str, suffix: str, *, escape_case: bool) -> Path:
        parts = [validate_key_segment(part) for part in asset]
        max_name_bytes = NAME_BYTES_MAX - len(f".{suffix}{SIDECAR_SUFFIX}")
        if partition:
            parts += encode_partition_path(partition, max_name_bytes, escape_case=escape_case)
        for part, max_bytes in (
            (parts[-1], max_name_bytes),
            *((folder, NAME_BYTES_MAX) for folder in parts[:-1]),
        ):
            if len(part.encode()) > max_bytes:
                raise ConfigError(
                    f"{part[:80]!r}... is too long for a file name. The limit is {max_bytes} bytes."
                )
        return self.root.joinpath(*parts[:-1], f"{parts[-1]}.{suffix}")

    def write(self, path: Path, data: bytes | ContentWriter, *, temp_path: Path | None = None) -> None:
        """Write a file atomically, by writing a temporary file next to it, flushing that to disk, and renaming it.

        Args:
            temp_path: the temporary file to use. By default, it has a random name.
        """

        def commit(written: Path, target: Path) -> None:
            if self.group:
                set_mode(written, GROUP_MODES.file)
            copy_permissions(written, target, self._minimum_mode)
            replace_file(written, target)

        with translate_disk_errors(f"Cannot write {path}"):
            self._create_folder(path.parent)
            with write_atomically(path, mode=self._modes.file, temp_path=temp_path, commit=commit) as file:
                if isinstance(data, bytes):
                    file.write(data)
                else:
                    data(file)
            flush_folder(path.parent)

    def stage_without_lock(self, path: Path, data: bytes | Path) -> Path:
        """Write an uncommitted (staged) next version of the file `path`, and return the staged file's path.

        `data` is either bytes or a file to hard-link. `commit_pending` later commits the version, once a `.comity` file
        with its signed records has been staged too.
        """
        staged_path = _generate_staged_path(path)
        if isinstance(data, bytes):
            self.write(staged_path, data)
        else:
            self._link_or_copy(data, staged_path)
        return staged_path

    def _create_folder(self, folder: Path) -> None:
        if folder.is_dir():
            return
        if folder != self.root:
            self._create_folder(folder.parent)
        folder.mkdir(self._modes.folder, parents=True, exist_ok=True)
        if self.group:
            # The umask may have removed the group's permissions.
            set_mode(folder, stat.S_IMODE(folder.stat().st_mode) | GROUP_MODES.folder)

    def _link_or_copy(self, source: Path, target: Path) -> None:
        """Hard-link `source` to `target`, or copy it if the file system has no link support or no links left."""
        with translate_disk_errors(f"Cannot write {target}"):
            self._create_folder(target.parent)
            target.unlink(missing_ok=True)
            try:
                os.link(source, target)
            except OSError:
                # Each file system reports missing link support with a different error. If the disk itself is failing,
                # the copy fails too.
                self.write(target, create_copy_writer(OpenFile(source)))
                copy_permissions(target, source)

    def stage(self, path: Path, data: bytes | ContentWriter, salt: bytes = b"") -> tuple[Path, WriterLock]:
        """Write the data for a new version of `path` to a staging file, where it waits for the node to record it.

        Returns the staging file's path, and a lock that shows other processes that the writing process is still
        running.
        """
        staged_path = _generate_staged_path(path)
        with translate_disk_errors(f"Cannot write {path}"):
            self._create_folder(staged_path.parent)
            lock = WriterLock(get_lock_path(staged_path))
        try:
            if salt:
                self.write(get_salt_path(staged_path), salt, temp_path=get_partial_path(staged_path))
            self.write(staged_path, data, temp_path=get_partial_path(staged_path))
        except BaseException:
            get_salt_path(staged_path).unlink(missing_ok=True)
            lock.release()
            raise
        return staged_path, lock

    def commit_pending(self, path: Path) -> bool:
        """Commit the staged versions of `path` that the node has recorded, oldest first.

        A staged version counts as recorded if its `.comity` file of signed records is staged with it. Returns whether
        any version was moved out of staging.
        """
        _delete_abandoned_files(path)
        if not list_staged_files(path, sidecars=True):
            return False
        with _lock_parent_folder(path):
            return self._commit_pending_locked(path)

    def commit_version(self, path: Path, staged_path: Path, sidecar: bytes) -> bool:
        """Make a staged file the current version of `path`, and store its signed records (`sidecar`) next to it.

        If a later version is already current, the staged file is retained as an earlier version instead. It is not an
        error if another process has already committed the staged file.

        Returns:
            Whether this version, or a later one, is now stored.
        """
        with _lock_parent_folder(path):
            if not staged_path.exists():
                return self._has_version(path, sidecar)
            self.write(get_sidecar_path(staged_path), sidecar)
            self._commit_pending_locked(path)
            if not self.versions:
                self._delete_oldest_versions(path, is_writer=True)
            return True

    def commit_copy(self, path: Path, file: VersionFile, sidecar: bytes) -> None:
        """Commit a version that another process wrote and the node has recorded, by copying its file to `path`.

        The uncommitted original is left in place, because the process that wrote it may still be running.
        """
        with _lock_parent_folder(path):
            generation = parse_generation(sidecar)
            if generation is None or generation != _read_generation(path) or not _has_same_bytes(path, file):
                self.write(get_sidecar_path(self.stage_without_lock(path, file.version_source)), sidecar)
                self._commit_pending_locked(path)

    def restore_version(self, path: Path, digest: str) -> bool:
        """Roll `path` back to the retained version with this hex digest, and return whether that version exists.

        The version's signed records are restored with it. Later versions are kept and marked as rolled back. The limit
        on retained versions applies separately to rolled-back versions and to the others.
        """
        if not list_earlier_versions(path):
            return False
        with _lock_parent_folder(path):
            earlier_versions = sorted(list_earlier_versions(path), reverse=True)
            # Several versions can have the same data, so prefer one that was not rolled back.
            for version in sorted(earlier_versions, key=is_rolled_back):
                file = _read_or_none(version)
                sidecar = _read_sidecar_or_none(version)
                if file is None or sidecar is None or file.digest != digest:
                    continue
                self._archive_current_version(path)
                for other in list_earlier_versions(path):
                    if other.name > version.name:
                        _get_rollback_marker_path(other).touch(PRIVATE_MODES.file)
                _get_rollback_marker_path(version).unlink(missing_ok=True)
                # Use the same procedure as for a new version, so that the next process can complete it after a crash.
                staged_path = self.stage_without_lock(path, file.version_source)
                self.write(get_sidecar_path(staged_path), sidecar)
                self._move_into_place(path, staged_path)
                self._delete_oldest_versions(path)
                return True
        return False

    def retain_for_approval(self, path: Path, digest: str) -> None:
        """Retain the version of `path` with this hex digest in the folder for versions that await approval.

        Nothing is retained if the version no longer exists.
        """
        result_path = get_results_folder(path) / digest
        with _lock_parent_folder(path):
            newest = open_if_sealed(path)
            existing = open_if_sealed(result_path)
            if (
                newest
                and newest.digest == digest
                and (existing is None or existing.heading != newest.heading)
            ):
                result_path.unlink(missing_ok=True)
            if not result_path.exists() and (version := find_version_by_digest(path, digest)) is not None:
                self.save_salt(result_path, version.salt, like=version.path)
                self._link_or_copy(version.path, result_path)
                flush_folder(result_path.parent)

    def save_salt(self, path: Path, salt: bytes, *, like: Path | None = None) -> None:
        """Save the salt that was used to compute a version's digest, or delete the saved salt if `salt` is empty.

        The salt goes into the version's `.comity` file if there is one, and otherwise into a `.salt` file next to
        `path`.

        Args:
            like: a file to copy the `.salt` file's permissions from, for use when nothing is at `path` yet.

        Raises:
            `FileError`, OSError: if a file operation fails.
        """
        from comity.protocol.exchange.sidecar import read_sidecar_salt, replace_sidecar_salt

        if (sidecar := _read_sidecar_or_none(path)) is not None:
            if read_sidecar_salt(sidecar) != salt:
                self.write(get_sidecar_path(path), replace_sidecar_salt(sidecar, salt))
        elif salt:
            self.write(get_salt_path(path), salt)
            copy_permissions(get_salt_path(path), like or path, self._minimum_mode)
        if not salt:
            get_salt_path(path).unlink(missing_ok=True)

    def _commit_pending_locked(self, path: Path) -> bool:
        moved = False
        pairs = [
            file.with_name(file.name.removesuffix(SIDECAR_SUFFIX))
            for file in list_staged_files(path, sidecars=True)
        ]
        # Complete interrupted moves first, in which the new data is current but still has the previous version's
        # sidecar.
        for staged_path in sorted(pairs, key=Path.exists):
            if staged_path.exists():
                staged = _read_generation(staged_path)
                current = _read_generation(path)
                if staged is not None and current is not None and current.is_later_than(staged):
                    self._archive_superseded_version(path, staged_path, staged.number)
                    continue
                if staged is None or current != staged:
                    # If the generations are equal, the same version is already current, and someone may have modified
                    # its data since.
                    self._archive_current_version(path)
            self._move_into_place(path, staged_path)
            moved = True
        if moved:
            _delete_unrecorded_plaintext(path)
        self._delete_oldest_versions(path)
        return moved

    def _move_into_place(self, path: Path, staged_path: Path) -> None:
        pair = ((staged_path, path), (get_sidecar_path(staged_path), get_sidecar_path(path)))
        if not path.exists():
            # Only the sidecar was created with the permissions of a new file.
            inherit_folder_group(get_sidecar_path(staged_path), path.parent)
            copy_permissions(staged_path, get_sidecar_path(staged_path))
        for source, target in pair:
            copy_permissions(source, path, self._minimum_mode)
            with contextlib.suppress(FileNotFoundError):
                replace_file(source, target)
        delete_staged(staged_path)
        flush_folder(path.parent)

    def _has_version(self, path: Path, sidecar: bytes) -> bool:
        """Check whether a version of `path` is already stored, or has been superseded by a later version.

        `sidecar` contains the signed records that identify the version. Both the current file and the retained earlier
        versions count as stored.
        """
        current = _read_generation(path)
        if current is not None and current.is_later_than(parse_generation(sidecar)):
            return True
        return any(_read_sidecar_or_none(file) == sidecar for file in (path, *list_earlier_versions(path)))

    def _archive_current_version(self, path: Path) -> None:
        """Retain the current version before it is replaced, by hard-linking its file and sidecar into `.versions`."""
        sidecar = get_sidecar_path(path)
        if not (self.versions and path.is_file() and sidecar.is_file()):
            # Either no versions are retained, or the file has no sidecar and therefore isn't a version.
            return
        earlier_versions = list_earlier_versions(path)
        valid_versions = [version for version in earlier_versions if not is_rolled_back(version)]
        if any(
            _has_same_sidecar(path, version) for version in (*earlier_versions[-1:], *valid_versions[-1:])
        ):
            # The version is already retained: it was restored, or a process exited between archiving and replacing it.
            return
        last = int(earlier_versions[-1].name.rpartition(".")[2], 16) if earlier_versions else 0
        archive_path = self._prepare_archive_path(
            path, compute_next_version_number(last, _read_generation(path))
        )
        # Link the sidecar first, so that every retained file has one.
        self._link_or_copy(sidecar, get_sidecar_path(archive_path))
        self._link_or_copy(path, archive_path)

    def _archive_superseded_version(self, path: Path, staged_path: Path, number: int) -> None:
        """Move a staged version directly to the `.versions` archive, because a later version is already current.

        The staged version is deleted instead if this folder retains no earlier versions, or if the archive already has
        a version with the same number.
        """
        archive_path = self._prepare_archive_path(path, number)
        if self.versions and not archive_path.exists():
            replace_file(get_sidecar_path(staged_path), get_sidecar_path(archive_path))
            replace_file(staged_path, archive_path)
        else:
            get_sidecar_path(staged_path).unlink(missing_ok=True)
            staged_path.unlink(missing_ok=True)
        get_salt_path(staged_path).unlink(missing_ok=True)

    def _prepare_archive_path(self, path: Path, number: int) -> Path:
        folder = path.parent / VERSIONS_FOLDER
        folder.mkdir(self._modes.folder, exist_ok=True)
        return folder / f"{get_short_name(path)}.{number:0{NUMBER_DIGITS}x}"

    def _delete_oldest_versions(self, path: Path, *, is_writer: bool = False) -> None:
        """Delete a file's oldest versions beyond the retention limit.

        The limit applies separately to rolled-back versions and to the others.

        If the limit is 0, nothing is deleted unless `is_writer` says that this process writes the asset. The reason is
        that processes that only read the asset have a limit of 0, and must not delete versions that the writing process
        wants to keep.
        """
        if not self.versions and not is_writer:
            return
        earlier_versions = list_earlier_versions(path)
        for rolled_back in (False, True):
            matching_versions = [
                version for version in earlier_versions if is_rolled_back(version) is rolled_back
            ]
            for old in matching_versions[: max(0, len(matching_versions) - self.versions)]:
                for file in (old, get_sidecar_path(old), _get_rollback_marker_path(old)):
                    file.unlink(missing_ok=True)


def get_sidecar_path(path: Path) -> Path:
    return path.with_name(path.name + SIDECAR_SUFFIX)


def require_no_alias(path: Path, asset: str, partition: str) -> None:
    """Raise `FileError` if writing to `path` would overwrite the file of a different asset or partition.

    This can happen on a case-insensitive disk. `asset` is the name of the asset to be written, without the member's
    name.
    """
    stored = read_materialization_record(path)
    if stored is None:
        return
    other = describe_asset_partition(AssetName.from_id(stored.asset).unescaped_path, stored.partition)
    if are_aliases(other, description := describe_asset_partition(asset, partition)):
        raise FileError(
            f"Writing {description} would overwrite {other} at {path}, because this file system ignores case or"
            " Unicode normalization. Rename one of them, or use a case-sensitive file system. If the old"
            f" data is obsolete, delete that file and {get_sidecar_path(path).name}."
        )


def iter_files(root: Path, excluded_folders: Collection[str] = ()) -> Iterator[Path]:
    """Yield all files under `root`, skipping directories whose name is in `excluded_folders`.

    Raises:
        `FileError`: if a directory can't be listed.
    """

    def raise_listing_error(exc: OSError) -> None:
        raise FileError(f"Cannot list {exc.filename}: {exc.strerror}") from exc

    for folder, folders, names in os.walk(root, onerror=raise_listing_error):
        folders[:] = sorted(name for name in folders if name not in excluded_folders)
        yield from (Path(folder, name) for name in sorted(names))


def iter_files_with_sidecars(root: Path, excluded_folders: Collection[str] = ()) -> Iterator[Path]:
    """Yield the paths under `root` that have a `.comity` sidecar, skipping directories named in `excluded_folders`."""
    sidecars = (file for file in iter_files(root, excluded_folders) if file.name.endswith(SIDECAR_SUFFIX))
    return (file.with_name(file.name.removesuffix(SIDECAR_SUFFIX)) for file in sidecars)


def list_staged_files(path: Path, *, sidecars: bool = False) -> list[Path]:
    """Return the staged files that are waiting to replace `path`, oldest first.

    If `sidecars` is true, the staged sidecar files are returned instead.

    Raises:
        `FileError`: if the staging folder can't be read.
    """
    return _list_staged_by_suffix(path, SIDECAR_SUFFIX if sidecars else "")


def _generate_staged_path(path: Path) -> Path:
    return path.parent / STAGING_FOLDER / f"{get_short_name(path)}.{secrets.token_hex(NUMBER_DIGITS // 2)}"


def _delete_abandoned_files(path: Path) -> None:
    """Delete the lock files and temporary files that exited processes left behind while writing `path`.

    This covers a process that exited before it finished staging its file, or after the file was committed.
    """
    for lock in _list_staged_by_suffix(path, LOCK_SUFFIX):
        staged_path = lock.with_name(lock.name.removesuffix(LOCK_SUFFIX))
        with contextlib.suppress(OSError):
            if not staged_path.exists() and has_writer_exited(staged_path, time.time(), lock):
                delete_staged(staged_path)


def has_writer_exited(staged_path: Path, now: float, age_reference: Path | None = None) -> bool:
    """Check whether the process that wrote a staged (not yet committed) file has exited.

    The process's lock file normally shows this. If the lock file is inconclusive, the process is assumed to have exited
    once the staged file is more than `ABANDONED_AFTER_S` seconds old. To use another file's age instead, pass that file
    as `age_reference`.
    """
    has_exited = is_lock_abandoned(get_lock_path(staged_path))
    with contextlib.suppress(OSError):
        return (
            (age_reference or staged_path).stat().st_mtime < now - ABANDONED_AFTER_S
            if has_exited is None
            else has_exited
        )
    return False


def _list_staged_by_suffix(path: Path, suffix: str) -> list[Path]:
    files_by_mtime: list[tuple[int, Path]] = []
    with translate_disk_errors(f"Cannot read {path.parent}"):
        for file in list_numbered_files(path, STAGING_FOLDER, suffix):
            with contextlib.suppress(FileNotFoundError):
                files_by_mtime.append((file.lstat().st_mtime_ns, file))
    return [staged_path for _, staged_path in sorted(files_by_mtime)]


@contextlib.contextmanager
def _lock_parent_folder(path: Path) -> Generator[None]:
    """Lock the directory that contains `path`, so that no other process moves versions in it."""
    with translate_disk_errors(f"Cannot move {path} into place"), lock_folder(path.parent):
        yield


def _delete_unrecorded_plaintext(path: Path) -> None:
    """If `path` is sealed, delete its earlier files that are unencrypted and aren't the version in their sidecar.

    Audit mode overwrites a file with plaintext and leaves the sidecar. No record describes that data, so no rollback
    can need it.
    """
    earlier_versions = list_earlier_versions(path)
    with contextlib.suppress(FileError):
        if not earlier_versions or open_if_sealed(path) is None:
            return
        for version in earlier_versions:
            file = _read_or_none(version)
            if file is None or isinstance(file, SealedFile):
                continue
            record = read_materialization_record(version)
            if record is not None and record.content.digest.hex() != file.digest:
                for obsolete in (version, get_sidecar_path(version), _get_rollback_marker_path(version)):
                    obsolete.unlink(missing_ok=True)


def is_rolled_back(version: Path) -> bool:
    return _get_rollback_marker_path(version).exists()


def _get_rollback_marker_path(version: Path) -> Path:
    return version.with_name(version.name + _ROLLED_BACK_SUFFIX)


def _read_generation(path: Path) -> Generation | None:
    return parse_generation(_read_sidecar_or_none(path) or b"")


def _has_same_sidecar(path: Path, archive_path: Path) -> bool:
    """Check whether both files have a sidecar, and the two sidecars are identical."""
    sidecar = _read_sidecar_or_none(path)
    return sidecar is not None and sidecar == _read_sidecar_or_none(archive_path)


def _read_or_none(path: Path) -> VersionFile | None:
    """Read a version's file, or return `None` if it is missing or can't be read."""
    try:
        return read_own_version(path)
    except FileError:
        return None


def _read_sidecar_or_none(path: Path) -> bytes | None:
    """Return a file's `.comity` sidecar, or `None` if it is missing or is not a usable regular file.

    Raises:
        `FileError`: if there is an I/O error. This isn't treated as a missing sidecar, because the sidecar may describe
            a later version.
    """
    try:
        return read_sidecar(path)
    except FileError as exc:
        if isinstance(exc.__cause__, OSError) and exc.__cause__.errno != errno.ELOOP:
            raise
        return None


def _has_same_bytes(path: Path, file: VersionFile) -> bool:
    if isinstance(file, InMemoryFile) and open_if_sealed(path) is None:
        return has_exact_content(path, file.data)
    existing = _read_or_none(path)
    return existing is not None and existing.digest == file.digest


def list_earlier_versions(path: Path) -> list[Path]:
    """Return the paths of a file's retained earlier versions, oldest first."""
    return list_numbered_files(path, VERSIONS_FOLDER)


def get_results_folder(path: Path) -> Path:
    """Return the folder that holds the versions of `path` that await approval, plus the last approved version.

    Each file in the folder is named after its digest.
    """
    return path.parent / RESULTS_FOLDER / get_short_name(path)


def find_version_by_digest(path: Path, digest: str) -> VersionFile | None:
    """Return the version of this organization's file that has this hex digest, or `None` if it no longer exists.

    The search covers the versions that await approval, the current version, and the retained earlier versions.
    """
    files = map(
        _read_or_none, (get_results_folder(path) / digest, path, *reversed(list_earlier_versions(path)))
    )
    return next((file for file in files if file is not None and file.digest == digest), None)


def has_exact_content(path: Path, data: bytes) -> bool:
    """Check whether `path` is a regular file that contains exactly `data`, reading it in chunks.

    Raises:
        `FileError`: if the file can't be read.
    """
    try:
        with os.fdopen(os.open(path, _READ_FLAGS), "rb", buffering=0) as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                return False
            at = 0
            while chunk := file.read(_CHUNK_BYTES):
                if not data.startswith(chunk, at):
                    return False
                at += len(chunk)
            return at == len(data)
    except FileNotFoundError:
        return False
    except OSError as exc:
        raise FileError(f"Cannot read {path}: {exc.strerror}") from exc


def read_file(path: Path, bytes_max: int = FILE_BYTES_MAX) -> InMemoryFile | None:
    """Read a regular file into memory once and hash it, or return `None` if it doesn't exist.

    A shared folder may contain symbolic links and pipes, so this never follows a link or blocks on a pipe.

    Raises:
        `FileError`: if the file is not a regular file, is larger than `bytes_max`, or can't be read.
    """
    try:
        handle = os.open(path, _READ_FLAGS)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as exc:
        reason = (
            "it is a symbolic link, and Comity does not follow links"
            if exc.errno == errno.ELOOP
            else exc.strerror
        )
        raise FileError(f"Cannot read {path}: {reason}") from exc
    with translate_disk_errors(f"Cannot read {path}"), os.fdopen(handle, "rb") as file:
        status = os.fstat(file.fileno())
        if not stat.S_ISREG(status.st_mode):
            raise FileError(f"{path} is not a regular file.")
        if status.st_size > bytes_max:
            raise FileError(f"{path} exceeds the limit of {bytes_max} bytes.")
        data = file.read(status.st_size + 1)
    if len(data) > status.st_size:
        raise FileError(f"{path} grew while it was being read.")
    return InMemoryFile(path, data, hashlib.sha256(data).hexdigest())


def read_version_into_memory(path: Path) -> InMemoryFile | SealedFile | None:
    """Read a version's file into memory, except that a sealed file stays on disk until it is decrypted.

    Returns `None` if the file doesn't exist, and raises the same errors as `read_file`.
    """
    if (sealed := open_if_sealed(path)) is not None:
        return sealed
    file = read_file(path)
    return file and apply_salt(file, read_salt(path))


def read_salt(path: Path) -> bytes:
    """Return the salt that was used to compute an unencrypted version's digest, or empty bytes if there is none.

    Raises the same errors as `read_file`.
    """
    from comity.protocol.exchange.sidecar import read_sidecar_salt

    if (sidecar := _read_sidecar_or_none(path)) is not None:
        return read_sidecar_salt(sidecar)
    file = read_file(get_salt_path(path), CONTENT_SALT_BYTES)
    return file.data if file is not None else b""


def read_sidecar(path: Path) -> bytes | None:
    """Return the contents of a file's `.comity` sidecar, or `None` if it has none.

    Raises the same errors as `read_file`.
    """
    file = read_file(get_sidecar_path(path), SIDECAR_BYTES_MAX)
    return file.data if file is not None else None


def read_materialization_record(path: Path) -> MaterializationRecord | None:
    """Return the unverified materialization record from a file's sidecar, or `None` if none can be read."""
    try:
        record = parse_materialization_record(read_sidecar(path) or b"")
    except FileError:
        return None
    return record[1] if record is not None else None


def read_own_version(path: Path) -> VersionFile | None:
    """Read and hash a version's file from this organization's own folder.

    A large file is hashed but stays on disk. A small or sealed file is handled as in `read_version_into_memory`.
    """
    if (sealed := open_if_sealed(path)) is not None:
        return sealed
    # If a large file can't be read, `read_file` reports the reason.
    with contextlib.suppress(OSError):
        if (opened := open_if_large(path)) is not None:
            return apply_salt(LargeFile(path, opened, opened.compute_digest()), read_salt(path))
    return read_version_into_memory(path)

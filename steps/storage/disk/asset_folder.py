"""Stages, replaces and reads an asset's files and sidecars on disk; keeps, prunes and rolls back its versions.

    <base>/<asset path>[/partition=<partition>].<ending>                  the organization's own
    <exchange>/<member>/<asset path>[/partition=<partition>].<ending>     the copy for partners
    <file>.comity                                                         the sidecar: records that prove its lineage
    .next/<file>.<random>[.comity]                                        staged: to take the place of both
    .next/<file>.<random>.lock, .part                                     while the writer runs (`locks`)
    .versions/<file>.<number>[.comity]                                    earlier versions, as many as configured
    .versions/<file>.<number>.back                                        an empty file: that version was rolled back
    .results/<file>/<digest>                                              a version that waits, or was approved last
    <staged file or result>.salt                                          the salt of a file that has no sidecar

No part of an asset's key begins with `partition=`, so a partition and an asset below never share a file. Long names of
partitions are several parts of the path (`file_names`). In `.next` and `.versions`, a digest stands for a long name.

A version gets the rights that somebody gave to the file before it: mode, group and access list.

A file and its sidecar replace the earlier pair only when the node has recorded the new version. Until then, only the
new bytes are staged. After that, their sidecar is staged with them. If a process ends in between, the next process
finishes its work (`AssetFolder.commit_pending`).

Only one process at a time moves pairs in a folder. A version never replaces a later version, unless the later one was
rolled back (`AssetFolder.restore_version`).

This module trusts no names and no files that a partner made.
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
"""Folder for staged versions, next to the file. No part of an asset's key begins with a dot."""
VERSIONS_FOLDER: Final = ".versions"
"""Folder for earlier versions, next to the file. Their ascending numbers (hex) are their generations, if known."""
RESULTS_FOLDER: Final = ".results"
"""Folder for versions whose copies need an approval of each version, next to the file."""
INTERMEDIATE_FOLDER: Final = ".intermediate"
"""Folder below the root for the values between the ops of a graph."""
_ROLLED_BACK_SUFFIX: Final = ".back"
ISOLATED_FOLDER: Final = ".apart"
"""Folder below the root for results that are not promoted, because they were made in another way."""
STAGED_VERSIONS_MAX: Final = 16
"""Most unfinished writes of one file that a read looks at. Each one is left by a crash between two lines of code."""
ABANDONED_AFTER_S: Final = 86_400
"""Age of staged bytes after which their writer must have ended: no write lasts a day."""

SIDECAR_BYTES_MAX: Final = 8 * 1_048_576
"""Largest sidecar. It holds an actuation with its decision, so it fits into a request to the node."""
NAME_BYTES_MAX: Final = 255
"""Longest name in a directory that common file systems allow. It includes the sidecar's ending."""

_READ_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_CHUNK_BYTES: Final = 1_048_576


@dataclass(frozen=True, slots=True)
class AssetFolder:
    """A directory that assets are kept in. If it is shared, other users of the machine can read the files.

    Each method that writes raises `FileError` if the disk refuses.

    Attributes:
        versions: how many versions before the newest are kept of each file.
        group: whether the group of the folder can read the files.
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
        """Rights that each file gets, whatever the one before had."""
        return GROUP_MODES.file if self.group else 0

    def get_isolated_folder(self, name: str) -> AssetFolder:
        """The directory below this one for results of another way. It keeps no earlier versions."""
        return AssetFolder(self.root / ISOLATED_FOLDER / name, shared=False)

    def resolve_path(self, asset: Sequence[str], partition: str, suffix: str) -> Path:
        """The file of one partition of an asset.

        On a case-insensitive disk, a new partition gets an escaped name if its plain name has capitals or is taken.
        Existing files keep their names. An exchange always uses plain names, because partners derive them too.

        Raises:
            ConfigError: the names do not make a file below the root.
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
        """Create the staging folder before a write, because `path` uses it to detect a case-insensitive disk."""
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
        """Put a file in place at once: it is written beside its place, flushed to disk and renamed.

        Args:
            through: the path that is written first; by default it has a random name.
        """
        write_path = temp_path or path.with_name(f".{secrets.token_hex(16)}.partial")
        with translate_disk_errors(f"Cannot write {path}"):
            self._create_folder(path.parent)
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
            handle = os.open(write_path, flags, self._modes.file)
            try:
                with os.fdopen(handle, "wb") as file:
                    if isinstance(data, bytes):
                        file.write(data)
                    else:
                        data(file)
                    file.flush()
                    os.fsync(file.fileno())
                if self.group:
                    set_mode(write_path, GROUP_MODES.file)
                copy_permissions(write_path, path, self._minimum_mode)
                replace_file(write_path, path)
            except BaseException:
                write_path.unlink(missing_ok=True)
                raise
            flush_folder(path.parent)

    def stage_without_lock(self, path: Path, data: bytes | Path) -> Path:
        """Stage the bytes of a file, or link another file. `finish` puts them in place once their sidecar is staged."""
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
            # The umask may have taken the group's rights.
            set_mode(folder, stat.S_IMODE(folder.stat().st_mode) | GROUP_MODES.folder)

    def _link_or_copy(self, source: Path, target: Path) -> None:
        """Link a file to a second path. It is copied if the file system has no links, or no more of them."""
        with translate_disk_errors(f"Cannot write {target}"):
            self._create_folder(target.parent)
            target.unlink(missing_ok=True)
            try:
                os.link(source, target)
            except OSError:
                # Each file system says so with another error. If the disk refuses, the copy fails as well.
                self.write(target, create_copy_writer(OpenFile(source)))
                copy_permissions(target, source)

    def stage(self, path: Path, data: bytes | ContentWriter, salt: bytes = b"") -> tuple[Path, WriterLock]:
        """Stage the bytes of a file until the node has recorded them. A lock shows that their writer still runs."""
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
        """Put recorded versions in place: pairs of staged bytes and sidecar, the oldest first.

        Returns whether there were any.
        """
        _delete_abandoned_files(path)
        if not list_staged_files(path, sidecars=True):
            return False
        with _lock_parent_folder(path):
            return self._commit_pending_locked(path)

    def commit_version(self, path: Path, staged_path: Path, sidecar: bytes) -> bool:
        """Put staged bytes in place, with the sidecar that proves their lineage.

        If a later version is already in place, this version joins the versions that are kept. Another process may have
        done all of this already. Returns whether the version, or a later one, is there.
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
        """Put a recorded version in place as a copy.

        The staged file with the same bytes stays for its writer, which may still be running.
        """
        with _lock_parent_folder(path):
            generation = parse_generation(sidecar)
            if generation is None or generation != _read_generation(path) or not _has_same_bytes(path, file):
                self.write(get_sidecar_path(self.stage_without_lock(path, file.version_source)), sidecar)
                self._commit_pending_locked(path)

    def restore_version(self, path: Path, digest: str) -> bool:
        """Put a kept version with a digest (hex) and its sidecar back in place. Returns whether it is kept.

        The versions after it are rolled back. They are kept as well, but do not count among the others.
        """
        if not list_earlier_versions(path):
            return False
        with _lock_parent_folder(path):
            earlier_versions = sorted(list_earlier_versions(path), reverse=True)
            # Several versions can have the same bytes: prefer one that was not rolled back.
            for version in sorted(earlier_versions, key=is_rolled_back):
                file, sidecar = _read_or_none(version), _read_sidecar_or_none(version)
                if file is None or sidecar is None or file.digest != digest:
                    continue
                self._archive_current_version(path)
                for other in list_earlier_versions(path):
                    if other.name > version.name:
                        _get_rollback_marker_path(other).touch(PRIVATE_MODES.file)
                _get_rollback_marker_path(version).unlink(missing_ok=True)
                # Use the same steps as for a new version, so that the next process can finish them after a crash.
                staged_path = self.stage_without_lock(path, file.version_source)
                self.write(get_sidecar_path(staged_path), sidecar)
                self._move_into_place(path, staged_path)
                self._delete_oldest_versions(path)
                return True
        return False

    def retain_for_approval(self, path: Path, digest: str) -> None:
        """Keep the version of a file with a digest (hex) in `get_results_folder`, if the version is still there."""
        result_path = get_results_folder(path) / digest
        with _lock_parent_folder(path):
            newest, existing = open_if_sealed(path), open_if_sealed(result_path)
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
        """Put the salt of a version beside its file, or remove it from there if `salt` is empty.

        Args:
            like: the file whose rights the salt gets, if the version is not at `path` yet.

        Raises:
            FileError, OSError: the disk refuses.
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
        # First finish interrupted moves: the new bytes are in place, but with the sidecar of the version before.
        for staged_path in sorted(pairs, key=Path.exists):
            if staged_path.exists():
                staged = _read_generation(staged_path)
                current = _read_generation(path)
                if staged is not None and current is not None and current.is_later_than(staged):
                    self._archive_superseded_version(path, staged_path, staged.number)
                    continue
                if staged is None or current != staged:
                    # Otherwise the same version is in place, and somebody may have changed its bytes since.
                    self._archive_current_version(path)
            self._move_into_place(path, staged_path)
            moved = True
        self._delete_oldest_versions(path)
        return moved

    def _move_into_place(self, path: Path, staged_path: Path) -> None:
        pair = ((staged_path, path), (get_sidecar_path(staged_path), get_sidecar_path(path)))
        if not path.exists():
            # Only the sidecar was written with the rights of a new file.
            inherit_folder_group(get_sidecar_path(staged_path), path.parent)
            copy_permissions(staged_path, get_sidecar_path(staged_path))
        for source, target in pair:
            copy_permissions(source, path, self._minimum_mode)
            with contextlib.suppress(FileNotFoundError):
                replace_file(source, target)
        delete_staged(staged_path)
        flush_folder(path.parent)

    def _has_version(self, path: Path, sidecar: bytes) -> bool:
        """Whether a version is in place or kept, or a later version is in place."""
        current = _read_generation(path)
        if current is not None and current.is_later_than(parse_generation(sidecar)):
            return True
        return any(_read_sidecar_or_none(file) == sidecar for file in (path, *list_earlier_versions(path)))

    def _archive_current_version(self, path: Path) -> None:
        """Keep the current version as a pair of links before it is replaced."""
        sidecar = get_sidecar_path(path)
        if not (self.versions and path.is_file() and sidecar.is_file()):
            # No versions are kept, or the file has no sidecar and so is not a version.
            return
        earlier_versions = list_earlier_versions(path)
        valid_versions = [version for version in earlier_versions if not is_rolled_back(version)]
        if any(
            _has_same_sidecar(path, version) for version in (*earlier_versions[-1:], *valid_versions[-1:])
        ):
            # It is kept already: it was put back, or a process ended between keeping it and replacing it.
            return
        last = int(earlier_versions[-1].name.rpartition(".")[2], 16) if earlier_versions else 0
        archive_path = self._prepare_archive_path(
            path, compute_next_version_number(last, _read_generation(path))
        )
        # In this order, so that every kept file has its sidecar.
        self._link_or_copy(sidecar, get_sidecar_path(archive_path))
        self._link_or_copy(path, archive_path)

    def _archive_superseded_version(self, path: Path, staged_path: Path, number: int) -> None:
        """Keep a version that arrives when a later version is already in place."""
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
        """Delete the oldest versions if too many are kept, separately for rolled-back versions and the others.

        Only the writer knows that none are to be kept. Readers have the number 0, too.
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
    """Raise `FileError` if the disk resolves a path to the file of another asset or partition.

    `asset` is the asset's path, without its member.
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
    """The files below a folder, but not in folders with some names. Raises: FileError: a folder cannot be listed."""

    def raise_listing_error(exc: OSError) -> None:
        raise FileError(f"Cannot list {exc.filename}: {exc.strerror}") from exc

    for folder, folders, names in os.walk(root, onerror=raise_listing_error):
        folders[:] = sorted(name for name in folders if name not in excluded_folders)
        yield from (Path(folder, name) for name in sorted(names))


def iter_files_with_sidecars(root: Path, excluded_folders: Collection[str] = ()) -> Iterator[Path]:
    """The paths below a folder that have a sidecar, as `iter_files` finds them."""
    sidecars = (file for file in iter_files(root, excluded_folders) if file.name.endswith(SIDECAR_SUFFIX))
    return (file.with_name(file.name.removesuffix(SIDECAR_SUFFIX)) for file in sidecars)


def list_staged_files(path: Path, *, sidecars: bool = False) -> list[Path]:
    """The staged files that are to replace a file, the oldest first; with `sidecars`, their sidecars instead.

    Raises:
        FileError: the folder cannot be read.
    """
    return _list_staged_by_suffix(path, SIDECAR_SUFFIX if sidecars else "")


def _generate_staged_path(path: Path) -> Path:
    return path.parent / STAGING_FOLDER / f"{get_short_name(path)}.{secrets.token_hex(NUMBER_DIGITS // 2)}"


def _delete_abandoned_files(path: Path) -> None:
    """Delete what writers left that ended before their bytes were complete, or after the bytes were in place."""
    for lock in _list_staged_by_suffix(path, LOCK_SUFFIX):
        staged_path = lock.with_name(lock.name.removesuffix(LOCK_SUFFIX))
        with contextlib.suppress(OSError):
            if not staged_path.exists() and has_writer_exited(staged_path, time.time(), lock):
                delete_staged(staged_path)


def has_writer_exited(staged_path: Path, now: float, age_reference: Path | None = None) -> bool:
    """Whether the writer of a staged file has ended.

    If its lock does not tell, it has once `dated`, by default the staged file, is older than `ABANDONED_AFTER_S`.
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
    """Lock the folder of a file, so that no other process moves versions in it."""
    with translate_disk_errors(f"Cannot move {path} into place"), lock_folder(path.parent):
        yield


def is_rolled_back(version: Path) -> bool:
    return _get_rollback_marker_path(version).exists()


def _get_rollback_marker_path(version: Path) -> Path:
    return version.with_name(version.name + _ROLLED_BACK_SUFFIX)


def _read_generation(path: Path) -> Generation | None:
    return parse_generation(_read_sidecar_or_none(path) or b"")


def _has_same_sidecar(path: Path, archive_path: Path) -> bool:
    """Whether both files have a sidecar, and it is the same."""
    sidecar = _read_sidecar_or_none(path)
    return sidecar is not None and sidecar == _read_sidecar_or_none(archive_path)


def _read_or_none(path: Path) -> VersionFile | None:
    """Read a file. Returns None if it cannot be read, as if it did not exist."""
    try:
        return read_own_version(path)
    except FileError:
        return None


def _read_sidecar_or_none(path: Path) -> bytes | None:
    """The sidecar of a file; None if there is none, or if something else is in its place.

    Raises:
        FileError: the disk refuses. It may hold a later version.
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
    """The versions before a file that are kept, the oldest first."""
    return list_numbered_files(path, VERSIONS_FOLDER)


def get_results_folder(path: Path) -> Path:
    """The folder with the versions of a file that wait for an approval, and the last approved one, by digest."""
    return path.parent / RESULTS_FOLDER / get_short_name(path)


def find_version_by_digest(path: Path, digest: str) -> VersionFile | None:
    """The version of an own file whose bytes have a digest (hex), wherever it is kept; None if it is gone."""
    files = map(
        _read_or_none, (get_results_folder(path) / digest, path, *reversed(list_earlier_versions(path)))
    )
    return next((file for file in files if file is not None and file.digest == digest), None)


def has_exact_content(path: Path, data: bytes) -> bool:
    """Whether a regular file has exactly these bytes. It is read in parts, and never in memory as a whole.

    Raises:
        FileError: it cannot be read.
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
    """Read a regular file into memory, once, and hash it. Returns None if it does not exist.

    Links are not followed, and pipes are not waited for, because a shared folder may contain both.

    Raises:
        FileError: the file is not a regular file, is larger than `bytes_max`, or cannot be read.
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
    """Read a version into memory. A sealed one stays on disk until it is opened. Raises as `read_file`."""
    if (sealed := open_if_sealed(path)) is not None:
        return sealed
    file = read_file(path)
    return file and apply_salt(file, read_salt(path))


def read_salt(path: Path) -> bytes:
    """The salt of a version in clear; empty if it has none. Raises as `read_file`."""
    from comity.protocol.exchange.sidecar import read_sidecar_salt

    if (sidecar := _read_sidecar_or_none(path)) is not None:
        return read_sidecar_salt(sidecar)
    file = read_file(get_salt_path(path), CONTENT_SALT_BYTES)
    return file.data if file is not None else b""


def read_sidecar(path: Path) -> bytes | None:
    """The sidecar of a file; None if it has none. Raises as `read_file`."""
    file = read_file(get_sidecar_path(path), SIDECAR_BYTES_MAX)
    return file.data if file is not None else None


def read_materialization_record(path: Path) -> MaterializationRecord | None:
    """The actuation in the sidecar of a file; None if there is none that can be read. Nothing in it is verified."""
    try:
        record = parse_materialization_record(read_sidecar(path) or b"")
    except FileError:
        return None
    return record[1] if record is not None else None


def read_own_version(path: Path) -> VersionFile | None:
    """As `read_version_into_memory`, for the organization's own folder: a large file is hashed, and stays on disk."""
    if (sealed := open_if_sealed(path)) is not None:
        return sealed
    # If a large file cannot be read, `read_file` says why.
    with contextlib.suppress(OSError):
        if (opened := open_if_large(path)) is not None:
            return apply_salt(LargeFile(path, opened, opened.compute_digest()), read_salt(path))
    return read_version_into_memory(path)

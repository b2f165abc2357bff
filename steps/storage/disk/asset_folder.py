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
finishes its work (`AssetFolder.finish`).

Only one process at a time moves pairs in a folder. A version never replaces a later version, unless the later one was
rolled back (`AssetFolder.put_back`).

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
    GROUP,
    PRIVATE,
    SHARED,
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
    LOCK_ENDING,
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

SIDECAR_ENDING: Final = ".comity"

NEXT_FOLDER: Final = ".next"
"""Folder for staged versions, next to the file. No part of an asset's key begins with a dot."""
VERSIONS_FOLDER: Final = ".versions"
"""Folder for earlier versions, next to the file. Their ascending numbers (hex) are their generations, if known."""
RESULTS_FOLDER: Final = ".results"
"""Folder for versions whose copies need an approval of each version, next to the file."""
INTERMEDIATE_FOLDER: Final = ".intermediate"
"""Folder below the root for the values between the ops of a graph."""
_ROLLED_BACK_ENDING: Final = ".back"
APART_FOLDER: Final = ".apart"
"""Folder below the root for results that are not promoted, because they were made in another way."""
NEXT_MAX: Final = 16
"""Most unfinished writes of one file that a read looks at. Each one is left by a crash between two lines of code."""
LEFT_OVER_S: Final = 86_400
"""Age of staged bytes after which their writer must have ended: no write lasts a day."""

SIDECAR_BYTES_MAX: Final = 8 * 1_048_576
"""Largest sidecar. It holds an actuation with its decision, so it fits into a request to the node."""
NAME_BYTES_MAX: Final = 255
"""Longest name in a directory that common file systems allow. It includes the sidecar's ending."""

_READ_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_PART_BYTES: Final = 1_048_576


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
        own = GROUP if self.group else PRIVATE
        return SHARED if self.shared else own

    @property
    def _minimum_mode(self) -> int:
        """Rights that each file gets, whatever the one before had."""
        return GROUP.file if self.group else 0

    def get_isolated_folder(self, way: str) -> AssetFolder:
        """The directory below this one for results of another way. It keeps no earlier versions."""
        return AssetFolder(self.root / APART_FOLDER / way, shared=False)

    def resolve_path(self, asset: Sequence[str], partition: str, ending: str) -> Path:
        """The file of one partition of an asset.

        On a case-insensitive disk, a new partition gets an escaped name if its plain name has capitals or is taken.
        Existing files keep their names. An exchange always uses plain names, because partners derive them too.

        Raises:
            ConfigError: the names do not make a file below the root.
        """
        plain = self._build_path(asset, partition, ending, escape_case=False)
        if self.shared or not is_case_sensitive_name(partition):
            return plain
        escaped = self._build_path(asset, partition, ending, escape_case=True)
        folder = self.root.joinpath(*asset)
        if os.path.lexists(escaped):
            return escaped
        ignores_case = os.path.lexists(folder / NEXT_FOLDER.upper())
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
                self._create_folder(folder / NEXT_FOLDER)

    def _build_path(self, asset: Sequence[str], partition: str, ending: str, *, escape_case: bool) -> Path:
        parts = [validate_key_segment(part) for part in asset]
        longest = NAME_BYTES_MAX - len(f".{ending}{SIDECAR_ENDING}")
        if partition:
            parts += encode_partition_path(partition, longest, escape_case=escape_case)
        for part, most in ((parts[-1], longest), *((folder, NAME_BYTES_MAX) for folder in parts[:-1])):
            if len(part.encode()) > most:
                raise ConfigError(f"{part[:80]!r}... is too long for a file name. The limit is {most} bytes.")
        return self.root.joinpath(*parts[:-1], f"{parts[-1]}.{ending}")

    def write(self, path: Path, data: bytes | ContentWriter, *, through: Path | None = None) -> None:
        """Put a file in place at once: it is written beside its place, flushed to disk and renamed.

        Args:
            through: the path that is written first; by default it has a random name.
        """
        beside = through or path.with_name(f".{secrets.token_hex(16)}.partial")
        with translate_disk_errors(f"Cannot write {path}"):
            self._create_folder(path.parent)
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
            handle = os.open(beside, flags, self._modes.file)
            try:
                with os.fdopen(handle, "wb") as file:
                    if isinstance(data, bytes):
                        file.write(data)
                    else:
                        data(file)
                    file.flush()
                    os.fsync(file.fileno())
                if self.group:
                    set_mode(beside, GROUP.file)
                copy_permissions(beside, path, self._minimum_mode)
                replace_file(beside, path)
            except BaseException:
                beside.unlink(missing_ok=True)
                raise
            flush_folder(path.parent)

    def stage_without_lock(self, path: Path, data: bytes | Path) -> Path:
        """Stage the bytes of a file, or link another file. `finish` puts them in place once their sidecar is staged."""
        beside = _generate_staged_path(path)
        if isinstance(data, bytes):
            self.write(beside, data)
        else:
            self._link_or_copy(data, beside)
        return beside

    def _create_folder(self, folder: Path) -> None:
        if folder.is_dir():
            return
        if folder != self.root:
            self._create_folder(folder.parent)
        folder.mkdir(self._modes.folder, parents=True, exist_ok=True)
        if self.group:
            # The umask may have taken the group's rights.
            set_mode(folder, stat.S_IMODE(folder.stat().st_mode) | GROUP.folder)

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
        beside = _generate_staged_path(path)
        with translate_disk_errors(f"Cannot write {path}"):
            self._create_folder(beside.parent)
            lock = WriterLock(get_lock_path(beside))
        try:
            if salt:
                self.write(get_salt_path(beside), salt, through=get_partial_path(beside))
            self.write(beside, data, through=get_partial_path(beside))
        except BaseException:
            get_salt_path(beside).unlink(missing_ok=True)
            lock.release()
            raise
        return beside, lock

    def commit_pending(self, path: Path) -> bool:
        """Put recorded versions in place: pairs of staged bytes and sidecar, the oldest first.

        Returns whether there were any.
        """
        _delete_abandoned_files(path)
        if not list_staged_files(path, sidecars=True):
            return False
        with _lock_parent_folder(path):
            return self._commit_pending_locked(path)

    def commit_version(self, path: Path, beside: Path, sidecar: bytes) -> bool:
        """Put staged bytes in place, with the sidecar that proves their lineage.

        If a later version is already in place, this version joins the versions that are kept. Another process may have
        done all of this already. Returns whether the version, or a later one, is there.
        """
        with _lock_parent_folder(path):
            if not beside.exists():
                return self._has_version(path, sidecar)
            self.write(get_sidecar_path(beside), sidecar)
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
            known = sorted(list_earlier_versions(path), reverse=True)
            # Several versions can have the same bytes: prefer one that was not rolled back.
            for version in sorted(known, key=is_rolled_back):
                file, sidecar = _read_or_none(version), _read_sidecar_or_none(version)
                if file is None or sidecar is None or file.digest != digest:
                    continue
                self._archive_current_version(path)
                for other in list_earlier_versions(path):
                    if other.name > version.name:
                        _get_rollback_marker_path(other).touch(PRIVATE.file)
                _get_rollback_marker_path(version).unlink(missing_ok=True)
                # Use the same steps as for a new version, so that the next process can finish them after a crash.
                beside = self.stage_without_lock(path, file.version_source)
                self.write(get_sidecar_path(beside), sidecar)
                self._move_into_place(path, beside)
                self._delete_oldest_versions(path)
                return True
        return False

    def retain_for_approval(self, path: Path, digest: str) -> None:
        """Keep the version of a file with a digest (hex) in `results_folder`, if the version is still there."""
        kept = get_results_folder(path) / digest
        with _lock_parent_folder(path):
            newest, there = open_if_sealed(path), open_if_sealed(kept)
            if newest and newest.digest == digest and (there is None or there.heading != newest.heading):
                kept.unlink(missing_ok=True)
            if not kept.exists() and (version := find_version_by_digest(path, digest)) is not None:
                self.save_salt(kept, version.salt, like=version.path)
                self._link_or_copy(version.path, kept)
                flush_folder(kept.parent)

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
            file.with_name(file.name.removesuffix(SIDECAR_ENDING))
            for file in list_staged_files(path, sidecars=True)
        ]
        # First finish interrupted moves: the new bytes are in place, but with the sidecar of the version before.
        for beside in sorted(pairs, key=Path.exists):
            if beside.exists():
                staged = _read_generation(beside)
                current = _read_generation(path)
                if staged is not None and current is not None and current.is_later_than(staged):
                    self._archive_superseded_version(path, beside, staged.number)
                    continue
                if staged is None or current != staged:
                    # Otherwise the same version is in place, and somebody may have changed its bytes since.
                    self._archive_current_version(path)
            self._move_into_place(path, beside)
            moved = True
        self._delete_oldest_versions(path)
        return moved

    def _move_into_place(self, path: Path, beside: Path) -> None:
        pair = ((beside, path), (get_sidecar_path(beside), get_sidecar_path(path)))
        if not path.exists():
            # Only the sidecar was written with the rights of a new file.
            inherit_folder_group(get_sidecar_path(beside), path.parent)
            copy_permissions(beside, get_sidecar_path(beside))
        for source, target in pair:
            copy_permissions(source, path, self._minimum_mode)
            with contextlib.suppress(FileNotFoundError):
                replace_file(source, target)
        delete_staged(beside)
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
        known = list_earlier_versions(path)
        standing = [version for version in known if not is_rolled_back(version)]
        if any(_has_same_sidecar(path, version) for version in (*known[-1:], *standing[-1:])):
            # It is kept already: it was put back, or a process ended between keeping it and replacing it.
            return
        last = int(known[-1].name.rpartition(".")[2], 16) if known else 0
        kept = self._prepare_archive_path(path, compute_next_version_number(last, _read_generation(path)))
        # In this order, so that every kept file has its sidecar.
        self._link_or_copy(sidecar, get_sidecar_path(kept))
        self._link_or_copy(path, kept)

    def _archive_superseded_version(self, path: Path, beside: Path, number: int) -> None:
        """Keep a version that arrives when a later version is already in place."""
        kept = self._prepare_archive_path(path, number)
        if self.versions and not kept.exists():
            replace_file(get_sidecar_path(beside), get_sidecar_path(kept))
            replace_file(beside, kept)
        else:
            get_sidecar_path(beside).unlink(missing_ok=True)
            beside.unlink(missing_ok=True)
        get_salt_path(beside).unlink(missing_ok=True)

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
        known = list_earlier_versions(path)
        for rolled_back in (False, True):
            some = [version for version in known if is_rolled_back(version) is rolled_back]
            for old in some[: max(0, len(some) - self.versions)]:
                for file in (old, get_sidecar_path(old), _get_rollback_marker_path(old)):
                    file.unlink(missing_ok=True)


def get_sidecar_path(path: Path) -> Path:
    return path.with_name(path.name + SIDECAR_ENDING)


def require_no_alias(path: Path, asset: str, partition: str) -> None:
    """Raise `FileError` if the disk resolves a path to the file of another asset or partition.

    `asset` is the asset's path, without its member.
    """
    stored = read_materialization_record(path)
    if stored is None:
        return
    other = describe_asset_partition(AssetName.from_id(stored.asset).unescaped_path, stored.partition)
    if are_aliases(other, own := describe_asset_partition(asset, partition)):
        raise FileError(
            f"Writing {own} would overwrite {other} at {path}, because this file system ignores case or"
            " Unicode normalization. Rename one of them, or use a case-sensitive file system. If the old"
            f" data is obsolete, delete that file and {get_sidecar_path(path).name}."
        )


def iter_files(root: Path, left_out: Collection[str] = ()) -> Iterator[Path]:
    """The files below a folder, but not in folders with some names. Raises: FileError: a folder cannot be listed."""

    def raise_listing_error(exc: OSError) -> None:
        raise FileError(f"Cannot list {exc.filename}: {exc.strerror}") from exc

    for folder, folders, names in os.walk(root, onerror=raise_listing_error):
        folders[:] = sorted(name for name in folders if name not in left_out)
        yield from (Path(folder, name) for name in sorted(names))


def iter_files_with_sidecars(root: Path, left_out: Collection[str] = ()) -> Iterator[Path]:
    """The paths below a folder that have a sidecar, as `files_below` finds them."""
    sidecars = (file for file in iter_files(root, left_out) if file.name.endswith(SIDECAR_ENDING))
    return (file.with_name(file.name.removesuffix(SIDECAR_ENDING)) for file in sidecars)


def list_staged_files(path: Path, *, sidecars: bool = False) -> list[Path]:
    """The staged files that are to replace a file, the oldest first; with `sidecars`, their sidecars instead.

    Raises:
        FileError: the folder cannot be read.
    """
    return _list_staged_by_suffix(path, SIDECAR_ENDING if sidecars else "")


def _generate_staged_path(path: Path) -> Path:
    return path.parent / NEXT_FOLDER / f"{get_short_name(path)}.{secrets.token_hex(NUMBER_DIGITS // 2)}"


def _delete_abandoned_files(path: Path) -> None:
    """Delete what writers left that ended before their bytes were complete, or after the bytes were in place."""
    for lock in _list_staged_by_suffix(path, LOCK_ENDING):
        beside = lock.with_name(lock.name.removesuffix(LOCK_ENDING))
        with contextlib.suppress(OSError):
            if not beside.exists() and has_writer_exited(beside, time.time(), lock):
                delete_staged(beside)


def has_writer_exited(beside: Path, now: float, dated: Path | None = None) -> bool:
    """Whether the writer of a staged file has ended.

    If its lock does not tell, it has once `dated`, by default the staged file, is older than `LEFT_OVER_S`.
    """
    left = is_lock_abandoned(get_lock_path(beside))
    with contextlib.suppress(OSError):
        return (dated or beside).stat().st_mtime < now - LEFT_OVER_S if left is None else left
    return False


def _list_staged_by_suffix(path: Path, ending: str) -> list[Path]:
    dated: list[tuple[int, Path]] = []
    with translate_disk_errors(f"Cannot read {path.parent}"):
        for file in list_numbered_files(path, NEXT_FOLDER, ending):
            with contextlib.suppress(FileNotFoundError):
                dated.append((file.lstat().st_mtime_ns, file))
    return [beside for _, beside in sorted(dated)]


@contextlib.contextmanager
def _lock_parent_folder(path: Path) -> Generator[None]:
    """Lock the folder of a file, so that no other process moves versions in it."""
    with translate_disk_errors(f"Cannot move {path} into place"), lock_folder(path.parent):
        yield


def is_rolled_back(version: Path) -> bool:
    return _get_rollback_marker_path(version).exists()


def _get_rollback_marker_path(version: Path) -> Path:
    return version.with_name(version.name + _ROLLED_BACK_ENDING)


def _read_generation(path: Path) -> Generation | None:
    return parse_generation(_read_sidecar_or_none(path) or b"")


def _has_same_sidecar(path: Path, kept: Path) -> bool:
    """Whether both files have a sidecar, and it is the same."""
    sidecar = _read_sidecar_or_none(path)
    return sidecar is not None and sidecar == _read_sidecar_or_none(kept)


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
    there = _read_or_none(path)
    return there is not None and there.digest == file.digest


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
            while part := file.read(_PART_BYTES):
                if not data.startswith(part, at):
                    return False
                at += len(part)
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
        why = (
            "it is a symbolic link, and Comity does not follow links"
            if exc.errno == errno.ELOOP
            else exc.strerror
        )
        raise FileError(f"Cannot read {path}: {why}") from exc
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
    """As `read_whole`, for the organization's own folder: a large file is hashed, and stays on disk."""
    if (sealed := open_if_sealed(path)) is not None:
        return sealed
    # If a large file cannot be read, `read_file` says why.
    with contextlib.suppress(OSError):
        if (opened := open_if_large(path)) is not None:
            return apply_salt(LargeFile(path, opened, opened.compute_digest()), read_salt(path))
    return read_version_into_memory(path)

"""Writes, reads and lists copies for partners in a shared folder; the port and the lock for all shared locations.

    <location>/<member>/<asset path>[/partition=<partition>].<ending>            the copy, in a folder
    <location>/<member>/<asset path>[/partition=<partition>].<ending>.comity     its sidecar

`bucket.py` has the layout in an object store. A name is the path of a copy below its location.

A reader gets the old version or the new one, also if a writer ends in the middle. In a folder, the new sidecar is first
put into `.next/`, under the digest of the new bytes. So there is a sidecar for the bytes at any time.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final, Protocol

from comity.protocol.exchange.sidecar import read_sidecar_salt
from comity.steps.storage.disk.asset_folder import (
    SIDECAR_BYTES_MAX,
    SIDECAR_SUFFIX,
    STAGED_VERSIONS_MAX,
    STAGING_FOLDER,
    AssetFolder,
    get_sidecar_path,
    read_file,
    read_sidecar,
    require_no_alias,
)
from comity.steps.storage.disk.file_names import parse_asset_file_path
from comity.steps.storage.disk.file_system import PRIVATE_MODES
from comity.steps.storage.disk.large_files import ContentWriter, InMemoryFile, apply_salt, create_copy_writer
from comity.steps.storage.disk.locks import lock_folder
from comity.steps.storage.disk.sealed_files import SealedFile, open_if_sealed
from comity.steps.storage.generations import parse_generation, parse_sidecar_digest
from comity.steps.storage.interfaces import FileError, translate_disk_errors
from comity.steps.tables.formats import FORMATS
from comity.steps.tables.open_file import OpenFile

LISTING_ENTRIES_MAX: Final = 1_000_000
"""Most files and folders of one location that are searched. Anyone who shares it can fill it."""
ALL_PARTNERS: Final = "*"
"""Stands for every other member: everybody who can read a location that all share."""

log = logging.getLogger("comity.dagster_bridge")


class Exchange(Protocol):
    """A location that is shared with partners. Names and contents that partners wrote are not trusted.

    Methods raise `FileError` if the location cannot be written, read or listed.
    """

    @property
    def address(self) -> str:
        """The location, for people. It holds no keys."""
        ...

    def format_location(self, name: str) -> str:
        """The place of a copy, for people."""
        ...

    def require_reachable(self, name: str) -> None:
        """Look whether a copy could be written now, and write nothing. Raises: FileError: it could not."""
        ...

    def write(self, name: str, data: bytes | ContentWriter, sidecar: bytes) -> None:
        """Replace a copy and its sidecar. Readers get the old version or the new one."""
        ...

    def read_sidecar(self, name: str) -> bytes | None:
        """The sidecar of a copy; None if there is none."""
        ...

    def read(self, name: str, bytes_max: int) -> tuple[InMemoryFile | SealedFile, bytes] | None:
        """A copy with its sidecar, read once; None if there is no copy.

        Raises:
            FileError: it cannot be read, or is too large.
        """
        ...

    def iter_copy_names(self) -> Iterator[str]:
        """The names of the copies that have a sidecar, without those in hidden folders.

        If there are more than `LISTING_ENTRIES_MAX` files and folders, the others are left out, with a warning in the log.
        """
        ...


def build_copy_name(path: Sequence[str], partition: str, suffix: str) -> str:
    """The name of a partition's copy. `path` is the member and the asset's path. Raises as `AssetFolder.resolve_path`."""
    return AssetFolder(Path(), shared=True).resolve_path(path, partition, suffix).as_posix()


@contextlib.contextmanager
def lock_content_for_copy(
    source_path: Path, sidecar: bytes, data: bytes | None
) -> Generator[bytes | ContentWriter | None]:
    """As `acquire_copy_lock`. Yields the file's content; None if a later version has replaced it meanwhile.

    Args:
        data: its bytes; None if it is large or sealed. Then it is read from its place.
    """
    with acquire_copy_lock(source_path):
        current_generation = parse_generation(read_sidecar(source_path) or b"")
        if current_generation is not None and current_generation.is_later_than(parse_generation(sidecar)):
            yield None
        else:
            yield _open_content_writer(source_path, sidecar) if data is None else data


@contextlib.contextmanager
def acquire_copy_lock(source_path: Path) -> Generator[None]:
    """Wait until nobody else copies an own file. Raises: FileError: the disk refuses."""
    # Use a separate lock. A slow network must not block the organization's own versions.
    lock_dir = source_path.parent / STAGING_FOLDER
    with translate_disk_errors(f"Cannot copy {source_path}"):
        lock_dir.mkdir(PRIVATE_MODES.folder, exist_ok=True)
        with lock_folder(lock_dir):
            yield


def _open_content_writer(source_path: Path, sidecar: bytes) -> ContentWriter | None:
    """Writes a copy of the large file in a place; None if another version is there."""
    with lock_folder(source_path.parent):
        return create_copy_writer(OpenFile(source_path)) if read_sidecar(source_path) == sidecar else None


@dataclass(frozen=True, slots=True)
class FolderExchange:
    """A folder that is shared with partners, on this machine or mounted there. Implements `Exchange`."""

    root: Path

    @property
    def address(self) -> str:
        return str(self.root.absolute())

    def format_location(self, name: str) -> str:
        return str((self.root / name).absolute())

    def has_copy(self, name: str) -> bool:
        """Whether there is a copy, with or without a sidecar."""
        return (self.root / name).exists()

    def require_reachable(self, name: str) -> None:
        self._require_no_alias(name)
        path = (self.root / name).absolute()
        nearest = next(folder for folder in path.parents if os.path.lexists(folder))
        if not os.path.isdir(nearest) or not os.access(nearest, os.W_OK | os.X_OK):  # noqa: PTH112  # `Path` may raise
            raise FileError(
                f"Cannot write {path}, because {nearest} is not a directory that the current user can write"
                " to."
            )

    def _require_no_alias(self, name: str) -> None:
        if slot := parse_asset_file_path(Path(name), FORMATS):
            require_no_alias(self.root / name, "/".join(slot[0][1:]), slot[1])

    def write(self, name: str, data: bytes | ContentWriter, sidecar: bytes) -> None:
        self._require_no_alias(name)
        asset_folder, path, digest = (
            AssetFolder(self.root, shared=True),
            self.root / name,
            parse_sidecar_digest(sidecar),
        )
        pending = _get_pending_sidecar_path(path, digest) if digest is not None else None
        if pending is not None:
            asset_folder.write(pending, sidecar)
        asset_folder.write(path, data)
        asset_folder.write(get_sidecar_path(path), sidecar)
        if pending is not None:
            with contextlib.suppress(OSError):
                pending.unlink()

    def read_sidecar(self, name: str) -> bytes | None:
        return read_sidecar(self.root / name)

    def read(self, name: str, bytes_max: int) -> tuple[InMemoryFile | SealedFile, bytes] | None:
        # The size of a CSV file says little about the memory that its table takes: the parser keeps the limit.
        del bytes_max
        path = self.root / name
        # A partner can change its file at any time, so its bytes, or its plaintext, are held in memory.
        file = open_if_sealed(path) or read_file(path)
        if file is None:
            return None
        sidecar = self.read_sidecar(name) or b""
        if parse_sidecar_digest(sidecar) not in (None, _apply_sidecar_salt(file, sidecar).digest):
            matching = (
                new
                for new in _iter_pending_sidecars(path, file.digest)
                if parse_sidecar_digest(new) == _apply_sidecar_salt(file, new).digest
            )
            sidecar = next(matching, sidecar)
        return _apply_sidecar_salt(file, sidecar), sidecar

    def iter_copy_names(self) -> Iterator[str]:
        return extract_copy_names(self._iter_paths(), self.address)

    def _iter_paths(self) -> Iterator[str]:
        for folder, folders, files in os.walk(self.root, onerror=self._on_listing_error):
            folders[:] = sorted(name for name in folders if not name.startswith("."))
            for name in (*sorted(files), ""):
                yield f"{Path(folder).relative_to(self.root).as_posix()}/{name}".removeprefix("./")

    def _on_listing_error(self, exc: OSError) -> None:
        """Raise an error, unless a partner's folder is closed, or does not exist yet or any more."""
        if isinstance(exc, PermissionError) and exc.filename != str(self.root):
            log.warning("Skipping %s, which cannot be listed: %s", exc.filename, exc.strerror)
        elif not isinstance(exc, FileNotFoundError):
            raise FileError(f"Cannot list {exc.filename}: {exc.strerror}") from exc


def extract_copy_names(files: Iterator[str], address: str) -> Iterator[str]:
    """The names of the copies whose sidecars are among the first `LISTING_ENTRIES_MAX` names of a location.

    The names of folders end with a slash.
    """
    for name in islice(files, LISTING_ENTRIES_MAX):
        if name.endswith(SIDECAR_SUFFIX):
            yield name.removesuffix(SIDECAR_SUFFIX)
    if next(files, None) is not None:
        log.warning(
            "%s contains more than %d files and directories. The rest are ignored.",
            address,
            LISTING_ENTRIES_MAX,
        )


def _apply_sidecar_salt(file: InMemoryFile | SealedFile, sidecar: bytes) -> InMemoryFile | SealedFile:
    """A copy whose digest has the sidecar's salt. A sealed copy has its salt inside."""
    return apply_salt(file, read_sidecar_salt(sidecar)) if isinstance(file, InMemoryFile) else file


def _iter_pending_sidecars(path: Path, digest: str) -> Iterator[bytes]:
    """The sidecars of copies that are being replaced. The bytes do not tell the name of a salted one."""
    first = _get_pending_sidecar_path(path, digest)
    for candidate in (first, *islice(first.parent.glob(f"*{SIDECAR_SUFFIX}"), STAGED_VERSIONS_MAX)):
        if (pending := read_file(candidate, SIDECAR_BYTES_MAX)) is not None:
            yield pending.data


def _get_pending_sidecar_path(path: Path, digest: str) -> Path:
    """The sidecar of a copy that is being replaced, under the digest of the new bytes."""
    return path.parent / STAGING_FOLDER / f"{digest}{SIDECAR_SUFFIX}"

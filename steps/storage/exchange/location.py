"""Defines `Exchange`, the interface for locations shared with partners, and implements it for directories.

It also defines the lock that lets only one process at a time copy a file. Each copy has a sidecar, which is a file with
the copy's signed records:

    <location>/<member>/<asset path>[/partition=<partition>].<suffix>            the copy
    <location>/<member>/<asset path>[/partition=<partition>].<suffix>.comity     the copy's sidecar

See `steps/storage/exchange/bucket.py` for the layout in an object store. A copy's *name* is its path relative to the
location.

A reader always gets either the old or the new version, even if a writer exits partway through. To ensure this in a
directory, the new sidecar is first written to `.next/`, named after the new data's digest. A reader can therefore
always find a sidecar that matches the data.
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
"""The maximum number of files and directories to scan in one location, because anyone with access can fill it up."""
ALL_PARTNERS: Final = "*"
"""The member name that stands for all other members, meaning everyone who can read a location that all partners share.
"""

log = logging.getLogger("comity.dagster_bridge")


class Exchange(Protocol):
    """A location that is shared with partners. Names and contents that partners wrote are not trusted.

    Methods raise `FileError` if the location cannot be written, read, or listed.
    """

    @property
    def address(self) -> str:
        """The location's path or URL, for use in messages. It contains no credentials."""
        ...

    def format_location(self, name: str) -> str:
        """Return the full path or URL of the copy called `name`, for use in messages."""
        ...

    def require_reachable(self, name: str) -> None:
        """Check that a copy could be written now, without writing anything, and raise `FileError` otherwise."""
        ...

    def write(self, name: str, data: bytes | ContentWriter, sidecar: bytes) -> None:
        """Replace a copy's data and its signed records (`sidecar`), so that readers never get a mix of versions."""
        ...

    def read_sidecar(self, name: str) -> bytes | None:
        """Return the signed records stored next to the copy at the relative path `name`, or `None` if missing."""
        ...

    def read(self, name: str, bytes_max: int) -> tuple[InMemoryFile | SealedFile, bytes] | None:
        """Read a copy's data and its signed records, or return `None` if the copy doesn't exist.

        Raises:
            `FileError`: if the copy cannot be read, or is too large.
        """
        ...

    def iter_copy_names(self) -> Iterator[str]:
        """Yield the relative path of every copy that has a file of signed records, skipping hidden directories.

        Files and directories beyond the first `LISTING_ENTRIES_MAX` are ignored, and a warning is logged.
        """
        ...


def build_copy_name(path: Sequence[str], partition: str, suffix: str) -> str:
    """Return the relative path under which an asset partition is stored in a location shared with partners.

    `path` lists the member's name, followed by the parts of the asset key. This function raises the same errors as
    `AssetFolder.resolve_path`.
    """
    return AssetFolder(Path(), shared=True).resolve_path(path, partition, suffix).as_posix()


@contextlib.contextmanager
def lock_content_for_copy(
    source_path: Path, sidecar: bytes, data: bytes | None
) -> Generator[bytes | ContentWriter | None]:
    """Lock the file at `source_path` so that no other process copies it to partners, and yield its content.

    Yields `None` instead if a later version has replaced the version to be copied.

    Args:
        sidecar: the signed records that identify the version to be copied.
        data: the file's bytes. Pass `None` for a large or sealed file, which is read from disk instead.
    """
    with acquire_copy_lock(source_path):
        current_generation = parse_generation(read_sidecar(source_path) or b"")
        if current_generation is not None and current_generation.is_later_than(parse_generation(sidecar)):
            yield None
        else:
            yield _open_content_writer(source_path, sidecar) if data is None else data


@contextlib.contextmanager
def acquire_copy_lock(source_path: Path) -> Generator[None]:
    """Lock one of the organization's files for copying, waiting until no other process is copying it.

    Raises:
        `FileError`: if a disk operation fails.
    """
    # Use a separate lock, so that a slow network doesn't block access to the organization's own versions.
    lock_dir = source_path.parent / STAGING_FOLDER
    with translate_disk_errors(f"Cannot copy {source_path}"):
        lock_dir.mkdir(PRIVATE_MODES.folder, exist_ok=True)
        with lock_folder(lock_dir):
            yield


def _open_content_writer(source_path: Path, sidecar: bytes) -> ContentWriter | None:
    """Return a function that writes a copy of the file at `source_path`, or `None` if that file was replaced.

    `sidecar` holds the signed records of the expected version. The file counts as replaced if different records are now
    stored next to it.
    """
    with lock_folder(source_path.parent):
        return create_copy_writer(OpenFile(source_path)) if read_sidecar(source_path) == sidecar else None


@dataclass(frozen=True, slots=True)
class FolderExchange:
    """An `Exchange` backed by a local or mounted directory that is shared with partners."""

    root: Path

    @property
    def address(self) -> str:
        return str(self.root.absolute())

    def format_location(self, name: str) -> str:
        return str((self.root / name).absolute())

    def has_copy(self, name: str) -> bool:
        """Check whether a data file exists at the relative path `name`, even if its signed records are missing."""
        return (self.root / name).exists()

    def require_reachable(self, name: str) -> None:
        self._require_no_alias(name)
        path = (self.root / name).absolute()
        nearest = next(folder for folder in path.parents if os.path.lexists(folder))
        if not os.path.isdir(nearest) or not os.access(nearest, os.W_OK | os.X_OK):  # noqa: PTH112  # the `Path` method may raise
            raise FileError(
                f"Cannot write {path}, because {nearest} is not a directory that the current user can write"
                " to."
            )

    def _require_no_alias(self, name: str) -> None:
        if slot := parse_asset_file_path(Path(name), FORMATS):
            require_no_alias(self.root / name, "/".join(slot[0][1:]), slot[1])

    def write(self, name: str, data: bytes | ContentWriter, sidecar: bytes) -> None:
        self._require_no_alias(name)
        asset_folder = AssetFolder(self.root, shared=True)
        path = self.root / name
        digest = parse_sidecar_digest(sidecar)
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
        # The parser enforces the limit instead, because a CSV file's size says little about the table's size in memory.
        del bytes_max
        path = self.root / name
        # Load the bytes (or the plaintext) into memory, because a partner can modify its file at any time.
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
        """Handle an error that occurred while listing a shared directory.

        A missing directory is ignored. A subdirectory without read permission, such as a partner's, is skipped with a
        warning. Any other error raises `FileError`.
        """
        if isinstance(exc, PermissionError) and exc.filename != str(self.root):
            log.warning("Skipping %s, which cannot be listed: %s", exc.filename, exc.strerror)
        elif not isinstance(exc, FileNotFoundError):
            raise FileError(f"Cannot list {exc.filename}: {exc.strerror}") from exc


def extract_copy_names(files: Iterator[str], address: str) -> Iterator[str]:
    """Yield the relative path of each copy in a directory listing, by finding the copies' `.comity` files.

    Only the first `LISTING_ENTRIES_MAX` paths in `files` are examined. Directory paths must end with a slash.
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
    """Return `file` with its digest salted, using the salt from `sidecar`, the file's signed records.

    A sealed file contains its own salt, and is returned unchanged.
    """
    return apply_salt(file, read_sidecar_salt(sidecar)) if isinstance(file, InMemoryFile) else file


def _iter_pending_sidecars(path: Path, digest: str) -> Iterator[bytes]:
    """Yield the signed records (sidecars) that may belong to a shared file that is being replaced.

    During a replacement, the new sidecar waits in the `.next/` directory, and is named after the digest of the new
    data. The sidecar whose name matches `digest` is yielded first. The other sidecars in the directory follow, because
    the right one may be named after a salted digest, which can't be computed from the data alone.
    """
    first = _get_pending_sidecar_path(path, digest)
    for candidate in (first, *islice(first.parent.glob(f"*{SIDECAR_SUFFIX}"), STAGED_VERSIONS_MAX)):
        if (pending := read_file(candidate, SIDECAR_BYTES_MAX)) is not None:
            yield pending.data


def _get_pending_sidecar_path(path: Path, digest: str) -> Path:
    """Return the path where a copy's new signed records are kept while the copy is being replaced.

    The file is named after `digest`, the digest of the new data.
    """
    return path.parent / STAGING_FOLDER / f"{digest}{SIDECAR_SUFFIX}"

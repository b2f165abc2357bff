"""Stores the files of shared versions in the node directory, within a disk quota.

Files are uploaded in chunks, read in ranges, and eventually deleted. The layout is:

    shared/<asset>/<partition>/<generation>-<digest>[.sealed]    A complete file that has passed its checks.
    shared/<asset>/<partition>/<generation>-<start>.part         A file that is being uploaded or checked.

`<asset>` and `<partition>` are hashes of the names. `<generation>` is the version number, and `<start>` identifies the
attempt that is writing the file.

A file is matched to its materialization record by version number and digest, so it doesn't have to be renamed once the
record is written. If an unencrypted file has a salted digest, the salt is appended to the file.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

import hashlib
import os
import threading
import time
from collections.abc import Collection, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import BinaryIO, Final

from comity.node.client.problems import RequestRefusedError
from comity.node.client.runner_pipe import can_check_files
from comity.node.client.shared_file_names import format_file_name, get_version_file_name, parse_generation
from comity.node.node_dir.private_files import sync_folder
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.errors import DecodeError
from comity.protocol.exchange import sealing
from comity.protocol.serialization.identifiers import sha256

UNRECORDED_FILE_TTL_S: Final = 86_400
"""How long a file is retained while waiting for its record. A store may take hours to write the same table."""
_HASH_CHUNK_BYTES: Final = 1_048_576


@dataclass(frozen=True, slots=True)
class Upload:
    """Identifies a file that a running step is uploading to its node for sharing.

    Attributes:
        generation: The version number.
        start: The ID of the record that the node signed when the step began work on the version.
    """

    asset: str
    partition: str
    generation: int
    start: bytes


@dataclass(frozen=True, slots=True)
class ReceivedFile:
    """A complete upload that has the reported digest, but isn't served yet. Only a sealed file has a `header`."""

    upload: Upload
    path: Path
    final_path: Path
    is_salted: bool
    header: sealing.SealedFileHeader | None


@dataclass(frozen=True, slots=True)
class RetainedFiles:
    """The shared files to keep in one partition's folder when old files are deleted.

    `generation` is the partition's highest recorded version number.
    """

    folder: Path
    names: Collection[str] = ()
    generation: int = 0


def _hash_folder_name(text: str) -> str:
    return sha256(text.encode()).hex()[:32]


def _list_directory(folder: Path) -> list[Path]:
    with suppress(OSError):
        return sorted(folder.iterdir())
    return []


def get_file_size(path: Path) -> int | None:
    """Return the size of a file in bytes, or `None` if the file is missing."""
    with suppress(OSError):
        return path.stat().st_size
    return None


class SharedFileStore:
    """A thread-safe store for the files that partners download, in the node directory's `shared` folder."""

    def __init__(self, root: Path, bytes_max: int, *, requires_full_check: bool = False) -> None:
        self.requires_full_check = requires_full_check
        self._root = root
        self._bytes_max = bytes_max
        self._lock = threading.RLock()
        self._used_bytes: int | None = None

    @cached_property
    def can_check(self) -> bool:
        """Whether the `tables` extra is installed, without which the node can't read the files."""
        return can_check_files()

    def get_folder(self, asset: str, partition: str | None = None) -> Path:
        folder = self._root / _hash_folder_name(asset)
        return folder if partition is None else folder / _hash_folder_name(partition)

    def get_version_path(self, version: MaterializationRecord) -> Path:
        return self.get_folder(version.asset, version.partition) / get_version_file_name(version)

    def has_version_file(self, version: MaterializationRecord) -> bool:
        return self.get_version_path(version).exists()

    def get_final_path(self, upload: Upload, digest: str, *, is_sealed: bool) -> Path:
        return self._get_partial_path(upload).with_name(
            format_file_name(upload.generation, digest, is_sealed=is_sealed)
        )

    def _get_partial_path(self, upload: Upload) -> Path:
        return (
            self.get_folder(upload.asset, upload.partition) / f"{upload.generation}-{upload.start.hex()}.part"
        )

    def has_files(self, asset: str, partition: str) -> bool:
        return any(path.suffix != ".part" for path in _list_directory(self.get_folder(asset, partition)))

    def list_folders(self, asset: str | None = None) -> list[Path]:
        """Return the folders of all assets or, if `asset` is given, the folders of that asset's partitions."""
        return _list_directory(self._root if asset is None else self.get_folder(asset))

    def compute_folder_size(self, folder: Path) -> int:
        return sum(get_file_size(path) or 0 for path in _walk_files(folder))

    def write_chunk(self, upload: Upload, offset: int, data: bytes) -> None:
        """Write one chunk of an uploaded file. Sending the latest chunk again has no effect.

        Raises:
            `RequestRefusedError`: `shares_full` if the quota or the disk is full, or `transfer_broken` if earlier
                chunks are missing.
        """
        with self._discard_on_error(upload) as path:
            self._append_chunk(path, offset, data)

    def verify_upload(self, upload: Upload, digest: str, *, salted: bool) -> ReceivedFile:
        """Sync a complete upload to disk, or raise `RequestRefusedError` if it doesn't have the reported digest."""
        with self._discard_on_error(upload) as path, path.open("rb") as file:
            header = _read_sealed_header(file, upload)
            if (
                _read_sealed_digest(file) if header else _compute_unsealed_digest(file, salted=salted)
            ) != digest:
                raise _build_transfer_error("its digest doesn't match the one that the step reported")
            os.fsync(file.fileno())
        return ReceivedFile(
            upload, path, self.get_final_path(upload, digest, is_sealed=bool(header)), salted, header
        )

    def delete_earlier_attempt(self, received: ReceivedFile) -> None:
        with self._discard_on_error(received.upload), self._lock:
            if received.final_path.exists():
                received.final_path.unlink()
                self._used_bytes = None
                sync_folder(received.final_path.parent)

    def publish_file(self, received: ReceivedFile) -> None:
        """Give a file the name under which partners can fetch it once its version is recorded."""
        with self._discard_on_error(received.upload) as path:
            path.replace(received.final_path)
            sync_folder(path.parent)

    def discard_upload(self, upload: Upload) -> None:
        self._delete_files([self._get_partial_path(upload)])

    @contextmanager
    def _discard_on_error(self, upload: Upload) -> Generator[Path]:
        partial_path = self._get_partial_path(upload)
        try:
            yield partial_path
        except FileNotFoundError:
            raise _build_transfer_error("earlier parts of the upload are missing") from None
        except OSError as exc:
            self._delete_files([partial_path])
            self._used_bytes = None
            text = f"The node can't store the shared file in {self._root}: {exc.strerror}"
            raise RequestRefusedError(
                "shares_full", text, hint="Free up space on that disk, then run the step again."
            ) from exc
        except RequestRefusedError:
            self._delete_files([partial_path])
            raise

    def _append_chunk(self, partial_path: Path, offset: int, data: bytes) -> None:
        with self._lock:
            before = get_file_size(partial_path) or 0
            if before < offset:
                raise _build_transfer_error("earlier parts of the upload are missing")
            self._reserve_quota(partial_path, offset + len(data) - before)
            if not offset:
                for folder in (self._root, partial_path.parent.parent, partial_path.parent):
                    with suppress(FileExistsError):
                        folder.mkdir(0o700)
                        sync_folder(folder.parent)
            with os.fdopen(
                os.open(partial_path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "wb"
            ) as file:
                file.seek(offset)
                file.write(data)
                file.truncate()

    def _reserve_quota(self, partial_path: Path, extra_bytes: int) -> None:
        """Reserve space for an upload within the disk quota for shared files.

        If space is short, the files left by earlier attempts at the upload are deleted first.
        """
        if self._used_bytes is None:
            self._used_bytes = self.compute_folder_size(self._root)
        if self._used_bytes + extra_bytes > self._bytes_max:
            attempts = (
                path
                for path in _list_directory(partial_path.parent)
                if parse_generation(path.name) >= parse_generation(partial_path.name)
            )
            self._delete_files([path for path in attempts if path != partial_path])
        if self._used_bytes + extra_bytes > self._bytes_max:
            raise RequestRefusedError(
                "shares_full",
                f"Storing this file would exceed the node's quota of {self._bytes_max:,} bytes for shared"
                " assets.",
                hint=(
                    "Increase `shares_bytes_max` in node.toml and restart the node, or stop sharing an"
                    " asset. To see the size of each share, run `comity share`."
                ),
            )
        self._used_bytes += extra_bytes

    def prune_partition(self, retained: RetainedFiles) -> None:
        """Delete a partition's shared files, except for those that `retained` lists.

        A file whose version has not been recorded yet is deleted only after `UNRECORDED_FILE_TTL_S` seconds.
        """

        def should_retain(path: Path) -> bool:
            if parse_generation(path.name) <= retained.generation:
                return path.name in retained.names
            with suppress(OSError):
                return time.time() - path.stat().st_mtime < UNRECORDED_FILE_TTL_S
            return True

        self._delete_files([path for path in _list_directory(retained.folder) if not should_retain(path)])

    def remove_asset_folder(self, folder: Path) -> None:
        """Delete an asset's folder and all of the files in it."""
        with self._lock:
            self._delete_files(list(_walk_files(folder)))
            for empty in (*_list_directory(folder), folder):
                with suppress(OSError):
                    empty.rmdir()

    def _delete_files(self, paths: Sequence[Path]) -> None:
        for path in paths:
            with self._lock, suppress(OSError):
                size = path.stat().st_size
                path.unlink()
                if self._used_bytes is not None:
                    self._used_bytes -= size


def read_range(header: bytes, paths: Sequence[Path], offset: int, length: int) -> bytes:
    """Return `header` followed by up to `length` bytes from the given files, starting at `offset` in the first file.

    Raises:
        OSError: if a file cannot be read.
    """
    parts = [header]
    for path in paths:
        with path.open("rb", buffering=0) as file:
            parts.append(os.pread(file.fileno(), length, offset))
        offset = 0
        length = length - len(parts[-1])
    return b"".join(parts)


def _walk_files(folder: Path) -> Iterator[Path]:
    return (Path(parent, name) for parent, _, names in os.walk(folder) for name in names)


def _build_transfer_error(reason: str) -> RequestRefusedError:
    return RequestRefusedError(
        "transfer_broken", f"The node did not receive the complete file to share with partners: {reason}."
    )


def _read_sealed_header(file: BinaryIO, upload: Upload) -> sealing.SealedFileHeader | None:
    """Return a file's header, or `None` if the file doesn't claim to be sealed for this upload."""
    try:
        header = sealing.parse_sealed_header(file.read(sealing.SEALED_HEADER_BYTES_MAX))
    except DecodeError:
        return None
    seal = header.secret_id + sealing.derive_seal_salt(upload.start, upload.partition)
    return header if header == sealing.SealedFileHeader(upload.asset, seal, upload.partition) else None


def _read_sealed_digest(file: BinaryIO) -> str:
    file.seek(-sealing.SEALED_FOOTER.size, os.SEEK_END)
    digest: bytes = sealing.SEALED_FOOTER.unpack(file.read())[0]
    return digest.hex()


def _compute_unsealed_digest(file: BinaryIO, *, salted: bool) -> str:
    remaining = file.seek(0, os.SEEK_END) - (sealing.CONTENT_SALT_BYTES if salted else 0)
    hasher = hashlib.sha256()
    file.seek(0)
    while chunk := file.read(max(0, min(remaining, _HASH_CHUNK_BYTES))):
        hasher.update(chunk)
        remaining -= len(chunk)
    return sealing.compute_salted_digest(hasher.hexdigest(), file.read())

"""Keeps the files of shared versions in a home, within a quota: takes them in parts, reads ranges, and deletes them.

    shared/<asset>/<partition>/<generation>-<digest>[.sealed]    a whole file, whose digest the node has checked
    shared/<asset>/<partition>/<generation>-<start>.part         a file that is arriving

The folders are named by digests. A file belongs to the version whose record has its generation and digest, so a file
needs no second step after the record. A salted file in clear ends with its salt.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

import hashlib
import os
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from comity.node.client.problems import RequestRefusedError
from comity.node.node_dir.private_files import sync_folder
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.errors import DecodeError
from comity.protocol.exchange import sealing
from comity.protocol.serialization.identifiers import sha256

UNRECORDED_S: Final = 86_400
"""How long a file waits for its record. A store may take hours to write the same table."""
_SEALED: Final = ".sealed"
_HASHED_BYTES: Final = 1_048_576


@dataclass(frozen=True, slots=True)
class Upload:
    """The file of a version that is being made under a start."""

    asset: str
    partition: str
    generation: int
    start: bytes


@dataclass(frozen=True, slots=True)
class RetainedFiles:
    """The files of a partition that stay, and its highest recorded generation."""

    folder: Path
    names: Collection[str] = ()
    generation: int = 0


def _name_of(text: str) -> str:
    return sha256(text.encode()).hex()[:32]


def _entries(folder: Path) -> list[Path]:
    with suppress(OSError):
        return sorted(folder.iterdir())
    return []


def size_of(path: Path) -> int | None:
    """The bytes of a file; None if it is missing."""
    with suppress(OSError):
        return path.stat().st_size
    return None


class SharedFileStore:
    """The folder `shared` of a home. Several threads can use it."""

    def __init__(self, root: Path, bytes_max: int) -> None:
        self._root, self._bytes_max = root, bytes_max
        self._lock = threading.RLock()
        self._used: int | None = None

    def folder_of(self, asset: str, partition: str | None = None) -> Path:
        folder = self._root / _name_of(asset)
        return folder if partition is None else folder / _name_of(partition)

    def path_of(self, version: MaterializationRecord) -> Path:
        digest = (version.shared or version.content).digest.hex()
        name = f"{version.generation}-{digest}{_SEALED if version.seal else ''}"
        return self.folder_of(version.asset, version.partition) / name

    def folders(self, asset: str | None = None) -> list[Path]:
        """The folders of all assets, or of the partitions of one."""
        return _entries(self._root if asset is None else self.folder_of(asset))

    def bytes_in(self, folder: Path) -> int:
        return sum(size_of(path) or 0 for path in _files_below(folder))

    def add_part(
        self, upload: Upload, offset: int, data: bytes, digest: str = "", *, salted: bool = False
    ) -> None:
        """Keep a part of a file. The last part comes with the version's digest. A repeated part changes nothing.

        Raises:
            Refused: `shares_full`; `transfer_broken`: earlier parts are missing, or the file has another digest.
        """
        folder = self.folder_of(upload.asset, upload.partition)
        draft, whole = (
            folder / f"{upload.generation}-{upload.start.hex()}.part",
            f"{upload.generation}-{digest}",
        )
        try:
            if digest and any((folder / name).exists() for name in (whole, whole + _SEALED)):
                self._delete([draft])
                return
            self._append(draft, offset, data)
            if digest:
                self._finish(draft, folder / whole, upload, digest, salted=salted)
        except FileNotFoundError:
            raise _broken("earlier parts of the upload are missing") from None
        except OSError as exc:
            self._delete([draft])
            self._used = None
            text = f"The node can't store the shared file in {self._root}: {exc.strerror}"
            raise RequestRefusedError(
                "shares_full", text, hint="Free up space on that disk, then run the step again."
            ) from exc
        except RequestRefusedError:
            self._delete([draft])
            raise

    def _append(self, draft: Path, offset: int, data: bytes) -> None:
        with self._lock:
            before = size_of(draft) or 0
            if before < offset:
                raise _broken("earlier parts of the upload are missing")
            self._reserve(draft, offset + len(data) - before)
            if not offset:
                for folder in (self._root, draft.parent.parent, draft.parent):
                    with suppress(FileExistsError):
                        folder.mkdir(0o700)
                        sync_folder(folder.parent)
            with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "wb") as file:
                file.seek(offset)
                file.write(data)
                file.truncate()

    def _reserve(self, draft: Path, more: int) -> None:
        """Count further bytes. If they exceed the quota, the files of earlier attempts go first."""
        if self._used is None:
            self._used = self.bytes_in(self._root)
        if self._used + more > self._bytes_max:
            attempts = (path for path in _entries(draft.parent) if _generation(path) >= _generation(draft))
            self._delete([path for path in attempts if path != draft])
        if self._used + more > self._bytes_max:
            raise RequestRefusedError(
                "shares_full",
                f"Storing this file would exceed the node's quota of {self._bytes_max:,} bytes for shared"
                " assets.",
                hint=(
                    "Increase `shares_bytes_max` in node.toml and restart the node, or stop sharing an"
                    " asset. To see the size of each share, run `comity share`."
                ),
            )
        self._used += more

    def _finish(self, draft: Path, whole: Path, upload: Upload, digest: str, *, salted: bool) -> None:
        with draft.open("rb") as file:
            sealed_digest = _digest_if_sealed(file, upload)
            if (sealed_digest or _digest_in_clear(file, salted=salted)) != digest:
                raise _broken("its digest doesn't match the one that the step reported")
            os.fsync(file.fileno())
        draft.replace(whole.with_name(whole.name + _SEALED) if sealed_digest else whole)
        sync_folder(whole.parent)

    def keep_only(self, wanted: RetainedFiles) -> None:
        """Delete the other files of a partition. Those of a later generation wait for their record."""

        def stays(path: Path) -> bool:
            if _generation(path) <= wanted.generation:
                return path.name in wanted.names
            with suppress(OSError):
                return time.time() - path.stat().st_mtime < UNRECORDED_S
            return True

        self._delete([path for path in _entries(wanted.folder) if not stays(path)])

    def remove(self, folder: Path) -> None:
        """Delete the folder of an asset."""
        with self._lock:
            self._delete(list(_files_below(folder)))
            for empty in (*_entries(folder), folder):
                with suppress(OSError):
                    empty.rmdir()

    def _delete(self, paths: Sequence[Path]) -> None:
        for path in paths:
            with self._lock, suppress(OSError):
                size = path.stat().st_size
                path.unlink()
                if self._used is not None:
                    self._used -= size


def read_range(heading: bytes, paths: Sequence[Path], offset: int, length: int) -> bytes:
    """A heading, and after it the bytes of some files, beginning at an offset in the first. Raises `OSError`."""
    parts = [heading]
    for path in paths:
        with path.open("rb", buffering=0) as file:
            parts.append(os.pread(file.fileno(), length, offset))
        offset, length = 0, length - len(parts[-1])
    return b"".join(parts)


def _files_below(folder: Path) -> Iterator[Path]:
    return (Path(parent, name) for parent, _, names in os.walk(folder) for name in names)


def _generation(path: Path) -> int:
    number = path.name.partition("-")[0]
    return int(number) if number.isdecimal() else 0


def _broken(why: str) -> RequestRefusedError:
    return RequestRefusedError(
        "transfer_broken", f"The node did not receive the complete file to share with partners: {why}."
    )


def _digest_if_sealed(file: BinaryIO, upload: Upload) -> str:
    """The digest that a file states, if it is sealed under the key of this start. Otherwise it is empty."""
    first = file.read(sealing.HEADING_BYTES_MAX)
    if not first.startswith(sealing.MAGIC):
        return ""
    try:
        seal = sealing.heading_in(first).seal
    except DecodeError:
        return ""
    if seal[sealing.SECRET_ID_BYTES :] != sealing.salt_of(upload.start, upload.partition):
        return ""
    file.seek(-sealing.ENDING.size, os.SEEK_END)
    digest: bytes = sealing.ENDING.unpack(file.read())[0]
    return digest.hex()


def _digest_in_clear(file: BinaryIO, *, salted: bool) -> str:
    left, hashing = (
        file.seek(0, os.SEEK_END) - (sealing.CONTENT_SALT_BYTES if salted else 0),
        hashlib.sha256(),
    )
    file.seek(0)
    while part := file.read(max(0, min(left, _HASHED_BYTES))):
        hashing.update(part)
        left -= len(part)
    return sealing.salted(hashing.hexdigest(), file.read())

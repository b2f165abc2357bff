"""Files that were read: small ones in memory, and large ones in parts, so that they are never in memory as a whole."""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import BinaryIO, Final, Self, TypeAlias, TypeVar

from comity.protocol.exchange.sealing import compute_salted_digest
from comity.steps.tables.open_file import READ_CHUNK_BYTES, OpenFile

FILE_BYTES_MAX: Final = 4 * 1_073_741_824
"""Largest file that is held in memory, so that exactly the hashed bytes are parsed."""
LARGE_FILE_BYTES: Final = 16 * 1_048_576
"""Size from which on a file stays on disk while it is used. The table in it takes several times its bytes."""
_PENDING_WRITES_MAX: Final = 8
"""Most writes that wait to be hashed."""

ContentWriter: TypeAlias = Callable[[BinaryIO], None]
"""Writes the content of a file into the open file."""


@dataclass(frozen=True, slots=True)
class InMemoryFile:
    """The bytes of a file with their digest (hex), read once. It is their SHA-256, unless it has a `salt`."""

    path: Path
    data: bytes
    digest: str
    salt: bytes = field(default=b"", repr=False)

    @property
    def size(self) -> int:
        return len(self.data)

    @property
    def version_source(self) -> bytes | Path:
        """Its content for another version: the bytes."""
        return self.data

    @property
    def content(self) -> bytes | ContentWriter:
        """Its content for a copy."""
        return self.data


@dataclass(frozen=True, slots=True)
class LargeFile:
    """As `InMemoryFile`. The file stays open, so a version that replaces it makes no difference."""

    path: Path
    opened: OpenFile
    digest: str
    salt: bytes = field(default=b"", repr=False)

    @property
    def size(self) -> int:
        return self.opened.size

    @property
    def version_source(self) -> bytes | Path:
        """Its content for another version: the file itself, which is linked and not copied."""
        return self.path

    @property
    def content(self) -> bytes | ContentWriter:
        """Its content for a copy."""
        return create_copy_writer(self.opened)

    @property
    def is_unchanged(self) -> bool:
        """Whether the file is still at its path, and nobody has changed it since it was opened."""
        try:
            status = self.path.stat(follow_symlinks=False)
        except OSError:
            return False
        return os.path.samestat(status, os.fstat(self.opened.handle)) and self.opened.is_unchanged

    @property
    def data(self) -> bytes:
        """All bytes, in memory.

        Raises:
            OSError: the file cannot be read, or was changed.
        """
        return self.opened.open_view().read()


F = TypeVar("F", InMemoryFile, LargeFile)


def apply_salt(file: F, salt: bytes) -> F:
    """A file that was hashed without a salt, with the digest that it has as a version. The salt may be empty."""
    return replace(file, digest=compute_salted_digest(file.digest, salt), salt=salt)


def open_if_large(path: Path) -> OpenFile | None:
    """Open a large file. Returns None if it cannot be opened, is not a regular file, or is not large."""
    with contextlib.suppress(OSError):
        status = path.stat(follow_symlinks=False)
        if stat.S_ISREG(status.st_mode) and status.st_size >= LARGE_FILE_BYTES:
            return OpenFile(path)
    return None


def create_copy_writer(source: OpenFile) -> ContentWriter:
    """Writes a copy of an open file."""

    def write_copy(file: BinaryIO) -> None:
        view = source.open_view()
        while chunk := view.read(READ_CHUNK_BYTES):
            file.write(chunk)

    return write_copy


class HashingWriter:
    """A file that is written, and hashed by another thread meanwhile, within a context."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._hash = hashlib.sha256()
        self._thread = ThreadPoolExecutor(max_workers=1)
        self._pending: deque[Future[None]] = deque()
        self._size = 0
        self.closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._thread.shutdown()

    @property
    def digest(self) -> str:
        """SHA-256 (hex) of everything that was written, after the context."""
        return self._hash.hexdigest()

    def write(self, data: bytes) -> int:
        self._pending.append(self._thread.submit(self._hash.update, data))
        if len(self._pending) > _PENDING_WRITES_MAX:
            self._pending.popleft().result()
        self._size += len(data)
        return self._file.write(data)

    def flush(self) -> None:
        self._file.flush()

    def tell(self) -> int:
        return self._size

    def close(self) -> None:
        """Do nothing: whoever has opened the file closes it."""

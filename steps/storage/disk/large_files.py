"""Represents files that were read and hashed. Small files are loaded into memory, and large ones are streamed."""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import shutil
import stat
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import BinaryIO, Final, Self, TypeAlias

from comity.protocol.exchange.sealing import compute_salted_digest
from comity.steps.tables.open_file import READ_CHUNK_BYTES, OpenFile

FILE_BYTES_MAX: Final = 4 * 1_073_741_824
"""The largest file that is loaded into memory, which is done so that exactly the hashed bytes are parsed."""
LARGE_FILE_BYTES: Final = 16 * 1_048_576
"""The size at which a file stays on disk while it is used. The table in it takes several times as much memory."""
_PENDING_WRITES_MAX: Final = 8
"""The maximum number of writes that can be waiting to be hashed."""

ContentWriter: TypeAlias = Callable[[BinaryIO], None]
"""A function that writes content to an open binary file."""


@dataclass(frozen=True, slots=True)
class InMemoryFile:
    """A file's contents, read into memory once, with their hex digest.

    The digest is the SHA-256 of the contents, unless the file has a `salt`.
    """

    path: Path
    data: bytes
    digest: str
    salt: bytes = field(default=b"", repr=False)

    @property
    def size(self) -> int:
        return len(self.data)

    @property
    def version_source(self) -> bytes | Path:
        """The file's bytes, for use when the same content is stored again as another version."""
        return self.data

    @property
    def content(self) -> bytes | ContentWriter:
        """The bytes to write when copying this file."""
        return self.data


@dataclass(frozen=True, slots=True)
class LargeFile:
    """A large file that was hashed but stays on disk, with the same interface as `InMemoryFile`.

    The file is kept open, so it can still be read after another version replaces it.
    """

    path: Path
    opened: OpenFile
    digest: str
    salt: bytes = field(default=b"", repr=False)

    @property
    def size(self) -> int:
        return self.opened.size

    @property
    def version_source(self) -> bytes | Path:
        """The file's path, so that storing the same content as another version can hard-link it instead of copying."""
        return self.path

    @property
    def content(self) -> bytes | ContentWriter:
        """A function that writes this file's contents, for copying the file."""
        return create_copy_writer(self.opened)

    @property
    def is_unchanged(self) -> bool:
        """Whether the file is still at its path and hasn't been modified since it was opened."""
        try:
            status = self.path.stat(follow_symlinks=False)
        except OSError:
            return False
        return os.path.samestat(status, os.fstat(self.opened.handle)) and self.opened.is_unchanged

    @property
    def data(self) -> bytes:
        """The file's entire contents, read into memory and hashed again, so that they are exactly the verified bytes.

        Raises:
            OSError: if the file is too large, can't be read, or was modified.
        """
        if self.size > FILE_BYTES_MAX:
            raise OSError(f"the file exceeds the limit of {FILE_BYTES_MAX} bytes")
        buffer = io.BytesIO()
        create_copy_writer(self.opened)(buffer)
        data = buffer.getvalue()
        if compute_salted_digest(hashlib.sha256(data).hexdigest(), self.salt) != self.digest:
            raise OSError("the file was modified after it was verified")
        return data


def apply_salt[F: (InMemoryFile, LargeFile)](file: F, salt: bytes) -> F:
    """Return a copy of `file`, an object that holds a file and its digest, with `salt` mixed into the digest.

    The original digest must be unsalted. `salt` may be empty.
    """
    return replace(file, digest=compute_salted_digest(file.digest, salt), salt=salt)


def open_if_large(path: Path) -> OpenFile | None:
    """Open a regular file of at least `LARGE_FILE_BYTES`. Return `None` for other files, or if opening fails."""
    with contextlib.suppress(OSError):
        status = path.stat(follow_symlinks=False)
        if stat.S_ISREG(status.st_mode) and status.st_size >= LARGE_FILE_BYTES:
            return OpenFile(path)
    return None


def create_copy_writer(source: OpenFile) -> ContentWriter:
    """Return a function that copies the contents of `source`, in chunks, to another open file."""

    def write_copy(file: BinaryIO) -> None:
        shutil.copyfileobj(source.open_view(), file, READ_CHUNK_BYTES)

    return write_copy


class HashingWriter:
    """A file wrapper that hashes everything written to it in a background thread. Use it as a context manager."""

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
        """The SHA-256 hex digest of everything that was written. It is valid only after the context has exited."""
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
        """Do nothing, because the code that opened the underlying file is responsible for closing it."""

"""Provides an open file that can be hashed in chunks and read by several readers, each at its own position."""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, TypeAlias

AnyPath: TypeAlias = Any
"""A `UPath`, which refers to a file in any file system and has the methods of `pathlib.Path`."""

READ_CHUNK_BYTES: Final = 4 * 1_048_576
"""The number of bytes to hash or copy at a time."""
_READ_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


class OpenFile:
    """A read-only file that stays open while it is referenced, and whose reads fail if the file is modified.

    `handle` is the file descriptor. `mtime_ns` and `size` are the modification time and the size in bytes when the
    file was opened.
    """

    def __init__(self, path: Path | int) -> None:
        """Open a file by path, or duplicate an open descriptor. Symbolic links aren't followed, and pipes don't block.

        Raises:
            OSError: if the file cannot be opened.
        """
        self.handle = os.dup(path) if isinstance(path, int) else os.open(path, _READ_FLAGS)
        status = os.fstat(self.handle)
        self.mtime_ns = status.st_mtime_ns
        self.size = status.st_size

    def __del__(self) -> None:
        if hasattr(self, "handle"):
            os.close(self.handle)

    @property
    def is_unchanged(self) -> bool:
        """Whether the file's modification time and size are the same as when it was opened."""
        status = os.fstat(self.handle)
        return (status.st_mtime_ns, status.st_size) == (self.mtime_ns, self.size)

    def open_view(self) -> FileView:
        """Return a new, independent reader that is positioned at the start of the file."""
        return FileView(self)

    def compute_digest(self) -> str:
        """Return the file's hex SHA-256 digest, or raise `OSError` if the file was modified after it was opened."""
        hasher = hashlib.sha256()
        view = self.open_view()
        while chunk := view.read(READ_CHUNK_BYTES):
            hasher.update(chunk)
        return hasher.hexdigest()


class FileView(io.RawIOBase):
    """A binary stream over an `OpenFile` that has its own read position, and ends after `size` bytes."""

    def __init__(self, file: OpenFile, size: int | None = None) -> None:
        self._file = file
        self._size = file.size if size is None else size
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        starts = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._size}
        self._position = starts[whence] + offset
        return self._position

    def read(self, size: int = -1) -> bytes:
        """Read up to `size` bytes, or all remaining bytes if `size` is negative.

        Raises:
            OSError: if the file was modified after it was opened, and so is no longer the file that was verified.
        """
        remaining = max(0, self._size - self._position)
        data = os.pread(self._file.handle, remaining if size < 0 else min(size, remaining), self._position)
        if not self._file.is_unchanged:
            raise OSError("the file was modified while it was being read")
        self._position += len(data)
        return data


def iter_named_files(path: AnyPath) -> Iterator[tuple[str, AnyPath]]:
    """Yield `(relative_name, path)` for every file under a directory, sorted by name.

    If `path` is not a directory, it is yielded with an empty name.
    """
    if not path.is_dir():
        yield "", path
        return
    files = {file.relative_to(path).as_posix(): file for file in path.rglob("*") if file.is_file()}
    yield from sorted(files.items())

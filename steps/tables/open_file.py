"""An open file that is hashed in parts, and that several readers read at once, each from its own position."""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, TypeAlias

AnyPath: TypeAlias = Any
"""A `UPath`: a file in any file system, with the methods of `pathlib.Path`."""

READ_CHUNK_BYTES: Final = 4 * 1_048_576
"""Bytes that are hashed or copied at once."""
_READ_FLAGS: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


class OpenFile:
    """A file that stays open as long as anybody uses it. If somebody changes it meanwhile, it cannot be read further.

    `handle` is its descriptor. `changed_ns` and `size` (bytes) are those at the time of opening.
    """

    def __init__(self, path: Path | int) -> None:
        """Open a file, also by the descriptor of an open one. Links are not followed, and pipes are not waited for.

        Raises:
            OSError: it cannot be opened.
        """
        self.handle = os.dup(path) if isinstance(path, int) else os.open(path, _READ_FLAGS)
        status = os.fstat(self.handle)
        self.changed_ns, self.size = status.st_mtime_ns, status.st_size

    def __del__(self) -> None:
        if hasattr(self, "handle"):
            os.close(self.handle)

    @property
    def is_unchanged(self) -> bool:
        """Whether nobody has written to the file since it was opened."""
        status = os.fstat(self.handle)
        return (status.st_mtime_ns, status.st_size) == (self.changed_ns, self.size)

    def open_view(self) -> FileView:
        """The file from its beginning, for one more reader."""
        return FileView(self)

    def compute_digest(self) -> str:
        """SHA-256 (hex) of the file. Raises as `FileView.read`."""
        hasher, view = hashlib.sha256(), self.open_view()
        while chunk := view.read(READ_CHUNK_BYTES):
            hasher.update(chunk)
        return hasher.hexdigest()


class FileView(io.RawIOBase):
    """Reads an open file from a position of its own."""

    def __init__(self, opened: OpenFile) -> None:
        self._file = opened
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        starts = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._file.size}
        self._position = starts[whence] + offset
        return self._position

    def read(self, size: int = -1) -> bytes:
        """Read up to `size` bytes, or all that are left.

        Raises:
            OSError: the file was changed since it was opened, so it is not the one that was verified.
        """
        data = os.pread(
            self._file.handle, self._file.size - self._position if size < 0 else size, self._position
        )
        if not self._file.is_unchanged:
            raise OSError("the file was modified while it was being read")
        self._position += len(data)
        return data


def iter_named_files(path: AnyPath) -> Iterator[tuple[str, AnyPath]]:
    """Yield every file of a folder with its name below the folder, in the order of the names; or the file itself."""
    if not path.is_dir():
        yield "", path
        return
    files = {file.relative_to(path).as_posix(): file for file in path.rglob("*") if file.is_file()}
    yield from sorted(files.items())

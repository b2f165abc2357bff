"""Writes a file atomically, by writing a temporary file next to it and then renaming that file."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO


@contextmanager
def write_atomically(
    path: Path,
    *,
    mode: int = 0o666,
    sync: bool = True,
    temp_path: Path | None = None,
    commit: Callable[[Path, Path], object] = Path.replace,
) -> Generator[BinaryIO]:
    """Yield a new temporary file, which replaces `path` if the block succeeds and is deleted otherwise.

    To make the new name survive a crash, the caller must also flush the directory.

    Args:
        mode: the temporary file's initial mode, to which the umask applies.
        sync: whether to call `fsync` before the rename.
        temp_path: the temporary file to create. By default, it has a random name.
        commit: the function that renames the complete temporary file to `path`.
    """
    temp_path = temp_path or path.with_name(f".{secrets.token_hex(16)}.partial")
    # Open the file outside the `try`, so that another writer's temporary file is never deleted.
    file = open(temp_path, "xb", opener=partial(os.open, mode=mode))  # noqa: SIM115
    try:
        with file:
            yield file
            file.flush()
            if sync:
                os.fsync(file.fileno())
        commit(temp_path, path)
    except BaseException:
        with suppress(OSError):
            temp_path.unlink()
        raise

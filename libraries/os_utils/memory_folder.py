"""Prepares the in-memory directory, in `COMITY_MEMORY_DIR` or `/dev/shm`, for decrypted copies of sealed assets."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import Final

from comity.protocol.errors import ConfigError

MEMORY_VARIABLE: Final = "COMITY_MEMORY_DIR"
"""Environment variable: an in-memory directory for the decrypted contents of sealed assets. Defaults to `/dev/shm`."""
_PRIVATE_DIR_MODE: Final = 0o700


def prepare_memory_folder(*, create: bool = True) -> Path:
    """Return the current user's private in-memory directory for decrypted data.

    Args:
        create: Whether to create the directory if it is missing. If false, the returned path may not exist.

    Raises:
        `ConfigError`: if the directory cannot be created, or other users could access it.
    """
    folder = Path(os.environ.get(MEMORY_VARIABLE) or "/dev/shm", f"comity-{os.geteuid()}")  # noqa: S108  checked below
    remedy = f"set {MEMORY_VARIABLE} to a directory on an in-memory file system"
    if not create and not os.path.lexists(folder):
        return folder
    try:
        folder.mkdir(_PRIVATE_DIR_MODE, exist_ok=True)
        status = folder.lstat()
    except OSError as exc:
        raise ConfigError(
            f"Sealed data requires an in-memory directory, but {folder} is not usable ({exc.strerror}). To"
            f" fix this, {remedy}."
        ) from exc
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise ConfigError(
            f"{folder} must be a directory that only the current user can access. Delete it, or {remedy}."
        )
    return folder

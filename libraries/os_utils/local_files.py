"""Hashes open files in chunks, and distinguishes regular files from devices and pipes."""

from __future__ import annotations

import hashlib
import stat
from pathlib import Path
from typing import IO, Final

HASH_CHUNK_BYTES: Final = 4 * 1_048_576
"""Number of bytes to hash at a time, because a file may be larger than memory."""


def compute_digest_and_size(file: IO[bytes]) -> tuple[str, int]:
    """Read the rest of a file or pipe, and return the hex SHA-256 hash and the size of the bytes read."""
    digest = hashlib.sha256()
    size = 0
    while chunk := file.read(HASH_CHUNK_BYTES):
        digest.update(chunk)
        size += len(chunk)
    return digest.hexdigest(), size


def is_special_file(path: Path) -> bool:
    """Check whether a path is a device, pipe, or socket, or a symlink to one of these or into `/proc`."""
    try:
        # `/dev/stdout` links into `/proc`, and its target may happen to be a regular file at the moment.
        if path.is_symlink() and path.readlink().is_relative_to("/proc"):
            return True
        mode = path.stat().st_mode
    except (OSError, ValueError):
        return False
    return not (stat.S_ISREG(mode) or stat.S_ISDIR(mode))

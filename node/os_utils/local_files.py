"""Hashes an open file in parts, and tells devices and pipes from files."""

from __future__ import annotations

import hashlib
import stat
from pathlib import Path
from typing import IO, Final

HASH_CHUNK_BYTES: Final = 4 * 1_048_576
"""Bytes that are hashed at once. A file may be larger than memory."""


def compute_digest_and_size(file: IO[bytes]) -> tuple[str, int]:
    """The SHA-256 in hex and the number of the bytes that are left to read. The file may be a pipe."""
    digest, size = hashlib.sha256(), 0
    while chunk := file.read(HASH_CHUNK_BYTES):
        digest.update(chunk)
        size += len(chunk)
    return digest.hexdigest(), size


def is_special_file(path: Path) -> bool:
    """Whether a path is a device, a pipe or a socket, or a link to one or to an open file of a process."""
    try:
        # `/dev/stdout` is such a link. Its target may be a file at the moment.
        if path.is_symlink() and path.readlink().is_relative_to("/proc"):
            return True
        mode = path.stat().st_mode
    except (OSError, ValueError):
        return False
    return not (stat.S_ISREG(mode) or stat.S_ISDIR(mode))

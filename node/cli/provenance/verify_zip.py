"""Finds a version's file within a ZIP file, for `comity verify --data`. The ZIP file is untrusted."""

from __future__ import annotations

import zipfile
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import BinaryIO, Final

from comity.node.client.problems import RequestRefusedError

ZIP_MAGIC: Final = b"PK\x03\x04"
_CHUNK_BYTES: Final = 1_048_576
_METHODS: Final = (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)
"""The compression methods that Python can read in bounded memory."""
_UNPACK_HINT: Final = "Unpack the ZIP file, and verify the file that you will use."


def find_matching_member(
    file: BinaryIO, size: int, is_match: Callable[[Iterator[bytes]], bool]
) -> str | None:
    """Return the name of the first member that has `size` bytes, and whose contents `is_match` accepts.

    Raises:
        `RequestRefusedError`: if the ZIP file is unreadable, or unpacking it could replace the match with another file.
    """
    try:
        with zipfile.ZipFile(file) as archive:
            names = {name.casefold() for name in archive.namelist()}
            if len(names) < len(archive.infolist()):
                message = "The ZIP file has several files with the same name."
                raise RequestRefusedError("data_not_comparable", message, hint=_UNPACK_HINT)
            for member in archive.infolist():
                if member.file_size != size:
                    continue
                if member.compress_type not in _METHODS:
                    raise NotImplementedError  # as `zipfile` does for a method that it lacks
                with archive.open(member) as stream:
                    if is_match(iter(partial(stream.read, _CHUNK_BYTES), b"")):
                        return member.filename
    except (zipfile.BadZipFile, zlib.error, EOFError, ValueError, RuntimeError):
        message = (
            "The ZIP file is corrupted, has a password, or uses a compression method other than Deflate."
        )
        raise RequestRefusedError("data_not_comparable", message, hint=_UNPACK_HINT) from None
    return None

"""Converts asset keys and partition keys to file names, and back."""

from __future__ import annotations

import hashlib
import os
import re
import unicodedata
import urllib.parse
from collections.abc import Iterable
from itertools import takewhile
from pathlib import Path, PurePath
from typing import Final

from comity.protocol.errors import ConfigError

NUMBER_DIGITS: Final = 16
"""The number of hex digits in the suffix that distinguishes a file's staged and earlier versions."""
_PREFIX_BYTES_MAX: Final = 231
"""The longest file name to which a number and `.comity` can be appended within the file system's limit of 255 bytes."""
PARTITION_PREFIX: Final = "partition="
_SEGMENT_CHARS: Final = 200
"""The number of characters of a long partition key in each component of its path."""
_CONTINUATION_MARKER: Final = "="


def validate_key_segment(part: str) -> str:
    """Return an asset key segment, after checking that as a file name it isn't hidden and can't escape the root."""
    if not part or part.startswith(".") or any(char in part for char in "/\\") or not part.isprintable():
        raise ConfigError(f"The asset key segment {part!r} cannot be used as a file name.")
    if part.startswith(PARTITION_PREFIX):
        raise ConfigError(
            f"The asset key segment {part!r} starts with {PARTITION_PREFIX!r}, which is reserved for"
            " partition files."
        )
    return part


def encode_partition_path(partition: str, max_length: int, *, escape_case: bool = False) -> list[str]:
    """Return the path components of a partition's file, without the extension. Special characters become %XX.

    A name longer than `max_length` is split into pieces, and all but the last become directories. Each directory name
    ends with `=`, so it can't collide with a partition's file name.

    If `escape_case` is true, more characters become %XX: every capital letter, and the first letter of the partition
    key even if it is lowercase. This keeps the name unique on a case-insensitive disk.
    """
    name = urllib.parse.quote(partition, safe="")
    if escape_case and (first := re.search("[A-Za-z]", partition)):
        name = "".join(
            f"%{ord(char):02X}"
            if "A" <= char <= "Z" or position == first.start()
            else urllib.parse.quote(char, safe="")
            for position, char in enumerate(partition)
        )
    if len(PARTITION_PREFIX) + len(name) <= max_length:
        return [f"{PARTITION_PREFIX}{name}"]
    *folders, last = (name[at : at + _SEGMENT_CHARS] for at in range(0, len(name), _SEGMENT_CHARS))
    return [
        *(f"{PARTITION_PREFIX}{folder}{_CONTINUATION_MARKER}" for folder in folders),
        f"{PARTITION_PREFIX}{last}",
    ]


def is_case_sensitive_name(partition: str) -> bool:
    """Check whether a partition key has ASCII letters, which make its file name case-sensitive.

    Non-ASCII letters are always escaped.
    """
    return re.search("[A-Za-z]", partition) is not None


def has_exact_name(path: Path, folder: Path) -> bool:
    """Check whether an existing file under `folder` is stored with exactly the spelling and case of `path`."""
    components = takewhile(lambda part: part != folder, (path, *path.parents))
    return all(part.name in os.listdir(part.parent) for part in components)  # noqa: PTH208  # much faster than `iterdir`


def are_aliases(first: str, second: str) -> bool:
    """Check whether two different names are equal on a disk that ignores case and Unicode normalization."""
    folded = {unicodedata.normalize("NFD", name).casefold() for name in (first, second)}
    return first != second and len(folded) == 1


def parse_asset_file_path(
    relative_path: PurePath, suffixes: Iterable[str]
) -> tuple[tuple[str, ...], str] | None:
    """Return the asset key and the partition key for a path relative to a store's root.

    Returns `None` if the file's extension is not one of `suffixes`.
    """
    suffix = next((suffix for suffix in suffixes if relative_path.name.endswith(f".{suffix}")), None)
    if suffix is None:
        return None
    parts = (*relative_path.parts[:-1], relative_path.name.removesuffix(f".{suffix}"))
    asset = tuple(takewhile(lambda part: not part.startswith(PARTITION_PREFIX), parts))
    partition = (
        part.removeprefix(PARTITION_PREFIX).removesuffix(_CONTINUATION_MARKER) for part in parts[len(asset) :]
    )
    return asset, urllib.parse.unquote("".join(partition))


def get_short_name(path: Path) -> str:
    """Return the name prefix for a file's staged and earlier versions.

    The prefix is the file's name. If that name is too long, a digest of the name is used instead.
    """
    name = os.fsencode(path.name)
    return path.name if len(name) <= _PREFIX_BYTES_MAX else hashlib.sha256(name).hexdigest()


def list_numbered_files(path: Path, folder: str, suffix: str = "") -> list[Path]:
    """List the numbered copies of the file `path`, sorted by name.

    The copies are named `<file name>.<number><suffix>`, and are in the directory `folder` next to `path`.

    Raises:
        OSError: if the directory can't be read.
    """
    pattern = re.compile(
        rf"{re.escape(get_short_name(path))}\.[0-9a-f]{{{NUMBER_DIGITS}}}{re.escape(suffix)}"
    )
    try:
        return sorted(file for file in (path.parent / folder).iterdir() if pattern.fullmatch(file.name))
    except (FileNotFoundError, NotADirectoryError):
        return []

"""Stores the IDs of the items that the operator lets expire (`comity renew --let-expire`). Nothing is revoked."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec

from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, write_file
from comity.protocol.errors import ConfigError

FILE_BYTES_MAX: Final = 4 * 1_048_576
"""Some 60,000 ids."""


def read_expiry_dismissals(home: NodeDirectory) -> frozenset[str]:
    """The ids. A damaged file has none, so the node names these things again."""
    if not home.expiry_dismissals.exists():
        return frozenset()
    with suppress(ConfigError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(read_file(home.expiry_dismissals, FILE_BYTES_MAX)[0], type=frozenset[str])
    return frozenset()


def add_expiry_dismissals(home: NodeDirectory, ids: Iterable[str]) -> None:
    """Raises: ConfigError: the file cannot be written."""
    write_file(home.expiry_dismissals, msgspec.json.encode(sorted(read_expiry_dismissals(home).union(ids))))

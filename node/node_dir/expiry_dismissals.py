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
"""Maximum file size, which is enough for about 60,000 IDs."""


def read_expiry_dismissals(home: NodeDirectory) -> frozenset[str]:
    """Return the IDs of the items that the operator has chosen to let expire.

    A corrupted file is treated as empty, so the node warns about those items again.
    """
    if not home.expiry_dismissals.exists():
        return frozenset()
    with suppress(ConfigError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(read_file(home.expiry_dismissals, FILE_BYTES_MAX)[0], type=frozenset[str])
    return frozenset()


def add_expiry_dismissals(home: NodeDirectory, ids: Iterable[str]) -> None:
    """Add IDs to the stored set of items that the operator has chosen to let expire.

    Raises:
        `ConfigError`: if the file cannot be written.
    """
    write_file(home.expiry_dismissals, msgspec.json.encode(sorted(read_expiry_dismissals(home).union(ids))))

"""Stores the files for pooled queries in the node directory.

There are three kinds of file:

- The location and options of each table that this site offers.
- The aggregates in each site response or pooled result.
- The history of the responses that this site has sent.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

import msgspec

from comity.node.client.pool_schemas import OfferRequest
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.offer_encodings import find_former_encoding
from comity.node.node_dir.private_files import read_file, translate_os_errors, write_file
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.files import POOLED_STORED_BYTES_MAX, AggregatesFile

FILE_BYTES_MAX: Final = 4 * POOLED_STORED_BYTES_MAX


class StoredStatistics(msgspec.Struct, frozen=True):
    """The aggregates that a node stores on disk for a pooled query.

    They belong to one version of either a site's response or the query's combined result.

    Attributes:
        stamp: For a site's response, a hash that identifies the state of the site's table when the response was
            computed.
    """

    file: AggregatesFile
    stamp: str = ""
    lacks_memory: bool = False
    withheld: list[tuple[str, str, str]] = []
    is_governed: bool = False


class _OfferFormat(msgspec.Struct, frozen=True):
    """The field that an offer's file has in addition to those of `OfferRequest`. Releases before 0.9.0 omit it."""

    is_encoding_explicit: bool = False


def save_offer_details(home: NodeDirectory, offer: bytes, details: OfferRequest) -> None:
    _write_msgpack(home.pooling / f"{offer.hex()}.offer", {**asdict(details), "is_encoding_explicit": True})


def load_offer_details(home: NodeDirectory, offer: bytes) -> OfferRequest | None:
    """Load the saved location and options of a table that is offered for pooled queries.

    Return `None` if this node doesn't have them. That happens if another of the organization's nodes made the offer, or
    if the file was lost in a restore from backup.
    """
    path = home.pooling / f"{offer.hex()}.offer"
    details = _read_msgpack(path, OfferRequest)
    if details is None or not details.file or _read_msgpack(path, _OfferFormat) != _OfferFormat():
        return details

    # Record the encoding that an earlier release assumed. If the table's file is unavailable, a later call does so.
    with suppress(OSError, ConfigError):
        if Path(details.file).is_file():
            details = replace(details, encoding=find_former_encoding(Path(details.file), details.encoding))
            save_offer_details(home, offer, details)
    return details


def save_statistics(home: NodeDirectory, version: bytes, statistics: StoredStatistics) -> None:
    _write_msgpack(home.pooling / f"{version.hex()}.figures", statistics)


def load_statistics(home: NodeDirectory, version: bytes) -> StoredStatistics | None:
    return _read_msgpack(home.pooling / f"{version.hex()}.figures", StoredStatistics)


def list_statistics_files(home: NodeDirectory) -> dict[bytes, Path]:
    return {bytes.fromhex(path.stem): path for path in home.pooling.glob(f"{'[0-9a-f]' * 64}.figures")}


def prepare_response_history_path(home: NodeDirectory, memory: bytes, restored_at: int) -> Path:
    """Return the path of the history file for a site's pooled query responses, creating its directory if needed.

    The file name includes the time of the node's last restore. After a restore or a disk revert, the name therefore
    changes, and the outdated history is never used.
    """
    _make_folder(home.pooling)
    return home.pooling.absolute() / f"{memory.hex()}-{restored_at}.memory"


def _make_folder(folder: Path) -> None:
    with translate_os_errors(folder, "made"):
        folder.mkdir(0o700, exist_ok=True)


def _write_msgpack(path: Path, value: object) -> None:
    _make_folder(path.parent)
    write_file(path, msgspec.msgpack.encode(value))


def _read_msgpack[T](path: Path, value_type: type[T]) -> T | None:
    with suppress(ConfigError, msgspec.DecodeError):
        return msgspec.msgpack.decode(read_file(path, FILE_BYTES_MAX)[0], type=value_type)
    return None

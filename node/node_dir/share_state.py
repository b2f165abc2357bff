"""Reads and writes the files that track which assets this organization shares, and which assets partners share."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
import structlog

from comity.node.client.share_schemas import Share
from comity.node.core.partner_listings import PartnerShares
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, write_file
from comity.protocol.errors import ConfigError

FILE_BYTES_MAX: Final = 64 * 1_048_576
"""Maximum file size, which is enough for more than 100,000 shares."""

log = structlog.get_logger("comity.node")


def read_shares(home: NodeDirectory) -> dict[str, Share]:
    """Return this organization's shares, including stopped shares, keyed by asset.

    If the file is corrupted, nothing is shared.
    """
    return {share.asset: share for share in _read_json_file(home.shares, list[Share]) or ()}


def write_shares(home: NodeDirectory, shares: Iterable[Share]) -> None:
    """Write this organization's shares in the selected coalition to `shares.json`.

    Raises:
        `ConfigError`: if the file cannot be written.
    """
    write_file(home.shares, msgspec.json.encode(list(shares)))


def read_partner_shares(home: NodeDirectory) -> PartnerShares:
    return _read_json_file(home.partner_shares, PartnerShares) or PartnerShares(
        was_damaged=home.partner_shares.exists()
    )


def write_partner_shares(home: NodeDirectory, shares: PartnerShares) -> None:
    """Durably store the terms under which partners share their assets.

    Raises:
        `ConfigError`: if the data is too large or cannot be written.
    """
    data = msgspec.json.encode(shares)
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"{home.partner_shares} would exceed the size limit of {FILE_BYTES_MAX:,} bytes.")
    write_file(home.partner_shares, data)


def update_partner_shared_assets(home: NodeDirectory, current_assets: Iterable[str] = ()) -> set[str]:
    """Add `current_assets` to the stored set of assets that partners have ever shared, and return the whole set."""
    known = _read_json_file(home.shared_by_partners, set[str]) or set()
    if new := set(current_assets) - known:
        try:
            write_file(home.shared_by_partners, msgspec.json.encode(sorted(known | new)))
        except ConfigError as exc:
            log.warning("shares_unusable", detail=str(exc))
    return known | new


def _read_json_file[T](path: Path, value_type: type[T]) -> T | None:
    if not path.exists():
        return None
    try:
        return msgspec.json.decode(read_file(path, FILE_BYTES_MAX)[0], type=value_type)
    except (ConfigError, msgspec.DecodeError, UnicodeDecodeError) as exc:
        log.warning("shares_unusable", detail=f"{path}: {exc}")
        return None

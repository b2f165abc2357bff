"""Defines the marker file for an asset that was copied to partners only because it matched a wildcard pattern."""

from __future__ import annotations

from pathlib import Path

import msgspec


class WildcardCopy(msgspec.Struct, frozen=True):
    """An asset that was copied to partners because it matched a wildcard, as reported by the run that copied it.

    Attributes:
        asset: The fully qualified asset ID.
        copy: The file that partners read, or the directory that contains the asset's partitions.
        exchange: The directory that is shared with partners, or the URL of a remote store.
    """

    asset: str
    wildcard: str
    copy: str
    exchange: str
    data_classes: tuple[str, ...]

    @property
    def is_remote(self) -> bool:
        """Whether the copy is in a remote store, which the node can't inspect because only Dagster has access to it."""
        return "://" in self.exchange

    @property
    def is_removed(self) -> bool:
        """Whether the copy is known to have been deleted. False if the shared directory is not visible from here."""
        return not self.is_remote and Path(self.exchange).is_dir() and not Path(self.copy).exists()

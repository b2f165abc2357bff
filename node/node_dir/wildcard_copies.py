"""The notes that a node keeps in its home of the copies for partners that only a wildcard makes."""

from __future__ import annotations

from pathlib import Path

import msgspec


class WildcardCopy(msgspec.Struct, frozen=True):
    """An asset that partners get because of a wildcard, as the node noted it when a run reported the copy.

    Attributes:
        asset: the whole id.
        copy: the file that partners read, or the folder of its partitions.
        exchange: the folder that is shared with partners, or the address of a store.
    """

    asset: str
    wildcard: str
    copy: str
    exchange: str
    data_classes: tuple[str, ...]

    @property
    def is_remote(self) -> bool:
        """Whether the copy is in a store, into which the node does not look: only Dagster has the keys."""
        return "://" in self.exchange

    @property
    def is_removed(self) -> bool:
        """Whether the copy is gone. If the shared folder cannot be seen from here, the copy may be there."""
        return not self.is_remote and Path(self.exchange).is_dir() and not Path(self.copy).exists()

"""Builds the names under which a store saves each asset's head (latest version).

Each environment has its own name for an asset's head, and all previews share one additional name.
"""

from __future__ import annotations

from typing import Final

from comity.node.store.rows import Head
from comity.protocol.serialization.identifiers import PRODUCTION

ALL_PREVIEWS: Final = "preview"
"""The name that stands for all previews together. It can't collide with an environment, because every preview's name
continues with a slash.
"""


def build_head_name(asset: str, realm: str) -> str:
    """Return the name under which an environment's head (latest version) of an asset is stored.

    For production, this is the name of the asset itself.
    """
    return asset if realm == PRODUCTION else f"{realm}\0{asset}"


def list_head_names(asset: str, realm: str) -> tuple[str, ...]:
    """List the names under which a new version may be stored as the asset's head (latest version).

    Every version uses its own environment's name. A preview version also uses the name that all previews share, whose
    head shows which generation numbers are already taken.
    """
    return (
        (asset,)
        if realm == PRODUCTION
        else (build_head_name(asset, realm), build_head_name(asset, ALL_PREVIEWS))
    )


def is_production_head(head: Head) -> bool:
    """Check whether a head (latest version) belongs to production. Only these heads are announced to other members."""
    return "\0" not in head.asset

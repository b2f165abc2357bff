"""Builds the lookup names under which a store saves each asset's latest version, called its head.

An asset has a separate head in each environment, and therefore one name per environment. One additional name tracks the
asset's latest version across all previews.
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
    """List the lookup keys under which the store tracks an asset's latest version in one environment.

    Production uses one key, the asset's name. A preview uses two: a key of its own, and a key that all previews share.
    The shared key shows which version numbers previews have already used.
    """
    return (
        (asset,)
        if realm == PRODUCTION
        else (build_head_name(asset, realm), build_head_name(asset, ALL_PREVIEWS))
    )


def is_production_head(head: Head) -> bool:
    """Check whether a head (latest version) belongs to production. Only these heads are announced to other members."""
    return "\0" not in head.asset

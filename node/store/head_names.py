"""The names under which a store keeps heads. Each realm has its own name, and all previews share one more name."""

from __future__ import annotations

from typing import Final

from comity.node.store.rows import Head
from comity.protocol.serialization.identifiers import PRODUCTION

ALL_PREVIEWS: Final = "preview"
"""The name for all previews together. No realm has this name, because names of previews continue with a slash."""


def build_head_name(asset: str, realm: str) -> str:
    """The name under which a realm's head of an asset is kept. For production it is the name of the asset."""
    return asset if realm == PRODUCTION else f"{realm}\0{asset}"


def list_head_names(asset: str, realm: str) -> tuple[str, ...]:
    """The names under which a version may become the head: that of its realm, and for previews that of all previews.

    The head of all previews tells which generations are used.
    """
    return (
        (asset,)
        if realm == PRODUCTION
        else (build_head_name(asset, realm), build_head_name(asset, ALL_PREVIEWS))
    )


def is_production_head(head: Head) -> bool:
    """Whether a head belongs to production. Only these heads are announced to other members."""
    return "\0" not in head.asset

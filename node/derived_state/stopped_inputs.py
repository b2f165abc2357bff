"""Finds the partitions that partners have stopped sharing, so that a step can read the remaining partitions.

Spec: docs/spec/sharing.md section 3.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id


def map_stopped_partitions(core: CoalitionCore) -> dict[str, set[str]]:
    """Return the partitions of partners' shared assets that this organization can't fetch, keyed by asset ID."""
    listings = (listing for other in core.coalitions for listing in other.partner_shares.by_node.values())
    return {
        terms.asset: set(terms.stopped_partitions)
        for listing in listings
        for terms in listing.terms
        if terms.is_shared and terms.stopped_partitions
    }


def list_stopped_partitions(core: CoalitionCore, assets: Collection[str]) -> dict[str, list[str]]:
    return {asset: sorted(keys) for asset, keys in map_stopped_partitions(core).items() if asset in assets}


def find_skipped_inputs(core: CoalitionCore, inputs: Iterable[tuple[str, str]]) -> set[tuple[str, str]]:
    """Return the stopped partitions to omit from a step's intent, as `(asset ID, partition)` pairs.

    If a step reads only stopped partitions of an asset, none is omitted, so that the writer reports why it fails.
    """
    stopped = map_stopped_partitions(core)
    if not stopped:
        return set()
    requested = {(resolve_asset_id(core, name), partition) for name, partition in inputs}
    skipped = {(asset, partition) for asset, partition in requested if partition in stopped.get(asset, ())}
    readable = {asset for asset, _ in requested - skipped}
    return {(asset, partition) for asset, partition in skipped if asset in readable}

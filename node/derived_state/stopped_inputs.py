"""Finds the partitions that partners have stopped sharing, so that a step can read the remaining partitions.

Spec: docs/spec/sharing.md section 3.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id


def map_stopped_partitions(core: CoalitionCore) -> dict[str, set[str]]:
    """Return the partitions of partners' shared assets that this organization can't fetch, keyed by asset ID.

    If several coalitions share an asset, a partition can be fetched as long as one of them hasn't stopped it.
    """
    stopped = map_shared_assets(core.coalitions.list_active_cores())
    return {asset: partitions for asset, partitions in stopped.items() if partitions}


def map_shared_assets(cores: Iterable[CoalitionCore]) -> dict[str, set[str]]:
    """Map each asset that partners share in any of these coalitions to the partitions that none of its shares serve."""
    stopped: dict[str, set[str]] = {}
    for core in cores:
        for listing in core.partner_shares.by_node.values():
            for terms in listing.terms:
                if terms.is_shared:
                    partitions = set(terms.stopped_partitions)
                    stopped[terms.asset] = partitions & stopped.get(terms.asset, partitions)
    return stopped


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

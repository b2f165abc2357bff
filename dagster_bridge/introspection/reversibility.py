"""Determines whether each asset's IO manager can roll back an invalidated version.

The node receives this information before it decides on a step. A step and its run launcher must report the same
information, so it is read once from the definitions, ignoring per-run resource configuration.

For an unknown store, Comity assumes that rollback is impossible, and that readers can see every write.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Any, Final, Protocol, TypeAlias, runtime_checkable

import dagster as dg

from comity.dagster_bridge.introspection.internals import iter_executable_assets
from comity.steps.storage.interfaces import Reversibility

ReversibilityByAsset: TypeAlias = Mapping[str, Reversibility]
"""The rollback capability of each asset in a versioned store, keyed by slash-separated asset key."""
NO_VERSIONED_STORES: Final[ReversibilityByAsset] = MappingProxyType({})


@runtime_checkable
class VersionedIOManager(Protocol):
    """An IO manager that stores versions of assets, and can write results in isolation from readers."""

    @property
    def reversibility(self) -> Reversibility:
        """Whether this IO manager can restore the previous version after a version is invalidated."""
        ...


def collect_reversibility(
    definitions: dg.Definitions, excluded: Collection[str] = ()
) -> ReversibilityByAsset:
    """Return, for each asset whose IO manager stores versions, whether it can restore a previous version.

    `excluded` lists assets to skip, because their data is stored somewhere other than in their IO manager.
    """
    stores: dict[str, Reversibility] = {}
    shared_resources: Mapping[str, Any] = definitions.resources or {}
    for assets in iter_executable_assets(definitions):
        asset_resources: Mapping[str, Any] = assets.resource_defs
        outputs = {output.name: output for output in assets.node_def.output_defs}
        for name, key in assets.keys_by_output_name.items():
            output = outputs.get(name)
            path = "/".join(key.path)
            if output is None or output.dagster_type.is_nothing:
                # The asset's function writes the data directly, to an unknown location.
                continue
            manager_key = assets.get_io_manager_key_for_asset_key(key)
            manager = asset_resources.get(manager_key, shared_resources.get(manager_key))
            if isinstance(manager, VersionedIOManager) and path not in excluded:
                stores[path] = manager.reversibility
    return stores

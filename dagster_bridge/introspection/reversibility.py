"""Whether the IO managers of assets can undo a version that was found wrong. The node is told before it decides.

This is read from the definitions, once, so a step and the launcher of its run state the same. Resources that a run
configures differently are not seen. If nothing is known about an asset, its versions can neither be taken back nor be
made where nobody reads them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Any, Final, Protocol, TypeAlias, runtime_checkable

import dagster as dg

from comity.dagster_bridge.introspection.internals import iter_executable_assets
from comity.steps.storage.interfaces import Reversibility

ReversibilityByAsset: TypeAlias = Mapping[str, Reversibility]
"""Assets that a store of versions keeps, by key with /: whether the store can put back the version before."""
NO_VERSIONED_STORES: Final[ReversibilityByAsset] = MappingProxyType({})


@runtime_checkable
class VersionedIOManager(Protocol):
    """An IO manager over a store of versions. It can also keep results where readers do not see them."""

    @property
    def reversibility(self) -> Reversibility:
        """Whether this IO manager can put back the version before one that was found wrong."""
        ...


def collect_reversibility(
    definitions: dg.Definitions, excluded: Collection[str] = ()
) -> ReversibilityByAsset:
    """The assets that are kept in stores of versions, but for those whose data are kept `elsewhere`."""
    stores: dict[str, Reversibility] = {}
    shared_resources: Mapping[str, Any] = definitions.resources or {}
    for assets in iter_executable_assets(definitions):
        asset_resources: Mapping[str, Any] = assets.resource_defs
        outputs = {output.name: output for output in assets.node_def.output_defs}
        for name, key in assets.keys_by_output_name.items():
            output, path = outputs.get(name), "/".join(key.path)
            if output is None or output.dagster_type.is_nothing:
                # Its function writes the data itself, to an unknown place.
                continue
            manager_key = assets.get_io_manager_key_for_asset_key(key)
            manager = asset_resources.get(manager_key, shared_resources.get(manager_key))
            if isinstance(manager, VersionedIOManager) and path not in excluded:
                stores[path] = manager.reversibility
    return stores

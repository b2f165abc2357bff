"""Reads `comity/purpose` from assets and ops, and chooses the purpose of a step.

The step and its run launcher make the same choice. The most specific setting wins: the asset's purpose, then the run's,
then the purpose passed to `govern`, then the node's default.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import get_asset_id
from comity.dagster_bridge.introspection.internals import iter_executable_assets
from comity.node.client.problems import format_truncated_list
from comity.protocol.errors import ConfigError

PURPOSE_KEY: Final = "comity/purpose"
"""The purpose of the work. You can set it as asset metadata, or as a tag on an asset, op, job, schedule, or run."""


@dataclass(frozen=True, slots=True)
class PurposeResolver:
    """The purposes declared in a Dagster code location.

    Attributes:
        default: The purpose to use if neither an asset nor the run specifies a purpose.
        by_asset: The purpose of the function that materializes each asset, keyed by asset name. This mapping is ignored
            when two resolvers are compared for equality, so that one op can be shared by several `Definitions` objects
            that contain different assets.
    """

    default: str = ""
    by_asset: Mapping[str, str] = field(default_factory=dict[str, str], compare=False)

    def get_asset_purpose(self, assets: Iterable[str]) -> str:
        """Return the purpose that a step's assets declare, or an empty string if they declare none."""
        return next((self.by_asset[name] for name in assets if name in self.by_asset), "")

    def resolve(self, assets: Iterable[str], run: str = "") -> str:
        """Return a step's purpose: its assets' purpose if declared, otherwise the run's, otherwise the default."""
        return self.get_asset_purpose(assets) or run or self.default


def collect_purposes(definitions: dg.Definitions, default: str) -> PurposeResolver:
    """Collect the purposes that the assets and ops in `definitions` declare.

    Each function has a single purpose. An asset that declares no purpose therefore inherits the purpose of the other
    assets that its function materializes, even in a run that doesn't select those assets.

    Raises:
        `ConfigError`: if a function materializes assets with different purposes, or a purpose is not a string.
    """
    by_asset: dict[str, str] = {}
    for assets in iter_executable_assets(definitions):
        locations_by_purpose: dict[str, list[str]] = {}
        for location, purpose in _iter_declared_purposes(assets):
            locations_by_purpose.setdefault(purpose, []).append(location)
        if len(locations_by_purpose) > 1:
            listing = "; ".join(
                f"{purpose} in the {format_truncated_list(locations)}"
                for purpose, locations in sorted(locations_by_purpose.items())
            )
            raise ConfigError(
                f"{assets.node_def.name} materializes assets for different purposes ({listing}). Write a"
                f" separate function for each purpose, or set {PURPOSE_KEY} to the same value everywhere."
            )
        for purpose in locations_by_purpose:
            by_asset |= {get_asset_id(key, assets.specs_by_key[key].metadata): purpose for key in assets.keys}
    return PurposeResolver(default, by_asset)


def _iter_declared_purposes(assets: dg.AssetsDefinition) -> Iterator[tuple[str, str]]:
    """Yield `(where, purpose)` for each purpose in an op's tags or in its assets' metadata and tags."""
    locations: list[tuple[str, Mapping[str, Any]]] = [("op's tags", assets.node_def.tags)]
    for key, spec in assets.specs_by_key.items():
        locations += [(f"metadata of {key.to_user_string()}", spec.metadata)]
        locations += [(f"tags of {key.to_user_string()}", spec.tags)]
    for location, values in locations:
        entry = values.get(PURPOSE_KEY)
        purpose = entry.value if isinstance(entry, dg.TextMetadataValue) else entry
        if purpose is not None and (not isinstance(purpose, str) or not purpose):
            raise ConfigError(
                f"Invalid {PURPOSE_KEY} in the {location}: expected a purpose name, got {purpose!r:.80}."
            )
        if purpose is not None:
            yield location, purpose

"""Reads `comity/purpose` from assets and ops, and picks a step's purpose. The step and its launcher pick the same.

The nearest purpose counts: that of the asset, then that of the run, then that of `govern`, then the node's.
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
    """The purposes of a code location.

    Attributes:
        otherwise: the purpose of steps for which neither an asset nor the run names one.
        of_assets: by name of an asset, the purpose of the function that makes it. They are not compared, because the
            same op may be in several definitions.
    """

    default: str = ""
    by_asset: Mapping[str, str] = field(default_factory=dict[str, str], compare=False)

    def get_asset_purpose(self, assets: Iterable[str]) -> str:
        """The purpose that the assets of a step name; empty if they name none."""
        return next((self.by_asset[name] for name in assets if name in self.by_asset), "")

    def resolve(self, assets: Iterable[str], run: str = "") -> str:
        """The purpose of a step that makes some assets, in a run with its own purpose."""
        return self.get_asset_purpose(assets) or run or self.default


def collect_purposes(definitions: dg.Definitions, default: str) -> PurposeResolver:
    """The purposes that the definitions name.

    One function works for one purpose. So an asset that names none has the purpose of the others that its function
    makes, also in a run that leaves those out.

    Raises:
        ConfigError: a function makes assets for different purposes, or a purpose is not a text.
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
    """The purposes that a function and its assets name, each with the place where it stands."""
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

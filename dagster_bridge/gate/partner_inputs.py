"""Keeps a Dagster project loadable by ensuring that each partner asset it uses is defined exactly once.

The assets that `partner_assets()` returns change whenever partners start or stop sharing. If sharing stops, an asset
that the project reads can become undefined. If sharing starts, the asset can duplicate one that the project already
declares. Without this module, Dagster would reject the whole code location in either case.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import ASSET_KEY, SHARED_KEY
from comity.dagster_bridge.introspection.internals import install_asset_filter, iter_executable_assets
from comity.dagster_bridge.introspection.partner_mappings import PARTITIONING

UNAVAILABLE: Final = "comity/unavailable"
"""Metadata on a partner's asset. The reason why steps couldn't read the asset, or one of its partitions, at the time
the definitions were loaded."""
_NOT_LISTED: Final = (
    "partner_assets() did not list it. Check that the asset key is correct, and that the partner has shared"
    " and materialized the asset"
)
_LISTED_MARKER: Final = "comity/actuation"

log = logging.getLogger("comity.dagster_bridge")


def complete_partner_assets(definitions: dg.Definitions) -> list[Any] | None:
    """Return the project's assets with duplicate partner assets merged and placeholders added for missing ones.

    Returns `None` if nothing has to change.
    """
    assets: list[Any] = [*(definitions.assets or ())]
    listed = {asset.key: asset for asset in assets if _is_listed_partner_asset(asset)}
    merged = {
        asset.key: _merge_specs(asset, listed[asset.key])
        for asset in assets
        if isinstance(asset, dg.AssetSpec) and asset.key in listed and not _is_listed_partner_asset(asset)
    }
    placeholders = [_build_placeholder(key) for key in sorted(set(find_undefined_inputs(definitions)))]
    if not merged and not placeholders:
        return None
    install_asset_filter(_drop_redundant_placeholders)
    others = (asset for asset in assets if not (isinstance(asset, dg.AssetSpec) and asset.key in merged))
    return [*others, *merged.values(), *placeholders]


def find_undefined_inputs(definitions: dg.Definitions) -> Iterator[dg.AssetKey]:
    """Yield the keys of inputs that look like partner assets but are not defined anywhere.

    A key looks like a partner asset's if it starts with a domain name. Inputs that aren't loaded are skipped.
    """
    assets_defs = list(iter_executable_assets(definitions))
    defined = set(_iter_asset_keys((*(definitions.assets or ()), *assets_defs)))
    for assets in assets_defs:
        for name, key in assets.node_keys_by_input_name.items():
            if key in defined or len(key.path) == 1 or "." not in key.path[0]:
                continue
            if not assets.node_def.input_def_named(name).dagster_type.is_nothing:
                yield key


def _iter_asset_keys(assets: Iterable[object]) -> Iterator[dg.AssetKey]:
    for asset in assets:
        if isinstance(asset, dg.AssetsDefinition):
            yield from asset.keys
        elif isinstance(asset, (dg.AssetSpec, dg.SourceAsset)):
            yield asset.key


def _drop_redundant_placeholders(assets: Sequence[Any]) -> list[Any]:
    """Remove the placeholders for assets whose real definitions were merged in after `govern` was called."""
    others = [asset for asset in assets if not _is_placeholder(asset)]
    defined = set(_iter_asset_keys(others))
    needed = {asset.key: asset for asset in assets if _is_placeholder(asset) and asset.key not in defined}
    for key in needed:
        log.warning("Comity added a placeholder for %s, because %s.", key.to_user_string(), _NOT_LISTED)
    return [*others, *needed.values()]


def _is_placeholder(asset: object) -> bool:
    return (
        isinstance(asset, dg.AssetSpec)
        and UNAVAILABLE in asset.metadata
        and not _is_listed_partner_asset(asset)
    )


def _is_listed_partner_asset(asset: object) -> bool:
    return isinstance(asset, dg.AssetSpec) and {ASSET_KEY, _LISTED_MARKER} <= asset.metadata.keys()


def _merge_specs(declared: dg.AssetSpec, listed: dg.AssetSpec) -> dg.AssetSpec:
    """Merge the project's spec for a partner asset with the spec from `partner_assets`.

    The project's values take precedence.
    """
    metadata = {**listed.metadata, **declared.metadata}
    if declared.partitions_def is not None:
        metadata.pop(PARTITIONING, None)
    return declared.replace_attributes(  # pyright: ignore[reportUnknownMemberType]
        metadata=metadata,
        partitions_def=declared.partitions_def or listed.partitions_def,
        group_name=declared.group_name or listed.group_name,
    )


def _build_placeholder(key: dg.AssetKey) -> dg.AssetSpec:
    # `SHARED_KEY` sends a read to the writer's node, which reports the actual reason, instead of to a local store.
    metadata = {ASSET_KEY: "/".join(key.path), SHARED_KEY: True, UNAVAILABLE: _NOT_LISTED}
    return dg.AssetSpec(key, group_name="partners", metadata=metadata)

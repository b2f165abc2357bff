"""Reads the signs that an asset leaves the organization from its group, its IO manager and its dbt model's folder."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.dagster_facts.asset_facts import name_of
from comity.dagster_bridge.dagster_facts.column_facts import DBT_ID, DBT_MANIFEST
from comity.dagster_bridge.dagster_facts.internals import StepExecutionContext, assets_defs_of
from comity.node.client.export_signs import managers_elsewhere, sign_of_leaving
from comity.protocol.writing.spelling import asset_spelled

_DEFAULT_MANAGER: Final = "io_manager"
_PLACES: Final = re.compile(r"bucket|container|database|dataset|dir|host|path|prefix|schema|url")
"""Settings of an IO manager that say where it writes."""


def store_words(key: str, manager: object) -> list[str]:
    """The key and the class of an IO manager, and the settings that say where it writes; empty for the default one."""
    if key == _DEFAULT_MANAGER:
        return []
    fields: Mapping[str, Any] = getattr(type(manager), "model_fields", {})
    places = [str(getattr(manager, name, "")) for name in fields if _PLACES.search(name)]
    return [key, type(manager).__name__, *places]


def is_published(manager: object, path: str) -> bool:
    """Whether one of Comity's IO managers copies an asset for partners."""
    publish = getattr(manager, "publish", None)
    if not publish:
        return False
    from comity.steps.storage.exchange.partner_copies import published_by

    return published_by(publish, path) is not None


def dbt_folder(metadata: Mapping[str, Any]) -> str:
    """The folder of a dbt model within its project; empty for another asset."""
    manifest: Any = getattr(metadata.get(DBT_MANIFEST), "manifest", {})
    model: Any = manifest.get("nodes", {}).get(str(metadata.get(DBT_ID)), {})
    return "/".join(PurePosixPath(model.get("original_file_path") or "").parts[:-1])


@dataclass(frozen=True, slots=True)
class WeakSigns:
    """The facts of a project that only make a step warn.

    Attributes:
        unread: the assets that no other asset reads. A file that such an asset writes is for somebody else.
        read: the names of the other assets that the project materializes.
        managers: by asset, the key of its IO manager if others may read there.
    """

    unread: frozenset[dg.AssetKey] = frozenset()
    managers: Mapping[dg.AssetKey, str] = field(default_factory=dict[dg.AssetKey, str])
    read: frozenset[str] = frozenset()

    def has_reader(self, name: str) -> bool:
        """Return whether another asset in the code location reads the asset."""
        return asset_spelled(name) in self.read


def weak_signs(definitions: dg.Definitions) -> WeakSigns:
    shared: Mapping[str, Any] = definitions.resources or {}
    stores, read = dict[dg.AssetKey, list[str]](), set[dg.AssetKey]()
    for assets in assets_defs_of(definitions):
        for spec in assets.specs:
            # An asset that reads its own earlier partitions is not its own downstream reader.
            read.update({dependency.asset_key for dependency in spec.deps} - {spec.key})
        for key in assets.keys_by_output_name.values():
            name = assets.get_io_manager_key_for_asset_key(key)
            stores[key] = store_words(name, assets.resource_defs.get(name, shared.get(name)))
    elsewhere = managers_elsewhere(list(stores.values()))
    managers = {key: store[0] for key, store in stores.items() if store and store[0] in elsewhere}
    names = frozenset(asset_spelled("/".join(key.path)) for key in stores.keys() & read)
    return WeakSigns(frozenset(stores.keys() - read), managers, names)


def signs_in_step(context: StepExecutionContext, keys: Iterable[dg.AssetKey]) -> dict[str, str]:
    """The signs of a step's outputs, by their names. The node looks at the names by itself."""
    assets, graph, signs = context.assets_def, context.job_def.asset_layer.asset_graph, dict[str, str]()
    if assets is None:
        return signs
    for key in keys:
        node, manager_key = graph.get(key), assets.get_io_manager_key_for_asset_key(key)
        manager = _configured(context, manager_key)
        sign = sign_of_leaving(
            "",
            group=node.group_name or "",
            folder=dbt_folder(node.metadata),
            store=store_words(manager_key, manager),
            published=is_published(manager, "/".join(key.path)),
        )
        signs |= {name_of(graph, key): sign} if sign else {}
    return signs


def _configured(context: StepExecutionContext, key: str) -> object:
    """An IO manager as the definitions have it. Every op of a graph finds the same, whichever resources it has."""
    definition: Any = context.job_def.resource_defs.get(key)
    return getattr(definition, "configurable_resource", definition)

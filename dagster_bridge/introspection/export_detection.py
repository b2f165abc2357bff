"""Looks for evidence that an asset is exported, based on its Dagster group, its IO manager, and its dbt model."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import get_asset_id_from_graph
from comity.dagster_bridge.introspection.column_facts import DBT_ID, DBT_MANIFEST, list_hidden_parent_keys
from comity.dagster_bridge.introspection.internals import StepExecutionContext, iter_executable_assets
from comity.libraries.export_detection import (
    detect_export,
    find_remote_io_managers,
    get_dbt_folder,
    get_dbt_schema,
    suggest_export,
)
from comity.protocol.serialization.name_escaping import escape_asset_name

if TYPE_CHECKING:
    from comity.steps.evidence.direct_writes import DirectWrite

_DEFAULT_MANAGER: Final = "io_manager"
_LOCATION_SETTINGS: Final = re.compile(r"bucket|container|database|dataset|dir|host|path|prefix|schema|url")
"""Matches the names of IO manager settings that specify where the manager writes."""


def describe_io_manager(key: str, manager: object) -> list[str]:
    """Return an IO manager's key, class name, and location settings, or an empty list for the default IO manager."""
    if key == _DEFAULT_MANAGER:
        return []
    fields: Mapping[str, Any] = getattr(type(manager), "model_fields", {})
    locations = [str(getattr(manager, name, "")) for name in fields if _LOCATION_SETTINGS.search(name)]
    return [key, type(manager).__name__, *locations]


def is_published(manager: object, path: str) -> bool:
    """Check whether an IO manager's `publish` setting copies the asset at `path` to partners."""
    publish = getattr(manager, "publish", None)
    if not publish:
        return False
    from comity.steps.storage.exchange.partner_copies import find_publish_pattern

    return find_publish_pattern(publish, path) is not None


def get_dbt_manifest(metadata: Mapping[str, Any]) -> Any:
    return getattr(metadata.get(DBT_MANIFEST), "manifest", {})


def get_dbt_node(metadata: Mapping[str, Any]) -> Any:
    """Return an asset's node in dbt's manifest, or an empty dict if dbt does not build the asset."""
    return get_dbt_manifest(metadata).get("nodes", {}).get(str(metadata.get(DBT_ID)), {})


def suggest_export_in_step(context: StepExecutionContext, key: dg.AssetKey) -> str:
    """Return the reason why a step's output asset looks like an export, or `""` if it doesn't.

    The guess is based on the asset's key, its Dagster group, and its dbt folder and schema.
    """
    node = context.job_def.asset_layer.asset_graph.get(key)
    folder = get_dbt_folder(model := get_dbt_node(node.metadata))
    schema = get_dbt_schema(model)
    return suggest_export("/".join(key.path), group=node.group_name or "", folder=folder, schema=schema)


@dataclass(frozen=True, slots=True)
class ExportHints:
    """Weak evidence that a project's assets are exported. It blocks only a step with personal data and no entry.

    Attributes:
        terminal_assets: the assets that no other asset reads. If such an asset writes a file, the file is presumably
            meant for use outside the project.
        consumed_assets: the names of the assets that the project materializes and that another asset reads.
        managers: the IO manager key of each asset whose storage may be readable by other parties.
    """

    terminal_assets: frozenset[dg.AssetKey] = frozenset()
    managers: Mapping[dg.AssetKey, str] = field(default_factory=dict[dg.AssetKey, str])
    consumed_assets: frozenset[str] = frozenset()

    def has_reader(self, name: str) -> bool:
        """Check whether another asset in the code location reads the asset called `name`."""
        return escape_asset_name(name) in self.consumed_assets

    def select_outside_writes(self, key: dg.AssetKey, writes: Iterable[DirectWrite]) -> list[DirectWrite]:
        """Return the writes that suggest that an asset is sent elsewhere, including that of its IO manager.

        If another asset reads this one, only uploads count, because a local file may be meant for that reader.
        """
        from comity.steps.evidence.direct_writes import DirectWrite

        selected = [write for write in writes if write.is_upload or key in self.terminal_assets]
        return [*selected, DirectWrite(self.managers[key], "", 0)] if key in self.managers else selected


def collect_export_hints(definitions: dg.Definitions) -> ExportHints:
    shared: Mapping[str, Any] = definitions.resources or {}
    stores = dict[dg.AssetKey, list[str]]()
    consumed = set[dg.AssetKey]()
    for assets in iter_executable_assets(definitions):
        for spec in assets.specs:
            # An asset that reads its own earlier partitions is not its own downstream reader.
            consumed.update({dependency.asset_key for dependency in spec.deps} - {spec.key})
            consumed.update(list_hidden_parent_keys(spec.metadata))
        for key in assets.keys_by_output_name.values():
            name = assets.get_io_manager_key_for_asset_key(key)
            stores[key] = describe_io_manager(name, assets.resource_defs.get(name, shared.get(name)))
    remote_managers = find_remote_io_managers(list(stores.values()))
    managers = {key: store[0] for key, store in stores.items() if store and store[0] in remote_managers}
    names = frozenset(escape_asset_name("/".join(key.path)) for key in stores.keys() & consumed)
    return ExportHints(frozenset(stores.keys() - consumed), managers, names)


def find_step_export_signals(context: StepExecutionContext, keys: Iterable[dg.AssetKey]) -> dict[str, str]:
    """Return the reason why each of a step's outputs appears to be exported, keyed by asset ID.

    Asset names are not considered here, because the node checks them itself.
    """
    assets = context.assets_def
    graph = context.job_def.asset_layer.asset_graph
    signals = dict[str, str]()
    if assets is None:
        return signals
    for key in keys:
        node = graph.get(key)
        manager_key = assets.get_io_manager_key_for_asset_key(key)
        manager = _get_configured_manager(context, manager_key)
        signal = detect_export(
            "",
            group=node.group_name or "",
            folder=get_dbt_folder(get_dbt_node(node.metadata)),
            store=describe_io_manager(manager_key, manager),
            published=is_published(manager, "/".join(key.path)),
        )
        signals |= {get_asset_id_from_graph(graph, key): signal} if signal else {}
    return signals


def _get_configured_manager(context: StepExecutionContext, key: str) -> object:
    """Return an IO manager as it is configured in the job's definition.

    Every op in a graph gets the same result, regardless of which resources the op requires.
    """
    definition: Any = context.job_def.resource_defs.get(key)
    return getattr(definition, "configurable_resource", definition)

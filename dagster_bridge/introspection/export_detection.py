"""Looks for evidence that an asset is exported, based on its Dagster group, its IO manager, and its dbt model."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import get_asset_id_from_graph
from comity.dagster_bridge.introspection.column_facts import DBT_ID, DBT_MANIFEST
from comity.dagster_bridge.introspection.internals import StepExecutionContext, iter_executable_assets
from comity.node.client.export_detection import detect_export, find_remote_io_managers, suggest_export
from comity.protocol.serialization.name_escaping import escape_asset_name
from comity.steps.evidence.direct_writes import DirectWrite, find_writes_in_source

_DEFAULT_MANAGER: Final = "io_manager"
_LOCATION_SETTINGS: Final = re.compile(r"bucket|container|database|dataset|dir|host|path|prefix|schema|url")
"""Matches the names of IO manager settings that specify where the manager writes."""
_WRITES_FILE: Final = re.compile(
    r"""\b(copy(?=\s[^;]*\bto\s*(?:['"{]|program\b)|\s+into\s+[@'])"""
    r"""|unload(?=\s*\()|export(?=\s+data(?:base\s+['{]|\s+(?:options|with)\b)))""",
    re.IGNORECASE,
)
"""Matches SQL that writes a file in DuckDB, PostgreSQL, Snowflake, Redshift, or BigQuery. The target may be a Jinja
expression.
"""
_COPIES_MODEL: Final = re.compile(
    r"copy\s*(\(\s*select\s+\*\s+from\s*)?\{\{\s*this\s*\}\}\s*\)?\s*to\b", re.IGNORECASE
)
_COMMENTS: Final = re.compile(r"(?<!\S)--[^\n]*|/\*.*?\*/|\{#.*?#\}", re.DOTALL)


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


def get_dbt_schema(metadata: Mapping[str, Any]) -> str:
    return str(get_dbt_node(metadata).get("config", {}).get("schema") or "")


def find_dbt_writes(metadata: Mapping[str, Any], *, is_restricted: bool = False) -> list[DirectWrite]:
    """Find the ways in which a dbt model writes files: through its materialization, hooks, macros, or Python code.

    Pass `is_restricted=True` if Comity has applied the permit to the model's table. A plain copy of that table to a
    file then contains no withheld data, so it is ignored.
    """
    model = get_dbt_node(metadata)
    config, path = model.get("config", {}), model.get("original_file_path") or ""
    texts = [hook.get("sql", "") for hook in config.get("post-hook") or ()]
    texts += _read_macros(get_dbt_manifest(metadata), model)
    if is_restricted:
        texts = [_COPIES_MODEL.sub(" ", text) for text in texts]
    texts += (hook.get("sql", "") for hook in config.get("pre-hook") or ())
    calls = {call.upper() for text in texts for call in _WRITES_FILE.findall(_COMMENTS.sub(" ", text))}
    if config.get("materialized") == "external" and not is_restricted:
        calls.add("external")
    writes = [DirectWrite(call, path, 0) for call in sorted(calls)]
    if model.get("language") == "python":
        writes += find_writes_in_source(model.get("raw_code") or "", path)
    return writes


def _read_macros(manifest: Any, model: Any) -> Iterator[str]:
    """Yield the code of the macros that a model or its hooks call, directly or indirectly."""
    queue: list[str] = list(model.get("depends_on", {}).get("macros", ()))
    for name in queue:
        macro = manifest.get("macros", {}).get(name, {})
        queue.extend(set(macro.get("depends_on", {}).get("macros", ())).difference(queue))
        yield macro.get("macro_sql", "")


def suggest_export_in_step(context: StepExecutionContext, key: dg.AssetKey) -> str:
    """Return the reason why a step's output asset looks like an export, or `""` if it doesn't.

    The guess is based on the asset's key, its Dagster group, and its dbt folder and schema.
    """
    node = context.job_def.asset_layer.asset_graph.get(key)
    folder, schema = get_dbt_folder(node.metadata), get_dbt_schema(node.metadata)
    return suggest_export("/".join(key.path), group=node.group_name or "", folder=folder, schema=schema)


def get_dbt_folder(metadata: Mapping[str, Any]) -> str:
    """Return the directory of a dbt model within its project, or `""` if the asset is not a dbt model."""
    return "/".join(PurePosixPath(get_dbt_node(metadata).get("original_file_path") or "").parts[:-1])


@dataclass(frozen=True, slots=True)
class ExportHints:
    """Weak evidence that a project's assets are exported, which can cause a warning but never blocks a step.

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


def collect_export_hints(definitions: dg.Definitions) -> ExportHints:
    shared: Mapping[str, Any] = definitions.resources or {}
    stores, consumed = dict[dg.AssetKey, list[str]](), set[dg.AssetKey]()
    for assets in iter_executable_assets(definitions):
        for spec in assets.specs:
            # An asset that reads its own earlier partitions is not its own downstream reader.
            consumed.update({dependency.asset_key for dependency in spec.deps} - {spec.key})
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
    assets, graph, signals = context.assets_def, context.job_def.asset_layer.asset_graph, dict[str, str]()
    if assets is None:
        return signals
    for key in keys:
        node, manager_key = graph.get(key), assets.get_io_manager_key_for_asset_key(key)
        manager = _get_configured_manager(context, manager_key)
        signal = detect_export(
            "",
            group=node.group_name or "",
            folder=get_dbt_folder(node.metadata),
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

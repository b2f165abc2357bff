"""Finds the dbt models in a project's definitions, and the settings with which `dagster-dbt` would build them."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import get_asset_id, get_asset_id_from_graph
from comity.dagster_bridge.introspection.column_facts import DBT_MANIFEST, DBT_TRANSLATOR
from comity.dagster_bridge.introspection.export_detection import get_dbt_node
from comity.dagster_bridge.introspection.internals import StepExecutionContext, iter_executable_assets
from comity.dagster_bridge.introspection.resources import open_resource
from comity.libraries.sql_tracing.dbt_environment import read_dbt_setting
from comity.steps.dbt.live_tables import ModelAsset

_DBT_PROJECT: Final = "dagster_dbt/project"


@dataclass(frozen=True, slots=True)
class DbtSettings:
    """A dbt project's directory, and the command-line options that select its profile and target."""

    folder: Path
    options: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class DbtAsset(ModelAsset):
    """A model, seed, or snapshot, with its Dagster definition."""

    spec: dg.AssetSpec
    definition: dg.AssetsDefinition


def find_dbt_assets(definitions: dg.Definitions | None) -> dict[dg.AssetKey, DbtAsset]:
    """Return the assets that dbt builds, whether or not the current run selects them."""
    return {
        spec.key: DbtAsset(get_asset_id(spec.key, spec.metadata), node, spec, assets)
        for assets in (iter_executable_assets(definitions) if definitions is not None else ())
        for spec in assets.specs
        if (node := get_dbt_node(spec.metadata))
    }


def list_dbt_ids(definitions: dg.Definitions | None) -> dict[str, str]:
    """Return the unique ID of each asset that dbt builds, keyed by asset name."""
    return {asset.name: asset.id for asset in find_dbt_assets(definitions).values()}


def name_dbt_source(definitions: dg.Definitions | None, models: Container[str], unique_id: str) -> str:
    """Return the asset name that the translator of some models gives a source, or `""` if their project lacks it."""
    specs = [each.spec for each in find_dbt_assets(definitions).values() if each.name in models]
    if definitions is None or not specs:
        return ""
    metadata = specs[0].metadata
    manifest = getattr(metadata.get(DBT_MANIFEST), "manifest", None)
    if manifest is None or unique_id not in manifest["sources"]:
        return ""
    key = metadata[DBT_TRANSLATOR].get_asset_spec(manifest, unique_id, None).key
    return get_asset_id_from_graph(definitions.resolve_asset_graph(), key)


def find_dbt_settings(
    asset: DbtAsset, definitions: dg.Definitions, context: StepExecutionContext | None, default_target: str
) -> DbtSettings | None:
    """Return the settings of a model's `DbtCliResource` or `DbtProject`, or `None` if it has neither.

    With `context`, the configuration of that step's run applies to the resource.
    """
    project = asset.spec.metadata.get(_DBT_PROJECT)
    resources = {**(definitions.resources or {}), **asset.definition.resource_defs}
    for key in sorted(asset.definition.required_resource_keys):
        if _is_dbt_resource(resources.get(key)):
            scope = context if context is not None and key in context.job_def.resource_defs else definitions
            with open_resource(scope, key, None) as resource:
                return _read_settings(project or resource, resource, default_target)
    return _read_settings(project, project, default_target) if project is not None else None


def has_dbt_resource(context: StepExecutionContext) -> bool:
    """Check whether a step's op uses a `DbtCliResource`, and not another program such as dbt Cloud."""
    resources = context.job_def.resource_defs
    return any(_is_dbt_resource(resources.get(key)) for key in context.op_def.required_resource_keys)


def _is_dbt_resource(resource: object) -> bool:
    from dagster_dbt import DbtCliResource

    # Dagster wraps a resource that is bound to an asset or configured at launch.
    classes = (
        type(resource),
        getattr(resource, "configurable_resource_cls", None),
        getattr(resource, "resource_cls", None),
    )
    return any(isinstance(kind, type) and issubclass(kind, DbtCliResource) for kind in classes)


def _read_settings(project: Any, resource: Any, default_target: str) -> DbtSettings:
    folder = Path(project.project_dir).absolute()
    profiles_dir = str(Path(resource.profiles_dir).absolute()) if resource.profiles_dir else ""
    values = {
        "project-dir": folder,
        "profiles-dir": profiles_dir and read_dbt_setting("PROFILES_DIR", profiles_dir),
        "profile": resource.profile,
        "target": resource.target or default_target,
    }
    return DbtSettings(folder, tuple(f"--{name}={value}" for name, value in values.items() if value))

"""Lists the source files of each Dagster asset and dbt model, for code reviews.

Spec: docs/spec/evidence.md, "The source of an asset".
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import get_asset_id
from comity.dagster_bridge.introspection.column_facts import DBT_ID, DBT_MANIFEST
from comity.dagster_bridge.introspection.internals import get_op_function, iter_executable_assets
from comity.protocol.errors import ConfigError
from comity.steps.evidence.sources import AssetSource, ProjectCode

if TYPE_CHECKING:
    from comity.steps.evidence.dbt_sources import DbtSources

SourceLoaders: TypeAlias = dict[str, Callable[[], AssetSource]]
"""By asset. A source is listed when it is first needed, because the process of a step needs only its own."""


def build_source_loaders(definitions: dg.Definitions, entry: Path) -> SourceLoaders:
    """The sources of the assets. Code that cannot be read has none."""
    sources: SourceLoaders = {}
    with contextlib.suppress(ConfigError):
        code, load_project = ProjectCode(entry), cache(_load_dbt_project)
        resources = definitions.resources or {}
        for assets in iter_executable_assets(definitions):
            source = cache(partial(_list_definition_source, code, assets))
            for spec in assets.specs:
                load_source: Callable[[], AssetSource] = source
                if DBT_ID in spec.metadata:
                    used = [resources.get(key) for key in sorted(assets.required_resource_keys)]
                    load_source = partial(_list_model_source, source, spec.metadata, used, load_project)
                sources[get_asset_id(spec.key, spec.metadata)] = load_source
    return sources


def load_asset_sources(
    sources: Mapping[str, Callable[[], AssetSource]], assets: Iterable[str]
) -> dict[str, AssetSource]:
    """The sources of those assets that have one."""
    by_asset: dict[str, AssetSource] = {}
    for name in sorted(sources.keys() & assets):
        with contextlib.suppress(ConfigError):
            by_asset[name] = sources[name]()
    return by_asset


def _load_dbt_project(folder: str) -> DbtSources:
    from comity.steps.evidence.dbt_sources import DbtSources

    return DbtSources(Path(folder))


def _list_model_source(
    load_op_source: Callable[[], AssetSource],
    metadata: Mapping[str, Any],
    resources: list[Any],
    load_project: Callable[[str], DbtSources],
) -> AssetSource:
    """The source of a model. dbt's own process checks that it has parsed these files.

    Raises:
        ConfigError: the project is not known, or its files do not show all that dbt compiles into the model.
    """
    manifest, model = getattr(metadata.get(DBT_MANIFEST), "manifest", {}), metadata[DBT_ID]
    holders = (metadata.get("dagster_dbt/project"), *resources)
    folders = filter(None, (getattr(holder, "project_dir", None) for holder in holders))
    if model in manifest.get("nodes", ()):
        for project in map(load_project, map(str, folders)):
            is_same_project = project.name == manifest["metadata"].get("project_name")
            if is_same_project and (lists := project.get_node_file_lists(manifest, model)):
                return replace(load_op_source(), file_lists=[*load_op_source().file_lists, *lists])
    raise ConfigError(f"Cannot find the source files of {model}.")


def _list_definition_source(code: ProjectCode, assets: dg.AssetsDefinition) -> AssetSource:
    functions = [inspect.unwrap(get_op_function(op)) for op in assets.node_def.iterate_op_defs()]
    code_objects = [function.__code__ for function in functions if inspect.isfunction(function)]
    function_refs = [(body.co_filename, body.co_qualname) for body in code_objects]
    # A graph is more than its ops, even if it has only one.
    return code.get_source_for_functions(
        function_refs if isinstance(assets.node_def, dg.OpDefinition) else [*function_refs, ("", "")]
    )

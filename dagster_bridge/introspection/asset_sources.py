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
"""A function that lists each asset's source files, keyed by asset name. The files are listed on first use, because a
step's process needs only its own.
"""


def build_source_loaders(definitions: dg.Definitions, entry: Path) -> SourceLoaders:
    """Return a function for each asset that lists its source files. Assets with unreadable code are omitted."""
    sources: SourceLoaders = {}
    with contextlib.suppress(ConfigError):
        code = ProjectCode(entry)
        load_project = cache(_load_dbt_project)
        resources = definitions.resources or {}
        for assets in iter_executable_assets(definitions):
            source = cache(partial(_list_definition_source, code, assets))
            # Dagster visits every output to list these keys, so don't request them once per model.
            used = [resources.get(key) for key in sorted(assets.required_resource_keys)]
            for spec in assets.specs:
                load_source: Callable[[], AssetSource] = source
                if DBT_ID in spec.metadata:
                    load_source = partial(_list_model_source, source, spec.metadata, used, load_project)
                sources[get_asset_id(spec.key, spec.metadata)] = load_source
    return sources


def load_asset_sources(
    sources: Mapping[str, Callable[[], AssetSource]], assets: Iterable[str]
) -> dict[str, AssetSource]:
    """List the source files of the given assets, skipping any asset whose source can't be determined."""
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
    """List the source files of a dbt model. The dbt process later checks that it parsed these same files.

    Raises:
        `ConfigError`: if the dbt project is unknown, or its files don't show everything that dbt compiles into the
            model.
    """
    manifest = getattr(metadata.get(DBT_MANIFEST), "manifest", {})
    model = metadata[DBT_ID]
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
    # A graph's code includes more than its ops, even if it has only one op.
    return code.get_source_for_functions(
        function_refs if isinstance(assets.node_def, dg.OpDefinition) else [*function_refs, ("", "")]
    )

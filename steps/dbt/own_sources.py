"""Finds the views that read one of a project's own tables through a dbt source, which hides that dependency."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from comity.libraries.sql_tracing.dbt_manifest import list_direct_inputs
from comity.libraries.sql_tracing.dbt_support import STORED_QUERY_MATERIALIZATIONS
from comity.steps.dbt.known_columns import remove_quotes


def find_views_of_own_sources(manifest: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the views that read a source which names a model's or snapshot's table, each with those nodes."""
    builders: dict[str, str] = {}
    for key, node in manifest["nodes"].items():
        if node["resource_type"] in ("model", "snapshot"):
            builders[name_table(node.get("relation_name") or key)] = key
    own: dict[str, str] = {}
    for key, source in manifest["sources"].items():
        if built := builders.get(name_table(source.get("relation_name") or key)):
            own[key] = built
    views: dict[str, list[str]] = {}
    for key, node in manifest["nodes"].items() if own else ():
        if _is_live_view(node) and (read := own.keys() & list_direct_inputs(manifest, key)):
            views[key] = sorted(own[each] for each in read)
    return views


def name_table(relation: str) -> str:
    return remove_quotes(relation).lower()


def _is_live_view(node: Any) -> bool:
    """Check whether a node's materialization has the name of a view without stored rows, such as `secure_view`."""
    materialized: str = node.get("config", {}).get("materialized") or ""
    return "view" in materialized.split("_") and materialized not in STORED_QUERY_MATERIALIZATIONS


def list_live_views(manifest: Mapping[str, Any], unique_id: str) -> list[str]:
    """Return a model if it is a view, followed by the views whose current rows it shows."""
    views = [unique_id] if _is_live_view(manifest["nodes"].get(unique_id, {})) else []
    for view in views:
        for key in list_direct_inputs(manifest, view):
            if key not in views and _is_live_view(manifest["nodes"].get(key, {})):
                views.append(key)
    return views

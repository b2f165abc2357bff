"""Finds the dbt sources that name one of the project's own tables, and so hide a dependency from the records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_manifest import list_direct_inputs
from comity.libraries.sql_tracing.dbt_support import STANDARD_MATERIALIZATIONS, STORED_QUERY_MATERIALIZATIONS
from comity.steps.dbt.known_columns import remove_quotes

_WITHOUT_LIVE_ROWS: Final = {*STANDARD_MATERIALIZATIONS, *STORED_QUERY_MATERIALIZATIONS, "ephemeral"} - {
    "view"
}
"""The materializations that are known not to create a view."""


def find_own_sources(manifest: Mapping[str, Any]) -> dict[str, str]:
    """Map each source that names the table of a model, seed, or snapshot to that node."""
    builders: dict[str, str] = {}
    for key, node in manifest["nodes"].items():
        if node["resource_type"] in ("model", "seed", "snapshot"):
            builders[name_table(node.get("relation_name") or key)] = key
    own: dict[str, str] = {}
    for key, source in manifest["sources"].items():
        if builder := builders.get(name_table(source.get("relation_name") or key)):
            own[key] = builder
    return own


def find_views_of_own_sources(manifest: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the possible views that read a model or snapshot through a source, each with those nodes."""
    own = {key: builder for key, builder in find_own_sources(manifest).items() if not is_seed(builder)}
    views: dict[str, list[str]] = {}
    for key, node in manifest["nodes"].items() if own else ():
        may_be_view = (
            node["resource_type"] == "model" and node["config"]["materialized"] not in _WITHOUT_LIVE_ROWS
        )
        if may_be_view and (read := own.keys() & list_direct_inputs(manifest, key)):
            views[key] = sorted(own[each] for each in read)
    return views


def is_seed(unique_id: str) -> bool:
    return unique_id.startswith("seed.")


def name_table(relation: str) -> str:
    return remove_quotes(relation).lower()

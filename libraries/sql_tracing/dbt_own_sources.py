"""Finds the dbt sources that name the table of one of the project's own models, seeds, or snapshots.

dbt sees no dependency there. Comity adds one, as for a `ref`, so that a reader's record lists that table.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from comity.libraries.sql_tracing.columns import name_table


def find_own_sources(manifest: Mapping[str, Any]) -> dict[str, str]:
    """Map each such source to the node that builds its table. Both are identified by their unique IDs."""
    builders: dict[str, str] = {}
    for key, node in manifest["nodes"].items() if manifest["sources"] else ():
        if node["resource_type"] in ("model", "seed", "snapshot") and node.get("relation_name"):
            builders[name_table(node["relation_name"])] = key
    own: dict[str, str] = {}
    for key, source in manifest["sources"].items():
        if builder := builders.get(name_table(source.get("relation_name") or key)):
            own[key] = builder
    return own


def find_source_links(manifest: Mapping[str, Any]) -> dict[str, str]:
    """Return the part of `find_own_sources` that can be added to the project's graph without creating a cycle."""
    links: dict[str, str] = {}
    for source, builder in sorted(find_own_sources(manifest).items()):
        upstream = {builder}
        pending = [builder]
        while pending:
            key = pending.pop()
            parents = {links[key]} if key in links else set(_list_parents(manifest, key))
            pending += parents - upstream
            upstream |= parents
        if source not in upstream:
            links[source] = builder
    return links


def list_linked_parents(manifest: Mapping[str, Any], links: Mapping[str, str], unique_id: str) -> list[str]:
    """Return the nodes that a model or snapshot reads only through sources, given the result of `find_source_links`."""
    if not links or not unique_id.startswith(("model.", "snapshot.")):
        return []
    parents = _list_parents(manifest, unique_id)
    return sorted({links[key] for key in parents if key in links}.difference(parents))


def _list_parents(manifest: Mapping[str, Any], unique_id: str) -> list[str]:
    return list(manifest["nodes"].get(unique_id, {}).get("depends_on", {}).get("nodes", ()))

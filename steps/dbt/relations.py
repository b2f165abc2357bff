"""Determines the relations that dbt's nodes write and read, from a parsed project and its adapter."""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from comity.node.client.stored_data_schemas import Relation


def identify_relation(adapter: Any, node: Any) -> Relation:
    """Return the relation of a dbt node, or of the stand-in that dbt defers to, under the current target."""
    profile = adapter.config.credentials
    location = ""
    file = ""
    if profile.type == "duckdb":
        # Drop the path's options, which may contain a token.
        location = profile.path.partition("?")[0]
        file = "" if ":" in location else Path(location).absolute().as_uri()
    else:
        with suppress(NotImplementedError):
            location = ":".join(
                str(part) for part in (profile.unique_field, getattr(profile, "port", None)) if part
            )
    target = adapter.config.target_name if hasattr(node, "unique_id") else ""
    region = profile.region_name if profile.type == "athena" else ""
    return Relation(
        f"{profile.type}://{location}", node.database or "", node.schema, node.alias, target, file, region
    )


def point_node_at(node: Any, relation: Relation) -> Any:
    """Return a copy of a dbt node that has the name of another relation."""
    node = copy.copy(node)
    node.database = relation.database or node.database
    node.schema = relation.schema
    node.alias = relation.identifier
    return node


def is_reachable(adapter: Any, own: Relation, other: Relation) -> bool:
    """Check whether the connection to `own` can also read `other`. DuckDB can attach the file of another target."""
    attached = getattr(adapter.config.credentials, "attach", None) or ()
    files = {own.file, *(Path(each.path).absolute().as_uri() for each in attached)}
    return own.is_in_warehouse_of(other) or (bool(other.file) and other.file in files)


def resolve_attached_relation(adapter: Any, relation: Relation, recorded: Relation | None) -> Relation:
    """Return `recorded` if `relation` is that table in an attached DuckDB file, or else `relation`."""
    if recorded is None or recorded.name.casefold() != relation.name.casefold():
        return relation
    return recorded if is_reachable(adapter, relation, recorded) else relation


def build_name_pattern(name: str) -> re.Pattern[str]:
    """Build a pattern that finds a relation's rendered name in SQL, but not as part of a longer unquoted name."""
    return re.compile(rf"(?<!\w){re.escape(name)}(?!\w)")


def has_relation(adapter: Any, relation: Any) -> bool:
    try:
        return bool(adapter.get_relation(relation.database, relation.schema, relation.identifier))
    except import_module("dbt.adapters.exceptions").ApproximateMatchError:
        # The names differ only in case, which many databases ignore.
        return True


def iter_read_relations(adapter: Any, manifest: Any, node: Any) -> Iterator[tuple[str, Relation, bool]]:
    """Yield the ID and relation of each model that a compiled node reads, and whether dbt has deferred it."""
    # A Python model has its references in string literals.
    code = str(getattr(node, "compiled_code", "")).replace("\\", "")
    parents: list[str] = list(getattr(node.depends_on, "nodes", ()))
    for name in parents:
        parent = manifest.nodes.get(name) or getattr(manifest, "functions", {}).get(name)
        if parent is None:
            continue
        if name.startswith("function.") or parent.is_ephemeral_model:
            parents.extend(set(parent.depends_on.nodes).difference(parents))
            continue
        own = identify_relation(adapter, parent)
        stand_in = getattr(parent, "defer_relation", None)
        if stand_in and build_name_pattern(
            str(adapter.Relation.create_from(adapter.config, stand_in))
        ).search(code):
            deferred = identify_relation(adapter, stand_in)
            yield name, deferred, deferred.key != own.key
        else:
            yield name, own, False

"""Reads the classes that a dbt manifest declares, without parsing SQL, so that every run can afford to check them."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from difflib import get_close_matches
from functools import lru_cache
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_declaration_schemas import DbtDeclaration
from comity.libraries.sql_tracing.dbt_manifest import (
    TABLE_RESOURCE_TYPES,
    compute_default_asset_name,
    unquote_column,
)
from comity.protocol.serialization.identifiers import ClassName, matches_type
from comity.protocol.serialization.name_escaping import escape_asset_name

_TYPO_SIMILARITY_MIN: Final = 0.82
"""The difflib similarity from which a key counts as a misspelling of `comity`. `community` is just below it."""


def read_dbt_declarations(
    manifest: Mapping[str, Any], compute_name: Callable[[Any], str] = compute_default_asset_name
) -> list[DbtDeclaration]:
    """Summarize each table and ephemeral model of a manifest. `compute_name` returns a dbt node's asset name."""
    nodes: dict[str, Any] = {**manifest["nodes"], **manifest["sources"]}
    nodes = {key: node for key, node in nodes.items() if node["resource_type"] in TABLE_RESOURCE_TYPES}
    unbuilt = {
        key for key, node in nodes.items() if node.get("config", {}).get("materialized") == "ephemeral"
    }
    unbuilt.update(manifest["sources"])
    readers = defaultdict[str, set[str]](set)
    for reader in nodes.keys() - unbuilt:
        queue = [reader]
        for key in queue:
            for parent in unbuilt.intersection(nodes[key].get("depends_on", {}).get("nodes", ())):
                if reader not in readers[parent]:
                    readers[parent].add(reader)
                    queue.append(parent)
    declarations: list[DbtDeclaration] = []
    for key, node in nodes.items():
        declared = dict(_iter_classes(node))
        schema = node.get("config", {}).get("schema")
        prefixes = ([schema] if schema else [], node.get("fqn", [])[1:-1][:1])
        declarations.append(
            DbtDeclaration(
                id=key,
                asset=compute_name(node),
                is_built=key not in unbuilt,
                classes={column: name for column, name in declared.items() if name},
                invalid=[column for column, name in declared.items() if not name],
                readers=sorted(readers[key]),
                former_assets=[escape_asset_name("/".join([*prefix, node["name"]])) for prefix in prefixes],
            )
        )
    return declarations


def has_classified_source(manifest: Mapping[str, Any], unique_id: str) -> bool:
    """Check whether a model reads a source that classifies columns, directly or through ephemeral models."""
    queue = [unique_id]
    for key in queue:
        node = manifest["nodes"].get(key, {})
        if key == unique_id or node.get("config", {}).get("materialized") == "ephemeral":
            queue.extend(set(node.get("depends_on", {}).get("nodes", ())).difference(queue))
    sources = manifest.get("sources", {})
    return any(column for key in queue for column, _ in _iter_classes(sources.get(key, {})))


def _iter_classes(node: Any) -> Iterator[tuple[str, str]]:
    """Yield each column that declares a class, with the class, or with an empty string if that is invalid."""
    parts: dict[str, Any] = {"": node, **node.get("columns", {})}
    for name, part in parts.items():
        config: Any = part.get("config") or {}
        layers: list[Any] = [part.get("source_meta"), part.get("meta"), config.get("meta")]
        meta: Any = {key: value for layer in layers if layer for key, value in layer.items()}
        column = unquote_column(name)
        match meta:
            case {"comity": {"data_class": str(value), **others}} if not others:
                yield column, value if matches_type(value, ClassName) else ""
            case _ if any(map(_resembles_comity, meta)):
                yield column, ""
            case _:
                pass


@lru_cache(maxsize=1_024)
def _resembles_comity(key: object) -> bool:
    word = re.split(r"[./:_]data", str(key).lower())[0]
    return word != "commit" and bool(get_close_matches(word, ["comity"], 1, _TYPO_SIMILARITY_MIN))

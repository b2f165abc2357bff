"""Notices a `source` call that dbt didn't see while parsing, as in a branch that only an incremental run takes.

dbt rejects such a `ref`, but accepts a `source`, so the model's permit and record would omit that input.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any

from comity.libraries.sql_tracing.dbt_manifest import read_dbt_columns
from comity.libraries.sql_tracing.dbt_own_sources import find_own_sources
from comity.node.client import CodedReason
from comity.steps.dbt.patching import patch_method
from comity.steps.dbt.source_classes import SourceClasses


def watch_hidden_sources(on_hidden: Callable[[Any, Any], None]) -> None:
    """Patch dbt to pass a model or snapshot, and a source that it doesn't depend on, before the source is read."""

    def resolve(original: Callable[[], Any], arguments: Mapping[str, Any]) -> Any:
        relation = original()
        resolver = arguments["self"]
        node = resolver.model
        if node.resource_type in ("model", "snapshot"):
            names = arguments["source_name"], arguments["table_name"]
            source = resolver.manifest.resolve_source(*names, resolver.current_project, node.package_name)
            if source.unique_id not in node.depends_on.nodes:
                on_hidden(node, source)
        return relation

    patch_method(import_module("dbt.context.providers").RuntimeSourceResolver, "resolve", resolve)


def is_protected_in_project(manifest: Any, classes: SourceClasses, node: Any, source: Any) -> bool:
    """Check whether a source names one of the project's own tables, or gets column classes from the project."""
    key = source.unique_id
    has_declared_classes = bool(read_dbt_columns(manifest.flat_graph, key, with_sources=False).classes)
    has_classes = has_declared_classes or bool(classes.find_keys(key, node.unique_id))
    return has_classes or key in find_own_sources(manifest.flat_graph)


def describe_hidden_source(node: Any, source: Any) -> CodedReason:
    call = f"source({source.source_name!r}, {source.name!r})"
    message = (
        f"{node.name} calls `{call}` where dbt can't see it while parsing, so its record would omit that input. Add"
        f" this line to the top of the model: `-- depends_on: {{{{ {call} }}}}`. If the source is the model's own"
        " table, use `{{ this }}` instead."
    )
    return CodedReason("input_without_lineage", message=message)

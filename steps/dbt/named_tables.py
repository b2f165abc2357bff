"""Refuses an export, or a model upstream of one, whose SQL names one of the project's tables without `ref`.

dbt sees no dependency there, so the export would escape that table's classes and filters.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any

from comity.libraries.sql_tracing.dbt_manifest import find_dbt_ancestors, list_direct_inputs
from comity.steps.dbt.hook_sql import list_words
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan
from comity.steps.engines.query_parsing import list_table_names
from comity.steps.tables.formats import build_unwritable_error


class NamedTables:
    """The tables and views that one project builds. dbt's threads can share an instance."""

    def __init__(self, plan: DbtPlan, manifest: Any) -> None:
        self._plan = plan
        self._manifest = manifest

    @cached_property
    def _words(self) -> dict[str, set[str]]:
        nodes = self._manifest.nodes.values()
        stored = [node for node in nodes if node.is_refable and not node.is_ephemeral_model]
        return {node.unique_id: set(list_words(node.alias)) for node in stored}

    @cached_property
    def _exported(self) -> set[str]:
        exports = [key for key, role in self._plan.roles.items() if role == "export"]
        return find_dbt_ancestors(self._manifest.flat_graph, exports)

    def find_mentioned(self, sql: str) -> set[str]:
        """Return the unique IDs of the tables whose names occur anywhere in some SQL."""
        words = set(list_words(sql))
        return {key for key, name in self._words.items() if name <= words}

    def require_declared(self, model: DbtModel) -> None:
        """Raise `UnwritableError` if a model that feeds an export reads a table on which it doesn't depend."""
        if self._manifest is None or model.id not in self._exported or model.kind in ("seed", "python"):
            return

        # Parsing is slow, so first look for the names.
        sql: str = model.node.compiled_code or ""
        declared = {model.id, *list_direct_inputs(self._manifest.flat_graph, model.id)}
        if not (others := self.find_mentioned(sql) - declared):
            return

        # A name can omit its database and schema, so it may also fit a declared input.
        nodes = self._manifest.nodes
        inputs = [nodes.get(key) or self._manifest.sources[key] for key in declared]
        for name in sorted(list_table_names(model.engine, sql) or ()):
            found = [nodes[key] for key in sorted(others) if _has_name(nodes[key], name)]
            if found and not any(_has_name(node, name) for node in inputs):
                problem = (
                    f"{model.node.name} reads {'.'.join(name)} without `ref`, so an export would escape that table's"
                    " classes and filters."
                )
                fix = f"Replace the name with `{{{{ ref({found[0].name!r}) }}}}`."
                raise build_unwritable_error("input_without_lineage", problem, fix)


def _has_name(node: Any, name: tuple[str, ...]) -> bool:
    parts = [str(part).lower() for part in (node.database, node.schema, node.identifier)]
    return parts[-len(name) :] == [part.lower() for part in name]

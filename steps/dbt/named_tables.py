"""Refuses a model whose SQL names one of the project's tables without `ref`.

dbt sees no dependency there, so the record would omit that input, and an export would escape its classes and filters.
"""

from __future__ import annotations

import re
from functools import cached_property
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_manifest import find_dbt_ancestors, list_direct_inputs
from comity.steps.dbt.hook_sql import list_words
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan
from comity.steps.dbt.untraced_jinja import guess_table_names
from comity.steps.engines.query_parsing import list_table_names
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

_DYNAMIC_READ: Final = re.compile(r"\bquery(?:_table|_to_xml)?\s*\(\s*['\[]", re.IGNORECASE)
"""Matches a call that reads the table, or runs the query, that a string specifies."""
_DIALECTS_WITH_SEARCH_PATH: Final = ("duckdb", "postgres", "redshift")
"""The dialects in which the default schema isn't that of dbt's profile."""


class NamedTables:
    """The tables and views that one project builds. dbt's threads can share an instance."""

    def __init__(self, plan: DbtPlan, manifest: Any) -> None:
        self._plan = plan
        self._manifest = manifest

    @cached_property
    def _words(self) -> list[tuple[str, set[str]]]:
        """Each node's unique ID, paired with the words of its table's name, and with those of its own."""
        nodes = self._manifest.nodes.values()
        stored = [node for node in nodes if node.is_refable and not node.is_ephemeral_model]
        return [
            (node.unique_id, set(list_words(name))) for node in stored for name in {node.alias, node.name}
        ]

    @cached_property
    def _exported(self) -> set[str]:
        exports = [key for key, role in self._plan.roles.items() if role == "export"]
        return find_dbt_ancestors(self._manifest.flat_graph, exports)

    def find_mentioned(self, sql: str) -> set[str]:
        """Return the unique IDs of the tables whose names occur anywhere in some SQL."""
        words = set(list_words(sql))
        return {key for key, name in self._words if name <= words}

    def require_declared(self, model: DbtModel) -> None:
        """Raise `UnwritableError` if a model reads a table on which it doesn't depend, or feeds an export and may."""
        if self._manifest is None or model.kind in ("seed", "python"):
            return
        is_exported = model.id in self._exported
        if self._plan.is_waived and not is_exported:
            return

        # Parsing is slow, so first look for the names.
        sql: str = model.node.compiled_code or ""
        declared = {model.id, *list_direct_inputs(self._manifest.flat_graph, model.id)}
        if not (others := self.find_mentioned(sql) - declared):
            return

        # Any of them could be in a string that the database runs.
        nodes = self._manifest.nodes
        candidates = [nodes[key] for key in sorted(others)]
        if is_exported and _DYNAMIC_READ.search(sql):
            raise _build_error(model, f"may read {candidates[0].name}", candidates[0])

        inputs = [nodes.get(key) or self._manifest.sources[key] for key in declared]
        names = list_table_names(model.engine, sql)
        for name in sorted(guess_table_names(sql) if names is None else names):
            if any(_has_name(node, name) for node in inputs):
                continue
            found = [node for node in candidates if _has_name(node, name)]
            if not is_exported:
                found = [node for node in found if _has_name(node, _add_default_schema(model, name))]
            # A table in another schema may be another target's copy, or the deferred table of a declared input.
            elif not any(_has_name(node, name[-1:]) for node in inputs):
                found += (
                    node for node in candidates if name[-1].lower() in (node.alias.lower(), node.name.lower())
                )
            if found:
                raise _build_error(model, f"reads {'.'.join(name)}", found[0])


def _add_default_schema(model: DbtModel, name: tuple[str, ...]) -> tuple[str, ...]:
    """Qualify a bare name as the database would."""
    if len(name) > 1:
        return name
    if model.dialect not in _DIALECTS_WITH_SEARCH_PATH:
        return str(model.adapter.config.credentials.schema), *name
    return str(model.engine.run("select current_schema()")[0][0]), *name


def _has_name(node: Any, name: tuple[str, ...]) -> bool:
    """Check whether a name, which can omit its database and schema, fits a node's table."""
    parts = [str(part).lower() for part in (node.database, node.schema, node.identifier)]
    return parts[-len(name) :] == [part.lower() for part in name]


def _build_error(model: DbtModel, read: str, node: Any) -> UnwritableError:
    problem = (
        f"{model.node.name} {read} without `ref`, so its record would lack that input's classes and filters."
    )
    fix = (
        f"If it is the model {node.name}, replace the name with `{{{{ ref({node.name!r}) }}}}`. Otherwise, read it"
        " with `source`."
    )
    return build_unwritable_error("input_without_lineage", problem, fix)

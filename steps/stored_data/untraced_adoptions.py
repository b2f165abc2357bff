"""Finds the dbt models that can't be adopted, because untraced code may have copied personal values into them.

Only a build compares values (see `steps/dbt/untraced_values.py`). A later comparison could miss a copy, because the
tables that the code read may have changed since.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Final

from comity.libraries.sql_tracing.dbt_manifest import find_dbt_ancestors
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.node.client.relation_schemas import RelationsRequest
from comity.protocol.decision_inputs.column_classes import PERSONAL
from comity.steps.dbt.untraced_models import UNTRACED_CODE, UntracedModels
from comity.steps.stored_data.project import StoredProject
from comity.steps.stored_data.upstream_classes import list_with_ancestors

_REASON: Final = (
    f"Only a build can detect whether {UNTRACED_CODE} has copied personal values into it."
    " Materialize the asset again."
)


def _fetch_hook_targets(project: StoredProject, name: str) -> dict[str, list[str]]:
    return project.client.find_relations(RelationsRequest(defined=[name])).hook_targets


def explain_possible_copies(project: StoredProject, names: Iterable[str]) -> dict[str, str]:
    """Return the reason to rebuild each model that depends on untraced code that can read personal columns."""

    @cache
    def has_personal_column(name: str) -> bool:
        known = project.client.find_column_classes(ColumnClassesRequest(name, [])).classes.values()
        declared = (note.classes for note in project.read_column_lineage(name)[0])
        return any(PERSONAL in classes for classes in (*known, *declared))

    by_manifest: dict[int, UntracedModels] = {}
    reasons: dict[str, str] = {}
    for name in project.dbt.assets.keys() & names:
        manifest = project.get_dbt_manifest(name)
        if id(manifest) not in by_manifest:
            by_manifest[id(manifest)] = UntracedModels(manifest, _fetch_hook_targets(project, name))
        upstream = find_dbt_ancestors(manifest, [project.dbt.assets[name].id])
        if not (readable := by_manifest[id(manifest)].list_inputs(upstream)):
            continue
        # A table that only a hook mentions may not be an asset, so its classes are unknown.
        if readable - upstream or any(map(has_personal_column, list_with_ancestors(project, [name]))):
            reasons[name] = _REASON
    return reasons

"""Finds the dbt models that can't be adopted, because they may contain values whose classes would be lost.

Only a build compares values (see `steps/dbt/untraced_values.py`). A later comparison could miss a copy, because the
tables that the code read may have changed since.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from itertools import batched
from typing import Final

from comity.libraries.sql_tracing.dbt_manifest import find_dbt_ancestors
from comity.node.client import PermittedOutput
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.node.client.relation_schemas import RelationsRequest, UnrecordedBuilds
from comity.node.client.stored_data_schemas import PARTITIONS_PER_REQUEST_MAX
from comity.protocol.decision_inputs.column_classes import PERSONAL, filter_listed_columns
from comity.steps.dbt.unrecorded_classes import find_missing_classes, format_column_classes
from comity.steps.dbt.untraced_models import UNTRACED_CODE, UntracedModels
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.stored_data.project import SelectedPartition, StoredProject
from comity.steps.stored_data.upstream_classes import list_with_ancestors

_REASON: Final = (
    f"Only a build can detect whether {UNTRACED_CODE} has copied personal values into it."
    " Materialize the asset again."
)


def fetch_unrecorded_builds(
    adoption: StepLifecycle, partitions: Iterable[SelectedPartition]
) -> dict[str, UnrecordedBuilds]:
    """Look up the builds without a record of the dbt models among an adoption's partitions, by asset name."""
    names = {
        each.asset.name for each in partitions if each.stored.dbt_relation and not each.asset.is_external
    }
    builds = dict[str, UnrecordedBuilds]()
    for batch in batched(
        sorted(names) if adoption.has_permit else (), PARTITIONS_PER_REQUEST_MAX, strict=False
    ):
        request = RelationsRequest(intent=adoption.response.intent, retaining=list(batch))
        builds |= adoption.client.find_relations(request).unrecorded
    return builds


def explain_lost_classes(
    selected: SelectedPartition, permitted: PermittedOutput, builds: UnrecordedBuilds | None
) -> str:
    """Return the reason to rebuild a model whose columns had more classes in audit mode, or an empty string."""
    if builds is None:
        return ""
    missing = find_missing_classes(selected.stored.columns, permitted, builds)
    # A permit that lists its columns doesn't show their classes, but an export's says which may be personal.
    if permitted.columns:
        personal = [
            note.name for note in missing if PERSONAL in note.classes and permitted.export is not None
        ]
        kept = set(permitted.filter_allowed_columns(personal)) - set(
            filter_listed_columns(personal, permitted.exempt)
        )
        missing = [note for note in missing if note.name in kept]
    if not missing:
        return ""
    return (
        f"It may have rows from a build in audit mode that classified {format_column_classes(missing)}. An adoption"
        " would lose that. Materialize the asset again."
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

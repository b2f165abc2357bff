"""Searches the dbt tables of an adoption for personal values in columns that have no such class.

An adopted column gets its classes from the model's current SQL, but its rows may come from older SQL or a manual edit.
"""

from __future__ import annotations

from functools import cached_property

from comity.node.client import PermittedOutput
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.stored_data_client import fetch_relations
from comity.steps.dbt.live_tables import ModelAsset
from comity.steps.dbt.personal_keys import PersonalKeys, compute_listed_key
from comity.steps.dbt.untraced_values import format_copies
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.stored_data.dbt_partitions import DbtPartition
from comity.steps.stored_data.project import SelectedPartition, StoredProject
from comity.steps.stored_data.upstream_classes import UpstreamClasses, list_with_ancestors
from comity.steps.tables.formats import as_sentence


class AdoptedCopies:
    """The comparisons of one adoption."""

    def __init__(self, project: StoredProject) -> None:
        self._project = project
        self.traced: dict[str, UpstreamClasses] = {}
        """The classes of the assets to adopt, and of those upstream."""
        self._reasons: dict[str, str] = {}
        """Why each compared asset can't be adopted, or an empty string. Its partitions share one table."""

    @cached_property
    def _keys(self) -> PersonalKeys:
        ids = {name: model.id for name, model in self._project.dbt.assets.items()}
        known = fetch_relations(self._project.client, RelationsRequest(defined=list(ids)))
        keys = PersonalKeys.from_policy(known, ids)
        for name, node in ids.items():
            # A source has no entry of its own, so it is searched with the keys of the models that read it.
            for each in self.traced.keys() & {name, *(set(self._project.parents[name]) - ids.keys())}:
                keys.add(node, map(compute_listed_key, self.traced[each].personal))
        return keys

    def needs_comparison(self, selected: SelectedPartition) -> bool:
        model = self._project.dbt.assets.get(selected.asset.name)
        # A developer may have no access to production's personal columns.
        if model is None or self._project.options.is_deferred:
            return False
        return model.name not in self._reasons

    def compare(self, selected: SelectedPartition, permitted: PermittedOutput) -> None:
        """Search a partition's table, and remember the result for `explain`."""
        self._reasons[selected.asset.name] = self._search_table(selected, permitted, self._keys)

    def _search_table(
        self, selected: SelectedPartition, permitted: PermittedOutput, keys: PersonalKeys
    ) -> str:
        rebuild = _describe_rebuild(self._project.dbt.assets[selected.asset.name])
        uncompared = "Its rows can't be compared with the project's personal columns."
        if not isinstance(selected.stored, DbtPartition):
            reason = f"{uncompared} {as_sentence(selected.stored.unreadable_reason)} {rebuild}."
            return reason if keys.common or keys.by_node else ""
        try:
            found = selected.stored.table.find_copies(permitted, keys)
        except EngineFailedError as exc:
            return f"{uncompared} {as_sentence(str(exc))} {rebuild}."
        # A permit that lists its columns doesn't show their classes.
        own = self.traced.get(selected.asset.name)
        personal = own.personal if own is not None and permitted.export is None else ()
        copies = {name: reason for name, reason in found.items() if name not in personal}
        if not copies:
            return ""
        reason = f"Its column {format_copies(copies)}, which its current code doesn't explain. {rebuild}."
        if permitted.export is not None:
            return reason
        return f"{reason} To keep the values, declare `meta: {{comity: {{data_class: personal}}}}` for the column."

    def explain(self, selected: SelectedPartition) -> str:
        """Return why a partition can't be adopted, or an empty string. A reader may have transformed a copy."""
        name = selected.asset.name
        if reason := self._reasons.get(name):
            return reason
        failed = {each for each, reason in self._reasons.items() if reason}
        if failed and (upstream := failed.intersection(self._list_ancestors(name))):
            return (
                f"It depends on {min(upstream)}, which may have personal values without their class. Materialize"
                " both again."
            )
        return ""

    def _list_ancestors(self, name: str) -> list[str]:
        return list_with_ancestors(self._project, self._project.parents.get(name, ()))


def _describe_rebuild(model: ModelAsset) -> str:
    config = model.node.get("config", {})
    if config.get("materialized") == "snapshot" or config.get("full_refresh") is False:
        return "Correct its rows or drop its table before you materialize the asset again"
    if config.get("materialized") == "incremental":
        return "Materialize the asset again with --full-refresh"
    return "Materialize the asset again"

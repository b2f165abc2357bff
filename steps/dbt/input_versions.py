"""Determines which version of each input a dbt command reads, and refuses a table that no record describes.

A step gets its permit for the latest versions, before dbt has chosen a target. With another target, the models read the
versions that were last built there, and their records must cite those instead.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from comity.libraries.sql_tracing.dbt_manifest import list_direct_inputs
from comity.node.client import CodedReason, InputSpec
from comity.node.client.relation_schemas import InputRelation
from comity.node.client.stored_data_schemas import BLOCKING_GAPS, Relation
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.steps.dbt.altered_inputs import require_unaltered_inputs
from comity.steps.dbt.changed_views import (
    describe_changed_view,
    explain_unadoptable_view,
    list_read_views,
    measure_changed_views,
)
from comity.steps.dbt.concurrent_writes import ConcurrentWrites
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.named_tables import NamedTables
from comity.steps.dbt.plan import DbtPlan
from comity.steps.dbt.record_comparison import Comparison, compare_with_record
from comity.steps.dbt.relation_content import hash_model_table
from comity.steps.dbt.relation_rules import describe_changed_table, describe_other_relation
from comity.steps.dbt.relations import (
    identify_relation,
    is_reachable,
    iter_read_relations,
    point_node_at,
    resolve_attached_relation,
)
from comity.steps.dbt.shared_logs import SharedLogs
from comity.steps.dbt.view_records import has_rebuilt_source, is_recorded_view, list_source_names
from comity.steps.tables.formats import UnwritableError, build_unwritable_error


class InputVersions:
    """The versions that one dbt command reads. dbt calls this class from several threads."""

    def __init__(self, plan: DbtPlan, manifest: Any) -> None:
        self._plan = plan
        self._manifest = manifest
        self._lock = threading.Lock()
        self._earlier: dict[str, list[InputSpec]] | None = None
        self._digests: dict[str, str] = {}
        self.concurrent_writes = ConcurrentWrites(plan, manifest)
        self._comparisons: dict[str, Comparison] = {}
        self._tables = NamedTables(plan, manifest)
        self._logs = SharedLogs(manifest, self._tables)
        self._ids = {name: key for key, name in plan.names.items()}

    def list_earlier_versions(self) -> list[InputSpec]:
        with self._lock:
            return [spec for specs in (self._earlier or {}).values() for spec in specs]

    def check_parents(self, model: DbtModel) -> dict[str, str]:
        """Return a warning for each parent of which a model reads an earlier version, keyed by the parent's ID.

        Raises:
            `UnwritableError`: if no record describes a table that the model reads.
        """
        self._tables.require_declared(model)
        warnings: dict[str, str] = {}
        permitted = self._plan.models.get(model.id)
        is_exported = permitted is not None and permitted.export is not None
        for parent, relation, is_deferred in iter_read_relations(model.adapter, self._manifest, model.node):
            if is_deferred and parent in self._plan.models:
                problem = f"dbt would defer to {relation.name} instead of reading the {parent} that this step builds."
                raise build_unwritable_error("relation_mismatch", problem, "Run dbt without --defer.")
            if parent in self._plan.relations.hook_targets and self._logs.is_unread_by_model(model, parent):
                continue
            self._require_latest_build(parent, relation, is_exported=is_exported)
            self._require_recorded_partitions(model.adapter, parent)
            for recorded in self._plan.inputs.get(parent, ()):
                if not recorded.is_elsewhere(
                    resolve_attached_relation(model.adapter, relation, recorded.relation)
                ):
                    self._require_recorded_rows(
                        model.adapter, parent, relation, recorded, is_exported=is_exported
                    )
                    continue
                problem = describe_other_relation(recorded, relation)
                if is_deferred and not self._plan.is_preview:
                    fix = "dbt would defer to the second table. Run dbt without --defer, or in a preview."
                    raise build_unwritable_error("relation_mismatch", problem, fix)
                generation = recorded.find_generation(relation)
                if not generation and not self._is_copy(model, parent, relation, recorded):
                    fix = f"Build {recorded.asset} with this target, or select it in the same run."
                    if self._plan.is_preview and not is_deferred:
                        fix += " If the table is an outdated clone, clone it with --full-refresh, or use --favor-state."
                    raise build_unwritable_error(
                        "relation_mismatch",
                        f"{problem} This model reads the second table, which has no equivalent record.",
                        fix,
                    )
                if generation not in (0, recorded.generation):
                    warnings[parent] = (
                        f"{problem} {model.alias} therefore reads the earlier version {generation}."
                    )
            if parent in warnings:
                self._remember_earlier_versions(model, parent, relation)
            if not is_deferred:
                self._require_recorded_sources(model.adapter, parent, is_exported=is_exported)
        self.require_unaltered_parents(model)
        return warnings

    def _require_latest_build(self, parent: str, relation: Relation, *, is_exported: bool) -> None:
        """Refuse a table if another partition, or a build without partitions, has superseded the cited versions."""
        records = self._plan.inputs.get(parent)
        if not records or self._plan.is_preview or (self._plan.is_waived and not is_exported):
            return
        if all(each.is_superseded and not each.is_elsewhere(relation) for each in records):
            asset = records[0].asset
            how = "by partition"
            fix = f"Select {asset} in the same run."
            if partition := records[-1].partition:
                how = "without partitions, or with new column classes in another partition,"
                fix = f"Materialize its partition {partition} again."
            problem = f"{asset}, or a table behind it, has been built {how} since its record."
            raise build_unwritable_error("content_changed", problem, fix)

    def _require_recorded_partitions(self, adapter: Any, parent: str) -> None:
        """Refuse a parent if it is, or shows, a partitioned table that has changed since its last recorded build."""
        records = self._plan.inputs.get(parent)
        if not records or self._plan.is_preview:
            return
        for table in records[0].hashed_tables:
            node = self._manifest.nodes.get(self._ids.get(table.asset, ""))
            if node is None or node.unique_id in self._plan.models:
                continue
            relation = identify_relation(adapter, node)
            if not relation.is_same(table.build.relation):
                continue
            if self._hash_table(adapter, node, relation) not in ("", table.build.table_digest):
                raise UnwritableError(
                    CodedReason("content_changed", message=describe_changed_table(table.asset))
                )
            self.concurrent_writes.remember(node.unique_id, relation, table.build.table_digest)

    def require_unaltered_parents(self, model: DbtModel) -> None:
        """Raise `UnwritableError` if a hook in this step has changed a table that a model reads, even through views."""
        permitted = self._plan.models.get(model.id)
        if self._manifest is None or (
            self._plan.is_waived and not (permitted and permitted.export is not None)
        ):
            return
        tables = set(model.parents).union(*map(self._list_view_sources, model.parents))
        require_unaltered_inputs(
            model, self._plan, self._manifest, tables, partial(self._logs.is_unread_by_model, model)
        )

    def require_undisturbed_parents(self, model: DbtModel) -> None:
        """Raise `UnwritableError` if another process has changed a table that a built model reads."""
        if self._manifest is not None:
            tables = set(model.parents).union(*map(self._list_view_sources, model.parents))
            self.concurrent_writes.require_unchanged(model, tables)

    def list_recordable_views(self, adapter: Any, views: Iterable[str]) -> list[str]:
        """Omit the views that a new record would misdescribe. `check_parents` refuses their readers."""
        recordable = list[str]()
        for view in views:
            with suppress(UnwritableError):
                self._require_recorded_sources(adapter, view, is_exported=False)
                recordable.append(view)
        return recordable

    def predict_start(self, model: DbtModel) -> None:
        """In audit mode, raise `UnwritableError` if a model's inputs would be refused before any of them is read."""
        if self._manifest is None:
            return
        self._tables.require_declared(model)
        for parent, relation, _ in iter_read_relations(model.adapter, self._manifest, model.node):
            node = self._manifest.nodes.get(parent)
            if node is None or parent in self._plan.models:
                continue
            if rebuilt := sorted(self._list_view_sources(parent) & self._plan.models.keys()):
                source = self._manifest.nodes[rebuilt[0]].name
                problem = f"{node.name} is a view, and this step rematerializes its source {source}."
                fix = f"Select {node.name} and any intermediate views in the same run."
                raise build_unwritable_error("content_changed", problem, fix)
            for recorded in self._plan.inputs.get(parent, ()):
                if BLOCKING_GAPS.isdisjoint(recorded.gaps) or has_rebuilt_source(recorded):
                    continue
                if not recorded.digest or self._hash_table(model.adapter, node, relation) != recorded.digest:
                    problem = f"{recorded.asset} may have changed since its record."
                    raise build_unwritable_error(
                        "content_changed", problem, f"Select {recorded.asset} in the same run."
                    )
        views = list_read_views(self._plan, self._manifest, model.adapter, [model.id])
        for changed in measure_changed_views(self._plan, self._manifest, model.adapter, views):
            inputs = self._plan.inputs.get(changed.model)
            recorded = inputs[0] if inputs else self._plan.view_records[self._plan.names[changed.model]]
            if reason := explain_unadoptable_view(recorded, changed):
                raise UnwritableError(describe_changed_view(recorded.asset, reason))

    def _list_view_sources(self, unique_id: str) -> set[str]:
        """Return the nodes that a view reads, directly or through other views. The set is empty for a table."""
        sources = set[str]()
        pending = [unique_id]
        while pending:
            node = self._manifest.nodes.get(pending.pop())
            if node is not None and node.config.materialized in ("view", "ephemeral"):
                parents = set(node.depends_on.nodes) - sources
                sources |= parents
                pending += parents
        return sources

    def _require_recorded_sources(self, adapter: Any, view: str, *, is_exported: bool) -> None:
        """Require the same evidence for each model behind a view as for a direct read. A table has no such models."""
        for key, recorded in self._iter_records_behind(view):
            relation = identify_relation(adapter, self._manifest.nodes[key])
            if recorded.is_elsewhere(relation):
                continue
            if key in self._plan.relations.hook_targets and self._logs.is_unread_by_view(adapter, view, key):
                continue
            if not is_recorded_view(recorded):
                self._require_recorded_rows(adapter, key, relation, recorded, is_exported=is_exported)
            elif (is_exported or not self._plan.is_waived) and self._has_other_query(adapter, key, recorded):
                problem = f"The view {recorded.asset} no longer has its recorded query."
                raise build_unwritable_error(
                    "content_changed",
                    problem,
                    f"Select {recorded.asset} and any views of it in the same run.",
                )

    def _iter_records_behind(self, view: str) -> Iterator[tuple[str, InputRelation]]:
        """Yield the ID and record of each model whose rows a view shows, and that the step doesn't build."""
        if self._plan.is_preview:
            return
        keys = [view]
        for key in keys:
            node = self._manifest.nodes.get(key)
            if node is None:
                continue
            sources = set[str]()
            recorded = self._plan.view_records.get(self._plan.names.get(key, ""))
            recorded = recorded or next(iter(self._plan.inputs.get(key, ())), None)
            # The project describes only the views that this step builds.
            if key in self._plan.models:
                if node.config.materialized == "view":
                    sources.update(list_direct_inputs(self._manifest.flat_graph, key))
            elif recorded is not None:
                sources.update(self._ids.get(name, "") for name in list_source_names(recorded))
                # An input that was built in audit mode is rebuilt or adopted before its readers are enforced.
                if key != view and not (self._plan.in_audit_mode and "audit_mode" in recorded.gaps):
                    yield key, recorded
            keys.extend(sorted(sources.difference(keys)))

    def _has_other_query(self, adapter: Any, key: str, recorded: InputRelation) -> bool:
        if key not in self._comparisons and recorded.view_definition:
            view = DbtModel(adapter, self._manifest.nodes[key], {})
            self._comparisons[key] = compare_with_record(view, recorded)
        return self._comparisons.get(key) == "changed"

    def _require_recorded_rows(
        self, adapter: Any, parent: str, relation: Relation, recorded: InputRelation, *, is_exported: bool
    ) -> None:
        """Refuse a changed table. A waiver covers only an internal model that reads an unfiltered one."""
        node = self._manifest.nodes.get(parent)
        is_comparable = recorded.digest and recorded.relation is not None
        if node is None or not is_comparable or parent in self._plan.models or self._plan.is_preview:
            return
        is_filtered = any(restriction.code in LIST_FILTERS for restriction in recorded.restrictions)
        is_waived = self._plan.is_waived and not is_exported
        # A view's rows change with its sources.
        if not is_filtered and (is_recorded_view(recorded) or is_waived):
            return
        if self._hash_table(adapter, node, relation) not in ("", recorded.digest):
            risk = "people whom its list excludes" if is_filtered else "data that its record doesn't describe"
            problem = f"{recorded.asset} no longer matches its record, so it may contain {risk}."
            fix = f"Select {recorded.asset} and any views of it in the same run."
            if parent in self._plan.relations.hook_written:
                fix += " Another node's hook or Python code has written it. If that is intended, move the statement"
                fix += f" into the `post_hook` of {node.name}."
            raise build_unwritable_error("content_changed", problem, fix)
        if self._digests.get(relation.key) == recorded.digest:
            self.concurrent_writes.remember(parent, relation, recorded.digest)

    def _remember_earlier_versions(self, model: DbtModel, parent: str, relation: Relation) -> None:
        with self._lock:
            if self._earlier is None:
                # Each change costs a new decision, so also resolve the inputs of later models, unless dbt may defer.
                nodes = filter(None, map(self._manifest.nodes.get, self._plan.inputs))
                self._earlier = {
                    node.unique_id: self._list_versions_in(
                        node.unique_id, identify_relation(model.adapter, node)
                    )
                    for node in nodes
                    if not getattr(node, "defer_relation", None)
                }
            self._earlier[parent] = self._list_versions_in(parent, relation)

    def _list_versions_in(self, parent: str, relation: Relation) -> list[InputSpec]:
        return [
            InputSpec(recorded.asset, recorded.partition, generation=generation)
            for recorded in self._plan.inputs[parent]
            if (generation := recorded.find_generation(relation)) not in (0, recorded.generation)
        ]

    def _is_copy(self, model: DbtModel, parent: str, relation: Relation, recorded: InputRelation) -> bool:
        """Check whether a hash shows that a parent's table contains its latest version, as it does after a clone."""
        node = self._manifest.nodes[parent]
        adapter = model.adapter
        if recorded.digest and self._hash_table(adapter, node, relation) == recorded.digest:
            return True
        if not self._plan.is_preview or recorded.relation is None:
            return False
        # Either dbt fails, or a macro redirects the preview's references to production.
        if DbtModel(adapter, point_node_at(node, relation), {}).get_relation() is None:
            return True
        # A view's rows change with its sources, and some records have no hash, so compare with the recorded table.
        is_comparable = not recorded.digest or node.config.materialized == "view"
        if not (is_comparable and is_reachable(adapter, relation, recorded.relation)):
            return False
        digest = self._hash_table(adapter, node, relation)
        return bool(digest) and digest == self._hash_table(adapter, node, recorded.relation)

    def _hash_table(self, adapter: Any, node: Any, relation: Relation) -> str:
        if relation.key not in self._digests:
            content = hash_model_table(DbtModel(adapter, point_node_at(node, relation), {}))
            self._digests |= {relation.key: content.digest} if content else {}
        return self._digests.get(relation.key, "")

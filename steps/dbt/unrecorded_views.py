"""Drops an export view if a build has replaced its query, or that of a view behind it, and has left no record.

`steps/dbt/exposed_views.py` learns from records which tables an export view shows. An unrecorded query may read other
tables, whose later builds nothing would check, so it doesn't matter whether the export's current rows are harmless.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterator
from typing import Any

from comity.node.client.relation_schemas import UntracedBuild
from comity.steps.dbt.exposed_views import ExposedViews, drop_export_view
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan
from comity.steps.dbt.stored_views import digest_stored_definition


class UnrecordedViews:
    """The check of one dbt process. The node remembers each build until its record, in case the process is killed."""

    def __init__(self, plan: DbtPlan, manifest: Any, exposed: ExposedViews) -> None:
        self._plan = plan
        self._manifest = manifest
        self._exposed = exposed
        self._started = set[str]()

    def start_build(self, model: DbtModel) -> UntracedBuild | None:
        """Describe a build for the node, if it is of a view that is an export, or that an export shows."""
        is_exposed = self._is_export(model) or self._exposed.is_shown(model)
        if model.materialized != "view" or self._plan.is_preview or not is_exposed:
            return None
        self._started.add(model.id)
        return UntracedBuild(secrets.token_hex(8), view=model.relation)

    def forget_rejected_build(self, model: DbtModel) -> None:
        self._started.discard(model.id)

    def drop_exports(self, adapter: Any, except_models: Collection[str] = ()) -> Iterator[str]:
        """Drop the export views that depend on an unrecorded query, and yield a warning for each."""
        earlier = self._plan.relations.unrecorded_views
        keys = self._started.union(key for key, name in self._plan.names.items() if name in earlier)
        for key in sorted(keys.difference(except_models)):
            if self._manifest is None or key not in self._manifest.nodes:
                continue
            with adapter.connection_named("comity"):
                model = DbtModel(adapter, self._manifest.nodes[key], {})
                if not self._has_unrecorded_query(model):
                    continue
                exports = self._exposed.list_enforced_views(model)
                if self._is_export(model):
                    exports.append(model)
                for export in filter(_exists, exports):
                    problem = f"A build of the view {model.node.name} has left a query that has no record."
                    yield f"{problem} {drop_export_view(export)}"

    def _is_export(self, model: DbtModel) -> bool:
        return self._plan.roles.get(model.id) == "export"

    def _has_unrecorded_query(self, model: DbtModel) -> bool:
        name = self._plan.names.get(model.id, "")
        relations = self._plan.relations.unrecorded_views.get(name, ())
        if model.id not in self._started and not any(map(model.relation.is_same, relations)):
            return False
        # Other warehouses' stored queries aren't read.
        if not model.is_local:
            return getattr(model.get_relation(), "type", "") != "table"
        recorded = self._plan.view_records.get(name)
        with model.read_committed_state():
            return digest_stored_definition(model) not in ("", recorded.view_definition if recorded else "")


def _exists(view: DbtModel) -> bool:
    # dbt's cache doesn't show what a failed build has created or dropped.
    with view.read_committed_state():
        return bool(view.find_table_columns(view.stored_rows))

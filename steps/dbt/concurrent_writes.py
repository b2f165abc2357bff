"""Notices that another process, such as plain dbt, has changed a model's input while a dbt command was running.

This concerns only PostgreSQL. DuckDB admits one process at a time, and other warehouses' internal tables have no hash.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from comity.node.client.stored_data_schemas import Relation
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan, ModelResultsFile
from comity.steps.dbt.relation_content import hash_model_table
from comity.steps.dbt.relations import point_node_at
from comity.steps.dbt.stored_views import read_view_definition
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.tables.formats import build_unwritable_error


@dataclass(frozen=True, slots=True)
class _Table:
    """A table's recorded content, and its `read_stamp` with that content if that is known."""

    relation: Relation
    digest: str
    stamp: str = ""


class ConcurrentWrites:
    """The check of one dbt process. dbt's threads can share an instance."""

    def __init__(self, plan: DbtPlan, manifest: Any) -> None:
        self._plan = plan
        self._manifest = manifest
        self._tables: dict[str, _Table] = {}

    def remember(self, key: str, relation: Relation, digest: str, stamp: str = "") -> None:
        """Save the digest of a table that has just been built, or compared with its record."""
        known = self._tables.get(key)
        if known is None or (known.relation, known.digest) != (relation, digest):
            self._tables[key] = _Table(relation, digest, stamp)

    def require_unchanged(self, model: DbtModel, tables: Iterable[str]) -> None:
        """Raise `UnwritableError` if a table that a built model reads no longer has the rows of its record."""
        if model.dialect != "postgres" or self._plan.is_preview:
            return
        permitted = self._plan.models[model.id]
        is_protected = (
            permitted.export is not None or permitted.asset in self._plan.relations.filtered_outputs
        )
        if self._plan.is_waived and not is_protected:
            return

        # `steps/dbt/altered_inputs.py` checks the tables that this project's hooks write.
        results = ModelResultsFile(Path(self._plan.results))
        keys = set(tables).difference(results.read_hook_writes(), self._plan.relations.hook_targets)

        # An earlier command of the step may have built a table, possibly with another target.
        earlier = {key for key in keys if key in self._plan.models and key not in self._tables}
        for key, result in results.read_latest().items() if earlier else ():
            if key in earlier and (build := result.build) and build.relation.target == model.relation.target:
                self.remember(key, build.relation, build.table_digest or result.digest)

        for key in sorted(keys):
            if key in self._tables and self._has_changed(model.adapter, key):
                problem = (
                    f"{self._manifest.nodes[key].name} has changed during this command, so no record describes the rows"
                    " that this model may have read."
                )
                fix = f"Once the other writer has ended, build with `--select +{model.node.name} --full-refresh`."
                raise build_unwritable_error("content_changed", problem, fix)

    def _has_changed(self, adapter: Any, key: str) -> bool:
        known = self._tables[key]
        node = self._manifest.nodes[key]
        # A view's rows change with its sources.
        if not known.digest or node.config.materialized == "view":
            return False
        table = DbtModel(adapter, point_node_at(node, known.relation), {})
        stamp = read_stamp(table)
        if stamp and stamp == known.stamp:
            return False
        with table.read_committed_state():
            if read_view_definition(table):
                return False
        content = hash_model_table(table)
        if content is None or content.digest != known.digest:
            return True
        self._tables[key] = replace(known, stamp=stamp)
        return False


def read_stamp(table: DbtModel) -> str:
    """Return a value that changes with any write to a PostgreSQL table, and is much faster to compute than a hash."""
    if table.dialect != "postgres":
        return ""
    # Each row has the ID of the transaction that wrote it.
    query = f"select count(*) || ':' || coalesce(sum(xmin::text::bigint), 0) from {table.name}"
    with (
        suppress(EngineFailedError),
        table.engine.translate_errors(f"Cannot read {table.name}"),
        table.read_committed_state(),
    ):
        return str(table.engine.fetch_first_column(query)[0])
    return ""

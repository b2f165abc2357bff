"""Finds the unselected views whose rows no longer match their records, and decides whether they can be adopted.

Loading a source outside Comity creates no version, but changes the rows of the views over it. A model that reads such a
view must not cite the view's old record, so the step first records the view again (see `steps/dbt/view_adoption.py`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from comity.libraries.sql_tracing.dbt_manifest import list_direct_inputs
from comity.node.client import CodedReason
from comity.node.client.relation_schemas import InputRelation
from comity.node.client.stored_data_schemas import RelationBuild
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan, ModelResult
from comity.steps.dbt.relation_content import hash_model_table
from comity.steps.engines.engine_base import EngineFailedError


def digest_view_definition(model: DbtModel) -> str:
    """Return a digest of the query that DuckDB or PostgreSQL stores for a view, or `""` if that is unknown."""
    if model.materialized != "view" or not model.is_local:
        return ""
    engine = model.engine
    if model.dialect == "postgres":
        query = f"select pg_get_viewdef(to_regclass({engine.quote_literal(model.name)}))"
    else:
        names = ", ".join(f"lower({engine.quote_literal(name)})" for name in model.catalog_name)
        columns = "lower(database_name), lower(schema_name), lower(view_name)"
        query = f"select sql from duckdb_views() where ({columns}) = ({names})"
    with suppress(EngineFailedError), engine.translate_errors(f"Cannot read {model.name}"):
        for (definition,) in engine.run(query):
            return hashlib.sha256(definition.encode()).hexdigest() if definition else ""
    return ""


def list_read_views(plan: DbtPlan, manifest: Any, readers: Iterable[str]) -> list[str]:
    """Return the views that some models read, and that the step doesn't build."""
    # A preview's views may be production's, which only production may record.
    if plan.is_preview or not plan.inputs:
        return []
    parents = set[str]()
    for reader in readers:
        parents.update(list_direct_inputs(manifest.flat_graph, reader))
    nodes = filter(None, map(manifest.nodes.get, sorted(parents & plan.inputs.keys())))
    return [node.unique_id for node in nodes if node.config.materialized == "view"]


def measure_changed_view(plan: DbtPlan, view: DbtModel) -> ModelResult | None:
    """Return a view's current content if it differs from its record. The view must have an open connection."""
    recorded = plan.inputs[view.id][0]
    # A record without a hash or a row count says nothing about the rows, and reading such a view may have side effects.
    if not (recorded.digest or recorded.rows) or recorded.is_elsewhere(view.relation):
        return None
    content = hash_model_table(view, should_hash=bool(recorded.digest))
    if content is None:
        return None
    is_same = content.digest == recorded.digest if recorded.digest else content.rows == recorded.rows
    if is_same:
        return None
    with view.read_committed_state():
        definition = digest_view_definition(view)
    untraced_keys = plan.relations.untraced_keys.get(view.id)
    build = RelationBuild(view.relation, view.id, untraced_keys=untraced_keys, view_definition=definition)
    return replace(ModelResult.from_content(view.id, content), dataset=view.dataset, build=build)


def explain_unadoptable_view(recorded: InputRelation, measured: ModelResult) -> str:
    """Explain why only a build can record a changed view, or return an empty string if it can be adopted."""
    if recorded.is_protected or recorded.restrictions:
        return "Only a build can check that its rules still hold."
    if recorded.gaps:
        return "It may have been written since that record, or one of its sources has a newer version."
    if measured.build is None or not recorded.view_definition:
        return "Comity can't tell whether it still has the recorded query."
    if measured.build.view_definition != recorded.view_definition or measured.columns != recorded.columns:
        return "Its query or its columns have changed too."
    return ""


def describe_changed_view(name: str, reason: str) -> CodedReason:
    message = (
        f"{name} is a view whose rows no longer match its record. {reason} Select {name} and any intermediate views"
        " in the same run."
    )
    return CodedReason("content_changed", message=message)

"""Finds the unselected views whose rows no longer match their records, and decides whether they can be adopted.

A view's rows change if its source is rebuilt, or loaded outside Comity. A model that reads such a view must not cite
the view's old record, so the step first records the view again (see `steps/dbt/view_adoption.py`).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from comity.libraries.sql_tracing.dbt_manifest import list_direct_inputs, read_dbt_columns
from comity.node.client import CodedReason, ColumnAnnotationSpec
from comity.node.client.relation_schemas import InputRelation
from comity.node.client.step_schemas import replace_column_sources
from comity.node.client.stored_data_schemas import RelationBuild
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.model_tracer import ModelTracer
from comity.steps.dbt.plan import DbtPlan, ModelResult
from comity.steps.dbt.relation_content import hash_model_table
from comity.steps.dbt.stored_views import digest_stored_definition, trace_stored_query
from comity.steps.dbt.view_records import has_rebuilt_source, is_recorded_view, list_source_names
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion


def list_read_views(plan: DbtPlan, manifest: Any, adapter: Any, readers: Iterable[str]) -> list[str]:
    """Return the views that some models read, and that the step doesn't build. The adapter must have a connection."""
    # A preview's views may be production's, which only production may record.
    if plan.is_preview or not plan.inputs:
        return []
    parents = set[str]()
    for reader in readers:
        parents.update(list_direct_inputs(manifest.flat_graph, reader))
    views = list[str]()
    for node in filter(None, map(manifest.nodes.get, sorted(parents & plan.inputs.keys()))):
        recorded = plan.inputs[node.unique_id][0]
        is_view = node.config.materialized == "view" or is_recorded_view(recorded)
        # A custom materialization can create a view too.
        if not is_view and recorded.digest:
            is_view = getattr(DbtModel(adapter, node, {}).get_relation(), "type", "") == "view"
        if is_view:
            views.append(node.unique_id)
    return views


def measure_changed_views(
    plan: DbtPlan, manifest: Any, adapter: Any, keys: Iterable[str]
) -> list[ModelResult]:
    """Return the content of the views that differ from their records, each after the outdated views that it reads.

    The adapter must have an open connection.
    """
    ids = {name: key for key, name in plan.names.items() if key in manifest.nodes}
    changed = dict[str, ModelResult]()

    def add_outdated_sources(reader: InputRelation) -> None:
        for name in list_source_names(reader):
            source = plan.view_records.get(name)
            if source and name in ids and ids[name] not in changed and has_rebuilt_source(source):
                add_outdated_sources(source)
                changed[ids[name]] = _describe_view(plan, manifest, *measure(ids[name], source))

    def measure(key: str, recorded: InputRelation) -> tuple[DbtModel, MeasuredVersion | None]:
        view = DbtModel(adapter, manifest.nodes[key], {})
        if recorded.is_elsewhere(view.relation):
            return view, None
        return view, hash_model_table(view, should_hash=bool(recorded.digest))

    for key in keys:
        recorded = plan.inputs[key][0]
        # A record without a hash or a row count says nothing about the rows, and a read may have side effects.
        if key in changed or not (recorded.digest or recorded.rows):
            continue
        view, content = measure(key, recorded)
        if content is None:
            # The node has accepted an outdated record only because the step promised to compare its hash.
            is_same = not has_rebuilt_source(recorded)
        else:
            is_same = content.digest == recorded.digest if recorded.digest else content.rows == recorded.rows
        if not is_same:
            add_outdated_sources(recorded)
            changed[key] = _describe_view(plan, manifest, view, content)
    return list(changed.values())


def _describe_view(
    plan: DbtPlan, manifest: Any, view: DbtModel, content: MeasuredVersion | None
) -> ModelResult:
    """Describe a view for its new record. The result has no `build` if the view couldn't be measured."""
    if content is None:
        return ModelResult.from_content(view.id, UNBOUND)
    with view.read_committed_state():
        definition = digest_stored_definition(view)
        traced = trace_stored_query(view, list(content.columns))
    sources = ModelTracer(plan, manifest).describe(view, traced).columns if traced else []
    declared = read_dbt_columns(manifest.flat_graph, view.id, with_sources=False).classes
    classes = [ColumnAnnotationSpec(name, [declared[name]]) for name in declared]
    untraced_keys = plan.relations.untraced_keys.get(view.id)
    return replace(
        ModelResult.from_content(view.id, content),
        dataset=view.dataset,
        build=RelationBuild(view.relation, view.id, untraced_keys=untraced_keys, view_definition=definition),
        column_notes=replace_column_sources(classes, sources),
    )


def explain_unadoptable_view(recorded: InputRelation, measured: ModelResult) -> str:
    """Explain why only a build can record a changed view, or return an empty string if measuring it is enough."""
    # A record that lists the sources' new versions inherits their rules and classes, which an adoption can't.
    cites_sources = has_rebuilt_source(recorded)
    if not cites_sources and (recorded.is_protected or recorded.restrictions):
        return "Only a build can check that its rules still hold."
    if not cites_sources and recorded.gaps:
        return "It may have been written since that record, or one of its sources has a newer version."
    if measured.build is None:
        return "Comity can't read it. It may have been dropped along with a table behind it."
    if not recorded.view_definition:
        return "Comity can't tell whether it still has the recorded query."
    has_columns = cites_sources or measured.columns == recorded.columns
    if measured.build.view_definition != recorded.view_definition or not has_columns:
        return "Its query or its columns have changed too."
    return ""


def describe_changed_view(name: str, reason: str) -> CodedReason:
    message = (
        f"{name} is a view whose rows no longer match its record. {reason} Select {name} and any intermediate views"
        " in the same run."
    )
    return CodedReason("content_changed", message=message)

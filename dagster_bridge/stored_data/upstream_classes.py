"""Propagates column classes through a project's asset graph, for data that no governed step wrote.

An adopted version lists no upstream assets, so the voters can't propagate their classes. Its intent instead states the
classes that its columns would inherit by name, or through dbt's SQL or Dagster's column lineage.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TypeAlias

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import ASSET_KEY, get_asset_id_from_graph
from comity.dagster_bridge.introspection.column_facts import build_column_annotations, is_traced_from_sql
from comity.dagster_bridge.introspection.internals import AssetGraph
from comity.dagster_bridge.stored_data.project import SelectedAsset, SelectedPartition, StoredProject
from comity.node.client import ColumnAnnotationSpec, NodeClient
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.node.sql_tracing.columns import ALL_COLUMNS
from comity.protocol.decision_inputs.column_classes import (
    PLAIN,
    WILDCARD,
    compute_column_key,
    compute_matching_keys,
    compute_policy_column_key,
)
from comity.protocol.serialization.name_escaping import escape_column_name

_ClassesByColumn: TypeAlias = defaultdict[str, set[str]]


@dataclass(frozen=True, slots=True)
class UpstreamClasses:
    """An asset's column annotations, including the inherited classes, and whether any upstream column has a class."""

    notes: list[ColumnAnnotationSpec]
    has_classified_source: bool
    is_untraced: bool
    """Whether a column may be a copy of a classified upstream column that neither SQL nor column lineage reveals."""
    problem: str
    """Why an intent can't state the inherited classes, or an empty string if it can."""


def add_upstream_classes(
    project: StoredProject, partitions: Iterable[SelectedPartition], *, is_observed: bool = False
) -> dict[dg.AssetKey, UpstreamClasses]:
    """Add the inherited classes to the annotations of the partitions' assets, and return what the trace found.

    `is_observed` means that governed steps wrote the data, and so read upstream columns only after they were masked.
    """
    columns, assets, has_new_columns = (
        defaultdict[dg.AssetKey, set[str]](set),
        set[SelectedAsset](),
        set[dg.AssetKey](),
    )
    for selected in partitions:
        stored, recorded = selected.stored.columns, {name.casefold() for name in selected.record.columns}
        assets.add(selected.asset)
        columns[selected.asset.key].update(stored)
        if recorded and any(name.casefold() not in recorded for name in stored):
            has_new_columns.add(selected.asset.key)
    traced = _trace_upstream_classes(project.graph, project.client, columns, is_observed=is_observed)
    for asset in assets:
        if upstream := traced.get(asset.key):
            asset.notes = upstream.notes
            # Somebody may have added the column by hand, in which case the asset's SQL says nothing about it.
            if asset.key in has_new_columns and upstream.has_classified_source:
                traced[asset.key] = replace(upstream, is_untraced=True)
    return traced


def _trace_upstream_classes(
    graph: AssetGraph,
    client: NodeClient,
    columns: Mapping[dg.AssetKey, Collection[str]],
    *,
    is_observed: bool,
) -> dict[dg.AssetKey, UpstreamClasses]:
    """Return the classes of the given assets that have upstream assets, and of those upstream assets.

    Args:
        columns: the columns of each asset to adopt. If they are unknown, the collection is empty, and the asset is
            assumed to have all of the classified columns of its sources.
    """
    passed_on: dict[dg.AssetKey, _ClassesByColumn] = {}
    result: dict[dg.AssetKey, UpstreamClasses] = {}
    for key in _list_with_ancestors(graph, [key for key in columns if graph.get(key).parent_keys]):
        node, known = graph.get(key), set(columns.get(key, ()))
        notes = {note.name: note for note in build_column_annotations(node.metadata)}
        declared = set(notes)
        parents = [parent for parent in node.parent_keys if parent in passed_on]
        classes = _inherit_classes([passed_on[parent] for parent in parents], known, notes.values())
        names = sorted(name for name in classes if name in known or not name.startswith(WILDCARD))
        found = client.find_column_classes(ColumnClassesRequest(get_asset_id_from_graph(graph, key), names))
        problem = ""
        for name in sorted(classes.keys() - found.plain):
            note = notes.get(name, ColumnAnnotationSpec(name))
            if missing := classes[name].difference(found.assigned.get(name, ()), note.classes):
                notes[name] = ColumnAnnotationSpec(name, sorted(missing.union(note.classes)), note.sources)
                if found.must_hide_sources or (not known and name.startswith(WILDCARD)):
                    problem = (
                        f"It may contain {name}, which has the class {min(missing)} upstream. Either assign that"
                        " class in each policy's entry for this asset, or materialize the asset again."
                    )
        # Pass on the classes of `plain` columns too. A policy lists a masked column as plain, but existing data may
        # have been derived from it before it was masked.
        for name, more in found.classes.items():
            if not known or name in known or not name.startswith(WILDCARD):
                classes[name].update(more)
        cleared = found.plain if is_observed else ()
        passed_on[key] = defaultdict(
            set, {name: labels for name, labels in classes.items() if labels and name not in cleared}
        )
        has_classified_source = any(
            passed_on[parent] or result[parent].has_classified_source for parent in parents
        )
        explained = {*declared, *found.plain, *found.assigned}
        is_traced = is_traced_from_sql(node.metadata) or (bool(known) and known <= explained)
        result[key] = UpstreamClasses(
            list(notes.values()), has_classified_source, has_classified_source and not is_traced, problem
        )
    return result


def _list_with_ancestors(graph: AssetGraph, keys: Iterable[dg.AssetKey]) -> list[dg.AssetKey]:
    """List assets and this organization's assets upstream of them, with sources before their readers."""
    found, pending = set[dg.AssetKey](), list(keys)
    while pending:
        key = pending.pop()
        if key not in found and graph.has(key) and ASSET_KEY not in graph.get(key).metadata:
            found.add(key)
            pending += graph.get(key).parent_keys
    return [key for key in graph.toposorted_asset_keys if key in found]


def _inherit_classes(
    parents: Collection[_ClassesByColumn], columns: set[str], notes: Collection[ColumnAnnotationSpec]
) -> _ClassesByColumn:
    """Return the classes that an asset's columns get from its sources and from its own definition."""
    by_key = defaultdict[bytes, set[str]](set)
    for parent in parents:
        for name, labels in parent.items():
            by_key[compute_column_key(escape_column_name(name))] |= labels
            if name.startswith(WILDCARD):
                by_key[compute_policy_column_key(name)] |= labels

    def find_classes(source: str) -> set[str]:
        keys = by_key if source == ALL_COLUMNS else compute_matching_keys(escape_column_name(source))
        return {label for key in keys for label in by_key.get(key, ())}

    classes: _ClassesByColumn = defaultdict(set)
    for name in columns or set[str]().union(*parents):
        classes[name] = find_classes(name)
    for note in notes:
        classes[note.name].update(set(note.classes) - {PLAIN}, *map(find_classes, note.sources))
    return classes

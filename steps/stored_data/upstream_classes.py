"""Propagates column classes through a project's asset graph, for data that no governed step wrote.

An adopted version lists no upstream assets, so the voters can't propagate their classes. Its intent instead states the
classes that its columns would inherit by name, or through dbt's SQL or Dagster's column lineage. For a dbt
model, that includes the lineage that the node remembers from an earlier build.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from graphlib import TopologicalSorter
from typing import TypeAlias

from comity.libraries.sql_tracing.columns import ALL_COLUMNS
from comity.node.client import ColumnAnnotationSpec
from comity.node.client.column_schemas import ColumnClassesRequest, ColumnClassesResponse
from comity.node.client.step_schemas import replace_column_sources
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    PLAIN,
    WILDCARD,
    compute_column_key,
    compute_matching_keys,
    compute_policy_column_key,
)
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.steps.dbt.remembered_lineage import fetch_model_lineage
from comity.steps.stored_data.project import SelectedAsset, SelectedPartition, StoredProject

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
    is_uncompiled: bool
    """Whether only a dbt model's compiled SQL, which the node hasn't seen, would reveal such a copy."""
    personal: frozenset[str]
    """The names and wildcards of the asset's own personal columns."""


def add_upstream_classes(
    project: StoredProject, partitions: Iterable[SelectedPartition], *, is_observed: bool = False
) -> dict[str, UpstreamClasses]:
    """Add the inherited classes to the annotations of the partitions' assets, and return what the trace found.

    `is_observed` means that governed steps wrote the data, and so read upstream columns only after they were masked.
    """
    columns = defaultdict[str, set[str]](set)
    assets = set[SelectedAsset]()
    has_new_columns = set[str]()
    for selected in partitions:
        stored, recorded = selected.stored.columns, {name.casefold() for name in selected.record.columns}
        assets.add(selected.asset)
        columns[selected.asset.name].update(stored)
        if recorded and any(name.casefold() not in recorded for name in stored):
            has_new_columns.add(selected.asset.name)
    traced = _trace_upstream_classes(project, columns, is_observed=is_observed)
    for asset in assets:
        if upstream := traced.get(asset.name):
            asset.notes = upstream.notes
            # Somebody may have added the column by hand, in which case the asset's SQL says nothing about it.
            if asset.name in has_new_columns and upstream.has_classified_source:
                traced[asset.name] = replace(upstream, is_untraced=True)
    return traced


def _trace_upstream_classes(
    project: StoredProject,
    columns: Mapping[str, Collection[str]],
    *,
    is_observed: bool,
) -> dict[str, UpstreamClasses]:
    """Return the classes of the given assets that have upstream assets, and of those upstream assets.

    Args:
        columns: the columns of each asset to adopt. If they are unknown, the collection is empty, and the asset is
            assumed to have all of the classified columns of its sources.
    """
    passed_on: dict[str, _ClassesByColumn] = {}
    result: dict[str, UpstreamClasses] = {}
    keys = list_with_ancestors(project, [key for key in columns if project.parents.get(key)])
    codes = {key: code for key in keys if (code := project.hash_model_code(key))}
    remembered = fetch_model_lineage(project.client, list(codes))
    for key in keys:
        annotations, is_traced_from_sql = project.read_column_lineage(key)
        is_uncompiled = key in codes and not is_traced_from_sql
        if is_uncompiled and key in remembered and remembered[key].code == codes[key]:
            annotations = replace_column_sources(annotations, remembered[key].columns, keeps_sources=True)
            is_uncompiled = False
        known, notes = set(columns.get(key, ())), {note.name: note for note in annotations}
        declared = set(notes)
        parents = [parent for parent in project.parents[key] if parent in passed_on]
        classes = _inherit_classes([passed_on[parent] for parent in parents], known, notes.values())
        names = sorted(name for name in classes if name in known or not name.startswith(WILDCARD))
        found = project.client.find_column_classes(ColumnClassesRequest(key, names))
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
        if key in project.dbt.assets:
            _add_source_classes(classes, annotations, found)
        cleared = found.plain if is_observed else ()
        passed_on[key] = defaultdict(
            set, {name: labels for name, labels in classes.items() if labels and name not in cleared}
        )
        has_classified_source = any(
            passed_on[parent] or result[parent].has_classified_source for parent in parents
        )
        explained = {*declared, *found.plain, *found.assigned}
        is_traced = is_traced_from_sql or (bool(known) and known <= explained)
        result[key] = UpstreamClasses(
            list(notes.values()),
            has_classified_source,
            has_classified_source and not is_traced,
            problem,
            has_classified_source and is_uncompiled,
            frozenset(name for name, labels in classes.items() if PERSONAL in labels),
        )
    return result


def _add_source_classes(
    classes: _ClassesByColumn, notes: Iterable[ColumnAnnotationSpec], found: ColumnClassesResponse
) -> None:
    """Apply a dbt model's policy to the names that it reads, because a source may have no classes of its own."""
    own = defaultdict(set, {name: set(more) for name, more in found.classes.items()})
    derived = [note for note in notes if note.sources and note.name not in found.plain]
    inherited = _inherit_classes([own], set(), derived)
    for note in derived:
        classes[note.name] |= inherited[note.name]


def list_with_ancestors(project: StoredProject, keys: Iterable[str]) -> list[str]:
    """List assets and this organization's assets upstream of them, with sources before their readers."""
    found = dict[str, list[str]]()
    pending = list(keys)
    while pending:
        key = pending.pop()
        if key not in found and project.is_own_asset(key):
            found[key] = [parent for parent in project.parents[key] if parent != key]
            pending += found[key]
    return [key for key in TopologicalSorter(found).static_order() if key in found]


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

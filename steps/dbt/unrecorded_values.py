"""Searches a dbt table whose rows have no record for personal values, before a build keeps them or they are adopted.

The SQL that produced such rows is unknown, and may have read a table that is no longer upstream. They are therefore
compared with the personal columns of all sources and seeds, in addition to its own and those of the models upstream.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from comity.libraries.sql_tracing.columns import ALL_COLUMNS, split_source
from comity.libraries.sql_tracing.dbt_manifest import find_dbt_ancestors, read_dbt_columns
from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.steps.dbt.column_copies import (
    fetch_personal_fields,
    find_copies,
    find_node_table,
    has_key,
    hide_values,
    list_declared_keys,
    list_node_columns,
    list_unclassified_columns,
    open_column,
)
from comity.steps.dbt.hook_sql import list_words
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.personal_keys import PersonalKeys
from comity.steps.dbt.stored_views import trace_stored_query

if TYPE_CHECKING:
    from comity.steps.enforcement.copy_matching import InputColumn

CACHED_ROWS_MAX: Final = 20_000_000
"""The number of values at which the fetched columns are released. Each takes up to 24 bytes."""
"""How DuckDB reports that a source's file doesn't exist. Its exception is the same as for a failed read."""


@dataclass(slots=True)
class _Table:
    """A node's table, and the personal values that have been fetched from it. A missing table has no columns."""

    sql: str = ""
    names: list[str] = field(default_factory=list[str])
    columns: dict[str, InputColumn] = field(default_factory=dict[str, "InputColumn"])
    fields: dict[tuple[str, frozenset[str]], InputColumn | None] = field(
        default_factory=dict[tuple[str, frozenset[str]], "InputColumn | None"]
    )
    """The personal values inside the other columns of a source or seed, by column and personal keys."""

    def count_values(self) -> int:
        return sum(column.row_count for column in (*self.columns.values(), *self.fields.values()) if column)


class UnrecordedValues:
    """The searches of one dbt process, which share the columns that they fetch, and so run one at a time."""

    def __init__(self, manifest: Any) -> None:
        self._manifest = manifest
        self._lock = threading.Lock()
        self._tables: dict[tuple[str, bool], _Table] = {}
        """The table of each node, by its ID and whether it was read as an upstream table."""
        self._lineages: dict[str, dict[str, list[str]]] = {}

    def find_copies(
        self, model: DbtModel, permitted: PermittedOutput, personal_keys: PersonalKeys
    ) -> dict[str, str]:
        """Return a phrase for each allowed column that has a personal column's values but not its class.

        Raises:
            `EngineFailedError` or `UnwritableError`: if the table or a personal column can't be fetched.
        """
        upstream = find_dbt_ancestors(self._manifest.flat_graph, [model.id]) - {model.id}
        with self._lock:
            if sum(table.count_values() for table in self._tables.values()) > CACHED_ROWS_MAX:
                self._tables.clear()
            renamed = self._list_renamed_sources(upstream, personal_keys)
            inputs = list(self._iter_other_originals(model, upstream, personal_keys))
            with hide_values(model.engine), model.read_committed_state():
                # Only an ephemeral model's SQL makes these columns personal.
                behind_ephemeral: list[InputColumn] = []
                for key in sorted(upstream):
                    keys = self._list_table_keys(key, personal_keys)
                    for column in self._iter_columns(model, key, keys, renamed, is_upstream=True):
                        is_renamed = column.name.lower() in renamed and not has_key(column.name, keys)
                        (behind_ephemeral if is_renamed else inputs).append(column)

                # Unlike the lookup that follows, this raises an error if the table can't be read.
                columns = model.engine.get_column_types(model.stored_rows)
                inputs += self._iter_own_columns(model, columns, personal_keys)
                if not behind_ephemeral and not any(column.is_classified for column in inputs):
                    return {}

                exempt = filter_listed_columns(columns, permitted.exempt)
                unclassified = list_unclassified_columns(model, permitted, self._manifest)
                names = [
                    name for name in permitted.filter_allowed_columns(unclassified) if name not in exempt
                ]
                copies = _find_stored_sources(model, list(columns), personal_keys.collect([model.id]))
                for name in names:
                    relevant = self._select_relevant({model.id, *upstream}, name, inputs, behind_ephemeral)
                    copies |= find_copies(model.engine, model.stored_rows, [name], relevant)
                return {name: copies[name] for name in names if name in copies}

    def _select_relevant(
        self, nodes: set[str], name: str, inputs: list[InputColumn], behind_ephemeral: list[InputColumn]
    ) -> list[InputColumn]:
        """Choose the columns to compare a column with, according to the current SQL of `nodes`."""
        lineages = list(map(self._read_lineage, nodes))
        traced = _follow_sources(lineages, {name.lower()})
        mentioned = traced.union(*(lineage.get(ALL_COLUMNS, ()) for lineage in lineages))
        possible = _follow_sources(lineages, mentioned)
        # Old rows could match any column by chance, so only a current source explains a match.
        relevant = [each for each in inputs if each.is_classified or each.name.lower() in possible]
        # A personal column can have harmless sources too, which the model may select directly.
        return relevant + [each for each in behind_ephemeral if each.name.lower() not in traced]

    def _list_renamed_sources(self, upstream: set[str], personal_keys: PersonalKeys) -> set[str]:
        """Return the names behind the personal columns of ephemeral models, which have no table to compare with."""
        names = set[str]()
        for key in upstream:
            if getattr(self._manifest.nodes.get(key), "is_ephemeral_model", False):
                keys = self._list_table_keys(key, personal_keys)
                for column, sources in self._read_lineage(key).items():
                    if column != ALL_COLUMNS and has_key(column, keys):
                        names.update(name for name in sources if not has_key(name, keys))
        return names

    def _list_table_keys(self, key: str, personal_keys: PersonalKeys) -> set[str]:
        """Return a table's personal keys. A source, seed, or ephemeral model also has those of its readers."""
        node = self._manifest.nodes.get(key)
        has_own_classes = node is not None and not (node.is_ephemeral_model or node.resource_type == "seed")
        nodes = [key] if has_own_classes else [key, *self._readers.get(key, ())]
        return personal_keys.collect(nodes) | list_declared_keys(self._manifest, key)

    @cached_property
    def _readers(self) -> dict[str, set[str]]:
        """The nodes that read each table or ephemeral model, directly or through ephemeral models."""
        readers = defaultdict[str, set[str]](set)
        for reader, node in self._manifest.nodes.items():
            pending: list[str] = list(getattr(node.depends_on, "nodes", ()))
            for key in pending:
                readers[key].add(reader)
                if getattr(parent := self._manifest.nodes.get(key), "is_ephemeral_model", False):
                    pending += set(parent.depends_on.nodes).difference(pending)
        return readers

    def _read_lineage(self, key: str) -> dict[str, list[str]]:
        """Return the sources of a node's columns. Untraced code lists each of its words under `ALL_COLUMNS`."""
        if key not in self._lineages:
            columns = read_dbt_columns(self._manifest.flat_graph, key)
            lineage = {name.lower(): sources for name, sources in columns.sources.items()}
            if not columns.is_traced or any(ALL_COLUMNS in sources for sources in lineage.values()):
                lineage[ALL_COLUMNS] = list_words(getattr(self._manifest.nodes.get(key), "raw_code", ""))
            self._lineages[key] = lineage
        return self._lineages[key]

    def _iter_columns(
        self, model: DbtModel, key: str, keys: set[str], renamed: Collection[str] = (), *, is_upstream: bool
    ) -> Iterator[InputColumn]:
        """Yield a table's personal columns and, for a source or seed, the others, which can explain a match."""
        node = self._manifest.nodes.get(key) or self._manifest.sources.get(key)
        if node is None:
            return
        # A seed that isn't upstream may be loaded later in the command, and then be upstream of another model.
        if (key, is_upstream) not in self._tables:
            self._tables[key, is_upstream] = _describe_table(model, node)
        table = self._tables[key, is_upstream]
        for name in table.names:
            if has_key(name, keys) or name.lower() in renamed:
                if name not in table.columns:
                    column = open_column(
                        model.engine, table.sql, name, node.name, name, may_truncate=not is_upstream
                    )
                    # This fetches it at once, so that a column whose query has failed is never reused.
                    column.hash_next_partition()
                    table.columns[name] = column
                yield table.columns[name]
            elif node.resource_type in ("source", "seed"):
                place = name, frozenset(keys)
                if place not in table.fields:
                    table.fields[place] = fetch_personal_fields(model, table.sql, name, node.name, keys)
                yield table.fields[place] or open_column(model.engine, table.sql, name, node.name, "")

    def _iter_own_columns(
        self, model: DbtModel, names: Collection[str], personal_keys: PersonalKeys
    ) -> Iterator[InputColumn]:
        """Yield a model's own personal columns, which may retain copied values that its sources no longer have."""
        keys = self._list_table_keys(model.id, personal_keys)
        for name in names:
            if has_key(name, keys):
                yield open_column(
                    model.engine, model.stored_rows, name, model.node.name, name, may_truncate=True
                )

    def _iter_other_originals(
        self, model: DbtModel, upstream: set[str], personal_keys: PersonalKeys
    ) -> Iterator[InputColumn]:
        """Yield the personal columns of the sources and seeds that aren't upstream."""
        seeds = (node for node in self._manifest.nodes.values() if node.resource_type == "seed")
        for node in (*self._manifest.sources.values(), *seeds):
            key = node.unique_id
            if key in upstream or key == model.id:
                continue
            keys = self._list_table_keys(key, personal_keys)
            what = f"The {node.resource_type} `{node.name}`, which older SQL may have read, can't be searched"
            with model.engine.translate_errors(what, hide_values=True), model.read_committed_state():
                columns = list(self._iter_columns(model, key, keys, is_upstream=False))
            yield from (column for column in columns if column.is_classified)


def _describe_table(model: DbtModel, node: Any) -> _Table:
    if not (table := find_node_table(model.adapter, node)):
        return _Table()
    columns = list_node_columns(model.engine, table)
    return _Table(table, columns) if columns else _Table()


def _follow_sources(lineages: list[dict[str, list[str]]], start: set[str]) -> set[str]:
    """Return some lowercase column names, and those that their values had earlier in any of the lineages."""
    names = set(start)
    pending = list(names)
    while pending:
        name = pending.pop()
        more = set[str]().union(*(lineage.get(name, ()) for lineage in lineages)) - names - {ALL_COLUMNS}
        names |= more
        pending += more
    return names


def _find_stored_sources(model: DbtModel, columns: list[str], personal_keys: set[str]) -> dict[str, str]:
    """Describe the columns that a view derives from personal ones, because its later rows won't be searched."""
    is_view = getattr(model.get_relation(), "type", "") == "view"
    traced = trace_stored_query(model, columns) if is_view else None
    reasons: dict[str, str] = {}
    for name, sources in traced.columns if traced else ():
        for _, source in sorted(map(split_source, sources)):
            if has_key(source, personal_keys):
                reasons[name] = f"is derived from `{source}` in the view's stored query"
    return reasons

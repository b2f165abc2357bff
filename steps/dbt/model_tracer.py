"""Traces the column lineage of each model's compiled SQL, and writes it to a file for the node to remember.

Tracing is slow, so a remembered trace is reused if the SQL and the columns of its tables are the same.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec

from comity.libraries.sql_tracing.columns import ALL_COLUMNS, SqlSources, name_table, split_source
from comity.libraries.sql_tracing.dbt_manifest import (
    add_snapshot_sources,
    hash_model_code,
    list_direct_inputs,
)
from comity.libraries.sql_tracing.dbt_support import STANDARD_MATERIALIZATIONS
from comity.libraries.sql_tracing.sources import trace_column_sources
from comity.node.client import ColumnAnnotationSpec
from comity.node.client.model_lineage import ModelLineage
from comity.protocol.serialization.identifiers import sha256
from comity.steps.dbt.known_columns import KnownColumns
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan, ModelResultsFile
from comity.steps.dbt.relations import has_relation
from comity.steps.engines.lost_classes import compute_matching_hex_keys, split_column_keys


class _TableColumns:
    """The columns of the tables that one model's query reads, keyed by lowercase name. A missing table has `None`."""

    def __init__(self, model: DbtModel, known: KnownColumns) -> None:
        self._model = model
        self._known = known
        self.columns: dict[str, list[str] | None] = {}

    @property
    def has_missing(self) -> bool:
        return None in self.columns.values()

    def look_up(self, _: tuple[str, ...], table: str) -> list[str] | None:
        if (key := name_table(table)) not in self.columns:
            # A pre-hook may have changed the table.
            known = None if self._model.has_pre_hooks else self._known.find(table)
            self.columns[key] = known or self._model.find_table_columns(table)
        return self.columns[key]

    def trace(self, result: Sequence[str] | None = None) -> SqlSources:
        model = self._model
        sources = trace_column_sources(
            model.subquery[1:-2], model.engine.parser, self.look_up, result, with_tables=True
        )
        # Without its tables' columns, a trace is only a guess.
        return replace(sources, complete=False) if self.has_missing and result is None else sources


def trace_with_tables(model: DbtModel, built: Sequence[str] | None) -> SqlSources:
    """Trace every column of a query, or of its `built` table, including the columns that keep their names."""
    if built is None and not model.has_header:
        model.run_pre_hooks()
        built = list(model.engine.get_column_types(model.subquery))
    result = [name for name in built or () if model.engine.fold_case(name) not in model.bookkeeping_columns]
    return _TableColumns(model, KnownColumns()).trace(result or None)


class ModelTracer:
    """The tracer of one dbt process. dbt's threads can share an instance."""

    def __init__(self, plan: DbtPlan, manifest: Any = None) -> None:
        self._plan = plan
        self._manifest = manifest
        self._results = ModelResultsFile(Path(plan.results))
        self.known = KnownColumns()
        self.outdated: dict[str, list[str]] = {}
        """By model ID, the columns that derive from classified ones only according to the remembered lineage."""
        self.postponed = set[str]()
        """The models whose latest query couldn't be traced before its build."""
        self._before_build: dict[str, tuple[SqlSources, _TableColumns]] = {}
        self._tables: dict[str, Any] = {}
        self._source_tables = set[str]()
        """The tables that a source names. If a model builds one, its columns have the classes of both assets."""
        for node in (*manifest.sources.values(), *manifest.nodes.values()) if manifest else ():
            if name := getattr(node, "relation_name", None):
                self._tables[name_table(name)] = node
                if node.resource_type == "source":
                    self._source_tables.add(name_table(name))

    def trace_exactly(self, model: DbtModel) -> ModelLineage:
        """Trace a query that the database can describe, with the names that it gives to the result's columns."""
        result = list(model.engine.get_column_types(model.subquery))
        tables = _TableColumns(model, self.known)
        if earlier := self._find_reusable_trace(model, tables, result):
            return earlier
        return self._describe_for_reuse(model, tables.trace(result), tables, result)

    def trace_before_build(self, model: DbtModel) -> ModelLineage | None:
        """Trace a query without sending it to the database, or return `None` if only the built table can tell."""
        self._before_build.pop(model.id, None)
        self.postponed.discard(model.id)
        if earlier := self._find_same_query(model):
            return earlier
        tables = _TableColumns(model, self.known)
        is_batched = model.is_metered and not model.has_pre_hooks
        sources = self.known.trace_query(model.engine, model.sql) if is_batched else tables.trace()
        if sources.complete and not (model.has_pre_hooks or model.has_header):
            self._before_build[model.id] = sources, tables
        elif tables.has_missing and model.has_post_hooks and model.materialized in STANDARD_MATERIALIZATIONS:
            # A pre-hook may create a table that a post-hook drops, so its columns are known only in between.
            model.run_pre_hooks()
            tables = _TableColumns(model, self.known)
            sources = tables.trace()
            self._before_build[model.id] = sources, tables
        if sources.complete:
            return self.describe(model, sources)
        self.postponed.add(model.id)
        return None

    def trace_built(self, model: DbtModel, columns: Sequence[str]) -> ModelLineage:
        """Trace a model's query to the columns that were built. `columns` is empty if no relation was built."""
        bookkeeping = model.bookkeeping_columns
        result = [name for name in columns if model.engine.fold_case(name) not in bookkeeping]
        sources, tables = self._before_build.get(model.id) or (None, _TableColumns(model, self.known))
        if sources is None and (earlier := self._find_reusable_trace(model, tables, result)):
            return earlier
        sources = sources or tables.trace()
        spelling = {name.lower(): name for name in result}
        traced = [(spelling.get(name.lower(), name), found) for name, found in sources.columns]
        names = {name for name, _ in traced}
        is_matched = not result or (sources.complete and len(names) == len(traced) and names <= set(result))
        if not is_matched and sources.complete and len(traced) != len(result):
            # The table has other columns than the query, and any of them may have taken the place of a missing one.
            counts = Counter(name for name, _ in traced)
            unmatched = [found for name, found in traced if counts[name] > 1 or name not in result]
            is_standard = model.materialized in STANDARD_MATERIALIZATIONS
            possible = frozenset[str]().union(*unmatched) if is_standard else frozenset({ALL_COLUMNS})
            traced += [(name, possible) for name in result if name not in names]
        elif not is_matched:
            traced += tables.trace(result).columns
        return self._describe_for_reuse(model, SqlSources(traced), tables, result)

    def _find_same_query(self, model: DbtModel) -> ModelLineage | None:
        earlier = self._plan.lineage.get(model.id)
        if earlier is None or not self._tables.keys() >= set(earlier.tables):
            return None
        return earlier if earlier.query == self._hash_query(model) else None

    def _find_reusable_trace(
        self, model: DbtModel, tables: _TableColumns, result: list[str]
    ) -> ModelLineage | None:
        if (earlier := self._find_same_query(model)) is None:
            return None
        for key in earlier.tables:
            tables.look_up((), self._tables[key].relation_name)
        return earlier if earlier.schemas == _hash(sorted(tables.columns.items()), result) else None

    def _describe_for_reuse(
        self, model: DbtModel, sources: SqlSources, tables: _TableColumns, result: list[str]
    ) -> ModelLineage:
        lineage = self.describe(model, sources)
        # A trace that didn't look up its tables here can't be compared with them later.
        if model.is_metered and not tables.columns:
            return lineage
        schemas = _hash(sorted(tables.columns.items()), result)
        return replace(lineage, query=self._hash_query(model), tables=sorted(tables.columns), schemas=schemas)

    def _hash_query(self, model: DbtModel) -> str:
        sql = model.subquery[1:-2]
        return _hash(_get_tracer_version(), model.engine.parser, sql, self._list_input_names(model))

    def trace_without_result(self, model: DbtModel) -> ModelLineage | None:
        """Trace a query without having the database describe it, or return `None` if that leaves it incomplete."""
        sources = self.known.trace_query(model.engine, model.sql)
        return self.describe(model, sources) if sources.complete else None

    def describe(self, model: DbtModel, traced: SqlSources) -> ModelLineage:
        """Convert a trace to annotations, which name the input of each source where that is certain."""
        by_column: dict[str, frozenset[str]] = {}
        for name, sources in traced.columns:
            by_column[name] = sources | by_column.get(name, frozenset())
        if model.kind == "snapshot":
            by_column = add_snapshot_sources(model.node.config.to_dict(), by_column)
        notes = (
            ColumnAnnotationSpec.from_sources(name, self._resolve(each)) for name, each in by_column.items()
        )
        return ModelLineage(model.id, [note for note in notes if note.sources])

    def expand_wildcards(
        self, model: DbtModel, lineage: ModelLineage, is_classified: Callable[[str], bool]
    ) -> ModelLineage:
        """Replace "any column" with the classified names in the model's inputs and in its SQL."""
        if self._manifest is None or not any(ALL_COLUMNS in note.sources for note in lineage.columns):
            return lineage
        names = {*re.findall(r"\w+", model.sql), *re.findall(r'"([^"]+)"', model.sql)}
        parents = self._list_inputs(model.id)
        for parent in parents:
            for node in filter(None, (parent, getattr(parent, "defer_relation", None))):
                relation = model.adapter.Relation.create_from(model.adapter.config, node)
                if not has_relation(model.adapter, relation):
                    continue
                columns = model.find_table_columns(str(relation))
                names.update(columns or ())
                if columns is None and parent.resource_type == "model":
                    # A table function has no columns to list, but can return those of its own inputs.
                    parents += self._list_inputs(parent.unique_id)
        classified = set(filter(is_classified, names))
        notes = [
            ColumnAnnotationSpec(note.name, sources=sorted(classified.union(note.sources) - {ALL_COLUMNS}))
            if ALL_COLUMNS in note.sources
            else note
            for note in lineage.columns
        ]
        # The names depend on the permit, so the next build has to trace the model again.
        return ModelLineage(model.id, notes)

    def may_have_outdated_lineage(self, model: DbtModel) -> bool:
        """Check whether the intent declares an earlier build's lineage for a model, or a forecast of other code.

        Dagster makes its forecast from a manifest, which can be older than the files that dbt has parsed.
        """
        if model.id in self._plan.lineage:
            return True
        code = self._plan.codes.get(model.id)
        return bool(code and self._manifest) and code != hash_model_code(self._manifest.flat_graph, model.id)

    def find_outdated_columns(
        self, model: DbtModel, lineage: ModelLineage, is_derived: Callable[[ColumnAnnotationSpec], bool]
    ) -> None:
        """Set a model's entry in `outdated`. `is_derived` checks whether a column has a classified source."""
        confirmed = {note.name for note in lineage.columns if is_derived(note)}
        own = [self._plan.names.get(model.id)]
        self.outdated[model.id] = [
            note.name
            for note in self._plan.lineage.get(model.id, lineage).columns
            # A full refresh doesn't read the model's own table, but the next build will.
            if note.name not in confirmed and own not in note.inputs.values() and is_derived(note)
        ]

    def remember(self, model: DbtModel, lineage: ModelLineage) -> None:
        if lineage is not self._plan.lineage.get(model.id):
            self._results.append_lineage(replace(lineage, asset=model.id))

    def trace_in_audit_mode(self, model: DbtModel) -> None:
        """Trace a model that dbt has built. Errors are ignored, because audit mode never fails a build."""
        if model.id not in self._plan.names or model.kind in ("seed", "python"):
            return
        with suppress(Exception), model.read_committed_state():
            lineage = None
            if model.is_metered or model.has_header:
                lineage = self.trace_without_result(model)
            if lineage is None:
                if (model.has_pre_hooks or model.has_header) and self._reads_missing_table(model):
                    # The table is gone, so a trace would give every column the classes of all inputs.
                    return
                lineage = self.trace_built(model, model.find_table_columns(model.stored_rows) or ())
            # The node can't expand "any column" for a source that has no record.
            if (permitted := self._plan.predicted.get(model.id)) and permitted.classed:
                keys = split_column_keys("".join(entry.made for entry in permitted.classed))
                lineage = self.expand_wildcards(
                    model, lineage, lambda name: not keys.isdisjoint(compute_matching_hex_keys(name))
                )
            self.remember(model, lineage)

    def _reads_missing_table(self, model: DbtModel) -> bool:
        tables = _TableColumns(model, self.known)
        tables.trace()
        return tables.has_missing

    def _list_inputs(self, unique_id: str) -> list[Any]:
        if self._manifest is None:
            return []
        ids = list_direct_inputs(self._manifest.flat_graph, unique_id)
        return [self._manifest.nodes.get(key) or self._manifest.sources[key] for key in ids]

    def _list_input_names(self, model: DbtModel) -> list[str]:
        return [self._plan.names.get(node.unique_id, "") for node in self._list_inputs(model.id)]

    def _resolve(self, sources: Iterable[str]) -> Sequence[tuple[str, str]]:
        """Pair each source column with the asset of its table, or with an empty string if that is unknown."""
        pairs: list[tuple[str, str]] = []
        for table, column in map(split_source, sources):
            node = None if table in self._source_tables else self._tables.get(table)
            pairs.append((self._plan.names.get(node.unique_id, "") if node else "", column))
        return pairs


@cache
def _get_tracer_version() -> list[str]:
    return [version("comity"), str(import_module("sqlglot").__version__)]


def _hash(*values: object) -> str:
    return sha256(msgspec.json.encode(values)).hex()

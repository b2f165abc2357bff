"""Traces the column lineage of each model's compiled SQL, and writes it to a file for the node to remember.

Tracing is slow, so a remembered trace is reused if the SQL and the columns of its tables are the same.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec

from comity.libraries.sql_tracing.columns import ALL_COLUMNS, SqlSources, split_source
from comity.libraries.sql_tracing.dbt_manifest import add_snapshot_sources, list_direct_inputs
from comity.libraries.sql_tracing.sources import trace_column_sources
from comity.node.client import ColumnAnnotationSpec
from comity.node.client.model_lineage import ModelLineage
from comity.protocol.serialization.identifiers import sha256
from comity.steps.dbt.known_columns import KnownColumns, remove_quotes
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan, ModelResultsFile


class ModelTracer:
    """The tracer of one dbt process. dbt's threads can share an instance."""

    def __init__(self, plan: DbtPlan, manifest: Any = None) -> None:
        self._plan = plan
        self._manifest = manifest
        self._results = ModelResultsFile(Path(plan.results))
        self.known = KnownColumns()
        self.outdated: dict[str, list[str]] = {}
        """By model ID, the columns that derive from classified ones only according to the remembered lineage."""
        self._tables: dict[str, Any] = {}
        for node in (*manifest.sources.values(), *manifest.nodes.values()) if manifest else ():
            if name := getattr(node, "relation_name", None):
                self._tables[remove_quotes(name).lower()] = node

    def trace_exactly(self, model: DbtModel) -> ModelLineage:
        """Trace a query that the database can describe, with the names that it gives to the result's columns."""
        engine = model.engine
        sql = model.subquery[1:-2]
        result = list(engine.get_column_types(model.subquery))
        columns: dict[str, list[str]] = {}

        def look_up(_: tuple[str, ...], table: str) -> list[str]:
            if (key := remove_quotes(table).lower()) not in columns:
                # A pre-hook may have changed the table.
                known = None if model.has_pre_hooks else self.known.find(table)
                columns[key] = known or list(engine.get_column_types(table))
            return columns[key]

        query = _hash(_get_tracer_version(), engine.parser, sql, self._list_input_names(model))
        earlier = self._plan.lineage.get(model.id)
        if earlier is not None and earlier.query == query and self._tables.keys() >= set(earlier.tables):
            for key in earlier.tables:
                look_up((), self._tables[key].relation_name)
            if earlier.schemas == _hash(sorted(columns.items()), result):
                return earlier
        sources = trace_column_sources(sql, engine.parser, look_up, result, with_tables=True)
        lineage = self.describe(model, sources)
        return replace(
            lineage, query=query, tables=sorted(columns), schemas=_hash(sorted(columns.items()), result)
        )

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
        for parent in self._list_inputs(model):
            for node in filter(None, (parent, getattr(parent, "defer_relation", None))):
                relation = model.adapter.Relation.create_from(model.adapter.config, node)
                if model.adapter.get_relation(relation.database, relation.schema, relation.identifier):
                    names.update(model.engine.get_column_types(str(relation)))
        classified = set(filter(is_classified, names))
        columns = [
            ColumnAnnotationSpec(note.name, sources=sorted(classified.union(note.sources) - {ALL_COLUMNS}))
            if ALL_COLUMNS in note.sources
            else note
            for note in lineage.columns
        ]
        # The names depend on the permit, so the next build has to trace the model again.
        return ModelLineage(model.id, columns)

    def is_remembered(self, model: DbtModel) -> bool:
        """Check whether the intent declares an earlier build's lineage, which may be outdated, for a model."""
        return model.id in self._plan.lineage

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
            is_exact = not (model.is_metered or model.has_header)
            if lineage := self.trace_exactly(model) if is_exact else self.trace_without_result(model):
                self.remember(model, lineage)

    def _list_inputs(self, model: DbtModel) -> list[Any]:
        if self._manifest is None:
            return []
        ids = list_direct_inputs(self._manifest.flat_graph, model.id)
        return [self._manifest.nodes.get(key) or self._manifest.sources[key] for key in ids]

    def _list_input_names(self, model: DbtModel) -> list[str]:
        return [self._plan.names.get(node.unique_id, "") for node in self._list_inputs(model)]

    def _resolve(self, sources: Iterable[str]) -> Sequence[tuple[str, str]]:
        """Pair each source column with the asset of its table, or with an empty string if that is unknown."""
        pairs: list[tuple[str, str]] = []
        for table, column in map(split_source, sources):
            node = self._tables.get(table)
            pairs.append((self._plan.names.get(node.unique_id, "") if node else "", column))
        return pairs


@cache
def _get_tracer_version() -> list[str]:
    return [version("comity"), str(import_module("sqlglot").__version__)]


def _hash(*values: object) -> str:
    return sha256(msgspec.json.encode(values)).hex()

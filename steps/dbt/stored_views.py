"""Reads, digests, and traces the query that a database stores for a view, which can differ from its model's SQL."""

from __future__ import annotations

import hashlib
import re
from contextlib import suppress
from typing import Any, Final

from comity.libraries.sql_tracing.columns import SqlSources
from comity.libraries.sql_tracing.sources import trace_column_sources
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.relations import build_name_pattern
from comity.steps.engines.engine_base import EngineFailedError

_CREATE_VIEW: Final = re.compile(r'CREATE VIEW (?:"[^"]*"|[^"])*? AS ')
"""Matches what DuckDB stores before a view's query."""


def read_view_definition(view: DbtModel) -> str:
    """Return the definition that DuckDB or PostgreSQL stores for a view, or `""` if that is unknown."""
    if not view.is_local:
        return ""
    engine = view.engine
    if view.dialect == "postgres":
        query = f"select pg_get_viewdef(to_regclass({engine.quote_literal(view.name)}))"
    else:
        names = ", ".join(f"lower({engine.quote_literal(name)})" for name in view.catalog_name)
        columns = "lower(database_name), lower(schema_name), lower(view_name)"
        query = f"select sql from duckdb_views() where ({columns}) = ({names})"
    with suppress(EngineFailedError), engine.translate_errors(f"Cannot read {view.name}"):
        for (definition,) in engine.run(query):
            return str(definition or "")
    return ""


def list_mentioned_models(view: DbtModel, manifest: Any) -> set[str]:
    """Return the other models whose names occur in a view's stored definition."""
    with view.read_committed_state():
        definition = read_view_definition(view).casefold()
    mentioned = set[str]()
    for key, node in manifest.nodes.items():
        name = node.alias.casefold()
        if node.is_refable and name in definition and build_name_pattern(name).search(definition):
            mentioned.add(key)
    return mentioned - {view.id}


def digest_view_definition(model: DbtModel) -> str:
    """Return a digest of a view's stored definition, or `""` if that is unknown or the model isn't a view."""
    return digest_stored_definition(model) if model.materialized == "view" else ""


def digest_stored_definition(view: DbtModel) -> str:
    """Return the same digest for any relation that is a view in the database, however its model is configured."""
    definition = read_view_definition(view)
    return hashlib.sha256(definition.encode()).hexdigest() if definition else ""


def trace_stored_query(view: DbtModel, columns: list[str]) -> SqlSources | None:
    """Return the sources of a view's columns, with their tables, or `None` if its stored query is unknown."""
    definition = read_view_definition(view)
    if not definition:
        return None
    prefix = _CREATE_VIEW.match(definition)
    query = definition[prefix.end() if prefix else 0 :].strip().removesuffix(";")
    return trace_column_sources(
        query, view.engine.parser, lambda _, table: view.find_table_columns(table), columns, with_tables=True
    )

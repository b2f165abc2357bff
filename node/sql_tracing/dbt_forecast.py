"""Predicts the column lineage of a dbt model from its code, before dbt has rendered the Jinja.

The prediction can miss a source, so the compiled SQL is traced again in the dbt process (see
`steps/dbt/lost_classes.py`).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final

from comity.node.sql_tracing.columns import (
    ALL_COLUMNS,
    MACRO_PLACEHOLDER,
    PLACEHOLDER_PREFIX,
    UNNAMED_PREFIX,
    SqlSources,
)
from comity.node.sql_tracing.sources import trace_column_sources

CACHED_MODELS_MAX: Final = 4_096
"""The number of queries whose lineage is cached. A process traces the same models at every launch."""

_CALL: Final = r"(?:(?!\}\}).)*\}\}"
_ARGUMENTS: Final = r"""(?:"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|(?!\}\})[^"'])*\}\}"""
"""Like `_CALL`, but skips strings, because a hook contains Jinja of its own."""
_NO_OUTPUT_JINJA: Final = re.compile(
    r"\{#.*?#\}|\{\{-?\s*config\s*\(" + f"(?:{_ARGUMENTS}|{_CALL})", re.DOTALL
)
_BLOCK: Final = re.compile(r"\{%.*?%\}", re.DOTALL)
_TABLE: Final = re.compile(r"\{\{-?\s*(?:ref|source|this)\b" + _CALL, re.DOTALL)
_NAME: Final = re.compile(r"(\bas\s+)\w*(?:\{\{" + _CALL + r"\w*)+", re.DOTALL | re.IGNORECASE)
_MACRO: Final = re.compile(r"\{\{" + _CALL, re.DOTALL)
_STRING_LITERAL: Final = re.compile(r"""'[^']*'|"[^"]*\"""")


def replace_jinja(code: str) -> str:
    """Return a model's code as plain SQL, with placeholders for its macros and generated names."""
    plain = _BLOCK.sub(" ", _replace_references(code))
    return _MACRO.sub(
        _format_macro_placeholder,
        _NAME.sub(lambda match: f"{match[1]}{UNNAMED_PREFIX}{match.start()}x", plain),
    )


def has_generated_sql(code: str) -> bool:
    """Check whether a model's code has macros or loops, whose output can't be predicted."""
    return replace_jinja(code) != _replace_references(code)


def _replace_references(code: str) -> str:
    return _TABLE.sub(_format_table_placeholder, _NO_OUTPUT_JINJA.sub(" ", code))


@lru_cache(maxsize=CACHED_MODELS_MAX)
def predict_column_sources(code: str, dialect: str, *, with_tables: bool = False) -> SqlSources:
    """Predict the column lineage of a dbt model's query, which may be compiled or still contain Jinja."""
    sql = replace_jinja(code)
    sources = trace_column_sources(sql, dialect, with_tables=with_tables)
    if sources.is_parsed or sql != _replace_references(code):
        return sources
    # The database may accept SQL that sqlglot can't parse. In that case, any word could be a column name.
    words = sorted(set(re.findall(r"[^\W\d]\w*", sql.lower())))
    return SqlSources([(word, frozenset({ALL_COLUMNS})) for word in words], complete=False)


def _format_table_placeholder(call: re.Match[str]) -> str:
    """Return the placeholder table that replaces a Jinja `ref`, `source`, or `this` expression.

    The placeholder keeps the last part of the table's name, because the query may use that name without an alias.
    """
    names = [text[1:-1] for text in _STRING_LITERAL.findall(call[0].partition("=")[0])]
    return f'{PLACEHOLDER_PREFIX}schema."{names[-1] if names else "this"}"'


def _format_macro_placeholder(macro: re.Match[str]) -> str:
    """Return the placeholder function call that replaces a Jinja macro.

    Every identifier in the macro's string arguments becomes an argument of the call.
    """
    names: list[str] = re.findall(r"(?:\w+\.)?\w+", " ".join(_STRING_LITERAL.findall(macro[0])))
    return f"{MACRO_PLACEHOLDER}({', '.join(map(_quote_identifier, names))})"


def _quote_identifier(name: str) -> str:
    return ".".join(f'"{part}"' for part in name.split("."))


def compute_transitive_sources(queries: Sequence[Mapping[str, frozenset[str]]]) -> dict[str, list[str]]:
    """Map each column to all the columns that it derives from, following a chain of queries.

    Each entry of `queries` maps one query's result columns to their direct source columns. The queries may read each
    other's results. A column's own name is left out of its sources.
    """
    sources: dict[str, list[str]] = {}
    for name in {name for query in queries for name in query}:
        reached = {(name, -1)}
        pending = list(reached)
        while pending:
            column, reader_index = pending.pop()
            # A query doesn't read its own result.
            more = {
                (source, index)
                for index, query in enumerate(queries)
                if index != reader_index
                for source in query.get(column, ())
            }
            pending += more - reached
            reached |= more
        if others := sorted({source for source, _ in reached} - {name}):
            sources[name] = others
    return sources

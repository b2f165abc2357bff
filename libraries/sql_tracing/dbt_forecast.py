"""Predicts the column lineage of a dbt model from its code, before dbt has rendered the Jinja.

The prediction can miss a source, so the compiled SQL is traced again in the dbt process (see
`steps/dbt/lost_classes.py`).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from typing import Final

from comity.libraries.sql_tracing.columns import ALL_COLUMNS, PLACEHOLDER_PREFIX, UNNAMED_PREFIX, SqlSources
from comity.libraries.sql_tracing.dbt_gaps import fill_gaps, format_macro_call, replace_unparsable_queries
from comity.libraries.sql_tracing.dbt_templates import TemplateReader
from comity.libraries.sql_tracing.sources import trace_column_sources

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
    plain = _BLOCK.sub(" ", replace_references(code))
    return _MACRO.sub(
        _format_macro_placeholder,
        _NAME.sub(lambda match: f"{match[1]}{UNNAMED_PREFIX}{match.start()}x", plain),
    )


def has_generated_sql(code: str) -> bool:
    """Check whether a model's code has macros or loops, whose output can't be predicted."""
    return replace_jinja(code) != replace_references(code)


def replace_references(code: str) -> str:
    """Replace each `ref`, `source`, and `this` with a placeholder table, and remove the Jinja that has no output."""
    return _TABLE.sub(_format_table_placeholder, _NO_OUTPUT_JINJA.sub(" ", code))


@lru_cache(maxsize=CACHED_MODELS_MAX)
def predict_column_sources(
    code: str, dialect: str, *, with_tables: bool = False, is_checked: bool = True
) -> SqlSources:
    """Predict the column lineage of a dbt model's query, which may be compiled or still contain Jinja.

    If the code has macros, a source that is in doubt is left out, because the check of the compiled SQL finds a missing
    one. Plain SQL keeps such sources, because that check can be skipped for it.

    Args:
        is_checked: Whether the compiled SQL will be checked. If not, doubtful sources are kept.
    """
    if not has_generated_sql(code):
        return _trace_plain_sql(replace_references(code), dialect, with_tables=with_tables)
    trace = partial(trace_column_sources, dialect=dialect, with_tables=with_tables, omits_doubtful=is_checked)
    if not is_checked and (every_branch := trace(replace_jinja(code))).is_parsed:
        return every_branch
    sql, is_exact = _approximate_sql(code, dialect)
    sources = trace(sql)
    if not sources.is_parsed:
        # sqlglot may be missing, or raise any exception.
        with suppress(Exception):
            sources = trace(replace_unparsable_queries(sql, dialect))
        is_exact = False
    return replace(sources, complete=sources.complete and is_exact)


def has_unknown_sources(code: str, dialect: str) -> bool:
    """Check whether a model has a column that may derive from any input column, as in SQL that can't be parsed."""
    forecast = predict_column_sources(code, dialect, with_tables=True, is_checked=True)
    return any(ALL_COLUMNS in sources for _, sources in forecast.columns)


def _trace_plain_sql(sql: str, dialect: str, *, with_tables: bool) -> SqlSources:
    sources = trace_column_sources(sql, dialect, with_tables=with_tables)
    if sources.is_parsed:
        return sources
    # The database may accept SQL that sqlglot can't parse. In that case, any word could be a column name.
    words = sorted(set(re.findall(r"[^\W\d]\w*", sql.lower())))
    return SqlSources([(word, frozenset({ALL_COLUMNS})) for word in words], complete=False)


def _approximate_sql(code: str, dialect: str) -> tuple[str, bool]:
    """Return a model's code as SQL with placeholders, and whether no part of the code was left out."""
    reader = TemplateReader(dialect)
    try:
        sql, has_dropped = fill_gaps(reader.read(code))
    except Exception:  # noqa: BLE001  # Jinja may be missing, and compiled SQL may not be a valid template
        return replace_jinja(code), True
    return sql, not (has_dropped or reader.has_guessed)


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
    return format_macro_call(" ".join(_STRING_LITERAL.findall(macro[0])))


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

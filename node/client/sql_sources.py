"""Reads from the SQL of a dbt model which columns are made from which others, before dbt runs.

It uses sqlglot, which dagster-dbt installs. Names are compared without their tables, so the result can have too many
sources. It has too few if a macro or a loop writes the names, and then says so.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from importlib import import_module
from typing import Any, Final

MODELS_KEPT_MAX: Final = 4_096
"""Queries whose sources are cached: a process asks for the same models at each launch."""

_SILENT: Final = re.compile(r"\{#.*?#\}|\{%.*?%\}|\{\{-?\s*config\s*\(.*?\}\}", re.DOTALL)
_TABLE: Final = re.compile(r"\{\{-?\s*(?:ref|source|this)\b.*?\}\}", re.DOTALL)
_MACRO: Final = re.compile(r"\{\{.*?\}\}", re.DOTALL)
_TEXT: Final = re.compile(r"""'[^']*'|"[^"]*\"""")
_MARK: Final = "comity__"
"""Begins the words that stand for Jinja, so that none of them is a keyword of SQL."""


@dataclass(frozen=True, slots=True)
class SqlSources:
    """The sources of the columns that a query names.

    Attributes:
        by_column: the columns that each name is directly made from. Names of subqueries are among them.
        complete: whether the query says all names that it makes.
    """

    by_column: Mapping[str, frozenset[str]]
    complete: bool


UNREAD: Final = SqlSources({}, complete=False)


@lru_cache(maxsize=MODELS_KEPT_MAX)
def sql_sources(code: str, dialect: str) -> SqlSources:
    """The sources in a query, compiled or with Jinja. `UNREAD` if sqlglot is missing, or cannot read the query."""
    try:
        sqlglot: Any = import_module("sqlglot")
    except ImportError:
        return UNREAD
    sql = _MACRO.sub(_as_call, _TABLE.sub(f"{_MARK}table", _SILENT.sub(" ", code)))
    try:
        tree = sqlglot.parse_one(sql, read=dialect if sqlglot.Dialect.get(dialect) else None)
        pairs = list(_pairs(tree, sqlglot.exp))
    except (sqlglot.errors.SqlglotError, RecursionError):
        return UNREAD
    found = defaultdict[str, set[str]](set)
    for name, expression in pairs:
        found[name].update(_read_by(expression, sqlglot.exp))
    selects = list(tree.find_all(sqlglot.exp.Select))
    named = all(
        each.output_name and _MARK not in each.output_name for select in selects for each in select.selects
    )
    return SqlSources(
        {name: frozenset(read) for name, read in found.items() if name}, bool(selects) and named
    )


def _as_call(macro: re.Match[str]) -> str:
    """A macro as a function of every word in the texts that it is given."""
    words = re.findall(r"\w+", " ".join(_TEXT.findall(macro[0])))
    return f"{_MARK}macro({', '.join(_MARK + word for word in words)})"


def _pairs(tree: Any, exp: Any) -> Iterator[tuple[str, Any]]:
    """Each name that a query gives, with an expression that it gives the name to."""
    for node in tree.walk():
        if isinstance(node, exp.Alias):
            yield node.alias, node.this
        elif isinstance(node, exp.Union):
            yield from zip((each.output_name for each in node.left.selects), node.right.selects, strict=False)
        elif isinstance(node, exp.TableAlias) and node.columns:
            # As in `with people(who) as (select name ...)`, or `unnest(phones) as each(phone)`.
            names, inner = [each.name for each in node.columns], node.parent.this
            if isinstance(inner, exp.Query):
                yield from zip(names, inner.selects, strict=False)
            else:
                yield from ((name, node.parent) for name in names)


def _read_by(expression: Any, exp: Any) -> Iterator[str]:
    """The columns whose values can get into an expression. A count has none, nor has the order of a window."""

    def has_no_value(node: Any) -> bool:
        return isinstance(node, exp.Count) or (isinstance(node.parent, exp.Window) and node.arg_key != "this")

    for node in expression.walk(prune=has_no_value):
        if isinstance(node, exp.Column) and not node.is_star and not has_no_value(node):
            yield node.name.removeprefix(_MARK)


def all_sources(queries: list[SqlSources]) -> dict[str, list[str]]:
    """By column of some queries: the other columns that it is made from, over any number of steps."""
    direct = defaultdict[str, set[str]](set)
    for query in queries:
        for name, read in query.by_column.items():
            direct[name.lower()].update(each.lower() for each in read)
    found: dict[str, list[str]] = {}
    for name in direct:
        reached, waiting = {name}, [name]
        while waiting:
            more = direct.get(waiting.pop(), set[str]()) - reached
            reached |= more
            waiting += more
        if len(reached) > 1:
            found[name] = sorted(reached - {name})
    return found

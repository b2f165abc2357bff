"""Reads the SQL of a step before its engine gets it: whether it is one query that only reads, and which tables."""

from __future__ import annotations

import importlib
from contextlib import suppress
from typing import Any, Final

from comity.steps.engines.port import Engine, EngineFailedError
from comity.steps.engines.table import PARTS_MAX, Name
from comity.steps.tables.formats import UnwritableError, unwritable

_WRITING: Final = (
    "Insert",
    "Update",
    "Delete",
    "Merge",
    "Into",
    "Create",
    "Drop",
    "Alter",
    "Copy",
    "TruncateTable",
)
"""The classes of sqlglot for statements and clauses that write."""


def as_rows(engine: Engine, sql: str) -> str:
    """A query in parentheses. Only a query can stand there, so the engine refuses what the parser does not know.

    Raises:
        UnwritableError: it is empty, has several statements, or writes.
    """
    sqlglot: Any = importlib.import_module("sqlglot")
    try:
        tokens = sqlglot.tokenize(sql, read=engine.parser or None)
    except sqlglot.errors.SqlglotError:
        raise _no_query("a string, a quoted name or a comment in it does not end") from None
    kinds, depth = [each.token_type.name for each in tokens], 0
    while kinds[-1:] == ["SEMICOLON"]:
        sql = sql[: tokens[len(kinds) - 1].start]
        kinds.pop()
    if not kinds or "SEMICOLON" in kinds:
        raise _no_query("it has several statements" if kinds else "it is empty")
    for kind in kinds:
        if (depth := depth + (kind == "L_PAREN") - (kind == "R_PAREN")) < 0:
            raise _no_query("it closes a parenthesis that it has not opened")
    if writing := next((kind for kind, _ in _parts(engine, sql) if kind in _WRITING), ""):
        raise _no_query(f"it writes, by {writing.removesuffix('Table').upper()}")
    return f"({sql}\n)"


def tables_read(engine: Engine, sql: str) -> set[Name]:
    """The whole names of the tables and views that a query names, if its SQL can be parsed."""
    parts = _parts(engine, sql)
    own = {(engine.unquoted(each.alias),) for kind, each in parts if kind == "CTE"}
    named = {
        tuple(part.name if part.args.get("quoted") else engine.unquoted(part.name) for part in each.parts)
        for kind, each in parts
        if kind == "Table" and each.name
    }
    found: set[Name | None] = set()
    with engine.shielded("the tables of the query cannot be looked at"), engine.transaction(writes=False):
        for name in (each for each in named - own if len(each) <= PARTS_MAX):
            # An adapter refuses a name that may mean a temporary table.
            with suppress(UnwritableError, EngineFailedError):
                found.add(engine.found(name))
    return set(filter(None, found))


def _parts(engine: Engine, sql: str) -> list[tuple[str, Any]]:
    """The parts of a statement, each with the name of its class in sqlglot; none if it cannot be parsed."""
    sqlglot: Any = importlib.import_module("sqlglot")
    try:
        return [
            (type(each).__name__, each) for each in sqlglot.parse_one(sql, read=engine.parser or None).walk()
        ]
    except (sqlglot.errors.SqlglotError, RecursionError):
        return []


def _no_query(why: str) -> UnwritableError:
    return unwritable("query_invalid", f"a Query is one SELECT statement that only reads, and {why}")

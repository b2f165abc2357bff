"""Checks that the SQL of a step is one query that only reads, before its engine gets it."""

from __future__ import annotations

import importlib
from typing import Any, Final

from comity.steps.engines.port import Engine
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
    try:
        parts = list(sqlglot.parse_one(sql, read=engine.parser or None).walk())
    except (sqlglot.errors.SqlglotError, RecursionError):
        parts = []
    if writing := next((type(each).__name__ for each in parts if type(each).__name__ in _WRITING), ""):
        raise _no_query(f"it writes, by {writing.removesuffix('Table').upper()}")
    return f"({sql}\n)"


def _no_query(why: str) -> UnwritableError:
    return unwritable("query_invalid", f"a Query is one SELECT statement that only reads, and {why}")

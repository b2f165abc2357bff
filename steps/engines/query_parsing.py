"""Checks that a `comity.Query` is a single read-only SELECT before it reaches the engine, and lists its tables."""

from __future__ import annotations

import importlib
import re
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final

from comity.steps.engines.connections import ConnectedTable
from comity.steps.engines.engine_base import Engine, EngineFailedError
from comity.steps.engines.table import PARTS_MAX, TableName
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

_WRITING_NODE_TYPES: Final = (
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
"""The names of sqlglot's classes for statements and clauses that write."""
_QUERY_BEGINS: Final = re.compile(r"(^|[()]|\b(union|all|except|intersect))\s*$", re.IGNORECASE)


def to_read_only_subquery(engine: Engine, sql: str) -> str:
    """Validate that `sql` is a single read-only query, and return it in parentheses.

    Only a query is valid inside parentheses, so the engine rejects any other statement that the parser didn't
    recognize.

    Raises:
        `UnwritableError`: if the SQL is empty, has several statements, or writes data.
    """
    sqlglot: Any = importlib.import_module("sqlglot")
    try:
        tokens = sqlglot.tokenize(sql, read=engine.parser or None)
    except sqlglot.errors.SqlglotError:
        raise _build_invalid_query_error(
            "contains an unterminated string, quoted identifier, or comment"
        ) from None
    kinds = [token.token_type.name for token in tokens]
    depth = 0
    while kinds[-1:] == ["SEMICOLON"]:
        sql = sql[: tokens[len(kinds) - 1].start]
        kinds.pop()
    if not kinds or "SEMICOLON" in kinds:
        raise _build_invalid_query_error("contains several statements" if kinds else "is empty")
    for kind in kinds:
        if (depth := depth + (kind == "L_PAREN") - (kind == "R_PAREN")) < 0:
            raise _build_invalid_query_error("contains an unmatched closing parenthesis")
    if writing := next(
        (kind for kind, _ in _list_syntax_nodes(engine, sql) if kind in _WRITING_NODE_TYPES), ""
    ):
        raise _build_invalid_query_error(f"writes data with {writing.removesuffix('Table').upper()}")
    return f"({sql}\n)"


def find_referenced_tables(target: ConnectedTable, sql: str) -> set[TableName]:
    """Return the fully qualified names of the tables and views that a query references.

    A warning is logged if the SQL can't be parsed.
    """
    engine = target.engine
    referenced = list_table_names(engine, sql)
    if referenced is None:
        target.warn(
            f"Cannot parse the query for {target}, so the tables that it reads are not checked against its"
            " declared inputs."
        )
    full_names: set[TableName | None] = set()
    with engine.open_read_transaction("Cannot look up the tables that the query reads"):
        for name in referenced or ():
            # An adapter rejects a name that could refer to a temporary table.
            with suppress(UnwritableError, EngineFailedError):
                full_names.add(engine.find_table(name))
    return set(filter(None, full_names))


def list_table_names(engine: Engine, sql: str) -> set[TableName] | None:
    """Return the possibly unqualified names of the tables that a query references, or `None` if it can't be parsed."""
    if not (nodes := _list_syntax_nodes(engine, sql)):
        return None
    tables = [table for kind, table in nodes if kind == "Table" and table.name and not _is_cte(engine, table)]
    return {_resolve_identifiers(engine, table.parts) for table in tables if len(table.parts) <= PARTS_MAX}


def _resolve_identifiers(engine: Engine, identifiers: list[Any]) -> TableName:
    return tuple(
        identifier.name if identifier.args.get("quoted") else engine.resolve_unquoted_name(identifier.name)
        for identifier in identifiers
    )


def _is_cte(engine: Engine, table: Any) -> bool:
    """Check whether a table reference refers to a CTE of an enclosing `WITH` clause.

    Inside a non-recursive CTE's own definition, its name still refers to the real table.
    """
    inner = table
    visible = list[Any]()
    while (outer := inner.parent) is not None:
        if outer.key == "with":
            visible += outer.expressions if outer.recursive else outer.expressions[: inner.index]
        elif inner.key != "with":
            visible += getattr(outer, "ctes", ())
        inner = outer
    names = _resolve_identifiers(engine, [cte.args["alias"].this for cte in visible])
    return not table.db and engine.fold_case(_resolve_identifiers(engine, table.parts)[-1]) in map(
        engine.fold_case, names
    )


def _list_syntax_nodes(engine: Engine, sql: str) -> list[tuple[str, Any]]:
    """Parse a statement, and return `(sqlglot class name, node)` for each node, or an empty list if parsing fails."""
    sqlglot: Any = importlib.import_module("sqlglot")
    try:
        # sqlglot doesn't support the shorthand `TABLE name`.
        for token, following in reversed(list(pairwise(sqlglot.tokenize(sql, read=engine.parser or None)))):
            is_short = token.token_type.name == "TABLE" and following.token_type.name != "L_PAREN"
            if is_short and _QUERY_BEGINS.search(sql[: token.start]):
                sql = f"{sql[: token.start]}select * from{sql[token.end + 1 :]}"
        return [
            (type(node).__name__, node) for node in sqlglot.parse_one(sql, read=engine.parser or None).walk()
        ]
    except (sqlglot.errors.SqlglotError, RecursionError):
        return []


def _build_invalid_query_error(reason: str) -> UnwritableError:
    return build_unwritable_error(
        "query_invalid", f"A Query must be a single read-only SELECT statement, but this one {reason}."
    )

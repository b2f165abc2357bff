"""Validates an agent's SQL, and lists the tables and source columns that it reads.

SQL is rejected if it is not a query or if it calls a forbidden table function. These checks are not what protects the
data: a query can only ever see the tables that were registered for it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, cast

from comity.libraries.sql_tracing.columns import ALL_COLUMNS
from comity.libraries.sql_tracing.sources import trace_column_sources
from comity.protocol.errors import ComityError

ALLOWED_TABLE_FUNCTIONS: Final = ("generate_series", "json_each", "json_tree", "range", "unnest")
"""The table functions that a query may call. The others read files, run additional SQL, or change settings."""
_PATH_FUNCTIONS: Final = ("current_setting", "json_serialize_plan", "pg_get_viewdef")
"""The scalar functions that can return the paths of the node's files."""
_QUERY_NODE_TYPES: Final = frozenset({"SELECT_NODE", "SET_OPERATION_NODE", "RECURSIVE_CTE_NODE", "CTE_NODE"})


class StatementError(ComityError):
    """Raised when a SQL statement is rejected. `detail` is the database's own message, which may quote data."""

    def __init__(self, code: str, message: str, detail: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.detail = detail


def _walk_syntax_tree(
    value: Any, cte_names: frozenset[str] = frozenset()
) -> Iterator[tuple[dict[str, Any], frozenset[str]]]:
    """Yield every node of a SQL syntax tree, with the names of the CTEs that are in scope for that node."""
    if isinstance(value, list):
        for child in cast("list[object]", value):
            yield from _walk_syntax_tree(child, cte_names)
    elif isinstance(value, dict):
        node = cast("dict[str, Any]", value)
        yield node, cte_names
        for entry in node.get("cte_map", {}).get("map", ()):
            yield from _walk_syntax_tree(entry["value"], cte_names)
            cte_names |= {entry["key"].lower()}
        cte_names |= {node.get("cte_name", "").lower()}
        yield from _walk_syntax_tree([child for name, child in node.items() if name != "cte_map"], cte_names)


def list_referenced_tables(tree: Any) -> list[list[str]]:
    """Return the tables that a query references, excluding CTEs, with each name split into its parts.

    Raises:
        `StatementError`: if the tree contains a statement that is not a query, a SHOW without a query, a table
            function that is not in `ALLOWED_TABLE_FUNCTIONS`, or a function that reveals the node's file paths.
    """
    tables: dict[tuple[str, ...], None] = {}
    for node, cte_names in _walk_syntax_tree(tree):
        kind = node.get("type")
        if not isinstance(kind, str):
            continue
        if kind.endswith("_NODE") and kind not in _QUERY_NODE_TYPES:
            raise StatementError(
                "not_a_query", f"{kind.partition('_')[0]} statements are not allowed. Use a single SELECT."
            )
        if kind == "TABLE_FUNCTION":
            name = node["function"].get("function_name")
            if name not in ALLOWED_TABLE_FUNCTIONS:
                message = (
                    f"The table function {name} is not allowed. Query assets, or use one of these functions:"
                    f" {', '.join(ALLOWED_TABLE_FUNCTIONS)}."
                )
                raise StatementError("not_a_query", message)
        if kind == "FUNCTION" and (name := node["function_name"].lower()) in _PATH_FUNCTIONS:
            raise StatementError("not_a_query", f"The function {name} is not allowed.")
        if kind == "SHOW_REF" and not node.get("query"):
            raise StatementError(
                "not_a_query", "SHOW is not allowed. To list the tables, use the `assets` tool."
            )
        if kind == "BASE_TABLE":
            names = (node.get("catalog_name"), node.get("schema_name"), node.get("table_name"))
            # From DuckDB 2.0 on, a name can have more than three parts.
            path: Sequence[str | None] = node["qualified_name"]["path"] if "qualified_name" in node else names
            parts = tuple(filter(None, path))
            if len(parts) > 1 or (parts and parts[0].lower() not in cte_names):
                tables[parts] = None
    return [list(parts) for parts in tables]


def trace_statement_sources(
    sql: str, result: Sequence[str], tables: Mapping[tuple[str, ...], Sequence[str]]
) -> list[list[str]]:
    """Return the table columns that each column of a query's result may be derived from.

    When the lineage is uncertain, more sources are reported instead of fewer.

    Args:
        result: The names of the result's columns.
        tables: The columns of each table, keyed by the parts of the table's name in the statement.
    """
    columns_by_table = {tuple(node.lower() for node in parts): names for parts, names in tables.items()}
    all_names = {name for names in tables.values() for name in names}
    columns = trace_column_sources(
        sql, "duckdb", lambda parts, _: columns_by_table.get(parts), result
    ).columns
    return [sorted(all_names if ALL_COLUMNS in read else all_names & read) for _, read in columns]


# Warm up sqlglot, which imports its modules on first use, because the sandbox can't import anything once it is
# confined.
trace_statement_sources("SELECT a FROM t", ["a"], {("t",): ["a"]})

"""The entry point that traces a query's columns, with the fallback for SQL that cannot be read.

Finds the columns of tables that each column of a query is made from, for dbt's models and for agents.
A column is a source if its values can get into the result. Conditions, counts and orders are no sources. In doubt, a
result has more sources. `tracing.py` does the work with sqlglot, which is imported at the first call.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from comity.node.sql_tracing.columns import ALL_COLUMNS, ColumnLookup, SqlSources


def trace_column_sources(
    sql: str, dialect: str, column_lookup: ColumnLookup | None = None, result: Sequence[str] | None = None
) -> SqlSources:
    """The sources of the columns of a query. It never fails: a query that cannot be read has `ALL_COLUMNS`.

    Without `columns_of` and `result`, the answer is a forecast with names in lower case. It leaves out the columns
    that `*` passes on unnamed, and can miss a source.

    Args:
        result: the names that the database gives the columns of the query. The answer has these, in this order.
    """
    try:
        from comity.node.sql_tracing.tracing import trace_with_sqlglot

        # pyright knows this module by two names.
        trace: Any = trace_with_sqlglot
        return cast("SqlSources", trace(sql, dialect, column_lookup, result))
    except Exception:  # noqa: BLE001  # sqlglot may be missing, and raises more than its own errors
        columns = [(name, frozenset({ALL_COLUMNS})) for name in result or ()]
        return SqlSources(columns, complete=result is not None, is_parsed=False)

"""The entry point for tracing a query's column lineage, with a fallback for SQL that can't be parsed.

Lineage is traced for dbt models and for agents' queries. A table column is a source of a result column if its values
can end up in the result, so columns used only in conditions, counts, or ordering are not sources. When the lineage is
uncertain, extra sources are reported. `libraries/sql_tracing/tracing.py` does the work with sqlglot, which is imported
on the first call.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from comity.libraries.sql_tracing.columns import ALL_COLUMNS, ColumnLookup, SqlSources


def trace_column_sources(
    sql: str,
    dialect: str,
    column_lookup: ColumnLookup | None = None,
    result: Sequence[str] | None = None,
    *,
    with_tables: bool = False,
    omits_doubtful: bool = False,
) -> SqlSources:
    """Find the table columns that each result column of a SQL query is derived from.

    This function never raises. If the query can't be parsed, the source of every column is `ALL_COLUMNS`.

    If neither `column_lookup` nor `result` is passed, the lineage is only a prediction. A prediction uses lowercase
    names and can miss a source. It also omits the columns that are selected only through `*`.

    Args:
        column_lookup: a function that returns a table's column names.
        result: the names that the database gives to the query's result columns. The returned lineage uses these names,
            in this order.
        with_tables: whether to prefix each source with its table's lowercase name, if the table is certain. Use
            `split_source` to separate the two.
        omits_doubtful: whether to report fewer sources, rather than extra ones, where the lineage is uncertain. This is
            safe only for a prediction that is checked later.
    """
    try:
        from comity.libraries.sql_tracing.tracing import trace_with_sqlglot

        # pyright sees this module under two names.
        trace: Any = trace_with_sqlglot
        return cast(
            "SqlSources",
            trace(
                sql, dialect, column_lookup, result, with_tables=with_tables, omits_doubtful=omits_doubtful
            ),
        )
    except Exception:  # noqa: BLE001  # sqlglot may be missing, or raise any exception
        columns = [(name, frozenset({ALL_COLUMNS})) for name in result or ()]
        return SqlSources(columns, complete=result is not None, is_parsed=False)

"""Traces the columns of a query with sqlglot's lineage. Call it through `libraries/sql_tracing/sources.py`.

A trace is trusted only if it ends at known table columns. Otherwise, the column's sources are taken to be every column
that the query could read.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from importlib import import_module
from typing import Any

from comity.libraries.sql_tracing.columns import (
    MACRO_PLACEHOLDER,
    PLACEHOLDER_PREFIX,
    UNNAMED_PREFIX,
    ColumnLookup,
    SqlSources,
)
from comity.libraries.sql_tracing.rewrites import (
    FIELD_TABLE,
    TENTATIVE_TABLE,
    WHOLE_ROW,
    AmbiguousLineageError,
    rewrite_after_qualifying,
    rewrite_before_qualifying,
    simplify_query,
    strip_duplicate_suffix,
)
from comity.libraries.sql_tracing.row_structs import expand_row_structs
from comity.libraries.sql_tracing.tables import (
    ALL_SOURCES,
    QueryTables,
    exp,
    find_possible_column_names,
    list_nodes,
    list_union_branches,
    scopes,
)

sqlglot: Any = import_module("sqlglot")
_lineage: Any = import_module("sqlglot.lineage").lineage
_qualify: Any = import_module("sqlglot.optimizer.qualify").qualify
_MappingSchema: Any = import_module("sqlglot.schema").MappingSchema

_Columns = list[tuple[str, frozenset[str]]]
_Sources = dict[str, frozenset[str]]


def trace_with_sqlglot(
    sql: str,
    dialect: str,
    column_lookup: ColumnLookup | None,
    result: Sequence[str] | None,
    *,
    with_tables: bool = False,
    omits_doubtful: bool = False,
) -> SqlSources:
    """Trace a query's column lineage for `trace_column_sources`, without that function's fallback for errors.

    If the text is not a single query, any exception from sqlglot propagates to the caller.
    """
    dialect = dialect if sqlglot.Dialect.get(dialect) else ""
    (tree,) = (
        part for part in sqlglot.parse(sql, read=dialect) if part and not isinstance(part, exp.Semicolon)
    )
    if isinstance(tree, exp.Command) or not tree.find(exp.Query, exp.Table):
        raise AmbiguousLineageError
    if any(map(_is_indirect_column_reference, list_nodes(tree))):
        raise AmbiguousLineageError
    has_lists = MACRO_PLACEHOLDER in sql and any(
        call.name == MACRO_PLACEHOLDER and isinstance(call.parent, exp.Select)
        for call in list_nodes(tree, exp.Anonymous)
    )
    tree = simplify_query(tree, dialect)
    tables = QueryTables(tree, dialect, column_lookup, with_tables=with_tables, omits_doubtful=omits_doubtful)
    all_sources = tables.find_all_possible_sources(tree)
    referenced_names = find_possible_column_names(tree)
    has_row_structs = dialect == "duckdb" and expand_row_structs(tree, tables.collect_column_names())
    items = getattr(list_union_branches(tree)[0], "selects", None) or [exp.Star()]
    by_name = any(column.is_star for column in items) or any(
        union.args.get("by_name")
        for union in list_nodes(tree, exp.SetOperation)
        if not union.find_ancestor(exp.Select)
    )
    output_names = sorted(referenced_names) if by_name else [column.alias for column in items]
    try:
        if tables.unknown and result is not None:
            raise AmbiguousLineageError
        # What looks like a whole-row reference could be a column of a table with an unknown schema.
        is_certain = not tables.unknown or (tables.infer_unknown_table_columns(tree) and not has_row_structs)
        columns = _trace_result_columns(tree, dialect, tables, all_sources)
        if result is not None:
            return SqlSources(_match_result_names(columns, result, all_sources, by_name=by_name))
    except (AmbiguousLineageError, sqlglot.errors.SqlglotError, LookupError, ValueError):
        if result is not None:
            return SqlSources([(name, all_sources) for name in result])
        is_certain = False
        columns = [] if omits_doubtful else [(name, all_sources) for name in output_names]
    is_named = not any(name.startswith(UNNAMED_PREFIX) and column_sources for name, column_sources in columns)
    return SqlSources(
        [pair for pair in columns if not pair[0].startswith(PLACEHOLDER_PREFIX)],
        is_certain and is_named and not has_lists and not tables.has_omitted,
    )


def _is_indirect_column_reference(part: Any) -> bool:
    """Check whether an expression reads a column without using its identifier, as `IDENTIFIER('email')` and `$2` do."""
    if isinstance(part, exp.Parameter):
        return bool(part.name.isdigit())
    is_called = isinstance(part, exp.Anonymous) and part.name.lower() == "identifier"
    return (is_called or part.key == "dynamicidentifier") and not isinstance(part.parent, exp.Table)


def _trace_result_columns(
    tree: Any, dialect: str, tables: QueryTables, all_sources: frozenset[str]
) -> _Columns:
    """Return each result column of a query with its sources, under the name that sqlglot gives it.

    Raises:
        `AmbiguousLineageError`: if the columns can't be determined.
    """
    known = tables.collect_column_names()
    rewrite_before_qualifying(tree, dialect, known)
    aliases = Counter(
        part.alias for part in list_nodes(tree, exp.Alias) if part.alias != part.this.output_name
    )
    aliases.update(
        name.name for alias in list_nodes(tree, exp.TableAlias) for name in alias.find_all(exp.Identifier)
    )
    unique = {name for name, count in aliases.items() if count == 1} - known
    types = {table: dict.fromkeys(columns, "unknown") for table, columns in tables.columns.items()}
    # All names are already lowercase. Snowflake's normalization rules would convert them to uppercase.
    rules = type(sqlglot.Dialect.get_or_raise(dialect))(normalization_strategy="lowercase")
    schema = _MappingSchema(types, dialect=rules, normalize=False)
    tree = _qualify(
        tree,
        dialect=rules,
        schema=schema,
        expand_alias_refs=False,
        allow_partial_qualification=True,
        validate_qualify_columns=False,
        quote_identifiers=False,
    )
    rewrite_after_qualifying(tree, dialect, unique)
    first = list_union_branches(tree)[0]
    names = list(first.named_selects)
    for index, item in enumerate(first.selects):
        item.set("alias", exp.to_identifier(f"{PLACEHOLDER_PREFIX}{index}"))
    scope = scopes.build_scope(tree)
    if {id(query) for query in list_nodes(tree, exp.Select)} - {
        id(sub.expression) for sub in scope.traverse()
    }:
        raise AmbiguousLineageError
    options = {"schema": schema, "dialect": rules, "scope": scope, "trim_selects": False, "copy": False}
    copied = _trace_copied_columns(scope, tables, {})
    columns = _Columns()
    for index, name in enumerate(names):
        alias = f"{PLACEHOLDER_PREFIX}{index}"
        if (sources := copied.get(alias)) is None:
            sources = _collect_leaf_sources(_lineage(alias, tree, **options), tables, all_sources)
        elif sources is ALL_SOURCES and not name.startswith(PLACEHOLDER_PREFIX):
            sources = tables.resolve_doubt(sources)
        columns.append((name, sources))
    return columns


def _trace_copied_columns(scope: Any, tables: QueryTables, traced: dict[int, _Sources]) -> _Sources:
    """Return the sources of the columns that a qualified SELECT copies unchanged from a table.

    Most columns are such copies, and sqlglot is slow to build a lineage graph for each. The copy may pass through CTEs
    and subqueries. All other columns are omitted.

    Args:
        traced: the results so far, keyed by the `id` of their scope.
    """
    if id(scope) in traced:
        return traced[id(scope)]
    traced[id(scope)], copied = {}, _Sources()
    items = scope.expression.selects if isinstance(scope.expression, exp.Select) else ()
    counts = Counter(item.alias for item in items)
    for item in items:
        column = item.this
        available = _Sources()
        if not isinstance(column, exp.Column) or counts[item.alias] > 1:
            continue
        source = scope.sources.get(column.table)
        if isinstance(source, exp.Table):
            available = tables.columns.get(source.name, {})
        elif isinstance(source, scopes.Scope):
            available = _trace_copied_columns(source, tables, traced)
        if column.name in available:
            copied[item.alias] = available[column.name]
    traced[id(scope)] = copied
    return copied


def _collect_leaf_sources(trace: Any, tables: QueryTables, all_sources: frozenset[str]) -> frozenset[str]:
    """Collect the table columns at the leaves of a sqlglot lineage graph.

    If a leaf is not a known table column, add `all_sources`, which is every column that the query could read.
    """
    sources: set[str] = set()
    pending = [trace]
    seen = set[int]()
    while pending:
        node = pending.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        # A leaf's name is the SQL text of its column.
        table, _, name = node.name.replace('"', "").partition(".")
        if table == TENTATIVE_TABLE:
            sources |= {name} if tables.unknown else set()
        elif table == FIELD_TABLE:
            sources.add(name)
        elif name == WHOLE_ROW:
            sources |= all_sources
        elif isinstance(node.source, exp.Table):
            known = tables.columns.get(node.source.name, {}).get(name, all_sources)
            sources |= tables.resolve_doubt(known) if known is all_sources or known is ALL_SOURCES else known
        elif not isinstance(node.expression, (exp.Alias, exp.Identifier)) or (
            # sqlglot doesn't resolve the tables inside a LATERAL query.
            isinstance(node.source, exp.UDTF) and node.source.find(exp.From)
        ):
            sources |= tables.resolve_doubt(all_sources)
            if tables.has_omitted:
                # sqlglot traces a column that it can't find to every column of the subquery.
                continue
        pending += node.downstream
    return frozenset(sources)


def _match_result_names(
    columns: _Columns, result: Sequence[str], all_sources: frozenset[str], *, by_name: bool
) -> _Columns:
    """Pair the traced sources with the result column names that the database reports.

    The database may expand `*` in a different order than sqlglot does.

    Raises:
        ValueError: if the database reports a different number of columns.
    """
    pairs = list(zip(result, columns, strict=True))
    if not by_name:
        return [(name, column_sources) for name, (_, column_sources) in pairs]
    counts = Counter(name for name, _ in columns)
    repeated = {strip_duplicate_suffix(name) for name, count in counts.items() if count > 1}
    unnamed = [column_sources for name, column_sources in columns if name.startswith(UNNAMED_PREFIX)]
    by_own_name = dict(columns)
    matched = _Columns()
    for name, (traced_name, column_sources) in pairs:
        is_unique = strip_duplicate_suffix(name) not in repeated and name.lower() in by_own_name
        if is_unique and (traced_name == name.lower() or not unnamed):
            matched.append((name, by_own_name[name.lower()]))
        else:
            candidate_sources = [
                sources
                for other, sources in columns
                if strip_duplicate_suffix(other) == strip_duplicate_suffix(name)
            ] + unnamed
            matched.append(
                (name, column_sources.union(*candidate_sources) if candidate_sources else all_sources)
            )
    return matched

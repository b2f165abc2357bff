"""Resolves the tables and CTEs in a sqlglot query tree, their columns, and which columns the query could read."""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib import import_module
from typing import Any, Final

from comity.libraries.sql_tracing.columns import (
    ALL_COLUMNS,
    PLACEHOLDER_PREFIX,
    TABLE_SEPARATOR,
    ColumnLookup,
)

exp: Any = import_module("sqlglot").exp
scopes: Any = import_module("sqlglot.optimizer.scope")
# sqlglot 30 added a base class above `Expression`.
_Node: Any = getattr(exp, "Expr", exp.Expression)

ALL_SOURCES: Final = frozenset({ALL_COLUMNS})
_DUCKDB_READER: Final = re.compile(r"(?i)read_\w+|\w+_scan|\w+_query|st_read\w*|query_table")
"""Matches the DuckDB table functions that read a file or another database, and take only constants."""


def list_nodes(tree: Any, *types: type) -> list[Any]:
    """List a syntax tree's nodes of the given types, or all of them, breadth first.

    This is faster than sqlglot's `find_all`, and walking the tree is the main cost of a trace.
    """
    nodes = [tree]
    for node in nodes:
        for value in node.args.values():
            if isinstance(value, _Node):
                nodes.append(value)
            elif isinstance(value, list):
                nodes += [child for child in value if isinstance(child, _Node)]  # pyright: ignore[reportUnknownVariableType]
    return [node for node in nodes if isinstance(node, types)] if types else nodes


class QueryTables:
    """The tables that a query reads, with their columns.

    The constructor gives each table in the query tree a unique name, and keeps the original name as the table's alias.

    Attributes:
        columns: for each table, a mapping from the column names that the query uses to the real column names.
        unknown: the tables whose schema is unknown. In `columns`, each of these tables has a placeholder that stands
            for any columns that aren't listed.
        has_omitted: whether a doubtful source was left out, which happens only with `omits_doubtful`.
    """

    def __init__(
        self,
        tree: Any,
        dialect: str,
        column_lookup: ColumnLookup | None,
        *,
        with_tables: bool = False,
        omits_doubtful: bool = False,
    ) -> None:
        self.columns: dict[str, dict[str, frozenset[str]]] = {}
        self.unknown: set[str] = set()
        self.has_omitted = False
        self._omits_doubtful = omits_doubtful
        self._prefixes: dict[str, str] = {}
        for call in list_nodes(tree, exp.Lateral, exp.TableFromRows):
            _convert_source_function(call, dialect)
        for table in list_nodes(tree, exp.Table):
            if _has_column_arguments(table, dialect):
                continue
            if find_referenced_cte(table) is not None:
                _wrap_aliased_cte_in_subquery(table)
                continue
            name = f"{PLACEHOLDER_PREFIX}{len(self.columns)}"
            renamed = [new.lower() for new in table.alias_column_names]
            is_named = all(isinstance(part, exp.Identifier) for part in table.parts)
            if with_tables and is_named and not table.name.startswith(PLACEHOLDER_PREFIX):
                self._prefixes[name] = ".".join(part.name for part in table.parts) + TABLE_SEPARATOR
            if isinstance(table.this, exp.GenerateSeries):
                self.columns[name] = dict.fromkeys(
                    renamed or [_get_series_column_name(table, dialect)], frozenset[str]()
                )
            elif (real := column_lookup and _look_up_table_columns(table, dialect, column_lookup)) is None:
                self.unknown.add(name)
                self.columns[name] = dict.fromkeys([*renamed, f"{name}_others"], ALL_SOURCES)
            else:
                names = [*renamed, *(column.lower() for column in real[len(renamed) :])]
                if len(set(names)) != len(real):
                    raise ValueError("two columns have the same name")
                self.columns[name] = {
                    visible_name: frozenset({self._prefixes.get(name, "") + column})
                    for visible_name, column in zip(names, real, strict=True)
                }
            table.set("alias", exp.TableAlias(this=exp.to_identifier(_get_alias(table, dialect) or name)))
            for key, value in (("this", exp.to_identifier(name)), ("db", None), ("catalog", None)):
                table.set(key, value)

    def resolve_doubt(self, possible: frozenset[str]) -> frozenset[str]:
        """Return the sources to report for a value that may derive from any of the `possible` ones."""
        self.has_omitted = self._omits_doubtful
        return frozenset() if self._omits_doubtful else possible

    def collect_column_names(self) -> set[str]:
        """Return the names of the known columns of all tables in the query."""
        return {name for columns in self.columns.values() for name in columns}

    def find_all_possible_sources(self, tree: Any) -> frozenset[str]:
        """Return every column that the query could read, for use as the sources of a column with uncertain lineage.

        This includes the columns that the query mentions by name, and all columns of any table that it reads in full.
        """
        referenced_names = find_possible_column_names(tree)
        sources = set(referenced_names if self.unknown else ())
        identifiers = list_nodes(tree, exp.Identifier)
        has_positions = bool(list_nodes(tree, exp.PositionalColumn))
        for table in list_nodes(tree, exp.Table):
            columns = self.columns.get(table.name, {})
            is_whole = bool(columns) and (has_positions or self._may_read_all_columns(table, identifiers))
            sources.update(*(real for name, real in columns.items() if is_whole or name in referenced_names))
        return frozenset(sources)

    def _may_read_all_columns(self, table: Any, identifiers: list[Any]) -> bool:
        """Check whether the query may read columns of a table without mentioning them by name."""
        if isinstance(table.parent, exp.Pivot):
            return not table.parent.args.get("group")
        select = table.find_ancestor(exp.Select)
        is_joined_to_table = isinstance(getattr(table.parent, "parent", None), (exp.Table, exp.Subquery))
        if not isinstance(table.parent, (exp.From, exp.Join)):
            return True
        enclosing = table.find_ancestor(exp.Subquery)
        if is_joined_to_table and enclosing is not None and enclosing.alias:
            # For example, `(a JOIN b) AS both`.
            return True
        if select:
            for part in select.find_all(exp.Star, exp.Columns, exp.Pivot):
                is_qualified_star = isinstance(part, exp.Star) and isinstance(part.parent, exp.Column)
                if not is_qualified_star and part.find_ancestor(exp.Select) is select:
                    return True
        return any(self._may_refer_to_whole_row(table, name) for name in identifiers)

    def _may_refer_to_whole_row(self, table: Any, name: Any) -> bool:
        """Check whether an identifier may refer to a whole table row, as in `to_json(p)`, `p.*`, or `p.to_json`."""
        parent = name.parent
        columns = self.columns[table.name]
        if name.name != table.alias or isinstance(parent, (exp.Table, exp.TableAlias, exp.Alias)):
            return False
        if not isinstance(parent, exp.Column):
            return True
        parts = [part.name for part in parent.parts]
        column = parts[min(parts.index(name.name) + 1, len(parts) - 1)]
        if table.name in self.unknown:
            return column in ("*", name.name)
        return column not in columns

    def infer_unknown_table_columns(self, tree: Any) -> bool:
        """Infer the columns of each table whose schema is unknown, from the column names that the query uses.

        Returns:
            Whether the inference is certain. It is uncertain if a union matches columns by position and one side
                selects `*` from such a table. The matched columns are then assumed to have the same names.
        """
        all_scopes = list(scopes.traverse_scope(tree))
        is_certain = True
        by_query = {id(scope.expression): scope for scope in all_scopes}
        for union in list_nodes(tree, exp.SetOperation):
            sides = [
                any(self._iter_starred_unknown_tables(by_query[id(select)]))
                for select in list_union_branches(union)
            ]
            if any(sides) and not union.args.get("by_name"):
                is_certain = False
                union.set("by_name", all(sides) or self._omits_doubtful)
        for scope in (query for query in all_scopes if isinstance(query.expression, exp.Select)):
            sources = {name: source for name, (_, source) in scope.selected_sources.items()}
            for join in scope.find_all(exp.Join):
                for name in join.args.get("using") or ():
                    for source in sources.values():
                        self._add_inferred_column([source], name.name, by_query)
            for qualifier, name in sorted(_iter_referenced_columns(scope, sources), reverse=True):
                self._add_inferred_column(
                    [sources[qualifier]] if qualifier else list(sources.values()),
                    name,
                    by_query,
                    is_certain=bool(qualifier) or not scope.is_subquery,
                )
        return is_certain

    def _add_inferred_column(
        self, sources: list[Any], name: str, by_query: dict[int, Any], *, is_certain: bool = True
    ) -> None:
        """Assume that the column `name` belongs to the first table in `sources` whose schema is unknown.

        `sources` are the tables and subqueries that the column could come from. For a subquery, the search continues in
        the tables from which it selects `*`. If one of `sources` already has the column, nothing changes.
        `is_certain` is false if the column could also come from somewhere else.
        """
        if any(self._has_column(source, name, by_query) for source in sources):
            return
        is_certain = is_certain and len(sources) == 1
        for source in sources:
            if isinstance(source, exp.Table) and source.name in self.unknown:
                prefix = self._prefixes.get(source.name, "") if is_certain else ""
                self.columns[source.name][name] = frozenset({prefix + name})
            elif not isinstance(source, exp.Table):
                for select in list_union_branches(source.expression):
                    starred = _list_starred_sources(by_query.get(id(select)))
                    self._add_inferred_column(starred, name, by_query, is_certain=is_certain)
            if self._has_column(source, name, by_query):
                return

    def _has_column(self, source: Any, name: str, by_query: dict[int, Any]) -> bool:
        if isinstance(source, exp.Table):
            return name in self.columns.get(source.name, ()) or name in source.alias_column_names
        return name in source.outer_columns or any(
            name in _collect_output_names(select)
            or any(
                self._has_column(inner, name, by_query)
                for inner in _list_starred_sources(by_query.get(id(select)))
            )
            for select in list_union_branches(source.expression)
        )

    def _iter_starred_unknown_tables(self, scope: Any) -> Iterator[str]:
        """Yield the tables with an unknown schema whose columns a query passes through with `*`."""
        for source in _list_starred_sources(scope):
            if isinstance(source, exp.Table):
                yield from {source.name} & self.unknown
            else:
                yield from self._iter_starred_unknown_tables(source)


def _convert_source_function(call: Any, dialect: str) -> None:
    """Turn `LATERAL f(1)` or `TABLE(f(1))` into a table, because its values can't come from its arguments."""
    is_custom = isinstance(call.this, (exp.Anonymous, exp.Dot, exp.Literal, exp.ReadCSV, exp.ReadParquet))
    if not is_custom or not isinstance(call.parent, (exp.From, exp.Join)):
        return
    if call.find(exp.Select) or _has_column_arguments(call, dialect):
        return
    function = exp.TableFromRows(this=call.this) if isinstance(call, exp.TableFromRows) else call.this
    call.replace(
        exp.Table(this=function, **{key: call.args.get(key) for key in ("alias", "joins", "pivots")})
    )


def _follows_another_table(table: Any) -> bool:
    """Check whether a table function is in a join or an expression, where it can refer to other tables' columns."""
    parent = table.parent
    while isinstance(parent, (exp.From, exp.Select, exp.Subquery, exp.SetOperation, exp.CTE, exp.With)):
        parent = parent.parent
    return parent is not None


def _has_column_arguments(table: Any, dialect: str) -> bool:
    """Check whether a table is a function of other tables' columns, rather than a source of its own.

    sqlglot also parses an option as a column, such as `header` in `read_csv('a.csv', header = true)`.
    """
    function = table.this
    columns = list_nodes(function, exp.Column)
    # ClickHouse has no lateral joins, so a name in `s3(url, CSV)` is never a column.
    if not columns or dialect == "clickhouse":
        return False
    if not (function.find(exp.Select) or _follows_another_table(table)):
        return False
    if dialect != "duckdb" or not isinstance(function, exp.Func):
        return True
    if _DUCKDB_READER.fullmatch(
        function.name if isinstance(function, exp.Anonymous) else function.sql_name()
    ):
        return False
    return not all(_is_option_name(column, function) for column in columns)


def _is_option_name(column: Any, function: Any) -> bool:
    option = column.parent
    is_left_side = isinstance(option, exp.EQ) and option.this is column
    return is_left_side and option.parent is function and not column.table


def _get_alias(table: Any, dialect: str) -> str:
    """Return the name by which a query refers to a table. DuckDB names a file after its stem."""
    if isinstance(table.this, exp.TableFromRows):
        return str(table.alias)
    if dialect == "duckdb" and not table.alias and not table.db and "." in table.name:
        return str(table.name.rpartition("/")[2].partition(".")[0])
    return str(table.alias_or_name)


def _get_series_column_name(table: Any, dialect: str) -> str:
    """Return the name of the column that a `generate_series` or `range` table function produces."""
    name = "range" if table.this.args.get("is_end_exclusive") else "generate_series"
    return str(table.alias or name) if dialect == "postgres" else name


def _wrap_aliased_cte_in_subquery(table: Any) -> None:
    """Rewrite a CTE reference with column aliases, such as `w t(x)`, as `(SELECT * FROM w) t(x)`.

    sqlglot doesn't trace column aliases that are applied directly to a CTE reference.
    """
    if table.alias_column_names:
        select = exp.Select(expressions=[exp.Star()], from_=exp.From(this=exp.Table(this=table.this)))
        table_args = {key: table.args.get(key) for key in ("alias", "joins", "pivots")}
        table.replace(exp.Subquery(this=select, **table_args))


def _look_up_table_columns(table: Any, dialect: str, column_lookup: ColumnLookup) -> list[str] | None:
    if isinstance(table.this, exp.Anonymous) and table.this.name.lower() == "query":
        raise ValueError("the query runs a string as SQL")
    bare = exp.Table(
        **{key: part.copy() for key in ("this", "db", "catalog") if (part := table.args.get(key))}
    )
    for name in bare.find_all(exp.Identifier):
        name.set("this", name.meta.get(PLACEHOLDER_PREFIX, name.name))
    columns = column_lookup(tuple(part.name for part in table.parts), bare.sql(dialect))
    return None if columns is None else list(columns)


def find_possible_column_names(tree: Any) -> set[str]:
    """Return the identifiers in a query that could be column names."""
    return {
        identifier.name
        for identifier in list_nodes(tree, exp.Identifier)
        if not isinstance(identifier.parent, exp.Table)
        and not (isinstance(identifier.parent, exp.TableAlias) and identifier.arg_key == "this")
        and not identifier.name.startswith(PLACEHOLDER_PREFIX)
    }


def find_referenced_cte(table: Any) -> Any:
    """Return the CTE that a table name refers to, or `None` if it doesn't refer to a CTE.

    Raises:
        ValueError: if the name belongs to a later CTE in the same WITH clause, because databases resolve that
            differently.
    """
    if table.db or not table.name:
        return None
    path = {id(table)}
    parent = table.parent
    while parent is not None:
        path.add(id(parent))
        ctes = list(getattr(parent.args.get("with_"), "expressions", ()))
        own_index = next((index for index, cte in enumerate(ctes) if id(cte) in path), len(ctes))
        for index, cte in enumerate(ctes):
            if cte.alias != table.name:
                continue
            if index > own_index:
                raise ValueError("a CTE references a later CTE")
            body = cte.this.unnest()
            is_recursive_term = isinstance(body, exp.Union) and id(body.expression) in path
            if index < own_index or (cte.parent.args.get("recursive") and is_recursive_term):
                return cte
        parent = parent.parent
    return None


def list_union_branches(query: Any) -> list[Any]:
    """List the queries that a union combines, from left to right, or just the query itself if it isn't a union."""
    selects: list[Any] = []
    pending = [query]
    while pending:
        part = pending.pop()
        if isinstance(part, exp.SetOperation):
            pending += (part.expression, part.this)
        elif isinstance(part, exp.Subquery):
            pending.append(part.this)
        else:
            selects.append(part)
    return selects


def _collect_output_names(select: Any) -> set[str]:
    """Return the result column names that a SELECT specifies explicitly, including those in `* RENAME`."""
    items = select.selects if isinstance(select, exp.Select) else ()
    stars = [part.find(exp.Star) for part in items if part.is_star]
    return {
        part.alias_or_name for part in (*items, *(new for s in stars for new in s.args.get("rename") or ()))
    }


def _list_starred_sources(scope: Any) -> list[Any]:
    """List the tables and subqueries whose columns a query passes through with `*`."""
    if scope is None:
        return []
    if isinstance(scope.expression, exp.SetOperation):
        # sqlglot 28 uses a different name for this attribute.
        return list(
            scope.set_operation_scopes if hasattr(scope, "set_operation_scopes") else scope.union_scopes
        )
    items = scope.expression.selects if isinstance(scope.expression, exp.Select) else ()
    starred = {part.text("table") for part in items if part.is_star}
    return [source for name, (_, source) in scope.selected_sources.items() if starred & {"", name}]


def _iter_referenced_columns(scope: Any, sources: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield a `(table alias, column name)` pair for each column that a query appears to read from its tables.

    The alias is empty if the reference is unqualified.
    """
    select = scope.expression
    functions = [node for node, _ in scope.selected_sources.values() if not isinstance(node, exp.Query)]
    functions = [call for call in functions if isinstance(call, exp.UDTF) or call.find(exp.Column)]
    # An unqualified name could be a column of one of these table functions.
    may_be_function_column = any(
        not call.alias_column_names and not call.find(exp.Select) for call in functions
    )
    earlier = set(sources)
    for item in (*functions, *select.selects):
        for column in scopes.find_all_in_scope(item, exp.Column):
            first, *others = (part.name for part in column.parts)
            if column.is_star or first.startswith(PLACEHOLDER_PREFIX):
                continue
            if others and first in sources:
                yield first, others[0]
            elif first not in earlier and not (may_be_function_column and item.parent is select):
                yield "", first
        if item.is_star:
            for star in item.find_all(exp.Star):
                yield from ((item.text("table"), new.alias) for new in star.args.get("replace") or ())
        earlier.add(item.alias)

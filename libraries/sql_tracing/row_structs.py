"""Traces column lineage through DuckDB structs that contain a whole row, as in `unnest(arg_max(c, updated_at))`.

sqlglot sees such a struct as one value, so every field would inherit the classes of every column in the row. This
module replaces each access to a field with an access to the original column. The rewritten query is only traced, never
run.

If a name in the query is ambiguous, the access is not rewritten, so each field still counts as derived from the whole
row.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Any, Final

from comity.libraries.sql_tracing.columns import PLACEHOLDER_PREFIX, UNNAMED_PREFIX
from comity.libraries.sql_tracing.rewrites import strip_duplicate_suffix
from comity.libraries.sql_tracing.tables import exp, find_referenced_cte, list_nodes, scopes

_ROW_AGGREGATES: Final = (exp.ArgMax, exp.ArgMin, exp.First, exp.Last, exp.AnyValue)
"""Aggregates that return their first argument from one row. Any other argument only selects that row."""


def expand_row_structs(tree: Any, table_columns: Container[str]) -> bool:
    """Replace reads from structs that contain a whole table row with reads of the table's own columns.

    The query must already have been through `simplify_query`. Return whether anything was replaced.
    """
    calls = list_nodes(tree, *_ROW_AGGREGATES)
    if not calls or _has_unclear_names(tree):
        return False
    rows = [(call, alias) for call in calls if (alias := _find_row_alias(call, tree, table_columns))]
    selects = list(tree.find_all(exp.Select))
    is_changed = False
    for call, alias in rows:
        value = _include_wrappers(call)
        select = call.parent_select
        if field := _find_field(value):
            value.parent.replace(exp.column(field, alias))
            is_changed = True
        elif _is_plain_unnest(value.parent):
            value.parent.parent.replace(exp.Column(this=exp.Star(), table=exp.to_identifier(alias)))
            is_changed = True
        elif value.parent.parent is select and isinstance(value.parent, exp.Alias):
            for reader in selects:
                is_changed |= _rewrite_reader(reader, select, value.parent.alias, alias)
    return is_changed


def _has_unclear_names(tree: Any) -> bool:
    """Check whether a query has columns that it doesn't name explicitly, or CTEs that shadow each other."""
    ctes = [cte.alias for cte in tree.find_all(exp.CTE)]
    generators = tree.find_all(exp.UDTF, exp.Explode, exp.Columns, exp.Pivot, exp.PositionalColumn)
    return (
        len(set(ctes)) < len(ctes)
        # An `unnest` that this module doesn't rewrite later makes the lineage of the whole query uncertain.
        or not all(map(_is_plain_unnest, generators))
        or any(call.name.lower() == "unlist" for call in tree.find_all(exp.Anonymous))
        or any(table.this.find(exp.Column) for table in tree.find_all(exp.Table))
        or any(alias.columns for alias in tree.find_all(exp.TableAlias))
    )


def _is_plain_unnest(node: Any) -> bool:
    """Check whether a syntax node is a select item `unnest(x)`, with no alias and no option such as `recursive`."""
    if not isinstance(node, exp.Explode) or node.expressions:
        return False
    return isinstance(node.parent, exp.Alias) and bool(node.parent.alias.startswith(UNNAMED_PREFIX))


def _include_wrappers(node: Any) -> Any:
    """Return the outermost parentheses, `FILTER`, or `IGNORE NULLS` around a syntax node, or else the node itself.

    These wrappers can affect which row the value comes from, but they don't otherwise change the value.
    """
    while isinstance(node.parent, (exp.Paren, exp.Filter, exp.IgnoreNulls)) and node.arg_key == "this":
        node = node.parent
    return node


def _find_field(value: Any) -> str:
    """Return the name of the field that `value.field` or `value['field']` reads, or an empty string."""
    if value.arg_key != "this":
        return ""
    access = value.parent
    if isinstance(access, exp.Dot) and isinstance(access.expression, exp.Identifier):
        return str(access.expression.name)
    if isinstance(access, exp.Bracket) and len(access.expressions) == 1 and access.expressions[0].is_string:
        return str(access.expressions[0].name.lower())
    return ""


def _list_sources(select: Any) -> list[Any]:
    """Return the tables and subqueries in a SELECT's FROM and JOIN clauses.

    Return an empty list if a name in the SELECT could refer to anything else, such as a column of an outer query.
    """
    joins = select.args.get("joins") or ()
    first = select.args.get("from_")
    if not first or select.find_ancestor(exp.Alias):
        return []
    if any(join.method or join.kind in ("SEMI", "ANTI") for join in joins):
        return []
    sources = [clause.this for clause in (first, *joins)]
    is_simple = all(isinstance(node, exp.Table) or isinstance(node.this, exp.Select) for node in sources)
    return sources if is_simple and not any(node.args.get("joins") for node in sources) else []


def _find_row_alias(call: Any, tree: Any, table_columns: Container[str]) -> str:
    """Return the table alias in an aggregate call that picks a whole row, such as `c` in `arg_max(c, x)`.

    Return an empty string if the call's argument doesn't clearly refer to a whole row.
    """
    argument = call.this.this if isinstance(call.this, exp.Order) else call.this
    # With a count, `arg_max` returns a list.
    if not isinstance(argument, exp.Column) or argument.table or call.args.get("count"):
        return ""
    name = str(argument.name)
    if [source.alias_or_name for source in _list_sources(call.parent_select)].count(name) != 1:
        return ""
    # A column takes precedence over a table of the same name. DuckDB also generates names such as `id_1` and `f(x)`.
    if name in table_columns or strip_duplicate_suffix(name) != name or not name.isidentifier():
        return ""
    for identifier in tree.find_all(exp.Identifier):
        if identifier.name == name and not isinstance(
            identifier.parent, (exp.Table, exp.TableAlias, exp.Column)
        ):
            return ""
    return name


def _find_source(reader: Any, writer: Any, struct: str) -> Any:
    """Find the FROM or JOIN item through which one SELECT (`reader`) reads another SELECT (`writer`).

    `struct` is the name of a result column of `writer`. Return `None` if that name could mean anything else inside
    `reader`, or if `reader` doesn't read `writer`.
    """
    sources = _list_sources(reader)
    names = writer.named_selects
    if (
        list(map(strip_duplicate_suffix, names)).count(strip_duplicate_suffix(struct)) != 1
        or "*" in names
        or UNNAMED_PREFIX in " ".join(names)
    ):
        return None
    merged = (key.name for join in reader.args.get("joins") or () for key in join.args.get("using") or ())
    if struct in merged or struct in (source.alias_or_name for source in sources):
        return None
    for source in sources:
        definition = find_referenced_cte(source) if isinstance(source, exp.Table) else source
        if definition is not None and definition.this is writer and not _is_correlated(writer, reader):
            return source
    return None


def _is_correlated(writer: Any, reader: Any) -> bool:
    """Check whether a subquery (`writer`) may refer to tables that come before it in an enclosing join.

    Such a subquery can't be copied to another place in the query, because its meaning could change.
    """
    is_joined = writer.find_ancestor(exp.Join) or reader.find_ancestor(exp.Join)
    return bool(is_joined) and not all(isinstance(source, exp.Table) for source in _list_sources(writer))


def _rewrite_reader(reader: Any, writer: Any, struct: str, row_alias: str) -> bool:
    """Replace a SELECT's reads of struct fields with reads of the table columns that the fields came from.

    Return whether anything was changed.

    Args:
        reader: the SELECT to rewrite.
        writer: the SELECT that produces the struct, which contains a whole row of a table.
        struct: the name of the struct column in the result of `writer`.
        row_alias: the alias of the table that the row comes from.
    """
    source = _find_source(reader, writer, struct)
    if source is None:
        return False

    def select_from_row(item: Any) -> Any:
        clauses = writer.copy().args
        select = exp.Select(
            expressions=[item], **{key: clauses.get(key) for key in ("with_", "from_", "joins")}
        )
        return exp.Subquery(this=select)

    paths = ([struct], [source.alias_or_name, struct])
    stars = list[Any]()
    is_changed = False
    for column in list(scopes.find_all_in_scope(reader, exp.Column)):
        path = [part.name for part in column.parts]
        value = _include_wrappers(column)
        if column.is_star:
            stars += [column] if column.table == struct and not column.db and column.parent is reader else []
        elif path in paths and _is_plain_unnest(value.parent):
            stars.append(value.parent.parent)
        elif path in paths and (field := _find_field(value)):
            value.parent.replace(
                select_from_row(exp.column(field, row_alias).as_(f"{PLACEHOLDER_PREFIX}field"))
            )
            is_changed = True
        elif path[:-1] in paths:
            column.replace(
                select_from_row(exp.column(column.name, row_alias).as_(f"{PLACEHOLDER_PREFIX}field"))
            )
            is_changed = True
    if len(stars) == 1:
        row = select_from_row(exp.Column(this=exp.Star(), table=exp.to_identifier(row_alias)))
        is_changed |= _join_row(reader, source, writer.named_selects, stars[0], row)
    return is_changed


def _join_row(reader: Any, source: Any, names: Container[str], item: Any, row: Any) -> bool:
    """Replace a select item such as `my_struct.*` with the columns of the table row that the struct contains.

    The replacement is made only if every other select item is a plain column of `source`. Return whether it was made.

    Args:
        reader: the SELECT to rewrite.
        source: the table or subquery from which `reader` gets the struct.
        item: the select item to replace.
        row: a subquery that selects all columns of the original table. It is joined to `reader`.
    """
    others = [other.unalias() for other in reader.selects if other is not item]
    star = item.this if item.is_star else exp.Star()
    if reader.args.get("joins") or any(value for key, value in star.args.items() if key != "except_"):
        return False
    qualifiers = ("", source.alias_or_name)
    if not all(
        isinstance(other, exp.Column) and other.table in qualifiers and other.name in names
        for other in others
    ):
        return False
    source.set(
        "alias", exp.TableAlias(this=exp.to_identifier(source.alias_or_name or f"{PLACEHOLDER_PREFIX}source"))
    )
    for other in others:
        other.set("table", exp.to_identifier(source.alias))
    row.set("alias", exp.TableAlias(this=exp.to_identifier(f"{PLACEHOLDER_PREFIX}row")))
    reader.append("joins", exp.Join(this=row))
    item.replace(exp.Column(this=star, table=exp.to_identifier(row.alias)))
    return True

"""Rewrites the stars, UNPIVOTs, unions, aliases, and lambdas in a query before sqlglot traces its columns.

The rewrite keeps sqlglot from reporting lineage that differs from the database's behavior. Wherever a value may come
from anywhere in the query, a placeholder from `make_unknown_column()` is inserted, so that the trace ends at an unknown
column. The rewritten query is only traced, never run.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Container, Iterable
from typing import Any, Final

from comity.libraries.sql_tracing.columns import MACRO_PLACEHOLDER, PLACEHOLDER_PREFIX, UNNAMED_PREFIX
from comity.libraries.sql_tracing.tables import (
    exp,
    find_referenced_cte,
    list_nodes,
    list_union_branches,
    scopes,
)

TENTATIVE_TABLE: Final = f"{PLACEHOLDER_PREFIX}perhaps"
"""The placeholder table for a column that an unknown table might have. The column counts as a source only when lineage
is predicted without the database's schema.
"""
FIELD_TABLE: Final = f"{PLACEHOLDER_PREFIX}extracted"
"""The placeholder table for a field or key that is extracted from a nested value. Its name counts as a source."""
WHOLE_ROW: Final = f"{PLACEHOLDER_PREFIX}row"
"""The name of the unknown column that marks a value that contains a whole row, as `to_json(p)` does."""
_EPHEMERAL_MARKER: Final = "dbt__cte__"
"""The part of a CTE's name that shows that dbt has inlined an ephemeral model."""
_FIELD_EXTRACTIONS: Final = (
    exp.Anonymous,
    exp.Bracket,
    exp.Dot,
    exp.JSONBExtract,
    exp.JSONBExtractScalar,
    exp.JSONExtract,
    exp.JSONExtractScalar,
    exp.StructExtract,
)
_PARENTS_OF_NAMES: Final = (exp.Column, exp.ColumnDef, exp.Dot, exp.Table, exp.TableAlias)
_NON_VALUE_CLAUSES: Final = (
    "where",
    "group",
    "having",
    "qualify",
    "order",
    "limit",
    "offset",
    "distinct",
    "windows",
)
_STAR_OPTIONS: Final = ("except_", "replace", "rename")


class AmbiguousLineageError(Exception):
    """The number, names, or order of some columns can't be determined, so every column's lineage is uncertain."""


def make_unknown_column(name: str = "doubt") -> Any:
    """Create a reference to a column that no table has, to mark a value whose sources are unknown."""
    return exp.column(name, table=f"{PLACEHOLDER_PREFIX}doubt")


def strip_duplicate_suffix(name: str) -> str:
    """Lowercase a column name, and remove the suffixes that DuckDB adds to duplicate names, as in `id_1`."""
    return re.sub(r"([_:][0-9]+)+$", "", name.lower())


def _add_sources(item: Any, extra_sources: Iterable[Any]) -> None:
    """Add extra source expressions to an aliased select item."""
    item.set("this", exp.Tuple(expressions=[item.this, *extra_sources]))


def simplify_query(tree: Any, dialect: str) -> Any:
    """Simplify a query for lineage tracing.

    This lowercases identifiers and gives every result column a name. It also drops clauses such as WHERE and ORDER BY,
    whose values don't end up in the result.
    """
    for name in list_nodes(tree, exp.Identifier):
        name.meta[PLACEHOLDER_PREFIX] = name.name
        name.set("this", name.name.lower())
    for pivot in reversed(list_nodes(tree, exp.Pivot)):
        tree = _replace_unpivot(tree, pivot)
    for query in list_nodes(tree, exp.Select, exp.SetOperation, exp.Subquery):
        for key in _NON_VALUE_CLAUSES:
            query.set(key, None)
    for join in list_nodes(tree, exp.Join):
        join.set("on", None)
    for select in list_nodes(tree, exp.Select):
        items = [_name_select_item(column, index, dialect) for index, column in enumerate(select.selects)]
        select.set("expressions", _replace_macro_items(items))
    for part in reversed(list_nodes(tree, exp.Count, exp.Exists, exp.Window)):
        # `count(COLUMNS(*))` expands to several columns.
        if not part.find(exp.Columns):
            part.replace(part.this if isinstance(part, exp.Window) else exp.Null())
    if dialect == "postgres":
        for unnest in list_nodes(tree, exp.Unnest):
            # In PostgreSQL, the alias of an `unnest` table is also the name of its column.
            has_star = any(column.is_star for column in unnest.parent_select.selects)
            if unnest.alias and not unnest.alias_column_names and not has_star:
                unnest.args["alias"].set("columns", [exp.to_identifier(unnest.alias)])
        return tree
    for dot in list_nodes(tree, exp.Dot):
        _convert_receiver_to_column(dot)
    return tree


def _name_select_item(item: Any, index: int, dialect: str) -> Any:
    if isinstance(item, exp.Columns) and isinstance(item.this, exp.Star):
        return item.this
    if (
        _is_macro(item)
        or isinstance(item, (exp.Alias, exp.Star))
        or (isinstance(item, exp.Column) and item.is_star)
    ):
        return item
    has_name = isinstance(item, exp.Column) or (dialect == "postgres" and isinstance(item, exp.Cast))
    name = item.output_name if has_name else ""
    return exp.Alias(this=item, alias=exp.to_identifier(name or f"{UNNAMED_PREFIX}{index}x"))


def _replace_macro_items(items: list[Any]) -> list[Any]:
    """Replace the macros that stand for a SELECT's unlisted columns with one star, which repeats no listed column."""
    listed = [item for item in items if not _is_macro(item)]
    if len(listed) == len(items) or any(item.is_star for item in listed):
        return listed
    return [*listed, exp.Star(except_=[exp.column(item.alias) for item in listed])]


def _is_macro(part: Any) -> bool:
    return isinstance(part, exp.Anonymous) and part.name == MACRO_PLACEHOLDER


def _convert_receiver_to_column(dot: Any) -> None:
    """Turn the `name` in a call such as `name.upper()` into a column, because sqlglot parses it as a schema."""
    if not isinstance(dot.this, exp.Identifier):
        # sqlglot does the same to every column in a longer receiver, as in `(first || last).upper()`.
        for name in list_nodes(dot.this, exp.Identifier):
            is_value = name.arg_key != "alias" and not isinstance(name.parent, _PARENTS_OF_NAMES)
            if is_value and not _is_lambda_parameter(name):
                name.replace(exp.column(name.name))
    elif _is_lambda_parameter(dot.this):
        return
    elif isinstance(dot.expression, exp.Identifier):
        dot.replace(exp.column(dot.expression.name, table=dot.this.name))
    else:
        dot.set("this", exp.column(dot.this.name))


def _is_lambda_parameter(name: Any) -> bool:
    lambdas = (ancestor for ancestor in _iter_ancestors(name) if isinstance(ancestor, exp.Lambda))
    return any(name.name in (parameter.name for parameter in each.expressions) for each in lambdas)


def _iter_ancestors(part: Any) -> Iterable[Any]:
    while (part := part.parent) is not None:
        yield part


def _replace_unpivot(tree: Any, pivot: Any) -> Any:
    """Replace an UNPIVOT that lists its columns explicitly with a SELECT that has the same lineage.

    Return the root of the query tree, which changes if the UNPIVOT was the root.
    """
    is_clause = pivot.arg_key == "pivots"
    source = pivot.parent if is_clause else pivot.this
    if not pivot.args.get("unpivot") or not isinstance(source, (exp.Table, exp.Subquery)):
        return tree
    if is_clause:
        items, into = pivot.fields[0].expressions, [pivot.fields[0].this, *pivot.expressions]
        names = [name.name for part in into for name in part.find_all(exp.Identifier)]
    else:
        items, into = pivot.expressions, pivot.args.get("into")
        names = [part.name for part in (into.this, *into.expressions)] if into else ["name", "value"]
    is_plain = len(source.args.get("pivots") or ()) == is_clause and not source.args.get("joins")
    if not is_plain or any(part.find(exp.Star, exp.Columns, exp.PositionalColumn) for part in items):
        return tree
    source_columns = [column for part in items for column in part.find_all(exp.Column)]
    values = [
        exp.alias_(exp.Tuple(expressions=[ref.copy() for ref in source_columns]), name) for name in names[1:]
    ]
    star = exp.Star(except_=[exp.column(ref.name) for ref in source_columns])
    inner = source.copy()
    inner.set("pivots", None)
    select = exp.Select(
        expressions=[star, exp.alias_(exp.Null(), names[0]), *values],
        from_=exp.From(this=inner),
        with_=pivot.args.get("with_"),
    )
    if is_clause:
        source.replace(exp.Subquery(this=select, alias=pivot.args.get("alias")))
        return tree
    pivot.replace(select)
    return select if pivot is tree else tree


def rewrite_before_qualifying(tree: Any, dialect: str, columns: Container[str]) -> None:
    """Rewrite the expressions in a query whose lineage sqlglot would otherwise get wrong.

    sqlglot reads some expressions differently than the database does. Each of these gets a reference to the column that
    it really reads, or a placeholder if that column is unknown. This runs before sqlglot qualifies each column with its
    table.

    Args:
        columns: the column names of all tables in the query.

    Raises:
        AmbiguousLineageError: if a misread expression affects more than one result column.
    """
    if list_nodes(tree, exp.Pivot, exp.Describe, exp.Summarize) or not isinstance(tree, exp.Query):
        raise AmbiguousLineageError
    by_position = any(not union.args.get("by_name") for union in list_nodes(tree, exp.SetOperation)) or any(
        alias.columns and isinstance(alias.parent, (exp.CTE, exp.Subquery))
        for alias in list_nodes(tree, exp.TableAlias)
    )
    for select in list_nodes(tree, exp.Select):
        _require_unambiguous_stars(select, by_position=by_position)
        for item in (column for column in select.selects if isinstance(column, exp.Alias)):
            parts = list(scopes.find_all_in_scope(item, (exp.Star, exp.Columns)))
            is_single_column = dialect == "postgres" and not item.alias.startswith(UNNAMED_PREFIX)
            if not is_single_column and not all(map(_is_unpacked, parts)):
                raise AmbiguousLineageError
            if _may_expand_to_several_columns(item, dialect) and item.alias.startswith(UNNAMED_PREFIX):
                raise AmbiguousLineageError
    for part in list_nodes(tree, exp.SetOperation, exp.Subquery):
        if isinstance(part, exp.Subquery) and isinstance(part.this, exp.Table) and part.alias:
            raise AmbiguousLineageError
        if part.args.get("by_name"):
            if getattr(part.find_ancestor(exp.CTE, exp.Subquery), "alias_column_names", None):
                raise AmbiguousLineageError
            # This tells sqlglot that the result has the columns of both sides.
            part.set("side", "FULL")
    _mark_hidden_column_reads(tree, columns)


def _is_unpacked(part: Any) -> bool:
    columns = part if isinstance(part, exp.Columns) else part.find_ancestor(exp.Columns)
    return columns is not None and bool(columns.args.get("unpack"))


def _may_expand_to_several_columns(item: Any, dialect: str) -> bool:
    """Check whether a select item may produce several columns, as DuckDB's `unnest` of a struct does."""
    call = item.unalias().unnest()
    is_unnest = isinstance(call, (exp.Explode, exp.Unnest))
    return dialect != "postgres" and (
        is_unnest or (isinstance(call, exp.Anonymous) and call.name.lower() == "unlist")
    )


def _require_unambiguous_stars(select: Any, *, by_position: bool) -> None:
    """Raise `AmbiguousLineageError` if sqlglot may expand a query's stars differently from the database."""
    items = [part for part in select.selects if not isinstance(part, exp.Alias)]
    stars = [part.find(exp.Star) for part in items]
    tables = [part.text("table") for part in items]
    joins = list(scopes.find_all_in_scope(select, exp.Join))
    options = [option for star in stars for key in _STAR_OPTIONS for option in star.args.get(key) or ()]
    if options and len(items) > 1 and ("" in tables or len(set(tables)) < len(tables)):
        raise AmbiguousLineageError
    if "" in tables and joins:
        is_in_order = all(isinstance(part.this, exp.Table) for part in (select.args["from_"], *joins))
        is_merged = any(join.args.get("using") or join.method == "NATURAL" for join in joins)
        if by_position and (is_merged or not is_in_order):
            raise AmbiguousLineageError
        if is_merged and any(option.arg_key != "except_" for option in options):
            raise AmbiguousLineageError
        if any(option.unalias().text("table") for option in options if option.arg_key != "replace"):
            raise AmbiguousLineageError


def _is_in_map(entry: Any) -> bool:
    return isinstance(entry, exp.PropertyEQ) and isinstance(entry.parent.parent, exp.ToMap)


def _mark_hidden_column_reads(tree: Any, columns: Container[str]) -> None:
    """Insert a column reference wherever an expression reads values that sqlglot's lineage would miss.

    If the column that is read can't be determined, insert the placeholder for unknown sources.
    """
    aliases = {alias.alias for alias in list_nodes(tree, exp.Alias)}
    for part in reversed(list_nodes(tree)):
        item = part.parent if isinstance(part, exp.Star) and isinstance(part.parent, exp.Column) else part
        if isinstance(part, (exp.Star, exp.Columns, exp.PositionalColumn)):
            if not isinstance(item.parent, exp.Select):
                item.replace(make_unknown_column(WHOLE_ROW))
        elif (
            isinstance(part, exp.Column) and part.db and (part.parts[0].name in columns or part.db in aliases)
        ):
            # This could be either a struct field or a column of a schema-qualified table.
            part.replace(exp.Tuple(expressions=[part.copy(), exp.column(part.parts[0].name)]))
        elif isinstance(part, exp.Identifier) and part.arg_key == "this" and _is_in_map(part.parent):
            # Earlier versions of sqlglot treat the key in `MAP {name: 1}` as a string.
            part.replace(exp.column(part.name))
        elif isinstance(part, exp.Lambda):
            # sqlglot also parses the JSON operator in `upper(doc -> 'a')` as a lambda.
            used = {identifier.name for identifier in part.this.find_all(exp.Identifier)} - aliases
            source_columns = [
                identifier.name
                for identifier in part.expressions
                if identifier.name in columns or identifier.name not in used
            ]
            part.set("this", exp.Tuple(expressions=[part.this, *map(exp.column, source_columns)]))
        elif isinstance(part, exp.Func) and not any(part.args.values()):
            # A column may have the same name as a function, such as `current_user`.
            name = part.sql_name().lower()
            if name in columns or name in aliases:
                part.replace(exp.column(name))


def rewrite_after_qualifying(tree: Any, dialect: str, unique_aliases: Container[str]) -> None:
    """Finish preparing a query for tracing, after sqlglot has expanded its stars and qualified its columns.

    Args:
        unique_aliases: the aliases that don't share a name with anything else in the query.

    Raises:
        AmbiguousLineageError: if the columns of some part of the query are unknown.
    """
    selects = list_nodes(tree, exp.Select)
    for select in selects:
        select.set("expressions", [_ensure_alias(column) for column in select.selects])
    for select in reversed(selects):
        _resolve_lateral_aliases(select, unique_aliases)
        if select is not tree:
            _mark_shadowed_columns(select, dialect)
    for part in list_nodes(tree, exp.Column, exp.TableColumn):
        if not part.text("table"):
            unknown = make_unknown_column(WHOLE_ROW) if _is_clearly_a_row(part) else make_unknown_column()
            part.replace(exp.column(part.name, TENTATIVE_TABLE) if _is_macro(part.parent) else unknown)
        elif part.text("db"):
            part.replace(exp.column(part.name, part.table))
    for part in reversed(list_nodes(tree, *_FIELD_EXTRACTIONS)):
        if fields := [exp.column(name, FIELD_TABLE, quoted=True) for name in _list_extracted_fields(part)]:
            part.replace(exp.Tuple(expressions=[part.copy(), *fields]))
    for model in (cte for cte in list_nodes(tree, exp.CTE) if _EPHEMERAL_MARKER in cte.alias):
        _add_own_names(model)
    for union in reversed(list_nodes(tree, exp.SetOperation)):
        _align_union_columns(union)
    for cte in reversed(list_nodes(tree, exp.CTE)):
        if cte.parent.args.get("recursive") and any(
            find_referenced_cte(table) is cte for table in list_nodes(cte, exp.Table)
        ):
            _merge_recursive_columns(cte)


def _add_own_names(model: Any) -> None:
    """Make the name of each column that an ephemeral model introduces a source, because it may have a class."""
    introduced = set[str]()
    for alias in list_nodes(model, exp.Alias):
        if not (isinstance(alias.this, exp.Column) and alias.this.name == alias.alias):
            introduced.add(alias.alias)
    for alias in list_nodes(model, exp.TableAlias):
        introduced.update(column.name for column in alias.columns)
    for item in list_union_branches(model.this)[0].selects:
        if item.alias in introduced and not item.alias.startswith(PLACEHOLDER_PREFIX):
            _add_sources(item, [exp.column(item.alias, FIELD_TABLE, quoted=True)])


def _list_extracted_fields(extraction: Any) -> list[str]:
    """List the constant names in the path of an expression such as `payload ->> 'email'` or `buyer.email`."""
    if isinstance(extraction, exp.Anonymous) and "_extract_path" not in extraction.name.lower():
        return []
    names: list[str] = []
    for step in filter(None, (extraction.expression, *extraction.expressions)):
        for part in step.walk(prune=_is_computed):
            if isinstance(part, (exp.JSONPathKey, exp.Identifier, exp.Literal)) and not part.is_number:
                names += re.findall(r"[^\W\d][\w -]*", str(part.meta.get(PLACEHOLDER_PREFIX, part.this)))
    return names


def _is_computed(part: Any) -> bool:
    return isinstance(part, (exp.Column, exp.Func, exp.Query))


def _merge_recursive_columns(cte: Any) -> None:
    """Give each column of a recursive CTE the sources of all of them, because sqlglot follows only one iteration."""
    for select in list_union_branches(cte.this):
        values = [item.this for item in select.selects]
        for item in select.selects:
            _add_sources(item, [value.copy() for value in values if value is not item.this])


def _is_clearly_a_row(part: Any) -> bool:
    """Check for `to_json(people)`, or a one-letter table alias. Other names may be columns named after their table."""
    is_converted = isinstance(part.parent, exp.JSONFormat) or "to_json" in part.parent.name.lower()
    return is_converted or (isinstance(part, exp.TableColumn) and len(part.name) == 1)


def _ensure_alias(item: Any) -> Any:
    if isinstance(item, exp.Alias):
        return item
    if item.is_star or not item.alias_or_name:
        raise AmbiguousLineageError
    return exp.Alias(this=item, alias=exp.to_identifier(item.alias_or_name))


def _resolve_lateral_aliases(select: Any, unique_aliases: Container[str]) -> None:
    """Resolve references to earlier aliases in the same SELECT, as in `SELECT a AS b, b + 1`."""
    earlier: dict[str, Any] = {}
    for item in select.selects:
        is_copy = isinstance(item.this, exp.Column)
        for column in [item.this] if is_copy else list(scopes.find_all_in_scope(item, exp.Column)):
            aliased_item = (
                None if column.table or column.name not in unique_aliases else earlier.get(column.name)
            )
            if aliased_item is not None and not aliased_item.find(exp.Query, exp.TableColumn):
                source_columns = {(source.table, source.name) for source in aliased_item.find_all(exp.Column)}
                source_columns.add((TENTATIVE_TABLE, column.name))
                column.replace(
                    exp.Tuple(expressions=[exp.column(name, table or None) for table, name in source_columns])
                )
        earlier[item.alias] = item


def _mark_shadowed_columns(select: Any, dialect: str) -> None:
    """Add extra lineage sources to those columns of a subquery whose names may be ambiguous.

    A column with a duplicate name is marked as having unknown sources. An expression such as `unnest` can produce
    columns of any name, which may hide the columns that follow it in the SELECT. Those later columns therefore also get
    the expression's sources.
    """
    repeated = {
        strip_duplicate_suffix(name)
        for name, count in Counter[str](select.named_selects).items()
        if count > 1
    }
    expanded_sources: list[Any] = []
    for item in select.selects:
        is_expanded = _may_expand_to_several_columns(item, dialect)
        source_columns = list_nodes(item, exp.Column) if is_expanded else []
        if is_expanded and item.find(exp.Query, exp.TableColumn):
            source_columns = [make_unknown_column()]
        if repeated and strip_duplicate_suffix(item.alias) in repeated:
            _add_sources(item, [make_unknown_column()])
        elif expanded_sources:
            _add_sources(item, [column.copy() for column in expanded_sources])
        expanded_sources += source_columns


def _align_union_columns(union: Any) -> None:
    """Put the columns of both sides of a union in the same order, because sqlglot pairs them by position.

    Raises:
        AmbiguousLineageError: if the columns can't be paired.
    """
    sides = list_union_branches(union.this), list_union_branches(union.expression)
    if not all(isinstance(query, exp.Select) for side in sides for query in side):
        raise AmbiguousLineageError
    left, right = (side[0].named_selects for side in sides)
    if not union.args.get("by_name"):
        if len(left) != len(right):
            raise AmbiguousLineageError
        return
    if any(len(set(names)) < len(names) for names in (left, right)) or UNNAMED_PREFIX in " ".join(
        left + right
    ):
        raise AmbiguousLineageError
    for side, names in zip(sides, (left, right), strict=True):
        for select in side:
            items = dict(zip(names, select.selects, strict=True))
            merged = dict.fromkeys(left + right)
            select.set("expressions", [items.get(name) or exp.alias_(exp.Null(), name) for name in merged])
    union.set("by_name", None)
    union.set("side", None)

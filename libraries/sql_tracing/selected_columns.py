"""Lists the columns that a dbt model selects or reads from its own table, without querying a database."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from typing import Any

from comity.libraries.sql_tracing.columns import PLACEHOLDER_PREFIX
from comity.libraries.sql_tracing.dbt_forecast import replace_jinja


def find_selected_columns(code: str, dialect: str, inputs: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the names of a dbt model's columns, with `*` in place of any that a star or a macro hides.

    Args:
        inputs: the columns of each upstream model, by model name.
    """
    # sqlglot may not be installed, and it can raise exceptions other than its own error types.
    with suppress(Exception):
        sqlglot = import_module("sqlglot")
        qualify = import_module("sqlglot.optimizer.qualify").qualify
        dialect = dialect if sqlglot.Dialect.get(dialect) else ""
        tree = sqlglot.parse_one(replace_jinja(code).lower(), read=dialect)
        if not tree.is_star:
            names = [item.alias_or_name if item.key in ("alias", "column") else "" for item in tree.selects]
        else:
            known = {
                name.lower(): columns for name, columns in inputs.items() if columns and "*" not in columns
            }
            tables = {
                name: dict.fromkeys(map(str.lower, columns), "unknown") for name, columns in known.items()
            }
            schema = {f"{PLACEHOLDER_PREFIX}schema": tables} if tables else None
            names = qualify(tree, schema=schema, validate_qualify_columns=False).named_selects
        return [
            name if name and not name.startswith((PLACEHOLDER_PREFIX, "_col_")) else "*" for name in names
        ]
    return ["*"]


def _parse_query(sql: str, dialect: str) -> Any:
    # sqlglot may not be installed, and it can raise exceptions other than its own error types.
    with suppress(Exception):
        return import_module("sqlglot").parse_one(sql, read=dialect)
    return None


def find_column_references(sql: str, dialect: str) -> set[str]:
    """Return the case-folded names of the columns that a query refers to, or nothing if it can't be parsed."""
    tree = _parse_query(sql, dialect)
    return set() if tree is None else {part.name.casefold() for part in tree.walk() if part.key == "column"}


def _is_with_clause(part: Any) -> bool:
    return bool(part.key == "with")


def find_names_read_with_table(
    sql: str, dialect: str, table: str, *, follows_stars: bool = True
) -> set[str] | None:
    """Return the case-folded names of the columns that a query may read from `table`, or `None` if it may read any.

    With `follows_stars`, the result also has the names that other parts of the query may read through a `*`. It
    includes `*` itself if whole rows are returned or compared, as in a `union`.
    """
    if (tree := _parse_query(sql, dialect)) is None:
        return None
    exp = import_module("sqlglot").exp
    names = set[str]()
    sources = {table}
    pending = [part for part in tree.find_all(exp.Table) if part.name == table]
    for reference in pending:
        select, own = reference.parent_select or tree, ("", reference.alias_or_name.casefold())
        parts = list(select.walk(prune=_is_with_clause))
        columns = (part for part in parts if part.key == "column" and not part.is_star)
        # A qualifier that isn't a table is a struct column.
        others = {
            part.alias_or_name.casefold() for part in tree.find_all(exp.Table, exp.Subquery)
        }.difference(own)
        for path in ([part.name.casefold() for part in column.parts] for column in columns):
            if len(path) == 1 or path[0] not in others:
                names.update(path[1:] if path[0] == own[1] and path[1:] else path)
        joins = [part for part in parts if part.key == "join"]
        names |= {name.name.casefold() for join in joins for name in join.args.get("using") or ()}
        if own[1] in names or any(join.method == "NATURAL" for join in joins):
            return None
        has_star = any(item.is_star and item.text("table").casefold() in own for item in select.expressions)
        if not (follows_stars and has_star) or isinstance(select.parent, exp.Exists):
            continue
        if isinstance(select.parent, exp.Subquery) and select.parent.parent.key in ("from", "join"):
            pending.append(select.parent)
        elif not isinstance(select.parent, exp.CTE):
            names |= {"*", *(part.name.casefold() for part in tree.find_all(exp.Identifier))}
        elif (name := select.parent.alias.casefold()) not in sources:
            sources.add(name)
            pending.extend(part for part in tree.find_all(exp.Table) if part.name.casefold() == name)
    return names

"""Read DuckDB's tree of a statement: whether it is one query, which tables it names, and where its columns come from.

Nothing here keeps data safe: a query only ever sees the tables that were registered for it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final, cast

from comity.protocol.errors import ComityError

TABLE_FUNCTIONS: Final = ("generate_series", "json_each", "json_tree", "range", "unnest")
"""The functions that may stand for a table. The others read files, run further SQL, or change settings."""
_QUERIES: Final = frozenset({"SELECT_NODE", "SET_OPERATION_NODE", "RECURSIVE_CTE_NODE", "CTE_NODE"})
_WHOLE_ROWS: Final = frozenset({"STAR", "POSITIONAL_REFERENCE", "PIVOT", "SHOW_REF"})
"""Parts that read columns without their names."""
_STAR_OPTIONS: Final = ("replace_list", "rename_list", "columns", "expr")


class StatementError(ComityError):
    """A statement is not run. `detail` has the words of the database, which may quote data."""

    def __init__(self, code: str, message: str, detail: str = "") -> None:
        super().__init__(message)
        self.code, self.detail = code, detail


def _parts(
    value: Any, local: frozenset[str] = frozenset()
) -> Iterator[tuple[dict[str, Any], frozenset[str]]]:
    """Every part of a tree, with the names that WITH defines for it."""
    if isinstance(value, list):
        for each in cast("list[object]", value):
            yield from _parts(each, local)
    elif isinstance(value, dict):
        part = cast("dict[str, Any]", value)
        yield part, local
        for entry in part.get("cte_map", {}).get("map", ()):
            yield from _parts(entry["value"], local)
            local |= {entry["key"].lower()}
        local |= {part.get("cte_name", "").lower()}
        yield from _parts([each for name, each in part.items() if name != "cte_map"], local)


def _kind(part: dict[str, Any]) -> str:
    kind = part.get("type")
    return kind if isinstance(kind, str) else ""


def _path(part: dict[str, Any]) -> list[str]:
    """The names by which a part may mean a column. The parser takes the `a` of `a.upper()` for a schema."""
    if "function_name" in part:
        above = [name.lower() for name in (part.get("catalog"), part.get("schema")) if name]
        return [] if above == ["main"] else above
    return [name.lower() for name in part.get("column_names", ())] if _kind(part) == "COLUMN_REF" else []


def table_names(tree: Any) -> list[list[str]]:
    """The names of the tables of a query, each in its parts.

    Raises:
        StatementError: a part of it is not a query.
    """
    found: dict[tuple[str, ...], None] = {}
    for part, local in _parts(tree):
        kind = _kind(part)
        if kind.endswith("_NODE") and kind not in _QUERIES:
            raise StatementError("not_a_query", f"{kind.partition('_')[0]} is not run here: write one SELECT")
        if (
            kind == "TABLE_FUNCTION"
            and (name := part["function"].get("function_name")) not in TABLE_FUNCTIONS
        ):
            said = f"the table function {name} is not run here: use assets, or {', '.join(TABLE_FUNCTIONS)}"
            raise StatementError("not_a_query", said)
        if kind == "SHOW_REF" and not part.get("query"):
            raise StatementError("not_a_query", "SHOW is not run here: the tool `assets` lists the tables")
        if kind == "BASE_TABLE":
            names = (part.get("catalog_name"), part.get("schema_name"), part.get("table_name"))
            parts = tuple(filter(None, names))
            if len(parts) > 1 or (parts and parts[0].lower() not in local):
                found[parts] = None
    return [list(parts) for parts in found]


def sources(tree: Any, result: Sequence[str], columns: Collection[str]) -> list[list[str]]:
    """For each column of a result: the columns of tables that it may be made from. In doubt it has more sources.

    Args:
        result: the names of the result's columns.
        columns: the names of all columns of the tables.
    """
    parts = [part for part, _ in _parts(tree)]
    tables = {
        str(part.get(key, "")).lower()
        for part in parts
        if "table_name" in part
        for key in ("table_name", "alias")
    }

    def read_by(value: Any, *, only_columns: bool) -> list[str]:
        names: set[str] = set()
        for part, _ in _parts(value):
            path = _path(part)
            is_known = any(name.lower() in path for name in columns) and path[:-1] != ["alias"]
            is_row = bool(path) and (path[-1] in tables or (only_columns and not is_known))
            if is_row or _kind(part) in _WHOLE_ROWS:
                return sorted(columns)
            names.update(path)
        return sorted(name for name in columns if name.lower() in names)

    if any(part.get("column_name_alias") for part in parts if _kind(part) == "BASE_TABLE"):
        return [sorted(columns)] * len(result)
    items: list[Any] = tree.get("select_list", [])
    is_flat = (
        sum(_kind(part).endswith("_NODE") or _kind(part) in ("TABLE_FUNCTION", "PIVOT") for part in parts)
        == 1
    )
    if (
        is_flat
        and len(items) == 1
        and _kind(items[0]) == "STAR"
        and not any(map(items[0].get, _STAR_OPTIONS))
        and items[0].get("relation_name", "").lower() not in map(str.lower, columns)
    ):
        # In a join, the second column `a` is named `a_1`, also if a table has a column of that name.
        is_join = any(_kind(part) == "JOIN" for part in parts)
        stems = {name: re.sub(r"(_[0-9]+)+$", "", name.lower()) if is_join else name for name in columns}
        return [sorted(each for each in columns if stems.get(name) in (None, stems[each])) for name in result]
    if is_flat and len(items) == len(result) and not any(_kind(part) == "STAR" for part in parts):
        return [read_by(item, only_columns=True) for item in items]
    return [read_by(tree, only_columns=False)] * len(result)

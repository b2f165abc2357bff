"""Casts DuckDB types in the sandbox, in order to read an extract and write a result to Parquet without loss.

`steps/agent_queries/column_types.py` is the counterpart in the runner. This module imports no third-party libraries,
because the sandbox imports it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from comity.steps.tables.duckdb_types import (
    HUGE_INTEGER_TYPES,
    NESTED_TYPE_IDS,
    OPAQUE_TYPES,
    build_type_markers,
    get_child_types,
    get_type_marker,
    iter_leaf_types,
    quote_identifier,
    quote_literal,
)

RESULT_TYPES_KEY: Final = "comity.result_types"
"""The Parquet metadata key that stores a result's original SQL types and ENUM categories, as hex-encoded JSON."""
_ARRAY: Final = re.compile(r"\[\d+\]")
"""Matches a fixed-size array type. Arrays are written as lists, because Arrow can't read null arrays from a file that
DuckDB wrote.
"""
_CATEGORIES: Final = re.compile(r"ENUM\('(?:[^']|'')*+'(?:, '(?:[^']|'')*+')*+\)")


def get_select_list_path(files: Sequence[str]) -> Path:
    """Return the path of the file that stores the SELECT list for restoring an extract table's column types."""
    return Path(f"{files[0]}.select")


def read_select_list(files: Sequence[str]) -> str:
    """Return the SELECT list for an extract table's view, or `*` if its columns need no casts."""
    file = get_select_list_path(files)
    return file.read_bytes().decode() if file.exists() else "*"


def strip_enum_categories(sql_type: str) -> str:
    """Remove the list of categories from each ENUM in a SQL type name, before the name is shown to an agent.

    The categories are values from the table, so they could contain a prompt injection. To guard against that, Comity
    labels table values as data when it sends them to an agent. Values inside a type name wouldn't get that label.
    """
    return _CATEGORIES.sub("ENUM", sql_type)


def format_nested_type(nesting: str, inner: Sequence[tuple[str, str]], size: int | None = None) -> str:
    """Format a SQL list, array, map, or struct type from its inner names and types. `size` is an array's length."""
    if nesting in ("list", "array"):
        return f"{inner[0][1]}[{size or ''}]"
    if nesting == "map":
        return f"MAP({inner[0][1]}, {inner[1][1]})"
    fields = (
        f"{quote_identifier(name or f'element{position}')} {sql_type}"
        for position, (name, sql_type) in enumerate(inner, 1)
    )
    return f"STRUCT({', '.join(fields)})"


def build_result_copy_sql(query: str, names: Sequence[str], sql_types: Sequence[Any], file: Path) -> str:
    """Build the COPY statement that writes a query's result to a Parquet file for `read_query_result` to read.

    Args:
        query: A SQL table expression.
        sql_types: The types of its columns, as a DuckDB relation reports them.

    Raises:
        ValueError: if a column has a type that can't be stored in an asset version.
    """
    type_hints = build_type_markers(names, sql_types)
    select_list: list[str] = []
    categories: dict[str, list[list[str]]] = {}
    for position, (name, sql_type) in enumerate(zip(names, sql_types, strict=True), 1):
        if unsupported := sorted(OPAQUE_TYPES.intersection(type_hints.get(name, ()))):
            raise ValueError(
                f"column {name!r} has type {unsupported[0]}, which cannot be stored in an asset version; cast it to"
                " another type"
            )
        select_list.append(
            f"#{position}"
            + (
                f"::{_get_lossless_parquet_type(sql_type)}"
                if name in type_hints or _ARRAY.search(str(sql_type))
                else ""
            )
            + f" AS {quote_identifier(name)}"
        )
        categories[name] = [
            leaf.children[0][1] if leaf.id == "enum" else [] for leaf in iter_leaf_types(sql_type)
        ]
    types = quote_literal(json.dumps([type_hints, categories]).encode().hex())
    options = (
        f"FORMAT parquet, USE_TMP_FILE false, KV_METADATA {{{quote_literal(RESULT_TYPES_KEY)}: {types}}}"
    )
    # Interpolation is safe here, because the column names are quoted.
    return f"COPY (SELECT {', '.join(select_list)} FROM {query}) TO {quote_literal(file)} ({options})"


def _get_lossless_parquet_type(sql_type: Any) -> str:
    """Return a SQL type in which Parquet can store every value of `sql_type` exactly.

    Parquet would otherwise round 128-bit integers and intervals.
    """
    if sql_type.id in NESTED_TYPE_IDS:
        return format_nested_type(
            sql_type.id,
            [(name, _get_lossless_parquet_type(inner)) for name, inner in get_child_types(sql_type)],
        )
    if type_hint := get_type_marker(sql_type):
        return "DECIMAL(38, 0)" if type_hint in HUGE_INTEGER_TYPES else "VARCHAR"
    return "INTEGER" if sql_type.id == "null" else str(sql_type)

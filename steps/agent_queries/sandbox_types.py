"""Casts DuckDB's types in the sandbox, to read an extract and to write a result to Parquet without losing a value.

`column_types` is the other end, in the runner. This module imports no library, because the sandbox imports it.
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
"""The entry of a result's metadata with its marks and the categories of its leaves: JSON, in hex."""
_ARRAY: Final = re.compile(r"\[\d+\]")
"""An array becomes a list. Arrow cannot read the missing arrays in a file of DuckDB."""
_CATEGORIES: Final = re.compile(r"ENUM\('(?:[^']|'')*+'(?:, '(?:[^']|'')*+')*+\)")


def get_select_list_path(files: Sequence[str]) -> Path:
    """The file with the list after SELECT that gives the columns of a table of an extract their types."""
    return Path(f"{files[0]}.select")


def read_select_list(files: Sequence[str]) -> str:
    """The list after SELECT for the view of a table of an extract."""
    file = get_select_list_path(files)
    return file.read_bytes().decode() if file.exists() else "*"


def strip_enum_categories(sql_type: str) -> str:
    """A type without the categories of an ENUM. They are cells, and an answer marks every cell as data."""
    return _CATEGORIES.sub("ENUM", sql_type)


def format_nested_type(nesting: str, inner: Sequence[tuple[str, str]], size: int | None = None) -> str:
    """A nested type in SQL, from the names and types inside of it. `size` is the length of an array."""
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
    """The statement that writes the result of a query into a Parquet file, for `column_types.read_query_result`.

    Args:
        query: a table in SQL.
        kinds: the types of its columns, as DuckDB's relations give them.

    Raises:
        ValueError: a column has a type that no version can keep.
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
            f"#{position}{f'::{_get_lossless_parquet_type(sql_type)}' if name in type_hints or _ARRAY.search(str(sql_type)) else ''}"
            f" AS {quote_identifier(name)}"
        )
        categories[name] = [
            leaf.children[0][1] if leaf.id == "enum" else [] for leaf in iter_leaf_types(sql_type)
        ]
    types = quote_literal(json.dumps([type_hints, categories]).encode().hex())
    options = (
        f"FORMAT parquet, USE_TMP_FILE false, KV_METADATA {{{quote_literal(RESULT_TYPES_KEY)}: {types}}}"
    )
    return f"COPY (SELECT {', '.join(select_list)} FROM {query}) TO {quote_literal(file)} ({options})"  # quoted names


def _get_lossless_parquet_type(sql_type: Any) -> str:
    """A type in which Parquet keeps all values. It would round whole numbers of 128 bits, and intervals."""
    if sql_type.id in NESTED_TYPE_IDS:
        return format_nested_type(
            sql_type.id,
            [(name, _get_lossless_parquet_type(inner)) for name, inner in get_child_types(sql_type)],
        )
    if type_hint := get_type_marker(sql_type):
        return "DECIMAL(38, 0)" if type_hint in HUGE_INTEGER_TYPES else "VARCHAR"
    return "INTEGER" if sql_type.id == "null" else str(sql_type)

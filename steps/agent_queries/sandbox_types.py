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
    NESTED,
    OPAQUE,
    WHOLE,
    children_of,
    leaves_of,
    literal,
    mark_of,
    marks_of,
    quoted,
)

RESULT_TYPES: Final = "comity.result_types"
"""The entry of a result's metadata with its marks and the categories of its leaves: JSON, in hex."""
_ARRAY: Final = re.compile(r"\[\d+\]")
"""An array becomes a list. Arrow cannot read the missing arrays in a file of DuckDB."""
_CATEGORIES: Final = re.compile(r"ENUM\('(?:[^']|'')*+'(?:, '(?:[^']|'')*+')*+\)")


def selection_file(files: Sequence[str]) -> Path:
    """The file with the list after SELECT that gives the columns of a table of an extract their types."""
    return Path(f"{files[0]}.select")


def selection(files: Sequence[str]) -> str:
    """The list after SELECT for the view of a table of an extract."""
    file = selection_file(files)
    return file.read_bytes().decode() if file.exists() else "*"


def type_shown(kind: str) -> str:
    """A type without the categories of an ENUM. They are cells, and an answer marks every cell as data."""
    return _CATEGORIES.sub("ENUM", kind)


def nested_type(nesting: str, inner: Sequence[tuple[str, str]], size: int | None = None) -> str:
    """A nested type in SQL, from the names and types inside of it. `size` is the length of an array."""
    if nesting in ("list", "array"):
        return f"{inner[0][1]}[{size or ''}]"
    if nesting == "map":
        return f"MAP({inner[0][1]}, {inner[1][1]})"
    fields = (f"{quoted(name or f'element{place}')} {kind}" for place, (name, kind) in enumerate(inner, 1))
    return f"STRUCT({', '.join(fields)})"


def result_copy(query: str, names: Sequence[str], kinds: Sequence[Any], file: Path) -> str:
    """The statement that writes the result of a query into a Parquet file, for `column_types.result_in`.

    Args:
        query: a table in SQL.
        kinds: the types of its columns, as DuckDB's relations give them.

    Raises:
        ValueError: a column has a type that no version can keep.
    """
    marks = marks_of(names, kinds)
    kept: list[str] = []
    categories: dict[str, list[list[str]]] = {}
    for place, (name, kind) in enumerate(zip(names, kinds, strict=True), 1):
        if lost := sorted(OPAQUE.intersection(marks.get(name, ()))):
            raise ValueError(
                f"column {name!r} has type {lost[0]}, which cannot be stored in an asset version; cast it to"
                " another type"
            )
        kept.append(
            f"#{place}{f'::{_file_type(kind)}' if name in marks or _ARRAY.search(str(kind)) else ''} AS {quoted(name)}"
        )
        categories[name] = [leaf.children[0][1] if leaf.id == "enum" else [] for leaf in leaves_of(kind)]
    types = literal(json.dumps([marks, categories]).encode().hex())
    options = f"FORMAT parquet, USE_TMP_FILE false, KV_METADATA {{{literal(RESULT_TYPES)}: {types}}}"
    return f"COPY (SELECT {', '.join(kept)} FROM {query}) TO {literal(file)} ({options})"  # quoted names


def _file_type(kind: Any) -> str:
    """A type in which Parquet keeps all values. It would round whole numbers of 128 bits, and intervals."""
    if kind.id in NESTED:
        return nested_type(kind.id, [(name, _file_type(inner)) for name, inner in children_of(kind)])
    if mark := mark_of(kind):
        return "DECIMAL(38, 0)" if mark in WHOLE else "VARCHAR"
    return "INTEGER" if kind.id == "null" else str(kind)

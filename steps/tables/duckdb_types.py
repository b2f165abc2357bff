"""Preserves DuckDB types across conversion to Arrow, and rejects the types whose values would change.

Arrow can't distinguish some DuckDB types. For example, a HUGEINT becomes a decimal, and a UUID becomes a string. For
each affected column, the Arrow table's metadata therefore lists the original DuckDB type names, which are called *type
markers*. A simple column has one marker, and a nested column has one for each scalar type in it, such as each struct
field. Markers contain no data values. A marked type is restored only if the column's values fit that type.

This module imports no third-party library.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, TypeAlias, cast

from comity.steps.tables.formats import build_unwritable_error

_SUGGESTED_CASTS: Final = {
    "UHUGEINT": "HUGEINT or VARCHAR",
    "TIME WITH TIME ZONE": "TIMESTAMPTZ or VARCHAR",
    # Arrow would receive DuckDB's internal byte representation.
    "BIT": "VARCHAR",
}
"""The DuckDB types that lose information in Arrow, each with the lossless casts to suggest."""

TYPE_MARKERS_KEY: Final = b"comity.duckdb_types"
"""The schema metadata key that stores each column's type markers, as JSON."""
HUGE_INTEGER_TYPES: Final = frozenset({"HUGEINT", "UHUGEINT"})
TEXT_SAFE_TYPES: Final = frozenset(
    {"UUID", "JSON", "INTERVAL", "TIME WITH TIME ZONE", "BIT", "BIGNUM", "VARINT"}
)
"""The types whose string representation preserves the entire value."""
OPAQUE_TYPES: Final = frozenset({"VARIANT", "GEOMETRY", "UNION"})
"""The types that can't be restored from a Parquet file."""
ENUM: Final = "ENUM"
"""The marker for a column whose category order is significant."""
_KNOWN_MARKERS: Final = ("", ENUM, *HUGE_INTEGER_TYPES, *TEXT_SAFE_TYPES, *OPAQUE_TYPES)
NESTED_TYPE_IDS: Final = frozenset({"list", "array", "struct", "tuple", "map"})

TypeMarkers: TypeAlias = dict[str, list[str]]


def quote_identifier(name: str) -> str:
    """Quote a name for use as a SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def quote_literal(text: object) -> str:
    """Quote a value for use as a SQL string literal."""
    return "'" + str(text).replace("'", "''") + "'"


def is_duckdb_relation(value: object) -> bool:
    """Check whether a value is a DuckDB relation (a query or table), without importing DuckDB."""
    value_type: Any = type(value)
    return value_type.__name__ == "DuckDBPyRelation" and value_type.__module__.partition(".")[0] in (
        "duckdb",
        "_duckdb",
    )


def open_relation_reader(relation: Any, rows: int) -> Any:
    """Return an Arrow batch reader over a DuckDB relation, with at most `rows` rows per batch."""
    # The method has a different name in older DuckDB releases.
    read = relation.to_arrow_reader if hasattr(relation, "to_arrow_reader") else relation.fetch_arrow_reader
    return read(rows)


def with_relation_type_markers(table: Any, relation: Any) -> Any:
    """Save the original DuckDB column types in the metadata of an Arrow table that was read from `relation`.

    Only the types that Arrow can't express are saved.
    """
    return with_type_markers(table, build_type_markers(relation.columns, relation.types))


def require_lossless_arrow_types(relation: Any) -> None:
    """Raise `UnwritableError` if converting a DuckDB relation to Arrow would change the values of any column."""
    for name, duckdb_type in zip(relation.columns, relation.types, strict=True):
        if lossy_type := _find_lossy_type(duckdb_type):
            problem = (
                f"Column {name!r} has type {duckdb_type}, which cannot be converted to Arrow without losing"
                " information."
            )
            message = f"{problem} Cast it to {_SUGGESTED_CASTS[lossy_type]}."
            raise build_unwritable_error("column_not_writable", message, column=str(name))


def _find_lossy_type(duckdb_type: Any) -> str:
    """Return the name of a DuckDB type whose values would change in Arrow, or `""` if there is none.

    This checks `duckdb_type` and then the types nested in it, and returns the first match.
    """
    if str(duckdb_type) in _SUGGESTED_CASTS:
        return str(duckdb_type)
    if duckdb_type.id not in (*NESTED_TYPE_IDS, "union"):
        return ""
    inner = (_find_lossy_type(child) for _, child in get_child_types(duckdb_type))
    return next((name for name in inner if name), "")


def get_child_types(duckdb_type: Any) -> list[tuple[str, Any]]:
    """Return the names and types of a nested DuckDB type's children, omitting the size that DuckDB lists for arrays."""
    return [(name, child) for name, child in duckdb_type.children if isinstance(child, type(duckdb_type))]


def iter_leaf_types(duckdb_type: Any) -> Iterator[Any]:
    """Yield the non-nested types inside a DuckDB type, or the type itself if it isn't nested."""
    if duckdb_type.id not in NESTED_TYPE_IDS:
        yield duckdb_type
        return
    for _, child in get_child_types(duckdb_type):
        yield from iter_leaf_types(child)


def get_type_marker(leaf: Any) -> str:
    """Return the name of a non-nested DuckDB type, if Arrow can't represent that type exactly, or else `""`.

    The name is saved in a table's metadata, so that the DuckDB type can be restored later.
    """
    name = str(leaf).partition("(")[0]
    return name if name in _KNOWN_MARKERS else ""


def build_type_markers(names: Iterable[str], duckdb_types: Iterable[Any]) -> TypeMarkers:
    """Return, for each column that Arrow can't fully describe, the DuckDB type names to save in schema metadata."""
    columns = (
        (name, list(map(get_type_marker, iter_leaf_types(duckdb_type))))
        for name, duckdb_type in zip(names, duckdb_types, strict=True)
    )
    return {name: markers for name, markers in columns if any(markers)}


def read_type_markers(metadata: Mapping[bytes, bytes] | None) -> TypeMarkers:
    """Read the DuckDB type names that are saved for each column in Arrow schema metadata.

    The metadata is untrusted, so columns with unrecognized type names are skipped.
    """
    try:
        stored = cast("dict[str, Any]", json.loads((metadata or {}).get(TYPE_MARKERS_KEY, b"{}")))
        return {
            name: list(markers)
            for name, markers in stored.items()
            if all(marker in _KNOWN_MARKERS for marker in markers)
        }
    except (ValueError, TypeError, AttributeError, RecursionError):
        return {}


def with_type_markers(table: Any, markers: TypeMarkers) -> Any:
    """Return an Arrow table with the given DuckDB type names for each column saved in its schema metadata."""
    if not markers:
        return table
    return table.replace_schema_metadata(
        {**(table.schema.metadata or {}), TYPE_MARKERS_KEY: json.dumps(markers)}
    )

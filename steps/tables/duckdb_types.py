"""The types of DuckDB in Arrow: refusals for values that would change, and marks for types that Arrow does not tell.

A HUGEINT is a decimal in Arrow, and a UUID is a text. The metadata of a table have a list of marks for each column that
needs one. The list has an entry for each leaf of the column's type: one for a plain column, one for each field of a
structure. A mark holds no value of the table, and it counts only if the values fit it. This module imports no library.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, TypeAlias, cast

from comity.steps.tables.formats import build_unwritable_error

_SUGGESTED_CASTS: Final = {
    "UHUGEINT": "HUGEINT or VARCHAR",
    "TIME WITH TIME ZONE": "TIMESTAMPTZ or VARCHAR",
    # Arrow gets DuckDB's internal bytes.
    "BIT": "VARCHAR",
}
"""Types by name, with the types to cast them to, which keep all values."""

TYPE_MARKERS_KEY: Final = b"comity.duckdb_types"
"""The entry of a schema's metadata with the marks by column, as JSON."""
HUGE_INTEGER_TYPES: Final = frozenset({"HUGEINT", "UHUGEINT"})
TEXT_SAFE_TYPES: Final = frozenset(
    {"UUID", "JSON", "INTERVAL", "TIME WITH TIME ZONE", "BIT", "BIGNUM", "VARINT"}
)
"""Types whose text holds the whole value."""
OPAQUE_TYPES: Final = frozenset({"VARIANT", "GEOMETRY", "UNION"})
"""Types that do not come back from a Parquet file."""
ENUM: Final = "ENUM"
"""The order of the categories counts."""
_KNOWN_MARKERS: Final = ("", ENUM, *HUGE_INTEGER_TYPES, *TEXT_SAFE_TYPES, *OPAQUE_TYPES)
NESTED_TYPE_IDS: Final = frozenset({"list", "array", "struct", "tuple", "map"})

TypeMarkers: TypeAlias = dict[str, list[str]]


def quote_identifier(name: str) -> str:
    """A name in SQL."""
    return '"' + name.replace('"', '""') + '"'


def quote_literal(text: object) -> str:
    """A text in SQL."""
    return "'" + str(text).replace("'", "''") + "'"


def is_duckdb_relation(value: object) -> bool:
    """Whether a value is a query or table of DuckDB."""
    value_type: Any = type(value)
    return value_type.__name__ == "DuckDBPyRelation" and value_type.__module__.partition(".")[0] in (
        "duckdb",
        "_duckdb",
    )


def open_relation_reader(relation: Any, rows: int) -> Any:
    """The rows of a relation as a reader of Arrow, in batches of at most so many rows."""
    # Older versions of DuckDB have another name for it.
    read = relation.to_arrow_reader if hasattr(relation, "to_arrow_reader") else relation.fetch_arrow_reader
    return read(rows)


def with_relation_type_markers(table: Any, relation: Any) -> Any:
    """Rows of a relation in Arrow, with marks for the types that Arrow does not tell."""
    return with_type_markers(table, build_type_markers(relation.columns, relation.types))


def require_lossless_arrow_types(relation: Any) -> None:
    """Raise `UnwritableError` if the values of a relation's column would change in Arrow."""
    for name, duckdb_type in zip(relation.columns, relation.types, strict=True):
        if lossy_type := _find_lossy_type(duckdb_type):
            problem = (
                f"Column {name!r} has type {duckdb_type}, which cannot be converted to Arrow without losing"
                " information."
            )
            message = f"{problem} Cast it to {_SUGGESTED_CASTS[lossy_type]}."
            raise build_unwritable_error("column_not_writable", message, column=str(name))


def _find_lossy_type(duckdb_type: Any) -> str:
    """The name of a type, or of a type nested in it, whose values would change; empty if there is none."""
    if str(duckdb_type) in _SUGGESTED_CASTS:
        return str(duckdb_type)
    if duckdb_type.id not in (*NESTED_TYPE_IDS, "union"):
        return ""
    inner = (_find_lossy_type(child) for _, child in get_child_types(duckdb_type))
    return next((name for name in inner if name), "")


def get_child_types(duckdb_type: Any) -> list[tuple[str, Any]]:
    """The names and types inside of a nested type of DuckDB. DuckDB also lists the size of an array there."""
    return [(name, child) for name, child in duckdb_type.children if isinstance(child, type(duckdb_type))]


def iter_leaf_types(duckdb_type: Any) -> Iterator[Any]:
    """The types at the ends of a type of DuckDB."""
    if duckdb_type.id not in NESTED_TYPE_IDS:
        yield duckdb_type
        return
    for _, child in get_child_types(duckdb_type):
        yield from iter_leaf_types(child)


def get_type_marker(leaf: Any) -> str:
    """The mark of a type of DuckDB that is not nested; empty if Arrow tells the type."""
    name = str(leaf).partition("(")[0]
    return name if name in _KNOWN_MARKERS else ""


def build_type_markers(names: Iterable[str], duckdb_types: Iterable[Any]) -> TypeMarkers:
    """The marks of the columns of a relation."""
    columns = (
        (name, list(map(get_type_marker, iter_leaf_types(duckdb_type))))
        for name, duckdb_type in zip(names, duckdb_types, strict=True)
    )
    return {name: markers for name, markers in columns if any(markers)}


def read_type_markers(metadata: Mapping[bytes, bytes] | None) -> TypeMarkers:
    """The marks in the metadata of a schema. Anybody may have written them, so unknown ones are left out."""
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
    """An Arrow table with these marks in its metadata."""
    if not markers:
        return table
    return table.replace_schema_metadata(
        {**(table.schema.metadata or {}), TYPE_MARKERS_KEY: json.dumps(markers)}
    )

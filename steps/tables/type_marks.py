"""Marks for the types of DuckDB that Arrow does not tell: a HUGEINT is a decimal there, and a UUID is a text.

The metadata of a table have a list of marks for each column that needs one. The list has an entry for each leaf of the
column's type: one for a plain column, one for each field of a structure. A mark holds no value of the table, and it
counts only if the values fit it. This module imports no library.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, TypeAlias, cast

MARKS: Final = b"comity.duckdb_types"
"""The entry of a schema's metadata with the marks by column, as JSON."""
WHOLE: Final = frozenset({"HUGEINT", "UHUGEINT"})
AS_TEXT: Final = frozenset({"UUID", "JSON", "INTERVAL", "TIME WITH TIME ZONE", "BIT", "BIGNUM", "VARINT"})
"""Types whose text holds the whole value."""
OPAQUE: Final = frozenset({"VARIANT", "GEOMETRY", "UNION"})
"""Types that do not come back from a Parquet file."""
ENUM: Final = "ENUM"
"""The order of the categories counts."""
_KNOWN: Final = ("", ENUM, *WHOLE, *AS_TEXT, *OPAQUE)
NESTED: Final = frozenset({"list", "array", "struct", "tuple", "map"})

Marks: TypeAlias = dict[str, list[str]]


def children_of(kind: Any) -> list[tuple[str, Any]]:
    """The names and types inside of a nested type of DuckDB. DuckDB also lists the size of an array there."""
    return [(name, each) for name, each in kind.children if isinstance(each, type(kind))]


def leaves_of(kind: Any) -> Iterator[Any]:
    """The types at the ends of a type of DuckDB."""
    if kind.id not in NESTED:
        yield kind
        return
    for _, each in children_of(kind):
        yield from leaves_of(each)


def mark_of(leaf: Any) -> str:
    """The mark of a type of DuckDB that is not nested; empty if Arrow tells the type."""
    name = str(leaf).partition("(")[0]
    return name if name in _KNOWN else ""


def marks_of(names: Iterable[str], kinds: Iterable[Any]) -> Marks:
    """The marks of the columns of a relation."""
    found = ((name, list(map(mark_of, leaves_of(kind)))) for name, kind in zip(names, kinds, strict=True))
    return {name: marks for name, marks in found if any(marks)}


def marks_in(metadata: Mapping[bytes, bytes] | None) -> Marks:
    """The marks in the metadata of a schema. Anybody may have written them, so unknown ones are left out."""
    try:
        said = cast("dict[str, Any]", json.loads((metadata or {}).get(MARKS, b"{}")))
        return {name: list(marks) for name, marks in said.items() if all(each in _KNOWN for each in marks)}
    except (ValueError, TypeError, AttributeError, RecursionError):
        return {}


def with_marks(table: Any, marks: Marks) -> Any:
    """An Arrow table with these marks in its metadata."""
    if not marks:
        return table
    return table.replace_schema_metadata({**(table.schema.metadata or {}), MARKS: json.dumps(marks)})

"""DuckDB types whose values change silently when DuckDB makes an Arrow table. This module imports no library."""

from __future__ import annotations

from typing import Any, Final

from comity.steps.tables.formats import unwritable
from comity.steps.tables.type_marks import NESTED, children_of, marks_of, with_marks

_INSTEAD: Final = {
    "UHUGEINT": "HUGEINT, or to VARCHAR",
    "TIME WITH TIME ZONE": "TIMESTAMPTZ, or to VARCHAR",
    # Arrow gets DuckDB's internal bytes.
    "BIT": "VARCHAR",
}
"""Types by name, with the types to cast them to, which keep all values."""


def quoted(name: str) -> str:
    """A name in SQL."""
    return '"' + name.replace('"', '""') + '"'


def is_relation(value: object) -> bool:
    """Whether a value is a query or table of DuckDB."""
    kind: Any = type(value)
    return kind.__name__ == "DuckDBPyRelation" and kind.__module__.partition(".")[0] in ("duckdb", "_duckdb")


def reader_of(relation: Any, rows: int) -> Any:
    """The rows of a relation as a reader of Arrow, in batches of at most so many rows."""
    # Older versions of DuckDB have another name for it.
    read = relation.to_arrow_reader if hasattr(relation, "to_arrow_reader") else relation.fetch_arrow_reader
    return read(rows)


def marked_as(table: Any, relation: Any) -> Any:
    """Rows of a relation in Arrow, with marks for the types that Arrow does not tell."""
    return with_marks(table, marks_of(relation.columns, relation.types))


def require_whole_in_arrow(relation: Any) -> None:
    """Check that the values of all columns of a relation arrive unchanged in Arrow.

    Raises:
        UnwritableError: the values of a column would change.
    """
    for name, kind in zip(relation.columns, relation.types, strict=True):
        if lost := _lost(kind):
            words = f"the column {name!r} is of type {kind}, of which a part would be lost"
            message = f"{words}: cast it to {_INSTEAD[lost]}"
            raise unwritable("column_not_writable", message, column=str(name))


def _lost(kind: Any) -> str:
    """The name of a type, or of a type nested in it, whose values would change; empty if there is none."""
    if str(kind) in _INSTEAD:
        return str(kind)
    if kind.id not in (*NESTED, "union"):
        return ""
    inner = (_lost(each) for _, each in children_of(kind))
    return next((each for each in inner if each), "")

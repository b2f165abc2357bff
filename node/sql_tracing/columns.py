"""Defines the result of tracing SQL, a query's columns with their sources, and the placeholders for unknown columns."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

ALL_COLUMNS: Final = "*"
"""Among the sources of a column: it may be made from any column of any input."""
PLACEHOLDER_PREFIX: Final = "comity__"
"""Begins the names that stand for something else while a query is read."""
MACRO_PLACEHOLDER: Final = f"{PLACEHOLDER_PREFIX}macro"
"""A function that stands for a macro in a forecast. Its arguments may be columns, and it may write a list of them."""
UNNAMED_PREFIX: Final = f"{PLACEHOLDER_PREFIX}unnamed"
"""Begins the name of a column whose real name is not known."""
ColumnLookup: TypeAlias = Callable[[tuple[str, ...], str], Sequence[str] | None]
"""Gives the columns of a table, or None. It gets the parts of the table's name in lower case, and the table as SQL."""


@dataclass(frozen=True, slots=True)
class SqlSources:
    """The sources of the columns of a query.

    Attributes:
        columns: the name of each column, with its sources.
        complete: false if the query may have further columns or sources, because its tables are not known.
        is_read: false if the text could not be read as a query.
    """

    columns: Sequence[tuple[str, frozenset[str]]]
    complete: bool = True
    is_parsed: bool = True

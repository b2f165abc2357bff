"""Defines the result of tracing a query's column lineage, and the placeholders used for unknown columns."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

ALL_COLUMNS: Final = "*"
"""A source meaning that the column may be derived from any column of any input."""
TABLE_SEPARATOR: Final = "\x1f"
"""Separates the table from the column in a source that was traced with `with_tables`."""
PLACEHOLDER_PREFIX: Final = "comity__"
"""The prefix of the placeholder names that are inserted into a query while it is traced."""
MACRO_PLACEHOLDER: Final = f"{PLACEHOLDER_PREFIX}macro"
"""The name of the SQL function that replaces a Jinja macro when a dbt model is traced before it is rendered. The
macro's arguments may be columns, and it may expand to a list of columns.
"""
UNNAMED_PREFIX: Final = f"{PLACEHOLDER_PREFIX}unnamed"
"""The prefix of the placeholder name for a column whose real name is unknown."""
ColumnLookup: TypeAlias = Callable[[tuple[str, ...], str], Sequence[str] | None]
"""A function that returns a table's columns, or `None` if they are unknown. It receives the lowercase parts of the
table's name, and the table reference as SQL.
"""


@dataclass(frozen=True, slots=True)
class SqlSources:
    """The column lineage of a query: the source columns that each result column is derived from.

    Attributes:
        columns: the name of each result column, paired with its sources.
        complete: false if the query may have additional columns or sources, because its tables are unknown.
        is_parsed: false if the text couldn't be parsed as a query.
    """

    columns: Sequence[tuple[str, frozenset[str]]]
    complete: bool = True
    is_parsed: bool = True


def remove_quotes(table: str) -> str:
    return table.replace('"', "").replace("`", "")


def name_table(table: str) -> str:
    """Return a table's SQL name without quotes, and in lowercase."""
    return remove_quotes(table).lower()


def split_source(source: str) -> tuple[str, str]:
    """Split a source into its table and its column. The table is empty if the source doesn't name one."""
    table, _, column = source.rpartition(TABLE_SEPARATOR)
    return table, column

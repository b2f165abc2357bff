"""The only ways in which allowed data may differ, and the only columns that a step may refuse.

The section "Column types" of `docs/stores-reference.md` lists the same conversions under the same names.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum, auto

from fidelity.tables import CATEGORIES, COLUMNS, CONTROLS, RESTRICTIONS


class Effect(Enum):
    REFUSED = auto()
    """The write may fail with an error that names the column."""
    UNREADABLE = auto()
    """The read may fail with an error that names the column."""
    RETYPED = auto()
    """The column may have another type, but casting it back gives the same values."""
    UNTYPED = auto()
    """The column may have any type if it contains only nulls."""
    UNORDERED = auto()
    """The categories may become unordered, or plain values."""
    WARNED = auto()
    """The categories may become unordered, or plain values, if a warning names the column."""
    TEXT = auto()
    """Each value becomes a string that contains all of its parts."""


@dataclass(frozen=True)
class Conversion:
    """A documented difference. An empty collection of stores, restrictions, writers, or readers matches all of them."""

    name: str
    effect: Effect
    columns: Collection[str]
    stores: Collection[str] = ()
    restrictions: Collection[str] = ()
    writers: Collection[str] = ()
    readers: Collection[str] = ()
    needs_partitions: bool = False


PARQUET = ["parquet", "sealed", "exchange", "share", "dagster_files"]
DUCKDB = ["duckdb", "dagster_duckdb"]
ENGINES = ["duckdb_engine", "postgresql", "sqlite", "snowflake", "spark"]
RESTRICTED = [name for name in RESTRICTIONS if name != "none"]
WITH_OBLIGATIONS = [name for name in RESTRICTED if name not in ("drop", "keep")]
POLARS = ["polars", "lazy"]
STREAMING = ["batches", "relation", "agent"]
NESTED = ["levels", "numbers", "vector", "record"]
ALL = [*CONTROLS, *COLUMNS]
ENUMS = ["level", "levels"]

CONVERSIONS = [
    Conversion("Nested fields", Effect.REFUSED, ["record"], restrictions=["drop", "keep"]),
    Conversion("Unused categories", Effect.UNTYPED, CATEGORIES, restrictions=RESTRICTED),
    Conversion(
        "Ordered categories", Effect.WARNED, CATEGORIES, restrictions=RESTRICTED, needs_partitions=True
    ),
    Conversion(
        "Ordered categories",
        Effect.UNREADABLE,
        ENUMS,
        restrictions=RESTRICTED,
        readers=["agent"],
        needs_partitions=True,
    ),
    Conversion("Categories that aren't strings", Effect.UNORDERED, ["rank"], readers=[*STREAMING, *POLARS]),
    Conversion("DuckDB enums", Effect.UNORDERED, ENUMS, writers=["relation"], readers=POLARS),
    Conversion(
        "DuckDB intervals", Effect.REFUSED, ["wait"], [*PARQUET, *DUCKDB, "csv"], writers=["relation"]
    ),
    Conversion("Times in seconds", Effect.RETYPED, ["seconds"], readers=STREAMING),
    Conversion("Empty pandas tables", Effect.UNTYPED, ALL, [*PARQUET, *DUCKDB], writers=["pandas"]),
    Conversion("Lists, structs, and durations", Effect.REFUSED, [*NESTED, "wait"], DUCKDB),
    Conversion("Numbers", Effect.RETYPED, ["small", "unsigned", "single", "amount", "price"], ["csv"]),
    Conversion("Times", Effect.RETYPED, ["seconds", "nanos", "zoned", "clock", "wait"], ["csv"]),
    Conversion("Categories", Effect.UNORDERED, CATEGORIES, ["csv"]),
    Conversion("Lists, structs, and bytes", Effect.TEXT, [*NESTED, "raw"], ["csv"]),
    # Only the tests of `comity export` have such a table, and they read the file themselves.
    Conversion("Nulls in a single column", Effect.TEXT, [], ["csv"]),
    Conversion("Columns without values", Effect.UNTYPED, ALL, ["csv"]),
    Conversion("Database tables", Effect.UNTYPED, ALL, ["sqlite", "snowflake"]),
    Conversion("Database tables", Effect.UNTYPED, ALL, ENGINES, readers=["pandas"]),
    Conversion("Enums in a query", Effect.WARNED, ENUMS, ["duckdb_engine"], WITH_OBLIGATIONS),
    Conversion("Database tables", Effect.RETYPED, ["zoned", "wait"], ENGINES),
    Conversion("Database tables", Effect.RETYPED, ["amount"], ["postgresql"]),
    Conversion(
        "Database tables",
        Effect.RETYPED,
        ["small", "single", "amount", "price", "moment"],
        ENGINES,
        readers=["pandas"],
    ),
    Conversion(
        "Database tables", Effect.UNORDERED, ENUMS, ENGINES, readers=["pandas", "arrow", "batches", *POLARS]
    ),
    Conversion("Database tables", Effect.UNREADABLE, ["wait"], ["duckdb_engine"], readers=POLARS),
    Conversion("Agent queries", Effect.RETYPED, ["zoned"], readers=["agent"]),
    Conversion("Agent queries", Effect.UNTYPED, ["wait"], readers=["agent"]),
    Conversion("Agent queries", Effect.UNORDERED, ["color"], readers=["agent"]),
]


def list_refusable_exports(file_format: str) -> list[str]:
    """Return the columns in `export_columns` for which `comity export` may fail with an error that names them."""
    always = ["document", "record", "hours", "months"]
    if file_format == "parquet":
        # PostgreSQL has these values in columns whose type must be the same in every file.
        return [*always, "longest", "numeric_nan", "midnight_text"]
    days = ["late_day", "latest_day", "bc_day", "infinite_day"]
    without_notation = ["raw", "bytes", "numbers", "grid", "tags", "vector", "stamps", "days"]
    return [*always, *days, *without_notation, "late_moment", "infinite_moment", "infinite_zoned", "midnight"]


def find_effects(
    store: str, restriction: str, writer: str, reader: str | None, *, is_partitioned: bool
) -> defaultdict[str, set[Effect]]:
    """Return the effects that a combination may have on each column. `reader` is `None` for the write alone."""
    effects = defaultdict(set)
    for conversion in CONVERSIONS:
        allowed = (conversion.stores, conversion.restrictions, conversion.writers, conversion.readers)
        choices = zip((store, restriction, writer, reader), allowed, strict=True)
        matches = all(not names or choice in names for choice, names in choices)
        if matches and (is_partitioned or not conversion.needs_partitions):
            for name in conversion.columns:
                effects[name].add(conversion.effect)
    return effects

"""Loads a PostgreSQL table for its content hash through Arrow, without creating a Python object for each value.

Existing hashes were computed from the DataFrame that `Engine.load_rows_for_hashing` builds from the driver's values.
This module reproduces that DataFrame's content for the common types, including its rounding, and declines any table
for which the two could differ.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, Final

from comity.steps.engines.engine_base import Engine
from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.formats import UnwritableError

_FRACTION_TYPES: Final = frozenset({"numeric", "real", "double precision"})
"""The types that the DataFrame has as the doubles nearest to their text."""
_SUPPORTED_TYPES: Final = _FRACTION_TYPES | {
    "boolean",
    "smallint",
    "integer",
    "bigint",
    "text",
    "character varying",
    "bpchar",
    "uuid",
    "date",
    "timestamp without time zone",
    "timestamp with time zone",
}
_HAS_DEFAULT_FORMATS_SQL: Final = """
select current_setting('datestyle') like 'ISO%' and current_setting('intervalstyle') = 'postgres'
  and current_setting('extra_float_digits')::integer > 0 and current_setting('bytea_output') = 'hex'
"""
"""The row reader switches to these formats, which could otherwise change a float's digits or a view's text."""
_DAY_MICROSECONDS: Final = 86_400_000_000
_TIME_MIN: Final = int(datetime(1, 1, 2, tzinfo=UTC).timestamp()) * 1_000_000
_TIME_MAX: Final = int(datetime(9999, 12, 31, tzinfo=UTC).timestamp()) * 1_000_000
"""The range in which Python represents a time in every time zone, in microseconds since 1970."""


def load_table_for_hashing(engine: Engine, rows: str) -> Table | None:
    """Load the table expression `rows` in the current transaction, or return `None` if the driver has to load it."""
    types = engine.get_column_types(rows)
    if not types or not _SUPPORTED_TYPES.issuperset(types.values()):
        return None
    if not engine.run(_HAS_DEFAULT_FORMATS_SQL)[0][0]:
        return None
    cells: list[str] = []
    for name, type_name in types.items():
        quoted = engine.quote_identifier(name)
        cells.append(f"{quoted}::text as {quoted}" if type_name in _FRACTION_TYPES else quoted)
    reader = engine.open_row_reader(f"(select {', '.join(cells)} from {rows} comity_rows)")
    # Some drivers return UUID objects, which are hashed by their structure.
    if pa.uuid() in reader.schema.types:
        return None
    try:
        # Sorting is faster without chunks.
        table = reader.read_all().combine_chunks()
        columns = [_round_like_pandas(table.column(name), type_name) for name, type_name in types.items()]
    except (UnwritableError, pa.ArrowInvalid):
        return None
    if not all(map(_is_in_python_range, columns)):
        return None
    return pa.table(columns, names=list(types))


def _round_like_pandas(column: Any, type_name: str) -> Any:
    if type_name in _FRACTION_TYPES:
        return column.cast(pa.float64())
    if type_name == "bigint" and column.null_count:
        return column.cast(pa.float64(), safe=False)
    return column


def _is_in_python_range(column: Any) -> bool:
    """Check that a column has no date or time that the driver would replace or reject, such as `infinity`."""
    if not pa.types.is_temporal(column.type) or column.null_count == len(column):
        return True
    unit = _DAY_MICROSECONDS if pa.types.is_date(column.type) else 1
    bounds = pc.min_max(column)
    return bool(bounds["min"].value * unit >= _TIME_MIN and bounds["max"].value * unit <= _TIME_MAX)

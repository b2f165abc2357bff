"""Hashes a table or view that dbt built: as a Python asset would load it if it is small, or else in its engine."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from comity.steps.engines.contents import measure_rows
from comity.steps.engines.engine_base import Engine
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.formats import UnhashableError

ROWS_MAX: Final = 1_000_000
BYTES_MAX: Final = 256 * 1_048_576
"""Most rows, and about the most bytes, that are loaded for the digest that every IO manager's reader can compare."""
CELL_BYTES: Final = 8
"""The size of a fraction or a time. Other cells count by the length of their text."""


def measure_relation(
    engine: Engine, name: str, *, should_hash: bool, can_load: bool = True
) -> MeasuredVersion:
    """The digest, the number of rows and the columns of a relation. Call it in a transaction."""
    if should_hash and can_load and _is_small_enough_to_load(engine, name):
        from comity.steps.storage.content_digest import compute_content_digest

        with suppress(UnhashableError):
            return compute_content_digest(engine.load_rows(name))
    return measure_rows(engine, name, is_applied=True, should_hash=should_hash)


def _is_small_enough_to_load(engine: Engine, name: str) -> bool:
    if engine.count_rows(f"(select 1 from {name} comity_rows limit {ROWS_MAX + 1})") > ROWS_MAX:
        return False
    sizes = [
        f"count(*) * {CELL_BYTES}"
        if engine.get_type_family(type_name) in ("fraction", "time", "zoned")
        else f"sum(length(cast({engine.quote_identifier(column)} as text)))"
        for column, type_name in engine.get_column_types(name).items()
    ]
    return sum(engine.compute_aggregates(name, sizes)) <= BYTES_MAX

"""Hashes a table or view that dbt built.

A small relation is loaded in the same way as for a Python asset, and hashed in memory. A larger relation is hashed in
its database.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_dialects import LOCAL_ADAPTERS
from comity.steps.dbt.adapters import create_dbt_engine
from comity.steps.dbt.model import DbtModel
from comity.steps.engines.connections import ConnectedTable
from comity.steps.engines.contents import measure_for_verification, measure_rows
from comity.steps.engines.engine_base import Engine, EngineFailedError
from comity.steps.engines.reading import is_table_media_type
from comity.steps.engines.table import Table
from comity.steps.storage.interfaces import FileError, MeasuredVersion
from comity.steps.tables.formats import UnhashableError

ROWS_MAX: Final = 1_000_000
BYTES_MAX: Final = 256 * 1_048_576
"""The maximum number of rows, and the approximate maximum number of bytes, to load in order to compute a digest that
the reader of any IO manager can compare.
"""
FIXED_WIDTH_CELL_BYTES: Final = 8
"""The assumed size of a fractional number or a timestamp. Other cells are sized by the length of their text."""
_INTEGER_CHARS_MAX: Final = 40
"""The length of the longest 128-bit integer, including its sign."""


def hash_model_table(model: DbtModel, *, should_hash: bool = True) -> MeasuredVersion | None:
    """Hash a model's existing table as a build would, or only count its rows. Return `None` if it can't be read."""
    with (
        suppress(EngineFailedError),
        model.engine.translate_errors(f"Cannot read {model.name}", hide_values=True),
        model.read_committed_state(),
    ):
        model.engine.start_snapshot(model.name)
        return measure_relation(model.engine, model.name, should_hash=should_hash, can_load=model.is_local)
    return None


def hash_source_table(adapter: Any, source: Any, media_type: str) -> MeasuredVersion | None:
    """Hash a source in DuckDB or PostgreSQL as its writer did, or return `None` if it can't be hashed in that way."""
    if adapter.type() not in LOCAL_ADAPTERS or not is_table_media_type(media_type):
        return None
    name = (source.database, source.schema, source.identifier)
    engine = create_dbt_engine(adapter)
    with suppress(FileError, UnhashableError):
        return measure_for_verification(
            ConnectedTable(engine, name, Table(name, engine.connection)), {}, media_type
        )
    return None


def measure_relation(
    engine: Engine, name: str, *, should_hash: bool, can_load: bool = True
) -> MeasuredVersion:
    """Return the digest, row count, and columns of a table or view. Call this function inside a transaction."""
    if should_hash and can_load and _is_small_enough_to_load(engine, name):
        from comity.steps.storage.content_digest import compute_content_digest

        with suppress(UnhashableError):
            return compute_content_digest(engine.load_rows_for_hashing(name))
    return measure_rows(engine, name, is_applied=True, should_hash=should_hash)


def _is_small_enough_to_load(engine: Engine, name: str) -> bool:
    fixed_bytes = 0
    integers = list[str]()
    others = list[str]()
    for column, type_name in engine.get_column_types(name).items():
        family = engine.get_type_family(type_name)
        if family in ("fraction", "time", "zoned"):
            fixed_bytes += FIXED_WIDTH_CELL_BYTES
        else:
            size = f"sum(length(cast({engine.quote_identifier(column)} as text)))"
            (integers if family == "whole" else others).append(size)
    first_rows = f"(select * from {name} comity_rows limit {ROWS_MAX + 1})"
    rows, *column_bytes = engine.compute_aggregates(first_rows, ["count(*)", *others])
    spare_bytes = BYTES_MAX - rows * fixed_bytes - sum(column_bytes)
    if rows > ROWS_MAX or spare_bytes < 0:
        return False
    # Measure the integers only if their lengths could make a difference.
    return (
        rows * len(integers) * _INTEGER_CHARS_MAX <= spare_bytes
        or sum(engine.compute_aggregates(first_rows, integers)) <= spare_bytes
    )

"""The content of a table or view that dbt built, as a Python asset would load it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from comity.steps.storage.content_digest import content_digest
from comity.steps.storage.port import UNBOUND, Measured
from comity.steps.tables.arrow import pa, pd
from comity.steps.tables.duckdb_types import reader_of
from comity.steps.tables.formats import UnhashableError

if TYPE_CHECKING:
    from comity.steps.dbt.internals import Model

ROWS_MAX: Final = 1_000_000
BYTES_MAX: Final = 256 * 1_048_576
"""Most rows, and about the most bytes, that are read to hash them. A larger relation is recorded without a digest."""
READ_ROWS: Final = 10_000
"""Rows that are read at a time."""


def relation_content(model: Model) -> Measured:
    """The digest, the number of rows and the columns of the table or view that a model made."""
    connection = model.driver_connection
    cursor = connection.cursor()
    query = f"select * from {model.name} limit {ROWS_MAX + 1}"
    columns, value = _arrow(cursor, query) if hasattr(cursor, "sql") else _data_frame(connection, query)
    if value is not None:
        try:
            return content_digest(value)
        except UnhashableError:
            pass
    (rows,) = model.count_rows(model.name)
    return replace(UNBOUND, rows=rows, columns=columns)


def _arrow(connection: Any, query: str) -> tuple[list[str], Any]:
    """The columns of a query to DuckDB, and its rows, or None if they are too many."""
    reader = reader_of(connection.sql(query), READ_ROWS)
    batches: list[Any] = []
    rows = size = 0
    for batch in reader:
        rows, size = rows + batch.num_rows, size + batch.nbytes
        if rows > ROWS_MAX or size > BYTES_MAX:
            return reader.schema.names, None
        batches.append(batch)
    return reader.schema.names, pa.Table.from_batches(batches, reader.schema)


def _data_frame(connection: Any, query: str) -> tuple[list[str], Any]:
    """The columns of a query to PostgreSQL, and its rows as `pandas.read_sql` returns them, or None if too many."""
    rows: list[tuple[Any, ...]] = []
    size = 0
    # A cursor with a name is read in parts. dbt leaves no transaction open, so the cursor has to hold without one.
    with connection.cursor(name="comity", withhold=True) as cursor:
        cursor.execute(query)
        while found := cursor.fetchmany(READ_ROWS):
            rows += found
            # The size of every hundredth row as text.
            size += 100 * len(str(found[::100]))
            if len(rows) > ROWS_MAX or size > BYTES_MAX:
                break
        names = [column[0] for column in cursor.description]
    if len(rows) > ROWS_MAX or size > BYTES_MAX:
        return names, None
    return names, pd.DataFrame.from_records(rows, columns=names, coerce_float=True)

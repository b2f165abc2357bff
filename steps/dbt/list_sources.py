"""Compares the IDs in a dbt source with the filter list of the same name.

dbt can't record a list, so another step usually copies the source into a file. That file's content hash says nothing
about the source, but the list's IDs do.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from comity.libraries.data_subjects.subject_index import LIST_HASH_BYTES
from comity.libraries.sql_tracing.dbt_dialects import LOCAL_ADAPTERS
from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.value_obligations import ONLY_LISTED, ColumnObligation
from comity.steps.dbt.adapters import create_dbt_engine
from comity.steps.enforcement.masking import build_row_filter
from comity.steps.engines.connections import ConnectedTable
from comity.steps.engines.table import Table
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.arrow import pc


def has_unrecorded_exclusions(adapter: Any, source: Any, code: str, name: str, values: PermitValues) -> bool:
    """Check whether a source excludes someone whom the list `name` doesn't, under the row filter `code`.

    The result is false if the source isn't in DuckDB or PostgreSQL, can't be read, or lacks the list's ID column.
    """
    recorded = values.lists.get(name)
    if recorded is None or adapter.type() not in LOCAL_ADAPTERS:
        return False
    engine = create_dbt_engine(adapter)
    table_name = (source.database, source.schema, source.identifier)
    table = ConnectedTable(engine, table_name, Table(table_name, engine.connection))
    with suppress(FileError), table.open_snapshot(hide_values=True):
        columns = {column.casefold(): column for column in engine.get_column_types(table.sql)}
        if (column := columns.get(recorded.column.casefold())) is None:
            return False

        # Filter the source with the list. An opt-out list should remove every ID, and a consent list keep its own.
        obligation = ColumnObligation(code, column, "list", name)
        is_kept = build_row_filter(obligation, PermitValues(lists={name: recorded}))
        kept = sum(
            pc.sum(is_kept(ids), min_count=0).as_py()
            for ids in engine.iter_distinct_values(table.sql, column)
        )
        return bool(kept < len(recorded.hashes) // LIST_HASH_BYTES if code == ONLY_LISTED else kept)
    return False

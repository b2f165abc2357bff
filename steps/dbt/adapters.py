"""The engine behind an adapter of dbt, on the connection of the calling thread."""

from __future__ import annotations

from typing import Any, Final

from comity.steps.engines.adapters.duckdb import DuckDB
from comity.steps.engines.adapters.postgresql import PostgreSQL
from comity.steps.engines.port import Engine

_ENUMS: Final = """
select format_type(oid, null), 'text' from pg_type where typtype = 'e'
union all select format_type(typarray, null), 'text[]' from pg_type where typtype = 'e'
"""


def engine_of(adapter: Any) -> Engine:
    """In DuckDB and PostgreSQL, its statements go past dbt's log, into dbt's transaction."""
    handle = adapter.connections.get_thread_connection().handle
    return _PostgreSQL(handle) if adapter.type() == "postgres" else DuckDB(handle.cursor())


class _PostgreSQL(PostgreSQL):
    def without_labels(self, rows: str) -> dict[str, str]:
        """A masked model is a new table, so its enums can become texts."""
        enums = dict(self.run(_ENUMS))
        return {name: enums[kind] for name, kind in self.columns(rows).items() if kind in enums}

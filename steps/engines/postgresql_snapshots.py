"""Supports reading a whole PostgreSQL table from a URL, for agents and for `comity export`."""

from __future__ import annotations

from contextlib import AbstractContextManager, closing
from typing import Any, Final

from comity.steps.engines.connections import ConnectedTable

_CONNECTION_DEFAULTS: Final = {
    "connect_timeout": "5",
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "fallback_application_name": "comity",
}


def connect_read_only(driver: Any, url: str, default_password: str = "") -> AbstractContextManager[Any]:
    """Open a read-only connection with `driver`, which is the module `psycopg2`. Its errors may quote the URL."""
    defaults = _CONNECTION_DEFAULTS | {"password": default_password or None}
    connection = driver.connect(**defaults | driver.extensions.parse_dsn(url))
    connection.readonly = True
    return closing(connection)


def fetch_table_identity(target: ConnectedTable) -> int:
    """Return the OID that a table's name refers to now. Neither a snapshot nor a lock prevents a schema swap."""
    name = target.engine.quote_literal(target.sql)
    return int(target.engine.fetch_first_column(f"select {name}::regclass::oid")[0])

"""Connects to PostgreSQL read-only from a URL, and keeps a snapshot consistent with the tables that it reads.

PostgreSQL takes a transaction's snapshot before its first query waits for a lock, but always uses the current catalog.
A table that was truncated, rewritten, or swapped in since the snapshot therefore looks empty. Only `LOCK TABLE` takes a
lock without a snapshot, and it works neither with column grants nor on materialized views and foreign tables. Instead,
a reader takes its locks with a query, and starts again if the catalog has changed since its snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, closing
from typing import Any, Final

from comity.steps.engines.engine_base import Engine, EngineUnavailableError

BEGIN_SNAPSHOT_SQL: Final = "set transaction isolation level repeatable read"
_CONNECTION_DEFAULTS: Final = {
    "connect_timeout": "5",
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "fallback_application_name": "comity",
    # A database whose encoding is SQL_ASCII would otherwise be decoded as ASCII.
    "client_encoding": "UTF8",
}
_SNAPSHOT_ATTEMPTS: Final = 20
"""Each attempt outlasts one reload, so only a table that is reloaded without a pause uses them all."""
_LOCKED_RELATIONS_SQL: Final = """
with locked as (select distinct relation as oid from pg_locks where pid = pg_backend_pid() and relation >= 16384)
"""
"""The relations that the transaction has used, including those behind views. Lower OIDs belong to the system."""
_CATALOG_CHANGES_SQL: Final = f"""{_LOCKED_RELATIONS_SQL}
select oid, coalesce(c.xmax::text, 'new'), relkind = 'f' from locked left join pg_class c using (oid)
  where c.oid is null or c.xmax <> 0 or relkind = 'f'
union select ev_class, xmax::text, false from pg_rewrite where ev_class in (table locked) and xmax <> 0
union select inhparent, xmax::text, false from pg_inherits where inhparent in (table locked) and xmax <> 0
"""
"""The query for the relations that may have changed since the snapshot, and whether each is a foreign table.

`xmax` identifies a transaction that replaced the snapshot's catalog row. It remains if that transaction rolled back.
"""
_REPLACED_RELATIONS_SQL: Final = f"""{_LOCKED_RELATIONS_SQL}
select locked.oid::regclass::text from locked left join pg_class c using (oid)
  left join pg_namespace n on n.oid = relnamespace
where locked.oid::regclass::text <> locked.oid::text and pg_get_indexdef(locked.oid) is null and (
  c.oid is null or relfilenode <> pg_relation_filenode(c.oid) or n.oid::regnamespace::text <> quote_ident(nspname)
  or c.oid::regclass::text not in (quote_ident(relname), format('%I.%I', nspname, relname))
)
"""
"""The query for the relations whose file or name differs from the snapshot's. Casts and functions see the current one.

It skips indexes, and temporary tables that the transaction has dropped.
"""
_LOCK_WAIT_MS: Final = 100
"""How long to wait for a table while another one is locked. After a second, the server would resolve a deadlock with a
reload of both tables, possibly by canceling the reload.
"""
_LOCK_TIMED_OUT: Final = "55P03"
_LOCK_NOT_ALLOWED: Final = ("42501", "42809")
"""The SQLSTATEs with which `LOCK TABLE` rejects a login or a kind of table."""


def connect_read_only(driver: Any, url: str, default_password: str = "") -> AbstractContextManager[Any]:
    """Open a read-only connection with `driver`, which is the module `psycopg2`. Its errors may quote the URL."""
    defaults = _CONNECTION_DEFAULTS | {"password": default_password or None}
    connection = driver.connect(**defaults | driver.extensions.parse_dsn(url))
    connection.readonly = True
    return closing(connection)


def start_locked_snapshot(engine: Engine, tables: Sequence[str]) -> None:
    """Lock those of `tables` that exist, and restart the transaction until its snapshot includes their latest reloads.

    Raises:
        `EngineUnavailableError`: if a table keeps changing.
    """
    previous = set[tuple[Any, ...]]()
    for _ in range(_SNAPSHOT_ATTEMPTS):
        tables = [table for table in tables if _exists(engine, table)]
        if not tables:
            return
        if busy := _lock_tables(engine, tables):
            # Wait for that table first, without holding any other lock.
            tables = list(dict.fromkeys([busy, *tables]))
            _restart_with_lock(engine, busy)
            continue
        changes = set(engine.run(_CATALOG_CHANGES_SQL))
        # Another server's catalog can't be seen, so wait for its locks, and accept only a result that repeats.
        if any(is_foreign for _, _, is_foreign in changes):
            changes.update((table, engine.count_rows(table) > 0) for table in tables)
        # A change that the previous attempt saw too was never committed.
        if changes <= previous:
            return
        previous = changes
        _restart_with_lock(engine, tables[0])
    names = " or ".join(tables)
    raise EngineUnavailableError(f"{names} was replaced each time that Comity tried to read it. Try again.")


def _exists(engine: Engine, table: str) -> bool:
    return engine.fetch_first_column(f"select to_regclass({engine.quote_literal(table)})") != [None]


def _lock_tables(engine: Engine, tables: Sequence[str]) -> str:
    """Wait for a lock on the first table, and try to lock the others. Return a busy one, which ends the snapshot."""
    engine.run(f"select from {tables[0]} limit 0")
    for table in tables[1:]:
        engine.run(f"set local lock_timeout = {_LOCK_WAIT_MS}")
        try:
            engine.run(f"select from {table} limit 0")
        except Exception as exc:
            if _get_sqlstate(exc) != _LOCK_TIMED_OUT:
                raise
            return table
        engine.run("set local lock_timeout to default")
    return ""


def _get_sqlstate(error: Exception) -> str | None:
    return getattr(getattr(error, "diag", None), "sqlstate", None)


def _restart_with_lock(engine: Engine, table: str) -> None:
    """Start a new transaction and, where PostgreSQL allows it, lock a table so that no other reload comes first."""
    engine.connection.rollback()
    engine.run(BEGIN_SNAPSHOT_SQL)
    try:
        engine.run(f"lock table {table} in access share mode")
    except Exception as exc:
        if _get_sqlstate(exc) not in _LOCK_NOT_ALLOWED:
            raise
        engine.connection.rollback()
        engine.run(BEGIN_SNAPSHOT_SQL)


def require_no_replaced_tables(engine: Engine) -> None:
    """Raise `EngineUnavailableError` if a table that the transaction has read was rewritten or renamed meanwhile.

    The initial locks can't prevent a schema swap, and don't cover a table that a function reads.
    """
    if names := engine.fetch_first_column(_REPLACED_RELATIONS_SQL):
        raise EngineUnavailableError(f"{min(names)} was replaced while it was being read. Try again.")

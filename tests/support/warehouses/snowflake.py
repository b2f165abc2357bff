"""Starts a fake Snowflake test warehouse (fakesnow), backed by an in-process DuckDB with no network access."""

from contextlib import contextmanager

from fakesnow.instance import FakeSnow

from warehouses import Warehouse


@contextmanager
def started():
    account = FakeSnow()
    with account.duck_conn:
        account.duck_conn.execute("set threads = 1")
        yield Warehouse("snowflake", lambda: account.connect(database="clinic", schema="public"))

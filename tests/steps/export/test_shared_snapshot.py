"""Tests that the tables of one delivery are read from one state of their database."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import duckdb
import pandas as pd
import psycopg2
import pytest

from comity.steps.export.command import Export
from comity.steps.export.shared_snapshot import SharedSnapshot
from comity.steps.export.table_source import TableSource
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.formats import UnwritableError
from export_shop import read_sent_rows
from postgresql_server import run_postgresql
from waiting import PollTimer

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("shared_snapshot")]

TABLES = "create table people as select 1 as n; create table orders as select 1 as n"


@pytest.fixture(scope="module")
def url():
    with run_postgresql("UTC") as server:
        yield server.replace("+psycopg2", "")


@pytest.fixture
def run(url):
    """Create the tables, and yield a function that runs SQL and returns any rows."""
    with closing(psycopg2.connect(url)) as connection:
        connection.autocommit = True

        def run_sql(sql):
            cursor = connection.cursor()
            cursor.execute(sql)
            return cursor.fetchall() if cursor.description else []

        run_sql(f"drop table if exists people, orders cascade; {TABLES}")
        yield run_sql


def read(url, table, snapshot, **options):
    source = TableSource(str(url), table, snapshot=snapshot, **options)
    source.identify()
    with source.open_snapshot():
        return source.open_reader().read_all()["n"].to_pylist()


def wait_for_lock_request(run, table):
    timer = PollTimer(30)
    while not run(f"select 1 from pg_locks where not granted and relation = '{table}'::regclass"):
        timer.pause(f"nobody waits for {table}")


def test_later_table_has_neither_a_later_change_nor_a_later_reload(url, run):
    with (
        closing(psycopg2.connect(url)) as loader,
        ThreadPoolExecutor() as pool,
        closing(SharedSnapshot(url, ["people", "orders"])) as snapshot,
    ):
        assert read(url, "people", snapshot) == [1]
        run("update orders set n = 2")
        reload = pool.submit(
            loader.cursor().execute, "truncate orders; insert into orders values (3); commit"
        )
        wait_for_lock_request(run, "orders")
        assert read(url, "orders", snapshot) == [1]

        snapshot.close()
        reload.result()
        assert read(url, "orders", snapshot) == [3]


def test_reload_that_locks_the_tables_in_another_order_is_awaited_without_a_deadlock(url, run):
    with (
        closing(SharedSnapshot(url, ["people", "orders"])) as snapshot,
        ThreadPoolExecutor() as pool,
        closing(psycopg2.connect(url)) as loader,
    ):
        loader.cursor().execute("truncate orders; insert into orders values (2)")
        people = pool.submit(read, url, "people", snapshot)
        wait_for_lock_request(run, "orders")
        loader.cursor().execute("truncate people; insert into people values (2); commit")

        assert people.result() == [2]
        assert read(url, "orders", snapshot) == [2]


def test_error_and_settings_of_one_table_do_not_affect_the_next(url, run):
    run(
        "create view broken as select 1 / (n - 1) as n from people; create role reader login;"
        " grant select on people, orders, broken to reader; alter table orders enable row level security"
    )
    reader = url.replace("comity@", "reader@")
    with closing(SharedSnapshot(reader, ["broken", "orders", "people"])) as snapshot:
        with pytest.raises(FileError):
            read(reader, "broken", snapshot)
        assert read(reader, "people", snapshot) == [1]
        assert read(reader, "orders", snapshot, allows_hidden_rows=True) == []
        with pytest.raises(UnwritableError):
            read(reader, "orders", snapshot)


def test_duckdb_has_no_writer_between_two_tables(tmp_path):
    path = tmp_path / "shop.duckdb"
    with duckdb.connect(path) as connection:
        connection.execute(TABLES)
    script = "import duckdb, sys; duckdb.connect(sys.argv[1]).execute('update orders set n = 2')"
    write = [sys.executable, "-c", script, path]

    with closing(SharedSnapshot(str(path), ["people", "orders"])) as snapshot:
        assert read(path, "people", snapshot) == [1]
        assert subprocess.run(write, capture_output=True, check=False).returncode
        assert read(path, "orders", snapshot) == [1]
    subprocess.run(write, check=True)


def test_table_of_a_duckdb_store_is_read_within_the_snapshot(shop, monkeypatch):
    shop.start()
    rows = pd.DataFrame({"id": ["a"], "contact": ["Ann Archer"], "region": ["north"]})
    shop.record("customers", rows, store="store.duckdb")
    write = [sys.executable, "-c", "import duckdb; duckdb.connect('store.duckdb')"]

    with closing(SharedSnapshot("store.duckdb", ["customers"])) as snapshot:
        source = TableSource("store.duckdb", "customers", snapshot=snapshot)
        monkeypatch.setattr(Export, "_create_source", lambda _: source)
        shop.export("--table", "customers", source="store.duckdb")
        assert subprocess.run(write, capture_output=True, check=False).returncode
    subprocess.run(write, check=True)
    assert read_sent_rows() == {"id": ["a"], "region": ["north"]}

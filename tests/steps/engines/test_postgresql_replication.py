"""Tests that a real PostgreSQL subscriber stays in sync with its publisher after each write or refusal."""

import itertools
from contextlib import closing
from types import SimpleNamespace

import psycopg2
import pytest

from comity.steps.engines.engine_base import EngineFailedError
from postgresql_server import run_postgresql
from query_publishing import capture_publish_refusal, publish_and_read
from study_coalitions import wait_until_truthy
from warehouses import Warehouse

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("replication")]

NUMBERS = itertools.count()
PARTS = (
    "create table {s}.t (id int, more text) partition by list (id); create table {s}.t1 partition of {s}.t for values"
    " in (1); create table {s}.t2 partition of {s}.t default"
)
NESTED = "create domain {s}.places as point[]; create type {s}.pair as (n int, at {s}.places)"
VIA_ROOT = "with (publish_via_partition_root)"


def run_sql(address, statement):
    with closing(psycopg2.connect(address)) as connection, connection.cursor() as cursor:
        connection.autocommit = True
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None


@pytest.fixture(scope="module")
def servers():
    settings = "-c wal_level=logical -c wal_retrieve_retry_interval=50ms -c wal_writer_delay=10ms"
    with run_postgresql("UTC", settings) as publisher, run_postgresql("UTC", settings) as subscriber:
        yield [url.replace("+psycopg2", "") for url in (publisher, subscriber)]


@pytest.fixture
def replicated_table(servers):
    """Makes the table `t` on both servers, and subscribes to it."""
    publisher, subscriber = servers
    name = f"r{next(NUMBERS)}"
    warehouse = Warehouse("postgresql", lambda: closing(psycopg2.connect(publisher)), name)

    def wait_for_replication(*ids):
        wait_until_truthy(
            lambda: run_sql(subscriber, f"select id from {name}.t order by 1") == [(n,) for n in ids]
        )

    def subscribe(definition, publication=""):
        if int(run_sql(publisher, "show server_version_num")[0][0]) < 150_000 and publication.startswith("("):
            pytest.skip("column lists and row filters need PostgreSQL 15")
        for address in servers:
            run_sql(address, f"create schema {name}; {definition}".replace("{s}", name))
        run_sql(publisher, f"create publication {name} for table {name}.t {publication}")
        run_sql(publisher, f"insert into {name}.t (id) values (1)")
        run_sql(subscriber, f"create subscription {name} connection '{publisher}' publication {name}")
        wait_for_replication(1)
        return SimpleNamespace(warehouse=warehouse, follows=wait_for_replication)

    yield subscribe
    run_sql(subscriber, f"drop subscription if exists {name}")


@pytest.mark.parametrize(
    ("definition", "publication", "more"),
    [
        ("create table {s}.t (id int, more varchar[])", "", "array['a']::varchar[]"),
        (PARTS, "", "'a'::text"),
        (PARTS, VIA_ROOT, "'a'::text"),
        (PARTS.replace("int,", "int primary key,").replace("text", "json"), VIA_ROOT, "'1'::json"),
    ],
    ids=["plain", "partitions", "via_root", "via_root_with_key"],
)
def test_each_write_is_replicated_to_subscriber(replicated_table, definition, publication, more):
    pair = replicated_table(definition, publication)
    for number in (2, 3):
        publish_and_read(pair.warehouse, f"select {number} as id, {more} as more")
        pair.follows(number)


@pytest.mark.parametrize(
    ("definition", "publication", "why"),
    [
        ("create table {s}.t (id int, more json)", "", "compare the values of its column more"),
        (
            f"{NESTED}; create table {{s}}.t (id int, more {{s}}.pair)",
            "",
            "compare the values of its column more",
        ),
        ("create table {s}.t (id int, more text)", "(id)", "the publication has a column list"),
        (PARTS, f"(id) {VIA_ROOT}", "the publication has a column list"),
        (
            PARTS + "; alter table {s}.t1 add primary key (id)",
            VIA_ROOT,
            "t1 has a different replica identity",
        ),
    ],
    ids=["json", "nested_point", "list", "list_via_root", "mixed"],
)
def test_table_needing_primary_key_is_refused_until_key_is_added(
    replicated_table, servers, definition, publication, why
):
    pair = replicated_table(definition, publication)
    query = "select 2 as id, more from {s}.t"
    schema = pair.warehouse.schema
    refusal = capture_publish_refusal(pair.warehouse, query)
    assert (why in refusal, "primary key" in refusal) == (True, True), refusal
    assert not run_sql(
        servers[0],
        f"select from pg_class where relnamespace = '{schema}'::regnamespace and relreplident = 'f'",
    )
    for address in servers:
        run_sql(address, f"alter table {schema}.t add primary key (id)")
    publish_and_read(pair.warehouse, query)
    pair.follows(2)


def test_reports_non_key_row_filter_and_refuses_new_keyless_table(replicated_table, servers):
    pair = replicated_table(
        "create table {s}.t (id int primary key, more text)", "(id, more) where (more is null)"
    )
    with pytest.raises(EngineFailedError, match="not part of the replica identity"):
        publish_and_read(pair.warehouse, "select 2 as id, 'a'::text as more")
    run_sql(servers[0], f"create publication whole for tables in schema {pair.warehouse.schema}")
    assert "primary key" in capture_publish_refusal(pair.warehouse, "select point(1, 2) as place", name="new")

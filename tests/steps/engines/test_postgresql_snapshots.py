"""Tests that a PostgreSQL table is read in full, despite concurrent reloads and row-level security."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import psycopg
import psycopg2
import pytest

from comity.steps.engines.connections import open_table
from comity.steps.engines.contents import measure_for_verification
from comity.steps.engines.engine_base import EngineUnavailableError
from comity.steps.engines.reading import load_and_measure_partition
from comity.steps.engines.step_written_tables import TableStateBeforeStep, inspect_table_after_step
from comity.steps.export.table_source import TableSource
from comity.steps.tables.formats import UnwritableError
from query_publishing import UNRESTRICTED_PERMIT, capture_publish_refusal, publish_and_read
from study_coalitions import wait_until_truthy
from warehouses import create_warehouse

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("postgresql")]

IDS = [1, 2, 3]
FILL = "insert into {} select generate_series(1, 3)"
RELOAD = f"truncate base; {FILL.format('base')}"
LIST_PERMIT = replace(UNRESTRICTED_PERMIT, is_filter_list=True)
PARTITIONED = "create table t (id int) partition by range (id); alter table t attach partition base default"
FOREIGN = (
    "create extension if not exists postgres_fdw schema public;"
    " create server {s} foreign data wrapper postgres_fdw options (host '{host}', dbname 'postgres');"
    " create user mapping for public server {s} options (user 'comity', password_required 'false');"
    " create foreign table t (id int) server {s} options (table_name 'base')"
)
FUNCTION = (
    "create function ids() returns setof int language plpgsql as 'begin return query table {s}.base; end';"
    " create view t as select ids() as id"
)
RELOADS = {
    "table": ("alter table base rename to t", f"truncate t; {FILL.format('t')}"),
    "rewrite": ("alter table base rename to t", "alter table t alter id type bigint"),
    "view": ("create view t as table base", RELOAD),
    "materialized view": ("create materialized view t as table base", "refresh materialized view t"),
    "partition": (PARTITIONED, RELOAD),
    "child": ("create table t (id int); alter table base inherit t", RELOAD),
    "foreign table": (FOREIGN, RELOAD),
    "swap": (
        "alter table base rename to t",
        f"{FILL.format('spare')}; drop table t; alter table spare rename to t",
    ),
    "swap for a new table": (
        "alter table base rename to t",
        "create table new as table t; drop table t; alter table new rename to t; grant select (id) on t to {s}",
    ),
    "partition swap": (
        PARTITIONED,
        f"{FILL.format('spare')}; alter table t detach partition base; alter table t attach partition spare default",
    ),
    "view swap": (
        "create view t as table base",
        f"{FILL.format('spare')}; create or replace view t as table spare",
    ),
}
"""How to create `t` from the table `base`, and a transaction after which `t` has the same rows."""


class Database:
    """A schema with the rows in `base`, an empty table `spare`, and a role without privileges on either."""

    def __init__(self):
        self.owner = create_warehouse("postgresql")
        self.schema = self.owner.schema
        with self.owner.connection() as connection:
            self.host = connection.info.host
        self.url = f"postgresql://{self.schema}@/postgres?host={self.host}"
        self.reader = replace(self.owner, connection=lambda: closing(psycopg2.connect(self.url)))
        self.run(
            "create role {s} login; grant all on schema {s} to {s};"
            f" create table base (id int); create table spare (id int); {FILL.format('base')}"
        )

    def expand(self, sql):
        return f"set local search_path = {self.schema}; {sql.format(s=self.schema, host=self.host)}"

    def run(self, sql):
        self.owner.run(self.expand(sql))

    def read_during(self, reload, read):
        """Call `read` while a reload is uncommitted, and commit once the reader waits for it."""
        with ThreadPoolExecutor() as pool, self.owner.connection() as connection:
            connection.cursor().execute(self.expand(reload))
            result = pool.submit(read)
            wait_until_truthy(
                lambda: result.done() or self.owner.run("select 1 from pg_locks where not granted")
            )
            connection.commit()
            return result.result()

    def load(self):
        with open_table(self.reader.table("t"), "t") as target:
            return load_and_measure_partition(target, {}, "")[1]["id"].to_pylist()

    def export(self, **options):
        source = TableSource(self.url, f"{self.schema}.t", **options)
        with source.open_snapshot():
            return source.open_reader().read_all()["id"].to_pylist()

    def inspect(self, permit=UNRESTRICTED_PERMIT):
        with open_table(self.reader.table("t"), "t") as target:
            return inspect_table_after_step(target, permit, {"": {}}, "id", TableStateBeforeStep())[""]


@pytest.fixture
def database():
    return Database()


@pytest.mark.parametrize("privilege", ["select", "select (id)"])
@pytest.mark.parametrize("kind", RELOADS)
def test_reader_that_waits_for_a_reload_gets_all_rows(database, kind, privilege):
    setup, reload = RELOADS[kind]
    database.run(f"{setup}; grant {privilege} on t, spare to {{s}}")

    assert database.read_during(reload, database.load) == IDS


@pytest.mark.parametrize("kind", ["view", "foreign table"])
def test_every_kind_of_reader_waits_for_a_reload(database, kind):
    database.run(f"{RELOADS[kind][0]}; grant select (id) on t to {{s}}")
    database.reader = replace(database.reader, connection=lambda: closing(psycopg.connect(database.url)))
    recorded = database.inspect()

    def verify():
        with open_table(database.reader.table("t"), "t") as target:
            return measure_for_verification(target, {}, recorded.media_type)

    assert database.read_during(RELOAD, database.export) == IDS
    assert database.read_during(RELOAD, database.inspect) == recorded
    assert database.read_during(RELOAD, verify).digest == recorded.digest
    database.read_during(RELOAD, lambda: publish_and_read(database.reader, "table {s}.t", name="copy"))
    assert database.owner.rows("copy") == [(1,), (2,), (3,)]


@pytest.mark.parametrize("read", [Database.load, Database.export])
def test_reload_of_a_table_that_a_function_reads_fails_the_read(database, read):
    database.run(f"{FUNCTION}; grant select on t, base to {{s}}")

    with pytest.raises(EngineUnavailableError, match="was replaced"):
        database.read_during(RELOAD, lambda: read(database))


def test_reload_that_was_rolled_back_does_not_stop_a_read(database):
    database.run("alter table base rename to t; grant select (id) on t to {s}")
    database.run("savepoint reload; truncate t; rollback to reload")

    assert database.load() == IDS


def test_export_source_can_be_opened_again_and_sees_new_rows(database):
    database.run("alter table base rename to t; grant select on t to {s}")
    source = TableSource(database.url, f"{database.schema}.t")
    for expected in (3, 6):
        with source.open_snapshot():
            assert source.open_reader().read_all().num_rows == expected
        database.run(FILL.format("t"))


SECURE = "alter table {0} enable row level security; create policy some_rows on {0} using (id = 1)"
HIDDEN_ROWS = {
    "table": f"alter table base rename to t; {SECURE.format('t')}",
    "owner": f"alter table base rename to t; {SECURE.format('t')}; alter table t force row level security,"
    " owner to {s}",
    "view": f"{SECURE.format('base')}; create view t as table base; alter view t owner to {{s}}",
    "function": f"{SECURE.format('base')}; {FUNCTION}",
    "partitioned": f"{PARTITIONED}; {SECURE.format('t')}",
    "parent": f"create table t (id int); alter table base inherit t; {SECURE.format('t')}",
}


@pytest.mark.parametrize("kind", HIDDEN_ROWS)
def test_row_security_stops_a_list_always_and_a_source_unless_it_is_allowed(database, kind):
    database.run(f"{HIDDEN_ROWS[kind]}; grant select on all tables in schema {{s}} to {{s}}")

    with pytest.raises(UnwritableError, match="--allow-row-security"):
        database.export()
    assert database.export(allows_hidden_rows=True) == [1]
    for read in (
        lambda: database.export(is_list=True, allows_hidden_rows=True),
        lambda: database.inspect(LIST_PERMIT),
    ):
        with pytest.raises(UnwritableError) as caught:
            read()
        assert caught.value.cause.code == "list_unusable"
    assert "list_unusable" in capture_publish_refusal(
        database.reader, "table {s}.t", LIST_PERMIT, name="copy"
    )
    publish_and_read(database.reader, "table {s}.t", name="copy")
    assert database.owner.rows("copy") == [(1,)]


@pytest.mark.parametrize(
    "setup",
    [
        f"{HIDDEN_ROWS['table']}; alter role {{s}} bypassrls",
        f"{SECURE.format('base')}; create view t as table base",
        f"{PARTITIONED}; {SECURE.format('base')}",
    ],
)
def test_list_is_read_if_row_security_does_not_apply_to_the_query(database, setup):
    database.run(f"{setup}; grant select on t to {{s}}")

    assert database.export(is_list=True) == IDS

"""Tests PostgreSQL with concurrent sessions, limited privileges and resources, and each connection type."""

import math
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import psycopg
import psycopg2
import psycopg2.extras
import pytest
import sqlalchemy

import comity
from comity.node.client import CodedReason
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.engines.connections import open_table
from comity.steps.engines.engine_base import EngineFailedError, EngineUnavailableError
from comity.steps.engines.reading import load_comparison_sample
from comity.steps.engines.step_written_tables import TableStateBeforeStep, inspect_table_after_step
from comity.steps.tables.formats import UnwritableError
from comity.steps.tables.infinite_dates import INFINITE_DAYS, INFINITE_MICROSECONDS
from permits import build_permitted_output
from query_publishing import (
    KEY,
    build_column_permit,
    build_pseudonym_permit,
    capture_publish_refusal,
    publish_and_read,
)
from study_coalitions import wait_until_truthy
from warehouse_clinic import CODE, open_step, run_warehouse_clinic
from warehouses import create_warehouse

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("postgresql")]

OLD = [(1, "ada@mail.example")]
NEW = "select 2 as id, 'bo@mail.example' as email"
BLOCKING_QUERY = f"{NEW} from pg_advisory_xact_lock_shared(45)"
"""A query that waits for `hold_lock`."""
STEP = """
import contextlib, os, signal, sys, comity, psycopg2
home, code, address, table, sql = sys.argv[1:]

@contextlib.contextmanager
def connection():
    with contextlib.closing(psycopg2.connect(address)) as opened, opened.cursor() as cursor:
        yield opened
        cursor.execute(f"select id from {table}")
        if cursor.fetchall() == [(2,)]:
            os.kill(os.getpid(), signal.SIGKILL)

output = comity.Asset("own/t", table=comity.Table(table, connection))
with comity.step(home=home, code_root=code, purpose="study", outputs=[output]) as step:
    step.write("own/t", comity.Query(sql))
"""
"""A step that is killed between its commit and its record."""


@pytest.fixture
def warehouse():
    new_warehouse = create_warehouse("postgresql")
    new_warehouse.run("create table {s}.t as select 1 as id, 'ada@mail.example' as email")
    return new_warehouse


@pytest.fixture
def address(warehouse):
    with warehouse.connection() as connection:
        return connection.dsn


def with_settings(warehouse, address, options):
    return replace(warehouse, connection=lambda: closing(psycopg2.connect(address, options=options)))


@contextmanager
def hold_lock(warehouse, statement="select pg_advisory_xact_lock(45)"):
    with warehouse.connection() as connection:
        connection.cursor().execute(statement.replace("{s}", warehouse.schema))
        yield


def wait_for_blocked_processes(warehouse, count=1):
    """The processes of the server that wait for a lock, as soon as there are so many."""
    sql = f"select array_agg(pid) from pg_locks where not granted having count(*) = {count}"
    return wait_until_truthy(lambda: warehouse.run(sql))[0][0]


def capture_failure(warehouse, sql):
    with pytest.raises(EngineFailedError) as caught:
        publish_and_read(warehouse, sql, build_column_permit("id"))
    assert warehouse.rows("t") == OLD
    assert "mail.example" not in str(caught.value)
    return str(caught.value)


def test_readers_see_old_rows_until_commit_and_keep_grants(warehouse, address):
    warehouse.run(
        "create role {s}; grant usage on schema {s} to {s}; grant select on {s}.t to {s}",
        "create function {s}.waits() returns boolean return (select true from pg_advisory_xact_lock_shared(45))",
        "alter table {s}.t add check (case when id = 3 then {s}.waits() end)",
    )
    reader = with_settings(warehouse, address, f"-c role={warehouse.schema}")
    with ThreadPoolExecutor() as pool, reader.connection() as earlier:
        earlier.set_session("repeatable read")
        (cursor := earlier.cursor()).execute("select 1")
        with hold_lock(warehouse):
            write = pool.submit(
                publish_and_read, warehouse, "select generate_series(2, 3) as id, '' as email"
            )
            wait_for_blocked_processes(warehouse)
            assert reader.rows("t") == OLD
        write.result()
        assert reader.rows("t") == [(2, ""), (3, "")]
        cursor.execute(f"select * from {warehouse.schema}.t")
        assert cursor.fetchall() == OLD


@pytest.mark.parametrize("names", [("", "t", "t"), ("", "new", "new"), ("new", "a", "b")])
def test_concurrent_writers_are_serialized(warehouse, names):
    schema = warehouse.schema + names[0]
    with ThreadPoolExecutor() as pool:
        with hold_lock(warehouse):
            writes = [
                pool.submit(publish_and_read, warehouse, BLOCKING_QUERY, name=(schema, name))
                for name in names[1:]
            ]
            wait_for_blocked_processes(warehouse, 2)
        assert [future.result().contents[""].rows for future in writes] == [1, 1]
    assert warehouse.run(f"select id from {schema}.{names[1]}") == [(2,)]


def test_lost_connection_or_full_disk_leaves_table_unchanged(warehouse, address):
    with ThreadPoolExecutor() as pool, hold_lock(warehouse):
        write = pool.submit(capture_failure, warehouse, BLOCKING_QUERY)
        warehouse.run(f"select pg_terminate_backend({wait_for_blocked_processes(warehouse)[0]})")
        assert "connection" in write.result().partition("during the commit)")[2]
    limited_warehouse = with_settings(warehouse, address, "-c temp_file_limit=0 -c work_mem=64")
    assert "temporary file size exceeds" in capture_failure(
        limited_warehouse, "select id, '' as email from generate_series(1, 9999) id"
    )


def test_next_run_recovers_from_killed_step(warehouse, address):
    asset = comity.Asset("own/t", table=warehouse.table("t"))

    def write_and_read(number):
        with open_step(node, outputs=[asset]) as block:
            block.write("own/t", comity.Query(f"select {number} as id, '' as email"))
        read(number)

    def read(number):
        with open_step(
            node, inputs=[asset], outputs=[comity.Asset("own/u", table=warehouse.table("u"))]
        ) as block:
            assert block.read("own/t")["id"].tolist() == [number]
            block.write("own/u", comity.Query(NEW))

    with run_warehouse_clinic() as node:
        write_and_read(1)
        arguments = [
            sys.executable,
            "-c",
            STEP,
            node.home,
            CODE,
            address,
            f"{warehouse.schema}.t",
            BLOCKING_QUERY,
        ]
        with hold_lock(warehouse), subprocess.Popen(arguments) as process:
            wait_for_blocked_processes(warehouse)
            process.kill()
        read(1)
        assert subprocess.run(arguments, check=False, timeout=60).returncode == -signal.SIGKILL
        assert warehouse.rows("t") == [(2, "bo@mail.example")]
        with pytest.raises(comity.ReadRefused):
            read(2)
        write_and_read(3)
    assert not warehouse.run("select 1 from pg_class where relname like 'comity%'")


def test_missing_privilege_is_reported_before_query_runs(warehouse, address):
    warehouse.run("create role {s}; grant usage on schema {s} to {s}; grant select, insert on {s}.t to {s}")
    writer = with_settings(warehouse, address, f"-c role={warehouse.schema}")
    assert capture_publish_refusal(writer, NEW).endswith("needs DELETE on the table.")
    assert "needs CREATE on the schema" in capture_publish_refusal(writer, NEW, name="new")
    assert "needs CREATE on the database" in capture_publish_refusal(writer, NEW, name=("elsewhere", "new"))
    warehouse.run("grant delete on {s}.t to {s}", "revoke temporary on database postgres from public")
    try:
        assert "needs TEMPORARY on the database" in capture_publish_refusal(writer, NEW)
    finally:
        warehouse.run("grant temporary on database postgres to public")
    reader = with_settings(warehouse, address, "-c default_transaction_read_only=on")
    assert "a read-write session" in capture_publish_refusal(reader, NEW)
    warehouse.run("create table {s}.closed as table {s}.t")
    assert "permission denied for table closed" in capture_failure(writer, "select * from {s}.closed")
    publish_and_read(writer, NEW, build_pseudonym_permit("email"))
    assert warehouse.rows("t")[0][1].startswith("p_")


def test_sql_function_cannot_write_or_leak_values_in_errors(warehouse):
    warehouse.run("create table {s}.other as select 7 as id", "create sequence {s}.numbers")
    for body, message in {
        "delete from {s}.other": "cannot execute DELETE",
        "truncate {s}.other": "cannot execute TRUNCATE",
        "perform nextval('{s}.numbers')": "cannot execute nextval()",
        "raise disk_full using message = (select email from {s}.t)": "SQLSTATE 53100, DiskFull. The error message",
    }.items():
        warehouse.run(
            f"create or replace function {{s}}.f() returns int language plpgsql as $$begin {body}; return 2; end$$"
        )
        assert message in capture_failure(warehouse, "select {s}.f() as id, '' as email")
    assert warehouse.rows("other") == [(7,)]


def test_direct_insert_evaluates_query_read_only(warehouse):
    warehouse.run(
        "alter table {s}.t add primary key (id); create table {s}.other as select 7 as id",
        "create function {s}.writes() returns int language sql as 'delete from {s}.other returning id'",
        "create function {s}.f(int) returns int stable language plpgsql as 'begin return {s}.writes(); end'",
        "create function {s}.statement() returns text stable language plpgsql as 'begin return current_query(); end'",
    )
    with pytest.raises(EngineFailedError, match="cannot execute DELETE"):
        publish_and_read(warehouse, "select {s}.f(id) as id, email from {s}.t")
    publish_and_read(warehouse, "select id, {s}.statement() as email from {s}.t")
    ((number, statement),) = warehouse.rows("t")
    assert (number, "temporary" in statement, warehouse.rows("other")) == (1, False, [(7,)])


def test_volatile_function_reads_old_rows(warehouse):
    warehouse.run("create function {s}.f() returns text language sql as 'select max(email) from {s}.t'")
    publish_and_read(warehouse, "select 1 as id, {s}.f() as email")
    assert warehouse.rows("t") == OLD


def test_table_with_outgoing_foreign_key_is_writable(warehouse):
    warehouse.run(
        "create table {s}.ids (id int primary key); insert into {s}.ids values (1), (2)",
        "alter table {s}.t add foreign key (id) references {s}.ids",
    )
    assert publish_and_read(warehouse, NEW).contents[""].rows == 1


def test_server_rejects_hidden_extra_statements(warehouse, address):
    old_style = with_settings(warehouse, address, "-c standard_conforming_strings=off")
    sql = "select '\\'') a; delete from {s}.t; commit; select * from (select 1 --'"
    assert "multi-query" in capture_failure(old_style, sql)


def test_table_with_write_side_effects_is_refused(warehouse):
    warehouse.run("create function {s}.f() returns trigger language plpgsql as 'begin return old; end'")
    for number, (change, message) in enumerate(
        {
            "create trigger noting after delete on {t} execute function {s}.f()": "the trigger noting",
            "create rule keeping as on delete to {t} do instead nothing": "the rule keeping",
            "create table {t}_child () inherits ({t})": "inherits from it",
            "alter table {t} add parent int references {t} on delete cascade": "references it",
            "alter table {t} add twice int generated always as (2 * id) stored": "twice is generated",
        }.items()
    ):
        table = f"{{s}}.t{number}"
        warehouse.run(f"create table {table} (id int primary key, email text)", change.replace("{t}", table))
        assert message in capture_publish_refusal(warehouse, NEW, name=f"t{number}")
    assert "at most 63 bytes" in capture_publish_refusal(warehouse, NEW, name="ä" * 32)
    warehouse.run(
        "create table {s}.parts (id int generated always as identity, email text) partition by list (id)",
        "create table {s}.part partition of {s}.parts default",
    )
    publish_and_read(warehouse, NEW, name="parts")
    assert warehouse.rows("part") == [(2, "bo@mail.example")]
    warehouse.run("create trigger noting after delete on {s}.part for each row execute function {s}.f()")
    assert "the trigger noting" in capture_publish_refusal(warehouse, NEW, name="parts")
    warehouse.run(
        "drop trigger noting on {s}.part",
        "create trigger inherited after insert on {s}.parts for each row execute function {s}.f()",
        # PostgreSQL 12 to 14 mark it so.
        "update pg_trigger set tgisinternal = true where tgrelid = '{s}.part'::regclass",
    )
    assert "the trigger inherited" in capture_publish_refusal(warehouse, NEW, name="part")


def test_values_are_never_rounded_or_truncated(warehouse):
    warehouse.run(
        "create domain {s}.cents as numeric(10, 2)",
        "create domain {s}.needed as text not null",
        "create type {s}.ward as enum ('A')",
        "create table {s}.strict (id int, email {s}.needed)",
    )
    assert "NOT NULL" in capture_publish_refusal(warehouse, NEW, build_column_permit("id"), name="strict")
    for number, (kind, fitting_value, altered_value) in enumerate(
        [
            ("numeric(10, 2)", "1.5", "1.005"),
            ("{s}.cents", "1.5", "1.005"),
            ("numeric(10, 2)[]", "array[1.5]", "array[1.005]"),
            ("timestamp(0)", "timestamp '2026-01-01'", "timestamp '2026-01-01 00:00:00.6'"),
            ("varchar(3)", "'abc'", "'abc  '"),
            ("name", "'abc'", "repeat('a', 64)"),
            ("real", "1.5::real", "1.1::float8"),
            ("{s}.ward", "'A'", "1"),
            ("int", "null::int", "null"),
        ]
    ):
        warehouse.run(f"create table {{s}}.t{number} (x {kind})")
        publish_and_read(warehouse, f"select {fitting_value} as x", name=f"t{number}")
        assert capture_publish_refusal(
            warehouse, f"select {altered_value} as x", name=f"t{number}"
        ).startswith("columns_changed"), kind


def test_digest_ignores_session_settings(warehouse, address):
    warehouse.run("create type {s}.ward as enum ('A')")
    sql = (
        "select 0.1::float8 + 0.2 as a, timestamptz '2026-01-02 03:04+00' as b, interval '1 day' as c,"
        " 'ä'::bytea as d, 'A'::{s}.ward as e, 'ä' as f"
    )
    options = (
        f"-c search_path={warehouse.schema} -c timezone=Asia/Tokyo -c extra_float_digits=0 -c bytea_output=escape"
        " -c intervalstyle=iso_8601 -c client_encoding=latin1"
    )
    sessions = warehouse, with_settings(warehouse, address, options)
    assert len({publish_and_read(session, sql, name="u").contents[""].digest for session in sessions}) == 1


def test_server_log_does_not_contain_pseudonym_key(warehouse, address):
    publish_and_read(
        with_settings(warehouse, address, "-c log_statement=all"),
        "table {s}.t",
        build_pseudonym_permit("email"),
    )
    log = Path(warehouse.run("show data_directory")[0][0]).with_name("log").read_text(errors="replace")
    padded_keys = [bytes(byte ^ pad for byte in KEY) for pad in (0, 0x36, 0x5C)]
    assert "from stdin" in log
    assert not [secret for secret in (KEY.decode(), *map(bytes.hex, padded_keys)) if secret in log]


@contextmanager
def _open_connection(address):
    with closing(psycopg2.connect(address)) as connection, connection:
        yield connection


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.parametrize(
    "connect",
    [
        lambda address: closing(psycopg2.connect(address, cursor_factory=psycopg2.extras.RealDictCursor)),
        lambda address: psycopg.connect(address, row_factory=psycopg.rows.dict_row, prepare_threshold=0),
        _open_connection,
    ],
)
def test_borrowed_connection_state_is_preserved(warehouse, address, connect, autocommit):
    def read_state():
        (cursor := connection.cursor()).execute(
            "select (select string_agg(setting, ',' order by name) from pg_settings) as settings,"
            " (select count(*) from pg_class where relnamespace = pg_my_temp_schema()) as tables,"
            " (select count(*) from pg_cursors where is_holdable) as cursors"
        )
        return cursor.fetchall(), connection.autocommit

    with connect(address) as connection:
        connection.autocommit = autocommit
        borrowing_warehouse = replace(warehouse, connection=connection)
        before = read_state()
        with pytest.raises(EngineFailedError, match="22012"):
            publish_and_read(
                borrowing_warehouse,
                "select 1 / (id - 1) as id, email from {s}.t",
                build_pseudonym_permit("email"),
            )
        publish_and_read(borrowing_warehouse, NEW, build_pseudonym_permit("email"))
        assert not connection.info.transaction_status
        assert read_state() == before
        assert warehouse.rows("t")[0][1].startswith("p_")
        if not autocommit:
            connection.cursor().execute(f"delete from {warehouse.schema}.t")
            with pytest.raises(EngineFailedError, match="uncommitted changes"):
                publish_and_read(borrowing_warehouse, NEW)
            assert len(warehouse.rows("t")) == 1


@pytest.mark.parametrize("driver", [psycopg2, psycopg])
def test_writes_through_sqlalchemy_without_leaking_connections(warehouse, address, driver):
    engine = sqlalchemy.create_engine(
        f"postgresql+{driver.__name__}://", creator=lambda: driver.connect(address)
    )
    with engine.connect() as connection:
        for number, connectable in enumerate([engine, connection, engine.begin]):
            publish_and_read(
                replace(warehouse, connection=connectable), f"select {number} as id, '5%' as email"
            )
            assert connection.scalar(sqlalchemy.text(f"select id from {warehouse.schema}.t")) == number
    assert engine.pool.checkedout() == 0
    engine.dispose()


@pytest.mark.parametrize(
    ("name", "version", "parameters"),
    [("redshift", 80_002, {}), ("cockroachdb", 130_000, {"crdb_version": "v24"})],
)
def test_wire_compatible_server_is_not_treated_as_postgresql(warehouse, address, name, version, parameters):
    class CompatibleConnection(psycopg2.extensions.connection):
        info = SimpleNamespace(server_version=version, parameter_status=parameters.get)

    with closing(CompatibleConnection(address)) as connection:
        assert name in capture_publish_refusal(
            replace(warehouse, connection=connection), NEW, build_column_permit("id")
        )


def test_detects_nested_fields_inside_arrays_and_domains(warehouse):
    warehouse.run(
        "create extension if not exists hstore",
        "create domain {s}.note as jsonb; create domain {s}.notes as {s}.note[]; create domain {s}.person as {s}.t",
    )
    for kind in ("hstore", "hstore[]", "record", "{s}.t", "{s}.note", "{s}.notes[]", "{s}.person[]"):
        assert "'id' contains nested fields" in capture_publish_refusal(
            warehouse, f"select null::{kind} as id", build_column_permit("id"), name="u"
        )
    publish_and_read(
        warehouse, "select array['a'] as id, '{}'::json as withheld", build_column_permit("id"), name="u"
    )
    publish_and_read(warehouse, "select '{}'::json as id", name="whole")


def test_lock_timeout_and_unreachable_server_are_retryable(warehouse, address, tmp_path):
    with hold_lock(warehouse, "lock table {s}.t"), pytest.raises(EngineUnavailableError, match="55P03"):
        publish_and_read(with_settings(warehouse, address, "-c lock_timeout=10"), NEW)
    with pytest.raises(EngineUnavailableError):
        publish_and_read(replace(warehouse, connection=lambda: psycopg2.connect(host=str(tmp_path))), NEW)


SAMPLED = (
    "create role {s}; grant all on schema {s} to {s}; set role {s}",
    "create table {s}.p (id int, email text) partition by list (id)",
    "create table {s}.p1 partition of {s}.p for values in (1); create table {s}.p2 partition of {s}.p default",
    "insert into {s}.p select n % 2, 'ada@mail.example' from generate_series(1, 8) n",
    "create index on {s}.p (lower(email)); create statistics {s}.more on id, email, upper(email) from {s}.p1",
    "analyze {s}.p",
)
"""A table with partitions and all kinds of statistics. The role with the schema's name owns it."""
TWO_ROWS_QUERY = f"{NEW} union all select 1, 'cy@mail.example'"


def has_samples(warehouse):
    views = ("pg_stats", "pg_stats_ext", "pg_stats_ext_exprs")
    return "@" in str(
        [warehouse.run(f"select v::text from {view} v where schemaname = '{{s}}'") for view in views]
    )


@pytest.mark.parametrize("permit", [build_column_permit("id"), build_pseudonym_permit("email")])
def test_write_by_table_owner_clears_withheld_values_from_statistics(warehouse, address, permit, caplog):
    warehouse.run(*SAMPLED)
    assert has_samples(warehouse)
    publish_and_read(
        with_settings(warehouse, address, f"-c role={warehouse.schema}"), TWO_ROWS_QUERY, permit, name="p"
    )
    assert (has_samples(warehouse), caplog.text) == (False, "")


@pytest.mark.parametrize(
    ("change", "sql"),
    [
        ("select", NEW),
        ("select", f"{NEW} where false"),
        ("alter table {s}.p alter email set statistics 0", TWO_ROWS_QUERY),
        ("alter statistics {s}.more set statistics 0", TWO_ROWS_QUERY),
        ("create index on {s}.p (upper(email)) where id = 0; analyze {s}.p", TWO_ROWS_QUERY),
    ],
)
def test_clearing_statistics_left_by_analyze_requires_superuser(warehouse, address, change, sql, caplog):
    warehouse.run(*SAMPLED, change)
    publish_and_read(
        with_settings(warehouse, address, f"-c role={warehouse.schema}"),
        sql,
        build_column_permit("id"),
        name="p",
    )
    assert has_samples(warehouse)
    assert "Ask a superuser to run" in caplog.text
    publish_and_read(warehouse, sql, build_column_permit("id"), name="p")
    assert (has_samples(warehouse), len(caplog.records)) == (False, 1)


def test_table_inspection_clears_statistics_or_warns(warehouse, address, caplog):
    warehouse.run(*SAMPLED, "update {s}.p set email = null")
    reader = with_settings(warehouse, address, "-c role=pg_read_all_data")
    for role, keeps_samples in ((reader, True), (warehouse, False), (reader, False)):
        with open_table(role.table("p1"), "out") as target:
            inspect_table_after_step(target, build_column_permit("id"), {"": {}}, "", TableStateBeforeStep())
        assert (has_samples(warehouse), caplog.text.count("Ask the table's owner to run: ANALYZE")) == (
            keeps_samples,
            1,
        )


def test_group_size_check_is_refused_under_row_level_security(warehouse, address):
    warehouse.run("alter table {s}.t enable row level security")
    permit = build_permitted_output("out", [], [CodedReason("min_group_rows", {"column": "id", "rows": 2})])
    reader = with_settings(warehouse, address, "-c role=pg_read_all_data")
    with (
        open_table(reader.table("t"), "out") as target,
        pytest.raises(UnwritableError, match="Row-level security may prevent"),
    ):
        inspect_table_after_step(target, permit, {"": {}}, "", TableStateBeforeStep())


@pytest.mark.parametrize("via_root", [False, True])
def test_table_in_publication_is_rewritable_with_replica_identity(warehouse, address, via_root):
    warehouse.run(*SAMPLED)
    warehouse.run(
        "grant all on {s}.t to {s}",
        f"create publication {{s}} for all tables with (publish_via_partition_root = {via_root})",
    )
    writer = with_settings(warehouse, address, f"-c role={warehouse.schema}")
    try:
        for name in ("new", "new", "p"):
            publish_and_read(writer, NEW, name=name)
        assert capture_publish_refusal(writer, NEW).endswith(".t REPLICA IDENTITY FULL")
        warehouse.run("alter table {s}.t add primary key (id)")
        publish_and_read(writer, NEW)
    finally:
        warehouse.run("drop publication {s}")


def test_grouping_by_string_column_works_without_md5(warehouse, address):
    warehouse.run(
        "create function {s}.md5(text) returns text language plpgsql as $$begin raise 'FIPS'; end$$"
    )
    fips_warehouse = with_settings(warehouse, address, f"-c search_path={warehouse.schema},pg_catalog")
    groups = replace(
        build_column_permit("id", "email"),
        obligations=[CodedReason("min_group_rows", {"column": "email", "rows": 2})],
    )
    publish_and_read(fips_warehouse, "select 1 as id, unnest(array['a', 'a', 'A']) as email", groups)
    assert warehouse.rows("t") == [(1, "a")] * 2


def build_coarsening_permit(column, **options):
    terms = [CodedReason("coarser", {"column": column, **options})]
    return replace(build_pseudonym_permit(column), obligations=terms)


@pytest.mark.parametrize("driver", [psycopg2, psycopg], ids=["psycopg2", "psycopg"])
def test_infinite_dates_and_numbers_are_masked_and_loaded(warehouse, address, driver):
    warehouse = replace(warehouse, connection=lambda: closing(driver.connect(address)))

    def build_query(kind, *values):
        return f"select unnest(array[{', '.join(map(repr, values))}, null]::{kind}[]) as v"

    for kind in ("date", "timestamp", "timestamptz"):
        times = build_query(kind, "-infinity", "2024-03-01 12:00", "9999-12-31 23:59:59+00", "infinity")
        publish_and_read(warehouse, times, build_coarsening_permit("v", to="year"), name=f"years_{kind}")
        assert set(warehouse.rows(f"years_{kind}")) == {(1,), (2024,), (9999,), (None,)}
        publish_and_read(warehouse, build_query(kind, "infinity"), name=f"whole_{kind}")
        with open_table(warehouse.table(f"whole_{kind}"), "out") as target:
            infinity = INFINITE_DAYS if kind == "date" else INFINITE_MICROSECONDS
            sample = load_comparison_sample(target)
        assert sample["v"][0].value == infinity
        assert restrict_table(sample, build_coarsening_permit("v", to="year")).table["v"].to_pylist() == [
            9999,
            None,
        ]
        for distant_date in ("10000-01-05", "0044-03-15 BC"):
            assert "years 1 to 9999" in capture_publish_refusal(
                warehouse,
                build_query(kind, distant_date),
                build_coarsening_permit("v", to="year"),
                name="far",
            )
    for name, more in (("mixed", ["17.5"]), ("only", [])):
        publish_and_read(
            warehouse,
            build_query("numeric", "-infinity", "infinity", *more),
            build_coarsening_permit("v", step=10),
            name=name,
        )
        assert {v and float(v) for (v,) in warehouse.rows(name)} >= {
            -math.inf,
            math.inf,
            None,
            *[10] * len(more),
        }
    assert "obligation_column_invalid" in capture_publish_refusal(
        warehouse, build_query("numeric", "infinity"), build_pseudonym_permit("v"), name="far"
    )
    assert "76 digits" in capture_publish_refusal(
        warehouse, build_query("numeric", "1e90"), build_coarsening_permit("v", step=10), name="far"
    )

"""Tests which columns an export reads from a source without a record, and how it reports a database's peculiarities."""

import re
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import duckdb
import pandas as pd
import psycopg2
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.steps.engines.adapters import postgresql
from comity.steps.export import needed_columns
from comity.steps.export.table_source import TableSource
from export_shop import read_sent_rows
from postgresql_server import run_postgresql

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("needed_columns")]

TABLE = ("--table", "customers")


@pytest.fixture(scope="module")
def server():
    with run_postgresql("UTC") as url:
        yield url.replace("+psycopg2", "")


@pytest.fixture
def postgres(server):
    with closing(psycopg2.connect(server)) as connection:
        connection.autocommit = True
        run = connection.cursor().execute
        run("drop schema public cascade; create schema public")
        yield SimpleNamespace(url=server, run=run)


@pytest.fixture
def database(request, shop):
    """Return the `--from` option of an empty PostgreSQL or DuckDB database, and a function that runs SQL in it."""
    if request.param == "postgresql":
        return request.getfixturevalue("postgres")

    def run(sql):
        with duckdb.connect("shop.duckdb") as connection:
            connection.execute(sql)

    return SimpleNamespace(url="shop.duckdb", run=run)


@pytest.fixture
def small_sample(monkeypatch):
    monkeypatch.setattr(needed_columns, "SAMPLE_ROWS", 10)


def find_advised_sql(report):
    return re.findall(r"`(.*?)`", report["error"]["message"])[-1]


@pytest.mark.usefixtures("small_sample")
def test_login_needs_only_the_allowlisted_and_filtered_columns(shop, postgres):
    shop.start('outgoing\nkeep = ["id", "region"]\nwithout_flagged = ["opted_out"]')
    postgres.run(
        "create table customers as select md5(n::text) as secret, n as id, n > 2 as opted_out, 'north' as region"
        " from generate_series(1, 600) n; create role reader login; grant usage on schema public to reader;"
        " grant select (id, region) on customers to reader"
    )
    reader = postgres.url.replace("comity@", "reader@")

    postgres.run(find_advised_sql(shop.export(*TABLE, source=reader, status=1)))
    preview = shop.export(*TABLE, "--dry-run", source=reader)["preview"]
    assert preview == shop.export(*TABLE, "--dry-run", source=postgres.url)["preview"]
    output = shop.node.run_for_output(
        "export", "exports/vendor", "--from", reader, *TABLE, "--to", "vendor.csv"
    )

    assert read_sent_rows() == {"id": ["1", "2"], "region": ["north"] * 2}
    assert "secret" in output.partition("copies")[2].splitlines()[0]


def test_first_run_and_row_count_work_with_column_grants(shop, postgres):
    shop.start("outgoing")
    postgres.run(
        "create table customers as select 1 as id, 'x' as secret; create role narrow login;"
        " grant usage on schema public to narrow; grant select (id) on customers to narrow"
    )
    url = postgres.url.replace("comity@", "narrow@")
    assert shop.list_refusal_codes(*TABLE, source=url) == ["export_unlisted"]
    source = TableSource(url, "customers")
    with source.open_snapshot():
        assert source.count_rows() == 1


@pytest.mark.usefixtures("small_sample")
@pytest.mark.parametrize("database", ["postgresql", "duckdb"], indirect=True)
def test_withheld_column_is_read_only_for_the_sample_which_finds_its_copies(shop, database):
    shop.start()
    view = (
        "create or replace view customers as select n as id, 'name ' || n as full_name, {} as region,"
        " cast(case when n > 150000 then 'x' || n else '1' end as integer) as broken from numbers"
    )
    database.run("create table numbers as select n from generate_series(1, 150001) as numbers(n)")
    database.run(view.format("'name ' || n"))
    assert shop.list_refusal_codes(*TABLE, source=database.url) == ["column_copied"]

    database.run(view.format("'north'"))
    shop.export(*TABLE, source=database.url)
    assert len(read_sent_rows()["id"]) == 150_001


def test_withheld_parquet_column_is_read_only_for_a_sample_of_limited_size(shop, monkeypatch):
    shop.start()
    monkeypatch.setattr(needed_columns, "LARGE_TABLE_BYTES", 1000)
    ids = [str(number) for number in range(2000)]
    table = pa.table({"notes": [f"note {each}" for each in ids], "region": ["north"] * 2000, "id": ids})
    pq.write_table(table, "customers.parquet", row_group_size=1000)
    last_notes = pq.read_metadata("customers.parquet").row_group(1).column(0)
    with Path("customers.parquet").open("r+b") as file:
        file.seek(last_notes.data_page_offset)
        file.write(b"\xff" * 64)

    shop.export(source="customers.parquet")
    assert read_sent_rows() == {"region": ["north"] * 2000, "id": ids}


@pytest.mark.parametrize("index", ["id", "email"])
def test_pandas_index_is_sent_or_withheld_like_a_column(shop, index):
    shop.start()
    rows = {"id": ["a", "b"], "email": ["a@example.org", "b@example.org"], "region": ["north", "south"]}
    pd.DataFrame(rows).astype({"region": "category"}).set_index(index).to_parquet("customers.parquet")

    shop.export(source="customers.parquet", to="vendor.parquet")
    assert pq.read_table("vendor.parquet").to_pydict() == {"id": rows["id"], "region": rows["region"]}
    assert len(pd.read_parquet("vendor.parquet")) == 2
    assert b"email" not in Path("vendor.parquet").read_bytes()


@pytest.mark.parametrize(
    ("database", "setup", "kind"),
    [
        ("postgresql", "create extension citext", "citext"),
        (
            "postgresql",
            "create collation folded (provider = icu, locale = 'und-u-ks-level2', deterministic = false)",
            "text collate folded",
        ),
        ("duckdb", "select 1", "text collate nocase"),
    ],
    indirect=["database"],
)
def test_equal_values_in_different_case_are_not_given_two_pseudonyms(shop, database, setup, kind):
    shop.start('outgoing\nkeep = ["id"]\npseudonymize = ["login"]')
    database.run(f"{setup}; create table customers (id integer, login {kind})")
    database.run("insert into customers values (1, 'Kim'), (2, 'Kim'), (3, 'lee')")
    shop.export(*TABLE, source=database.url)

    database.run("insert into customers values (4, 'kim')")
    report = shop.export(*TABLE, source=database.url, status=1)
    assert [cause["code"] for cause in report["causes"]] == ["obligation_column_invalid"]
    database.run(f"update customers set login = {find_advised_sql(report)}")
    shop.export(*TABLE, source=database.url)
    assert len(set(read_sent_rows()["login"])) == 2


@pytest.mark.usefixtures("small_sample")
@pytest.mark.parametrize(
    ("database", "value", "cause"),
    [
        ("postgresql", "cast('Archer ' || n as integer)", "InvalidTextRepresentation"),
        ("postgresql", "pg_terminate_backend(pg_backend_pid())::integer", "connection"),
        ("duckdb", "cast('Archer ' || n as integer)", "Conversion"),
    ],
    indirect=["database"],
)
def test_error_in_the_middle_of_a_read_names_its_cause_but_no_value(shop, database, value, cause):
    shop.start()
    database.run(
        f"create view customers as select case when n < 300000 then 1 else {value} end as id, 'north' as region"
        " from generate_series(1, 300000) as numbers(n)"
    )
    report = shop.export(*TABLE, source=database.url, status=1)

    assert [each["code"] for each in report["causes"]] == ["file_unusable"]
    assert cause in report["error"]["message"]
    assert "Archer" not in str(report)


def test_sql_ascii_database_is_read_as_utf_8(shop, postgres):
    shop.start()
    postgres.run("create database legacy template template0 encoding 'SQL_ASCII'")
    url = postgres.url.replace("/postgres?", "/legacy?")
    with closing(psycopg2.connect(url, client_encoding="UTF8")) as connection:
        connection.cursor().execute("create table customers as select 1 as id, 'Köln' as region; commit")

    shop.export(*TABLE, source=url)
    assert read_sent_rows()["region"] == ["Köln"]


def test_unsupported_server_is_a_configuration_error(shop, postgres, monkeypatch):
    shop.start()
    postgres.run("create table customers as select 1 as id, 'north' as region")
    monkeypatch.setattr(postgresql, "_VERSION_MIN", 10**9)
    shop.export(*TABLE, source=postgres.url, status=2)

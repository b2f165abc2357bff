"""Tests that `comity export` stops at a broken source or a view of recorded data, and that its advice works."""

import io
import os
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import duckdb
import psycopg2
import pytest

import comity
from comity.steps.export.database_urls import _connect_to_snowflake
from comity.steps.export.delivery import ListChangedError
from comity.steps.export.destinations import upload_file
from comity.steps.export.file_urls import FileUrl
from comity.steps.storage.interfaces import FileError
from export_shop import CUSTOMERS, VENDOR, find_advised_options, read_sent_rows
from postgresql_server import run_postgresql

HEADER = "id,email,region\n"
ROW = "select 'a' as id, 'Ann Archer' as contact, 'north' as region"


@pytest.mark.slow
def test_missing_allowlisted_column_needs_an_option(shop):
    shop.start(f'{VENDOR}\nmask = {{ email = "hidden" }}')
    Path("customers.csv").write_text(CUSTOMERS.replace("region", "REGION"))
    shop.export()
    Path("customers.csv").write_text(CUSTOMERS.replace("region", "other"))

    assert shop.list_refusal_codes("--allow-empty") == ["export_not_sendable"]
    (option,) = find_advised_options(shop.export(status=1))
    shop.export(*option)
    assert read_sent_rows().keys() == {"id", "email"}


@pytest.mark.slow
def test_no_option_allows_a_missing_masked_column(shop):
    shop.start(f'{VENDOR}\nmask = {{ email = "hidden" }}')
    Path("customers.csv").write_text(CUSTOMERS.replace("email", "other"))

    assert find_advised_options(shop.export(status=1)) == []
    assert shop.list_refusal_codes("--allow-missing-columns") == ["export_not_sendable"]


@pytest.mark.slow
def test_mask_for_a_class_requires_no_particular_column(shop):
    classes = '[column_classes]\npersonal = ["*email", "phone"]\n'
    shop.start(f'{VENDOR}\nmask = {{ "class:personal" = "hidden" }}\nwithhold = ["notes"]', more=classes)

    assert shop.export()["outcome"] == "delivered"


@pytest.mark.slow
def test_empty_file_replaces_a_delivery_with_rows_only_with_an_option(shop):
    shop.start()
    Path("empty.csv").write_text(HEADER)
    shop.export(source="empty.csv")
    shop.export()

    # A feed of daily changes may have none, and a new file replaces nothing.
    shop.export(source="empty.csv", to="tomorrow.csv")
    assert shop.list_refusal_codes("--allow-missing-columns", source="empty.csv") == ["export_not_sendable"]
    (option,) = find_advised_options(shop.export(source="empty.csv", status=1))
    shop.export(*option, source="empty.csv")
    assert read_sent_rows() == {"id": [], "region": []}
    shop.export(source="empty.csv")

    # The recipient has collected the file.
    shop.export()
    Path("vendor.csv").unlink()
    assert shop.list_refusal_codes(source="empty.csv") == ["export_not_sendable"]


@pytest.mark.slow
def test_export_that_a_filter_empties_is_refused_too(shop):
    shop.start(f'{VENDOR}\nonly_listed = {{ id = "lists/consents" }}')
    options = ("--list", "lists/consents=consents.csv", "--id-column", "person")
    Path("consents.csv").write_text("person\n8\n")
    shop.export(*options)
    Path("consents.csv").write_text("person\n10\n")

    assert shop.list_refusal_codes(*options) == ["export_not_sendable"]


@pytest.fixture(params=["duckdb", "postgresql"])
def database(request, shop):
    """Yield a database's `--from` value, and a function that connects to it."""
    if request.param == "duckdb":
        yield "crm.duckdb", lambda: closing(duckdb.connect("crm.duckdb"))
        return
    with run_postgresql("UTC") as url:
        yield url, lambda: closing(psycopg2.connect(url.replace("+psycopg2", "")))


def run_sql(connect, sql):
    with connect() as connection:
        connection.cursor().execute(sql)
        connection.commit()


@pytest.mark.slow
def test_view_of_recorded_data_needs_an_option_but_other_views_do_not(shop, database):
    source, connect = database
    shop.start(f'{VENDOR}\nwithout_listed = {{ id = "lists/opt_outs" }}')
    shop.record(comity.Asset("customers", table=comity.Table("customers", connect)), comity.Query(ROW))
    function = (
        "macro everyone() as table select * from customers"
        if source.endswith(".duckdb")
        else "function everyone() returns setof customers language sql as 'select * from customers'"
    )
    run_sql(
        connect,
        f"""create {function}; create schema feeds; create table feeds.customers as {ROW};
        create view "Middle" as select * from customers;
        create view feeds.top as with rows as (select * from "Middle") select * from rows;
        create view renamed as select id, contact as region from feeds.top;
        create view indirect as select * from everyone();
        create view harmless as with customers as (select * from feeds.customers) select * from customers;
        create view opt_outs as select id from customers where region = 'south'""",
    )
    table = ("--list", "lists/opt_outs=opt_outs", "--id-column", "id", "--table")

    for view in ('"Middle"', "feeds.top", "indirect", "renamed"):
        report = shop.export(*table, view, source=source, status=1)
        assert report["error"]["code"] == "source_ambiguous"
        named, unrecorded = find_advised_options(report)
        assert named == ["--source-asset", "customers"]
    assert shop.list_refusal_codes(*table, "renamed", *named, source=source) == ["content_changed"]
    assert not Path("vendor.csv").exists()

    assert shop.export(*table, "feeds.top", *named, source=source)["source_asset"] == "customers"
    assert shop.export(*table, "feeds.top", *unrecorded, source=source)["source_asset"] == ""
    assert shop.export(*table, "harmless", source=source)["source_asset"] == ""


@pytest.mark.slow
def test_view_of_an_asset_in_a_comity_duckdb_store_is_refused(shop):
    shop.start()
    shop.record("customers", duckdb.sql(ROW).df(), store="store.duckdb")
    with duckdb.connect("store.duckdb") as connection:
        connection.execute("create view feed as select * from customers")
        connection.execute("create view southern as select * from customers where region = 'south'")

    report = shop.export("--table", "feed", source="store.duckdb", status=1)
    named, _ = find_advised_options(report)
    assert shop.list_refusal_codes("--table", "southern", *named, source="store.duckdb") == [
        "content_changed"
    ]
    shop.export("--table", "feed", *named, source="store.duckdb")
    assert read_sent_rows() == {"id": ["a"], "region": ["north"]}


def test_snowflake_driver_is_told_not_to_detect_its_platform():
    options = {}
    _connect_to_snowflake(SimpleNamespace(connect=options.update), "snowflake://reader@account/shop")

    assert options["platform_detection_timeout_seconds"] == 0


def test_canceled_upload_whose_temporary_file_remains_is_not_run_again(tmp_path, monkeypatch):
    def remove(_path):
        raise PermissionError

    def last_check():
        raise ListChangedError("A list has changed.")

    monkeypatch.setattr(os, "remove", remove)
    destination = FileUrl.parse(str(tmp_path / "vendor.csv"))

    with pytest.raises(FileError) as raised:
        upload_file(io.BytesIO(b"id"), sha256(b"id").hexdigest(), destination, lambda _: None, last_check)
    (remaining,) = tmp_path.iterdir()
    assert str(remaining) in str(raised.value)


@pytest.mark.slow
def test_missing_id_column_of_a_filter_gets_no_option(shop):
    shop.start(f'{VENDOR}\nwithout_listed = {{ id = "optouts" }}')
    Path("optouts.csv").write_text("id\n8\n")
    options = ("--list", "optouts=optouts.csv", "--id-column", "id")
    Path("customers.csv").write_text(CUSTOMERS.replace("id,", "number,"))
    assert shop.list_refusal_codes(*options) == ["obligation_column_missing"]
    assert not find_advised_options(shop.export(*options, status=1))
    Path("customers.csv").write_text(CUSTOMERS)
    shop.export(*options)
    assert read_sent_rows()["id"] == ["007", "9"]

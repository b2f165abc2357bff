"""Tests that no runner records a filter list that row-level security has shortened, with a real node."""

from contextlib import closing

import dagster as dg
import pandas as pd
import psycopg2
import pytest

import comity
from comity.steps.lifecycle.errors import StepRefused
from export_shop import open_export_shop, read_sent_rows
from stored_projects import open_project
from warehouse_clinic import open_step
from warehouses import create_warehouse

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("postgresql")]

SUBJECT = {"comity/subject": "id"}


@pytest.fixture
def database():
    """Return a login that sees one of the three rows in `crm`, and a function that lifts that limit."""
    owner = create_warehouse("postgresql")
    owner.run(
        "create role {s} login; grant all on schema {s} to {s};"
        " create table {s}.crm as select generate_series(1, 3) as id; grant select on {s}.crm to {s};"
        " alter table {s}.crm enable row level security; create policy few on {s}.crm using (id = 1)"
    )
    with owner.connection() as connection:
        url = f"postgresql://{owner.schema}@/postgres?host={connection.info.host}"
    reader = type(owner)("postgresql", lambda: closing(psycopg2.connect(url)), owner.schema)
    return reader, lambda: owner.run("alter role {s} bypassrls")


@pytest.fixture
def project(tmp_path):
    with open_project(tmp_path) as opened:
        opened.has_default = False
        vendor = 'outgoing\nkeep = ["id"]\nwithout_listed = { id = "opt_outs" }'
        opened.set_policy({"vendor": vendor, "opt_outs": "internal", "people": "internal"})
        yield opened


@pytest.mark.parametrize("way", ["read", "query", "own_sql"])
def test_step_refuses_hidden_rows_only_for_a_list(database, project, tmp_path, way):
    reader, show_all_rows = database
    crm = comity.Asset("crm", table=reader.table("crm"))

    def write(name):
        location = {"table": reader.table(name)} if way == "query" else {"file": tmp_path / f"{name}.parquet"}
        output = comity.Asset(name, subject="id", **location)
        with open_step(project.node, inputs=[] if way == "query" else [crm], outputs=[output]) as step:
            if way == "own_sql":
                step.write(name, pd.DataFrame(reader.run("select id from {s}.crm"), columns=["id"]))
            else:
                step.write(name, step.read("crm") if way == "read" else reader.query("table {s}.crm"))
        return project.node.get_latest_version(name)["rows"]

    assert write("people") == 1
    with pytest.raises(StepRefused) as caught:
        write("opt_outs")
    assert caught.value.codes == ["list_unusable"]
    show_all_rows()
    assert write("opt_outs") == 3


def test_dagster_list_is_refused_if_a_dependency_hides_rows(database, project):
    reader, show_all_rows = database
    project.extra.append(lambda: dg.AssetSpec("crm", metadata={"comity/data": reader.table("crm")}))
    project.add("opt_outs", pd.DataFrame({"id": [1]}), deps=["crm"], metadata=SUBJECT)

    (failure,) = project.run("opt_outs").get_step_failure_events()
    assert "must be read in full" in failure.event_specific_data.error.to_string()
    assert not project.get_path("opt_outs").exists()
    show_all_rows()
    assert project.run("opt_outs").success


def test_dagster_list_can_load_a_table_through_a_database_io_manager(project):
    def build_list():
        @dg.asset(metadata=SUBJECT)
        def opt_outs(crm: pd.DataFrame) -> pd.DataFrame:
            return crm

        return opt_outs

    project.add("crm", pd.DataFrame({"id": [1, 2, 3]}), store="pandas")
    project.extra.append(build_list)

    assert project.run().success
    assert project.node.get_latest_version("opt_outs")["rows"] == 3


def test_list_with_hidden_rows_is_not_adopted(database, project):
    reader, show_all_rows = database
    metadata = {"comity/data": reader.table("crm"), **SUBJECT}
    project.extra.append(lambda: dg.AssetSpec("opt_outs", metadata=metadata))

    (reason,) = project.adopt("opt_outs").values()
    assert "row-level security" in reason
    assert "BYPASSRLS" in reason
    show_all_rows()
    assert list(project.adopt("opt_outs").values()) == ["adopted"]


def test_export_needs_an_option_for_its_source_and_has_none_for_a_list(database):
    reader, show_all_rows = database
    with reader.connection() as connection:
        url = f"postgresql://{reader.schema}@/postgres?host={connection.info.host}"
    reader.run(
        "create table {s}.customers as select generate_series(1, 4) as id; create table {s}.few (id int)"
    )
    reader.run("insert into {s}.few values (9)")

    def build_options(source, opt_outs):
        lists = ("--list", f"lists/opt_outs={reader.schema}.{opt_outs}", "--id-column", "id")
        return ("--table", f"{reader.schema}.{source}", *lists)

    with open_export_shop() as shop:
        shop.start('outgoing\nkeep = ["id"]\nwithout_listed = { id = "lists/opt_outs" }')
        options = (*build_options("customers", "crm"), "--allow-row-security")
        assert shop.list_refusal_codes(*options, source=url) == ["list_unusable"]
        assert shop.list_refusal_codes(*build_options("crm", "few"), source=url) == ["export_not_sendable"]
        shop.export(*build_options("crm", "few"), "--allow-row-security", source=url)
        assert read_sent_rows() == {"id": ["1"]}
        show_all_rows()
        shop.export(*build_options("customers", "crm"), source=url)
        assert read_sent_rows() == {"id": ["4"]}

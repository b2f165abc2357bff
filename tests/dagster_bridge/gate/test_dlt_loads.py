"""Tests real dlt loads whose tables are declared with `govern(defs, data=...)`."""

import re
from contextlib import closing
from functools import partial

import dagster as dg
import dlt
import duckdb
import pytest
from dagster_dlt import DagsterDltResource, dlt_assets

from dagster_runs import get_materialization_metadata, get_step_failure
from study_coalitions import build_policy_toml
from warehouse_clinic import RULES, materialize_governed, run_warehouse_clinic
from warehouses import Warehouse, create_warehouse

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("postgresql")]

CLASSED = 'released\ncolumn_classes = { identifier = ["author__login"] }'
POLICY = build_policy_toml(
    {
        "*/own/**": "internal",
        "*/dlt_desk_tickets": CLASSED,
        "*/dlt_desk_ideas": CLASSED,
    }
)


@pytest.fixture(scope="module")
def node():
    with run_warehouse_clinic(POLICY, RULES) as member:
        yield member


def build_dlt_assets(destination, schema, folder, disposition, *, has_logins):
    """The assets of a source with two resources. Each row has a nested author, and a list of comments."""

    def rows():
        author = {"team": "A"} | ({"login": "ada"} if has_logins else {})
        yield {"id": 1, "votes": 3, "author": author, "comments": [{"text": "Seen.", "author": author}]}
        yield {"id": 2, "votes": "many", "author": author, "comments": []}

    @dlt.source(name="desk")
    def desk():
        for name in ("tickets", "ideas"):
            yield dlt.resource(rows, name=name, write_disposition=disposition, primary_key="id")

    pipeline = dlt.pipeline("desk", str(folder / "pipelines"), destination=destination, dataset_name=schema)

    @dlt_assets(dlt_source=desk(), dlt_pipeline=pipeline, name="desk")
    def assets(context: dg.AssetExecutionContext, loader: DagsterDltResource):
        yield from loader.run(context=context)

    return assets


def create_destination(dialect, folder):
    """A warehouse, and the same as a destination of dlt."""
    if dialect == "duckdb":
        file = str(folder / "clinic.duckdb")
        return Warehouse(dialect, lambda: closing(duckdb.connect(file)), "loaded"), dlt.destinations.duckdb(
            file
        )
    warehouse = create_warehouse(dialect)
    with warehouse.connection() as connection:
        folder = connection.info.host
    # The server listens on a Unix socket alone, and asks for no password.
    credentials = {"host": "localhost", "username": "comity", "password": "none", "database": "postgres"}
    return warehouse, dlt.destinations.postgres(credentials | {"query": {"host": folder}})


@pytest.mark.parametrize(
    ("dialect", "disposition"),
    [("duckdb", "replace"), ("duckdb", "merge"), ("postgresql", "append"), ("postgresql", "merge")],
)
def test_dlt_load_is_refused_until_withheld_column_is_removed(
    node, tmp_path, monkeypatch, dialect, disposition
):
    monkeypatch.setenv("RUNTIME__DLTHUB_TELEMETRY", "false")
    monkeypatch.setenv("DLT_DATA_DIR", str(tmp_path))
    warehouse, destination = create_destination(dialect, tmp_path)
    tables = {f"dlt_desk_{name}": warehouse.table(name) for name in ("tickets", "ideas")}
    assets = partial(build_dlt_assets, destination, warehouse.schema, tmp_path, disposition)
    run = partial(materialize_governed, node, resources={"loader": DagsterDltResource()}, data=tables)

    message, _ = get_step_failure(run([assets(has_logins=True)]), "desk")
    assert "The function ran, but" in message
    assert re.search(r"'author__login' in \S+__comments\"", message)
    assert ("_staging" in message) == (disposition == "merge")
    # The error names the first table, and the run's log the other one.
    for _ in tables:
        message, _ = get_step_failure(run([assets(has_logins=False)]), "desk")
        assert "Cannot start materializing" in message
        warehouse.run(*message.partition("clear these columns with: ")[2].partition("\n")[0].split("; "))
    assert set(get_materialization_metadata(run([assets(has_logins=False)]))) == set(tables)

    version = node.get_latest_version("dlt_desk_tickets")
    assert {"id", "votes__v_text", "author__team", "comments__text", "_dlt_id"} <= set(version["columns"])
    assert not [name for name in version["columns"] if "login" in name]
    assert ("older-rows" in version["media_type"]) == (disposition == "append")

    @dg.asset(key=["own", "reader"], deps=["dlt_desk_tickets"])
    def reader() -> None:
        pass

    all_assets = [assets(has_logins=False), reader]
    assert set(get_materialization_metadata(run(all_assets, select=["dlt_desk_tickets", "own/reader"]))) == {
        "dlt_desk_tickets",
        "own/reader",
    }
    warehouse.run("update {s}.tickets__comments set text = 'Changed.'")
    _, metadata = get_step_failure(run(all_assets, select=["own/reader"]), "own__reader")
    assert metadata["comity/causes"][0]["code"] == "content_changed"

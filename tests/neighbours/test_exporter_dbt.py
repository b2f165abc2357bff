"""Tests docs/exporter.md with a dbt model in PostgreSQL as the source."""

import sys
from contextlib import closing
from pathlib import Path

import psycopg2
import pytest

import comity
from dbt_locations import use_forked_dbt
from dbt_processes import DBT, run_dbt
from exporter_example import (
    MATERIALIZE,
    assert_permit_applied,
    read_guide,
    run_exporter_example,
)
from postgresql_server import run_postgresql


@pytest.fixture(scope="module")
def example():
    with run_exporter_example() as running:
        yield running


@pytest.fixture
def warehouse(example, monkeypatch):
    """Give each job its PostgreSQL login, and yield the administrator's cursor."""
    use_forked_dbt(monkeypatch)
    monkeypatch.setenv("PATH", str(Path(DBT).parent), prepend=":")
    monkeypatch.syspath_prepend(example.directory / "exporter")
    with run_postgresql("UTC") as url, closing(psycopg2.connect(url.replace("+psycopg2", ""))) as connection:
        connection.autocommit, cursor, host = True, connection.cursor(), connection.info.host
        cursor.execute("create role pipeline login; create schema staging authorization pipeline")
        cursor.execute(read_guide("Export a dbt model", "sql"))
        example.variables["pipeline"] |= {"PGHOST": host, "PGDATABASE": "postgres"}
        example.variables["exporter"]["WAREHOUSE_URL"] = f"postgresql://exporter@/postgres?host={host}"
        yield cursor
    sys.modules.pop("export", None)


def test_dbt_model_is_exported_through_read_only_login_until_it_is_changed(example, warehouse):
    project, outbound = example.directory / "dbt", example.directory / "outbound/vendor.parquet"
    parsed = run_dbt(["dbt", "parse"], project / "clinic", **example.variables["pipeline"])
    assert parsed.returncode == 0, parsed.stdout
    (project / "job.py").write_text((project / "definitions.py").read_text() + MATERIALIZE)
    example.run("pipeline", "dbt/job.py")

    example.run("exporter", "exporter/export_dbt.py")
    assert_permit_applied(outbound.read_bytes())

    warehouse.execute("update staging.vendor set ward = name")
    with pytest.raises(comity.ReadRefused) as refused:
        example.run("exporter", "exporter/export_dbt.py")
    assert "content_changed" in refused.value.codes
    assert_permit_applied(outbound.read_bytes())

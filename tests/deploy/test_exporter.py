"""Tests docs/release-gate.md with worker tokens: a faulty Dagster or dbt pipeline gets nothing past the exporter.

Storage permissions are tested in `tests/neighbours/test_exporter_buckets.py`, and Kubernetes in `test_cluster.py`.
"""

from contextlib import closing
from pathlib import Path

import pandas as pd
import psycopg2
import pytest

import comity
from dbt_locations import use_forked_dbt
from dbt_processes import DBT, run_dbt
from exporter_example import (
    EMAILS_IN_WARD,
    EXAMPLE,
    MATERIALIZE,
    assert_permit_applied,
    build_pipeline_script,
    read_guide,
    run_exporter_example,
)
from postgresql_server import run_postgresql

pytestmark = pytest.mark.slow
WITHOUT_HASH = """
import dagster as dg
from comity.dagster_bridge import govern

@dg.asset(key_prefix="staging")
def vendor() -> None: ...

defs = govern(dg.Definitions([vendor]))
"""


@pytest.fixture(scope="module")
def example():
    with run_exporter_example() as exporter_example:
        yield exporter_example


@pytest.fixture
def outbound(example):
    example.run_as_pipeline(build_pipeline_script())
    file = example.directory / "outbound/vendor.parquet"
    file.unlink(missing_ok=True)
    return file


def test_guide_shows_example_policy():
    assert read_guide("Define the export", "toml") in (EXAMPLE / "comity/policy.toml").read_text()


def test_new_column_metadata_index_and_unused_categories_are_dropped(example, outbound):
    changes = (
        "table['notes'] = 'see ' + table.email",
        "table['ward'] = pd.Categorical(table.ward, ['north', 'south', *table.email])",
        "table.attrs['contacts'] = list(table.email)",
        "table.columns.name = table.email[0]",
        "table.index = pd.Index(table.email, name='contact')",
    )
    example.run_as_pipeline(build_pipeline_script("; ".join(changes)))
    example.export()

    assert_permit_applied(outbound.read_bytes())
    assert set(pd.read_parquet(outbound).ward.astype("category").cat.categories) == {"north", "south"}


def test_permit_is_applied_even_if_source_claims_to_derive_from_export(example, outbound):
    example.export()
    example.run_as_pipeline(
        build_pipeline_script().replace("@dg.asset(", "@dg.asset(deps=[['exports', 'vendor']], ")
    )
    example.export()

    assert_permit_applied(outbound.read_bytes())


@pytest.mark.parametrize(
    ("script", "code"),
    [
        (build_pipeline_script("table['days'] += 1", is_governed=False), "content_changed"),
        (build_pipeline_script(f"{EMAILS_IN_WARD}; table['email'] = None"), "personal_kept"),
        (build_pipeline_script("table['ward'] = 'see ' + table.email"), "column_copied"),
        (build_pipeline_script("del table['patient_id']"), "obligation_column_missing"),
        (WITHOUT_HASH + MATERIALIZE, "content_unbound"),
    ],
    ids=["without-govern", "emails-moved", "emails-copied", "without-filter-column", "without-hash"],
)
def test_faulty_source_is_refused_before_anything_is_written(example, outbound, script, code):
    example.run_as_pipeline(script)

    assert code in example.list_refusal_codes()
    assert not outbound.exists()


def test_pipeline_cannot_run_the_export_itself(example, outbound):
    assert example.list_refusal_codes("pipeline") == ["outside_of_token"]
    assert not outbound.exists()


@pytest.mark.parametrize("asset", ["exports/vendor", "lists/withdrawals"])
def test_pipeline_gets_no_permit_for_exporters_assets(example, asset):
    with pytest.raises(comity.StepError) as refused:
        example.run_as_pipeline(f"import comity\nwith comity.step(outputs=['{asset}']): pass")
    assert "outside_of_token" in refused.value.codes


@pytest.fixture
def warehouse(example, monkeypatch):
    """Give each job its PostgreSQL login, and yield the administrator's cursor."""
    use_forked_dbt(monkeypatch)
    monkeypatch.setenv("PATH", str(Path(DBT).parent), prepend=":")
    with run_postgresql("UTC") as url, closing(psycopg2.connect(url.replace("+psycopg2", ""))) as connection:
        connection.autocommit, cursor, host = True, connection.cursor(), connection.info.host
        cursor.execute("create role pipeline login; create schema staging authorization pipeline")
        cursor.execute(read_guide("Export a dbt model", "sql"))
        example.variables["pipeline"] |= {"PGHOST": host, "PGDATABASE": "postgres"}
        example.variables["exporter"]["WAREHOUSE_URL"] = f"postgresql://exporter@/postgres?host={host}"
        yield cursor


def test_dbt_model_is_exported_through_read_only_login_until_it_is_changed(example, outbound, warehouse):
    project = example.directory / "dbt"
    parsed = run_dbt(["dbt", "parse"], project / "clinic", **example.variables["pipeline"])
    assert parsed.returncode == 0, parsed.stdout
    (project / "job.py").write_text((project / "definitions.py").read_text() + MATERIALIZE)
    example.run("pipeline", "dbt/job.py")

    assert example.export(heading="Export a dbt model")["source_asset"] == "staging/vendor"
    assert_permit_applied(outbound.read_bytes())

    warehouse.execute("update staging.vendor set ward = name")
    assert "content_changed" in example.list_refusal_codes(heading="Export a dbt model")
    assert_permit_applied(outbound.read_bytes())

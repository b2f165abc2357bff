"""Tests docs/exporter.md with worker tokens: a faulty pipeline gets nothing past the exporter.

Storage permissions and dbt are tested in `tests/neighbours`, and Kubernetes in `test_cluster.py`.
"""

import pandas as pd
import pytest

import comity
from exporter_example import (
    EMAILS_IN_WARD,
    EXAMPLE,
    MATERIALIZE,
    assert_permit_applied,
    build_pipeline_script,
    read_guide,
    run_exporter_example,
)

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
    with run_exporter_example() as running:
        yield running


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
        (build_pipeline_script(EMAILS_IN_WARD), "personal_kept"),
        (build_pipeline_script("table['ward'] = 'see ' + table.email"), "column_copied"),
        (build_pipeline_script("del table['patient_id']"), "obligation_column_missing"),
        (WITHOUT_HASH + MATERIALIZE, "content_unbound"),
    ],
    ids=["without-govern", "emails-moved", "emails-copied", "without-filter-column", "without-hash"],
)
def test_faulty_source_is_refused_before_anything_is_written(example, outbound, script, code):
    example.run_as_pipeline(script)

    with pytest.raises(comity.StepError) as refused:
        example.export()
    assert code in refused.value.codes
    assert not outbound.exists()


@pytest.mark.parametrize("asset", ["exports/vendor", "lists/withdrawals"])
def test_pipeline_gets_no_permit_for_exporters_assets(example, asset):
    with pytest.raises(comity.StepError) as refused:
        example.run_as_pipeline(f"import comity\nwith comity.step(outputs=['{asset}']): pass")
    assert "outside_of_token" in refused.value.codes

"""Tests that the projects in `examples/` run as shipped and that the manual shows their current files."""

import csv
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from statistics import mean

import duckdb
import pandas as pd
import pytest

from exporter_example import assert_permit_applied, read_guide
from in_process_nodes import build_clean_environment

ROOT = Path(__file__).parents[1]
EXAMPLES = ROOT / "examples"
# A named group starts early, so that no worker is left waiting for these tests at the end.
pytestmark = pytest.mark.xdist_group("examples")


@contextmanager
def run_example(name):
    """Run an example's script, and yield its working directory and its standard output."""
    variables = build_clean_environment(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    # The script clears the variable that lets tests write filter lists, so run it as a user's shell would.
    variables = {key: value for key, value in variables.items() if not key.startswith("PYTEST_")}
    result = subprocess.run(
        [EXAMPLES / name / "run.sh"],
        env=variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=600,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    work = Path(result.stdout.split()[-1])
    assert (work / "run.sh").is_file()
    (work / "transcript").write_text(result.stderr)
    try:
        yield work, result.stdout
        assert list(work.rglob("*.sock")) == [], "a node is still running"
    finally:
        shutil.rmtree(work)


@pytest.mark.slow
def test_dagster_example_exports_only_the_allowlist():
    with run_example("dagster") as (work, _):
        export = pd.read_pickle(work / "dagster/storage/partner_export")  # noqa: S301
        assert list(export) == ["email", "ward", "days"]
        assert set(export.email) == {"hidden"}


@pytest.mark.slow
def test_dbt_example_builds_the_model_without_pii():
    with run_example("dbt") as (work, _), duckdb.connect(work / "clinic/clinic.duckdb") as database:
        assert database.sql("from partner_export").columns == ["email", "ward", "days"]
        assert database.sql("select distinct email from partner_export").fetchall() == [("hidden",)]


@pytest.mark.slow
def test_dbt_command_example_masks_the_model_that_an_exposure_reads():
    with run_example("dbt-command") as (work, _), duckdb.connect(work / "shop.duckdb") as database:
        assert sorted(database.sql("from repeat_buyers").fetchall()) == [
            (1, "hidden", "north", 4),
            (3, "hidden", "south", 7),
        ]


@pytest.mark.slow
def test_exporter_example_prints_documented_writers_and_applies_permit():
    with run_example("exporter") as (work, output):
        assert_permit_applied((work / "outbound/vendor.parquet").read_bytes())
        assert read_guide("Check the setup", "console").splitlines()[1] in output.splitlines()


@pytest.mark.slow
def test_partners_example_sends_no_pii_to_the_institute():
    with run_example("partners") as (work, _):
        survival = pd.read_parquet(work / "institute/data/survival.parquet")
        assert survival.to_dict("list") == {"ward": ["north", "south"], "days": [380.5, 12.0]}
        files = [path for path in (work / "institute").rglob("*") if path.is_file()]
        assert [path for path in files if b"a@example.org" in path.read_bytes()] == []


@pytest.mark.slow
def test_certified_operator_example_runs_the_guide_and_leaves_no_rows_at_the_lab():
    with run_example("certified-operator") as (work, _):
        report = pd.read_parquet(work / "lab/data/report.parquet")
        assert report.to_dict("list") == {"merchant": ["bakery", "garage"], "amount": [20, 600]}
        files = [path for path in work.rglob("*") if path.is_file()]
        assert [path for path in files if b"tok_8f31c2" in path.read_bytes()] == [work / "bank/cards.csv"]

        # The script ran each of the guide's commands, apart from the IDs in them.
        transcript = (work / "transcript").read_text().replace(" --json", "")
        guide = (ROOT / "docs/people-reference.md").read_text().replace("\\\n    ", "")
        commands = re.findall(r"^\w+\$ .*", re.sub("OPERATOR|REVIEWER", "ID", guide), re.MULTILINE)
        assert commands
        assert set(commands) <= set(re.sub("[0-9a-f]{64}", "ID", transcript).splitlines())


@pytest.mark.slow
def test_pooled_query_example_matches_source_data_and_suppresses_small_group():
    days = [
        int(row["days"])
        for site in ("north", "south")
        for row in csv.DictReader((EXAMPLES / "pooled-query" / site / "visits.csv").read_text().splitlines())
        if row["ward"] == "cardiology"
    ]
    with run_example("pooled-query") as (_, output):
        count, average = re.search(r"^cardiology +(\d+) +([\d.]+) ", output, re.MULTILINE).groups()
        assert (int(count), float(average)) == (len(days), pytest.approx(mean(days), abs=0.01))
        assert re.search(r"^icu +12 to 16 ", output, re.MULTILINE)


@pytest.mark.parametrize(
    ("file", "page"),
    [
        ("certified-operator/lab/spending.py", "people-reference.md"),
        ("certified-operator/study.cedar", "people-reference.md"),
        ("certified-operator/study.toml", "people-reference.md"),
        ("certified-operator/taxonomy.toml", "people-reference.md"),
        ("dagster/definitions.py", "dagster.md"),
        ("dbt/clinic/models/partner_export.sql", "dagster-reference.md"),
        ("dbt/clinic/seeds/schema.yml", "dagster-reference.md"),
        ("dbt/definitions.py", "dagster-reference.md"),
        ("dbt-command/macros/require_comity.sql", "dbt.md"),
        ("exporter/dbt/clinic/models/vendor.sql", "exports-reference.md"),
        ("partners/clinic/export.py", "share-data.md"),
        ("partners/institute/survival.py", "share-data.md"),
    ],
)
def test_the_manual_shows_the_example_file(file, page):
    assert f"\n{(EXAMPLES / file).read_text()}```" in (ROOT / "docs" / page).read_text()


def test_the_manual_shows_the_pooled_query():
    (query,) = re.findall(r'^query=(".*")$', (EXAMPLES / "pooled-query/run.sh").read_text(), re.MULTILINE)
    assert f"comity pool {query}" in (ROOT / "docs/pool.md").read_text()

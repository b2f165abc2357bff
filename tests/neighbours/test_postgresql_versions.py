"""Tests the database engines and dbt against the oldest and newest PostgreSQL versions listed in the manual."""

import os
import re
import subprocess
import sys

import pytest

from third_party_environments import ROOT, install_conda_environment

VERSIONS = re.findall(
    r"oldest tested PostgreSQL version is (\d+), and the newest is (\d+)",
    (ROOT / "docs/sql-reference.md").read_text(),
)[0]
TESTS = (
    "tests/steps/engines",
    "tests/steps/dbt",
    "tests/dagster_bridge/gate/test_checked_tables.py",
    "tests/dagster_bridge/gate/test_dbt_masking.py",
)


@pytest.mark.parametrize("version", VERSIONS)
def test_engine_and_dbt_suites_pass_on_postgresql_version(version, tmp_path):
    control = install_conda_environment(f"postgresql-{version}", f"postgresql={version}") / "pg_ctl"
    assert f") {version}." in subprocess.check_output([control, "--version"], text=True)
    options = ("-q", "--tb=short", "-p", "no:anyio", "-p", "no:schemathesis", f"--basetemp={tmp_path}")
    command = [sys.executable, "-P", "-m", "pytest", *options, "-k", "postgres", *TESTS]
    subprocess.run(command, cwd=ROOT, env=os.environ | {"COMITY_PG_CTL": str(control)}, check=True)

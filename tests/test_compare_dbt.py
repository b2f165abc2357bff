"""Tests `scripts/compare-dbt`, which builds a dbt project with and without Comity."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from in_process_nodes import build_clean_environment

ROOT = Path(__file__).parents[1]


@pytest.mark.slow
def test_reports_what_comity_changed_and_ignores_random_columns(tmp_path):
    project = shutil.copytree(ROOT / "examples/dbt-command", tmp_path / "shop")
    (project / "macros/require_comity.sql").write_text("{% macro require_comity() %}{% endmacro %}")
    (project / "models/noise.sql").write_text("select 1 as id, random() as draw")
    (project / "models/changed.sql").write_text("select '{{ env_var('COMITY_GOVERNED', '') }}' as mode")
    (project / "models/partner_export.sql").write_text("select id from {{ ref('customers') }}")
    (project / "models/renamed.sql").write_text("select email as handle from {{ ref('customers') }}")

    options = ["--work", tmp_path / "work", "--export", "repeat_buyers=id,region", "--json"]
    result = subprocess.run(
        [ROOT / "scripts/compare-dbt", project, *options, "--personal-sql", "select region from customers"],
        env=build_clean_environment(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}"),
        capture_output=True,
        text=True,
        check=False,
        timeout=600,
    )

    assert result.returncode == 1, result.stderr
    report = json.loads(result.stdout)
    assert set(report["differing_tables"]) == {"main.changed", "main.partner_export"}
    assert report["ignored_columns"] == {"main.noise": ["draw"]}
    for build in report["builds"]:
        assert list(build["refused"]) == ["model.shop.partner_export"]
        assert build["personal_columns"] == ["customers.email", "customers.phone", "renamed.handle"]
        assert build["cpu"]["ratio"] > build["cpu"]["ratio_without_node"] > 0
    export = report["exports"]["repeat_buyers"]
    assert export["build-2"]["columns"] == ["id", "region"]
    assert export["build-2"]["personal_values"] == 2
    assert export["all-columns"]["status"] != "success"
    assert not (project / "shop.duckdb").exists()

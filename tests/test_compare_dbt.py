"""Tests `scripts/compare-dbt`, which builds a dbt project with and without Comity."""

import json
import os
import runpy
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
    (project / "models/fragile.sql").write_text(
        "select {{ 'missing' if env_var('COMITY_GOVERNED', '') else 1 }}"
    )

    (project / "models/placed.sql").write_text("{{ config(schema='marts') }} select 1 as id, 2 as other")

    options = [
        "--work",
        tmp_path / "work",
        "--export",
        "repeat_buyers=id,region",
        "--export",
        "placed=id",
        "--json",
    ]
    options += ["--model", "renamed", "--selection=--select renamed"]
    result = subprocess.run(
        [ROOT / "scripts/compare-dbt", project, *options, "--personal-sql", "select region from customers"],
        env=build_clean_environment(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}"),
        capture_output=True,
        text=True,
        check=False,
        timeout=1800,
    )

    assert result.returncode == 1, result.stderr
    report = json.loads(result.stdout)
    assert set(report["differing_tables"]) == {"main.changed", "main.fragile", "main.partner_export"}
    assert report["ignored_columns"] == {"main.noise": ["draw"]}
    assert report["personal_columns"] == ["customers.email", "customers.phone", "renamed.handle"]
    builds = report["builds"]
    assert builds["failing"]["failed_without_comity"] == ["model.shop.renamed"]
    assert (builds["selection-1"]["models"], builds["selection-1"]["refused"]) == (1, {})
    for build in (builds["failing"], builds["build-1"], builds["build-2"]):
        assert list(build["refused"]) == ["model.shop.fragile", "model.shop.partner_export"]
        assert build["unpredicted"] == build["failed_in_audit_mode"] == ["model.shop.fragile"]
        assert build["cpu"]["ratio"] > build["cpu"]["ratio_without_node"] > 0
    export = report["exports"]["repeat_buyers"]
    assert export["build-2"]["columns"] == ["id", "region"]
    assert export["build-2"]["personal_values"] == 2
    assert export["all-columns"]["status"] != "success"
    assert report["exports"]["placed"]["build-2"]["columns"] == ["id"]
    assert not (project / "shop.duckdb").exists()


def test_bytea_values_are_compared_and_searched_by_content():
    script = runpy.run_path(str(ROOT / "scripts/compare-dbt"))
    # psycopg2 returns `bytea` as a `memoryview`, and `bytea[]` as a list of them.
    rows = [(memoryview(data), [memoryview(data)]) for data in ("Zoë".encode(), "Zoë".encode(), b"Ada")]

    first, same, other = map(script["copy_buffers"], rows)

    checksum = script["compute_checksum"]
    assert checksum(first) == checksum(same) != checksum(other)
    assert script["format_value"](first) == "Zoë\tZoë"

"""Tests the audit mode warning that `why` and `lineage show` print for a dbt view."""

import subprocess

import pytest
from dagster_dbt.core import resource

from command_line import run_comity
from dbt_locations import build_dbt_definitions, use_forked_dbt, write_project
from warehouse_clinic import materialize_governed, run_warehouse_clinic

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.slow,
    pytest.mark.xdist_group("dbt"),
]

FILES = {
    "models/base.sql": "{{ config(schema='own', materialized='table') }} select random() as n",
    "models/near.sql": "{{ config(schema='own') }} from {{ ref('base') }}",
    "models/far.sql": "{{ config(schema='own') }} from {{ ref('near') }}",
    "macros/schemas.sql": "{% macro generate_schema_name(name, node) %}{{ name }}{% endmacro %}",
}


def test_view_has_a_warning_from_its_sources_audit_mode_until_both_are_rebuilt(tmp_path, monkeypatch):
    def build(*models):
        select = [f"own/{model}" for model in models]
        assert materialize_governed(node, defs.assets, select=select, resources=defs.resources).success

    def count_warnings():
        results = (
            run_comity(*command, "own/far", "--home", node.home) for command in (["why"], ["lineage", "show"])
        )
        return sum("own/base may have been overwritten in audit mode" in result.output for result in results)

    use_forked_dbt(monkeypatch)
    # A step in audit mode queries dbt's version, which `use_forked_dbt` prevents.
    monkeypatch.setattr(resource, "check_output", subprocess.check_output, raising=False)
    defs = build_dbt_definitions(write_project(tmp_path, FILES))
    with run_warehouse_clinic() as node:
        build("base", "near", "far")
        assert count_warnings() == 0
        run_comity("audit-mode", "start", "own/base", "--home", node.home)
        build("base")
        run_comity("audit-mode", "end", "own/base", "--home", node.home)
        assert count_warnings() == 2
        build("base", "near", "far")
        assert count_warnings() == 0

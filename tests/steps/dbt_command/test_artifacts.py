"""Tests that dbt's own metadata, which packages such as Elementary store in tables, is the same under Comity."""

import json

import pytest

from dbt_processes import DBT, run_dbt
from dbt_shop import select


@pytest.mark.slow
def test_comity_adds_no_macro_to_the_dependencies_of_a_model(shop):
    def read_macros():
        nodes = json.loads((shop.folder / "target/manifest.json").read_text())["nodes"]
        return {name: node["depends_on"]["macros"] for name, node in nodes.items()}

    shop.start()
    shop.write("macros", require_comity="{% macro require_comity() %}{% endmacro %}")
    shop.write(growing=select("customers", materialized="incremental", pre_hook="select 1"))
    for _ in range(2):
        shop.dbt("build").expect(0)
    governed = read_macros()
    run_dbt([DBT, "build"], shop.folder).check_returncode()
    assert governed == read_macros()

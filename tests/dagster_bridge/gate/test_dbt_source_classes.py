"""Tests that a class on a dbt source protects renamed columns, and that a run summarizes what the policy misses."""

from operator import methodcaller

import dagster as dg
import duckdb
import pytest

from api_calls import run_solo_node
from comity.dagster_bridge import govern
from comity.dagster_bridge.introspection.dbt_declarations import read_asset_declarations
from comity.dagster_bridge.projects.dbt_profiles import iter_dbt_targets
from comity.dagster_bridge.projects.table_discovery import discover_tables
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.initial_policy import generate_policy_files, write_missing_policy_files
from comity.node.coalition.source_classes import collect_source_classes
from dagster_runs import materialize_in_thread
from dbt_locations import build_dbt_definitions, use_forked_dbt, write_project

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.slow,
    pytest.mark.xdist_group("dbt"),
]

SOURCES = """\
sources:
  - name: main
    tables:
      - name: people
        columns:
          - {name: Next Kin, config: {meta: {comity: {data_class: personal}}}}
          - {name: finding, meta: {comity: {data_class: health}}}
      - name: people_unread
        columns:
          - {name: plan, meta: {comity: {dataclass: personal}}}
"""
FILES = {
    "models/sources.yml": SOURCES,
    "models/staged.sql": """select "Next Kin" as who, finding as code, plan from {{ source('main', 'people') }}""",
    "models/looped.sql": "select {% for c in 'finding'.split() %} {{ c }} as {{ c }}_z {% endfor %}"
    " from {{ source('main', 'people') }}",
    "models/undeclared.sql": "select {% for c in 'last_name'.split() %} {{ c }} as z_{{ loop.index }} {% endfor %}"
    " from main.staff",
    **{f"models/{name}.sql": "select * from {{ ref('staged') }}" for name in ("a_export", "one", "two")},
}


async def test_source_classes_protect_renamed_columns(tmp_path, temp_dir, monkeypatch):
    use_forked_dbt(monkeypatch)
    defs = build_dbt_definitions(write_project(tmp_path, FILES))
    assert list(iter_dbt_targets(defs)) == [("dev", ["dev"])]
    with duckdb.connect(tmp_path / "study.duckdb") as database:
        database.execute(
            """create table people as select 'Ada' as "Next Kin", 'J45' as finding, 'a' as plan"""
        )
        database.execute("create table staff as select 'Lovelace' as last_name")
    classes = collect_source_classes(read_asset_declarations(*defs.assets))
    files, _ = generate_policy_files(
        discover_tables(defs), ["main/people"], is_closed=True, source_classes=classes
    )
    files["policy.toml"] = files["policy.toml"].replace('a_export"\n', 'a_export"\nkeep = ["*"]\n')
    write_missing_policy_files(tmp_path, files)
    async with run_solo_node(temp_dir, policy=read_policy(tmp_path / "policy.toml").policy) as node:
        govern(defs, home=str(node.home.path), purpose="operations")
        warnings = []
        monkeypatch.setattr(
            dg.DagsterLogManager, "warning", lambda _, text, *args: warnings.append(text % args)
        )
        await materialize_in_thread(list(defs.assets), resources=defs.resources)
        for asset, column, expected in (("looped", "finding_z", "health"), ("undeclared", "z_1", "personal")):
            request = ColumnClassesRequest(asset, [column])
            column_classes = await node.call_api(methodcaller("find_column_classes", request))
            assert column_classes.classes[column] == [expected]
    with duckdb.connect(tmp_path / "study.duckdb") as database:
        assert database.sql("from a_export").columns == ["plan"]
    assert ["one, two" in text for text in warnings if "unclassified" in text] == [True]
    assert ["column plan" in text for text in warnings if "source.study.main.people" in text] == [True]

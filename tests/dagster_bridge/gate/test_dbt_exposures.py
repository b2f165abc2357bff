"""Tests that `comity init`, the linter, and a run all notice an external dbt exposure under Dagster."""

import pytest

from api_calls import run_solo_node
from comity.dagster_bridge import govern
from comity.dagster_bridge.projects.table_discovery import discover_tables
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.initial_policy import generate_policy_files, write_missing_policy_files
from comity.node.coalition.policy_project_comparison import ProjectComparison
from dagster_runs import materialize_in_thread
from dbt_locations import build_dbt_definitions, use_forked_dbt, write_project

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.slow,
    pytest.mark.xdist_group("dbt"),
]

FILES = {
    "models/audience.sql": "select 1 as id",
    "models/report.sql": "select * from {{ ref('audience') }}",
    "models/exposures.yml": """
exposures: [{name: sync, type: application, owner: {name: Marketing}, depends_on: ["ref('audience')"]}]
""",
}


async def test_exposure_is_reported_and_blocks_its_model(tmp_path, temp_dir, monkeypatch):
    use_forked_dbt(monkeypatch)
    defs = build_dbt_definitions(write_project(tmp_path, FILES))
    tables = discover_tables(defs)
    _, proposals = generate_policy_files(tables, [], is_closed=True)
    assert [proposal.table.asset for proposal in proposals if proposal.is_outgoing] == ["audience"]

    write_missing_policy_files(tmp_path, generate_policy_files([], [])[0])
    source = read_policy(tmp_path / "policy.toml")
    problems = ProjectComparison(source, tables, [], "shop.example").find_problems()
    assert [problem["code"] for problem in problems] == ["asset_unclassified"]

    async with run_solo_node(temp_dir, policy=source.policy) as node:
        govern(defs, home=str(node.home.path), purpose="operations")
        result = await materialize_in_thread(list(defs.assets), resources=defs.resources)
    assert not result.success
    assert not result.get_asset_materialization_events()

"""Tests that a dbt project's hook can't copy an export to a file under Dagster."""

import dagster as dg
import pytest

from comity.dagster_bridge import govern
from dagster_runs import get_step_failure
from dbt_locations import build_dbt_definitions, use_forked_dbt, write_project
from study_coalitions import NORTH, build_policy_toml, run_study_harness

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.slow,
    pytest.mark.xdist_group("dbt"),
]

ENTRIES = {"*/mailer": 'outgoing\nkeep = ["ward"]', "*/**": "internal"}


def test_hook_does_not_copy_an_export_that_is_not_selected(tmp_path, monkeypatch):
    use_forked_dbt(monkeypatch)
    file = tmp_path / "sent.csv"
    files = {
        "dbt_project.yml": f"name: study\nprofile: study\non-run-end: \"copy mailer to '{file}'\"\n",
        "models/mailer.sql": "select 'a' as ward",
        "models/wards.sql": "select 'a' as ward",
    }
    defs = build_dbt_definitions(write_project(tmp_path, files))
    with run_study_harness() as harness:
        node = harness.member(NORTH)
        harness.create_coalition("home", [node], f'closed = ["outgoing"]\n{build_policy_toml(ENTRIES)}')
        govern(defs, home=node.home, purpose="study")
        for model in ("mailer", "wards"):
            result = dg.materialize(
                list(defs.assets), resources=defs.resources, selection=[model], raise_on_error=False
            )
            assert "`comity export " in get_step_failure(result, "study")[0]
            assert not file.exists()

"""Tests a Dagster run in which a filter list is derived from one dbt model, and filters another."""

import dagster as dg
import pandas as pd
import pytest
from dagster_dbt.dbt_manifest import read_manifest_path

from dagster_runs import get_step_failure
from dbt_locations import build_dbt_definitions
from dbt_processes import DBT, run_dbt
from study_coalitions import build_policy_toml

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::dagster.BetaWarning")]


def test_model_must_depend_on_a_list_that_another_model_of_its_step_feeds(shop):
    def optouts() -> pd.DataFrame:
        return pd.DataFrame({"id": ids})

    def run(*names):
        run_dbt([DBT, "parse", "--quiet"], shop.folder).check_returncode()
        read_manifest_path.cache_clear()
        models = build_dbt_definitions(shop.folder / "target/manifest.json")
        define = dg.asset(key=["crm", "optouts"], deps=["refusals"], metadata={"comity/subject": "id"})
        job = shop.govern(dg.Definitions.merge(models, dg.Definitions([define(optouts)])))
        selection = [dg.AssetKey(name.split("/")) for name in names]
        return job.execute_in_process(asset_selection=selection, raise_on_error=False)

    filtered = 'internal\nwithout_listed = { id = "crm/optouts" }'
    shop.start(policy=build_policy_toml({"*/mailing": filtered, "*/**": "internal"}))
    people = "select unnest([1, 2, 3]) as id"
    shop.write(refusals="select 1 as id", mailing=people)
    (shop.folder / "models/crm.yml").write_text("sources: [{name: crm, tables: [{name: optouts}]}]")
    ids = [1]
    assert run("refusals", "crm/optouts").success

    ids = [1, 2]
    result = run("refusals", "crm/optouts", "mailing")
    (failure,) = result.get_step_failure_events()
    assert "also writes the list crm/optouts" in get_step_failure(result, failure.step_key)[0]

    shop.write(mailing=f"-- depends_on: {{{{ source('crm', 'optouts') }}}}\n{people}")
    assert run("refusals", "crm/optouts", "mailing").success
    assert shop.query("select id from mailing") == [(3,)]

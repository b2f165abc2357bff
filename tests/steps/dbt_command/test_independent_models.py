"""Tests that one dbt model's problem stops only that model and its descendants."""

import json

import dagster as dg
import pandas as pd
import pytest
from dagster_dbt.core import resource

import comity
from dbt_locations import build_dbt_definitions
from dbt_processes import DBT, run_dbt
from dbt_shop import select
from study_coalitions import build_policy_toml
from warehouse_clinic import open_step

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

ENTRIES = {
    "*/feed": 'outgoing\nkeep = ["id", "region"]',
    "*/filtered": 'internal\nwithout_listed = { id = "people" }',
    "*/**": "internal",
}


def build_table(parent):
    return select(parent, materialized="table")


def get_records(shop, *names):
    return {name: shop.node.get_latest_version(name)["actuation"] for name in names}


def list_rebuilt(shop, records):
    return [name for name, record in get_records(shop, *records).items() if record != records[name]]


def build_without(shop, runner, name):
    """Build every model but one, and return whether all of them succeeded."""
    if runner == "command":
        run = shop.dbt("build", "--exclude", name)
        return not run.status
    return shop.materialize("build", exclude=name).success


def list_predicted(shop):
    rows = shop.node.comity("audit-mode", "report")["observations"]
    return {row["code"] for row in rows if row["outcome"] == "refuse" and row["in_newest"]}


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_unselected_view_stops_only_the_models_behind_it(shop, runner, monkeypatch):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    shop.start()
    shop.write(
        recent=select("customers", materialized="view"),
        total=build_table("recent"),
        below=build_table("total"),
    )
    shop.node.comity("audit-mode", "start", "*/**")
    assert shop.build(runner)
    assert build_without(shop, runner, "recent")
    assert list_predicted(shop) == {"content_changed"}
    shop.node.comity("audit-mode", "end", "*/**")
    assert shop.build(runner)
    records = get_records(shop, "customers", "repeat_buyers", "total", "below")

    assert not build_without(shop, runner, "recent")
    assert list_rebuilt(shop, records) == ["customers", "repeat_buyers"]


def test_changed_input_stops_only_its_readers(shop):
    shop.start()
    shop.write(staged=build_table("customers"), total=build_table("staged"))
    shop.dbt("build").expect(0)
    shop.query("delete from staged where id = 1")
    shop.inspect(status=1)

    shop.dbt("build", "--exclude", "staged").expect(1, total="error", repeat_buyers="success")

    shop.node.comity("audit-mode", "start", "total")
    shop.dbt("run", "--select", "total").expect(0)
    assert list_predicted(shop) == {"content_changed"}


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_stale_export_is_stopped_alone(shop, runner, tmp_path, monkeypatch):
    def opt_out(*ids):
        with open_step(shop.node, outputs=[comity.Asset("people", subject="id")]) as step:
            step.write("people", pd.DataFrame({"id": ids}))

    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "data"))
    shop.start(policy=build_policy_toml(ENTRIES))
    opt_out(1)
    shop.write(filtered=build_table("customers"), feed=build_table("filtered"))
    assert shop.build(runner)
    records = get_records(shop, "repeat_buyers", "feed")
    opt_out(1, 2)

    assert not build_without(shop, runner, "filtered")
    assert list_rebuilt(shop, records) == ["repeat_buyers"]

    assert shop.build(runner)
    assert shop.query("select id from feed") == [(3,)]


def test_failed_model_does_not_block_a_follow_up_decision(shop):
    patterns = 'internal\ncolumn_classes = { personal = ["*email"] }'
    shop.start(policy=build_policy_toml({"*/**": patterns}))
    shop.write("macros", columns="{% macro columns() %} id, email as contact {% endmacro %}")
    shop.write(
        broken="select absent from {{ ref('customers') }}",
        renamed="-- {{ ref('repeat_buyers') }}\nselect {{ columns() }} from {{ ref('customers') }}",
    )
    run = shop.dbt("build", "--threads", "1").expect(1, broken="error", renamed="success")
    assert "Requesting a follow-up decision" in run.output


def test_changed_file_of_a_dagster_asset_stops_only_its_readers(shop, tmp_path):
    file = tmp_path / "leads.parquet"

    @dg.asset(key=["crm", "leads"], metadata={"comity/data": str(file)})
    def leads():
        pd.DataFrame({"id": [1]}).to_parquet(file)

    shop.start()
    source = {"name": "crm", "tables": [{"name": "leads", "meta": {"external_location": str(file)}}]}
    (shop.folder / "models/sources.yml").write_text(json.dumps({"sources": [source]}))
    shop.write(staged="select * from {{ source('crm', 'leads') }}")
    run_dbt([DBT, "parse", "--quiet"], shop.folder).check_returncode()
    models = build_dbt_definitions(shop.folder / "target/manifest.json")
    job = shop.govern(dg.Definitions.merge(models, dg.Definitions([leads])))
    assert job.execute_in_process().success
    records = get_records(shop, "repeat_buyers", "staged")
    pd.DataFrame({"id": [2]}).to_parquet(file)

    result = job.execute_in_process(asset_selection=list(models.assets[0].keys), raise_on_error=False)

    assert not result.success
    assert list_rebuilt(shop, records) == ["repeat_buyers"]
    assert shop.query("from staged") == [(1,)]

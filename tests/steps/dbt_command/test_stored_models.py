"""Tests `comity adopt` and `comity inspect` on dbt tables that were replaced, dropped, or built elsewhere."""

import json
import shlex

import pytest

from comity.node.client.stored_data_client import StoredDataClient
from comity.node.client.stored_data_schemas import PartitionName
from comity.protocol.errors import ConfigError
from comity.steps.dbt.inspection_messages import TableResponse
from comity.steps.dbt.live_tables import LiveTables, ModelAsset
from comity.steps.stored_data import adoption
from comity.steps.stored_data.dbt_partitions import StoredDbtModels
from dbt_shop import select
from study_coalitions import INSTITUTE, build_policy_toml

pytestmark = pytest.mark.slow


def list_assets(report, part):
    return [entry["asset"] for entry in report[part]]


def test_inspection_finds_view_in_place_of_table_and_suggests_the_same_target(shop):
    shop.start()
    shop.node.materialize("raw/events")
    shop.write(partner_feed=select("customers", schema="exports") + "\n-- {{ source('raw', 'events') }}")
    (shop.folder / "models/sources.yml").write_text("sources: [{name: raw, tables: [{name: events}]}]")
    options = ("--dbt", str(shop.folder), "--target", "dev")
    shop.dbt("--unbound-reads", "allow", "build", "--target", "dev").expect(0)
    table = "main_exports.partner_feed"
    shop.query(f"drop table {table}; create view {table} as from main.customers limit 1", "dev")

    output = shop.node.run_for_output("inspect", "partner_*", *options, status=1)
    assert "comity dbt build" in output
    assert shlex.split(output.partition("comity adopt")[2])[:5] == ["exports/partner_feed", *options]
    report = shop.node.comity("inspect", "partner_*", *options, status=1)
    assert list_assets(report, "left_out") == ["raw/events"]
    report = shop.node.comity("adopt", "exports/partner_feed", *options, status=1)
    assert "exports/partner_feed" in list_assets(report, "left_out")


def test_record_of_one_target_does_not_stand_in_for_another(shop):
    outputs = {name: {"type": "duckdb", "path": "shop.duckdb", "schema": name} for name in ("prod", "dev")}
    (shop.folder / "profiles.yml").write_text(json.dumps({"shop": {"target": "prod", "outputs": outputs}}))
    shop.start()
    shop.dbt("build", "--target", "dev").expect(0)
    shop.query("create schema prod; create table prod.customers as from dev.customers")
    report = shop.node.comity("adopt", "customers", "--dbt", shop.folder, status=1)
    assert (report["known"], list_assets(report, "left_out")) == (0, ["customers"])

    shop.dbt("build").expect(0)
    shop.query("drop table prod.customers; drop table dev.repeat_buyers")
    report = shop.node.comity("inspect", "*", "--dbt", shop.folder, "--target", "dev", status=1)
    assert [entry["status"] for entry in report["assets"]] == ["unreadable", "unreadable"]


def test_inspection_with_another_target_keeps_a_violation(shop):
    shop.start()
    shop.dbt("build").expect(0)
    shop.query("update repeat_buyers set email = 'a@example.org'")
    assert shop.inspect(1)["repeat_buyers"] == "violates"

    def inspect_dev(status):
        options = ("--dbt", shop.folder, "--target", "dev")
        (entry,) = shop.node.comity("inspect", "repeat_buyers", *options, status=status)["assets"]
        return entry["status"], shop.node.comity("why", "repeat_buyers")["inspection"]["status"]

    assert inspect_dev(1) == ("unreadable", "violates")
    shop.dbt("build", "--target", "dev").expect(0)
    shop.dbt("build").expect(0)
    shop.query("update repeat_buyers set email = 'a@example.org'")
    assert shop.inspect(1)["repeat_buyers"] == "violates"
    assert inspect_dev(0) == ("columns_match", "violates")


def test_why_lists_only_the_inputs_that_have_a_column_as_its_origin(shop):
    classes = '[column_classes]\npersonal = ["*email"]\n'
    shop.start(policy=build_policy_toml({"*/**": "internal"}, more=classes))
    shop.write(
        regions="select 1 as id, 'north' as area",
        joined="select c.*, area from {{ ref('customers') }} c join {{ ref('regions') }} using (id)",
        renamed="select email as contact from {{ ref('joined') }}",
    )

    def list_origins():
        origins = shop.node.comity("why", "renamed.contact")["intents"][0]["column_classes"]
        return {(origin["asset"].partition("/")[2], origin["column"]) for origin in origins}

    shop.dbt("build").expect(0)
    assert list_origins() == {("customers", "email"), ("joined", "email")}
    shop.dbt("run", "-s", "renamed").expect(0)
    assert list_origins() == {("customers", "email"), ("joined", "email")}


def test_unreadable_model_cannot_shed_its_protections_through_adoption(shop):
    shop.start()
    shop.dbt("build").expect(0)
    renamed = ModelAsset("repeat_buyers_v1", {"unique_id": "model.shop.repeat_buyers.v1"})
    models = StoredDbtModels(LiveTables([renamed], lambda *_: lambda _: TableResponse(error="No password.")))
    client = StoredDataClient(shop.node.bridge)
    names = [PartitionName(renamed.name)]
    models.load_relations(client, names)
    stored = models.open_partition(renamed.name, "", *client.list_latest_records(names), is_inspection=False)
    with pytest.raises(ConfigError, match="email"):
        stored.measure_for_adoption(None, shop.node.step(renamed.name).outputs[0], "")

    (shop.folder / "shop.duckdb").write_text("damaged")
    shop.write(unbuilt="select 1 as id")
    assert shop.node.comity("adopt", "unbuilt", "--dbt", shop.folder, status=1)["adopted"] == []


def test_table_that_changes_during_the_vote_is_not_adopted(shop, monkeypatch):
    shop.start()
    shop.dbt("seed").expect(0)
    members = [shop.node, shop.harness.member(INSTITUTE)]
    shop.harness.create_coalition("study", members, build_policy_toml({"*/customers": "internal"}))
    request_decision = adoption.request_decision

    def change_table_and_request_decision(*arguments):
        shop.query("update customers set region = email")
        return request_decision(*arguments)

    monkeypatch.setattr(adoption, "request_decision", change_table_and_request_decision)
    report = shop.node.comity("adopt", "customers", "--dbt", shop.folder, status=1)
    assert (report["outcome"], report["adopted"]) == ("execute", [])

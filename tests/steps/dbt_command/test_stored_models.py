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
    shop.node.make("raw/events")
    shop.write(partner_feed=select("customers", schema="exports") + "\n-- {{ source('raw', 'events') }}")
    (shop.folder / "models/sources.yml").write_text("sources: [{name: raw, tables: [{name: events}]}]")
    options = ("--dbt", str(shop.folder), "--target", "dev")
    shop.dbt("--unbound-reads", "allow", "build", "--target", "dev").expect(0)
    table = "main_exports.partner_feed"
    shop.query(f"drop table {table}; create view {table} as from main.customers limit 1", "dev")

    output = shop.node.run_for_output("inspect", "partner_*", *options, status=1)
    assert shlex.split(output.partition("comity adopt")[2])[:5] == ["exports/partner_feed", *options]
    report = shop.node.comity("inspect", "partner_*", *options, status=1)
    assert list_assets(report, "left_out") == ["raw/events"]
    report = shop.node.comity("adopt", "exports/partner_feed", *options)
    assert "exports/partner_feed" in list_assets(report, "left_out")


def test_record_of_one_target_does_not_stand_in_for_another(shop):
    outputs = {name: {"type": "duckdb", "path": "shop.duckdb", "schema": name} for name in ("prod", "dev")}
    (shop.folder / "profiles.yml").write_text(json.dumps({"shop": {"target": "prod", "outputs": outputs}}))
    shop.start()
    shop.dbt("build", "--target", "dev").expect(0)
    shop.query("create schema prod; create table prod.customers as from dev.customers")
    report = shop.node.comity("adopt", "customers", "--dbt", shop.folder)
    assert (report["known"], list_assets(report, "left_out")) == (0, ["customers"])

    shop.dbt("build").expect(0)
    shop.query("drop table prod.customers; drop table dev.repeat_buyers")
    report = shop.node.comity("inspect", "*", "--dbt", shop.folder, "--target", "dev", status=1)
    assert [entry["status"] for entry in report["assets"]] == ["unreadable", "unreadable"]


def test_unreadable_model_cannot_shed_its_protections_through_adoption(shop):
    shop.start()
    shop.dbt("build").expect(0)
    renamed = ModelAsset("repeat_buyers_v1", {"unique_id": "model.shop.repeat_buyers.v1"})
    models = StoredDbtModels(LiveTables([renamed], lambda *_: lambda _: TableResponse(error="No password.")))
    client, names = StoredDataClient(shop.node.bridge), [PartitionName(renamed.name)]
    models.load_relations(client, names)
    stored = models.open_partition(renamed.name, "", *client.list_latest_records(names), is_inspection=False)
    with pytest.raises(ConfigError, match="email"):
        stored.measure_for_adoption(None, shop.node.step(renamed.name).outputs[0], "")

    (shop.folder / "shop.duckdb").write_text("damaged")
    shop.write(unbuilt="select 1 as id")
    assert shop.node.comity("adopt", "unbuilt", "--dbt", shop.folder)["adopted"] == []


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
    report = shop.node.comity("adopt", "customers", "--dbt", shop.folder)
    assert (report["outcome"], report["adopted"]) == ("execute", [])

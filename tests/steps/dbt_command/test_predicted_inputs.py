"""Tests how dbt reports and predicts the refusals that depend on a model's inputs and lists."""

import pandas as pd
import pytest

import comity
from dbt_shop import select
from study_coalitions import build_policy_toml
from warehouse_clinic import open_step

pytestmark = pytest.mark.slow

ENTRIES = {
    "*/feed": 'outgoing\nkeep = ["id", "region"]',
    "*/filtered": 'internal\nwithout_listed = { id = "people" }',
    "*/**": "internal",
}
SOURCE = "{{ config(materialized='table') }} select id, region from {{ ref('customers') }}"


@pytest.fixture
def built(shop, tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "data"))
    shop.start(policy=build_policy_toml(ENTRIES))
    with open_step(shop.node, outputs=[comity.Asset("people", subject="id")]) as step:
        step.write("people", pd.DataFrame({"id": [1]}))
    shop.write(filtered=SOURCE, feed=select("filtered", materialized="table"))
    shop.dbt("build").expect(feed="success")
    return shop


def list_predicted(shop):
    rows = shop.node.comity("audit-mode", "report")["observations"]
    return {row["code"] for row in rows if row["outcome"] == "refuse" and row["in_newest"]}


def test_replaced_parent_table_is_predicted_unless_it_is_in_audit_mode(built):
    built.node.comity("audit-mode", "start", "feed")
    built.query("insert into filtered values (1, 'north')")
    built.dbt("run", "--select", "feed").expect(feed="success")
    assert list_predicted(built) == {"content_changed"}
    built.node.comity("audit-mode", "start", "filtered")
    built.dbt("run", "--select", "filtered").expect(filtered="success")
    built.dbt("run", "--select", "feed").expect(feed="success")
    assert list_predicted(built) == set()


def test_renamed_filtered_model_is_predicted_and_no_other_model_is_blamed(built):
    (built.folder / "models/filtered.sql").unlink()
    built.write(active=SOURCE, feed=select("active", materialized="table"))
    refused = built.dbt("--json", "run", "--select", "active+").expect(1, active="success", feed="error")
    assert refused.report["models"]["feed"]["causes"] == ["input_without_lineage"]
    built.node.comity("audit-mode", "start", "active", "feed")
    built.dbt("run", "--select", "active+").expect(feed="success")
    assert list_predicted(built) == {"input_without_lineage"}

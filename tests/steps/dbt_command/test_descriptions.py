"""Tests that the descriptions of dbt and Dagster projects reach agents, and no signed record."""

import json
from types import SimpleNamespace

import dagster as dg
import pandas as pd
import pytest

from agents import create_agent
from comity.dagster_bridge.introspection.descriptions import read_asset_description
from comity.node.client import NodeError
from comity.node.client.model_lineage import ModelLineageClient
from dbt_shop import select
from stored_projects import open_project

pytestmark = pytest.mark.slow

PROPERTIES = """
models:
  - name: repeat_buyers
    description: "{{ doc('buyers') }}"
    columns:
      - { name: id, description: Customer number }
      - { name: phone, description: Withheld }
seeds:
  - { name: customers, description: All customers }
snapshots:
  - { name: history, description: Earlier regions }
"""
SNAPSHOT = """{% snapshot history %}
{{ config(unique_key='id', strategy='check', check_cols='all') }} select id, region from {{ ref('customers') }}
{% endsnapshot %}"""
DESCRIPTIONS = {
    "customers": "All customers",
    "history": "Earlier regions",
    "repeat_buyers": "Bought twice",
    "repeat_buyers.id": "Customer number",
}


def list_descriptions(agent):
    descriptions = {}
    for table in agent.call_tool("assets")["tables"]:
        descriptions[table["asset"]] = table.get("description")
        descriptions |= {
            f"{table['asset']}.{column['name']}": column.get("description") for column in table["columns"]
        }
    return {name: description["cell"] for name, description in descriptions.items() if description}


@pytest.fixture
def agent(shop):
    shop.start()
    shop.write("snapshots", history=SNAPSHOT)
    shop.write(undescribed=select("customers"))
    (shop.folder / "models/schema.yml").write_text(PROPERTIES)
    (shop.folder / "models/docs.md").write_text("{% docs buyers %}Bought twice{% enddocs %}")
    return create_agent(shop.node)


def test_dbt_build_saves_descriptions_and_adoption_refreshes_them(shop, agent):
    shop.dbt("build").expect(0)
    assert list_descriptions(agent) == DESCRIPTIONS
    assert "Bought twice" not in json.dumps(
        shop.node.list_records("home", "intent", "actuation"), default=str
    )
    (shop.folder / "models/schema.yml").write_text("seeds: [{ name: customers, description: Changed }]")
    shop.dbt("build", "-s", "undescribed").expect(0)
    shop.node.comity("preview", "start", "pr-1", "--class", "data-steward")
    shop.dbt("build", "--target", "dev", COMITY_PREVIEW="pr-1").expect(0)
    assert list_descriptions(agent) == DESCRIPTIONS
    assert shop.node.comity("adopt", "*", "--dbt", shop.folder)["adopted"] == []
    assert list_descriptions(agent) == {"customers": "Changed"}


def test_dagster_saves_dbt_descriptions_without_sql(shop, agent):
    assert shop.materialize().success
    assert list_descriptions(agent) == DESCRIPTIONS


def test_view_with_a_rebuilt_source_is_not_offered(shop, agent):
    shop.write(viewed=select("customers", materialized="view"))
    shop.dbt("build", "-s", "+viewed").expect(0)
    assert agent.call_tool("assets", names_only=True)["names"] == ["customers", "viewed"]
    with (shop.folder / "seeds/customers.csv").open("a") as seed:
        seed.write("4,d@example.org,+1 202 555 0104,north,2\n")
    shop.dbt("seed").expect(0)
    assert agent.call_tool("assets", names_only=True)["names"] == ["customers"]


def test_custom_translator_does_not_reveal_sql():
    model = {"raw_code": "select\n  'secret'", "resource_type": "model", "name": "m", "description": "Plain"}
    manifest = SimpleNamespace(manifest={"nodes": {"model.m": model}})
    metadata = {"dagster_dbt/manifest": manifest, "dagster_dbt/unique_id": "model.m"}
    for text, expected in (("Code:\n\tselect\n\t  'secret'", "Plain"), ("Custom", "Custom")):
        assert read_asset_description(dg.AssetSpec("m", description=text, metadata=metadata)).text == expected


def test_dagster_assets_are_described_when_built_or_adopted(tmp_path, monkeypatch):
    def fail(*_):
        raise NodeError("Unknown route.", code="not_found")

    with open_project(tmp_path) as project:
        project.set_policy({})
        agent = create_agent(project.node)
        frame = pd.DataFrame({"amount": [1]})
        schema = dg.TableSchema([dg.TableColumn("amount", "int", description="In cents")])
        project.add("orders", frame, "files", description="Paid", metadata={"dagster/column_schema": schema})
        project.add_external("rates", frame, description="Daily")
        assert project.run("orders").success
        assert project.adopt("rates") == {"rates": "adopted"}
        assert list_descriptions(agent) == {"orders": "Paid", "orders.amount": "In cents", "rates": "Daily"}
        project.add("orders", frame, "files")
        with monkeypatch.context() as patch:
            patch.setattr(ModelLineageClient, "_send", fail)
            assert project.run("orders").success
        assert "orders" in list_descriptions(agent)
        assert project.adopt("orders") == {}
        assert list_descriptions(agent) == {"rates": "Daily"}

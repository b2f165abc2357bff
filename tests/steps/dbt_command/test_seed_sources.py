"""Tests `comity dbt` on a project that declares one of its own seeds as a source."""

import pytest

from dbt_shop import select
from study_coalitions import build_policy_toml

PEOPLE = 'internal\ncolumn_classes = { personal = ["name"] }'
POLICY = build_policy_toml({"*/raw/people": PEOPLE, "*/**": "internal"})


def write_seed(shop):
    seed = shop.folder / "seeds/people.csv"
    seed.write_text("id,name\n1,Ada\n")
    (shop.folder / "seeds/people.yml").write_text(
        "seeds: [{name: people, config: {schema: raw, column_types: {id: integer}}}]\n"
        "sources: [{name: raw, schema: main_raw, tables: [{name: people}]}]"
    )
    return seed


@pytest.mark.slow
def test_reader_of_source_waits_for_its_seed_and_is_skipped_if_the_seed_fails(shop):
    shop.start(policy=POLICY)
    seed = write_seed(shop)
    shop.write(labels="select id, name as label from {{ source('raw', 'people') }}")
    command = ("build", "--select", "people", "labels", "--threads", "2")

    shop.dbt(*command).expect(0)

    assert shop.query("select * from labels") == [(1, "Ada")]
    (origin,) = shop.node.comity("why", "labels.label")["intents"][0]["column_classes"]
    assert origin["asset"].endswith("/raw/people")
    version = shop.node.get_latest_version("labels")

    seed.write_text("id,name\nnot a number,Ada\n")
    shop.dbt(*command).expect(1)

    assert shop.node.get_latest_version("labels") == version


@pytest.mark.slow
def test_audit_mode_predicts_refusal_of_table_behind_unselected_view_of_seed(shop):
    shop.start(policy=POLICY)
    write_seed(shop)
    shop.write(
        staged="{{ config(materialized='view') }} select * from {{ source('raw', 'people') }}",
        mart=select("staged", materialized="table"),
    )
    shop.node.comity("audit-mode", "start", "*/**")
    shop.dbt("build", "--select", "people", "staged").expect(0)

    shop.dbt("build", "--select", "people", "mart").expect(0)

    rows = shop.node.comity("audit-mode", "report")["observations"]
    refused = [row for row in rows if row["outcome"] == "refuse"]
    assert [(row["asset"].partition("/")[2], row["code"]) for row in refused] == [("mart", "content_changed")]

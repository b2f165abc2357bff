"""Tests for models that read their own columns, and for remembered lineage that is outdated."""

import pytest

from comity.node.client.column_schemas import ColumnClassesRequest
from comity.steps.dbt.lost_classes import describe_outdated_classes
from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

ENTRIES = {"*/customers": 'internal\ncolumn_classes = { personal = ["email"] }', "*/**": "internal"}
HISTORY = """
{{ config(materialized='incremental', unique_key='id') }}
with cur as (select id, SOURCE as label_now, region as area from {{ ref('customers') }})
select cur.*,
{% if is_incremental() %} o.label_now as previous, o.previous as previous_2, o.area as previous_area
{% else %} null::text as previous, null::text as previous_2, null::text as previous_area {% endif %}
from cur {% if is_incremental() %} left join {{ this }} o using (id) {% endif %}
"""


def list_personal(shop, asset, *columns):
    classes = shop.node.bridge.find_column_classes(ColumnClassesRequest(asset, list(columns))).classes
    return [name for name in columns if "personal" in classes.get(name, ())]


def build_without_follow_up(shop, asset):
    shop.dbt("build", "-s", f"+{asset}").expect(0)
    assert (
        shop.node.get_latest_version(asset)["intent"] == shop.node.get_latest_version("customers")["intent"]
    )


@pytest.mark.parametrize("origin", ["input", "earlier_rows", "policy"])
def test_column_read_from_the_models_own_table_inherits_its_class(shop, origin):
    extra_entries = (
        {"*/history": 'internal\ncolumn_classes = { personal = ["label_now"] }'} if origin == "policy" else {}
    )
    shop.start(policy=build_policy_toml(extra_entries | ENTRIES))
    shop.write(history=HISTORY.replace("SOURCE", "'none'" if origin == "policy" else "email"))
    shop.dbt("build", "-s", "+history").expect(0)
    if origin == "earlier_rows":
        shop.write(history=HISTORY.replace("SOURCE", "'none'"))

    shop.dbt("build", "-s", "+history").expect(0)
    columns = ("id", "previous", "previous_2", "previous_area")
    assert list_personal(shop, "history", *columns) == ["previous", "previous_2"]
    build_without_follow_up(shop, "history")
    assert list_personal(shop, "history", *columns) == ["previous", "previous_2"]


def test_source_is_not_confused_with_an_output_column_of_the_same_name(shop):
    shop.start(policy=build_policy_toml(ENTRIES))
    shop.write(swapped="select c.email as region, c.region as area from {{ ref('customers') }} c")
    build_without_follow_up(shop, "swapped")
    assert list_personal(shop, "swapped", "region", "area") == ["region"]


def test_export_refused_because_of_outdated_lineage_says_to_build_again(shop):
    shop.start(policy=build_policy_toml({"*/feed": 'outgoing\nkeep = ["id", "tier"]'} | ENTRIES))
    shop.write(
        staged="select id, {{ var('tier', 'region') }} as tier from {{ ref('customers') }}",
        feed=select("staged", materialized="table"),
    )
    note = describe_outdated_classes("north.example/staged", ["tier"], keeps_rows=False)
    command = ("build", "-s", "+feed")
    assert note not in shop.dbt(*command, "--vars", "tier: email").expect(1, feed="error").output

    outdated = shop.dbt(*command).expect(1, feed="error")
    assert note in outdated.messages["feed"]
    assert f"Comity: {note}" in outdated.output

    assert note not in shop.dbt(*command).expect(0).output

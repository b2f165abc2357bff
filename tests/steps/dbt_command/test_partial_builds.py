"""Tests that an incremental build is refused if it would lose rows of a group that is large enough."""

import re

import pytest

from study_coalitions import build_policy_toml

ENTRY = 'outgoing\nkeep = ["id", "ward"]\nmin_group = { by = ["ward"], size = 5 }'
MODEL = """{{ config(materialized='incremental') }} select * from main.visits
{% if is_incremental() %} where id > (select max(id) from {{ this }}) {% endif %}"""


@pytest.mark.slow
def test_min_group_is_refused_in_an_incremental_run(shop):
    shop.start(policy=build_policy_toml({"*/feed": ENTRY, "*/**": "internal"}))
    shop.query("create table visits as select id, 'north' as ward from range(60) t(id)")
    shop.write(feed=MODEL)
    shop.node.comity("audit-mode", "start", "*/**")
    shop.dbt("run", "--select", "feed").expect(0)
    observations = shop.node.comity("audit-mode", "report")["observations"]
    assert "restriction_not_enforceable" in [entry["code"] for entry in observations]
    shop.node.comity("audit-mode", "end", "*/**")
    shop.dbt("run", "--select", "feed", "--full-refresh").expect(0)
    shop.query("insert into visits values (60, 'north'), (61, 'north')")

    refused = shop.dbt("build").expect(1, feed="error", repeat_buyers="success")

    setting = re.search(r"materialized='\w+'", refused.messages["feed"])[0]
    shop.write(feed=MODEL.replace("materialized='incremental'", setting))
    shop.dbt("run", "--select", "feed").expect(0)
    assert shop.query("from feed") == shop.query("from visits")

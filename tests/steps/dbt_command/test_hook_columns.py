"""Tests for columns that a post-hook adds to a dbt model whose permit withholds a column."""

import pytest

from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

STAMP = "alter table {{ this }} add column if not exists loaded_at timestamp default '2027-01-01'"
COPY = (
    "alter table {{ this }} add column if not exists contact text; update {{ this }} as feed"
    " set contact = source.email from {{ ref('customers') }} as source where source.id = feed.id"
)


@pytest.mark.parametrize("materialized", ["table", "incremental"])
def test_hook_cannot_copy_a_withheld_column_under_another_name(shop, materialized):
    shop.start(
        policy=build_policy_toml({"*/feed": 'outgoing\ndrop = ["email", "phone"]', "*/**": "internal"})
    )
    shop.write(feed=select("customers", materialized=materialized, post_hook=STAMP))
    shop.dbt("build", "-s", "+feed").expect(0)

    shop.write(feed=select("customers", materialized=materialized, post_hook=COPY))
    for command in (("run", "-s", "feed", "--full-refresh"), ("retry",)):
        shop.dbt(*command).expect(1, feed="error")
        assert shop.query("select distinct id, contact from feed") == [(1, None), (2, None), (3, None)]

"""Tests for rows that a post-hook adds to a dbt model whose permit filters rows."""

import pytest

from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

PEOPLE = "select * from (values (1, 'no'), (2, 'yes')) as people(id, refused)"
INSERT = "insert into /* late rows */ {{ this }} (id) select id from {{ ref('people') }}"
MACRO = "{% macro add_rows() %}{% do run_query('insert into ' ~ this ~ ' (id) values (2)') if execute %}{% endmacro %}"
AUDIT = (
    "create table if not exists feed_log (id int); insert into feed_log select count(*) from {{ this }};"
    " comment on table feed_log is 'loaded into feed'"
)


@pytest.mark.parametrize(
    ("hiding", "hook"),
    [('drop = ["refused"]', INSERT), ('keep = ["id"]', "{{ add_rows() }}")],
    ids=["statement", "macro"],
)
def test_hook_cannot_add_rows_if_the_filtered_column_is_withheld(shop, hiding, hook):
    entry = f'outgoing\nwithout_flagged = ["refused"]\n{hiding}'
    shop.start(policy=build_policy_toml({"*/feed": entry, "*/**": "internal"}))
    shop.write("macros", add_rows=MACRO)
    shop.write(people=PEOPLE, feed=select("people", materialized="table", post_hook=AUDIT))
    shop.dbt("run", "-s", "+feed").expect(0)
    assert shop.query("select id from feed") == [(1,)]
    recorded = shop.node.get_latest_version("feed")

    shop.write(feed=select("people", materialized="table", post_hook=hook))
    shop.dbt("run", "-s", "feed").expect(1, feed="error")
    assert shop.query("select id from feed") == [(1,)]
    assert shop.node.get_latest_version("feed")["digest"] == recorded["digest"]

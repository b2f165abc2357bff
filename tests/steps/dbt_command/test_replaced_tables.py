"""Tests for custom dbt materializations that replace, empty, or add to their existing table."""

import re

import pytest

from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

INSERT = "insert into {{ this }} {{ sql }}"
RELOADS = {
    "partial": f"delete from {{{{ this }}}} where id = 1; {INSERT}",
    "emptied": f"delete from {{{{ this }}}}; {INSERT}",
    "replaced": "create or replace table {{ this }} as {{ sql }}",
    "merged": "create or replace table {{ this }} as select * from {{ this }} union {{ sql }}",
}
MATERIALIZATION = """{% materialization NAME, default %}
  {% call statement('create') %} create table if not exists {{ this }} as {{ sql }} {% endcall %}
  {% call statement('main') %} RELOAD {% endcall %}
  {% do adapter.commit() %} {{ return({'relations': [this.incorporate(type='table')]}) }}
{% endmaterialization %}"""


def prepare(shop, **materializations):
    exports = dict.fromkeys(("*/emptied_feed", "*/replaced_feed"), 'outgoing\nkeep = ["id"]')
    shop.start(policy=build_policy_toml(exports | {"*/**": "internal"}))
    (shop.folder / "models/repeat_buyers.sql").unlink()
    (shop.folder / "models/schema.yml").unlink()
    for name, reload in RELOADS.items():
        shop.write("macros", **{name: MATERIALIZATION.replace("NAME", name).replace("RELOAD", reload)})
    shop.write(**{name: select("customers", materialized=kind) for name, kind in materializations.items()})


def test_record_mentions_older_rows_unless_the_build_removed_them(shop):
    prepare(shop, **{name: name for name in RELOADS})

    def build_and_list_tables_with_older_rows(*options):
        shop.dbt("build", *options).expect(0)
        return {
            name for name in RELOADS if OLDER_ROWS_SUFFIX in shop.node.get_latest_version(name)["media_type"]
        }

    assert build_and_list_tables_with_older_rows() == set()
    assert build_and_list_tables_with_older_rows("--full-refresh") == {"partial", "merged"}
    shop.query("drop table partial")
    assert build_and_list_tables_with_older_rows() == {"merged"}


def test_reused_export_with_a_withheld_column_is_refused_as_predicted_until_it_is_dropped(shop):
    prepare(shop, emptied_feed="emptied", replaced_feed="replaced")
    shop.node.comity("audit-mode", "start", "*/**")
    for _ in range(2):
        shop.dbt("build").expect(0)
    rows = shop.node.comity("audit-mode", "report")["observations"]
    refused = {
        row["asset"].partition("/")[2] for row in rows if row["outcome"] == "refuse" and row["in_newest"]
    }
    assert refused == {"emptied_feed"}
    shop.node.comity("audit-mode", "end", "*/**")

    result = shop.dbt("build").expect(1, emptied_feed="error", replaced_feed="success")
    shop.query(re.search(r"`(drop table .*?)`", result.messages["emptied_feed"])[1])

    for _ in range(2):
        shop.dbt("build").expect(0)
    assert shop.query("from emptied_feed order by id") == [(1,), (2,), (3,)]

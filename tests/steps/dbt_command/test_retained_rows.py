"""Tests that a dbt export isn't built from rows that an incremental model or a snapshot kept after an opt-out."""

import pandas as pd
import pytest

import comity
from dbt_shop import Shop, select
from study_coalitions import build_policy_toml, run_study_harness
from warehouse_clinic import open_step

pytestmark = pytest.mark.slow

EXPORT = 'outgoing\nkeep = ["id", "region"]'
OPT_OUTS = 'without_listed = { id = "people" }'
SNAPSHOT = """{% snapshot history %}
{{ config(unique_key="id", strategy="check", check_cols="all", target_schema="main") }}
select * from {{ ref('filtered') }}
{% endsnapshot %}"""


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "data"))
    with run_study_harness() as harness:
        shop = Shop(harness)
        entries = {
            "*/feed": EXPORT,
            "*/refiltered": f"{EXPORT}\n{OPT_OUTS}",
            "*/filtered": f"internal\n{OPT_OUTS}",
            "*/**": "internal",
        }
        shop.start(policy=build_policy_toml(entries))
        shop.write(
            filtered="{{ config(materialized='table') }} select id, region from {{ ref('customers') }}"
        )
        write_list(shop, 9)
        yield shop


def write_list(shop, *ids):
    with open_step(shop.node, outputs=[comity.Asset("people", subject="id")]) as step:
        step.write("people", pd.DataFrame({"id": list(ids)}))


def test_export_of_an_incremental_model_needs_a_full_refresh_or_its_own_filter(shop):
    shop.write(
        history=select("filtered", materialized="incremental", unique_key="id"),
        feed=select("history", materialized="table"),
        refiltered=select("history", materialized="table"),
    )
    shop.dbt("build").expect(feed="success")
    write_list(shop, 9)
    shop.dbt("build").expect(feed="success")
    write_list(shop, 9, 1)

    build = shop.dbt("build").expect(1, history="success", feed="error", refiltered="success")
    assert "--full-refresh" in build.messages["feed"]
    assert shop.query("select id from refiltered") == [(2,), (3,)]
    assert "--full-refresh" in shop.dbt("build", "--select", "feed").expect(1, feed="error").messages["feed"]

    shop.dbt("build", "--full-refresh").expect(feed="success")
    assert shop.query("select id from feed") == [(2,), (3,)]
    shop.dbt("build").expect(feed="success")


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_export_is_refused_if_rows_are_retained_downstream_of_a_flag_filter(shop, runner):
    def write_flags(condition):
        query = f"select id, region, {condition} as left_us from {{{{ ref('customers') }}}}"
        shop.write(flagged=f"{{{{ config(materialized='table') }}}} {query}")

    entries = {"*/feed": EXPORT, "*/flagged": 'internal\nwithout_flagged = ["left_us"]', "*/**": "internal"}
    shop.harness.change_policy("home", [shop.node], build_policy_toml(entries))
    write_flags("false")
    shop.write(
        history=select("flagged", materialized="incremental", unique_key="id"),
        feed=select("history", materialized="table"),
    )
    assert shop.build(runner)
    version = shop.node.get_latest_version("feed")
    write_flags("id = 1")

    assert not shop.build(runner)
    shop.dbt("build", "--select", "feed").expect(1, feed="error")
    assert shop.node.get_latest_version("feed")["actuation"] == version["actuation"]

    shop.write(history=select("flagged", materialized="table"))
    assert shop.build(runner)
    assert shop.build(runner)
    assert shop.query("select id from feed order by id") == [(2,), (3,)]


def test_export_is_refused_if_retained_rows_predate_a_mask(shop):
    entries = {"*/feed": EXPORT, "*/**": "internal"}
    shop.harness.change_policy("home", [shop.node], build_policy_toml(entries))
    shop.write(
        history=select("filtered", materialized="incremental"), feed=select("history", materialized="table")
    )
    shop.dbt("build").expect(0)
    masked = {"*/filtered": 'internal\nmask = { region = "hidden" }', **entries}
    shop.harness.change_policy("home", [shop.node], build_policy_toml(masked))
    shop.dbt("build", "--select", "+history").expect(0)

    shop.dbt("build", "--select", "feed").expect(1, feed="error")

    shop.dbt("build", "--full-refresh").expect(0)
    assert set(shop.query("select region from feed")) == {("hidden",)}


def test_incremental_export_is_refused_under_dagster(shop):
    shop.write(feed=select("filtered", materialized="incremental", unique_key="id"))
    assert shop.materialize("build").success
    write_list(shop, 9, 1)
    assert not shop.materialize("build").success
    assert shop.materialize("build", "--full-refresh").success
    assert shop.query("select id from feed") == [(2,), (3,)]


def test_export_of_a_snapshot_is_never_advised_to_refresh_it(shop):
    shop.write("snapshots", history=SNAPSHOT)
    shop.write(feed=select("history", materialized="table"))
    shop.dbt("build").expect(feed="success")
    write_list(shop, 9, 1)
    build = shop.dbt("build").expect(1, history="success", feed="error")
    assert "without_listed" in build.messages["feed"]
    assert "full-refresh" not in build.output


def test_filtered_model_that_was_rebuilt_without_comity_is_not_read(shop):
    shop.write(middle=select("filtered", materialized="view"), feed=select("middle", materialized="table"))
    write_list(shop, 9, 1)
    shop.dbt("build").expect(feed="success")
    shop.dbt("build", "--select", "feed").expect(feed="success")
    shop.query("insert into filtered values (1, 'north')")
    shop.dbt("build", "--select", "feed").expect(1, feed="error")
    shop.dbt("build", "--select", "middle+").expect(1, middle="error")
    shop.dbt("build", "--select", "filtered+").expect(feed="success")
    assert shop.query("select id from feed") == [(2,), (3,)]


def test_readers_are_refused_if_their_parent_was_edited(shop):
    shop.write(
        staged="{{ config(materialized='table') }} select id, region from {{ ref('customers') }}",
        report=select("staged", materialized="table"),
        feed=select("staged", materialized="table"),
    )
    shop.dbt("build").expect(feed="success")
    shop.dbt("build", "--select", "feed").expect(feed="success")
    shop.query("update staged set region = 'edited'")
    shop.dbt("build", "--select", "feed", "report").expect(1, feed="error", report="error")
    shop.dbt("build", "--select", "feed", "staged").expect(feed="success")


def test_new_export_is_refused_while_a_filtered_model_is_missing_from_the_project(shop):
    shop.dbt("build").expect(filtered="success")
    (model,) = shop.folder.glob("models/**/filtered.sql")
    model.unlink()
    shop.write(
        narrowed="{{ config(materialized='table') }} select id, region, 1 as a, 2 as b from {{ ref('customers') }}",
        feed="{{ config(materialized='table') }} select id, region from {{ ref('narrowed') }}",
    )
    refused = shop.dbt("build")
    assert refused.status
    assert "filtered asset filtered" in refused.output
    assert ("feed",) not in shop.query("show tables")
    entries = {"*/feed": EXPORT, "*/narrowed": f"internal\n{OPT_OUTS}", "*/**": "internal"}
    shop.harness.change_policy("home", [shop.node], build_policy_toml(entries))
    shop.dbt("build").expect(feed="success")


def test_export_that_joins_the_unfiltered_source_must_apply_the_list_itself(shop):
    sql = "select c.id, f.region from {{ ref('customers') }} c left join {{ ref('filtered') }} f using (id)"
    write_list(shop, 9, 1)
    shop.dbt("build").expect(0)
    shop.write(feed="{{ config(materialized='table') }} " + sql)
    assert OPT_OUTS in shop.dbt("build").output
    assert ("feed",) not in shop.query("show tables")
    shop.write(
        feed=select("filtered", materialized="table"), refiltered="{{ config(materialized='table') }} " + sql
    )
    shop.dbt("build").expect(0)
    assert sorted(shop.query("select id from refiltered")) == [(2,), (3,)]

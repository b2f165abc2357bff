"""Tests that a model or test is refused if outside readers could see its table, with and without Dagster."""

import json
import re

import pytest
from dagster_dbt.core import resource
from dagster_dbt.dbt_manifest import read_manifest_path

from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

KEEP = 'outgoing\nkeep = ["id"]'
ENTRIES = dict.fromkeys(("*/repeat_buyers", "*/agency/feed_a", "*/agency/feed_b", "*/marts/feed"), KEEP)
REFUSALS = {
    "agency/contacts": "export_unplaced",
    "audience": "export_unplaced",
    "tested": "restriction_not_enforceable",
}


def build_policy(entries):
    more = '[column_classes]\npersonal = ["email"]\n'
    return 'closed = ["outgoing"]\n' + build_policy_toml(entries | {"*/**": "internal"}, more=more)


def write_yaml(shop, failures_schema):
    config = {"store_failures": True, "schema": failures_schema}
    columns = [{"name": "id", "data_tests": [{"not_null": {"config": config}}]}]
    exposure = {"name": "sync", "tags": ["external"], "type": "ml", "owner": {"name": "Marketing"}}
    content = {
        "models": [{"name": name, "columns": columns} for name in ("tested", "totals")],
        "exposures": [exposure | {"depends_on": ["ref('audience')"]}],
    }
    (shop.folder / "models/more.yml").write_text(json.dumps(content))


def write_project(shop):
    shop.write(
        feed_a=select("customers", schema="agency"),
        feed_b=select("customers", schema="agency"),
        contacts="{{ config(schema='agency') }} select email as handle from {{ ref('customers') }}",
        totals="{{ config(schema='agency') }} select id, orders from {{ ref('customers') }}",
        feed=select("customers", schema="marts"),
        mart_a=select("customers", schema="marts"),
        mart_b=select("customers", schema="marts"),
        audience=select("customers"),
        report=select("audience"),
        tested=select("customers"),
    )
    write_yaml(shop, "agency")
    (shop.folder / "macros/require_comity.sql").write_text("{% macro require_comity() %}{% endmacro %}")


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_refuses_only_the_exposed_models_until_the_printed_edits_are_made(shop, runner):
    shop.start(policy=build_policy(ENTRIES))
    write_project(shop)

    assert not shop.build(runner)

    tables = {name for (name,) in shop.query("select table_name from information_schema.tables")}
    assert tables >= {"repeat_buyers", "feed_a", "totals", "not_null_totals_id", "mart_a"}
    assert tables.isdisjoint({"contacts", "audience", "report", "tested", "not_null_tested_id"})
    messages = shop.read_messages()
    added = dict(re.findall(r'pattern = "(\S+)" and data_class = "\w+" \(or "(\w+)"', messages))
    assert sorted(added) == ["*/agency/contacts", "*/audience"]
    shop.harness.change_policy("home", [shop.node], build_policy(ENTRIES | added))
    write_yaml(shop, re.search(r"`schema: (\w+)`", messages)[1])
    assert shop.build(runner)


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_audit_mode_predicts_the_refusals(shop, runner, monkeypatch):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    shop.start(policy=build_policy(ENTRIES))
    write_project(shop)
    shop.node.comity("audit-mode", "start", "*/**")

    assert shop.build(runner)

    entries = shop.node.comity("audit-mode", "report")["observations"]
    refused = [entry for entry in entries if entry["in_newest"] and entry["outcome"] == "refuse"]
    assert {entry["asset"].partition("/")[2]: entry["code"] for entry in refused} == REFUSALS


def test_refuses_a_test_of_a_model_that_an_earlier_command_built(shop):
    shop.start(policy=build_policy(ENTRIES))
    write_project(shop)
    write_yaml(shop, "test_failures")
    shop.dbt("build", "--select", "+tested").expect(0)
    write_yaml(shop, "agency")

    shop.dbt("test", "--select", "tested").expect(1, not_null_tested_id="error")

    assert not shop.query("from information_schema.tables where table_schema = 'main_agency'")


def test_default_schema_is_never_an_export_schema(shop):
    shop.start(policy=build_policy(ENTRIES | {"*/audience": "internal"}))
    write_project(shop)
    macro = "{% macro generate_schema_name(name, node) %}{{ target.schema }}{% endmacro %}"
    shop.write("macros", schemas=macro)
    for name in ("mart_a", "mart_b"):
        (shop.folder / f"models/{name}.sql").unlink()

    shop.dbt("build").expect(0)


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_renamed_export_still_counts_in_its_schema(shop, runner):
    shop.start(policy=build_policy(ENTRIES))
    shop.write(
        feed_a=select("customers", schema="agency"),
        totals="{{ config(schema='agency') }} select id, orders from {{ ref('customers') }}",
        feed=select("customers", schema="marts"),
        mart_a=select("customers", schema="marts"),
        mart_b=select("customers", schema="marts"),
    )
    assert shop.build(runner)
    (shop.folder / "models/feed_a.sql").rename(shop.folder / "models/contacts.sql")
    # Deleting an export must not turn an internal schema into an export schema.
    (shop.folder / "models/feed.sql").unlink()
    read_manifest_path.cache_clear()

    assert not shop.build(runner)

    assert not shop.query("from information_schema.tables where table_name = 'contacts'")
    (pattern,) = set(re.findall(r'pattern = "(\S+)" and data_class = "\w+" \(or', shop.read_messages()))
    shop.harness.change_policy("home", [shop.node], build_policy(ENTRIES | {pattern: KEEP}))
    assert shop.build(runner)
    assert len(shop.query("describe main_agency.contacts")) == 1


def test_audit_mode_predicts_the_refusal_of_a_renamed_export(shop):
    shop.start(policy=build_policy(ENTRIES))
    shop.write(feed_a=select("customers", schema="agency"))
    assert shop.build("command")
    (shop.folder / "models/feed_a.sql").rename(shop.folder / "models/contacts.sql")
    (shop.folder / "macros/require_comity.sql").write_text("{% macro require_comity() %}{% endmacro %}")
    shop.node.comity("audit-mode", "start", "*/**")

    shop.dbt("build", "--select", "contacts").expect(0)

    entries = shop.node.comity("audit-mode", "report")["observations"]
    assert [entry["code"] for entry in entries if entry["outcome"] == "refuse"] == ["export_unplaced"]


def rename_export_in_default_schema(shop):
    shop.start(policy=build_policy(ENTRIES))
    shop.write("macros", require_comity="{% macro require_comity() %}{% endmacro %}")
    shop.write(twin=select("customers"))
    shop.dbt("build").expect(0)
    (shop.folder / "models/schema.yml").unlink()
    (shop.folder / "models/repeat_buyers.sql").rename(shop.folder / "models/loyal.sql")
    shop.write(regions="select region, count(*) as people from {{ ref('customers') }} group by 1")
    read_manifest_path.cache_clear()


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_refuses_only_the_new_model_that_resembles_a_departed_export(shop, runner):
    rename_export_in_default_schema(shop)
    shop.query("drop table twin")

    assert not shop.build(runner)

    tables = {name for (name,) in shop.query("select table_name from information_schema.tables")}
    assert tables & {"loyal", "twin", "regions"} == {"twin", "regions"}
    (pattern,) = set(re.findall(r'pattern = "(\S+)" and data_class = "\w+" \(or', shop.read_messages()))
    shop.harness.change_policy("home", [shop.node], build_policy({pattern: KEEP}))
    assert shop.build(runner)
    assert len(shop.query("describe loyal")) == 1


def test_audit_mode_predicts_the_refusal_of_a_model_that_resembles_a_departed_export(shop):
    rename_export_in_default_schema(shop)
    shop.node.comity("audit-mode", "start", "*/**")

    shop.dbt("build").expect(0)

    entries = shop.node.comity("audit-mode", "report")["observations"]
    refused = {
        entry["asset"].partition("/")[2]: entry["code"] for entry in entries if entry["outcome"] == "refuse"
    }
    assert refused == {"loyal": "export_unplaced"}

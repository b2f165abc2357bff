"""Tests that only an export's own model may write to its table."""

import json

import pytest
from dagster_dbt.core import resource

from dbt_shop import select
from study_coalitions import build_policy_toml

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

LATE_ROW = "insert into {{ 'fe' ~ 'ed' }} values ('late')"
HARMLESS = [
    "create or replace table feed_log as select 'insert into feed' as event, count(*) as n from feed",
    "delete from feed where plan = 'expired'",
    "analyze feed",
]


def start(shop):
    (shop.folder / "models/repeat_buyers.sql").unlink()
    (shop.folder / "models/schema.yml").unlink()
    shop.write("macros", require_comity="{% macro require_comity() %}{% endmacro %}")
    shop.write(plans="select 'annual' as plan", feed=select("plans"), report=select("feed"))
    shop.start(policy=build_policy_toml({"*/feed": 'outgoing\nkeep = ["plan"]', "*/*": "internal"}))


def set_final_hooks(shop, *hooks):
    file = shop.folder / "dbt_project.yml"
    file.write_text(f"{file.read_text().partition('on-run-end:')[0]}on-run-end: {json.dumps(hooks)}\n")


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_other_hooks_cannot_write_to_an_export_until_the_statement_is_moved(shop, runner):
    start(shop)
    set_final_hooks(shop, *HARMLESS, LATE_ROW)
    assert not shop.build(runner)
    assert shop.query("from feed") == [("annual",)]
    assert shop.query("select n from feed_log") == [(1,)]

    set_final_hooks(shop, *HARMLESS)
    shop.write(report=select("feed", post_hook="update feed set plan = 'late'"))
    assert not shop.build(runner)
    assert shop.query("from feed") == [("annual",)]

    shop.write(feed=select("plans", post_hook=LATE_ROW), report=select("feed"))
    assert shop.build(runner)
    assert shop.query("from feed") == [("annual",), ("late",)]
    assert shop.inspect()["feed"] == "matches"


@pytest.mark.parametrize("runner", ["command", "dagster"])
@pytest.mark.parametrize("mode", ["enforced", "audit"])
def test_export_is_protected_when_it_is_not_selected(shop, runner, mode, monkeypatch):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    start(shop)
    shop.dbt("run", "-s", "+feed").expect(0)
    if mode == "audit":
        shop.node.comity("audit-mode", "start", "*/other")
    shop.write(other="select 1 as n")
    set_final_hooks(shop, LATE_ROW)

    if runner == "dagster":
        assert not shop.materialize("run", exclude="+report customers+").success
    else:
        shop.dbt("run", "-s", "other").expect(1, other="success")

    assert shop.query("from other") == [(1,)]
    assert shop.query("from feed") == [("annual",)]


def test_table_behind_an_export_view_cannot_be_written_after_the_check(shop):
    start(shop)
    shop.write(between=select("plans", materialized="view"), feed=select("between", materialized="view"))
    set_final_hooks(shop, "insert into plans values ('late')")
    shop.dbt("run").expect(1, feed="success")
    assert shop.query("from feed") == [("annual",)]

    shop.write(other="select 1 as n")
    shop.dbt("run", "-s", "other").expect(1, other="success")
    assert shop.query("from feed") == [("annual",)]

    shop.write(feed=select("between", materialized="table"))
    shop.dbt("run").expect(0)
    assert shop.query("from feed") == [("annual",)]


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_audit_mode_predicts_the_refusal(shop, runner, monkeypatch):
    monkeypatch.setattr(resource, "check_output", lambda _: b"installed: 1.11.0", raising=False)
    start(shop)
    set_final_hooks(shop, LATE_ROW)
    shop.node.comity("audit-mode", "start", "*/**")

    assert shop.build(runner)

    assert shop.query("from feed") == [("annual",), ("late",)]
    entries = shop.node.comity("audit-mode", "report")["observations"]
    entries = [entry for entry in entries if entry["in_newest"] and entry["outcome"] == "refuse"]
    codes = {entry["asset"].partition("/")[2]: entry["code"] for entry in entries}
    assert codes == {"feed": "restriction_not_enforceable"}


def test_other_hook_cannot_add_a_column_to_an_export(shop):
    start(shop)
    shop.write(report=select("feed", post_hook="alter table feed add column note text default 'Abernathy'"))

    shop.dbt("run").expect(1, feed="success", report="error")

    assert shop.query("from feed") == [("annual",)]


def test_statement_that_cannot_be_parsed_may_read_an_export_but_not_write_it(shop):
    start(shop)
    set_final_hooks(shop, "create table feed_log as select plan from feed where 5! > 1")
    shop.dbt("run").expect(0)

    set_final_hooks(shop, "insert into main.feed select 'late' where 5! > 1")
    shop.dbt("run").expect(1)

    assert shop.query("from feed") == [("annual",)]

"""Tests `comity inspect` on tables that hooks write, on former export tables, and on unrecorded tables."""

import json

import pytest

from command_line import run_comity
from dbt_shop import MASKED, select
from study_coalitions import build_policy_toml

pytestmark = pytest.mark.slow

CLASSES = '[column_classes]\npersonal = ["*email"]\n'


def inspect(shop, status, selection="*", *options):
    report = shop.node.comity("inspect", selection, "--dbt", shop.folder, *options, status=status)
    return {entry["asset"]: entry for entry in report["assets"]}, report


def test_only_writes_by_hooks_to_unrestricted_models_are_accepted(shop):
    shop.start()
    shop.write(
        run_log="select 1 as n",
        audit="select 1 as n",
        tampered="select 1 as n",
        report=select("audit", post_hook="insert into {{ 'au' ~ 'dit' }} values (2)"),
    )
    hooks = [
        "insert into {{ ref('run_log') }} values (2)",
        "insert into main.tampered values (2)",
        "delete from repeat_buyers",
    ]
    with (shop.folder / "dbt_project.yml").open("a") as file:
        file.write(f"on-run-end: {json.dumps(hooks)}\n")
    shop.dbt("build").expect(0)
    shop.query("insert into tampered values (3)")
    shop.dbt("--unbound-reads", "allow", "run", "-s", "report").expect(0)

    assets, _ = inspect(shop, 1)
    assert {name: entry["status"] for name, entry in assets.items() if entry["status"] != "matches"} == {
        "tampered": "changed",
        "repeat_buyers": "changed",
        "run_log": "columns_match",
        "audit": "columns_match",
    }
    assert (bool(assets["run_log"]["reason"]), bool(assets["report"]["reason"])) == (True, False)
    assert shop.node.comity("why", "run_log")["inspection"]["unchecked"]
    assert shop.query("from run_log") == [(1,), (2,), (2,)]

    shop.query("insert into audit values (3)")
    policy = {"*/run_log": 'outgoing\nkeep = ["n"]', "*/repeat_buyers": MASKED, "*/**": "internal"}
    shop.harness.change_policy("home", [shop.node], build_policy_toml(policy), "")
    statuses = shop.inspect(1)
    assert (statuses["audit"], statuses["run_log"]) == ("changed", "changed")


def test_table_that_a_hook_appends_to_can_be_exported_after_the_printed_edit(shop, tmp_path):
    shop.start(policy=build_policy_toml({"*/feed": 'outgoing\nkeep = ["n"]', "*/**": "internal"}))
    shop.write(run_log="select 1 as n")
    settings = shop.folder / "dbt_project.yml"
    original = settings.read_text()
    settings.write_text(f"{original}on-run-end: insert into run_log values (2)\n")
    shop.dbt("run", "-s", "run_log").expect(0)
    file = tmp_path / "feed.csv"
    export = ("export", "feed", "--from", shop.folder / "shop.duckdb", "--table", "run_log", "--to", file)

    assert inspect(shop, 0, "run_log")[0]["run_log"]["status"] == "columns_match"
    assert "post_hook" in str(shop.node.comity(*export, status=1))

    settings.write_text(original)
    shop.write(run_log="{{ config(post_hook='insert into run_log values (2)') }} select 1 as n")
    shop.dbt("run", "-s", "run_log").expect(0)
    shop.node.comity(*export)
    assert len(file.read_text().split()) == 3


def test_former_export_tables_are_inspected_until_they_are_dropped(shop):
    exports = {"*/repeat_buyers": MASKED, "*/feed": MASKED, "*/history": 'outgoing\nkeep = ["id", "region"]'}
    shop.start(policy=build_policy_toml(exports | {"*/**": "internal"}, more=CLASSES))
    shop.write(feed=select("customers"))
    snapshot = select("customers", unique_key="id", strategy="check", check_cols=["region"])
    shop.write("snapshots", history=f"{{% snapshot history %}} {snapshot} {{% endsnapshot %}}")
    shop.dbt("build", "--target", "dev", "-s", "+repeat_buyers").expect(0)
    shop.dbt("build").expect(0)
    shop.write(repeat_buyers=select("customers", alias="buyers"))
    (shop.folder / "models/feed.sql").unlink()
    (shop.folder / "snapshots/history.sql").unlink()
    shop.dbt("build").expect(0)
    shop.query(
        "create view copy as select 1 as id, 'a' as work_email; create table regions as select 1 as id"
    )

    assets, report = inspect(shop, 0, "*", "--allow-unrecorded")
    assert assets.keys() == {"customers", "feed", "history", "repeat_buyers"}
    assert {name: (entry["leftover_tables"], entry["current_status"]) for name, entry in assets.items()} == {
        "customers": ([], "matches"),
        "feed": (["shop.main.feed"], None),
        "history": (["shop.main.history"], None),
        "repeat_buyers": (["shop.main.repeat_buyers"], "matches"),
    }
    assert report["unrecorded_tables"] == [{"table": "shop.main.copy", "columns": ["work_email"]}]
    inspect(shop, 1, "feed")

    shop.query("update feed set email = 'a@example.org'; delete from repeat_buyers; delete from history")
    assert shop.inspect(1) == {
        "customers": "matches",
        "feed": "violates",
        "history": "changed",
        "repeat_buyers": "changed",
    }

    result = run_comity("inspect", "*", "--dbt", shop.folder, "--home", shop.node.home, status=1)
    assert "comity adopt" not in result.output
    assert "comity dbt build" not in result.output

    shop.query("drop table feed; drop table repeat_buyers; drop table history")
    shop.query("update repeat_buyers set email = 'a@example.org'", "dev")
    assert shop.inspect(1) == {"customers": "matches", "repeat_buyers": "violates"}


def test_unrecorded_copies_are_found_by_the_column_names_of_the_export(shop):
    entry = 'outgoing\nkeep = ["id"]\nmask = ["contact", "area"]'
    shop.start(policy=build_policy_toml({"*/feed": entry, "*/**": "internal"}, more=CLASSES))
    columns = "id, email as contact, region as area, upper(email) as login, id + 1 as next_id"
    shop.write(feed=f"select {columns} from {{{{ ref('customers') }}}}")
    shop.dbt("build", "-s", "+feed").expect(0)
    shop.query(f"create table backup as select {columns.replace('contact', 'Contact')} from customers")
    expected = [{"table": "shop.main.backup", "columns": ["Contact", "area", "login"]}]
    assert inspect(shop, 1, "feed", "--fail-on-unrecorded")[1]["unrecorded_tables"] == expected

    (shop.folder / "models/feed.sql").unlink()
    shop.harness.change_policy("home", [shop.node], build_policy_toml({"*/**": "internal"}, more=CLASSES), "")
    assert inspect(shop, 1, "feed", "--fail-on-unrecorded")[1]["unrecorded_tables"] == expected


def test_only_views_are_warned_about_sources_in_audit_mode(shop):
    def list_warned():
        names = ("staged", "growing", "report")
        return [name for name in names if shop.node.comity("why", name)["audit_mode_sources"]]

    shop.start()
    shop.write(
        staged=select("customers", materialized="view"),
        growing=select("staged", materialized="incremental"),
        report=select("growing", materialized="view"),
    )
    shop.dbt("build", "-s", "+report").expect(0)
    for action in ("start", "end"):
        run_comity("audit-mode", action, "customers", "--home", shop.node.home)
    assert list_warned() == ["staged"]
    shop.dbt("build", "-s", "+report").expect(0)
    assert list_warned() == []


def test_adoption_fails_on_a_violating_export_unless_the_printed_option_is_passed(shop):
    shop.start()
    shop.query("create table repeat_buyers as select 1 as id, 'a@example.org' as email")
    options = ("*", "--dbt", shop.folder)
    assert shop.node.comity("adopt", *options, "--fail-on-skip", status=1)["not_adoptable"] == [
        "repeat_buyers"
    ]
    option = shop.node.run_for_output("adopt", *options, status=1).split("`")[-2]
    shop.node.comity("adopt", *options, option)
    shop.query("alter table repeat_buyers drop column email")
    shop.node.comity("adopt", *options)


def test_first_adoption_and_inspection_pass_with_sources_in_the_default_schema(shop):
    shop.start(policy=build_policy_toml({"*/repeat_buyers": MASKED, "*/customers": "internal"}, more=CLASSES))
    sources = [{"name": "app", "schema": "main", "tables": [{"name": "users"}]}]
    (shop.folder / "models/app.yml").write_text(json.dumps({"version": 2, "sources": sources}))
    shop.write(staged="select * from {{ source('app', 'users') }}", unbuilt=select("customers"))
    shop.query(
        "create table users as select 1 as id, 'a@example.org' as email; create view staged as from users"
    )
    shop.dbt("build", "-s", "+repeat_buyers").expect(0)
    shop.node.comity("adopt", "*", "--dbt", shop.folder)
    assert inspect(shop, 0)[1]["unrecorded_tables"] == []

    shop.query("create table copy as from users")
    output = shop.node.run_for_output("inspect", "*", "--dbt", shop.folder, status=1)
    _, report = inspect(shop, 0, "*", output.split("`")[-2])
    assert [table["table"] for table in report["unrecorded_tables"]] == ["shop.main.copy"]


def test_audit_mode_does_not_report_a_masked_column_as_unclassified(shop):
    entry = 'outgoing\nkeep = ["id"]\nmask = { email = "hidden" }'
    shop.start(policy=build_policy_toml({"*/feed": entry, "*/**": "internal"}, more=CLASSES))
    shop.write(feed="select id, email from {{ ref('customers') }}")
    shop.node.comity("audit-mode", "start", "*/**")
    shop.dbt("build").expect(0)

    gaps = shop.node.comity("audit-mode", "report")["left_open"]

    assert [gap for gap in gaps if gap["asset"].endswith("/feed")] == []

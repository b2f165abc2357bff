"""Tests `comity dbt`, and the commands around it, in a plain DuckDB project with a real node."""

import json
from dataclasses import replace
from functools import partial

import dagster as dg
import duckdb
import pandas as pd
import pytest
from structlog.testing import capture_logs

import comity
from agents import create_agent, create_officer
from comity.dagster_bridge import govern
from comity.node.intents.execution import relation_builds
from comity.protocol.errors import ConfigError
from dbt_commands import DbtCommand, read_report_statuses
from dbt_locations import build_dbt_definitions
from dbt_shop import MASKED, POLICY, select
from ports import find_free_ports
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    REFUSED,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    restore_node,
)
from warehouse_clinic import open_step

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

UNIT_TEST = """unit_tests:
  - {name: is_empty, model: reader, given: [{input: "ref('history')", rows: []}], expect: {rows: []}}
"""
MASKED_ROWS = [(1, "hidden", "north"), (3, "hidden", "south")]


def test_refused_and_deferred_models_fail_until_a_retry_is_permitted(shop):
    deferral = build_asset_rule("approved", DEFERRED, APPROVED)
    node = shop.node
    shop.start(deferral + build_asset_rule("refused", REFUSED))
    shop.write(
        approved=select("customers"), refused=select("customers"), after=select("refused", schema="marts")
    )

    first = shop.dbt("--json", "build", "--vars", "{day: 2024-01-01}")
    first.expect(1, repeat_buyers="success", approved="error", refused="error", after="skipped")
    assert shop.query("show tables") == [("customers",), ("repeat_buyers",)]
    assert shop.query("from repeat_buyers") == MASKED_ROWS
    models = first.report["models"]
    assert (models["refused"]["causes"], models["approved"]["status"]) == (["not_wanted"], "defer")
    assert models["repeat_buyers"]["record"] == node.get_latest_version("repeat_buyers")["actuation"]
    assert first.report["run"] == first.artifact["metadata"]["invocation_id"]

    waiting = shop.dbt("--json", "--wait", "0", "retry").expect(1, approved="error", refused="error")
    create_approver(node, "home")(waiting.report["intent"])
    shop.dbt("retry").expect(1, approved="success", refused="error")
    shop.harness.change_policy("home", [node], POLICY, deferral)
    shop.dbt("retry").expect(0, refused="success", after="success")
    assert node.get_latest_version("marts/after")["rows"] == 3
    assert read_report_statuses(node, shop.harness.directory / "report")["approved"] == ("written", "")


def test_failed_test_blocks_only_the_version_that_it_read(shop):
    shop.start()
    shop.write(reader=select("repeat_buyers"), downstream=select("reader"))
    shop.write(
        "tests",
        few=select("repeat_buyers") + " where id > {{ env_var('MOST', '1') }}",
        phones="select id from {{ ref('repeat_buyers') }} where phone is null",
    )

    is_readable = partial(shop.is_readable, "repeat_buyers")

    shop.dbt("build").expect(1, few="fail", phones="warn", reader="skipped")
    assert not is_readable()
    assert read_report_statuses(shop.node, shop.harness.directory / "report")["reader"] == (
        "discarded",
        "model_skipped",
    )
    shop.dbt("retry", MOST="9").expect(1, few="pass", reader="error", downstream="skipped")
    assert is_readable()

    shop.query("update repeat_buyers set id = id + 10")
    shop.dbt("test").expect(1, few="fail", phones="warn")
    assert is_readable()
    shop.query("update repeat_buyers set id = id - 10")
    shop.dbt("test").expect(1, few="fail")
    shop.dbt("build", "--empty", "--select", "few").expect(0, few="pass")
    assert not is_readable()


def test_canceled_test_blocks_nothing(shop):
    shop.start()
    shop.write("tests", endless=f"{select('customers')}, range(10000000000000) where hash(range + id) = 0")
    # With two threads, the test is running by the time that this chain of models fails.
    shop.write(
        lookup="select 1 as id", second=select("lookup"), third=select("second"), fourth=select("third")
    )
    shop.write(broken=select("fourth") + " where absent")

    run = shop.dbt("build", "--fail-fast", "--threads", "2", "-s", "customers", "lookup+")
    run.expect(1, customers="success", broken="error")
    assert shop.is_readable("customers")


def test_renamed_model_cannot_replace_a_protected_table_without_the_node(shop):
    node = shop.node
    rows = "select 1 as id, 'a@example.org' as email"
    shop.start(policy=build_policy_toml({"*/feed": MASKED}))
    shop.write(feed=rows)
    shop.dbt("run", "-s", "feed").expect(0)
    (shop.folder / "models/feed.sql").unlink()
    shop.write(renamed="{{ config(alias='feed') }} " + rows)

    def list_causes(**variables):
        run = shop.dbt("--json", "run", "-s", "renamed", **variables).expect(1)
        return run.report["models"]["renamed"]["causes"]

    token = node.home / "tokens/bridge"
    moved = token.rename(shop.harness.directory / "token")
    assert list_causes() == ["relation_mismatch"]
    moved.rename(token)
    node.stop()
    assert list_causes() == ["relation_mismatch"]
    assert list_causes(COMITY_PREVIEW="pr-1") == ["node_not_running"]
    shop.dbt("seed").expect(0, customers="success")
    file = node.home / "protected-relations.jsonl"
    content = file.read_bytes()
    file.unlink()
    assert list_causes() == ["node_not_running"]
    assert shop.query("from feed") == [(1, "hidden")]
    shop.harness.start(node)
    assert file.read_bytes() == content

    shop.harness.change_policy("home", [node], build_policy_toml({"*/renamed": "internal"}))
    node.comity("audit-mode", "start", "*/renamed")
    node.stop()
    shop.dbt("run", "-s", "renamed").expect(0, renamed="success")


def test_protection_that_the_node_failed_to_write_is_not_lost_in_an_outage(shop, monkeypatch):
    def fail(*_):
        raise ConfigError("No space left on device")

    shop.start(policy=build_policy_toml({"*/feed": MASKED}))
    monkeypatch.setattr(relation_builds, "append_to_file", fail)
    monkeypatch.setattr(relation_builds, "write_file", fail)
    shop.write(feed="{{ config(alias='feed') }} select 1 as id, 'a@example.org' as email")
    with capture_logs() as logs:
        shop.dbt("run", "-s", "feed").expect(0)
        shop.node.stop()
    assert "governed_not_written" in {entry["event"] for entry in logs}
    (shop.folder / "models/feed.sql").rename(shop.folder / "models/renamed.sql")

    shop.dbt("run", "-s", "renamed").expect(1, renamed="error")
    assert shop.query("from feed") == [(1, "hidden")]


@pytest.mark.parametrize("kind", ["table", "view"])
def test_relation_of_an_unfinished_build_cannot_be_read(shop, kind):
    shop.start(workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
    shop.write(
        staged=select("customers", materialized=kind),
        viewed=select("staged", materialized="view"),
        reader=select("viewed"),
        repeat_buyers=select("viewed"),
    )
    shop.dbt("build").expect(0)
    exported_rows = shop.query("from repeat_buyers")
    hook = {"sql": "select absent", "transaction": False}
    shop.write(staged=select("customers", materialized=kind, post_hook=hook) + " limit 1")
    shop.dbt("run", "-s", "staged").expect(1, staged="error")

    run = shop.dbt("--json", "run", "-s", "reader").expect(1)
    assert run.report["models"]["reader"]["causes"] == ["content_changed"]
    # This worker's token covers neither the view nor its source.
    variables = shop.node.comity("worker", "issue", "narrow", "--asset", "reader")["variables"]
    run = DbtCommand(shop.folder, "--json", "run", "-s", "reader", **variables).expect(1)
    assert run.report["models"]["reader"]["causes"] == ["content_changed"]

    waiver_arguments = ("--json", "--unbound-reads", "allow", "run", "-s")
    run = shop.dbt(*waiver_arguments, "repeat_buyers").expect(1)
    assert run.report["models"]["repeat_buyers"]["causes"] == ["content_changed"]
    assert shop.query("from repeat_buyers") == exported_rows
    shop.dbt(*waiver_arguments, "reader").expect(0, reader="success")


@pytest.mark.parametrize("options", [(), ("--fail-fast",)])
def test_skipped_view_stays_readable(shop, options):
    shop.start()
    shop.write(
        staged="select {{ env_var('VALUE', '1') }} as id",
        live="{{ config(materialized='view') }} select random() as value from {{ ref('staged') }}",
        mart=select("live"),
    )
    shop.dbt("run", "-s", "staged+").expect(0)
    shop.dbt("run", "-s", "staged+", *options, VALUE="absent").expect(1, staged="error", live="skipped")
    statuses = read_report_statuses(shop.node, shop.harness.directory / "report")
    assert (statuses["staged"][0], statuses["mart"]) == ("failed", ("discarded", "model_skipped"))
    shop.dbt("run", "-s", "mart").expect(0, mart="success")


def test_pass_does_not_clear_the_failure_of_a_test_with_the_same_name(shop):
    shop.start()
    shop.write(
        "macros",
        lacks="{% test lacks(model, rows) %} select id from {{ model }} where {{ rows }} {% endtest %}",
    )
    shop.write(checked=select("customers"))
    tests = [{"lacks": {"rows": f"id {sign} 0", "config": {"tags": [tag]}}} for sign, tag in (">a", "<b")]
    (shop.folder / "models/checked.yml").write_text(
        json.dumps({"models": [{"name": "checked", "data_tests": tests}]})
    )

    shop.dbt("build", "--exclude", "tag:b").expect(1, lacks_checked_id_0="fail")
    shop.dbt("test", "-s", "tag:b").expect(0, lacks_checked_id_0="pass")
    assert not shop.is_readable("checked")


@pytest.mark.parametrize("kind", ["long", "disabled"])
def test_pass_does_not_clear_the_failure_of_a_test_with_a_similar_name(shop, kind):
    shop.start()
    shop.write(
        "macros", lacks="{% test lacks(model, rows) %} from {{ model }} where {{ rows }} {% endtest %}"
    )
    tests = []
    for sign, tag in (">a", "<b"):
        config = {
            "tags": [tag],
            "enabled": f"{{{{ var('tag') == '{tag}' }}}}" if kind == "disabled" else True,
        }
        # dbt derives a test's name from its arguments.
        padding = f"email != '{'x' * 255}' and '{tag}' != '' and " if kind == "long" else ""
        tests.append({"lacks": {"rows": f"{padding}id {sign} 0", "config": config}})
    seeds = {"seeds": [{"name": "customers", "data_tests": tests}]}
    (shop.folder / "models/checked.yml").write_text(json.dumps(seeds))

    shop.dbt("build", "--exclude", "tag:b", "--vars", "{tag: a}").expect(1, customers="success")
    assert (
        list(shop.dbt("test", "-s", "tag:b", "--vars", "{tag: b}").expect(0).statuses.values())[-1] == "pass"
    )
    assert not shop.is_readable("customers")


def test_existing_project_goes_from_audit_mode_through_review_and_adoption(shop, monkeypatch):
    monkeypatch.chdir(shop.folder)
    node = shop.node = replace(shop.node, home=shop.harness.directory / "node")
    proposals = node.comity("init", NORTH, "--closed")["proposals"]
    assert [proposal["asset"] for proposal in proposals if proposal["next_run"]] == ["repeat_buyers"]
    shop.harness.start(node)
    node.comity("audit-mode", "start", "*/**")
    shop.dbt("build").expect(0)
    assert shop.query("select email from repeat_buyers")[0] == ("a@example.org",)

    assert "region" in json.dumps(node.comity("policy", "review", "--check", status=1))
    policy = shop.folder / "comity/policy.toml"
    entry = 'pattern = "*/repeat_buyers"'
    policy.write_text(policy.read_text().replace(entry, f'{entry}\nkeep = ["id", "region"]'))
    node.comity("policy", "publish", "--yes")
    node.comity("audit-mode", "end", "*/**")
    report = node.comity("adopt", "+repeat_buyers", status=1)
    assert [[entry["asset"] for entry in report[part]] for part in ("adopted", "left_out")] == [
        ["customers"],
        ["repeat_buyers"],
    ]
    shop.dbt("run").expect(0, repeat_buyers="success")
    assert shop.query("from repeat_buyers") == [(1, "north"), (3, "south")]
    shop.query("create or replace table repeat_buyers as from customers")
    assert shop.inspect(status=1) == {"customers": "matches", "repeat_buyers": "violates"}


def test_guard_stops_plain_dbt_but_not_dagster_which_uses_the_same_policy(shop):
    shop.start()
    shop.dbt("seed").expect(0, customers="success")
    DbtCommand(shop.folder, "build", program=["dbt"]).expect(2)
    shop.dbt("clone", "--state", "target").expect(2)
    assert "shop.repeat_buyers" in shop.dbt("--quiet", "ls").expect(0).output
    assert shop.query("show tables") == [("customers",)]

    manifest = shop.folder / "target/manifest.json"
    definitions = govern(build_dbt_definitions(manifest, "run"), home=shop.node.home, code_root=shop.folder)
    job = definitions.resolve_implicit_global_asset_job_def()
    assert job.execute_in_process(asset_selection=[dg.AssetKey("repeat_buyers")]).success
    assert shop.query("from repeat_buyers") == MASKED_ROWS


def test_workers_and_previews_build_only_their_own_targets(shop):
    node = shop.node
    shop.start(workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}", production_targets=("prod",))
    variables = node.comity("worker", "issue", "airflow", "--asset", "**")["variables"]
    DbtCommand(shop.folder, "build", **variables).expect(0)
    version = node.get_latest_version("repeat_buyers")["actuation"]

    node.comity("preview", "start", "pr-1", "--class", "data-steward")
    for target, variables, code in (
        ("dev", {}, "relation_mismatch"),
        ("prod", {"COMITY_PREVIEW": "pr-1"}, "preview_not_apart"),
    ):
        refused = shop.dbt("--json", "build", "--target", target, **variables).expect(1, customers="error")
        assert refused.report["models"]["customers"]["causes"] == [code]
    shop.dbt("build", "--target", "dev", COMITY_PREVIEW="pr-1").expect(0)
    assert shop.query("from repeat_buyers", "dev") == MASKED_ROWS
    assert node.get_latest_version("repeat_buyers")["actuation"] == version


def test_outage_builds_nothing_and_hashes_reveal_what_a_restore_lost(shop):
    node = shop.node
    shop.start()
    shop.write(history=select("customers", materialized="incremental"), reader=select("history"))
    shop.write(live=select("customers", materialized="view"), mart=select("live"))
    (shop.folder / "models/unit.yml").write_text(UNIT_TEST)
    node.stop()
    stopped = shop.dbt("--json", "build").expect(1, customers="error", repeat_buyers="skipped")
    assert (stopped.report["outcome"], shop.query("show tables")) == ("unavailable", [])
    assert "shop-on-run-start-0" not in stopped.statuses
    shop.harness.start(node)
    shop.dbt("retry").expect(0, reader="success", **{"shop-on-run-start-0": "success"})

    backup = back_up_node(node)
    shop.query("insert into history select * replace (email as region) from customers")
    shop.query("create or replace view live as select * replace (email as region) from customers")
    restore_node(shop.harness, node, backup)
    node.comity("node", "restore", "--confirm")
    shop.dbt("build", "-s", "reader").expect(1, reader="error", is_empty="skipped")
    refused = shop.dbt("--json", "run", "-s", "mart").expect(1)
    assert refused.report["models"]["mart"]["causes"] == ["content_changed"]
    shop.dbt("run").expect(1, repeat_buyers="success", mart="success", history="error", reader="skipped")
    shop.dbt("run", "--full-refresh").expect(0, history="success", reader="success")


def test_model_is_not_filtered_with_a_list_that_a_restore_reverted(shop):
    def write_list(*ids):
        optouts = comity.Asset("optouts", subject="id")
        with open_step(shop.node, outputs=[optouts], store=shop.folder / "data") as step:
            step.write("optouts", pd.DataFrame({"id": list(ids)}))

    filtered = 'internal\nwithout_listed = { id = "optouts" }'
    shop.start(policy=build_policy_toml({"*/mailing": filtered, "*/**": "internal"}))
    shop.write(mailing="select unnest([1, 2, 3]) as id")
    write_list(1)
    backup = back_up_node(shop.node)
    write_list(1, 2)
    restore_node(shop.harness, shop.node, backup)
    shop.node.comity("node", "restore", "--confirm")
    refused = shop.dbt("--json", "run", "-s", "mailing").expect(1)
    assert refused.report["models"]["mailing"]["causes"] == ["input_without_lineage"]
    write_list(1, 2)
    shop.dbt("run", "-s", "mailing").expect(0, mailing="success")
    assert shop.query("select id from mailing") == [(3,)]


def test_model_is_not_filtered_with_a_list_whose_source_table_has_changed(shop):
    table = comity.Table("main.optouts", lambda: duckdb.connect(shop.folder / "shop.duckdb"))

    def write_list(ids):
        with open_step(shop.node, outputs=[comity.Asset("crm/optouts", subject="id", table=table)]) as step:
            step.write("crm/optouts", comity.Query(f"select unnest({ids}) as id"))

    filtered = 'internal\nwithout_listed = { id = "crm/optouts" }'
    shop.start(policy=build_policy_toml({"*/mailing": filtered, "*/**": "internal"}))
    shop.write(mailing="select unnest([1, 2, 3]) as id")
    (shop.folder / "models/crm.yml").write_text(
        "sources: [{name: crm, schema: main, tables: [{name: optouts}]}]"
    )
    write_list([1])
    shop.dbt("run", "-s", "mailing").expect(0, mailing="success")
    shop.query("insert into optouts values (2)")
    refused = shop.dbt("--json", "run", "-s", "mailing").expect(1)
    assert refused.report["models"]["mailing"]["causes"] == ["input_without_lineage"]
    write_list([1, 2])
    shop.dbt("run", "-s", "mailing").expect(0, mailing="success")
    assert shop.query("select id from mailing") == [(3,)]


def test_agents_code_needs_review_and_every_coalitions_rules_apply(shop):
    harness = shop.harness
    node = shop.node
    shop.start("""
        @id("agents-code") @mode("defer") @reason("not_reviewed") @needs("code_review")
        forbid(principal, action == Action::"materialize", resource is Asset)
        when { principal.kind != "agent" && context.code_by_agent }
        unless { context.code_reviewer_members.contains(principal.member) };
    """)
    agent = create_agent(node, "--read", "**", "--asset", "**")

    def sign(action, holder):
        signer = ("--key", holder.key, "--credential", holder.credential, "--yes")
        node.comity("code", action, "customers", "repeat_buyers", "--checkout", shop.folder, *signer)

    sign("author", agent)
    shop.dbt("--wait", "0", "build").expect(1, customers="error")
    sign("review", create_officer(node))
    shop.dbt("retry").expect(0, repeat_buyers="success")
    assert agent.query_rows("from repeat_buyers order by id") == MASKED_ROWS

    shared = build_policy_toml({"*/repeat_buyers": 'outgoing\nkeep = ["id", "orders"]'})
    harness.create_coalition("study", [node, harness.member(INSTITUTE)], shared)
    shop.dbt("run").expect(0)
    assert shop.query("from repeat_buyers") == [(1,), (3,)]
    assert node.get_latest_version("repeat_buyers", "study")["columns"] == ["id"]

    back_up_node(node)
    harness.change_policy("home", [node], f'sealed = ["outgoing"]\n{POLICY}')
    shop.dbt("run").expect(1, repeat_buyers="error")

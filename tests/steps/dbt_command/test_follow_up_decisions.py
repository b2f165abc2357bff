"""Tests for follow-up decisions in combination with credentials, coalitions, outages, and several dbt commands."""

import json
import os
import signal
from contextlib import suppress

import dagster as dg
import pytest
import trio
from dagster_dbt import DbtCliResource, dbt_assets

from agents import create_agent, create_officer
from comity.node.api import bridge_routes
from comity.node.client import NotFoundError
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.intents.execution import materializations
from dbt_commands import DbtCommand
from dbt_processes import DBT, DbtProcess, run_dbt
from dbt_shop import select
from ports import find_free_ports
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    wait_until_truthy,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

NO_PERSONAL_DATA_RULE = """
@id("nothing-personal") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""
CODE_REVIEW = """
@id("agents-code") @mode("defer") @reason("not_reviewed") @needs("code_review")
forbid(principal, action == Action::"materialize", resource is Asset)
when { principal.kind != "agent" && context.code_by_agent }
unless { context.code_reviewer_members.contains(principal.member) };
"""
MACROS = """
{% macro first_columns() %} id, email as contact {% endmacro %}
{% macro second_columns() %} id, contact as handle {% endmacro %}
{% macro phone_columns() %} id, phone as line {% endmacro %}
"""
MODELS = ("customers", "repeat_buyers", "staged", "renamed", "feed")
IDS = [(1,), (2,), (3,)]


def build_policy(personal='["email"]', **entries):
    assets = {"*/customers": f"internal\ncolumn_classes = {{ personal = {personal} }}", "*/feed": "outgoing"}
    for name, entry in entries.items():
        assets[f"*/{name}"] = entry
    return build_policy_toml(assets | {"*/**": "internal"})


def prepare(shop, rules="", policy=None, **settings):
    shop.start(NO_PERSONAL_DATA_RULE + rules, policy or build_policy(), **settings)
    shop.write("macros", columns=MACROS)
    shop.write(
        staged="select {{ first_columns() }} from {{ ref('customers') }}",
        renamed="select {{ second_columns() }} from {{ ref('staged') }}",
        feed=select("renamed"),
    )


def is_personal(shop, asset, column):
    classes = shop.node.bridge.find_column_classes(ColumnClassesRequest(asset, [column])).classes
    return "personal" in classes.get(column, ())


def is_recorded(shop, asset):
    with suppress(NotFoundError):
        return bool(shop.node.get_latest_version(asset))
    return False


def run_step(shop, function, partitions=None, **options):
    """Run `function` as a Dagster step. Its argument starts `dbt build` for some models, or for all of them."""
    run_dbt([DBT, "parse", "--quiet"], shop.folder).check_returncode()
    names = {"customers", *(path.stem for path in shop.folder.glob("models/*.sql"))}

    @dbt_assets(manifest=shop.folder / "target/manifest.json", partitions_def=partitions)
    def models(context, dbt: DbtCliResource):
        def start(*selected, **variables):
            excluded = ["--exclude", " ".join(names.difference(selected))] if selected else []
            arguments = ["build", "--vars", json.dumps(variables), *excluded]
            return dbt.cli(arguments, context=context, raise_on_error=False)

        yield from function(start)

    resources = {"dbt": DbtCliResource(shop.folder, dbt_executable=DBT)}
    job = shop.govern(dg.Definitions([models], resources=resources))
    return job.execute_in_process(raise_on_error=False, **options)


def test_worker_and_preview_get_follow_up_decisions(shop):
    prepare(shop, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
    shop.node.comity("preview", "start", "pr-1", "--class", "data-steward")
    shop.dbt("build", "--target", "dev", COMITY_PREVIEW="pr-1").expect(0)
    assert shop.query("from feed", "dev") == IDS

    variables = shop.node.comity("worker", "issue", "airflow", "--asset", "**")["variables"]
    DbtCommand(shop.folder, "build", **variables).expect(0)
    assert shop.query("from feed") == IDS
    # The preview's lineage wasn't remembered, so production needed its own follow-up decisions.
    assert len({shop.node.get_latest_version(name)["intent"] for name in ("staged", "renamed")}) == 2


def test_agents_ticket_also_covers_the_follow_up_decisions(shop):
    prepare(shop)
    agent = create_agent(shop.node, "--read", "**", "--asset", "**")
    ticket = shop.harness.directory / "ticket"
    signer = ("--key", agent.key, "--credential", agent.credential)
    shop.node.comity("ticket", *signer, "--job", "shop", "--asset", "**", "--out", ticket)
    shop.dbt("--wait", "5", "--ticket", str(ticket), "build").expect(0)
    assert shop.query("from feed") == IDS
    assert agent.name in str(shop.node.get_latest_version("feed"))


def test_second_coalition_and_review_of_an_agents_code_apply_to_follow_up_decisions(shop):
    prepare(shop, CODE_REVIEW)
    shared = build_policy_toml({"*/feed": 'outgoing\nkeep = ["id"]', "*/staged": "internal"})
    shop.harness.create_coalition("study", [shop.node, shop.harness.member(INSTITUTE)], shared)
    agent = create_agent(shop.node, "--read", "**", "--asset", "**", "--coalition", "home")
    for action, holder in (("author", agent), ("review", create_officer(shop.node, "--coalition", "home"))):
        signer = ("--key", holder.key, "--credential", holder.credential, "--yes", "--coalition", "home")
        shop.node.comity("code", action, *MODELS, "--checkout", shop.folder, *signer)
    shop.dbt("--wait", "5", "build").expect(0)
    assert is_personal(shop, "renamed", "handle")
    assert shop.node.get_latest_version("feed", "study")["columns"] == ["id"]


def test_partitioned_step_gets_follow_up_decisions(shop):
    prepare(shop)
    partitions = dg.StaticPartitionsDefinition(["a", "b"])
    tags = {"dagster/asset_partition_range_start": "a", "dagster/asset_partition_range_end": "b"}
    assert run_step(shop, lambda start: start().stream(), partitions, tags=tags).success
    assert shop.query("from feed") == IDS
    assert len(shop.node.list_records("home", "actuation")) == 10


def test_failed_test_of_another_model_does_not_block_a_follow_up_decision(shop):
    prepare(shop)
    shop.write(audited=select("customers"), below=select("audited"))
    shop.write("tests", audited_is_empty="select * from {{ ref('audited') }}")
    shop.write(
        staged="-- {{ ref('repeat_buyers') }}\nselect {{ first_columns() }} from {{ ref('customers') }}"
    )
    shop.dbt("build").expect(1, audited_is_empty="fail", below="skipped", feed="success")
    assert shop.query("from feed") == IDS


def test_deferred_follow_up_decision_is_reported_as_a_deferral(shop):
    prepare(shop, build_asset_rule("staged", DEFERRED, APPROVED))
    sign_approval = create_approver(shop.node, "home")

    def approve(intent):
        sign_approval(intent)
        wait_until_truthy(lambda: shop.node.bridge.get_step(intent, 0.0).outcome == "execute")

    shop.dbt("seed").expect(0)
    first = shop.dbt("--json", "--wait", "0", "run", "-s", "staged").expect(1).report
    approve(first["intent"])
    second = shop.dbt("--json", "--wait", "0", "retry").expect(1, staged="error").report
    assert (second["outcome"], second["models"]) == ("defer", first["models"])
    approve(second["intent"])
    shop.dbt("--wait", "0", "retry").expect(0, staged="success")
    assert is_personal(shop, "staged", "contact")


def test_model_that_a_follow_up_decision_leaves_waiting_is_deferred(shop, monkeypatch):
    prepare(shop)
    shop.write(tail=select("repeat_buyers"))
    rules = NO_PERSONAL_DATA_RULE + build_asset_rule("staged", DEFERRED, APPROVED)
    decide_step = bridge_routes._decide_step

    async def change_policy_first(at, body):
        if body.follows:
            await trio.to_thread.run_sync(
                shop.harness.change_policy, "home", [shop.node], build_policy(), rules
            )
        return await decide_step(at, body)

    monkeypatch.setattr(bridge_routes, "_decide_step", change_policy_first)
    run = shop.dbt("--json", "--wait", "0", "build").expect(1, staged="error", tail="success")
    staged = run.report["models"]["staged"]
    assert (staged["status"], staged["needs"]) == ("defer", ["approval"])


def test_command_that_is_killed_after_a_follow_up_decision_leaves_a_gap_until_its_retry(shop, monkeypatch):
    prepare(shop)
    shop.write("macros", columns=MACROS.replace("email as contact", "region as contact"))
    shop.dbt("build").expect(0)
    shop.write("macros", columns=MACROS)
    shop.node.stop()
    shop.dbt("run", "-s", "staged+").expect(1, staged="error")
    shop.harness.start(shop.node)

    def kill_command(*_, **__):
        process.send_signal(signal.SIGKILL)
        raise RequestRefusedError("not_found", "Not Found", 404)

    with monkeypatch.context() as patch:
        patch.setattr(materializations, "record_materialization", kill_command)
        variables = os.environ | {"COMITY_HOME": str(shop.node.home), "TMPDIR": str(shop.harness.directory)}
        process = DbtProcess(["comity", "dbt", "retry"], env=variables, cwd=shop.folder)
        assert process.read_result().returncode != 0
    shop.harness.restart(shop.node)
    assert shop.query("select contact from staged")[0] == ("a@example.org",)
    shop.dbt("run", "-s", "renamed", "--target-path", "other").expect(1)
    assert shop.query("select handle from renamed")[0] != ("a@example.org",)

    shop.dbt("retry").expect(0, feed="success")
    assert shop.query("from feed") == IDS
    assert set(shop.inspect().values()) == {"matches"}


@pytest.mark.parametrize("is_concurrent", [False, True], ids=["consecutive", "concurrent"])
def test_command_continues_under_the_decision_of_another_command_in_its_step(shop, is_concurrent):
    prepare(shop)

    def build(start):
        if is_concurrent:
            # This command already has the first plan, in which `contact` has no class.
            second = start("renamed", "feed")
            second.process.send_signal(signal.SIGSTOP)
        try:
            yield from start("customers", "staged").stream()
        finally:
            if is_concurrent:
                second.process.send_signal(signal.SIGCONT)
        yield from (second if is_concurrent else start("renamed", "feed")).stream()

    assert run_step(shop, build).success
    assert is_personal(shop, "renamed", "handle")
    assert shop.query("from feed") == IDS


@pytest.mark.parametrize("change", ["none", "class", "input_class", "allowlist", "key", "seal"])
def test_change_during_a_build_stops_the_model_that_needs_a_follow_up_decision(shop, change):
    export = 'outgoing\nkeep = ["id"]\npseudonymize = ["email"]'
    prepare(shop, policy=build_policy(repeat_buyers=export))
    shop.write(
        stores="select 1 as id, 'north@example.org' as email",
        phones="select {{ phone_columns() }} from {{ ref('customers') }} join {{ ref('stores') }} using (id)",
        other="select 1 as id",
    )
    policies = {
        "class": build_policy('["email", "phone"]', repeat_buyers=export),
        "input_class": build_policy(
            repeat_buyers=export, stores='internal\ncolumn_classes = { personal = ["email"] }'
        ),
        "allowlist": build_policy(repeat_buyers=export.replace('"id"', '"region"')),
        "seal": 'sealed = ["health"]\n' + build_policy(repeat_buyers=export, renamed="health"),
    }

    def build(start):
        yield from start("customers", "stores").stream()
        # These models have started, and have no record until the step ends.
        start("phones", "repeat_buyers").wait()
        if change == "key":
            (shop.node.home / "keys/data.secret").unlink()
        elif change in policies:
            shop.harness.change_policy("home", [shop.node], policies[change], NO_PERSONAL_DATA_RULE)
        yield from start("staged").stream()
        yield from start("other").stream()

    run_step(shop, build)
    # A sealed output can't be started, but the earlier permit has already been given up by then.
    assert is_recorded(shop, "other") == (change != "seal")
    assert is_recorded(shop, "staged") == (("staged",) in shop.query("show tables")) == (change == "none")


def test_build_under_a_replaced_permit_is_not_recorded(shop):
    prepare(shop)
    shop.write(
        staged="{{ config(post_hook='select ' ~ var('result', 1)) }}"
        " select {{ var('column', 'id') }} as contact from {{ ref('customers') }}"
    )

    def build(start):
        start("customers", "staged").wait()
        start("staged", column="email", result="absent").wait()
        yield from ()

    run_step(shop, build)
    assert shop.query("from staged") == IDS
    assert not is_recorded(shop, "staged")


@pytest.mark.parametrize(("parent", "column"), [("customers", "region"), ("staged", "contact")])
def test_allowlisted_export_cannot_rename_a_personal_column_of_the_same_build(shop, parent, column):
    prepare(shop, policy=build_policy('["region"]', listed='outgoing\nkeep = ["id", "label"]'))
    shop.write("macros", columns=MACROS.replace("email", "region"))
    shop.write("macros", label=f"{{% macro label() %}} id, {column} as label {{% endmacro %}}")
    shop.write(listed=f"select {{{{ label() }}}} from {{{{ ref('{parent}') }}}}")
    shop.dbt("build", "-s", "+listed").expect(1, listed="error")
    assert ("listed",) not in shop.query("show tables")


def test_export_cannot_rename_a_personal_column_of_an_allowlisted_parent(shop):
    parent = 'outgoing\nkeep = ["id"]\nkeep_personal = ["area"]'
    prepare(shop, policy=build_policy('["region"]', first=parent, second='outgoing\nkeep = ["id", "label"]'))
    shop.write("macros", label="{% macro label() %} id, area as label {% endmacro %}")
    shop.write(
        first="select id, region as area from {{ ref('customers') }}",
        second="select {{ label() }} from {{ ref('first') }}",
    )
    shop.dbt("build", "-s", "+second").expect(1, first="success", second="error")
    assert ("second",) not in shop.query("show tables")


@pytest.mark.parametrize("runner", ["command", "dagster"])
def test_failed_follow_up_decision_after_the_build_opens_a_blocking_gap(shop, monkeypatch, runner):
    people = 'internal\ncolumn_classes = { personal = ["last_name"] }'
    prepare(shop, policy=build_policy(people=people))
    shop.query(
        "create table names as select i as id, 'Zorb' || chr(97 + i::int) as last_name from range(20) n(i)"
    )
    harmless = "select id, 'none' as contact from {{ ref('people') }}"
    shop.write(people="from names", staged=harmless, renamed=select("staged"))
    shop.dbt("build").expect(0)
    hook = "update {{ this }} set contact = last_name from {{ ref('people') }} where people.id = staged.id"
    shop.write(staged=f"{{{{ config(post_hook={hook!r}) }}}} {harmless}")
    decide_step = bridge_routes._decide_step

    async def refuse_follow_ups(at, body):
        if body.follows:
            raise RequestRefusedError("not_found", "Not Found", 404)
        return await decide_step(at, body)

    def ignore_failures(start):
        yield from start("customers", "people", "staged").stream()
        yield from start("renamed").stream()

    with monkeypatch.context() as patch:
        patch.setattr(bridge_routes, "_decide_step", refuse_follow_ups)
        if runner == "command":
            shop.dbt("build").expect(1, staged="error")
        else:
            assert run_step(shop, ignore_failures).success
    assert "Zorb" in str(shop.query("from staged"))
    assert "Zorb" not in str(shop.query("from renamed"))

    # Without the hook, nothing but the gap shows that the table has personal values.
    shop.write(staged=harmless)
    result = shop.materialize("build", exclude="customers people staged")
    assert ("Zorb" in str(shop.query("from feed")), result.success) == (False, False)

    shop.dbt("run", "-s", "staged").expect(0)
    assert shop.materialize("build", exclude="customers people staged").success

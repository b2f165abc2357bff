"""Tests for columns whose sources only a model's compiled SQL shows."""

import csv
import json

import pytest

from comity.node.client.column_schemas import ColumnClassesRequest
from dbt_commands import read_report_statuses
from dbt_shop import select
from postgresql_server import run_postgresql
from study_coalitions import (
    APPROVED,
    DEFERRED,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    wait_until_truthy,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

POLICY = build_policy_toml(
    {
        "*/customers": 'internal\ncolumn_classes = { personal = ["email", "region"] }',
        "*/feed": "outgoing",
        "*/**": "internal",
    }
)
NO_PERSONAL_DATA_RULE = """
@id("nothing-personal") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""
MACROS = """
{% macro first_columns() %} id, email as contact {% endmacro %}
{% macro second_columns() %} id, contact as handle {% endmacro %}
"""
MODELS = {
    "staged": "{{ config(materialized='table') }} select {{ first_columns() }} from {{ ref('customers') }}",
    "renamed": "{{ config(materialized='table') }} select {{ second_columns() }} from {{ ref('staged') }}",
    "feed": select("renamed", materialized="table"),
}


def prepare(shop, rules="", policy=POLICY):
    shop.start(NO_PERSONAL_DATA_RULE + rules, policy)
    shop.write("macros", columns=MACROS)
    shop.write(**MODELS)


def list_personal(shop, asset, *columns):
    classes = shop.node.bridge.find_column_classes(ColumnClassesRequest(asset, list(columns))).classes
    return [name for name in columns if "personal" in classes.get(name, ())]


def count_intents(shop, *assets):
    """Count the different intents under which the assets' latest versions were recorded."""
    return len({shop.node.get_latest_version(asset)["intent"] for asset in assets})


def assert_is_protected(shop):
    assert list_personal(shop, "renamed", "id", "handle") == ["handle"]
    assert shop.query("from feed") == [(1,), (2,), (3,)]


def test_hidden_sources_get_follow_up_decisions_only_in_the_first_build(shop):
    prepare(shop)
    shop.dbt("build").expect(0)
    assert_is_protected(shop)
    assert count_intents(shop, "customers", "staged", "renamed") == 3
    read_report_statuses(shop.node, shop.harness.directory / "report")
    # Decisions from the same second are listed in any order, so the last row may be a superseded one.
    with (shop.harness.directory / "report/decisions.csv").open(encoding="utf-8-sig") as file:
        written = [row for row in csv.DictReader(file) if row["status"] == "written"]
    causes = {row["asset"].partition("/")[2]: row["stop_causes"] for row in written}
    assert {causes[name] for name in MODELS} == {""}

    shop.dbt("build").expect(0)
    assert_is_protected(shop)
    assert count_intents(shop, "customers", "staged", "renamed") == 1
    assert set(shop.inspect().values()) == {"matches"}


def test_changed_macro_is_checked_although_the_model_is_remembered(shop):
    prepare(shop)
    for handle, alias, personal in (("contact", "id", "handle"), ("id", "contact", "alias")):
        shop.write(
            "macros", columns=MACROS.replace("id, contact as handle", f"{handle} as handle, {alias} as alias")
        )
        shop.dbt("build").expect(0)
        assert list_personal(shop, "renamed", "handle", "alias") == [personal]
        assert shop.query("from feed") == [(1,), (2,), (3,)]


@pytest.mark.parametrize("command", [["build"], ["build", "--quiet"]], ids=["streamed", "unreported"])
def test_dagster_step_continues_under_follow_up_decisions(shop, command):
    prepare(shop)
    assert shop.materialize(*command).success
    assert_is_protected(shop)
    assert shop.materialize(*command).success
    assert_is_protected(shop)
    assert count_intents(shop, "customers", "staged", "renamed") == 1


@pytest.mark.parametrize("is_dagster", [False, True], ids=["command", "dagster"])
def test_audit_mode_remembers_lineage_for_enforcement(shop, monkeypatch, is_dagster):
    # Without a permit, dagster-dbt asks dbt for its version.
    monkeypatch.setattr("dagster_dbt.core.resource.check_output", lambda _: b"1.11.0", raising=False)
    prepare(shop)
    shop.node.comity("audit-mode", "start", "*/**")
    assert shop.materialize("build").success if is_dagster else shop.dbt("build").expect(0)
    assert len(shop.query("from feed")[0]) == 2

    shop.node.comity("audit-mode", "end", "*/**")
    shop.dbt("build").expect(0)
    assert_is_protected(shop)
    assert count_intents(shop, "customers", "staged", "renamed") == 1


@pytest.mark.parametrize("is_dagster", [False, True], ids=["command", "dagster"])
def test_refusal_in_a_follow_up_decision_stops_only_the_descendants(shop, is_dagster):
    entry = '[[assets]]\npattern = "*/strict"\ndata_class = "outgoing"\nkeep = ["contact"]\n'
    prepare(shop, policy=POLICY.replace("[[assets]]", entry + "[[assets]]", 1))
    shop.write(strict=select("staged"), reader=select("strict"))
    if is_dagster:
        assert not shop.materialize("build").success
    else:
        report = (
            shop.dbt("--json", "build").expect(1, strict="error", reader="skipped", feed="success").report
        )
        assert "personal_kept" in report["models"]["strict"]["causes"]
    assert_is_protected(shop)
    assert {("strict",), ("reader",)}.isdisjoint(shop.query("show tables"))


def test_running_model_keeps_its_terms_during_a_follow_up_decision(shop):
    prepare(shop)
    # `slow` can finish only after `renamed`, which needs two follow-up decisions, has been built.
    wait = """do $$ begin
        for attempt in 1..600 loop
            if exists (select from pg_tables where tablename = 'renamed') then return; end if;
            perform pg_sleep(0.1);
        end loop;
        raise 'renamed was not built';
    end $$"""
    shop.write(slow=select("customers", materialized="table", post_hook=wait))
    shop.write(joined="select * from {{ ref('slow') }} join {{ ref('renamed') }} using (id)")
    with run_postgresql("UTC") as url:
        target = {"type": "postgres", "host": url.partition("host=")[2], "port": 5432, "dbname": "postgres"}
        target |= {"user": "comity", "password": "", "schema": "prod", "threads": 3}
        (shop.folder / "profiles.yml").write_text(
            json.dumps({"shop": {"target": "prod", "outputs": {"prod": target}}})
        )
        shop.dbt("build").expect(0, slow="success", joined="success")
    assert list_personal(shop, "joined", "id", "email", "handle") == ["email", "handle"]


def test_approval_must_be_given_again(shop):
    prepare(shop, build_asset_rule("staged", DEFERRED, APPROVED))
    sign_approval = create_approver(shop.node, "home")

    def approve(intent):
        sign_approval(intent)
        wait_until_truthy(lambda: shop.node.bridge.get_step(intent, 0.0).outcome == "execute")

    shop.dbt("seed").expect(0)
    command = ("--json", "--wait", "0", "run", "-s", "staged")
    approve(shop.dbt(*command).expect(1).report["intent"])

    report = shop.dbt(*command).expect(1, staged="error").report
    assert "approval_missing" in report["models"]["staged"]["causes"]
    assert ("staged",) not in shop.query("show tables")

    approve(shop.dbt(*command).expect(1).report["intent"])
    shop.dbt(*command).expect(0)
    assert list_personal(shop, "staged", "id", "contact") == ["contact"]


@pytest.mark.parametrize("selection", ["+joined", "joined"])
@pytest.mark.parametrize("is_hidden", [False, True], ids=["forecast", "macro"])
def test_namesake_of_a_personal_column_in_another_input_gets_no_class(shop, selection, is_hidden):
    prepare(shop)
    columns = "c.region as home, s.region as store_region"
    shop.write("macros", both=f"{{% macro both() %}} {columns} {{% endmacro %}}")
    shop.write(
        stores="select 1 as id, 'north' as region",
        joined=f"select {'{{ both() }}' if is_hidden else columns}"
        " from {{ ref('customers') }} c join {{ ref('stores') }} s using (id)",
    )
    if selection == "joined":
        shop.dbt("build", "-s", "customers", "stores").expect(0)
    shop.dbt("build", "-s", selection).expect(0)
    assert list_personal(shop, "joined", "home", "store_region") == ["home"]


def test_model_that_cannot_be_traced_inherits_the_classes_of_its_inputs(shop):
    prepare(shop)
    query = "select * from query('select email as contact from ' || '{{ ref('customers') }}')"
    shop.write(
        opaque=query,
        numbers="select * from query('select 1 as id')",
        other="select * from {{ ref('numbers') }}",
    )
    shop.dbt("build", "-s", "+opaque", "+other").expect(0)
    assert list_personal(shop, "opaque", "contact") == ["contact"]
    assert list_personal(shop, "other", "id") == []


def test_ambiguous_plain_sql_keeps_the_class_of_an_unrecorded_table(shop):
    prepare(shop, policy=build_policy_toml({"*/**": 'internal\ncolumn_classes = { personal = ["email"] }'}))
    shop.query("create table people as select 1 as id, 'a@example.org' as email")
    shop.write(turned="unpivot (select id, email from people) on email into name kind value detail")
    shop.dbt("run", "-s", "turned").expect(0)
    assert list_personal(shop, "turned", "detail") == ["detail"]

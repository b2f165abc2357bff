"""Tests that an agent gets a nested column only if its rules would allow every name inside the column."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import comity
from agents import CredentialHolder, create_agent, create_officer, create_query_member, write_asset_version
from study_coalitions import back_up_node, build_policy_toml, run_study_harness

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("agent-nested")]

SECRET = "ada@example.org"
POLICY = build_policy_toml(
    {
        "*/raw/**": 'raw\ncolumn_classes = { personal = ["passport"] }',
        "*/hr/**": "staff",
        "*/**": 'internal\ncolumn_classes = { plain = ["support_email"] }',
    },
    more='[column_classes]\npersonal = ["*email"]\ncontact = ["phone"]\npay = ["salary"]\n',
)
RULES = """
@id("personal") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource is Column)
when { principal.kind == "agent" && resource.column_class == "personal" };

@id("contact") @mode("restrict") @reason("masked") @obliges("fixed(class=contact, value=hidden)")
forbid(principal, action == Action::"materialize", resource is Asset) when { principal.kind == "agent" };

@id("pay") @mode("defer") @reason("pay") @needs("approval(class=data-steward)")
forbid(principal, action == Action::"include", resource is Column)
when { principal.kind == "agent" && resource.column_class == "pay" }
unless { context.approvals.contains("data-steward") };

@id("staff") @mode("defer") @reason("staff") @needs("approval(class=officer)")
forbid(principal, action == Action::"materialize", resource in DataClass::"staff")
when { principal.kind == "agent" } unless { context.approvals.contains("officer") };
"""
PERSONAL_RULE = RULES.partition("\n\n")[0]


@pytest.fixture(scope="module")
def member():
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], POLICY, RULES)
        yield member


@pytest.fixture(scope="module")
def agent(member):
    return create_agent(member)


def list_names(response):
    assert response["outcome"] in ("execute", "restrict"), response
    return [column["name"] for column in response["columns"]]


def count_nested_reasons(response):
    return sum(reason["code"] == "column_not_restrictable" for reason in response["because"])


def test_columns_with_protected_names_are_withheld_and_explained(member, agent):
    protected_columns = {
        "buyer": [{"id": 1, "email": SECRET}],
        "wildcard": [[{"deep": {"Contact_EMAIL": SECRET}}]],
        "keys": pa.array([[(f"{SECRET} email", 1)]], pa.map_(pa.string(), pa.int8())),
        "masked": [json.dumps({"phone": SECRET})],
        "deferred": [{"salary": SECRET}],
    }
    allowed = {
        "id": [1],
        "item": [{"sku": "a", "support_email": "b", "passport": "c"}],
        "doc": ['{"a": "email"}'],
    }
    write_asset_version(member, "orders", allowed | protected_columns)

    response = agent.call_tool("query", sql="FROM orders")
    failed = agent.call_tool("query", sql="SELECT buyer.email FROM orders")
    result = agent.call_tool("make", sql="SELECT * EXCLUDE (item) FROM orders", asset="drafts/orders")
    (listed,) = agent.call_tool("assets", containing="orders", after="drafts/orders")["tables"]

    assert list_names(response) == list_names(listed) == list(allowed)
    assert count_nested_reasons(response) == count_nested_reasons(result) == len(protected_columns)
    assert (failed["code"], "'buyer'" in failed["hint"]) == ("sql_wrong", True)
    assert list_names(result) == ["id", "doc"]
    assert SECRET not in json.dumps([response, failed, result, listed])
    for file in [
        *(member.home / "extracts").rglob("*.parquet"),
        *(member.home / "results").rglob("*.parquet"),
    ]:
        assert SECRET not in str(pq.read_table(file).to_pylist())


def test_allowed_nested_columns_pass_through_a_restricted_permit(member, agent):
    tags = pa.ListArray.from_arrays([0, 1], pa.array(["x"]).dictionary_encode())
    json_column = pa.array(['{"a": [1, 2.50]}'], pa.json_())
    write_asset_version(
        member, "carts", {"email": [SECRET], "item": [{"n": 2}], "tags": tags, "doc": json_column}
    )

    assert agent.query_rows("SELECT item.n, tags[1], doc FROM carts") == [(2, "x", '{"a": [1, 2.50]}')]
    assert agent.call_tool("query", sql="SELECT email FROM carts")["hint"]
    assert not agent.call_tool("query", sql="SELECT item + 1 FROM carts")["hint"]


def test_a_name_keeps_the_class_that_it_has_upstream(member, agent):
    write_asset_version(member, "raw/people", {"id": [1], "passport": [SECRET]})
    packed_columns = {"id": [1], "person": [{"passport": SECRET}]}
    write_asset_version(member, "packed", packed_columns, "raw/people")
    write_asset_version(member, "copied", packed_columns, "packed")

    assert list_names(agent.call_tool("query", sql="FROM copied")) == ["id"]


def test_an_approval_covers_only_names_that_need_nothing_else(member, agent):
    columns = {"team": [{"size": 3}], "lead": [{"email": SECRET}], "terms": [{"salary": 1}]}
    write_asset_version(member, "hr/teams", columns)
    request = agent.call_tool("query", sql="FROM hr.teams")["request"]
    create_officer(member).approve(agent.list_tool_calls()[0]["intents"][0])

    assert list_names(agent.call_tool("wait", request=request, seconds=20)) == ["team"]


def test_many_keys_are_all_checked(member, agent):
    keys = {f"key{number:04}a": 1 for number in range(9_000)}
    documents = {
        "wide": keys,
        "last": keys | {"zz_email": 1},
        "long": {"é" * 4_000: 1},
        "odd": {"\0\n\ud800": 1},
    }
    write_asset_version(member, "wide", {name: [json.dumps(value)] for name, value in documents.items()})

    assert list_names(agent.call_tool("query", sql="FROM wide")) == ["wide", "long", "odd"]


def test_a_table_with_only_withheld_columns_is_an_error(member, agent):
    write_asset_version(member, "only", {"buyer": [{"email": SECRET}]})

    assert agent.call_tool("query", sql='FROM "only"')["code"] == "columns_none_permitted"


def test_a_later_partition_and_a_policy_change_apply_to_an_unrestricted_permit():
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], POLICY, PERSONAL_RULE)
        agent = create_agent(member)
        for key, name in (("a", "id"), ("b", "email"), ("c", "id")):
            columns = {"n": [1], "doc": [json.dumps({name: 1})], "user": [{"phone": SECRET}]}
            write_asset_version(member, "events", columns, partition=key)

        before = agent.call_tool("query", sql="FROM events")
        harness.change_policy(
            "own",
            [member],
            POLICY.replace('["*email"]', '["*email", "phone"]').replace('contact = ["phone"]', ""),
            PERSONAL_RULE,
        )
        after = agent.call_tool("query", sql="FROM events")

        assert (before["outcome"], list_names(before), len(before["rows"])) == ("restrict", ["n", "user"], 3)
        assert list_names(after) == ["n"]


def test_a_rule_that_starts_to_apply_is_checked_against_a_cached_extract():
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], POLICY, PERSONAL_RULE)
        agent = create_agent(member)
        write_asset_version(member, "events", {"n": [1], "user": [{"phone": SECRET}]})
        assert list_names(agent.call_tool("query", sql="FROM events")) == ["n", "user"]
        harness.change_policy("own", [member], POLICY, PERSONAL_RULE.replace('== "personal"', '== "contact"'))
        assert list_names(agent.call_tool("query", sql="FROM events")) == ["n"]


def test_a_sealed_table_is_checked():
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], f'sealed = ["internal"]\n{POLICY}', PERSONAL_RULE)
        back_up_node(member)
        store = comity.Files(member.home / "data")
        with comity.step(outputs=[comity.Asset("orders")], store=store, home=member.home) as step:
            step.write("orders", pa.table({"item": [{"n": 1}], "buyer": [{"email": SECRET}]}))

        assert not (member.home / "data/orders.parquet").read_bytes().startswith(b"PAR1")
        assert list_names(create_agent(member).call_tool("query", sql="FROM orders")) == ["item"]


def test_the_rules_of_every_coalition_apply():
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], POLICY, PERSONAL_RULE)
        harness.create_coalition(
            "study", [member], POLICY, PERSONAL_RULE.replace('== "personal"', '== "contact"')
        )
        agent = CredentialHolder.create(member, "agent")
        for coalition in ("own", "study"):
            agent.issue_credential("--read", "**", "--coalition", coalition)
        write_asset_version(member, "both", {"a": [{"email": 1}], "b": [{"phone": 1}], "c": [{"n": 1}]})

        assert list_names(agent.call_tool("query", sql='FROM "both"')) == ["c"]

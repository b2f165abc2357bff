"""Tests that an approval covers what the approver was shown, and that a draft is no way around its sources' rules."""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from agents import CredentialHolder, create_agent, create_officer, create_query_member, write_asset_version
from comity.attestation.state_machines.voter import SendDecline, Voter
from comity.node.store.agent_requests import AgentRequestStore
from overview_data import fetch_overview, start_web_ui
from study_coalitions import (
    StudyHarness,
    StudyMember,
    build_policy_toml,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = [pytest.mark.slow_file, pytest.mark.xdist_group("agent-declines")]

ENTRIES = {"*/hr/**": "staff", "*/board/**": "board", "*/keyed": "keyed", "*/**": "internal"}
APPROVAL = """
@id("{0}-{1}") @mode("defer") @reason("not_approved") @needs("approval(class={1})")
forbid(principal, action == Action::"materialize", resource in DataClass::"{0}")
when {{ principal.kind == "agent" }} unless {{ context.approvals.contains("{1}") }};
"""
RULES = (
    APPROVAL.format("staff", "officer")
    + APPROVAL.format("board", "officer")
    + APPROVAL.format("board", "data-steward")
    + """
@id("personal") @mode("restrict") @reason("personal") forbid(principal, action == Action::"include", resource is Column)
when { principal.kind == "agent" && resource.column_class == "personal" };
@id("keyed") @mode("restrict") @reason("keyed") @obliges("pseudonym(columns=id)")
forbid(principal, action == Action::"materialize", resource in DataClass::"keyed") when { principal.kind == "agent" };
"""
)
REFUSAL = """
@id("no") @mode("refuse") @reason("no_agents")
forbid(principal, action == Action::"materialize", resource is Asset) when { principal.kind == "agent" };
"""
_NUMBERS = itertools.count()


@dataclass
class Clinic:
    harness: StudyHarness
    member: StudyMember
    first: CredentialHolder
    second: CredentialHolder

    def write_table(self, folder: str = "hr") -> str:
        name = f"{folder}/t{next(_NUMBERS)}"
        write_asset_version(self.member, name, {"pay": [5, 7]})
        return f'"{name}"'

    def change_policy(self, entries: dict[str, str], rules: str = "") -> None:
        self.harness.change_policy("own", [self.member], build_policy_toml(entries | ENTRIES), RULES + rules)

    def list_waiting(self) -> dict[str, Any]:
        return {row["intent"]: row for row in self.member.comity("waiting")}

    def list_blocked_runs(self, folder: Path) -> set[str]:
        self.member.comity("audit", "--out", folder)
        rows = map(json.loads, (folder / "decisions.jsonl").read_text().splitlines())
        return {row["run"] for row in rows if row["status"] == "blocked"}


@pytest.fixture(scope="module")
def clinic() -> Iterator[Clinic]:
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], build_policy_toml(ENTRIES), RULES)
        yield Clinic(harness, member, create_officer(member), create_officer(member))


def submit_deferred_query(agent: CredentialHolder, sql: str) -> tuple[str, str]:
    """Submit a query that must be deferred, and return the IDs of its request and intent."""
    response = agent.call_tool("query", sql=sql)
    assert response["outcome"] == "defer", response
    return response["request"], agent.list_tool_calls()[0]["intents"][0]


def open_table(agent: CredentialHolder, approver: CredentialHolder, table: str) -> tuple[str, str]:
    request, intent = submit_deferred_query(agent, f"SELECT count(*) FROM {table}")
    approver.approve(intent)
    assert agent.call_tool("wait", request=request)["rows"] == [[2]]
    return request, intent


def test_declined_sql_returns_no_rows_until_it_is_approved_itself(clinic: Clinic) -> None:
    agent = create_agent(clinic.member)
    table = clinic.write_table()
    request, intent = submit_deferred_query(agent, f"FROM {table}")
    clinic.first.approve(intent, "--decline", "no salaries")
    _, other = submit_deferred_query(agent, f"SELECT count(*) FROM {table}")
    for details in (clinic.list_waiting()[other], clinic.member.comity("intent", "show", other)):
        facts = {fact["label"]: str(fact["lines"]) for fact in details["facts"]}
        assert "no salaries" in facts["Earlier declines"]
        assert "Any query" in facts["An approval covers"]
    assert "no salaries" in clinic.member.run_for_output("waiting").partition(other)[2]
    open_table(agent, clinic.second, table)
    clinic.harness.restart(clinic.member)
    assert agent.query_rows(f"SELECT max(pay) FROM {table}") == [(7,)]
    assert agent.call_tool("wait", request=request, seconds=0)["outcome"] == "defer"
    assert agent.call_tool("make", sql=f"FROM {table}", asset="drafts/declined")["outcome"] == "defer"
    clinic.second.approve(intent)
    wait_until_truthy(lambda: intent not in clinic.list_waiting())
    assert agent.call_tool("wait", request=request)["rows"] == [[5], [7]]


def test_decline_outlives_its_intent_and_table_version_until_withdrawn(clinic: Clinic) -> None:
    agent = create_agent(clinic.member)
    table = clinic.write_table()
    _, intent = submit_deferred_query(agent, f"FROM {table}")
    clinic.first.approve(intent, "--decline", "no")
    clinic.member.comity("intent", "withdraw", intent)
    write_asset_version(clinic.member, table.strip('"'), {"pay": [1, 2]})
    clinic.member.comity("agent", "suspend", agent.name)
    successor = create_agent(clinic.member)
    open_table(successor, clinic.second, table)
    submit_deferred_query(successor, f"FROM {table}")
    clinic.first.approve(intent, "--withdraw")
    assert successor.query_rows(f"FROM {table}") == [(1,), (2,)]


def test_request_served_under_another_permit_is_neither_waiting_nor_blocked(
    clinic: Clinic, tmp_path: Path
) -> None:
    agent = create_agent(clinic.member)
    table = clinic.write_table()
    request, intent = submit_deferred_query(agent, f"FROM {table}")
    open_table(agent, clinic.second, table)
    assert agent.call_tool("wait", request=request)["rows"] == [[5], [7]]
    assert intent not in clinic.list_waiting()
    clinic.first.approve(intent, "--decline", "too late")
    submit_deferred_query(agent, f"FROM {table}")
    assert request not in clinic.list_blocked_runs(tmp_path / "report")
    rows = map(json.loads, (tmp_path / "report/decisions.jsonl").read_text().splitlines())
    (row,) = (row for row in rows if (row["record"], row["outcome"]) == (intent, "withdrawn"))
    assert "served under another permit" in row["text"]
    for target in (request, intent):
        output = clinic.member.run_for_output("why", target)
        assert "served under another permit" in output.splitlines()[0]
        assert "rerun" not in output


@pytest.mark.parametrize("change", ["withdrawal", "refusal"])
def test_served_request_is_not_put_to_a_vote_that_would_block_it(
    clinic: Clinic, tmp_path: Path, change: str
) -> None:
    agent = create_agent(clinic.member)
    table = clinic.write_table()
    request, intent = open_table(agent, clinic.first, table)
    if change == "withdrawal":
        clinic.first.approve(intent, "--withdraw")
    else:
        clinic.change_policy(
            {},
            REFUSAL,
        )
    response = agent.call_tool("query", sql=f"SELECT count(*) FROM {table}")
    blocked_runs = clinic.list_blocked_runs(tmp_path / "report")
    assert intent not in clinic.list_waiting()
    clinic.change_policy({"*/unused": f"internal_{change}"})
    assert response["outcome"] == ("defer" if change == "withdrawal" else "refuse")
    assert (response["request"] in blocked_runs, request in blocked_runs) == (True, False)


def test_reused_extract_reports_only_the_statements_own_tables(clinic: Clinic) -> None:
    agent = create_agent(clinic.member)
    orders = clinic.write_table("plain")
    customers = "plain/customers"
    write_asset_version(clinic.member, customers, {"email": ["a@example.org"], "ward": ["north"]})
    clinic.change_policy({f"*/{customers}": 'internal\ncolumn_classes = { personal = ["email"] }'})
    joined = agent.call_tool("query", sql=f'FROM {orders}, "{customers}"')
    restricted = agent.call_tool("query", sql=f'FROM "{customers}"')
    assert (restricted["outcome"], restricted["because"]) == ("restrict", joined["because"])
    counted = agent.call_tool("query", sql=f"SELECT count(*) FROM {orders}")
    assert len({call["intents"][0] for call in agent.list_tool_calls()}) == 1
    explanation = agent.call_tool("why", request=counted["request"])
    make_response = agent.call_tool("make", sql=f"FROM {orders}", asset="drafts/orders")
    for response in (counted, explanation, make_response):
        assert (response["outcome"], response["because"]) == ("execute", [])


def test_overview_lists_the_columns_and_approvers_of_an_agents_query(clinic: Clinic) -> None:
    columns = {"id": ["a", "b"], "email": ["a@x.example", "b@x.example"], "pay": [5, 7]}
    clinic.change_policy({"*/hr/people": 'staff\ncolumns = { email = "personal" }'})
    write_asset_version(clinic.member, "hr/people", columns)
    write_asset_version(clinic.member, "keyed", columns)
    agent = create_agent(clinic.member)
    _, intent = open_table(agent, clinic.first, '"hr/people"')
    assert agent.call_tool("query", sql="SELECT count(*) FROM keyed")["rows"] == [[2]]
    start_web_ui(clinic.harness, clinic.member)
    rows = {row["asset"].partition("/")[2]: row for row in fetch_overview(clinic.member)["left"]}
    (approval,) = clinic.member.comity("intent", "show", intent)["approvals"]
    people = rows["hr/people"]
    keyed_row = rows["keyed"]
    assert (people["how"], people["columns"], people["classed"]) == ("agent", 2, {})
    assert people["allowed"][0]["policies"][0]["approved_by"] == [approval["by"]]
    assert (keyed_row["columns"], list(keyed_row["replaced"])) == (3, ["id"])


def test_first_of_two_approvals_counts(clinic: Clinic) -> None:
    agent = create_agent(clinic.member)
    request, intent = submit_deferred_query(agent, f"FROM {clinic.write_table('board')}")
    clinic.first.approve(intent)
    wait_until_truthy(lambda: len(clinic.list_waiting()[intent]["needs"]) == 1)
    assert [row["why"] for row in clinic.member.comity("intent", "show", intent)["approvals"]] == [""]
    create_officer(clinic.member, "--class", "data-steward").approve(intent)
    assert agent.call_tool("wait", request=request)["rows"] == [[5], [7]]


def test_draft_needs_the_approval_of_its_source(clinic: Clinic) -> None:
    agent = create_agent(clinic.member)
    table = clinic.write_table()
    open_table(agent, clinic.first, table)
    assert agent.call_tool("make", sql=f"FROM {table}", asset="drafts/pay")["rows_made"] == 2
    for tool, more in (("query", {}), ("explain", {}), ("make", {"asset": "drafts/again"})):
        response = agent.call_tool(tool, sql="FROM drafts.pay", **more)
        assert response["code"] == "source_restricted"
    assert "drafts/pay" not in agent.call_tool("assets", names_only=True)["names"]
    outsider_response = create_agent(clinic.member, "--read", "drafts/**").call_tool(
        "query", sql="FROM drafts.pay"
    )
    assert (
        outsider_response["code"],
        "hr/" in str(outsider_response),
        "staff" in str(outsider_response),
    ) == (
        "source_restricted",
        False,
        False,
    )
    clinic.change_policy(dict(re.findall(r'pattern = "(.*)"\ndata_class = "(.*)"', response["hint"])))
    open_table(agent, clinic.first, "drafts.pay")
    assert "drafts/pay" in agent.call_tool("assets", names_only=True)["names"]


def test_sources_are_checked_transitively_despite_a_cached_extract(clinic: Clinic) -> None:
    agent = create_agent(clinic.member)
    table = clinic.write_table("open")
    agent.call_tool("make", sql=f"FROM {table}", asset="drafts/one")
    agent.call_tool("make", sql="FROM drafts.one", asset="drafts/two")
    assert agent.query_rows("FROM drafts.two") == [(5,), (7,)]
    agent.call_tool("make", sql="SELECT 1 AS pay", asset="drafts/one")
    clinic.change_policy({"*/open/**": "staff"})
    assert agent.call_tool("query", sql="FROM drafts.two")["code"] == "source_restricted"
    assert agent.query_rows("FROM drafts.one") == [(1,)]


@pytest.mark.parametrize("has_lineage", [True, False])
def test_renamed_column_is_protected_once_its_source_is_classified(
    clinic: Clinic, monkeypatch: pytest.MonkeyPatch, *, has_lineage: bool
) -> None:
    agent = create_agent(clinic.member)
    name = f"people{next(_NUMBERS)}"
    write_asset_version(clinic.member, name, {"email": ["a@example.org"], "ward": ["north"]})
    agent.call_tool("make", sql=f"SELECT email AS contact, ward FROM {name}", asset=f"drafts/{name}_a")
    agent.call_tool("make", sql=f"SELECT contact AS c FROM drafts.{name}_a", asset=f"drafts/{name}_b")
    agent.call_tool("make", sql=f"SELECT ward AS w FROM drafts.{name}_a", asset=f"drafts/{name}_c")
    if not has_lineage:
        monkeypatch.setattr(AgentRequestStore, "get", lambda *_: None)
    assert agent.query_rows(f"FROM drafts.{name}_b") == [("a@example.org",)]
    entries = {f"*/{name}": 'internal\ncolumn_classes = { personal = ["email"] }'}
    site = clinic.harness.write_policy_files("own", build_policy_toml(entries | ENTRIES), RULES)
    output = clinic.member.run_for_output(
        "policy", "publish", site / "policy.toml", "--out", site / "next.toml", "--accept-loss"
    )
    clinic.member.comity("coalition", "join", site / "next.toml")
    for suffix in "abc":
        is_affected = suffix != "c" or not has_lineage
        assert (f"drafts/{name}_{suffix}" in output) == is_affected
        response = agent.call_tool("query", sql=f"FROM drafts.{name}_{suffix}")
        assert response["code"] == ("source_restricted" if is_affected else "")
    agent.call_tool("make", sql=f"FROM {name}", asset=f"drafts/{name}_a")
    assert agent.query_rows(f"FROM drafts.{name}_a") == [("north",)]


def test_draft_of_pseudonyms_stays_readable(clinic: Clinic) -> None:
    agent = create_agent(clinic.member)
    write_asset_version(clinic.member, "keyed", {"id": ["p1"]})
    agent.call_tool("make", sql="SELECT id AS person FROM keyed", asset="drafts/keyed")
    assert agent.query_rows("FROM drafts.keyed") == agent.query_rows("FROM keyed")


def test_cookbook_review_rule_defers_writes_but_not_queries(clinic: Clinic) -> None:
    page = (Path(__file__).parents[3] / "docs/rules.md").read_text()
    agent = create_agent(clinic.member)
    table = clinic.write_table("plain")
    clinic.change_policy({}, re.findall(r'(@id\("agents-code"\).*?)```', page, re.DOTALL)[0])
    outcomes = [agent.call_tool("query", sql=f"FROM {table}")["outcome"]]
    assets = ("drafts/x", "drafts/_extracts/x")
    outcomes += [agent.call_tool("make", sql=f"FROM {table}", asset=asset)["outcome"] for asset in assets]
    clinic.change_policy({})
    assert outcomes == ["execute", "defer", "defer"]


def test_query_waits_for_a_vote_that_a_policy_change_delays(
    clinic: Clinic, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = create_agent(clinic.member)
    table = clinic.write_table("plain")

    def decline_once(_: Voter, vote_request: Any) -> SendDecline:
        monkeypatch.undo()
        return SendDecline(vote_request.id, "epoch_changing")

    monkeypatch.setattr(Voter, "_build_context_or_decline", decline_once)
    assert agent.query_rows(f"FROM {table}") == [(5,), (7,)]


def test_partners_decline_applies_to_a_query_that_spans_two_coalitions() -> None:
    with run_study_harness() as harness:
        member = create_query_member(harness)
        partner = harness.member("institute.example")
        harness.create_coalition(
            "own", [member], build_policy_toml({"*/notes": "internal", "*/drafts/**": "internal"})
        )
        rule = APPROVAL.format("staff", "officer")
        harness.create_coalition("study", [member, partner], build_policy_toml({"*/hr/**": "staff"}), rule)
        write_asset_version(member, "notes", {"n": [1]})
        for day in "ab":
            write_asset_version(member, "hr/pay", {"pay": [5]}, partition=day)
        agent = CredentialHolder.create(member, "agent")
        approver = create_officer(partner)
        for coalition in ("own", "study"):
            agent.issue_credential("--read", "**", "--coalition", coalition)

        def respond(sql: str, *options: str) -> str:
            request, _ = submit_deferred_query(agent, sql)
            (row,) = wait_until_truthy(
                lambda: [row for row in partner.comity("waiting") if not row["causes"][1:]]
            )
            assert ("no salaries" in str(row["facts"])) == (not options)
            approver.approve(row["intent"], *options)
            return request

        declined = respond("SELECT pay FROM hr.pay, notes", "--decline", "no salaries")
        approved = respond("SELECT count(*) FROM hr.pay, notes")
        assert agent.call_tool("wait", request=approved)["rows"] == [[2]]
        assert agent.call_tool("wait", request=declined, seconds=0)["outcome"] == "defer"

"""Tests that an agent's owner can monitor, limit, suspend, resume, and narrow the agent in all coalitions."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from agents import (
    PATIENTS,
    POLICY,
    RULES,
    CredentialHolder,
    create_agent,
    create_officer,
    create_query_member,
    write_asset_version,
)
from comity.node.client import NodeError
from comity.protocol.decision_inputs.extracts import SqlStatement
from comity.protocol.serialization.toml_values import format_utc_timestamp
from study_coalitions import (
    StudyHarness,
    StudyMember,
    build_policy_toml,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = [pytest.mark.slow_file, pytest.mark.xdist_group("agent-owner")]

STUDY = build_policy_toml({"*/released": "shared", "*/pooled": "shared"})
APPROVED = """
@id("asked") @mode("defer") @reason("asked") @needs("approval(class=officer)")
forbid(principal, action == Action::"materialize", resource is Asset)
when { principal.kind == "agent" && context.input_owners.contains("institute.example") }
unless { context.approvals.contains("officer") };
"""
SLOW = "SELECT sum(hash(range) % 7 * age) AS total FROM patients, range(20000000)"


@dataclass
class Clinic:
    """A clinic with rules of its own, in a study with an institute. Its lead may delegate in both."""

    harness: StudyHarness
    member: StudyMember
    institute: StudyMember
    leads: dict[str, CredentialHolder]

    @property
    def key(self) -> tuple[object, ...]:
        return "--key", self.leads["own"].key

    def agent(self, *options: object, coalitions: tuple[str, ...] = ("own", "study")) -> CredentialHolder:
        holder = CredentialHolder.create(self.member, "agent")
        for name in coalitions:
            holder.issue_credential(
                *(options or ("--read", "**", "--asset", "drafts/**")), delegator=self.leads[name]
            )
        return holder

    def read_partner_state(self, agent: CredentialHolder) -> str:
        return self.institute.comity("agent", "show", agent.name)["state"]


@pytest.fixture(scope="module")
def clinic() -> Iterator[Clinic]:
    with run_study_harness() as harness:
        member = create_query_member(harness)
        institute = harness.member("institute.example")
        harness.create_coalition("own", [member], POLICY.replace('"*/**"', '"*/notes"'), RULES)
        harness.create_coalition("study", [member, institute], STUDY, APPROVED)
        write_asset_version(member, "patients", PATIENTS)
        write_asset_version(member, "notes", {"note": ["a"]})
        write_asset_version(member, "released", {"n": [6]})
        copy = write_asset_version(institute, "pooled", {"total": [12]})
        exchange = member.home / "data/institute.example"
        exchange.mkdir()
        (exchange / copy.name).write_bytes(copy.read_bytes())
        lead = CredentialHolder.create(member, "person")
        leads = {
            name: CredentialHolder(member, lead.name, lead.key).issue_credential(
                "--delegations", 2, "--coalition", name
            )
            for name in ("own", "study")
        }
        yield Clinic(harness, member, institute, leads)


def test_suspension_applies_in_all_coalitions_and_stops_running_calls(clinic: Clinic) -> None:
    agent = clinic.agent()
    assert agent.query_rows("SELECT n, count(*) FROM released, patients GROUP BY 1") == [(6, 6)]
    starts = len(clinic.member.list_records("own", "start"))
    with ThreadPoolExecutor() as pool:
        make_future = pool.submit(agent.call_tool, "make", sql=SLOW, asset="drafts/slow")
        wait_until_truthy(lambda: len(clinic.member.list_records("own", "start")) > starts)
        query_future = pool.submit(agent.call_tool, "query", sql="SELECT age FROM patients")
        wait_until_truthy(lambda: agent.list_tool_calls()[0]["tool"] == "query")
        result = clinic.member.comity("agent", "suspend", agent.name.partition("/")[2])
    assert {suspension["coalition"]: suspension["acknowledged"] for suspension in result["suspensions"]} == {
        "own": ["clinic.example"],
        "study": ["clinic.example", "institute.example"],
    }
    assert clinic.read_partner_state(agent) == "suspended"
    for command_result in (make_future.result(), query_future.result(), agent.call_tool("assets")):
        assert (command_result["code"], command_result.get("rows", [])) == ("agent_suspended", [])
    assert not list((clinic.member.home / "results").rglob("*slow*"))
    assert not clinic.member.comity("agent", "suspend", agent.name)["suspensions"]

    assert "Pass the delegator's key with --key" in clinic.member.run_for_output(
        "agent", "resume", agent.name, status=2
    )
    resumed_credentials = clinic.member.comity("agent", "resume", agent.name, *clinic.key)["credentials"]
    assert [credential["delegators"] for credential in resumed_credentials] == [
        [f"spiffe://clinic.example/{clinic.leads['own'].name}"]
    ] * 2
    assert agent.query_rows("FROM released") == [(6,)]
    assert "is not suspended" in clinic.member.run_for_output(
        "agent", "resume", agent.name, *clinic.key, status=2
    )
    output = clinic.member.run_for_output("agent", "show", agent.name)
    for fragment in (
        "delegated by person/",
        "can read */**; can materialize drafts/**",
        f"sql     | {SLOW}",
        "returned 1 row",
        "agent_suspended",
    ):
        assert fragment in output


def test_narrowing_can_only_remove_permissions(clinic: Clinic) -> None:
    reads = ("--read", "patients", "--read", "notes")
    agent = clinic.agent(*reads, "--asset", "drafts/**", "--max-rows", 4, coalitions=("own",))
    agent.issue_credential("--read", "clinic.example/**", "--max-rows", 4, delegator=clinic.leads["study"])
    narrow_arguments = ("agent", "narrow", agent.name, *clinic.key)
    for wider_options in (
        ("--read", "institute.example/pooled"),
        ("--asset", "patients"),
        ("--max-rows", 5),
    ):
        assert "exceed the current permissions" in clinic.member.run_for_output(
            *narrow_arguments, *wider_options, status=2
        )
    assert "Specify at least one restriction" in clinic.member.run_for_output(*narrow_arguments, status=2)
    output = clinic.member.run_for_output(
        *narrow_arguments, "--read", "patients", "--read", "*/released", "--read-only", "--max-rows", 2
    )
    # Partners do not learn the name of an internal asset.
    assert "New permissions in own: can read patients; can materialize nothing" in output
    assert "New permissions in study: can read released; can materialize nothing" in output
    assert "In study, acknowledged by clinic.example, institute.example (all members)" in output
    assert agent.call_tool("query", sql="FROM notes")["code"] == "table_unknown"
    assert agent.call_tool("make", sql="FROM patients", asset="drafts/a")["code"] == "asset_wrong"
    result = agent.call_tool("query", sql="FROM patients", rows=100)
    assert (len(result["rows"]), result["cut"]) == (2, True)
    # The voters refuse the wider credential, too, whichever program asks under it.
    assert "credential_revoked" in {
        cause.code for cause in clinic.member.step("released", credential=agent.credential).causes
    }


@pytest.mark.quick
def test_narrow_rejects_read_limit_overridden_by_asset_pattern(clinic: Clinic) -> None:
    agent = clinic.agent("--asset", "**", coalitions=("own",))
    arguments = ("agent", "narrow", agent.name, *clinic.key, "--read", "notes")
    assert "--read would have no effect" in clinic.member.run_for_output(*arguments, status=2)
    (new,) = clinic.member.comity(*arguments, "--asset", "drafts/**")["credentials"]
    assert (new["reads"], new["makes"]) == (["clinic.example/notes"], ["clinic.example/drafts/**"])


def test_delegate_requests_count_toward_delegator_quota(clinic: Clinic) -> None:
    agent = clinic.agent("--read", "notes", "--requests-per-day", 3, "--delegations", 1, coalitions=("own",))
    below = create_agent(clinic.member, "--read", "notes", "--requests-per-day", 100, delegator=agent)
    # A failed query counts, too. This one needs no runner.
    assert agent.call_tool("make", sql="SELECT 1", asset="patients")["code"] == "asset_wrong"
    assert below.query_rows("FROM notes") == [("a",)]
    clinic.harness.restart(clinic.member)
    clinic.harness.wait_until_connected(clinic.member, "study")
    assert below.call_tool("assets")["requests_left"] == 1
    assert below.call_tool("make", sql="SELECT 1", asset="patients")["code"] == "asset_wrong"
    assert [holder.call_tool("query", sql="FROM notes")["code"] for holder in (agent, below)] == [
        "requests_used"
    ] * 2
    clinic.member.comity("agent", "narrow", agent.name, *clinic.key, "--days", 1)
    assert agent.call_tool("query", sql="FROM notes")["code"] == "requests_used"
    assert below.call_tool("assets")["code"] == "agent_suspended"
    clinic.member.comity("agent", "resume", below.name, "--key", agent.key)
    assert below.call_tool("assets")["outcome"] == "done"


def test_timed_suspension_expires_without_restoring_replaced_credential(clinic: Clinic) -> None:
    first_agent, second_agent = (clinic.agent(coalitions=("own",)) for _ in range(2))
    assert "is in the past" in clinic.member.run_for_output(
        "agent", "suspend", first_agent.name, "--until", "2020-01-01", status=2
    )
    soon, later = (format_utc_timestamp(int(time.time()) + seconds) for seconds in (5, 3_600))
    (suspension,) = clinic.member.comity("agent", "suspend", first_agent.name, "--until", soon, *clinic.key)[
        "suspensions"
    ]
    assert format_utc_timestamp(suspension["until"]) == soon
    clinic.member.comity("agent", "suspend", second_agent.name, "--until", later)
    assert later in second_agent.call_tool("assets")["message"]
    clinic.member.comity("agent", "resume", second_agent.name, *clinic.key, "--read", "notes")
    wait_until_truthy(lambda: first_agent.call_tool("assets")["outcome"] == "done")
    # The wider credential does not come back beside the narrower one.
    credentials = clinic.member.comity("agent", "show", second_agent.name)["credentials"]
    assert [(credential["state"], credential["suspended_until"]) for credential in credentials] == [
        ("in force", 0),
        ("suspended", 0),
    ]


def test_partner_sees_sql_only_when_needed_for_approval(
    clinic: Clinic, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent = clinic.agent()
    approver = create_officer(clinic.institute)

    def query_and_show_at_partner(sql: str) -> tuple[dict, dict]:
        result = agent.call_tool("query", sql=sql)
        return result, clinic.institute.comity("intent", "show", agent.list_tool_calls()[0]["intents"][0])

    assert "statement" not in query_and_show_at_partner("FROM released")[1]
    result, partner_view = query_and_show_at_partner(
        """SELECT 'hidden', total FROM "institute.example".pooled, notes"""
    )
    assert (result["outcome"], "statement" in partner_view) == ("defer", False)
    sql = """SELECT 'wanted', total FROM "institute.example/pooled" """
    result, partner_view = query_and_show_at_partner(sql)
    assert partner_view["statement"]["text"] == sql
    with monkeypatch.context() as patch:
        other = SqlStatement(bytes.fromhex(partner_view["statement"]["salt"]), "SELECT 1")
        patch.setattr("comity.node.core.peer_requests.get_agent_sql_for_peer", lambda *_: other)
        assert "statement" not in clinic.institute.comity("intent", "show", partner_view["intent"])
    approver.approve(partner_view["intent"])
    assert agent.call_tool("wait", request=result["request"])["rows"] == [[{"cell": "wanted"}, 12]]
    stored = b"".join(path.read_bytes() for path in clinic.institute.home.rglob("*") if path.is_file())
    assert b"institute.example/pooled" in stored
    assert not any(word in stored for word in (b"'wanted'", b"'hidden'", b"example/notes"))
    assert "belongs to a partner" in clinic.institute.run_for_output("agent", "suspend", agent.name, status=2)


@pytest.mark.quick
def test_extract_cannot_be_recorded_as_version(clinic: Clinic) -> None:
    with pytest.raises(NodeError, match="cannot be recorded as a version"):
        clinic.member.materialize("_extracts/clinic.example/notes", "patients")


def test_suspend_all_takes_effect_while_partner_is_down(clinic: Clinic) -> None:
    agent = clinic.agent()
    direct_agent = create_agent(clinic.member, "--read", "notes", "--coalition", "own")
    clinic.institute.stop()
    try:
        output = clinic.member.run_for_output("agent", "suspend", "--all", *clinic.key, "--wait", 1, status=1)
        assert "waiting for institute.example. A quorum has not acknowledged the change yet" in output
        assert [holder.call_tool("assets")["code"] for holder in (agent, direct_agent)] == [
            "agent_suspended",
            "",
        ]
        clinic.member.comity("agent", "suspend", "--all")
        assert {row["state"] for row in clinic.member.comity("agent", "list")} == {"suspended"}
    finally:
        clinic.harness.start(clinic.institute)
    wait_until_truthy(
        lambda: (
            agent.name in clinic.institute.run_for_output("agent", "list")
            and clinic.read_partner_state(agent) == "suspended"
        )
    )

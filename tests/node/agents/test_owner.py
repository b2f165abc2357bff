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

    here: StudyHarness
    member: StudyMember
    institute: StudyMember
    leads: dict[str, CredentialHolder]

    @property
    def key(self) -> tuple[object, ...]:
        return "--key", self.leads["own"].key

    def agent(self, *options: object, coalitions: tuple[str, ...] = ("own", "study")) -> CredentialHolder:
        made = CredentialHolder.create(self.member, "agent")
        for name in coalitions:
            made.issue_credential(
                *(options or ("--read", "**", "--asset", "drafts/**")), under=self.leads[name]
            )
        return made

    def state_at_partner(self, one: CredentialHolder) -> str:
        return self.institute.comity("agent", "show", one.name)["state"]


@pytest.fixture(scope="module")
def clinic() -> Iterator[Clinic]:
    with run_study_harness() as here:
        member = create_query_member(here)
        institute = here.member("institute.example")
        here.create_coalition("own", [member], POLICY.replace('"*/**"', '"*/notes"'), RULES)
        here.create_coalition("study", [member, institute], STUDY, APPROVED)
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
        yield Clinic(here, member, institute, leads)


def test_suspension_applies_in_all_coalitions_and_stops_running_calls(clinic: Clinic) -> None:
    one = clinic.agent()
    assert one.query_rows("SELECT n, count(*) FROM released, patients GROUP BY 1") == [(6, 6)]
    starts = len(clinic.member.list_records("own", "start"))
    with ThreadPoolExecutor() as pool:
        making = pool.submit(one.call_tool, "make", sql=SLOW, asset="drafts/slow")
        wait_until_truthy(lambda: len(clinic.member.list_records("own", "start")) > starts)
        asking = pool.submit(one.call_tool, "query", sql="SELECT age FROM patients")
        wait_until_truthy(lambda: one.list_tool_calls()[0]["tool"] == "query")
        said = clinic.member.comity("agent", "suspend", one.name.partition("/")[2])
    assert {each["coalition"]: each["acknowledged"] for each in said["suspensions"]} == {
        "own": ["clinic.example"],
        "study": ["clinic.example", "institute.example"],
    }
    assert clinic.state_at_partner(one) == "suspended"
    for answer in (making.result(), asking.result(), one.call_tool("assets")):
        assert (answer["code"], answer.get("rows", [])) == ("agent_suspended", [])
    assert not list((clinic.member.home / "results").rglob("*slow*"))
    assert not clinic.member.comity("agent", "suspend", one.name)["suspensions"]

    assert "Pass the delegator's key with --key" in clinic.member.run_for_output(
        "agent", "resume", one.name, status=2
    )
    resumed = clinic.member.comity("agent", "resume", one.name, *clinic.key)["credentials"]
    assert [each["delegators"] for each in resumed] == [
        [f"spiffe://clinic.example/{clinic.leads['own'].name}"]
    ] * 2
    assert one.query_rows("FROM released") == [(6,)]
    assert "is not suspended" in clinic.member.run_for_output(
        "agent", "resume", one.name, *clinic.key, status=2
    )
    shown = clinic.member.run_for_output("agent", "show", one.name)
    for words in (
        "delegated by person/",
        "can read */**; can materialize drafts/**",
        f"sql     | {SLOW}",
        "returned 1 row",
        "agent_suspended",
    ):
        assert words in shown


def test_narrowing_can_only_remove_permissions(clinic: Clinic) -> None:
    reads = ("--read", "patients", "--read", "notes")
    one = clinic.agent(*reads, "--asset", "drafts/**", "--rows-per-answer", 4, coalitions=("own",))
    one.issue_credential("--read", "clinic.example/**", "--rows-per-answer", 4, under=clinic.leads["study"])
    narrow = ("agent", "narrow", one.name, *clinic.key)
    for wider in (("--read", "institute.example/pooled"), ("--asset", "patients"), ("--rows-per-answer", 5)):
        assert "exceed the current permissions" in clinic.member.run_for_output(*narrow, *wider, status=2)
    assert "Specify at least one restriction" in clinic.member.run_for_output(*narrow, status=2)
    said = clinic.member.run_for_output(
        *narrow, "--read", "patients", "--read", "*/released", "--read-only", "--rows-per-answer", 2
    )
    # Partners do not learn the name of an internal asset.
    assert "New permissions in own: can read patients; can materialize nothing" in said
    assert "New permissions in study: can read released; can materialize nothing" in said
    assert "In study, acknowledged by clinic.example, institute.example (all members)" in said
    assert one.call_tool("query", sql="FROM notes")["code"] == "table_unknown"
    assert one.call_tool("make", sql="FROM patients", asset="drafts/a")["code"] == "asset_wrong"
    answer = one.call_tool("query", sql="FROM patients", rows=100)
    assert (len(answer["rows"]), answer["cut"]) == (2, True)
    # The voters refuse the wider credential, too, whichever program asks under it.
    assert "credential_revoked" in {
        each.code for each in clinic.member.step("released", credential=one.credential).causes
    }


@pytest.mark.quick
def test_narrow_rejects_read_limit_overridden_by_asset_pattern(clinic: Clinic) -> None:
    one = clinic.agent("--asset", "**", coalitions=("own",))
    words = ("agent", "narrow", one.name, *clinic.key, "--read", "notes")
    assert "--read would have no effect" in clinic.member.run_for_output(*words, status=2)
    (new,) = clinic.member.comity(*words, "--asset", "drafts/**")["credentials"]
    assert (new["reads"], new["makes"]) == (["clinic.example/notes"], ["clinic.example/drafts/**"])


def test_delegate_requests_count_toward_delegator_quota(clinic: Clinic) -> None:
    one = clinic.agent("--read", "notes", "--requests-per-day", 3, "--delegations", 1, coalitions=("own",))
    below = create_agent(clinic.member, "--read", "notes", "--requests-per-day", 100, under=one)
    # A failed query counts, too. This one needs no runner.
    assert one.call_tool("make", sql="SELECT 1", asset="patients")["code"] == "asset_wrong"
    assert below.query_rows("FROM notes") == [("a",)]
    clinic.here.restart(clinic.member)
    clinic.here.wait_until_connected(clinic.member, "study")
    assert below.call_tool("assets")["requests_left"] == 1
    assert below.call_tool("make", sql="SELECT 1", asset="patients")["code"] == "asset_wrong"
    assert [each.call_tool("query", sql="FROM notes")["code"] for each in (one, below)] == [
        "requests_used"
    ] * 2
    clinic.member.comity("agent", "narrow", one.name, *clinic.key, "--days", 1)
    assert one.call_tool("query", sql="FROM notes")["code"] == "requests_used"
    assert below.call_tool("assets")["code"] == "agent_suspended"
    clinic.member.comity("agent", "resume", below.name, "--key", one.key)
    assert below.call_tool("assets")["outcome"] == "done"


def test_timed_suspension_expires_without_restoring_replaced_credential(clinic: Clinic) -> None:
    one, two = (clinic.agent(coalitions=("own",)) for _ in range(2))
    assert "is in the past" in clinic.member.run_for_output(
        "agent", "suspend", one.name, "--until", "2020-01-01", status=2
    )
    soon, later = (format_utc_timestamp(int(time.time()) + seconds) for seconds in (5, 3_600))
    (said,) = clinic.member.comity("agent", "suspend", one.name, "--until", soon, *clinic.key)["suspensions"]
    assert format_utc_timestamp(said["until"]) == soon
    clinic.member.comity("agent", "suspend", two.name, "--until", later)
    assert later in two.call_tool("assets")["message"]
    clinic.member.comity("agent", "resume", two.name, *clinic.key, "--read", "notes")
    wait_until_truthy(lambda: one.call_tool("assets")["outcome"] == "done")
    # The wider credential does not come back beside the narrower one.
    shown = clinic.member.comity("agent", "show", two.name)["credentials"]
    assert [(each["state"], each["suspended_until"]) for each in shown] == [("in force", 0), ("suspended", 0)]


def test_partner_sees_sql_only_when_needed_for_approval(
    clinic: Clinic, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = clinic.agent()
    approver = create_officer(clinic.institute)

    def at_partner(sql: str) -> tuple[dict, dict]:
        said = one.call_tool("query", sql=sql)
        return said, clinic.institute.comity("intent", "show", one.list_tool_calls()[0]["intents"][0])

    assert "statement" not in at_partner("FROM released")[1]
    said, shown = at_partner("""SELECT 'hidden', total FROM "institute.example".pooled, notes""")
    assert (said["outcome"], "statement" in shown) == ("defer", False)
    sql = """SELECT 'wanted', total FROM "institute.example/pooled" """
    said, shown = at_partner(sql)
    assert shown["statement"]["text"] == sql
    with monkeypatch.context() as lying:
        other = SqlStatement(bytes.fromhex(shown["statement"]["salt"]), "SELECT 1")
        lying.setattr("comity.node.core.peer_requests.get_agent_sql_for_peer", lambda *_: other)
        assert "statement" not in clinic.institute.comity("intent", "show", shown["intent"])
    approver.approve(shown["intent"])
    assert one.call_tool("wait", request=said["request"])["rows"] == [[{"cell": "wanted"}, 12]]
    stored = b"".join(each.read_bytes() for each in clinic.institute.home.rglob("*") if each.is_file())
    assert b"institute.example/pooled" in stored
    assert not any(word in stored for word in (b"'wanted'", b"'hidden'", b"example/notes"))
    assert "belongs to a partner" in clinic.institute.run_for_output("agent", "suspend", one.name, status=2)


@pytest.mark.quick
def test_extract_cannot_be_recorded_as_version(clinic: Clinic) -> None:
    with pytest.raises(NodeError, match="cannot be recorded as a version"):
        clinic.member.make("_extracts/clinic.example/notes", "patients")


def test_suspend_all_takes_effect_while_partner_is_down(clinic: Clinic) -> None:
    one = clinic.agent()
    direct = create_agent(clinic.member, "--read", "notes", "--coalition", "own")
    clinic.institute.stop()
    try:
        said = clinic.member.run_for_output("agent", "suspend", "--all", *clinic.key, "--wait", 1, status=1)
        assert "waiting for institute.example. A quorum has not acknowledged the change yet" in said
        assert [each.call_tool("assets")["code"] for each in (one, direct)] == ["agent_suspended", ""]
        clinic.member.comity("agent", "suspend", "--all")
        assert {each["state"] for each in clinic.member.comity("agent", "list")} == {"suspended"}
    finally:
        clinic.here.start(clinic.institute)
    wait_until_truthy(
        lambda: (
            one.name in clinic.institute.run_for_output("agent", "list")
            and clinic.state_at_partner(one) == "suspended"
        )
    )

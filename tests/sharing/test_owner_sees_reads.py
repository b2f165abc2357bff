"""Tests that an owner's report, `comity uses`, and Disclosures show partners' extracts and the keys that were sent."""

from __future__ import annotations

import time

import pytest

from agents import create_agent, update_node_config
from audit_scenario import read_decision_rows
from comity.libraries.os_utils.memory_folder import MEMORY_VARIABLE
from comity.node.client.step_schemas import StartRequest
from comity.node.core import extract_reports
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import run_comity
from node_barrier import settle
from overview_data import fetch_overview, start_web_ui
from partner_reads import QUERY, create_partner_agent, remove_key_row
from script_clinic import run_copy_step
from sealed_study import RELEASED, UNSEALED_POLICY
from shared_study import create_shared_study
from shifted_clock import ShiftedClock
from study_coalitions import INSTITUTE, NORTH, run_study_harness, wait_until_truthy

pytestmark = pytest.mark.slow_file


@pytest.fixture
def harness(tmp_path, monkeypatch):
    monkeypatch.setenv(MEMORY_VARIABLE, str(tmp_path))
    with run_study_harness() as harness:
        yield harness


def list_disclosures(member):
    rows = fetch_overview(member)["disclosures"]
    return {
        (row["recipient_kind"], row["asset"], *row["how"], row["basis"], row["is_sealed"]) for row in rows
    }


def verify(report, status=0):
    roots = ("--roots", report / "roots.toml")
    return run_comity("verify", report, *roots, "--accept", "enforced,whole", "--json", status=status)


def test_owner_sees_the_key_and_the_extract_only_after_the_query(harness):
    study, agent = create_partner_agent(harness)
    north = study.north
    start_web_ui(harness, north)
    harness.wait_until_connected(north, "study")
    harness.wait_until_connected(study.institute, "study")
    assert list_disclosures(north) == {("partner", RELEASED, "copy", "observed", True)}
    assert [copy["sealed"] for copy in north.comity("uses", "released")["copies"]] == [True]

    assert len(agent.query_rows(QUERY)) == 3
    settle()
    assert list_disclosures(north) == {
        ("partner", RELEASED, "copy", "observed", True),
        ("partner", RELEASED, "key", "observed", True),
        ("agent", RELEASED, "extract", "stated", False),
    }
    (use,) = north.comity("uses", "released")["uses"]
    assert (use["kind"], use["steps"], use["without_result"], use["unconfirmed"]) == ("agent", 1, 0, 0)

    report = harness.directory / "report"
    assert study.institute.comity("audit", "--out", report.with_name("own_report"))["complete"]
    north.comity("audit", "--out", report)
    rows = [row for row in read_decision_rows(report) if agent.name in row["requester"]]
    assert {(row["outcome"], row["status"], row["basis"], row["recipient"]) for row in rows} == {
        ("execute", "served", "stated", ""),
        ("key_sent", "", "observed", INSTITUTE),
    }
    # The owner can't tell which run got a key, because a later run can resume the intent.
    assert [row["run"] for row in rows if row["outcome"] == "key_sent"] == [""]
    assert verify(report).json["rows_unproved"] == 0
    assert "has no row" in str(verify(remove_key_row(report, north), status=1).json)


def test_owner_that_missed_an_extract_gets_it_after_reconnecting(harness, monkeypatch):
    study, agent = create_partner_agent(harness, UNSEALED_POLICY)

    def count_unconfirmed():
        (use,) = study.north.comity("uses", "released")["uses"]
        return use["unconfirmed"]

    with monkeypatch.context() as patch:
        patch.setattr(extract_reports, "_send_extracts", lambda *_: None)
        agent.query_rows(QUERY)
        settle()
    assert count_unconfirmed() == 1
    harness.restart(study.institute)
    wait_until_truthy(lambda: count_unconfirmed() == 0)


def test_owner_sees_an_extract_of_a_derived_table(harness):
    study, agent = create_partner_agent(harness, UNSEALED_POLICY)
    run_copy_step(RELEASED, "pooled", **study.build_step_options(study.institute))
    agent.query_rows("FROM pooled")
    settle()
    start_web_ui(harness, study.north)
    assert ("agent", f"{INSTITUTE}/pooled", "extract", "stated", False) in list_disclosures(study.north)
    derived = study.north.comity("uses", "released", "--downstream")["made"]
    assert [(get_extract_source(row["asset"]), row["steps"], row["versions"]) for row in derived] == [
        ("", 1, 1),
        (f"{INSTITUTE}/pooled", 2, 1),
    ]
    (use,) = study.north.comity("uses", "released")["derived_uses"]
    assert (use["source"], use["kind"], use["steps"]) == (f"{INSTITUTE}/pooled", "agent", 1)
    assert use["who"].removeprefix("spiffe://") in study.north.run_for_output("uses", "released")


@pytest.mark.parametrize("reader", ["north", "institute"])
def test_since_includes_a_step_whose_permit_was_renewed(harness, monkeypatch, reader):
    clock = ShiftedClock(monkeypatch)
    study = create_shared_study(harness)
    study.release()
    member = getattr(study, reader)
    request = member.build_step_request("pooled", RELEASED)
    first = member.bridge.submit_step(request)
    clock.second = 1_200
    since = format_utc_timestamp(int(time.time()) - 60)
    assert not study.north.comity("uses", "released", "--since", since)["uses"]

    renewed = member.bridge.submit_step(request)
    assert renewed.intent == first.intent
    assert renewed.permit != first.permit
    if reader == "north":
        member.bridge.start_output(StartRequest(renewed.intent, "pooled"))
    settle()
    (use,) = study.north.comity("uses", "released", "--since", since)["uses"]
    assert (use["intent"], use["steps"]) == (first.intent, 1)
    assert format_utc_timestamp(use["first"]) >= since


def test_owner_is_told_that_an_unconfirmed_step_got_a_key(harness, monkeypatch):
    study, agent = create_partner_agent(harness)
    monkeypatch.setattr(extract_reports, "_send_extracts", lambda *_: None)
    agent.query_rows(QUERY)
    settle()
    uses = study.north.comity("uses", "released")
    assert [use["unconfirmed"] for use in uses["uses"]] == [1]
    assert any("sent keys or tables to 1 " in note for note in uses["unknown"])


def test_table_that_only_a_partner_reads_is_not_listed_as_unread(harness, monkeypatch):
    monkeypatch.chdir(harness.directory)
    personal = '[column_classes]\npersonal = ["name"]\n'
    study = create_shared_study(harness, UNSEALED_POLICY.replace("[[assets]]", personal + "[[assets]]", 1))
    study.release(1)
    assert len(study.north.comity("policy", "review", "--coalition", "study")["unread"]) == 1
    study.read()
    study.release(2)
    assert not study.north.comity("policy", "review", "--coalition", "study")["unread"]


def test_agent_is_offered_a_copy_of_a_shared_table_but_not_the_table(harness):
    study = create_shared_study(harness)
    update_node_config(study.institute, agents_data=("data",))
    study.release()
    harness.restart(study.institute)
    harness.wait_until_connected(study.institute, "study")
    study.read()
    agent = create_agent(study.institute, "--read", "*/**", "--purpose", "study")
    wait_until_truthy(lambda: agent.call_tool("assets", names_only=True)["names"] == ["pooled"])
    assert agent.call_tool("query", sql=QUERY)["code"] == "table_unusable"
    assert "agent" not in {use["kind"] for use in study.north.comity("uses", f"{NORTH}/released")["uses"]}
    assert len(agent.query_rows("FROM pooled")) == 3

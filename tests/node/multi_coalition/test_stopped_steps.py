"""Tests what the node signs and lists when a step is blocked or fails, and who gets to see it."""

import re
import time
from dataclasses import replace

import pandas as pd
import pytest

import comity
from comity.node.client import NodeError, OutputSpec, RefusalRequest
from comity.node.client.launch_schemas import LaunchRequest, LaunchStepSpec
from comity.node.client.step_schemas import FailureRequest
from comity.node.derived_state.stopped_steps import RETAINED_DAYS
from comity.node.intents.execution import stop_list
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.rows import DAY_S
from comity.protocol.bodies.stops import STOP_CLAIM
from comity.protocol.serialization.body_decoding import decode_body
from command_line import run_comity
from older_stores import execute_sql
from organizations import CONTEXT, DIGEST
from script_clinic import run_source_step
from shifted_clock import ShiftedClock
from study_coalitions import (
    INSTITUTE,
    NORTH,
    REFUSED,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    restore_node,
)
from web_ui_actions import enable_web_ui
from web_ui_session import WebUiSession

pytestmark = pytest.mark.slow
OWN_POLICY = build_policy_toml({"*/export": 'outgoing\nkeep = ["notes"]', "*/**": "internal"})
NOTES = pd.DataFrame({"notes": ["Reply to ann@mail.example"]})


@pytest.fixture
def north(study_harness):
    member = study_harness.member(NORTH)
    enable_web_ui(NodeDirectory(member.home))
    study_harness.create_coalition("home", [member], OWN_POLICY, build_asset_rule("unwanted", REFUSED))
    return member


def list_signed(member, coalition="home"):
    bodies = map(decode_body, member.list_records(coalition, "observation"))
    reports = (body.parameters for body in bodies if body.claim == STOP_CLAIM)
    return sorted((report["status"], report["outputs"], report.get("causes", "")) for report in reports)


def get_page(member, route, **parameters):
    with WebUiSession(member.comity("page")["link"]) as session:
        return session.get(route, **parameters)


def list_stopped_rows(member):
    return sorted(
        (
            row["status"],
            row["stage"],
            [name.partition("/")[2] for name in row["assets"]],
            row["codes"],
            row["count"],
        )
        for row in get_page(member, "overview")["stopped"]
    )


def advance_clock(monkeypatch, seconds):
    ShiftedClock(monkeypatch).second = seconds


def test_blocked_and_failed_steps_survive_a_restore_without_their_messages(study_harness, north, monkeypatch):
    options = {"home": north.home, "store": study_harness.directory / "data"}
    for _ in range(2):
        with pytest.raises(comity.WriteRefused):
            run_source_step("export", NOTES, **options)
    with pytest.raises(KeyError), comity.step(outputs=["broken"], **options):
        raise KeyError("ann@mail.example")
    with pytest.raises(NodeError):
        north.step("report", "unrecorded")
    assert {*list_signed(north)} == {("blocked", "0", "personal_kept"), ("failed", "0", "")}
    decided = get_page(north, "decided")
    assert {status for row in decided["rows"] for status in row["stopped"]} == {"blocked", "failed"}
    assert all((day["stopped"], day["parts"]) == (day["permits"], 0) for day in decided["days"])
    report = north.comity("audit", "--out", study_harness.directory / "report")
    assert {status for status, count in report["statuses"].items() if count} == {"blocked", "failed"}

    advance_clock(monkeypatch, 120)
    restore_node(study_harness, north, back_up_node(north))
    assert list_stopped_rows(north) == [
        ("blocked", "check", ["report"], ["input_without_lineage"], 1),
        ("blocked", "step", ["export"], ["personal_kept"], 2),
        ("failed", "step", ["broken"], [], 1),
    ]
    assert [refusal["codes"] for refusal in north.comity("why", "export")["refused"]] == [["personal_kept"]]
    for row in get_page(north, "overview")["stopped"]:
        why_page = get_page(north, "why", name=row["intent"] or row["run"])
        (stop,) = why_page["intents"][0]["stops"] if row["intent"] else why_page["refused"]
        assert stop["codes"] == row["codes"]
        assert all(refusal["step"] for refusal in why_page["refused"])
    assert "mail" not in str(
        execute_sql(NodeDirectory(north.home).node_database, "SELECT entry FROM stopped_steps")
    )


@pytest.mark.parametrize("shared", ["a-study", "study"])
def test_why_advises_publishing_in_the_coalition_that_blocked_the_step(study_harness, north, shared):
    policy = build_policy_toml({"*/released": "released"})
    study_harness.create_coalition(shared, [north, study_harness.member(INSTITUTE)], policy)
    with pytest.raises(comity.WriteRefused):
        run_source_step("export", NOTES, home=north.home, store=study_harness.directory / "data")
    output = run_comity("why", "export", "--home", north.home).output
    for text in (output.partition("\n")[0], output):
        assert set(re.findall(r"`comity policy publish(.*?)`", text)) == {" --coalition home"}


def test_each_coalition_gets_only_builtin_codes_about_its_own_unfinished_outputs(study_harness, north):
    institute = study_harness.member(INSTITUTE)
    study_harness.create_coalition("study", [north, institute], build_policy_toml({"*/released": "released"}))
    private = north.step([OutputSpec(name) for name in ("a", "b", "c", "d", "unwanted")], run="run")
    north.record_outputs(replace(private, outputs=private.outputs[:1]))
    report = FailureRequest(
        private.intent, "run", [], {"b": ["personal_kept", "ann_smith", "ann@mail.example"]}
    )
    for _ in range(2):
        north.bridge.report_failure(report)
    assert list_signed(north) == [("blocked", "1", "personal_kept"), ("failed", "2-3", "")]
    assert list_signed(north, "study") == []

    shared = north.step("released", run="run")
    institute.bridge.report_failure(FailureRequest(shared.intent, "run", ["personal_kept"]))
    north.bridge.report_failure(FailureRequest(shared.intent, "run", ["file_unusable"]))
    assert list_signed(north, "study") == [("failed", "0", "file_unusable")]
    assert ("failed", "0", "file_unusable") in list_signed(north)
    assert list_signed(institute, "study") == []
    assert list_stopped_rows(north) == [
        ("blocked", "step", ["b"], ["personal_kept", "ann_smith"], 1),
        ("blocked", "vote", ["unwanted"], ["not_wanted"], 1),
        ("failed", "step", ["c", "d"], [], 1),
        ("failed", "step", ["released"], ["file_unusable"], 1),
    ]
    north.bridge.report_failure(FailureRequest(shared.intent, "run", ["actuation_quarantined"]))
    assert ("blocked", "0", "actuation_quarantined") in list_signed(north)
    assert ("blocked", "0", "") in list_signed(north, "study")
    # A report doesn't use up the permit.
    assert north.record_outputs(shared)["released"].actuation


def test_step_that_the_launch_gate_excludes_without_a_vote_is_listed_once(north):
    first, later = ([LaunchStepSpec(name, [OutputSpec(name)])] for name in ("source", "unwanted"))
    request = LaunchRequest("dagster", "run", "job", DIGEST, first, later, context=CONTEXT, wait_s=10)
    for _ in range(2):
        north.bridge.submit_launch(request)
    assert list_stopped_rows(north) == [("blocked", "check", ["unwanted"], ["not_wanted"], 1)]


def test_upload_shows_the_columns_and_recipient_of_its_input(study_harness, north):
    entries = {
        "*/export": 'vendor\nkeep_personal = ["email"]\nkeep = []\ndeclared_recipient = "Mailer"',
        "*/upload": "outgoing",
    }
    study_harness.change_policy("home", [north], build_policy_toml(entries))
    north.record_outputs(
        north.step(
            [OutputSpec("export", columns=["email"], reads=[]), OutputSpec("upload", reads=["export"])]
        )
    )
    export, row = sorted(get_page(north, "overview")["left"], key=lambda row: row["asset"])
    assert (export["how"], export["classes"]) == ("export", ["vendor"])
    assert (row["read_from"], row["declared_recipients"]) == (f"{NORTH}/export", ["Mailer"])
    assert row["classed"] == {"email": ["personal"]}
    # The intent doesn't list an input that the same step writes, which must not look like pruning.
    assert "prune" not in str(get_page(north, "uses", name="export")["unknown"])


def test_outage_of_the_token_issuer_is_a_failure_and_not_a_block(north):
    north.bridge.report_failure(FailureRequest(north.step("report").intent, "run", ["workload_unverified"]))
    assert list_signed(north) == [("failed", "0", "workload_unverified")]


def test_list_is_bounded_and_counts_what_it_omits(north, monkeypatch):
    def refuse(run, asset):
        north.bridge.report_refusal(RefusalRequest(run, "step", [asset], "message", ["not_a_table"]))

    monkeypatch.setattr(stop_list, "KINDS_PER_DAY_MAX", 2)
    advance_clock(monkeypatch, DAY_S - int(time.time()) % DAY_S)
    for run, asset in enumerate("aaabcde"):
        refuse(str(run), asset)
    advance_clock(monkeypatch, DAY_S)
    refuse("later", "f")
    assert [(assets, count) for _, _, assets, _, count in list_stopped_rows(north)] == [
        (["a"], 3),
        (["b"], 1),
        (["f"], 1),
        ([], 3),
    ]
    advance_clock(monkeypatch, (RETAINED_DAYS - 1) * DAY_S)
    refuse("next year", "g")
    assert execute_sql(NodeDirectory(north.home).node_database, "SELECT count(*) FROM stopped_steps") == [
        (2,)
    ]


def test_recipient_can_be_declared_only_for_an_export_in_an_unshared_policy(study_harness, north):
    study_harness.create_coalition(
        "study", [north, study_harness.member(INSTITUTE)], build_policy_toml({"*/released": "released"})
    )

    def publish(coalition, entry, status):
        site = study_harness.write_policy_files(
            coalition, build_policy_toml({"*/export": entry, "*/**": "internal"})
        )
        options = ("--coalition", coalition, "--out", site / "next.toml")
        return north.run_for_output("policy", "publish", site / "policy.toml", *options, status=status)

    for coalition, data_class, name in (
        ("study", "outgoing", "M"),
        ("home", "internal", "M"),
        ("home", "outgoing", "M\\n"),
    ):
        assert "declared_recipient" in publish(coalition, f'{data_class}\ndeclared_recipient = "{name}"', 2)
    assert "Mailer" in publish("home", 'outgoing\nkeep = ["notes"]\ndeclared_recipient = "Mailer"', 0)


def test_no_stop_is_signed_under_a_newer_certificate_than_the_permit(north, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    clock.day = 340
    before_renewal = north.step("first", run="run")
    north.comity("renew", "--yes")
    clock.second = 120
    after_renewal = north.step("second", run="run")

    north.bridge.report_failure(FailureRequest(before_renewal.intent, "run", ["file_unusable"]))
    north.bridge.report_failure(FailureRequest(after_renewal.intent, "run", ["personal_kept"]))

    assert before_renewal.outcome == "execute"
    assert list_signed(north) == [("blocked", "0", "personal_kept")]

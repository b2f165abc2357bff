"""Tests that commands and reports state truthfully what an approval, a withdrawal, or a waiver achieves."""

from __future__ import annotations

import re
import shlex

import pytest

import comity
from agents import CredentialHolder
from audit_scenario import read_decision_rows
from card_study import CardStudy
from comity.protocol.exchange.frames import ProblemFrame
from command_line import run_comity
from node_barrier import settle
from script_clinic import run_copy_step
from sealed_study import RELEASED
from shared_study import create_shared_study
from study_coalitions import INSTITUTE, NORTH, SOUTH, build_policy_toml

pytestmark = pytest.mark.slow_file

FORWARDED = f"{INSTITUTE}/released"
RELEASES = """
[[releases]]
data_class = "health"
recipients = ["*"]
approvals = ["officer"]
"""
POLICY = build_policy_toml({"*/released": "health", "*/pooled": "health"}, more=RELEASES)


def create_officer(member, name="officer"):
    rights = ("--class", name, "--action", "approve", "--asset", "*/**", "--coalition", "study", "--publish")
    holder = CredentialHolder.create(member, "person").issue_credential(*rights)
    return "--key", holder.key, "--credential", holder.credential


def create_report(member, folder):
    """Write and verify a report, and return its rows."""
    member.comity("audit", "--out", folder)
    fingerprint = member.comity("coalition", "roots", "--out", folder.with_suffix(".toml"))["fingerprint"]
    verified = run_comity(
        "verify", folder, "--fingerprint", fingerprint, "--accept", "enforced,whole", "--json"
    )
    assert verified.json["rows_unproved"] == 0
    return read_decision_rows(folder)


def test_approval_that_does_not_count_is_refused_or_shown_as_ignored(study_harness, tmp_path):
    south = study_harness.member(SOUTH)
    study = create_shared_study(study_harness, POLICY, "", south)
    study.release()
    approve = ("release", "approve", RELEASED, "--to", INSTITUTE)
    study.institute.comity(*approve, status=2)
    counted = study.north.comity(*approve, *create_officer(study.north))["record"]
    study.read()
    settle()
    ignored = [
        south.comity(*approve, status=1),
        south.comity(*approve, *create_officer(south), status=1),
        study.north.comity(*approve, status=1),
        study.north.comity(*approve, *create_officer(study.north, "data-steward"), status=1),
    ]
    settle()
    expected = {counted: "approved"} | {result["record"]: "ignored" for result in ignored}
    listed = study.north.comity("release", "list")
    assert {row["record"]: row["state"] for row in listed if row["record"]} == expected
    assert study.north.run_for_output("release", "list").count("is ignored") == len(ignored)
    rows = [
        row for row in create_report(study.north, tmp_path / "report") if row["outcome"] == "copy_approved"
    ]
    assert {
        row["record"]: "approved" if "valid until" in row["text"] else "ignored" for row in rows
    } == expected


def test_withdrawal_that_cannot_take_effect_is_refused(study_harness):
    study = create_shared_study(study_harness, POLICY)
    version = study.release()
    officer = create_officer(study.north)
    record = study.north.comity("release", "approve", RELEASED, "--to", INSTITUTE, *officer)["record"]
    study.read()
    study.institute.comity("release", "withdraw", record, status=2)
    study.institute.comity("release", "withdraw", record, *create_officer(study.institute), status=2)
    colleague = create_officer(study.north)
    study.north.comity("release", "withdraw", record, *colleague, status=2)
    study.north.comity("credential", "revoke", officer[3], *colleague[:2], "--under", colleague[3], status=2)
    study.north.comity("release", "withdraw", version, status=2)
    assert study.north.list_records("study", "revocation") == []
    assert study.institute.list_records("study", "revocation") == []
    study.north.comity("release", "withdraw", record)
    with pytest.raises(comity.ReadRefused):
        study.read()


@pytest.mark.parametrize("is_partner_in_both", [False, True])
def test_printed_approval_commands_work_in_several_coalitions(study_harness, is_partner_in_both):
    south = study_harness.member(SOUTH)
    study = create_shared_study(study_harness, POLICY, "", south)
    members = [study.north, study.institute] if is_partner_in_both else [study.north]
    study_harness.create_coalition("other", members, build_policy_toml({"*/notes": "open"}))
    study.north.comity("share", "released", "--to", SOUTH, "--coalition", "study")
    study.institute.comity("share", "released", "--coalition", "study")
    study.release()

    def apply_printed_fix(reader, asset, signer, *officer):
        with pytest.raises(comity.ReadRefused) as refusal:
            run_copy_step(asset, "released", **study.build_step_options(reader))
        command = re.search("`comity (release approve .*?)`", str(refusal.value))[1]
        values = dict(zip(("KEY", "CREDENTIAL"), officer[1::2], strict=False))
        signer.comity(*(values.get(word, word) for word in shlex.split(command)))
        settle()

    apply_printed_fix(study.institute, RELEASED, study.north, *create_officer(study.north))
    run_copy_step(RELEASED, "released", **study.build_step_options(study.institute))
    apply_printed_fix(south, FORWARDED, study.institute, *create_officer(study.institute))
    apply_printed_fix(south, FORWARDED, study.north)
    run_copy_step(FORWARDED, "released", **study.build_step_options(south))


@pytest.mark.parametrize("length", [0, 60, 150, 210, 300])
def test_shortened_problem_never_has_part_of_a_command(length):
    command = f"`comity release approve {'a' * length}`"
    for message in (f"{'why ' * 40}run {command} now", f"run `comity share`, {'and ' * 40}{command}"):
        detail = ProblemFrame.from_message("code", message).detail
        assert len(detail) <= 255
        assert set(re.findall("`[^`]*`?", detail)) <= {command, "`comity share`"}
        assert "`" in detail or length > 200
        assert detail.startswith(message[:3]) or length > 200


def test_tables_derived_from_a_waived_table_need_no_coalition_with_the_owner(study_harness):
    study = create_shared_study(study_harness, build_policy_toml({f"{NORTH}/released": "open"}))
    study_harness.create_coalition("own", [study.institute], build_policy_toml({f"{INSTITUTE}/**": "open"}))
    study.release()
    study.north.comity("waive", "--accept-loss", "--asset", f"{INSTITUTE}/summary")
    settle()
    options = study.build_step_options(study.institute)
    for source, output in ((RELEASED, "summary"), ("summary", "s1"), ("s1", "s2"), ("s2", "s3")):
        run_copy_step(source, output, **options)

    # Data that reaches a table on another path still needs the owner's vote.
    run_copy_step(RELEASED, "raw", **options)
    with comity.step(inputs=["s2", "raw"], outputs=["mixed"], **options) as step:
        step.write("mixed", step.read("raw"))
    run_copy_step("mixed", "later", **options)
    assert study.institute.get_latest_version("later", "study")


def test_report_names_waivers_and_certifications(study_harness, tmp_path):
    study = CardStudy(study_harness)
    study.certify()
    study.certify("--revoke")
    study.bank.comity("waive", "--accept-loss", "--asset", "lab.example/spending")
    report = tmp_path / "report"
    rows = {row["outcome"]: row for row in create_report(study.bank, report)}
    assert rows["waived"]["asset"] == "lab.example/spending"
    assert rows["certified"]["found_since"]
    for name in ("report.html", "decisions.csv"):
        text = (report / name).read_text()
        assert "waived its right to consent for assets that match lab.example/spending" in text
        assert re.search(r"certification of person \w+ of lab.example as certified was withdrawn", text)
        assert "Observation" not in text

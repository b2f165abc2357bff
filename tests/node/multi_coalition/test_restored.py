"""Tests that a restored node exports no withdrawn person's data and accepts no key that may have been revoked."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator

import pytest

from agents import CredentialHolder, create_officer
from comity.node.client import NodeError, OutputSpec, ReadRequest, StartRequest
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.launch_schemas import LaunchRequest, LaunchStepSpec
from comity.node.client.step_schemas import CheckRequest, FailureRequest
from comity.node.client.subject_client import fetch_permit_values
from comity.node.core import service
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.restore_history import describe_restores
from comity.node.signing.context import now
from comity.protocol.serialization.identifiers import sha256
from command_line import run_comity
from http_receiver import run_receiver
from lineage_events import configure_openlineage
from older_stores import execute_sql, find_non_feed_cursor_rows
from organizations import DIGEST
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    StudyHarness,
    StudyMember,
    back_up_node,
    build_asset_rule,
    create_clinic_and_institute,
    record_version,
    restore_node,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

WITHDRAWN = build_asset_rule(
    "released",
    '@mode("restrict") @reason("withdrawn") @obliges("without_listed(column=id, list=withdrawals)")',
)


@pytest.fixture
def study_harness(monkeypatch: pytest.MonkeyPatch) -> Iterator[StudyHarness]:
    monkeypatch.setattr(service, "MAINTAIN_EVERY_S", 0.05)
    with run_study_harness(expected=("coalition_out",)) as harness:
        yield harness


def get_confirm_command(request: Callable[[], object]) -> str:
    """The command that the answer to a request names."""
    with pytest.raises(NodeError) as raised:
        request()
    assert raised.value.code == "restore_unconfirmed"
    return raised.value.hint.rpartition(": ")[2]


def expect_stale_list(request: Callable[[], object]) -> None:
    with pytest.raises(NodeError, match="withdrawals") as raised:
        request()
    assert raised.value.code == "input_without_lineage"


def list_restore_warnings(member: StudyMember) -> list[dict]:
    findings = run_comity("node", "doctor", "--home", member.home, "--json", status=None).json["checks"]
    return [
        finding for finding in findings if (finding["check"], finding["verdict"]) == ("restore", "warning")
    ]


def list_warned_subjects(member: StudyMember) -> set[str]:
    return {finding["about"] for finding in list_restore_warnings(member)}


def test_restored_filter_list_blocks_steps_until_rematerialized(
    study_harness: StudyHarness,
) -> None:
    north, _ = create_clinic_and_institute(study_harness, WITHDRAWN)
    record_version(north, "withdrawals", people="a")
    materialization = north.materialize("released", columns=["id"])
    outputs = [OutputSpec("released", columns=["id"])]
    restore_result = restore_node(study_harness, north, back_up_node(north))
    assert restore_result["lists"] == [f"{NORTH}/withdrawals"]
    assert "home is using the rules from epoch" in restore_result["undone"][1]
    assert "Earlier code reviews" in restore_result["undone"][1]
    assert f"{NORTH}/withdrawals" in list_warned_subjects(north)
    expect_stale_list(lambda: north.step(outputs))
    assert north.bridge.explain(north.build_step_request(outputs)).outcome == "defer"
    launch = LaunchRequest(
        "dagster", "held", "job", DIGEST, [LaunchStepSpec("released", outputs)], purpose="study"
    )
    assert north.bridge.submit_launch(launch).steps[0].outcome == "defer"
    copy = north.bridge.check_release(ReleaseRequest(materialization.actuation, INSTITUTE, copying=True))
    assert (copy.allowed, copy.causes[0].code) == (False, "input_without_lineage")
    north.materialize("beds")

    north.materialize("withdrawals")
    assert north.step(outputs).outcome == "restrict"
    assert f"{NORTH}/withdrawals" not in list_warned_subjects(north)

    restore_node(study_harness, north, back_up_node(north))
    study_harness.restart(north)
    confirmation = north.comity("node", "restore", "--confirm")
    assert (confirmation["confirmed"], confirmation["lists"]) == (True, [f"{NORTH}/withdrawals"])
    expect_stale_list(lambda: north.step(outputs))
    north.materialize("withdrawals")
    assert north.step(outputs).outcome == "restrict"
    assert not north.comity("node", "restore", "--confirm")["confirmed"]
    assert not list_warned_subjects(north)
    assert ["operator confirmed" in restore for restore in describe_restores(NodeDirectory(north.home))] == [
        True,
        True,
    ]

    permitted = north.step(outputs)
    (north.home / "restored.json").write_text("[")
    expect_stale_list(lambda: fetch_permit_values(north.bridge, permitted.intent))
    expect_stale_list(lambda: north.step(outputs))


def test_filter_list_in_audit_mode_blocks_steps_until_rematerialized(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness, WITHDRAWN)
    # The rule cannot apply to an asset of another name, so this one needs no list.
    north.materialize("beds")
    record_version(north, "withdrawals", people="a")
    materialization = north.materialize("released", columns=["id"])
    outputs = [OutputSpec("released", columns=["id"])]
    permitted = north.step(outputs)

    def assert_all_blocked(advice: str) -> None:
        for request in (
            lambda: north.step(outputs),
            lambda: fetch_permit_values(north.bridge, permitted.intent),
        ):
            with pytest.raises(NodeError, match="in audit mode") as raised:
                request()
            assert raised.value.hint.startswith(advice)
        assert north.bridge.explain(north.build_step_request(outputs)).outcome == "defer"
        copy = north.bridge.check_release(ReleaseRequest(materialization.actuation, INSTITUTE, copying=True))
        assert (copy.allowed, copy.causes[0].code) == (False, "input_without_lineage")

    north.comity("audit-mode", "start", "withdrawals")
    assert_all_blocked("First run `comity audit-mode end withdrawals`. Materialize withdrawals again")
    north.comity("audit-mode", "start", "*/**")
    assert north.step(outputs).outcome == "ungoverned"
    north.comity("audit-mode", "end", "*/**")
    study_harness.restart(north)
    assert_all_blocked("Materialize withdrawals again")
    north.materialize("beds")
    north.materialize("withdrawals")
    north.comity("audit-mode", "start", "beds")
    assert north.step(outputs).outcome == "restrict"


def issue_in_both_coalitions(holder: CredentialHolder, *options: object) -> CredentialHolder:
    return holder.issue_credential(*options, "--coalition", "study").issue_credential(
        *options, "--coalition", "home"
    )


def get_credential_states(member: StudyMember, holder: CredentialHolder) -> set[str]:
    return {
        row["state"]
        for row in member.reader("home").list_credentials()
        if row["subject"].endswith(holder.name)
    }


@pytest.mark.quick
def test_table_written_after_backup_must_be_rematerialized(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    north.materialize("secret_patients")
    file = back_up_node(north)
    later = north.record_outputs(north.step("secret_patients"), b"later")["secret_patients"]
    restore_node(study_harness, north, file)
    intent = north.step("letters", "secret_patients").intent
    request = ReadRequest(
        intent, "secret_patients", sha256(b"later").hex(), len(b"later"), sidecar=later.sidecar
    )
    assert "Materialize the asset again" in north.bridge.verify_input(request).causes[0].message
    north.materialize("secret_patients")
    assert north.read("secret_patients").admitted
    report = study_harness.directory / "report"
    assert "was restored" in north.run_for_output("audit", "--coalition", "home", "--out", report)
    assert "was restored" in run_comity("verify", report, status=4).output


def assert_revoked_while_study_is_unavailable(
    harness: StudyHarness, north: StudyMember, stolen_holder: CredentialHolder
) -> None:
    """Check that the revocation still applies while the store that contains it is damaged, then repair the store."""
    north.stop()
    study = NodeDirectory(north.home).list_coalitions()[1].store
    original_bytes = study.read_bytes()
    study.write_bytes(b"damaged" * 1_000)
    harness.start(north)
    assert get_credential_states(north, stolen_holder) == {"revoked"}
    north.stop()
    study.write_bytes(original_bytes)
    harness.start(north)


def test_restored_credentials_are_blocked_and_recovered_revocations_apply_locally(
    study_harness: StudyHarness,
) -> None:
    north, institute = create_clinic_and_institute(
        study_harness, build_asset_rule("letters", DEFERRED, APPROVED)
    )
    approver_options = ("--class", "officer", "--action", "approve", "--asset", "*/**")
    stolen_holder, moved_holder = (
        issue_in_both_coalitions(CredentialHolder.create(north, "person"), *approver_options)
        for _ in range(2)
    )
    honest_officer, renewed_officer = (create_officer(north, "--coalition", "home") for _ in range(2))
    suspended_agent = issue_in_both_coalitions(CredentialHolder.create(north, "agent"), "--read", "released")
    active_agent = CredentialHolder.create(north, "agent").issue_credential(
        "--read", "released", "--coalition", "home"
    )
    version = north.materialize("released").actuation
    # This is meant for the study alone, and the backup has it.
    (study_credential,) = (
        row for row in north.reader("study").list_credentials() if row["subject"].endswith(moved_holder.name)
    )
    north.comity("credential", "revoke", study_credential["credential"], "--coalition", "study")
    second = now()
    wait_until_truthy(lambda: now() > second)
    file = back_up_node(north)
    north.comity("key", "stolen", stolen_holder.name)
    north.comity("agent", "suspend", suspended_agent.name)
    north.bridge.record_check(CheckRequest("released", version, "has_rows", passed=False))
    adverse = ("revocation", "suspension", "observation")
    wait_until_truthy(
        lambda: (
            sum(record.header.member == NORTH for record in institute.list_records("study", *adverse)) == 4
        )
    )
    institute.stop()

    assert len(restore_node(study_harness, north, file)["credentials"]) == 8
    intent = north.step("letters", run="first", wait_s=0.0).intent
    assert "restore_unconfirmed" in [cause.code for cause in north.bridge.get_step(intent).causes]
    for person in (stolen_holder, honest_officer):
        arguments = ("approve", intent, "--key", person.key, "--credential", person.credential, "--yes")
        assert "comity node restore --confirm" in north.run_for_output(*arguments, status=None)
    get_confirm_command(lambda: north.step("beds", credential=active_agent.credential))
    assert active_agent.call_tool("assets")["code"] == "restore_unconfirmed"
    assert "waiting for node restore --confirm" in north.run_for_output("agent", "list")
    renewed_officer.issue_credential(*approver_options, "--coalition", "home").approve(intent)
    assert north.bridge.get_step(intent, wait_s=10.0).outcome == "execute"

    north.comity("node", "restore", "--confirm")
    assert active_agent.call_tool("assets")["outcome"] != "error"
    assert "waiting for" not in north.run_for_output("agent", "list")
    intent = north.step("letters", run="second", configuration="0" * 64, wait_s=0.0).intent
    stolen_holder.approve(intent)
    assert north.bridge.get_step(intent, wait_s=10.0).outcome == "execute"
    # The partner comes back after the confirmation.
    study_harness.start(institute)
    wait_until_truthy(
        lambda: (
            (get_credential_states(north, stolen_holder), get_credential_states(north, suspended_agent))
            == ({"revoked"}, {"suspended"})
        )
    )
    with pytest.raises(NodeError, match="invalidates the permit"):
        north.record_outputs(north.bridge.get_step(intent))
    assert suspended_agent.call_tool("assets")["code"] == "agent_suspended"
    wait_until_truthy(
        lambda: "failed" in {record.header.outcome for record in north.list_records("home", "observation")}
    )
    assert north.step("summary", "released").outcome == "refuse"

    study_harness.restart(north)
    assert (get_credential_states(north, stolen_holder), get_credential_states(north, moved_holder)) == (
        {"revoked"},
        {"in force"},
    )
    north.comity("audit", "--coalition", "home", "--out", study_harness.directory / "report", status=None)
    assert "operator confirmed" in (study_harness.directory / "report/report.html").read_text()
    listed = north.comity("node", "restore", "--confirm")["taken_back"]
    assert sorted(row["state"] for row in listed) == ["revoked", "suspended"]

    assert_revoked_while_study_is_unavailable(study_harness, north, stolen_holder)
    for finding in list_restore_warnings(north):
        run_comity(*shlex.split(finding["command"])[1:])
    assert not list_warned_subjects(north)


def test_restore_neither_revives_revoked_automation_nor_trusts_unconfirmed_approver(
    study_harness: StudyHarness,
) -> None:
    north, institute = create_clinic_and_institute(
        study_harness, "", build_asset_rule("pooled", DEFERRED, APPROVED)
    )
    person = create_officer(north, "--coalition", "study")
    wait_until_truthy(
        lambda: any(row["subject"].endswith(person.name) for row in institute.reader().list_credentials())
    )
    file = back_up_node(north)
    listed = north.reader("study").list_credentials()
    (own_credential,) = (
        row for row in listed if (row["member"], row["subject_kind"]) == (NORTH, "automation")
    )
    north.comity("credential", "revoke", own_credential["credential"], "--wait", 20)
    restore_node(study_harness, north, file)
    study_harness.wait_until_connected(north, "study")
    # The restore has signed the revoked credential again, for the new key, in both coalitions.
    for asset in ("released", "beds"):
        with pytest.raises(NodeError, match="no automation credential"):
            north.step(asset)
    intent = institute.step("pooled", wait_s=0.0).intent
    wait_until_truthy(lambda: institute.bridge.get_step(intent).needs)
    institute.comity("approve", intent, "--key", person.key, "--credential", person.credential, "--yes")
    wait_until_truthy(lambda: institute.bridge.get_step(intent).votes[NORTH] == "restore_unconfirmed")


def test_cursors_table_contains_only_cursors(study_harness: StudyHarness) -> None:
    """After work in two coalitions, events that wait, questions by asset, and a restore."""
    north, _ = create_clinic_and_institute(study_harness)
    with run_receiver() as receiver:
        configure_openlineage(NodeDirectory(north.home), receiver.url)
    study_harness.restart(north)
    north.materialize("patients")
    north.materialize("released", "patients")
    intent = north.step("beds", run="fails").intent
    north.bridge.start_output(StartRequest(intent, "beds"))
    assert north.bridge.report_failure(FailureRequest(intent, "fails")).starts == 1
    assert north.comity("uses", "patients", "--coalition", "home")["uses"]
    restore_node(study_harness, north, back_up_node(north))
    home_store, study = (coalition_dir.store for coalition_dir in NodeDirectory(north.home).list_coalitions())
    wait_until_truthy(
        lambda: execute_sql(study, "SELECT * FROM regained") and execute_sql(study, "SELECT * FROM cursors")
    )
    assert execute_sql(home_store, "SELECT failures_sent, failures FROM lineage_outbox") == [(0, 1)]
    assert find_non_feed_cursor_rows(home_store) == find_non_feed_cursor_rows(study) == []


@pytest.mark.quick
def test_restore_marker_with_invalid_utf8_is_treated_as_unconfirmed(tmp_path) -> None:
    (tmp_path / "restored.json").write_bytes(b'[{"key": "\xff"}]')
    assert "has not confirmed" in describe_restores(NodeDirectory(tmp_path))[0]

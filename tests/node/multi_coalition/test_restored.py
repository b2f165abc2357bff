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
from comity.node.core import service
from comity.node.data_subjects.subject_client import fetch_permit_values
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
def here(monkeypatch: pytest.MonkeyPatch) -> Iterator[StudyHarness]:
    monkeypatch.setattr(service, "MAINTAIN_EVERY_S", 0.05)
    with run_study_harness(expected=("coalition_out",)) as running:
        yield running


def waits(request: Callable[[], object]) -> str:
    """The command that the answer to a request names."""
    with pytest.raises(NodeError) as raised:
        request()
    assert raised.value.code == "restore_unconfirmed"
    return raised.value.hint.rpartition(": ")[2]


def warnings(member: StudyMember) -> list[dict]:
    findings = run_comity("node", "doctor", "--home", member.home, "--json", status=None).json["checks"]
    return [each for each in findings if (each["check"], each["verdict"]) == ("restore", "warning")]


def warned(member: StudyMember) -> set[str]:
    return {each["about"] for each in warnings(member)}


def test_restored_filter_list_blocks_steps_until_rematerialized_or_confirmed(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here, WITHDRAWN)
    north.make("withdrawals")
    made = north.make("released", columns=["id"])
    released = [OutputSpec("released", columns=["id"])]
    said = restore_node(here, north, back_up_node(north))
    assert said["lists"] == [f"{NORTH}/withdrawals"]
    assert "home is using the rules from epoch" in said["undone"][1]
    assert "Earlier code reviews" in said["undone"][1]
    assert f"{NORTH}/withdrawals" in warned(north)
    waits(lambda: north.step(released))
    waits(lambda: north.step("summary", "released"))
    assert north.bridge.explain(north.build_step_request(released)).outcome == "defer"
    launch = LaunchRequest(
        "dagster", "held", "job", DIGEST, [LaunchStepSpec("released", released)], purpose="study"
    )
    assert north.bridge.submit_launch(launch).steps[0].outcome == "defer"
    copy = north.bridge.check_release(ReleaseRequest(made.actuation, INSTITUTE, copying=True))
    assert (copy.allowed, copy.causes[0].code) == (False, "restore_unconfirmed")
    north.make("beds")

    north.make("withdrawals")
    assert north.step(released).outcome == "restrict"
    assert f"{NORTH}/withdrawals" not in warned(north)

    restore_node(here, north, back_up_node(north))
    here.restart(north)
    command = waits(lambda: north.step(released))
    confirmed = run_comity(*shlex.split(command)[1:], "--json", status=0).json
    assert (confirmed["confirmed"], confirmed["lists"]) == (True, [f"{NORTH}/withdrawals"])
    assert north.step(released).outcome == "restrict"
    assert not north.comity("node", "restore", "--confirm")["confirmed"]
    assert not warned(north)
    assert ["operator confirmed" in each for each in describe_restores(NodeDirectory(north.home))] == [
        True,
        True,
    ]

    permitted = north.step(released)
    (north.home / "restored.json").write_text("[")
    waits(lambda: fetch_permit_values(north.bridge, permitted.intent))
    waits(lambda: north.step(released))


def test_filter_list_in_audit_mode_blocks_steps_until_rematerialized(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here, WITHDRAWN)
    # The rule cannot apply to an asset of another name, so this one needs no list.
    north.make("beds")
    north.make("withdrawals")
    made = north.make("released", columns=["id"])
    released = [OutputSpec("released", columns=["id"])]
    permitted = north.step(released)

    def see_all_wait(advice: str) -> None:
        for request in (
            lambda: north.step(released),
            lambda: fetch_permit_values(north.bridge, permitted.intent),
        ):
            with pytest.raises(NodeError, match="in audit mode") as raised:
                request()
            assert raised.value.hint.startswith(advice)
        assert north.bridge.explain(north.build_step_request(released)).outcome == "defer"
        copy = north.bridge.check_release(ReleaseRequest(made.actuation, INSTITUTE, copying=True))
        assert (copy.allowed, copy.causes[0].code) == (False, "input_without_lineage")

    north.comity("observe", "start", "withdrawals")
    see_all_wait("First run `comity audit-mode end withdrawals`. Materialize withdrawals again")
    north.comity("observe", "start", "*/**")
    assert north.step(released).outcome == "ungoverned"
    north.comity("observe", "end", "*/**")
    here.restart(north)
    see_all_wait("Materialize withdrawals again")
    north.make("beds")
    north.make("withdrawals")
    north.comity("observe", "start", "beds")
    assert north.step(released).outcome == "restrict"


def in_both(holder: CredentialHolder, *options: object) -> CredentialHolder:
    return holder.issue_credential(*options, "--coalition", "study").issue_credential(
        *options, "--coalition", "home"
    )


def states(member: StudyMember, holder: CredentialHolder) -> set[str]:
    return {
        each["state"]
        for each in member.reader("home").list_credentials()
        if each["subject"].endswith(holder.name)
    }


@pytest.mark.quick
def test_table_written_after_backup_must_be_rematerialized(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here)
    north.make("secret_patients")
    file = back_up_node(north)
    later = north.record_outputs(north.step("secret_patients"), b"later")["secret_patients"]
    restore_node(here, north, file)
    intent = north.step("letters", "secret_patients").intent
    form = ReadRequest(
        intent, "secret_patients", sha256(b"later").hex(), len(b"later"), sidecar=later.sidecar
    )
    assert "Materialize the asset again" in north.bridge.verify_input(form).causes[0].message
    north.make("secret_patients")
    assert north.read("secret_patients").admitted
    report = here.place / "report"
    assert "was restored" in north.run_for_output("audit", "--coalition", "home", "--out", report)
    assert "was restored" in run_comity("verify", report).output


def assert_revoked_while_study_is_unavailable(
    here: StudyHarness, north: StudyMember, stolen: CredentialHolder
) -> None:
    """Check that the revocation still applies while the store that contains it is damaged, then repair the store."""
    north.stop()
    study = NodeDirectory(north.home).list_coalitions()[1].store
    sound = study.read_bytes()
    study.write_bytes(b"damaged" * 1_000)
    here.start(north)
    assert states(north, stolen) == {"revoked"}
    north.stop()
    study.write_bytes(sound)
    here.start(north)


def test_restored_credentials_are_blocked_and_recovered_revocations_apply_locally(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(here, build_asset_rule("letters", DEFERRED, APPROVED))
    approves = ("--class", "officer", "--action", "approve", "--asset", "*/**")
    stolen, moved = (in_both(CredentialHolder.create(north, "person"), *approves) for _ in range(2))
    honest, renewed = (create_officer(north, "--coalition", "home") for _ in range(2))
    suspended = in_both(CredentialHolder.create(north, "agent"), "--read", "released")
    working = CredentialHolder.create(north, "agent").issue_credential(
        "--read", "released", "--coalition", "home"
    )
    version = north.make("released").actuation
    # This is meant for the study alone, and the backup has it.
    (in_study,) = (
        each for each in north.reader("study").list_credentials() if each["subject"].endswith(moved.name)
    )
    north.comity("credential", "revoke", in_study["credential"], "--coalition", "study")
    second = now()
    wait_until_truthy(lambda: now() > second)
    file = back_up_node(north)
    north.comity("key", "stolen", stolen.name)
    north.comity("agent", "suspend", suspended.name)
    north.bridge.record_check(CheckRequest("released", version, "has_rows", passed=False))
    adverse = ("revocation", "suspension", "observation")
    wait_until_truthy(
        lambda: sum(each.header.member == NORTH for each in institute.list_records("study", *adverse)) == 4
    )
    institute.stop()

    assert len(restore_node(here, north, file)["credentials"]) == 8
    intent = north.step("letters", run="first", wait_s=0.0).intent
    assert "restore_unconfirmed" in [each.code for each in north.bridge.get_step(intent).causes]
    for person in (stolen, honest):
        words = ("approve", intent, "--key", person.key, "--credential", person.credential, "--yes")
        assert "comity node restore --confirm" in north.run_for_output(*words, status=None)
    waits(lambda: north.step("beds", credential=working.credential))
    assert working.call_tool("assets")["code"] == "restore_unconfirmed"
    assert "waiting for node restore --confirm" in north.run_for_output("agent", "list")
    renewed.issue_credential(*approves, "--coalition", "home").approve(intent)
    assert north.bridge.get_step(intent, wait_s=10.0).outcome == "execute"

    north.comity("node", "restore", "--confirm")
    assert working.call_tool("assets")["outcome"] != "error"
    assert "waiting for" not in north.run_for_output("agent", "list")
    intent = north.step("letters", run="second", configuration="0" * 64, wait_s=0.0).intent
    stolen.approve(intent)
    assert north.bridge.get_step(intent, wait_s=10.0).outcome == "execute"
    # The partner comes back after the confirmation.
    here.start(institute)
    wait_until_truthy(
        lambda: (states(north, stolen), states(north, suspended)) == ({"revoked"}, {"suspended"})
    )
    with pytest.raises(NodeError, match="invalidates the permit"):
        north.record_outputs(north.bridge.get_step(intent))
    assert suspended.call_tool("assets")["code"] == "agent_suspended"
    wait_until_truthy(
        lambda: "failed" in {record.header.outcome for record in north.list_records("home", "observation")}
    )
    assert north.step("summary", "released").outcome == "refuse"

    here.restart(north)
    assert (states(north, stolen), states(north, moved)) == ({"revoked"}, {"in force"})
    north.comity("audit", "--coalition", "home", "--out", here.place / "report", status=None)
    assert "operator confirmed" in (here.place / "report/report.html").read_text()
    listed = north.comity("node", "restore", "--confirm")["taken_back"]
    assert sorted(each["state"] for each in listed) == ["revoked", "suspended"]

    assert_revoked_while_study_is_unavailable(here, north, stolen)
    for finding in warnings(north):
        run_comity(*shlex.split(finding["command"])[1:])
    assert not warned(north)


def test_restore_neither_revives_revoked_automation_nor_trusts_unconfirmed_approver(
    here: StudyHarness,
) -> None:
    north, institute = create_clinic_and_institute(here, "", build_asset_rule("pooled", DEFERRED, APPROVED))
    person = create_officer(north, "--coalition", "study")
    wait_until_truthy(
        lambda: any(each["subject"].endswith(person.name) for each in institute.reader().list_credentials())
    )
    file = back_up_node(north)
    listed = north.reader("study").list_credentials()
    (own,) = (each for each in listed if (each["member"], each["subject_kind"]) == (NORTH, "automation"))
    north.comity("credential", "revoke", own["credential"], "--wait", 20)
    restore_node(here, north, file)
    here.wait_until_connected(north, "study")
    # The restore has signed the revoked credential again, for the new key, in both coalitions.
    for asset in ("released", "beds"):
        with pytest.raises(NodeError, match="no automation credential"):
            north.step(asset)
    intent = institute.step("pooled", wait_s=0.0).intent
    wait_until_truthy(lambda: institute.bridge.get_step(intent).needs)
    institute.comity("approve", intent, "--key", person.key, "--credential", person.credential, "--yes")
    wait_until_truthy(lambda: institute.bridge.get_step(intent).votes[NORTH] == "restore_unconfirmed")


def test_cursors_table_contains_only_cursors(here: StudyHarness) -> None:
    """After work in two coalitions, events that wait, questions by asset, and a restore."""
    north, _ = create_clinic_and_institute(here)
    with run_receiver() as gone:
        configure_openlineage(NodeDirectory(north.home), gone.url)
    here.restart(north)
    north.make("patients")
    north.make("released", "patients")
    intent = north.step("beds", run="fails").intent
    north.bridge.start_output(StartRequest(intent, "beds"))
    assert north.bridge.report_failure(FailureRequest(intent, "fails")).starts == 1
    assert north.comity("uses", "patients", "--coalition", "home")["uses"]
    restore_node(here, north, back_up_node(north))
    own, study = (each.store for each in NodeDirectory(north.home).list_coalitions())
    wait_until_truthy(
        lambda: execute_sql(study, "SELECT * FROM regained") and execute_sql(study, "SELECT * FROM cursors")
    )
    assert execute_sql(own, "SELECT failures_sent, failures FROM lineage_outbox") == [(0, 1)]
    assert find_non_feed_cursor_rows(own) == find_non_feed_cursor_rows(study) == []


@pytest.mark.quick
def test_restore_marker_with_invalid_utf8_is_treated_as_unconfirmed(tmp_path) -> None:
    (tmp_path / "restored.json").write_bytes(b'[{"key": "\xff"}]')
    assert "has not confirmed" in describe_restores(NodeDirectory(tmp_path))[0]

"""Tests `comity renew` and the health checks that prompt operators to run it."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from agents import update_node_config
from comity.node.client import NodeError
from comity.node.clock import DAY_S
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.worker_tokens import authenticate_worker_token, issue_worker_token
from comity.node.notify.health_changes import PERSISTENT_AFTER_S, UPLOAD_S, HealthChangeDetector
from comity.node.signing.context import now
from command_line import run_comity
from http_receiver import run_receiver
from metrics_scraper import scrape_metrics
from sealed_study import create_sealed_study, find_unencrypted_files
from shifted_clock import ShiftedClock
from study_coalitions import (
    BASE,
    INSTITUTE,
    NORTH,
    back_up_node,
    build_policy_toml,
    restore_node,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow
SUPPORT = Path(__file__).parents[2] / "support"
AUTOMATION = (
    "--kind",
    "automation",
    "--node-key",
    "--subject",
    "automation/dagster",
    "--class",
    "data-steward",
)


@pytest.fixture
def clock(monkeypatch):
    return ShiftedClock(monkeypatch)


@pytest.fixture
def harness(clock):
    with run_study_harness(expected=["coalition_out"]) as study_harness:
        yield study_harness


@pytest.fixture
def north(harness):
    north = harness.member(NORTH)
    harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
    return north


def issue_person_credential(member, name, *more, kind="person"):
    key = member.home.parent / name.replace("/", "-")
    if not key.exists():
        run_comity("key", "new", key)
    options = ("--subject", name, "--kind", kind, "--class", "officer", "--public", f"{key}.pub.json")
    return member.comity("credential", "issue", *options, *more)["record"], key


def get_problems(member, coalition="home"):
    return {
        row["about"]: row
        for row in member.reader(coalition).get_status()["problems"]
        if row["check"] != "disk"
    }


def as_finding(problem):
    """Return the doctor's finding for an expiration problem, which is worded as a complete sentence."""
    text = problem["sentence"].removesuffix(".")
    return problem | {"sentence": f"{text[0].upper()}{text[1:]}."}


def run_renew(member, *arguments, status=0):
    rows = member.comity("renew", *arguments, "--yes", status=status)["endings"]
    return {row["name"]: row for row in rows if row["done"]}


def test_node_credential_expires_with_certificate_before_and_after_renewal(north, clock):
    def get_expiry_times():
        return {item.kind: item.ends for item in north.reader().list_expiring_items()}

    assert (first := get_expiry_times())["credential"] == first["certificate"]
    assert run_renew(north) == {}
    clock.day = 340
    assert "Nothing was changed" in north.run_for_output("renew", status=1)
    assert get_expiry_times() == first
    assert len(run_renew(north)) == 2
    assert (
        get_expiry_times()["credential"]
        == get_expiry_times()["certificate"]
        > first["certificate"] + 339 * DAY_S
    )
    clock.day = 400
    assert north.materialize("table")


def test_stopped_node_can_be_renewed_after_expiry(harness, north, clock):
    north.stop()
    clock.day = 500
    assert "comity renew" in north.run_for_output("node", "doctor", status=1)
    assert {row["kind"] for row in run_renew(north).values()} == {"certificate", "credential"}
    assert run_renew(north) == {}
    harness.start(north)
    assert wait_until_truthy(lambda: not get_problems(north))
    assert north.materialize("table")


def test_expired_credential_is_reported_everywhere_until_renewed(north, clock):
    north.comity("credential", "issue", *AUTOMATION, "--days", "400")
    clock.day = 350
    run_renew(north)
    clock.day = 390
    assert "expires on" in north.step("table").warnings[0]
    clock.day = 450
    with pytest.raises(NodeError, match="automation credential expired on"):
        north.step("table")
    (problem,) = get_problems(north).values()
    assert (problem["verdict"], problem["command"]) == ("wrong", f"comity renew --home {north.home}")
    assert problem["sentence"] in north.run_for_output("node", "status")
    assert as_finding(problem) in north.comity("node", "doctor", status=1)["checks"]
    run_renew(north)
    assert get_problems(north) == {}
    assert north.step("table").warnings == []


def test_other_items_are_renewed_only_if_specified_and_keep_their_terms(north, clock):
    first, _ = issue_person_credential(
        north, "officer/1", "--action", "approve", "--asset", "a/**", "--days", "60"
    )
    issue_person_credential(north, "officer/2", "--days", "3")
    north.comity("waive", "--asset", "result")
    token = issue_worker_token(
        NodeDirectory(north.home), "etl-1", ("*/**",), "production", now(), now() + 90 * DAY_S
    )
    clock.day = 100
    assert set(get_problems(north)) == {"officer/1", f"{NORTH}/result", "etl-1"}
    checks = north.comity("node", "doctor")["checks"]
    assert all(as_finding(problem) in checks for problem in get_problems(north).values())
    assert run_renew(north) == {}
    renewed_items = run_renew(north, "officer/1", "etl-1")
    rows = {row["credential"]: row for row in north.reader().list_credentials()}
    old = rows[first]
    new = rows[renewed_items["officer/1"]["successor"]]
    changed = {"credential", "state", "replaced_at", "not_before", "not_after", "previous", "salt"}
    assert {name for name in old if old[name] != new[name]} <= changed
    assert round((new["not_after"] - new["not_before"]) / DAY_S) == 60
    assert (
        authenticate_worker_token(NodeDirectory(north.home), token.encode()).ends
        == renewed_items["etl-1"]["until"]
    )
    assert set(get_problems(north)) == {f"{NORTH}/result"}
    assert list(run_renew(north, "--let-expire", "result")) == [f"{NORTH}/result"]
    assert get_problems(north) == {}
    assert [row["state"] for row in north.reader().list_transitions()] == ["expired"]


def test_revoked_item_is_not_renewed_via_predecessor_or_other_coalition(harness, north, clock):
    harness.create_coalition(
        "study", [north, harness.member(INSTITUTE)], build_policy_toml({"*/shared": "shared"})
    )
    home = ("--coalition", "home")
    study = ("--coalition", "study")
    north.comity("credential", "revoke", issue_person_credential(north, "officer/1", *home)[0])
    issue_person_credential(north, "officer/2", *home)
    issue_person_credential(north, "officer/3", "--days", "30", *home)
    other_credential, _ = issue_person_credential(north, "officer/3", *study)
    clock.day = 80
    north.comity("credential", "revoke", other_credential)
    north.run_for_output(
        "credential", "revoke", run_renew(north, "officer/2")["officer/2"]["successor"], *home
    )
    assert {
        row["state"] for row in north.reader("home").list_credentials() if "officer/2" in row["subject"]
    } == {"revoked"}
    north.comity("waive", "--asset", "result", "--days", "10", *home)
    clock.day = 87
    (waiver,) = run_renew(north, "result").values()
    assert "is still active" in north.run_for_output("transition", "withdraw", waiver["successor"])
    assert run_renew(north, "all", status=1) == {}
    clock.day = 100
    for name in ("officer/1", "officer/2", "officer/3"):
        assert "No renewable item matches" in north.run_for_output("renew", name, "--yes", status=2)
    assert get_problems(north) == {}


def test_revoking_original_credential_file_also_revokes_its_renewals(north, clock, tmp_path):
    issue_person_credential(north, "officer/1", "--out", tmp_path / "credential", "--publish")
    for clock.day in (100, 180):
        run_renew(north, "officer/1")
    north.comity("credential", "revoke", tmp_path / "credential")
    assert [row["state"] for row in north.reader().list_credentials() if "officer" in row["subject"]] == [
        "revoked"
    ] * 3


@pytest.mark.parametrize("revoked", ["renewed", "issued"])
def test_reissued_credential_is_revoked_separately(north, clock, revoked):
    ids = {"first": issue_person_credential(north, "officer/1")[0]}
    clock.day = 80
    ids["renewed"] = run_renew(north, "officer/1")["officer/1"]["successor"]
    ids["issued"], _ = issue_person_credential(north, "officer/1", "--previous", ids["renewed"])
    left = north.comity("credential", "revoke", ids[revoked])["left"]
    inactive_credentials = {
        row["credential"] for row in north.reader().list_credentials() if row["state"] == "revoked"
    }
    assert inactive_credentials == (
        {ids["first"], ids["renewed"]} if revoked == "renewed" else {ids["issued"]}
    )
    assert set(left) == set(ids.values()) - inactive_credentials


def test_renewed_consent_keeps_rules_and_per_class_durations(north, clock, tmp_path):
    (tmp_path / "own.cedar").write_text(BASE)
    consents = ("--consent", "internal=standing:60", "--consent", "*=standing:200", "--consent", "other=live")
    north.comity("owner-policy", "publish", *consents, "--rules", tmp_path / "own.cedar", "--yes")
    clock.day = 50
    assert list(run_renew(north)) == ["internal"]
    clock.day = 190
    renewed_items = run_renew(north)
    assert round((renewed_items["*"]["until"] - renewed_items["internal"]["until"]) / DAY_S) == 140
    body = north.comity("record", "show", renewed_items["*"]["successor"])["body"]
    assert (body["rules"], len(body["consents"])) == (BASE, 3)


def test_renewing_delegated_credential_requires_delegator_key(north, clock):
    above, key = issue_person_credential(north, "analyst/1", "--delegations", "1")
    _, other = issue_person_credential(north, "agent/1", "--under", above, "--key", key, kind="agent")
    clock.day = 95
    assert get_problems(north)["agent/1"]["command"].endswith("--key FILE")
    assert "Renew that credential first" in north.run_for_output(
        "renew", "agent/1", "--key", key, "--yes", status=1
    )
    assert list(run_renew(north, "all", "--key", other, status=1)) == ["analyst/1"]
    assert list(run_renew(north, "agent/1", "--key", key)) == ["agent/1"]
    assert get_problems(north) == {}


def test_unconfirmed_restore_renews_only_node_certificate_and_credential(harness, north, clock):
    issue_person_credential(north, "officer/1")
    north.comity("owner-policy", "publish", "--consent", "*=standing:90")
    restore_node(harness, north, back_up_node(north))
    clock.day = 360
    assert {row["kind"] for row in run_renew(north, "all", status=1).values()} == {
        "certificate",
        "credential",
    }
    assert "Confirm the restore first" in get_problems(north)["officer/1"]["sentence"]
    north.comity("node", "restore", "--confirm")
    assert set(run_renew(north, "all")) == {"officer/1", "*"}


def test_node_works_after_renewal_with_clock_set_ahead(harness, north, clock):
    clock.day = 700
    run_renew(north)
    clock.day = 1
    harness.restart(north)
    assert north.materialize("table")
    clock.day = 350
    assert len(run_renew(north)) == 2


def test_work_spanning_renewal_verifies_in_bundle_and_report(harness, north, clock, tmp_path):
    institute = harness.member(INSTITUTE)
    harness.create_coalition(
        "study", [north, institute], build_policy_toml({"*/shared": "shared", "*/result": "shared"})
    )
    clock.day = 350
    study = ("--coalition", "study")
    permitted = north.step("shared")
    clock.day = 355
    assert "Ask that member" in get_problems(north, "study")[INSTITUTE]["sentence"]
    clock.day = 350
    assert len(run_renew(north)) == 2
    run_renew(institute)
    north.record_outputs(permitted)
    clock.day = 400
    institute.materialize("result", f"{NORTH}/shared")
    institute.comity("lineage", "export", "result", "--out", tmp_path / "bundle")
    institute.comity("coalition", "roots", "--out", tmp_path / "roots")
    run_comity("verify", tmp_path / "bundle", "--roots", tmp_path / "roots")
    north.comity("audit", "--since", "2020-01-01", "--out", tmp_path / "report", *study)
    run_comity("verify", tmp_path / "report", "--require", "enforced,whole")


def test_data_sealed_before_renewal_is_readable_afterward(harness, clock):
    study = create_sealed_study(harness)
    study.release(1)
    clock.day = 350
    assert (len(run_renew(study.north)), len(run_renew(study.institute))) == (2, 2)
    clock.day = 400
    assert study.read_as_institute().days[0] == 1
    study.release(2)
    assert study.read_as_institute().days[0] == 2
    assert find_unencrypted_files(study.shared) == find_unencrypted_files(study.north.home / "data") == []


KILLED = """
import os, signal, sys, pytest
from comity.node.cli.app import app
from comity.node.client import NodeClient
from shifted_clock import ShiftedClock

ShiftedClock(pytest.MonkeyPatch()).day, left = int(sys.argv[1]), iter(range(int(sys.argv[2])))

def write(*_):
    if next(left, None) is None:
        os.kill(os.getpid(), signal.SIGKILL)

submit = NodeClient.submit_record
NodeClient.submit_record = lambda *arguments: write() or submit(*arguments)
sys.addaudithook(lambda event, paths: event == "os.rename" and str(paths[1]).startswith(sys.argv[3]) and write())
app(["renew", "--yes", "--home", sys.argv[3]])
"""
"""`comity renew` on a day. After some files and records, it is killed just before it writes the next one."""


@pytest.mark.parametrize("is_running", [True, False])
def test_rerun_completes_killed_renewal(harness, north, clock, is_running):
    north.comity("owner-policy", "publish", "--consent", "*=standing:365")
    for writes in range(10):
        clock.day += 350
        if not is_running:
            north.stop()
        command = [sys.executable, "-c", KILLED, str(clock.day), str(writes), north.home]
        status = subprocess.run(command, cwd=SUPPORT, capture_output=True, check=False).returncode
        run_renew(north)
        assert run_renew(north) == {}
        if not is_running:
            harness.start(north)
        expiry_times = {item.kind: item.ends for item in north.reader().list_expiring_items()}
        assert expiry_times["certificate"] == expiry_times["credential"]
        assert min(expiry_times["certificate"], expiry_times["consent"]) > now() + 360 * DAY_S
        assert wait_until_truthy(lambda: not get_problems(north))
        assert north.materialize("table")
        if status != -signal.SIGKILL:
            break
    assert (status, writes) == (0, 4 if is_running else 1)


def test_specified_credential_id_resolves_to_its_renewal(north, clock):
    named_credential = north.comity("credential", "issue", *AUTOMATION, "--days", "400")["record"]
    clock.day = 350
    run_renew(north)
    clock.day = 390
    assert "comity renew" in north.step("table", credential=named_credential).warnings[0]
    run_renew(north)
    clock.day = 410
    assert north.materialize("table", credential=named_credential)


def test_webhook_and_metrics_report_same_problem_as_status(harness, north):
    issue_worker_token(
        NodeDirectory(north.home), "etl-1", ("*/**",), "production", now() - 90 * DAY_S, now() - DAY_S
    )
    with run_receiver() as webhook:
        update_node_config(north, notify_webhook=webhook.url)
        harness.restart(north)
        event = json.loads(webhook.accepted_requests.get(timeout=30)[1])
    assert (event["event"], event["assets"], event["problems"]) == (
        "health",
        [],
        [get_problems(north)["etl-1"]],
    )
    assert (
        trio.run(scrape_metrics, NodeDirectory(north.home))["comity_problems", (("check", "workers"),)] == 1
    )


def test_webhook_reports_a_failed_feed_immediately_and_a_silent_upload_only_if_lasting():
    failed, silent = ({"check": check, "about": ""} for check in ("feeds", "uploads"))
    changes = HealthChangeDetector()
    reported = [changes.detect_change([failed, silent], now) for now in (0, PERSISTENT_AFTER_S, UPLOAD_S)]
    assert reported == [[failed], None, [failed, silent]]


def test_webhook_reports_expiry_immediately_and_outages_only_if_lasting():
    expiry_problem, outage_problem = ({"check": check, "about": ""} for check in ("credentials", "peer"))
    changes = HealthChangeDetector()
    polls = [
        ([], 0),
        ([outage_problem], 5),
        ([expiry_problem, outage_problem], 10),
        ([expiry_problem, outage_problem], 5 + PERSISTENT_AFTER_S),
        ([], 300),
        ([], 400),
    ]
    assert [changes.detect_change(*poll) for poll in polls] == [
        None,
        None,
        [expiry_problem],
        [expiry_problem, outage_problem],
        [],
        None,
    ]

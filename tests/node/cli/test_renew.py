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
from comity.node.notify.health_changes import PERSISTENT_AFTER_S, HealthChangeDetector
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
def here(clock):
    with run_study_harness(expected=["coalition_out"]) as here:
        yield here


@pytest.fixture
def north(here):
    north = here.member(NORTH)
    here.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
    return north


def person(member, name, *more, kind="person"):
    key = member.home.parent / name.replace("/", "-")
    if not key.exists():
        run_comity("key", "new", key)
    options = ("--subject", name, "--kind", kind, "--class", "officer", "--public", f"{key}.pub.json")
    return member.comity("credential", "issue", *options, *more)["record"], key


def problems(member, coalition="home"):
    return {
        row["about"]: row
        for row in member.reader(coalition).get_status()["problems"]
        if row["check"] != "disk"
    }


def as_finding(problem):
    """Return the doctor's finding for an expiration problem, which is worded as a complete sentence."""
    text = problem["sentence"].removesuffix(".")
    return problem | {"sentence": f"{text[0].upper()}{text[1:]}."}


def renewed(member, *words, status=0):
    rows = member.comity("renew", *words, "--yes", status=status)["endings"]
    return {row["name"]: row for row in rows if row["done"]}


def test_node_credential_expires_with_certificate_before_and_after_renewal(north, clock):
    def ends():
        return {ending.kind: ending.ends for ending in north.reader().list_expiring_items()}

    assert (first := ends())["credential"] == first["certificate"]
    assert renewed(north) == {}
    clock.day = 340
    assert "Nothing was changed" in north.run_for_output("renew", status=1)
    assert ends() == first
    assert len(renewed(north)) == 2
    assert ends()["credential"] == ends()["certificate"] > first["certificate"] + 339 * DAY_S
    clock.day = 400
    assert north.make("table")


def test_stopped_node_can_be_renewed_after_expiry(here, north, clock):
    north.stop()
    clock.day = 500
    assert "comity renew" in north.run_for_output("node", "doctor", status=1)
    assert {row["kind"] for row in renewed(north).values()} == {"certificate", "credential"}
    assert renewed(north) == {}
    here.start(north)
    assert wait_until_truthy(lambda: not problems(north))
    assert north.make("table")


def test_expired_credential_is_reported_everywhere_until_renewed(north, clock):
    north.comity("credential", "issue", *AUTOMATION, "--days", "400")
    clock.day = 350
    renewed(north)
    clock.day = 390
    assert "expires on" in north.step("table").warnings[0]
    clock.day = 450
    with pytest.raises(NodeError, match="automation credential expired on"):
        north.step("table")
    (problem,) = problems(north).values()
    assert (problem["verdict"], problem["command"]) == ("wrong", f"comity renew --home {north.home}")
    assert problem["sentence"] in north.run_for_output("node", "status")
    assert as_finding(problem) in north.comity("node", "doctor", status=1)["checks"]
    renewed(north)
    assert problems(north) == {}
    assert north.step("table").warnings == []


def test_other_items_are_renewed_only_if_specified_and_keep_their_terms(north, clock):
    first, _ = person(north, "officer/1", "--action", "approve", "--asset", "a/**", "--days", "60")
    person(north, "officer/2", "--days", "3")
    north.comity("waive", "--asset", "result")
    token = issue_worker_token(
        NodeDirectory(north.home), "etl-1", ("*/**",), "production", now(), now() + 90 * DAY_S
    )
    clock.day = 100
    assert set(problems(north)) == {"officer/1", f"{NORTH}/result", "etl-1"}
    doctor = north.comity("node", "doctor")["checks"]
    assert all(as_finding(problem) in doctor for problem in problems(north).values())
    assert renewed(north) == {}
    done = renewed(north, "officer/1", "etl-1")
    rows = {row["credential"]: row for row in north.reader().list_credentials()}
    old = rows[first]
    new = rows[done["officer/1"]["successor"]]
    changed = {"credential", "state", "replaced_at", "not_before", "not_after", "previous", "salt"}
    assert {name for name in old if old[name] != new[name]} <= changed
    assert round((new["not_after"] - new["not_before"]) / DAY_S) == 60
    assert authenticate_worker_token(NodeDirectory(north.home), token.encode()).ends == done["etl-1"]["until"]
    assert set(problems(north)) == {f"{NORTH}/result"}
    assert list(renewed(north, "--let-end", "result")) == [f"{NORTH}/result"]
    assert problems(north) == {}
    assert [row["state"] for row in north.reader().list_transitions()] == ["expired"]


def test_revoked_item_is_not_renewed_via_predecessor_or_other_coalition(here, north, clock):
    here.create_coalition("study", [north, here.member(INSTITUTE)], build_policy_toml({"*/shared": "shared"}))
    home = ("--coalition", "home")
    study = ("--coalition", "study")
    north.comity("credential", "revoke", person(north, "officer/1", *home)[0])
    person(north, "officer/2", *home)
    person(north, "officer/3", "--days", "30", *home)
    elsewhere, _ = person(north, "officer/3", *study)
    clock.day = 80
    north.comity("credential", "revoke", elsewhere)
    north.run_for_output("credential", "revoke", renewed(north, "officer/2")["officer/2"]["successor"], *home)
    assert {
        row["state"] for row in north.reader("home").list_credentials() if "officer/2" in row["subject"]
    } == {"revoked"}
    north.comity("waive", "--asset", "result", "--days", "10", *home)
    clock.day = 87
    (waiver,) = renewed(north, "result").values()
    assert "is still active" in north.run_for_output("transition", "withdraw", waiver["successor"])
    assert renewed(north, "all", status=1) == {}
    clock.day = 100
    for name in ("officer/1", "officer/2", "officer/3"):
        assert "No renewable item matches" in north.run_for_output("renew", name, "--yes", status=2)
    assert problems(north) == {}


def test_revoking_original_credential_file_also_revokes_its_renewals(north, clock, tmp_path):
    person(north, "officer/1", "--out", tmp_path / "credential", "--publish")
    for clock.day in (100, 180):
        renewed(north, "officer/1")
    north.comity("credential", "revoke", tmp_path / "credential")
    assert [row["state"] for row in north.reader().list_credentials() if "officer" in row["subject"]] == [
        "revoked"
    ] * 3


@pytest.mark.parametrize("revoked", ["renewed", "issued"])
def test_reissued_credential_is_revoked_separately(north, clock, revoked):
    ids = {"first": person(north, "officer/1")[0]}
    clock.day = 80
    ids["renewed"] = renewed(north, "officer/1")["officer/1"]["successor"]
    ids["issued"], _ = person(north, "officer/1", "--previous", ids["renewed"])
    left = north.comity("credential", "revoke", ids[revoked])["left"]
    gone = {row["credential"] for row in north.reader().list_credentials() if row["state"] == "revoked"}
    assert gone == ({ids["first"], ids["renewed"]} if revoked == "renewed" else {ids["issued"]})
    assert set(left) == set(ids.values()) - gone


def test_renewed_consent_keeps_rules_and_per_class_durations(north, clock, tmp_path):
    (tmp_path / "own.cedar").write_text(BASE)
    consents = ("--consent", "internal=standing:60", "--consent", "*=standing:200", "--consent", "other=live")
    north.comity("owner-policy", "publish", *consents, "--rules", tmp_path / "own.cedar")
    clock.day = 50
    assert list(renewed(north)) == ["internal"]
    clock.day = 190
    done = renewed(north)
    assert round((done["*"]["until"] - done["internal"]["until"]) / DAY_S) == 140
    body = north.comity("record", "show", done["*"]["successor"])["body"]
    assert (body["rules"], len(body["consents"])) == (BASE, 3)


def test_renewing_delegated_credential_requires_delegator_key(north, clock):
    above, key = person(north, "analyst/1", "--delegations", "1")
    _, other = person(north, "agent/1", "--under", above, "--key", key, kind="agent")
    clock.day = 95
    assert problems(north)["agent/1"]["command"].endswith("--key FILE")
    assert "Renew that credential first" in north.run_for_output(
        "renew", "agent/1", "--key", key, "--yes", status=1
    )
    assert list(renewed(north, "all", "--key", other, status=1)) == ["analyst/1"]
    assert list(renewed(north, "agent/1", "--key", key)) == ["agent/1"]
    assert problems(north) == {}


def test_unconfirmed_restore_renews_only_node_certificate_and_credential(here, north, clock):
    person(north, "officer/1")
    north.comity("owner-policy", "publish", "--consent", "*=standing:90")
    restore_node(here, north, back_up_node(north))
    clock.day = 360
    assert {row["kind"] for row in renewed(north, "all", status=1).values()} == {"certificate", "credential"}
    assert "Confirm the restore first" in problems(north)["officer/1"]["sentence"]
    north.comity("node", "restore", "--confirm")
    assert set(renewed(north, "all")) == {"officer/1", "*"}


def test_node_works_after_renewal_with_clock_set_ahead(here, north, clock):
    clock.day = 700
    renewed(north)
    clock.day = 1
    here.restart(north)
    assert north.make("table")
    clock.day = 350
    assert len(renewed(north)) == 2


def test_work_spanning_renewal_verifies_in_bundle_and_report(here, north, clock, tmp_path):
    institute = here.member(INSTITUTE)
    here.create_coalition(
        "study", [north, institute], build_policy_toml({"*/shared": "shared", "*/result": "shared"})
    )
    clock.day = 350
    study = ("--coalition", "study")
    permitted = north.step("shared")
    clock.day = 355
    assert "Ask that member" in problems(north, "study")[INSTITUTE]["sentence"]
    clock.day = 350
    assert len(renewed(north)) == 2
    renewed(institute)
    north.record_outputs(permitted)
    clock.day = 400
    institute.make("result", f"{NORTH}/shared")
    institute.comity("lineage", "export", "result", "--out", tmp_path / "bundle")
    institute.comity("coalition", "roots", "--out", tmp_path / "roots")
    run_comity("verify", tmp_path / "bundle", "--roots", tmp_path / "roots")
    north.comity("audit", "--since", "2020-01-01", "--out", tmp_path / "report", *study)
    run_comity("verify", tmp_path / "report", "--require", "enforced,whole")


def test_data_sealed_before_renewal_is_readable_afterward(here, clock):
    study = create_sealed_study(here)
    study.release(1)
    clock.day = 350
    assert (len(renewed(study.north)), len(renewed(study.institute))) == (2, 2)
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
def test_rerun_completes_killed_renewal(here, north, clock, is_running):
    north.comity("owner-policy", "publish", "--consent", "*=standing:365")
    for writes in range(10):
        clock.day += 350
        if not is_running:
            north.stop()
        command = [sys.executable, "-c", KILLED, str(clock.day), str(writes), north.home]
        status = subprocess.run(command, cwd=SUPPORT, capture_output=True, check=False).returncode
        renewed(north)
        assert renewed(north) == {}
        if not is_running:
            here.start(north)
        ends = {ending.kind: ending.ends for ending in north.reader().list_expiring_items()}
        assert ends["certificate"] == ends["credential"]
        assert min(ends["certificate"], ends["consent"]) > now() + 360 * DAY_S
        assert wait_until_truthy(lambda: not problems(north))
        assert north.make("table")
        if status != -signal.SIGKILL:
            break
    assert (status, writes) == (0, 4 if is_running else 1)


def test_specified_credential_id_resolves_to_its_renewal(north, clock):
    named = north.comity("credential", "issue", *AUTOMATION, "--days", "400")["record"]
    clock.day = 350
    renewed(north)
    clock.day = 390
    assert "comity renew" in north.step("table", credential=named).warnings[0]
    renewed(north)
    clock.day = 410
    assert north.make("table", credential=named)


def test_webhook_and_metrics_report_same_problem_as_status(here, north):
    issue_worker_token(
        NodeDirectory(north.home), "etl-1", ("*/**",), "production", now() - 90 * DAY_S, now() - DAY_S
    )
    with run_receiver() as hook:
        update_node_config(north, notify_webhook=hook.url)
        here.restart(north)
        event = json.loads(hook.told.get(timeout=30)[1])
    assert (event["event"], event["assets"], event["problems"]) == ("health", [], [problems(north)["etl-1"]])
    assert (
        trio.run(scrape_metrics, NodeDirectory(north.home))["comity_problems", (("check", "workers"),)] == 1
    )


def test_webhook_reports_expiry_immediately_and_outages_only_if_lasting():
    ended, away = ({"check": check, "about": ""} for check in ("credentials", "peer"))
    changes = HealthChangeDetector()
    looks = [
        ([], 0),
        ([away], 5),
        ([ended, away], 10),
        ([ended, away], 5 + PERSISTENT_AFTER_S),
        ([], 300),
        ([], 400),
    ]
    assert [changes.detect_change(*look) for look in looks] == [None, None, [ended], [ended, away], [], None]

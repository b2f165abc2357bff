"""Tests with real nodes that a recipient's own approval of its step gets it none of the owner's data."""

from __future__ import annotations

import json
import time

import pytest

import comity
from agents import CredentialHolder
from audit_scenario import read_decision_rows
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.limits import LEASE_S
from command_line import run_comity
from node_barrier import settle
from overview_data import fetch_overview, start_web_ui
from script_clinic import run_copy_step
from sealed_study import EACH_VERSION, UNSEALED_POLICY
from shared_study import create_shared_study
from shifted_clock import ShiftedClock
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    SOUTH,
    build_asset_rule,
    create_approver,
    use_founding_edition,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow
RULE = build_asset_rule("pooled", DEFERRED, APPROVED)


def request_read(study):
    with pytest.raises(comity.StepDeferred) as caught:
        study.read(wait_max_s=1.0)
    return caught.value.intent


def test_only_the_owner_is_asked_and_only_its_approval_counts(study_harness):
    south = study_harness.member(SOUTH)
    study = create_shared_study(study_harness, UNSEALED_POLICY, RULE, south)
    study.release(1)
    study.institute.comity("share", "pooled", "--to", SOUTH)
    intent = request_read(study)
    wait_until_truthy(lambda: study.north.comity("waiting"))
    assert south.comity("waiting") == []
    officer = CredentialHolder.create(study.institute, "person").issue_credential(
        "--class", "officer", "--action", "approve", "--asset", "*/**"
    )
    signer = ("--key", officer.key, "--credential", officer.credential, "--yes")

    assert study.institute.comity("approve", intent, *signer, status=1)["problem"]
    assert request_read(study) == intent
    create_approver(study.north, "study")(intent)
    assert len(study.read(wait_max_s=30.0))

    report = study_harness.directory / "report"
    study.institute.comity("audit", "--out", report, "--names")
    (row,) = (
        row for row in read_decision_rows(report) if (row["record"], row["outcome"]) == (intent, "execute")
    )
    assert [name.partition("/")[0] for name in row["approved_by"]] == [NORTH]
    run_comity("verify", report, "--roots", report / "roots.toml", "--accept", "enforced,whole")

    # Disclosures list the step's approvers once its result has been sent on.
    study.north.comity("release", "approve", f"{INSTITUTE}/pooled", "--to", SOUTH)
    settle()
    run_copy_step(f"{INSTITUTE}/pooled", "released", **study.build_step_options(south))
    start_web_ui(study_harness, study.institute)
    (sent,) = fetch_overview(study.institute)["left"]
    assert [NORTH in name for name in sent["allowed"][0]["policies"][0]["approved_by"]] == [True]


def test_owner_sends_no_file_if_an_older_edition_permits_the_step_without_it(study_harness, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    others = [study_harness.member(name) for name in (SOUTH, "board.example")]
    with use_founding_edition(Edition.SIXTH):
        study = create_shared_study(study_harness, UNSEALED_POLICY, RULE, *others)
    study.north.comity("owner-policy", "publish", "--consent", "*=standing:30")
    study.release(1)
    intent = request_read(study)
    create_approver(study.institute, "study")(intent)

    with pytest.raises(comity.StepError) as caught:
        study.read(wait_max_s=30.0)
    assert "fetch_refused" in caught.value.codes

    create_approver(study.north, "study")(intent)
    clock.second = LEASE_S + 1
    assert len(study.read(wait_max_s=60.0))


def test_fetched_version_can_be_approved_again_after_a_withdrawal(study_harness):
    study = create_shared_study(study_harness, UNSEALED_POLICY + EACH_VERSION)
    officer = study.create_release_officer()
    study.release(1)
    record = json.loads(officer("approve", "released", "--yes", "--json"))["record"]
    wait_until_truthy(study.institute.bridge.list_partner_assets)
    study.read()

    officer("withdraw", record)
    with pytest.raises(comity.StepError, match=r"cannot be fetched.*`comity release approve"):
        study.read()
    assert [row["state"] for row in study.north.comity("release", "list")] == ["waiting"]

    # Within the same second, a new approval would be identical to the withdrawn record.
    second = int(time.time())
    wait_until_truthy(lambda: int(time.time()) > second)
    officer("approve", f"{NORTH}/released", "--to", study.institute.name, "--yes")
    assert len(study.read())
    assert study.north.comity("release", "list") == []

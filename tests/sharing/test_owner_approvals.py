"""Tests with real nodes that a recipient's own approval of its step gets it none of the owner's data."""

from __future__ import annotations

import pytest

import comity
from agents import CredentialHolder
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.limits import LEASE_S
from sealed_study import UNSEALED_POLICY
from shared_study import create_shared_study
from shifted_clock import ShiftedClock
from study_coalitions import (
    APPROVED,
    DEFERRED,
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

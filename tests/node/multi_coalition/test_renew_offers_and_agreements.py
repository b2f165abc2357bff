"""Tests `comity renew` with offers and with agreements to share data."""

from __future__ import annotations

import pytest

from agents import create_officer
from alliances import set_up_carried_asset
from pooling_study import (
    TOTAL_SQL,
    build_pooling_policy,
    build_visits_table,
    create_pooling_study,
    offer_table,
)
from shifted_clock import ShiftedClock
from study_coalitions import INSTITUTE, NORTH, build_policy_toml, run_study_harness, wait_until_truthy

pytestmark = pytest.mark.slow


def list_due_renewals(member):
    return {(row["kind"], row["name"]) for row in member.comity("renew", "--check", status=None)["endings"]}


def test_offer_is_renewed_with_same_options_unless_withdrawn(monkeypatch):
    clock = ShiftedClock(monkeypatch)
    with run_study_harness() as harness:
        institute, north, south = create_pooling_study(harness, build_pooling_policy("visits"))
        offer_table(
            north, institute, "visits", build_visits_table(east=60), "--without", "age", "--days", "30"
        )
        offer_table(south, institute, "visits", build_visits_table(east=60), "--days", "30")
        south.comity("offer", "--withdraw", "visits")
        clock.day = 40
        assert (list_due_renewals(north), list_due_renewals(south)) == ({("offer", "visits")}, set())
        north.comity("renew", "visits", "--yes")
        assert list_due_renewals(north) == set()
        assert "Queries that use age are declined" in north.run_for_output("offer")
        assert institute.comity("pool", TOTAL_SQL.format("visits"), "--wait", 30)["rows"][0]["patients"] == 60


def test_expiring_sharing_agreement_warns_step_and_can_be_renewed(monkeypatch):
    clock = ShiftedClock(monkeypatch)
    releases = f'[[releases]]\ndata_class = "shared"\nrecipients = ["{INSTITUTE}"]\napprovals = ["officer"]\n'
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        harness.create_coalition(
            "study", [north, institute], build_policy_toml({"*/shared": "shared"}, more=releases)
        )
        north.materialize("shared")
        ann = create_officer(north, "--days", "300")
        signer_options = ("--key", ann.key, "--credential", ann.credential)
        north.comity("release", "approve", "shared", "--to", INSTITUTE, "--days", "60", *signer_options)
        clock.day = 50
        assert f"the agreement to share {NORTH}/shared with {INSTITUTE}" in north.step("shared").warnings[0]
        clock.day = 70
        assert list_due_renewals(north) == {("agreement", f"{NORTH}/shared")}
        north.comity("renew", "shared", "--key", ann.key, "--yes")
        assert list_due_renewals(north) == set()
        assert [row["state"] for row in north.comity("release", "list") if row["record"]] == ["approved"]


def test_carrier_is_warned_of_expiring_owner_consent_and_continues_after_renewal(monkeypatch):
    clock = ShiftedClock(monkeypatch)
    with run_study_harness() as harness:
        region, _, _ = set_up_carried_asset(harness)
        carrier, owner = region.members
        clock.day = 80
        (warning,) = carrier.step("regional", "secret_pool").warnings
        assert warning.startswith(
            f"This step depends on a renewal at {owner.name} in north:"
            " the agreement to move data to another coalition"
        )
        owner.comity("renew", "all", "--yes")
        wait_until_truthy(lambda: len(carrier.reader("north").list_transitions()) == 2)
        clock.day = 100
        assert carrier.materialize("regional", "secret_pool")

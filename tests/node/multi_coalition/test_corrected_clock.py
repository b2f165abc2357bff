"""Tests that no step remains blocked after a clock that was running ahead is corrected."""

from __future__ import annotations

import pytest

from node_barrier import UNTIL_SETTLED_S
from shifted_clock import ShiftedClock
from study_coalitions import (
    APPROVED,
    DEFERRED,
    NORTH,
    build_asset_rule,
    create_approver,
    create_clinic_and_institute,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("restarts", [False, True])
def test_steps_submitted_while_clock_was_ahead_run_after_correction(monkeypatch, restarts):
    clock = ShiftedClock(monkeypatch)
    with run_study_harness() as harness:
        north, institute = create_clinic_and_institute(
            harness, study_rules=build_asset_rule("pooled", DEFERRED, APPROVED)
        )
        approve = create_approver(north, "study")
        north.materialize("released")
        waiting = institute.build_step_request("pooled", f"{NORTH}/released", wait_s=UNTIL_SETTLED_S)
        old = institute.bridge.submit_step(waiting)
        clock.second = 7_200
        if restarts:
            for member in (north, institute):
                harness.restart(member)
            harness.wait_until_connected(north, "study")
        north.materialize("made")
        unstarted_request = north.build_step_request("unbegun")
        assert north.bridge.submit_step(unstarted_request).outcome == "execute"
        approve(old.intent)
        institute.bridge.get_step(old.intent, 2.0)
        # In the very second of the old intent, the same step would have the same id.
        clock.second = 2
        wait_until_truthy(
            lambda: all(member.reader("study").get_status()["votes"] for member in (north, institute))
        )
        assert north.record_outputs(north.bridge.submit_step(unstarted_request))
        assert north.materialize("derived", "made")
        assert north.materialize("made")
        second_response = institute.bridge.submit_step(waiting)
        assert second_response.intent != old.intent
        approve(second_response.intent)
        assert institute.record_outputs(institute.bridge.get_step(second_response.intent, 10.0))

"""A clock that ran ahead is corrected, and no step stays held."""

from __future__ import annotations

import pytest

from moved_clock import MovedClock
from studies import APPROVED, DEFERRED, NORTH, clinic_and_institute, eventually, officer, on, studies

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("restarts", [False, True])
def test_steps_of_the_wrong_time_run_again(monkeypatch, restarts):
    clock = MovedClock(monkeypatch)
    with studies() as here:
        north, institute = clinic_and_institute(here, study_rules=on("pooled", DEFERRED, APPROVED))
        approve = officer(institute, "study")
        north.make("released")
        waiting = institute.form("pooled", f"{NORTH}/released", wait_s=0.3)
        old = institute.bridge.submit_step(waiting)
        clock.second = 7_200
        if restarts:
            for member in (north, institute):
                here.restart(member)
            here.until_all(north, "study")
        north.make("made")
        unbegun = north.form("unbegun")
        assert north.bridge.submit_step(unbegun).outcome == "execute"
        approve(old.intent)
        institute.bridge.get_step(old.intent, 2.0)
        # In the very second of the old intent, the same step would have the same id.
        clock.second = 2
        eventually(lambda: all(member.reader("study").get_status()["votes"] for member in (north, institute)))
        assert north.work(north.bridge.submit_step(unbegun))
        assert north.make("derived", "made")
        assert north.make("made")
        again = institute.bridge.submit_step(waiting)
        assert again.intent != old.intent
        approve(again.intent)
        assert institute.work(institute.bridge.get_step(again.intent, 10.0))

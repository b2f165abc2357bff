"""Tests the demo's final claims: a claim holds only if it was confirmed every time that it was checked."""

from __future__ import annotations

import io

from demo_main.story import REQUIRED_CHECKS, DemoReporter


def told(*without: str) -> DemoReporter:
    story = DemoReporter(io.StringIO())
    for name in REQUIRED_CHECKS:
        if name not in without:
            story.record_check(name, {"seen": True}, records={"record": "00"}, runs={"run": "1"})
    return story


def test_demo_is_complete_when_all_claims_are_confirmed() -> None:
    assert told().is_complete
    assert list(told().list_failed_checks()) == []


def test_unchecked_claim_is_reported_as_missing() -> None:
    story = told("curves_equal")
    assert not story.is_complete
    assert list(story.list_failed_checks()) == ["curves_equal"]


def test_optional_claim_affects_result_only_when_checked() -> None:
    story = told()
    assert "software_tpm_quoted" not in story.get_check_results()
    story.record_check("software_tpm_quoted", {"fresh": False})
    assert (story.is_complete, story.list_failed_checks()) == (False, ["software_tpm_quoted"])


def test_single_failed_check_fails_claim_and_is_reported() -> None:
    out = io.StringIO()
    story = DemoReporter(out)
    story.record_check("restricted", {"columns": True, "the right rows": True}, records={"north": "01"})
    story.record_check("restricted", {"columns": True, "the right rows": False}, records={"south": "02"})
    assert story.claims == {"restricted": False}
    assert "NOT OBSERVED: restricted: the right rows" in out.getvalue()
    assert story.proofs["restricted"].records == {"north": "01", "south": "02"}
    story.record_check("restricted", {"the right rows": True})
    assert story.claims == {"restricted": False}


def test_phases_record_output_and_duration() -> None:
    story = DemoReporter(io.StringIO())
    with story.track_phase("one", "The first part"):
        story.print_message("something was seen")
    (phase,) = story.phases
    assert (phase.name, phase.said) == ("one", ["something was seen"])
    assert phase.seconds >= 0

"""Tests the demo's final claims: a claim holds only if it was confirmed every time that it was checked."""

from __future__ import annotations

import io

from demo_main.story import REQUIRED_CHECKS, DemoReporter


def build_reporter(*omitted_checks: str) -> DemoReporter:
    reporter = DemoReporter(io.StringIO())
    for name in REQUIRED_CHECKS:
        if name not in omitted_checks:
            reporter.record_check(name, {"seen": True}, records={"record": "00"}, runs={"run": "1"})
    return reporter


def test_demo_is_complete_when_all_claims_are_confirmed() -> None:
    assert build_reporter().is_complete
    assert list(build_reporter().list_failed_checks()) == []


def test_unchecked_claim_is_reported_as_missing() -> None:
    reporter = build_reporter("curves_equal")
    assert not reporter.is_complete
    assert list(reporter.list_failed_checks()) == ["curves_equal"]


def test_optional_claim_affects_result_only_when_checked() -> None:
    reporter = build_reporter()
    assert "software_tpm_quoted" not in reporter.get_check_results()
    reporter.record_check("software_tpm_quoted", {"fresh": False})
    assert (reporter.is_complete, reporter.list_failed_checks()) == (False, ["software_tpm_quoted"])


def test_single_failed_check_fails_claim_and_is_reported() -> None:
    out = io.StringIO()
    reporter = DemoReporter(out)
    reporter.record_check("restricted", {"columns": True, "the right rows": True}, records={"north": "01"})
    reporter.record_check("restricted", {"columns": True, "the right rows": False}, records={"south": "02"})
    assert reporter.claims == {"restricted": False}
    assert "NOT OBSERVED: restricted: the right rows" in out.getvalue()
    assert reporter.proofs["restricted"].records == {"north": "01", "south": "02"}
    reporter.record_check("restricted", {"the right rows": True})
    assert reporter.claims == {"restricted": False}


def test_phases_record_output_and_duration() -> None:
    reporter = DemoReporter(io.StringIO())
    with reporter.track_phase("one", "The first part"):
        reporter.print_message("something was seen")
    (phase,) = reporter.phases
    assert (phase.name, phase.said) == ("one", ["something was seen"])
    assert phase.seconds >= 0

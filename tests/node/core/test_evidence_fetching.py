"""Tests that a node fetches the evidence for decisions in the background, and before a member leaves."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from comity.node.api import reader_routes
from comity.node.core import evidence_fetching
from study_coalitions import (
    INSTITUTE,
    NORTH,
    REFUSED,
    STUDY_POLICY,
    StudyHarness,
    StudyMember,
    build_asset_rule,
    prune_decisions,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow

Study = tuple[StudyHarness, StudyMember, StudyMember]
FULL_DISK_BYTES = 2**62


@pytest.fixture
def study(monkeypatch) -> Iterator[Study]:
    monkeypatch.setattr(evidence_fetching, "PULL_EVERY_S", 0.05)
    monkeypatch.setattr(evidence_fetching, "FREE_BYTES_WARN", 0)
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        harness.create_coalition(
            "study", [north, institute], STUDY_POLICY, build_asset_rule("pooled", REFUSED)
        )
        yield harness, north, institute


def has_partner_vote(north: StudyMember) -> bool:
    return any(vote.header.member == INSTITUTE for vote in north.list_records("study", "vote"))


def count_missing_evidence(north: StudyMember) -> int | None:
    return north.reader().get_departure_impact(INSTITUTE)["missing_evidence"]


def refuse_and_go_offline(north: StudyMember, institute: StudyMember, monkeypatch) -> None:
    """Leave `north` with a refusal that cites a vote that only the stopped `institute` has."""
    with monkeypatch.context() as patch:
        patch.setattr(evidence_fetching, "FREE_BYTES_WARN", FULL_DISK_BYTES)
        assert institute.step("pooled").outcome == "refuse"
        assert count_missing_evidence(north) == 1
        institute.stop()
    assert not has_partner_vote(north)


def list_audit_warnings(result: dict) -> list[str]:
    return [line for line in result["consequences"] if "`comity audit`" in line]


def test_report_is_complete_after_refused_member_goes_away(study: Study) -> None:
    harness, north, institute = study
    assert institute.step("pooled").outcome == "refuse"
    wait_until_truthy(lambda: has_partner_vote(north))
    institute.stop()
    assert north.comity("audit", "--out", harness.directory / "report")["rows_unproved"] == 0


def test_unexpected_error_does_not_stop_later_fetches(study: Study, monkeypatch) -> None:
    harness, north, institute = study
    failures = []

    def fail(*_arguments):
        failures.append(True)
        raise ValueError

    with monkeypatch.context() as patch:
        patch.setattr(evidence_fetching, "_list_incomplete_records", fail)
        north.materialize("released")
        wait_until_truthy(lambda: failures)
    before = {vote.id for vote in north.list_records("study", "vote")}
    assert institute.step("pooled").outcome == "refuse"
    votes = {vote.id for vote in institute.list_records("study", "vote") if vote.header.member == INSTITUTE}
    assert votes - before
    wait_until_truthy(lambda: votes <= {vote.id for vote in north.list_records("study", "vote")})
    # The harness fails a test that leaves errors in the log.
    harness.lines[:] = [line for line in harness.lines if line["event"] != "peer_unbearable"]


def test_unexpected_error_in_a_retry_does_not_stop_later_fetches(study: Study, monkeypatch) -> None:
    harness, north, institute = study
    failures = []
    fetch_for_rows = evidence_fetching._fetch_for_rows

    async def fail_first_retry(service, rows, on_incomplete) -> None:
        # A first attempt covers a range of rows.
        if not isinstance(rows, range) and not failures:
            failures.append(True)
            raise ValueError
        await fetch_for_rows(service, rows, on_incomplete)

    monkeypatch.setattr(evidence_fetching, "_fetch_for_rows", fail_first_retry)
    monkeypatch.setattr(evidence_fetching, "RETRY_EVERY_S", 0.0)
    harness.restart(north)
    harness.wait_until_connected(north, "")
    with monkeypatch.context() as patch:
        patch.setattr(evidence_fetching, "FREE_BYTES_WARN", FULL_DISK_BYTES)
        assert institute.step("pooled").outcome == "refuse"
        wait_until_truthy(lambda: failures)
    before = {vote.id for vote in institute.list_records("study", "vote")}
    assert institute.step("pooled").outcome == "refuse"
    votes = {vote.id for vote in institute.list_records("study", "vote") if vote.header.member == INSTITUTE}
    assert votes - before
    wait_until_truthy(lambda: votes - before <= {vote.id for vote in north.list_records("study", "vote")})
    harness.lines[:] = [line for line in harness.lines if line["event"] != "peer_unbearable"]


def test_evidence_is_fetched_when_member_reconnects(study: Study, monkeypatch) -> None:
    harness, north, institute = study
    attempts = []
    fetch_for_rows = evidence_fetching._fetch_for_rows

    async def record_attempt(service, rows, on_incomplete) -> None:
        await fetch_for_rows(service, rows, on_incomplete)
        attempts.extend(getattr(on_incomplete, "__self__", ()))

    refuse_and_go_offline(north, institute, monkeypatch)
    north.stop()
    monkeypatch.setattr(evidence_fetching, "_fetch_for_rows", record_attempt)
    harness.start(north)
    wait_until_truthy(lambda: attempts)
    harness.start(institute)
    wait_until_truthy(lambda: has_partner_vote(north))


def test_proposed_departure_fetches_evidence_for_old_decisions(study: Study, monkeypatch) -> None:
    harness, north, institute = study
    refuse_and_go_offline(north, institute, monkeypatch)
    monkeypatch.setattr(evidence_fetching, "RECHECKED_ROWS_MAX", 0)
    harness.restart(north)
    harness.start(institute)
    harness.wait_until_connected(north, "")
    institute.comity("coalition", "leave", "--out", harness.directory / "leave.toml")
    assert not has_partner_vote(north)
    institute.comity("coalition", "propose", harness.directory / "leave.toml")
    wait_until_truthy(lambda: has_partner_vote(north))


@pytest.mark.parametrize("is_online", [False, True])
def test_dismissal_warns_only_if_evidence_cannot_be_fetched(study: Study, monkeypatch, is_online) -> None:
    harness, north, institute = study
    refuse_and_go_offline(north, institute, monkeypatch)
    monkeypatch.setattr(evidence_fetching, "PULL_EVERY_S", 3_600)
    harness.restart(north)
    if is_online:
        harness.start(institute)
        harness.wait_until_connected(north, "")
    result = north.comity("coalition", "dismiss", INSTITUTE, "--out", harness.directory / "dismiss.toml")
    assert (has_partner_vote(north), not list_audit_warnings(result)) == (is_online, is_online)


def test_unfinished_check_is_not_reported_as_complete(study: Study, monkeypatch) -> None:
    harness, north, _ = study
    monkeypatch.setattr(reader_routes, "EVIDENCE_TIMEOUT_S", 0)
    assert count_missing_evidence(north) is None
    assert list_audit_warnings(north.comity("coalition", "leave", "--out", harness.directory / "leave.toml"))


def test_pruned_records_do_not_count_as_missing_evidence(study: Study) -> None:
    harness, north, institute = study
    for _ in range(4):
        north.materialize("released")
    # These records are only seconds old, so a running partner's feed could deliver them again.
    institute.stop()
    prune_decisions(harness, north)
    assert len(north.list_records("study", "intent")) < 4
    assert count_missing_evidence(north) == 0

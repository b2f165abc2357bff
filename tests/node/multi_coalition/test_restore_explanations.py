"""Tests that commands explain the missing records and the large version numbers that follow a restore."""

import pytest

from comity.node.client import OutputSpec
from comity.node.messages.version_states import GENERATION_JUMP_MESSAGE
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.restore_history import read_restores
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import run_comity
from study_coalitions import (
    APPROVED,
    DEFERRED,
    back_up_node,
    build_asset_rule,
    create_clinic_and_institute,
    restore_node,
    run_study_harness,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def harness():
    with run_study_harness() as harness:
        yield harness


def write_report(member, folder, status=0):
    return member.comity("audit", "--coalition", "study", "--out", folder, status=status)


def list_restore_times(output):
    return [(row["backup"], row["restored"]) for row in output["restores"]]


def test_audit_and_verify_show_the_restore_that_lost_records(harness, monkeypatch):
    # The partner never sends the lost records back.
    monkeypatch.setattr("comity.node.core.service.build_lost_records_request", lambda *_: None)
    north, _ = create_clinic_and_institute(
        harness, study_rules=build_asset_rule("pooled", DEFERRED, APPROVED)
    )
    backup = back_up_node(north)
    report = harness.directory / "report"
    assert north.step("pooled", wait_s=0.0).outcome == "defer"
    restore_node(harness, north, backup)
    harness.wait_until_connected(north, "study")
    (restore,) = read_restores(NodeDirectory(north.home))
    restored_at = format_utc_timestamp(restore.at)

    audit_result = write_report(north, report, status=1)
    verified = run_comity("verify", report, "--json", status=1).json
    assert list_restore_times(audit_result) == list_restore_times(verified) == [(restore.backup, restore.at)]
    assert verified["missing"]
    assert all(f"restored at {restored_at}" in finding for finding in verified["missing"])
    assert (verified["page_checked"], verified["headline"]["whole"]) == (True, False)
    assert verified["restores"][0]["record"][:16] in run_comity("verify", report, status=1).output


def test_restore_is_shown_only_if_records_are_missing(harness):
    north, _ = create_clinic_and_institute(harness)
    backup = back_up_node(north)
    earlier = harness.directory / "earlier"
    later = harness.directory / "later"
    # The earlier report has a log entry that the backup lacks, so the later log can't continue it.
    terms = ("--subject", "automation/other", "--kind", "automation", "--node-key", "--coalition", "study")
    north.comity("credential", "issue", *terms, "--class", "officer")
    write_report(north, earlier)
    restore_node(harness, north, backup)
    harness.wait_until_connected(north, "study")
    (restore,) = read_restores(NodeDirectory(north.home))

    assert write_report(north, later)["restores"] == []
    compared = run_comity("verify", later, "--after", earlier, "--json", status=1).json
    assert (compared["continues"], list_restore_times(compared)) == (False, [(restore.backup, restore.at)])


def test_large_generation_is_explained_only_after_a_restore(harness):
    north, _ = create_clinic_and_institute(harness)
    commands = ("lineage show plain", "lineage show daily", "verification list plain", "why plain --full")

    def write_and_list_explained():
        north.materialize("plain")
        north.record_outputs(north.step([OutputSpec("daily", day) for day in ("mon", "tue")]))
        return [GENERATION_JUMP_MESSAGE in north.run_for_output(*command.split()) for command in commands]

    assert not any(write_and_list_explained())
    restore_node(harness, north, back_up_node(north))
    assert all(write_and_list_explained())

"""Tests that the organization key withdraws reports that were signed with a replaced node key."""

import shlex

import pytest

from comity.node.client import CheckRequest
from study_coalitions import create_clinic_and_institute, run_study_harness, wait_until_truthy

pytestmark = pytest.mark.slow


@pytest.fixture
def harness():
    with run_study_harness() as harness:
        yield harness


def replace_node_key(harness, member):
    member.comity("key", "renew")
    harness.restart(member)
    harness.wait_until_connected(member, "study")


def list_withdrawn(member, version):
    return [
        row["record"] for row in member.comity("verification", "list", version)["said"] if row["withdrawn"]
    ]


def test_printed_command_withdraws_a_verification_of_a_replaced_key(harness):
    north, institute = create_clinic_and_institute(harness)
    version = north.materialize("released").actuation
    report = north.comity("verification", "publish", version, "--passed")["verification"]
    replace_node_key(harness, north)

    error = north.comity("verification", "withdraw", report, status=1)["error"]
    assert (error["code"], list_withdrawn(north, version)) == ("not_its_author", [])
    command = error["hint"].rpartition(": ")[2].replace("FILE", str(north.home / "keys/organization.pem"))
    first, second = (north.comity(*shlex.split(command)[1:]) for _ in range(2))
    assert first == second == north.comity("verification", "withdraw", report)
    assert list_withdrawn(north, version) == [report]
    assert wait_until_truthy(lambda: list_withdrawn(institute, version)) == [report]


def test_organization_key_cannot_withdraw_a_partners_report(harness):
    north, institute = create_clinic_and_institute(harness)
    version = north.materialize("released").actuation
    report = north.comity("verification", "publish", version, "--passed")["verification"]
    wait_until_truthy(lambda: institute.list_records("study", "verification"))
    key = ("--organization-key", institute.home / "keys/organization.pem")
    institute.comity("verification", "withdraw", report, *key, status=2)
    assert list_withdrawn(institute, version) == []


def test_failed_check_from_before_a_key_replacement_is_cleared_in_every_coalition(harness):
    north, _ = create_clinic_and_institute(harness)
    version = north.materialize("released").actuation
    north.bridge.record_check(CheckRequest("released", version, "row_count", passed=False))
    replace_node_key(harness, north)

    passed = CheckRequest("released", version, "row_count", passed=True)
    failures = north.bridge.record_check(passed).remaining_failures
    assert len(failures) == 2
    for failure in failures:
        assert north.step("pooled", "released").outcome == "refuse"
        key = north.home / "keys/organization.pem"
        north.comity("verification", "withdraw", failure[:16], "--organization-key", key)
    assert north.step("pooled", "released").outcome == "execute"
    assert north.bridge.record_check(passed).remaining_failures == []

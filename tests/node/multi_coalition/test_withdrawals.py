"""Tests that a filter list change that excludes someone makes earlier versions and their descendants out of date."""

from __future__ import annotations

import pytest

from alliances import Alliance, Region
from comity.node.client import NodeError, OutputSpec
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.subject_client import fetch_permit_values
from comity.node.clock import DAY_S, SystemClock
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from command_line import confirm_list_losses, run_comity
from in_process_nodes import BackdatedStartClock
from study_coalitions import (
    INSTITUTE,
    NORTH,
    STUDY_POLICY,
    StudyHarness,
    StudyMember,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    create_clinic_and_institute,
    prune_decisions,
    record_version,
    restore_node,
    use_founding_edition,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

RELEASED = f"{NORTH}/released"
POOLED = f"{INSTITUTE}/pooled"


def build_rule(code: str = "without_listed", days: int | None = 0, asset: str = "released") -> str:
    period = "" if days is None else f", within_days={days}"
    return build_asset_rule(
        asset, f'@mode("restrict") @reason("consent") @obliges("{code}(column=id, list=people{period})")'
    )


def list_read_causes(member: StudyMember, asset: str) -> list[str]:
    return [cause.code for cause in member.read(asset).causes]


def is_old(member: StudyMember, version: str, coalition: str = "") -> bool:
    reports = member.reader(coalition).list_version_reports(version)["said"]
    return any(row["counts"] and "out_of_date" in str(row["checks"]) for row in reports)


def create_solo_member(harness: StudyHarness, rules: str) -> StudyMember:
    north = harness.member(NORTH)
    harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}), rules)
    return north


@pytest.mark.parametrize("is_shared", [False, True])
def test_all_members_refuse_outdated_versions_and_their_descendants(
    study_harness: StudyHarness, *, is_shared: bool
) -> None:
    """The rule is for the shared table itself, which has a twin; or for an internal one, which crosses."""
    north, institute = create_clinic_and_institute(
        study_harness, build_rule(asset="released" if is_shared else "cohort")
    )
    record_version(north, "people", people="a")
    record_version(north, "cohort")
    old = record_version(north, "released", "cohort")
    wait_until_truthy(institute.bridge.list_partner_assets)
    record_version(institute, "pooled", RELEASED)
    record_version(north, "summary", POOLED)
    bundle = north.home.with_name("old.bundle")

    record_version(north, "people", people="ab")
    for member, asset in (
        (north, "released"),
        (institute, RELEASED),
        (institute, "pooled"),
        (north, "summary"),
    ):
        wait_until_truthy(
            lambda member=member, asset=asset: list_read_causes(member, asset) == ["out_of_date"]
        )
    refused = institute.step("pooled", RELEASED)
    assert (refused.outcome, {cause.code for cause in refused.causes}) == ("refuse", {"out_of_date"})
    refused = north.step("released", POOLED)
    assert (refused.outcome, {cause.code for cause in refused.causes}) == ("refuse", {"out_of_date"})
    copy = north.bridge.check_release(ReleaseRequest(old, INSTITUTE, copying=True))
    assert (copy.allowed, [cause.code for cause in copy.causes]) == (False, ["copy_outdated"])
    assert institute.bridge.list_partner_assets() == []
    assert "out of date" in institute.run_for_output("why", "pooled", status=None)

    institute.comity("lineage", "export", "pooled", "--out", bundle)
    institute.comity("coalition", "roots", "--out", roots := bundle.with_name("roots"))
    assert run_comity("verify", bundle, "--roots", roots, "--json", status=0).json["level"] == "re-judged"

    # The new version has the same bytes.
    record_version(north, "cohort")
    new = record_version(north, "released", "cohort")
    assert [asset.actuation for asset in wait_until_truthy(institute.bridge.list_partner_assets)] == [new]
    record_version(institute, "pooled", RELEASED)
    assert list_read_causes(institute, "pooled") == []


@pytest.mark.parametrize(
    ("code", "lists", "old"),
    [
        ("without_listed", ["ab", "a", "", "a", "ba"], [False, True, True, True]),
        ("only_listed", ["a", "ab", "abc", "ac"], [False, True, True]),
    ],
)
def test_only_list_changes_that_exclude_someone_outdate_versions(
    study_harness: StudyHarness, code: str, lists: list[str], old: list[bool]
) -> None:
    north = create_solo_member(study_harness, build_rule(code) + build_rule(code, None, "internal"))
    versions = []
    for people in lists[:-1]:
        record_version(north, "people", people=people)
        confirm_list_losses(north.home)
        versions.append(record_version(north, "released"))
    internal_version = record_version(north, "internal")
    record_version(north, "people", people=lists[-1])
    assert [is_old(north, version) for version in versions] == old
    assert not is_old(north, internal_version)


def test_withdrawal_period_expires_while_node_is_down(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def restart_after(days: float) -> None:
        north.stop()
        now = SystemClock.get_precise_time
        monkeypatch.setattr(BackdatedStartClock, "get_precise_time", lambda self: now(self) + days * DAY_S)
        monkeypatch.setattr(BackdatedStartClock, "now", lambda self: int(self.get_precise_time()))
        study_harness.start(north)

    north = create_solo_member(study_harness, build_rule("only_listed", 3))
    record_version(north, "people", people="ab")
    first = record_version(north, "released")
    # A mistake that is mended within the period has no effect.
    record_version(north, "people", people="")
    record_version(north, "people", people="abc")
    second = record_version(north, "released")
    record_version(north, "people", people="ab")
    restart_after(2.9)
    assert not is_old(north, second)
    restart_after(3.1)
    assert (is_old(north, first), is_old(north, second)) == (False, True)


def test_rollback_skips_outdated_versions_and_mistaken_report_is_reversible(
    study_harness: StudyHarness,
) -> None:
    north = create_solo_member(study_harness, build_rule("only_listed"))
    record_version(north, "people", people="a")
    old = record_version(north, "released")
    faulty_version = record_version(north, "faulty")
    record_version(north, "summary", "released")
    record_version(north, "appended", "released", "faulty")
    # A mark for another cause is no refusal, and does not stand for this one.
    north.comity("verification", "publish", faulty_version, "--failed")
    wait_until_truthy(lambda: north.get_latest_version("appended")["marks"])
    assert list_read_causes(north, "appended") == []
    record_version(north, "people", people="")
    wait_until_truthy(
        lambda: list_read_causes(north, "summary") == list_read_causes(north, "appended") == ["out_of_date"]
    )
    (report,) = (row["record"] for row in north.reader().list_version_reports(old)["said"] if row["counts"])
    record_version(north, "people", people="a")
    north.comity("verification", "withdraw", report)
    wait_until_truthy(lambda: not list_read_causes(north, "summary"))

    record_version(north, "people", people="b")
    record_version(north, "released")
    failed_version = record_version(north, "summary", "released")
    north.comity("verification", "publish", failed_version, "--failed")
    wait_until_truthy(lambda: north.reader().list_version_reports(failed_version)["state"] == "quarantined")
    record_version(north, "appended", "released", media_type=f"text/csv{OLDER_ROWS_SUFFIX}")
    wait_until_truthy(lambda: list_read_causes(north, "appended") == ["out_of_date"])


def test_restored_node_outdates_versions_missing_from_its_backup(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(study_harness, build_rule())
    record_version(north, "people", people="a")
    file = back_up_node(north)
    record_version(north, "people", people="")
    confirm_list_losses(north.home)
    lost = record_version(north, "released")
    wait_until_truthy(institute.bridge.list_partner_assets)
    record_version(institute, "pooled", RELEASED)
    # Records have whole seconds, which have to tell the lost versions from those after the restore.
    second = SystemClock().now()
    wait_until_truthy(lambda: SystemClock().now() > second)
    restore_node(study_harness, north, file)
    wait_until_truthy(lambda: north.reader("study").find_records_by_prefix(lost))
    record_version(north, "people", people="ab")
    wait_until_truthy(lambda: list_read_causes(institute, "pooled") == ["out_of_date"])


def test_older_edition_coalition_is_refused_data_with_withdrawal_period(study_harness: StudyHarness) -> None:
    north = create_solo_member(study_harness, build_rule() + build_rule(asset="cohort"))
    institute = study_harness.member(INSTITUTE)
    with use_founding_edition(Edition.THIRD):
        study_harness.create_coalition("study", [north, institute], STUDY_POLICY)
    record_version(north, "people", people="a")
    record_version(north, "cohort")
    permitted = north.step([OutputSpec("released", columns=["id"])])
    for request in (
        lambda: north.step("pooled", "cohort"),
        lambda: fetch_permit_values(north.bridge, permitted.intent),
    ):
        with pytest.raises(NodeError, match="within_days") as raised:
            request()
        assert "comity coalition upgrade --coalition study" in raised.value.hint


@pytest.mark.parametrize("is_pruned_first", [False, True])
def test_withdrawal_reaches_alliance_regardless_of_when_region_prunes(
    study_harness: StudyHarness, *, is_pruned_first: bool
) -> None:
    """The region cannot know that a result above still descends from its old versions."""
    clinic = create_solo_member(study_harness, build_rule(asset="cohort"))
    carrier = study_harness.member("carrier.example")
    study_harness.create_coalition(
        "region", [carrier, clinic], build_policy_toml({"*/released": "released", "*/pool": "released"})
    )
    alliance = Alliance.create(study_harness, region := Region("region", [carrier, clinic]))
    institute = alliance.institute
    region.publish_cross_transitions(alliance.id)
    record_version(clinic, "people", people="a")
    for is_first in (True, False, False):
        record_version(clinic, "cohort")
        record_version(clinic, "released", "cohort")
        record_version(carrier, "pool", RELEASED)
        record_version(carrier, "regional", "pool")
        if is_first:
            record_version(institute, "pooled", *alliance.inputs)
    for member in (clinic, carrier) * is_pruned_first:
        prune_decisions(study_harness, member)
    assert list_read_causes(institute, "pooled") == []
    record_version(clinic, "people", people="ab")
    wait_until_truthy(lambda: list_read_causes(institute, "pooled") == ["out_of_date"])
    for member in (clinic, carrier):
        study_harness.restart(member) if is_pruned_first else prune_decisions(study_harness, member)
        study_harness.wait_until_connected(member, "region")
    for member, name in ((clinic, "home"), (clinic, "region"), (carrier, "region"), (carrier, "alliance")):
        assert not any(
            b"inputs_stand_again" in revocation.to_bytes()
            for revocation in member.list_records(name, "revocation")
        )


@pytest.mark.quick
def test_why_does_not_report_tainted_outdated_version_as_valid(study_harness: StudyHarness) -> None:
    north = create_solo_member(study_harness, build_rule(asset="cohort"))
    record_version(north, "people", people="a")
    record_version(north, "cohort")
    record_version(north, "wards")
    record_version(north, "counts", "cohort", "wards")
    north.comity("verification", "publish", "wards", "--failed", "--check", "bad", status=None)
    wait_until_truthy(lambda: "remains valid" in north.run_for_output("why", "counts", status=None))
    record_version(north, "people", people="ab")
    wait_until_truthy(lambda: list_read_causes(north, "counts") == ["out_of_date"])
    first, _, rest = north.run_for_output("why", "counts", status=None).partition("\n")
    assert ("out of date" in first, "tainted" in first) == (True, False), first
    assert ("is out of date (reported" in rest, "remains valid" in rest) == (True, False), rest
    assert north.run_for_output("verification", "list", "counts").count("ancestor_failed out_of_date") == 1

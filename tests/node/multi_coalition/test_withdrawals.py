"""Tests that a filter list change that excludes someone makes earlier versions and their descendants out of date."""

from __future__ import annotations

from dataclasses import replace

import pytest

from alliances import Alliance, Region
from comity.node.client import MaterializationRequest, NodeError, OutputSpec, StartRequest
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.clock import DAY_S, SystemClock
from comity.node.data_subjects.subject_client import fetch_permit_values, upload_subject_index
from comity.node.data_subjects.subject_index import SubjectSet
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.serialization.identifiers import sha256
from command_line import run_comity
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
    restore_node,
    use_founding_edition,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

RELEASED = f"{NORTH}/released"
POOLED = f"{INSTITUTE}/pooled"


def rule(code: str = "without_listed", days: int | None = 0, asset: str = "released") -> str:
    period = "" if days is None else f", within_days={days}"
    return build_asset_rule(
        asset, f'@mode("restrict") @reason("consent") @obliges("{code}(column=id, list=people{period})")'
    )


def record(
    member: StudyMember, asset: str, *inputs: str, people: str | None = None, media_type: str = "text/csv"
) -> str:
    """Make a version. Each letter of `people` is one entry of a list."""
    answer = member.step([OutputSpec(asset, columns=["id"], reversible=True)], *inputs)
    whole = answer.outputs[0].asset
    start = member.bridge.start_output(StartRequest(answer.intent, whole, "", copies=True)).start
    content = b"rows" if people is None else people.encode()
    form = MaterializationRequest(
        answer.intent, start, whole, sha256(content).hex(), len(content), media_type, columns=["id"]
    )
    if people is not None:
        form = replace(
            form, subjects=upload_subject_index(member.bridge, start, "", SubjectSet("id", list(people)))
        )
    return member.bridge.record_materialization(form).actuation


def why_not(member: StudyMember, asset: str) -> list[str]:
    return [cause.code for cause in member.read(asset).causes]


def is_old(member: StudyMember, version: str, coalition: str = "") -> bool:
    said = member.reader(coalition).list_version_reports(version)["said"]
    return any(row["counts"] and "out_of_date" in str(row["checks"]) for row in said)


def alone(here: StudyHarness, rules: str) -> StudyMember:
    north = here.member(NORTH)
    here.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}), rules)
    return north


@pytest.mark.parametrize("is_shared", [False, True])
def test_all_members_refuse_outdated_versions_and_their_descendants(
    here: StudyHarness, *, is_shared: bool
) -> None:
    """The rule is for the shared table itself, which has a twin; or for an internal one, which crosses."""
    north, institute = create_clinic_and_institute(here, rule(asset="released" if is_shared else "cohort"))
    record(north, "people", people="a")
    record(north, "cohort")
    old = record(north, "released", "cohort")
    wait_until_truthy(institute.bridge.list_partner_assets)
    record(institute, "pooled", RELEASED)
    record(north, "summary", POOLED)
    bundle = north.home.with_name("old.bundle")

    record(north, "people", people="ab")
    for member, asset in (
        (north, "released"),
        (institute, RELEASED),
        (institute, "pooled"),
        (north, "summary"),
    ):
        wait_until_truthy(lambda member=member, asset=asset: why_not(member, asset) == ["out_of_date"])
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
    record(north, "cohort")
    new = record(north, "released", "cohort")
    assert [each.actuation for each in wait_until_truthy(institute.bridge.list_partner_assets)] == [new]
    record(institute, "pooled", RELEASED)
    assert why_not(institute, "pooled") == []


@pytest.mark.parametrize(
    ("code", "lists", "old"),
    [
        ("without_listed", ["ab", "a", "", "a", "ba"], [False, True, True, True]),
        ("only_listed", ["a", "ab", "abc", "ac"], [False, True, True]),
    ],
)
def test_only_list_changes_that_exclude_someone_outdate_versions(
    here: StudyHarness, code: str, lists: list[str], old: list[bool]
) -> None:
    north = alone(here, rule(code) + rule(code, None, "internal"))
    made = []
    for people in lists[:-1]:
        record(north, "people", people=people)
        made.append(record(north, "released"))
    internal = record(north, "internal")
    record(north, "people", people=lists[-1])
    assert [is_old(north, each) for each in made] == old
    assert not is_old(north, internal)


def test_withdrawal_period_expires_while_node_is_down(
    here: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def restart_after(days: float) -> None:
        north.stop()
        now = SystemClock.get_precise_time
        monkeypatch.setattr(BackdatedStartClock, "get_precise_time", lambda self: now(self) + days * DAY_S)
        monkeypatch.setattr(BackdatedStartClock, "now", lambda self: int(self.get_precise_time()))
        here.start(north)

    north = alone(here, rule("only_listed", 3))
    record(north, "people", people="ab")
    first = record(north, "released")
    # A mistake that is mended within the period has no effect.
    record(north, "people", people="")
    record(north, "people", people="abc")
    second = record(north, "released")
    record(north, "people", people="ab")
    restart_after(2.9)
    assert not is_old(north, second)
    restart_after(3.1)
    assert (is_old(north, first), is_old(north, second)) == (False, True)


def test_rollback_skips_outdated_versions_and_mistaken_report_is_reversible(here: StudyHarness) -> None:
    north = alone(here, rule("only_listed"))
    record(north, "people", people="a")
    old = record(north, "released")
    faulty = record(north, "faulty")
    record(north, "summary", "released")
    record(north, "appended", "released", "faulty")
    # A mark for another cause is no refusal, and does not stand for this one.
    north.comity("verification", "publish", faulty, "--failed")
    wait_until_truthy(lambda: north.get_latest_version("appended")["marks"])
    assert why_not(north, "appended") == []
    record(north, "people", people="")
    wait_until_truthy(lambda: why_not(north, "summary") == why_not(north, "appended") == ["out_of_date"])
    (report,) = (row["record"] for row in north.reader().list_version_reports(old)["said"] if row["counts"])
    record(north, "people", people="a")
    north.comity("verification", "withdraw", report)
    wait_until_truthy(lambda: not why_not(north, "summary"))

    record(north, "people", people="b")
    record(north, "released")
    wrong = record(north, "summary", "released")
    north.comity("verification", "publish", wrong, "--failed")
    wait_until_truthy(lambda: north.reader().list_version_reports(wrong)["state"] == "quarantined")
    record(north, "appended", "released", media_type=f"text/csv{OLDER_ROWS_SUFFIX}")
    wait_until_truthy(lambda: why_not(north, "appended") == ["out_of_date"])


def test_restored_node_outdates_versions_missing_from_its_backup(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(here, rule())
    record(north, "people", people="a")
    file = back_up_node(north)
    record(north, "people", people="")
    lost = record(north, "released")
    wait_until_truthy(institute.bridge.list_partner_assets)
    record(institute, "pooled", RELEASED)
    # Records have whole seconds, which have to tell the lost versions from those after the restore.
    second = SystemClock().now()
    wait_until_truthy(lambda: SystemClock().now() > second)
    restore_node(here, north, file)
    wait_until_truthy(lambda: north.reader("study").find_records_by_prefix(lost))
    record(north, "people", people="ab")
    wait_until_truthy(lambda: why_not(institute, "pooled") == ["out_of_date"])


def test_older_edition_coalition_is_refused_data_with_withdrawal_period(here: StudyHarness) -> None:
    north = alone(here, rule() + rule(asset="cohort"))
    institute = here.member(INSTITUTE)
    with use_founding_edition(Edition.THIRD):
        here.create_coalition("study", [north, institute], STUDY_POLICY)
    record(north, "people", people="a")
    record(north, "cohort")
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
    here: StudyHarness, *, is_pruned_first: bool
) -> None:
    """The region cannot know that a result above still descends from its old versions."""
    clinic = alone(here, rule(asset="cohort"))
    carrier = here.member("carrier.example")
    here.create_coalition(
        "region", [carrier, clinic], build_policy_toml({"*/released": "released", "*/pool": "released"})
    )
    alliance = Alliance.create(here, region := Region("region", [carrier, clinic]))
    institute = alliance.institute
    region.publish_cross_transitions(alliance.id)
    record(clinic, "people", people="a")
    for is_first in (True, False, False):
        record(clinic, "cohort")
        record(clinic, "released", "cohort")
        record(carrier, "pool", RELEASED)
        record(carrier, "regional", "pool")
        if is_first:
            record(institute, "pooled", *alliance.inputs)
    for member in (clinic, carrier) * is_pruned_first:
        prune_decisions(here, member)
    assert why_not(institute, "pooled") == []
    record(clinic, "people", people="ab")
    wait_until_truthy(lambda: why_not(institute, "pooled") == ["out_of_date"])
    for member in (clinic, carrier):
        here.restart(member) if is_pruned_first else prune_decisions(here, member)
        here.wait_until_connected(member, "region")
    for member, name in ((clinic, "home"), (clinic, "region"), (carrier, "region"), (carrier, "alliance")):
        assert not any(
            b"inputs_stand_again" in said.to_bytes() for said in member.list_records(name, "revocation")
        )


@pytest.mark.quick
def test_why_does_not_report_tainted_outdated_version_as_valid(here: StudyHarness) -> None:
    north = alone(here, rule(asset="cohort"))
    record(north, "people", people="a")
    record(north, "cohort")
    record(north, "wards")
    record(north, "counts", "cohort", "wards")
    north.comity("verification", "publish", "wards", "--failed", "--check", "bad", status=None)
    wait_until_truthy(lambda: "remains valid" in north.run_for_output("why", "counts", status=None))
    record(north, "people", people="ab")
    wait_until_truthy(lambda: why_not(north, "counts") == ["out_of_date"])
    first, _, rest = north.run_for_output("why", "counts", status=None).partition("\n")
    assert ("out of date" in first, "tainted" in first) == (True, False), first
    assert ("is out of date (reported" in rest, "remains valid" in rest) == (True, False), rest
    assert north.run_for_output("verification", "list", "counts").count("ancestor_failed out_of_date") == 1

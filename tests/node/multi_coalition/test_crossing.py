"""Tests data that moves between coalitions: what partners learn, and each path that could bypass a rule."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from comity.node.client import NodeError, OutputSpec, VerificationRequest, WithdrawalRequest
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.step_schemas import CheckRequest, ColumnAnnotationSpec
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.body_decoding import decode_body
from study_coalitions import (
    EAST,
    HOME_POLICY,
    INSTITUTE,
    NORTH,
    NOTHING_PERSONAL,
    SMALL_GROUPS,
    STUDY_POLICY,
    StudyHarness,
    StudyMember,
    build_asset_rule,
    build_policy_toml,
    create_clinic_and_institute,
    use_founding_edition,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow

RELEASED = f"{NORTH}/released"
ALLOWED = {
    "salt", "requester", "credential", "purpose", "expires", "attempts_max",
    "code.digest", "code.revision", "run.orchestrator", "run.run", "run.step",
    "classes.asset", "classes.columns", "classes.reversible", "classes.items.generation",
    "classes.crossings.origin",
    *(f"classes.crossings.state.{name}" for name in ("tier", "realm", "owners", "purpose", "data_classes")),
    "classes.crossings.state.restrictions.code", "classes.crossings.state.restrictions.parameters",
    "classes.crossings.state.column_classes.column_class", "classes.crossings.state.column_classes.keys",
}  # fmt: skip
"""The fields of an intent that have a value at a partner, as docs/spec/crossing.md lists them."""


def list_set_fields(value: Any, path: str = "") -> set[str]:
    if isinstance(value, msgspec.Struct):
        items = msgspec.structs.asdict(value).items()
        return {
            field for name, item in items for field in list_set_fields(item, f"{path}.{name}".lstrip("."))
        }
    if isinstance(value, tuple):
        return {field for item in value for field in list_set_fields(item, path)}
    return {path} if value else set()


def test_partner_receives_only_allowed_intent_fields(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(
        study_harness, build_asset_rule("secret_patients", SMALL_GROUPS)
    )
    inside = {"job": "secret_job", "location": "secret_location", "revision": "1f2e"}
    first = north.materialize("secret_patients", purpose="care", **inside)
    north.bridge.record_check(CheckRequest("secret_patients", first.actuation, "secret_check", passed=True))
    notes = [ColumnAnnotationSpec("initials", sources=["secret_name"])]
    output = OutputSpec("released", columns=["initials", "sex"], reversible=True, column_notes=notes)
    north.record_outputs(north.step([output], "secret_patients", **inside))
    assert north.read("secret_patients").admitted
    institute.materialize("pooled", RELEASED)
    north.reader().publish_verification(VerificationRequest("secret_patients", "failed"))
    wait_until_truthy(lambda: institute.get_latest_version("pooled")["marks"])
    # The partner asks for all that it could know the ids of.
    with pytest.raises(NodeError, match="not found on this node or on any connected member's node"):
        institute.reader().get_record(first.actuation)

    (intent,) = (
        decode_body(record)
        for record in institute.list_records("study", "intent")
        if record.header.member == NORTH
    )
    assert list_set_fields(intent) == ALLOWED
    (crossing,) = intent.classes[0].crossings
    assert [(column.column_class, column.keys) for column in crossing.state.column_classes] == [
        ("personal", compute_column_key("initials"))
    ]
    stored = b"".join(path.read_bytes() for path in institute.home.rglob("*") if path.is_file())
    assert b"released" in stored
    assert set(re.findall(rb"secret_[a-z]+", stored)) == {b"secret_file"}, "only a key of config.toml"
    for record in north.list_records("home"):
        assert record.id not in stored
        assert record.header.coalition not in stored if record.header.coalition else True


def test_classes_and_obligations_propagate_across_coalitions(study_harness: StudyHarness) -> None:
    rule = build_asset_rule("released", SMALL_GROUPS, '!context.input_classes.contains("health")')
    north, institute = create_clinic_and_institute(study_harness, "", NOTHING_PERSONAL + rule)
    north.materialize("secret_patients")
    # The detour leads through a table without declared columns, and a new name.
    north.materialize("secret_between", "secret_patients")
    notes = [ColumnAnnotationSpec("years", sources=["age"])]
    output = OutputSpec("released", columns=["AGE", "years", "sex"], column_notes=notes)
    (permitted,) = north.step([output], "secret_between").outputs
    assert permitted.columns == ["sex"]
    direct_response = north.step([output], "secret_patients")
    assert [obligation.code for obligation in direct_response.outputs[0].obligations] == ["min_group_rows"]
    north.record_outputs(direct_response)
    institute.materialize("pooled", RELEASED)
    assert [
        restriction["code"]
        for restriction in institute.get_latest_version("pooled")["governance"]["restrictions"]
    ] == ["min_group_rows"]


def test_coalition_on_second_edition_accepts_no_crossing(study_harness: StudyHarness) -> None:
    with use_founding_edition(Edition.SECOND):
        north, _ = create_clinic_and_institute(study_harness)
    north.materialize("secret_patients")
    with pytest.raises(NodeError) as raised:
        north.step("released", "secret_patients")
    assert raised.value.code == "crossing_not_possible"
    assert "comity coalition upgrade" in raised.value.hint


def test_rules_treat_cross_coalition_input_as_unconfirmed_claim(study_harness: StudyHarness) -> None:
    provenance_rule = build_asset_rule(
        "released", '@mode("refuse") @reason("own_word")', "context.input_tier_min >= 1"
    )
    north, _ = create_clinic_and_institute(study_harness, provenance_rule, provenance_rule)
    north.materialize("secret_patients")
    response = north.step("released", "secret_patients")
    assert (response.outcome, [cause.code for cause in response.causes]) == ("refuse", ["own_word"])
    assert [row["standing"] for row in north.reader("home").list_intents()] == ["permitted"] * 2


def test_trust_downgrade_across_coalitions_is_deferred(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    north.materialize("secret_patients")
    north.comity("transition", "publish", "--type", "trust", "--asset", "released", "--coalition", "home")
    intent = north.step("released", "secret_patients", context=None, wait_s=0.0).intent
    for name in ("home", "study"):
        wait_until_truthy(
            lambda name=name: "asking" not in {row["standing"] for row in north.reader(name).list_intents()}
        )
    response = north.bridge.get_step(intent)
    assert (response.outcome, [cause.code for cause in response.causes]) == ("defer", ["trust_slope"])


def create_institute_with_data(harness: StudyHarness) -> tuple[StudyMember, StudyMember]:
    """An institute with rules of its own, which has pooled the data of a clinic."""
    north = harness.member(NORTH)
    institute = harness.member(INSTITUTE)
    harness.create_coalition("home", [institute], build_policy_toml({f"{INSTITUTE}/**": "internal"}))
    harness.create_coalition("study", [north, institute], STUDY_POLICY)
    north.materialize("released")
    institute.materialize("pooled", RELEASED)
    return north, institute


def test_owner_rules_apply_to_partner_internal_derived_assets(study_harness: StudyHarness) -> None:
    north, institute = create_institute_with_data(study_harness)
    institute.materialize("first", "pooled")
    institute.materialize("second", "first")
    assert institute.get_latest_version("second", "home")["governance"]["owners"] == [INSTITUTE, NORTH]
    rules = study_harness.directory / "owner.cedar"
    rules.write_text(
        '@id("all") permit(principal, action, resource);'
        + build_asset_rule("third", '@mode("refuse") @reason("owner_says_no")')
    )
    north.comity("owner-policy", "publish", "--consent", "*=standing:30", "--rules", rules, "--yes")
    wait_until_truthy(lambda: institute.reader("study").list_owner_policies())
    response = institute.step("third", "second")
    assert (response.outcome, [cause.code for cause in response.causes]) == ("refuse", ["owner_says_no"])


def test_data_is_governed_internally_after_owner_waives_consent(study_harness: StudyHarness) -> None:
    north, institute = create_institute_with_data(study_harness)
    north.comity("transition", "publish", "--asset", f"{INSTITUTE}/summary", "--accept-loss")
    wait_until_truthy(lambda: institute.reader("study").list_transitions())
    institute.materialize("summary", "pooled")
    north.stop()
    assert institute.step("chart", "summary").votes == {INSTITUTE: "execute"}


def test_adoption_preserves_owners(study_harness: StudyHarness) -> None:
    _, institute = create_institute_with_data(study_harness)
    institute.materialize("first", "pooled")
    adopted = institute.step("first", orchestrator="comity", step="adopt")
    assert NORTH in adopted.votes
    institute.record_outputs(adopted, b"other rows")
    assert institute.get_latest_version("first", "home")["governance"]["owners"] == [INSTITUTE, NORTH]


def test_leaving_coalition_does_not_unlock_other_members_data(study_harness: StudyHarness) -> None:
    _, institute = create_institute_with_data(study_harness)
    institute.materialize("first", "pooled")
    institute.comity("coalition", "leave", "--immediately", "--coalition", "study")
    for name in ("first", "pooled", RELEASED):
        with pytest.raises(NodeError, match="coalition study has members that own data"):
            institute.step("second", name)
    assert institute.step("pooled").votes == {INSTITUTE: "execute"}


def test_data_enters_another_coalition_only_with_owner_consent(study_harness: StudyHarness) -> None:
    north, institute = create_institute_with_data(study_harness)
    east = study_harness.member(EAST)
    study_harness.create_coalition("at-east", [east], build_policy_toml({f"{EAST}/**": "internal"}))
    second = study_harness.create_coalition(
        "second", [institute, east], build_policy_toml({"*/report": "report"})
    )
    institute.materialize("first", "pooled")
    for detour in ("pooled", "first"):
        with pytest.raises(NodeError, match=f"data owned by {NORTH}, which has not consented") as refused:
            institute.step("report", detour)
    assert east.list_records("second", "intent") == []
    command = refused.value.hint.partition("comity ")[2].split()
    north.comity(*(word.replace(second, "ab" * 32) for word in command))
    wait_until_truthy(lambda: institute.reader("study").list_transitions())
    assert (
        institute.bridge.explain(institute.build_step_request("report", "first")).causes[0].code
        == "crossing_not_agreed"
    )
    north.comity(*command)
    wait_until_truthy(lambda: len(institute.reader("study").list_transitions()) == 2)
    response = institute.step("report", "first")
    assert set(response.votes) == {NORTH, INSTITUTE, EAST}
    materialization = institute.record_outputs(response)["report"]
    assert institute.get_latest_version("report", "second")["governance"]["owners"] == [INSTITUTE, NORTH]
    # A copy carries the records of its recipient's coalition, so one for everybody would show too much.
    assert institute.bridge.check_release(
        ReleaseRequest(materialization.actuation, EAST, copying=True)
    ).allowed
    assert (
        institute.bridge.check_release(ReleaseRequest(materialization.actuation, "*")).causes[0].code
        == "copy_not_shared"
    )
    # The second study stands in for the owner, and no further coalition does.
    east.materialize("own", f"{INSTITUTE}/report")
    assert set(east.step("later", "own").votes) == {INSTITUTE, EAST}
    study_harness.create_coalition(
        "third", [east, study_harness.member("west.example")], build_policy_toml({"*/onward": "report"})
    )
    with pytest.raises(NodeError, match="has not consented"):
        east.step("onward", "own")


def test_internal_version_is_not_copied_to_partners(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    materialization = north.materialize("secret_patients")
    for member in (INSTITUTE, "*"):
        release_check = north.bridge.check_release(
            ReleaseRequest(materialization.actuation, member, copying=True)
        )
        assert (release_check.allowed, release_check.sidecar, release_check.causes[0].code) == (
            False,
            "",
            "copy_not_shared",
        )


def test_copy_to_former_partner_is_denied(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    north.comity("coalition", "leave", "--immediately", "--coalition", "study")
    materialization = north.materialize("released")
    for member in (INSTITUTE, "*"):
        release_check = north.bridge.check_release(
            ReleaseRequest(materialization.actuation, member, copying=True)
        )
        assert (release_check.allowed, release_check.causes[0].code) == (False, "copy_not_shared")


def test_copy_also_requires_release_under_internal_policy(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    institute = study_harness.member(INSTITUTE)
    study_harness.create_coalition(
        "home", [north], HOME_POLICY + '[[releases]]\ndata_class = "health"\nrecipients = ["*"]\n'
    )
    study_harness.create_coalition("study", [north, institute], STUDY_POLICY)
    release_check = north.bridge.check_release(
        ReleaseRequest(north.materialize("released").actuation, INSTITUTE)
    )
    assert (release_check.allowed, release_check.withheld) == (False, ["internal"])


def test_preview_version_cannot_reach_production_via_another_coalition(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    north.comity("preview", "start", "pr-1", "--class", "data-steward", "--coalition", "home")
    north.materialize("secret_patients", credential="preview/pr-1")
    with pytest.raises(NodeError, match="no materialization record"):
        north.step("released", "secret_patients")
    with pytest.raises(NodeError, match="no active credential for 'preview/pr-1' in study"):
        north.step("released", "secret_patients", credential="preview/pr-1")


def test_assets_keep_lineage_when_policy_change_makes_them_internal(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    institute = study_harness.member(INSTITUTE)
    common = build_policy_toml(
        {"*/secret_patients": "health", "*/released": "released", "*/pooled": "pooled"}
    )
    study_harness.create_coalition(
        "study", [north, institute], common, build_asset_rule("secret_patients", SMALL_GROUPS)
    )
    before = north.materialize("secret_patients")
    study_harness.create_coalition("home", [north], HOME_POLICY)
    study_harness.change_policy("study", [north, institute], STUDY_POLICY)
    response = north.step("secret_cleaned", "secret_patients")
    assert response.votes == {NORTH: "execute"}
    assert north.read("secret_patients", response.intent).actuation == before.actuation
    north.record_outputs(response)
    lineage = north.reader().get_lineage("secret_cleaned")
    assert [version["asset"] for version in lineage["actuations"]] == [
        f"{NORTH}/secret_cleaned",
        f"{NORTH}/secret_patients",
    ]
    assert lineage["complete"]
    assert [
        restriction["code"] for restriction in lineage["actuations"][0]["governance"]["restrictions"]
    ] == ["min_group_rows"]
    # The study's record is of an older version from now on.
    north.record_outputs(north.step("secret_patients"), b"newer")
    released_response = north.step("released", "secret_patients")
    assert north.read("secret_patients", released_response.intent, b"newer").admitted
    assert not north.read("secret_patients", released_response.intent).admitted
    assert north.get_latest_version("secret_patients", "home")["generation"] == 2


def test_invalidated_version_cannot_be_used_in_another_coalition(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    institute = study_harness.member(INSTITUTE)
    study_harness.create_coalition("study", [north, institute], build_policy_toml({"*/moved": "health"}))
    north.materialize("moved")
    study_harness.create_coalition("home", [north], HOME_POLICY)
    study_harness.change_policy("study", [north, institute], STUDY_POLICY)
    north.reader().publish_verification(VerificationRequest("moved", "failed"))
    with pytest.raises(NodeError, match="moved"):
        north.step("secret_cleaned", "moved")


def test_invalidating_internal_version_taints_partner_derived_versions(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    materialization = north.materialize("secret_patients")
    north.materialize("secret_between", "secret_patients")
    north.materialize("released", "secret_between")
    institute.materialize("pooled", RELEASED)
    assert not institute.get_latest_version("pooled")["marks"]
    failed = CheckRequest("secret_patients", materialization.actuation, "rows", passed=False)
    north.bridge.record_check(failed)
    wait_until_truthy(
        lambda: (
            institute.get_latest_version("pooled")["marks"]
            and institute.get_latest_version(RELEASED)["marks"]
        )
    )
    north.bridge.record_check(replace(failed, passed=True))
    wait_until_truthy(lambda: not institute.get_latest_version("pooled")["marks"])


@pytest.mark.parametrize("reporting_coalition", ["home", "study"])
def test_failed_verification_in_one_coalition_rolls_back_version_in_all(
    study_harness: StudyHarness, reporting_coalition: str
) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    north.materialize("released")
    north.record_outputs(north.step([OutputSpec("released", reversible=True)]), b"wrong")
    institute.materialize("pooled", RELEASED)
    verification = north.reader(reporting_coalition).publish_verification(
        VerificationRequest("released", "failed")
    )
    wait_until_truthy(
        lambda: all(
            north.get_latest_version("released", coalition)["generation"] == 1
            for coalition in ("home", "study")
        )
    )
    wait_until_truthy(lambda: institute.get_latest_version("pooled")["marks"])
    assert north.read("released").admitted
    north.reader().withdraw_verification(WithdrawalRequest(verification.verification))
    assert (
        len(north.list_records("home", "verification"))
        == len(north.list_records("study", "verification"))
        == 1
    )

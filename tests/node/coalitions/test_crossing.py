"""Data that cross between coalitions: what partners learn, and each detour by which a rule could be lost."""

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
from comity.protocol.serialization.body_decoding import decode_body
from studies import (
    AT_HOME,
    EAST,
    IN_STUDY,
    INSTITUTE,
    NORTH,
    NOTHING_PERSONAL,
    SMALL_GROUPS,
    Member,
    Studies,
    clinic_and_institute,
    eventually,
    on,
    policy,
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


def fields_of(value: Any, path: str = "") -> set[str]:
    if isinstance(value, msgspec.Struct):
        named = msgspec.structs.asdict(value).items()
        return {found for name, each in named for found in fields_of(each, f"{path}.{name}".lstrip("."))}
    if isinstance(value, tuple):
        return {found for each in value for found in fields_of(each, path)}
    return {path} if value else set()


def test_a_partner_holds_only_the_allowed_fields(here: Studies) -> None:
    north, institute = clinic_and_institute(here, on("secret_patients", SMALL_GROUPS))
    inside = {"job": "secret_job", "location": "secret_location", "revision": "1f2e"}
    first = north.make("secret_patients", purpose="care", **inside)
    north.bridge.record_check(CheckRequest("secret_patients", first.actuation, "secret_check", passed=True))
    notes = [ColumnAnnotationSpec("initials", sources=["secret_name"])]
    output = OutputSpec("released", columns=["initials", "sex"], reversible=True, column_notes=notes)
    north.work(north.step([output], "secret_patients", **inside))
    assert north.read("secret_patients").admitted
    institute.make("pooled", RELEASED)
    north.reader().publish_verification(VerificationRequest("secret_patients", "failed"))
    eventually(lambda: institute.version("pooled")["marks"])
    # The partner asks for all that it could know the ids of.
    with pytest.raises(NodeError, match="not found on this node or on any connected member's node"):
        institute.reader().get_record(first.actuation)

    (intent,) = (
        decode_body(each) for each in institute.records("study", "intent") if each.header.member == NORTH
    )
    assert fields_of(intent) == ALLOWED
    (crossing,) = intent.classes[0].crossings
    assert [(each.column_class, each.keys) for each in crossing.state.column_classes] == [
        ("personal", compute_column_key("initials"))
    ]
    stored = b"".join(path.read_bytes() for path in institute.home.rglob("*") if path.is_file())
    assert b"released" in stored
    assert set(re.findall(rb"secret_[a-z]+", stored)) == {b"secret_file"}, "only a key of config.toml"
    for record in north.records("home"):
        assert record.id not in stored
        assert record.header.coalition not in stored if record.header.coalition else True


def test_classes_and_obligations_survive_the_border(here: Studies) -> None:
    ruled = on("released", SMALL_GROUPS, '!context.input_classes.contains("health")')
    north, institute = clinic_and_institute(here, "", NOTHING_PERSONAL + ruled)
    north.make("secret_patients")
    # The detour leads through a table without declared columns, and a new name.
    north.make("secret_between", "secret_patients")
    notes = [ColumnAnnotationSpec("years", sources=["age"])]
    output = OutputSpec("released", columns=["AGE", "years", "sex"], column_notes=notes)
    (permitted,) = north.step([output], "secret_between").outputs
    assert permitted.columns == ["sex"]
    direct = north.step([output], "secret_patients")
    assert [each.code for each in direct.outputs[0].obligations] == ["min_group_rows"]
    north.work(direct)
    institute.make("pooled", RELEASED)
    assert [each["code"] for each in institute.version("pooled")["governance"]["restrictions"]] == [
        "min_group_rows"
    ]


def test_rules_see_a_crossing_as_the_members_own_word(here: Studies) -> None:
    proved = on("released", '@mode("refuse") @reason("own_word")', "context.input_tier_min >= 1")
    north, _ = clinic_and_institute(here, proved, proved)
    north.make("secret_patients")
    answer = north.step("released", "secret_patients")
    assert (answer.outcome, [cause.code for cause in answer.causes]) == ("refuse", ["own_word"])
    assert [each["standing"] for each in north.reader("home").list_intents()] == ["permitted"] * 2


def test_trust_does_not_step_down_at_the_border(here: Studies) -> None:
    north, _ = clinic_and_institute(here)
    north.make("secret_patients")
    north.comity("transition", "publish", "--type", "trust", "--asset", "released", "--coalition", "home")
    intent = north.step("released", "secret_patients", context=None, wait_s=0.0).intent
    for name in ("home", "study"):
        eventually(
            lambda name=name: "asking" not in {row["standing"] for row in north.reader(name).list_intents()}
        )
    answer = north.bridge.get_step(intent)
    assert (answer.outcome, [cause.code for cause in answer.causes]) == ("defer", ["trust_slope"])


def institute_with_data(here: Studies) -> tuple[Member, Member]:
    """An institute with rules of its own, which has pooled the data of a clinic."""
    north, institute = here.member(NORTH), here.member(INSTITUTE)
    here.found("home", [institute], policy({f"{INSTITUTE}/**": "internal"}))
    here.found("study", [north, institute], IN_STUDY)
    north.make("released")
    institute.make("pooled", RELEASED)
    return north, institute


def test_an_owner_keeps_its_say_over_what_is_made_at_home(here: Studies) -> None:
    north, institute = institute_with_data(here)
    institute.make("first", "pooled")
    institute.make("second", "first")
    assert institute.version("second", "home")["governance"]["owners"] == [INSTITUTE, NORTH]
    rules = here.place / "owner.cedar"
    rules.write_text(
        '@id("all") permit(principal, action, resource);'
        + on("third", '@mode("refuse") @reason("owner_says_no")')
    )
    north.comity("owner-policy", "publish", "--consent", "*=standing:30", "--rules", rules)
    eventually(lambda: institute.reader("study").list_owner_policies())
    answer = institute.step("third", "second")
    assert (answer.outcome, [cause.code for cause in answer.causes]) == ("refuse", ["owner_says_no"])


def test_data_are_at_home_once_their_owner_has_released_them(here: Studies) -> None:
    north, institute = institute_with_data(here)
    north.comity("transition", "publish", "--asset", f"{INSTITUTE}/summary")
    eventually(lambda: institute.reader("study").list_transitions())
    institute.make("summary", "pooled")
    north.stop()
    assert institute.step("chart", "summary").votes == {INSTITUTE: "execute"}


def test_adoption_does_not_take_away_an_owner(here: Studies) -> None:
    _, institute = institute_with_data(here)
    institute.make("first", "pooled")
    adopted = institute.step("first", orchestrator="comity", step="adopt")
    assert NORTH in adopted.votes
    institute.work(adopted, b"other rows")
    assert institute.version("first", "home")["governance"]["owners"] == [INSTITUTE, NORTH]


def test_leaving_does_not_free_the_data_of_others(here: Studies) -> None:
    _, institute = institute_with_data(here)
    institute.make("first", "pooled")
    institute.comity("coalition", "leave", "--at-once", "--coalition", "study")
    for name in ("first", "pooled", RELEASED):
        with pytest.raises(NodeError, match="coalition study has members that own data"):
            institute.step("second", name)
    assert institute.step("pooled").votes == {INSTITUTE: "execute"}


def test_data_enter_another_study_only_with_their_owners_agreement(here: Studies) -> None:
    north, institute = institute_with_data(here)
    east = here.member(EAST)
    here.found("at-east", [east], policy({f"{EAST}/**": "internal"}))
    second = here.found("second", [institute, east], policy({"*/report": "report"}))
    institute.make("first", "pooled")
    for detour in ("pooled", "first"):
        with pytest.raises(NodeError, match=f"data owned by {NORTH}, which has not consented") as refused:
            institute.step("report", detour)
    assert east.records("second", "intent") == []
    command = refused.to_json.hint.partition("comity ")[2].split()
    north.comity(*(word.replace(second, "ab" * 32) for word in command))
    eventually(lambda: institute.reader("study").list_transitions())
    assert institute.bridge.explain(institute.form("report", "first")).causes[0].code == "crossing_not_agreed"
    north.comity(*command)
    eventually(lambda: len(institute.reader("study").list_transitions()) == 2)
    answer = institute.step("report", "first")
    assert set(answer.votes) == {NORTH, INSTITUTE, EAST}
    made = institute.work(answer)["report"]
    assert institute.version("report", "second")["governance"]["owners"] == [INSTITUTE, NORTH]
    # A copy carries the records of its recipient's coalition, so one for everybody would show too much.
    assert institute.bridge.check_release(ReleaseRequest(made.actuation, EAST, copying=True)).allowed
    assert (
        institute.bridge.check_release(ReleaseRequest(made.actuation, "*")).causes[0].code
        == "copy_not_shared"
    )
    # The second study stands in for the owner, and no further coalition does.
    east.make("own", f"{INSTITUTE}/report")
    assert set(east.step("later", "own").votes) == {INSTITUTE, EAST}
    here.found("third", [east, here.member("west.example")], policy({"*/onward": "report"}))
    with pytest.raises(NodeError, match="has not consented"):
        east.step("onward", "own")


def test_an_internal_version_is_not_copied_to_partners(here: Studies) -> None:
    north, _ = clinic_and_institute(here)
    made = north.make("secret_patients")
    for member in (INSTITUTE, "*"):
        said = north.bridge.check_release(ReleaseRequest(made.actuation, member, copying=True))
        assert (said.allowed, said.sidecar, said.causes[0].code) == (False, "", "copy_not_shared")


def test_former_partners_get_no_copy(here: Studies) -> None:
    north, _ = clinic_and_institute(here)
    north.comity("coalition", "leave", "--at-once", "--coalition", "study")
    made = north.make("released")
    for member in (INSTITUTE, "*"):
        said = north.bridge.check_release(ReleaseRequest(made.actuation, member, copying=True))
        assert (said.allowed, said.causes[0].code) == (False, "copy_not_shared")


def test_a_copy_needs_the_release_of_the_rules_at_home_too(here: Studies) -> None:
    north, institute = here.member(NORTH), here.member(INSTITUTE)
    here.found("home", [north], AT_HOME + '[[releases]]\ndata_class = "health"\nrecipients = ["*"]\n')
    here.found("study", [north, institute], IN_STUDY)
    said = north.bridge.check_release(ReleaseRequest(north.make("released").actuation, INSTITUTE))
    assert (said.allowed, said.withheld) == (False, ["internal"])


def test_a_preview_does_not_cross_into_production(here: Studies) -> None:
    north, _ = clinic_and_institute(here)
    north.comity("preview", "start", "pr-1", "--class", "data-steward", "--coalition", "home")
    north.make("secret_patients", credential="preview/pr-1")
    with pytest.raises(NodeError, match="no materialization record"):
        north.step("released", "secret_patients")
    with pytest.raises(NodeError, match="no active credential for 'preview/pr-1' in study"):
        north.step("released", "secret_patients", credential="preview/pr-1")


def test_assets_move_home_by_a_change_of_policy_with_their_lineage(here: Studies) -> None:
    north, institute = here.member(NORTH), here.member(INSTITUTE)
    common = policy({"*/secret_patients": "health", "*/released": "released", "*/pooled": "pooled"})
    here.found("study", [north, institute], common, on("secret_patients", SMALL_GROUPS))
    before = north.make("secret_patients")
    here.found("home", [north], AT_HOME)
    here.change("study", [north, institute], IN_STUDY)
    answer = north.step("secret_cleaned", "secret_patients")
    assert answer.votes == {NORTH: "execute"}
    assert north.read("secret_patients", answer.intent).actuation == before.actuation
    north.work(answer)
    lineage = north.reader().get_lineage("secret_cleaned")
    assert [each["asset"] for each in lineage["actuations"]] == [
        f"{NORTH}/secret_cleaned",
        f"{NORTH}/secret_patients",
    ]
    assert lineage["complete"]
    assert [each["code"] for each in lineage["actuations"][0]["governance"]["restrictions"]] == [
        "min_group_rows"
    ]
    # The study's record is of an older version from now on.
    north.work(north.step("secret_patients"), b"newer")
    released = north.step("released", "secret_patients")
    assert north.read("secret_patients", released.intent, b"newer").admitted
    assert not north.read("secret_patients", released.intent).admitted
    assert north.version("secret_patients", "home")["generation"] == 2


def test_a_version_that_was_found_wrong_does_not_cross(here: Studies) -> None:
    north, institute = here.member(NORTH), here.member(INSTITUTE)
    here.found("study", [north, institute], policy({"*/moved": "health"}))
    north.make("moved")
    here.found("home", [north], AT_HOME)
    here.change("study", [north, institute], IN_STUDY)
    north.reader().publish_verification(VerificationRequest("moved", "failed"))
    with pytest.raises(NodeError, match="moved"):
        north.step("secret_cleaned", "moved")


def test_what_partners_made_from_a_wrong_internal_version_is_marked(here: Studies) -> None:
    north, institute = clinic_and_institute(here)
    made = north.make("secret_patients")
    north.make("secret_between", "secret_patients")
    north.make("released", "secret_between")
    institute.make("pooled", RELEASED)
    assert not institute.version("pooled")["marks"]
    failed = CheckRequest("secret_patients", made.actuation, "rows", passed=False)
    north.bridge.record_check(failed)
    eventually(lambda: institute.version("pooled")["marks"] and institute.version(RELEASED)["marks"])
    north.bridge.record_check(replace(failed, passed=True))
    eventually(lambda: not institute.version("pooled")["marks"])


@pytest.mark.parametrize("found_in", ["home", "study"])
def test_a_version_that_fails_in_one_coalition_is_taken_back_in_each(here: Studies, found_in: str) -> None:
    north, institute = clinic_and_institute(here)
    north.make("released")
    north.work(north.step([OutputSpec("released", reversible=True)]), b"wrong")
    institute.make("pooled", RELEASED)
    said = north.reader(found_in).publish_verification(VerificationRequest("released", "failed"))
    eventually(lambda: all(north.version("released", each)["generation"] == 1 for each in ("home", "study")))
    eventually(lambda: institute.version("pooled")["marks"])
    assert north.read("released").admitted
    north.reader().withdraw_verification(WithdrawalRequest(said.verification))
    assert len(north.records("home", "verification")) == len(north.records("study", "verification")) == 1

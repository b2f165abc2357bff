"""Tests that a step governed by several coalitions may do only what all of them permit."""

from __future__ import annotations

import base64
from dataclasses import replace

import pytest

from comity.node.client import (
    CodedReason,
    DiscardRequest,
    MaterializationRequest,
    NodeError,
    OutputSpec,
    StartRequest,
)
from comity.node.client.launch_schemas import (
    AbandonRunRequest,
    LaunchRequest,
    LaunchStepSpec,
    RunStatusRequest,
)
from comity.node.data_subjects.subject_client import upload_subject_index
from comity.node.data_subjects.subject_index import SubjectSet
from comity.node.intents.deciding import joint_decision
from comity.protocol.exchange.sidecar import decode_sidecar
from comity.protocol.serialization.envelope import decode_record
from command_line import run_comity
from organizations import CONTEXT, DIGEST
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    NOTHING_PERSONAL,
    PATIENTS,
    REFUSED,
    SMALL_GROUPS,
    StudyHarness,
    StudyMember,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    create_clinic_and_institute,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow

NO_DAYS = """
@id("no-days") @mode("restrict") @reason("days_stay")
forbid(principal, action == Action::"include", resource is Column)
when { resource.column_class == "course" && context.input_classes.contains("health") };
"""


def standings(member: StudyMember, coalition: str) -> list[str]:
    return [each["standing"] for each in member.reader(coalition).list_intents()]


def test_internal_step_is_decided_locally_while_partner_is_down(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(here)
    institute.stop()
    answer = north.step("secret_patients")
    assert (answer.outcome, answer.votes) == ("execute", {NORTH: "execute"})
    north.record_outputs(answer)
    assert north.step("secret_cleaned", "secret_patients").outcome == "execute"
    assert north.list_records("study", "intent") == []


def test_subject_lookup_works_in_each_coalition_but_not_for_partner(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(here)
    north.make("secret_patients")
    answer = north.step("released", "secret_patients")
    start = north.bridge.start_output(StartRequest(answer.intent, "released")).start
    index = upload_subject_index(north.bridge, start, "", SubjectSet("id", ["4711"]))
    north.bridge.record_materialization(
        MaterializationRequest(answer.intent, start, "released", DIGEST, 1, "text/csv", subjects=index)
    )
    for coalition in ("home", "study"):
        (made,) = north.comity("why", "--subject", 4711, "--coalition", coalition)["decisions"]
        assert [each["asset"] for each in made["inputs"]] == [f"{NORTH}/secret_patients"]
    assert north.run_for_output("why", "--subject", 4711).count("found decisions about this person in 1") == 2
    institute.reader("study").get_lineage(f"{NORTH}/released")
    nothing = {"searched": 0, "decisions": [], "unchecked": []}
    assert institute.comity("why", "--subject", 4711, "--coalition", "study") == nothing


def test_step_gets_intersection_of_permits_and_both_records_reflect_it(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(
        here, NO_DAYS + build_asset_rule("released", SMALL_GROUPS), NOTHING_PERSONAL
    )
    north.make("secret_patients")
    form = north.build_step_request(
        [OutputSpec("released", columns=["age", "sex", "days"])], "secret_patients"
    )
    explained = north.bridge.explain(form)
    answer = north.bridge.submit_step(form)
    (output,) = answer.outputs
    assert (answer.outcome, output.columns) == ("restrict", ["sex"])
    assert [each.code for each in output.obligations] == ["min_group_rows"]
    assert (explained.outcome, explained.outputs) == (answer.outcome, answer.outputs)
    assert {"days_stay", "personal_column"} <= {cause.code for cause in answer.causes}
    assert answer.governed_inputs == [f"{NORTH}/secret_patients"]
    assert north.read("secret_patients", answer.intent).admitted
    assert not north.read("secret_patients", answer.intent, b"changed").admitted
    # The narrower permits are those that a later process goes on under.
    here.restart(north)
    assert north.bridge.get_step(answer.intent).outputs == answer.outputs
    made = north.record_outputs(answer)["released"]
    for coalition in ("home", "study"):
        version = north.get_latest_version("released", coalition)
        assert (version["columns_withheld"], version["generation"]) == (["age", "days"], 1)
        assert [each["code"] for each in version["governance"]["restrictions"]] == ["min_group_rows"]
        bundle = here.place / f"{coalition}.bundle"
        north.comity("lineage", "export", "released", "--out", bundle, "--coalition", coalition)
        roots = next(each["roots"] for each in north.comity("coalition", "list") if each["name"] == coalition)
        assert run_comity("verify", bundle, "--roots", roots, "--json").json["level"] == "re-judged"
    sidecar = decode_sidecar(base64.b64decode(made.sidecar))
    study = institute.reader().get_coalition()["coalition"]
    assert {decode_record(each).header.coalition.hex() for each in sidecar.records} == {study}
    here.wait_until_connected(north, "study")
    assert institute.step("pooled", f"{NORTH}/released").outcome == "execute"


def test_column_withheld_by_one_coalition_is_recorded_in_neither(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here, NO_DAYS)
    north.make("secret_patients")
    answer = north.step([OutputSpec("released", columns=["sex", "days"])], "secret_patients")
    start = north.bridge.start_output(StartRequest(answer.intent, "released")).start
    with pytest.raises(NodeError, match="does not allow the column days"):
        north.bridge.record_materialization(
            MaterializationRequest(
                answer.intent, start, "released", DIGEST, 1, "text/csv", columns=["sex", "days"]
            )
        )
    cause = CodedReason("column_not_permitted")
    north.bridge.record_discard(
        DiscardRequest(answer.intent, start, "released", DIGEST, 1, "text/csv", [cause])
    )
    for coalition in ("home", "study"):
        made = [each for each in north.list_records(coalition, "actuation") if b"released" in each.body_bytes]
        assert [each.header.outcome for each in made] == ["staged"]


def test_step_is_refused_if_coalitions_permit_no_common_column(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here, NO_DAYS, NOTHING_PERSONAL)
    north.make("secret_patients")
    answer = north.step([OutputSpec("released", columns=["age", "days"])], "secret_patients")
    assert answer.outcome == "refuse"
    assert "extent_empty" in [cause.code for cause in answer.causes]
    with pytest.raises(NodeError, match="not been permitted by every coalition"):
        north.bridge.start_output(StartRequest(answer.intent, "released"))


@pytest.mark.parametrize("refusing", ["home", "study"])
def test_refusal_in_one_coalition_withdraws_pending_intent_in_other(
    here: StudyHarness, refusing: str
) -> None:
    rules = [build_asset_rule("released", REFUSED), build_asset_rule("released", DEFERRED, APPROVED)]
    north, _ = create_clinic_and_institute(here, *(rules if refusing == "home" else reversed(rules)))
    answer = north.step("released")
    assert (answer.outcome, [cause.code for cause in answer.causes]) == ("refuse", ["not_wanted"])
    assert standings(north, "study" if refusing == "home" else "home") == ["withdrawn"]


def test_table_may_omit_digest_only_if_both_coalitions_allow_it(here: StudyHarness) -> None:
    north = here.member(NORTH)
    institute = here.member(INSTITUTE)
    allowed = "plain\nunbound = true"
    here.create_coalition(
        "home", [north], build_policy_toml({"*/both": allowed, "*/inner": allowed, "*/outer": "plain"})
    )
    here.create_coalition(
        "study",
        [north, institute],
        build_policy_toml({"*/both": allowed, "*/inner": "plain", "*/outer": allowed}),
    )
    assert [north.step(name).outputs[0].unbound for name in ("both", "inner", "outer")] == [
        True,
        False,
        False,
    ]
    # A reader learns how to hash from a read that cannot be admitted.
    north.make("both")
    assert north.read("both", north.step("inner", "both").intent, b"").media_type == "text/csv"
    assert north.comity("why", "both", "--coalition", "home")["refused"] == []


def test_step_awaits_approvals_from_both_coalitions_in_parallel(here: StudyHarness) -> None:
    rule = build_asset_rule("released", DEFERRED, APPROVED)
    north, institute = create_clinic_and_institute(here, rule, rule)
    approve_at_home = create_approver(north, "home")
    approve_in_study = create_approver(institute, "study")
    form = north.build_step_request("released", wait_s=0.0)
    answer = north.bridge.submit_step(form)
    wait_until_truthy(lambda: standings(north, "home") == standings(north, "study") == ["deferred"])
    approve_in_study(answer.intent)
    wait_until_truthy(lambda: standings(north, "study") == ["permitted"])
    assert north.bridge.submit_step(form).outcome == "defer"
    with pytest.raises(NodeError, match="not been permitted by every coalition"):
        north.bridge.start_output(StartRequest(answer.intent, "released"))
    approve_at_home(north.reader("home").list_intents()[0]["intent"])
    assert north.bridge.get_step(answer.intent, 10.0).outcome == "execute"


BOTH = (
    OutputSpec("secret_patients", columns=list(PATIENTS), reads=[]),
    OutputSpec("released", columns=["age", "sex"], reads=["secret_patients"]),
    OutputSpec("secret_other", reads=["secret_patients"]),
)


def test_partners_decide_only_on_outputs_their_coalition_governs(here: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(
        here, build_asset_rule("secret_patients", SMALL_GROUPS), NOTHING_PERSONAL
    )
    answer = north.step(BOTH)
    assert {each.asset.partition("/")[2]: each.columns for each in answer.outputs} == {
        "secret_patients": list(PATIENTS),
        "released": ["sex"],
        "secret_other": [],
    }
    north.record_outputs(answer)
    (seen,) = institute.reader().list_intents()
    assert [each["asset"] for each in seen["assets"]] == [f"{NORTH}/released"]
    state = north.get_latest_version("released", "study")["governance"]
    assert [each["code"] for each in state["restrictions"]] == ["min_group_rows"]


def test_output_is_skipped_if_another_coalition_refuses_its_parent(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here, "", build_asset_rule("released", REFUSED))
    children = (
        OutputSpec("secret_child", reads=["released"]),
        OutputSpec("secret_last", reads=["secret_child"]),
    )
    answer = north.step([*BOTH, *children])
    assert [each.asset for each in answer.outputs] == [f"{NORTH}/secret_patients", f"{NORTH}/secret_other"]
    assert (answer.outcome, answer.left_waiting) == ("restrict", [])


def test_internal_outputs_proceed_while_partner_is_down(
    here: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(joint_decision, "QUORUM_GRACE_S", 1)
    north, institute = create_clinic_and_institute(here)
    institute.stop()
    assert north.step(BOTH, together=True, wait_s=0.0).outcome in ("defer", "held")
    answer = north.step(BOTH, wait_s=20.0, code="ab" * 32)
    assert (answer.outcome, [each.asset for each in answer.left_waiting]) == (
        "restrict",
        [f"{NORTH}/released"],
    )
    assert set(north.record_outputs(answer)) == {"secret_patients", "secret_other"}
    assert sorted(standings(north, "study")) == ["held", "withdrawn"]


def test_held_run_waits_for_every_coalition_and_withdraws_intents_when_ended(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here, build_asset_rule("released", DEFERRED, APPROVED))
    approve = create_approver(north, "home")

    def launch(run: str) -> None:
        step = LaunchStepSpec("released", [OutputSpec("released")])
        form = LaunchRequest(
            "dagster", run, "job", DIGEST, [step], purpose="study", context=CONTEXT, holds=True
        )
        north.bridge.submit_launch(form)
        wait_until_truthy(
            lambda: "deferred" in standings(north, "home") and "asking" not in standings(north, "study")
        )

    def state(run: str) -> str:
        return north.bridge.get_run_statuses(RunStatusRequest([run]))[0].standing

    launch("first")
    assert state("first") == "waits"
    assert len(north.bridge.abandon_run(AbandonRunRequest("first")).withdrawn) == 1
    assert standings(north, "home") == ["withdrawn"]
    launch("second")
    approve(north.reader("home").list_waiting_intents()[0]["intent"])
    wait_until_truthy(lambda: state("second") == "decided")


def test_batched_partitions_are_started_and_recorded_in_both_coalitions(here: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(here)
    days = [f"2026-01-{day:02}" for day in range(1, 11)]
    answer = north.step([OutputSpec("released", day) for day in days])
    first = north.bridge.start_output(StartRequest(answer.intent, "released", days[0], also=days[1:]))
    one, *also = (
        MaterializationRequest(answer.intent, started.start, "released", DIGEST, 1, "text/csv", day)
        for day, started in zip(days, (first, *first.also), strict=True)
    )
    assert len(north.bridge.record_materialization(replace(one, also=also)).also) == len(also)
    assert [len(north.list_records(each, "actuation")) for each in ("home", "study")] == [len(days)] * 2

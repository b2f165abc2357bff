"""Tests that a step governed by several coalitions may do only what all of them permit."""

from __future__ import annotations

import base64
from dataclasses import replace

import pytest

from comity.libraries.data_subjects.subject_index import SubjectSet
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
from comity.node.client.subject_client import upload_subject_index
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


def list_intent_statuses(member: StudyMember, coalition: str) -> list[str]:
    return [row["standing"] for row in member.reader(coalition).list_intents()]


def test_internal_step_is_decided_locally_while_partner_is_down(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    institute.stop()
    response = north.step("secret_patients")
    assert (response.outcome, response.votes) == ("execute", {NORTH: "execute"})
    north.record_outputs(response)
    assert north.step("secret_cleaned", "secret_patients").outcome == "execute"
    assert north.list_records("study", "intent") == []


def test_subject_lookup_works_in_each_coalition_but_not_for_partner(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(study_harness)
    north.materialize("secret_patients")
    response = north.step("released", "secret_patients")
    start = north.bridge.start_output(StartRequest(response.intent, "released")).start
    index = upload_subject_index(north.bridge, start, "", SubjectSet("id", ["4711"]))
    north.bridge.record_materialization(
        MaterializationRequest(response.intent, start, "released", DIGEST, 1, "text/csv", subjects=index)
    )
    for coalition in ("home", "study"):
        (decision,) = north.comity("why", "--subject", 4711, "--coalition", coalition)["decisions"]
        assert [entry["asset"] for entry in decision["inputs"]] == [f"{NORTH}/secret_patients"]
    assert north.run_for_output("why", "--subject", 4711).count("found decisions about this person in 1") == 2
    institute.reader("study").get_lineage(f"{NORTH}/released")
    empty_result = {"searched": 0, "decisions": [], "unchecked": []}
    assert institute.comity("why", "--subject", 4711, "--coalition", "study").items() >= empty_result.items()
    assert len(north.comity("why", "--subject", 4711)["decisions"]) == 2


def test_step_gets_intersection_of_permits_and_both_records_reflect_it(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(
        study_harness, NO_DAYS + build_asset_rule("released", SMALL_GROUPS), NOTHING_PERSONAL
    )
    north.materialize("secret_patients")
    request = north.build_step_request(
        [OutputSpec("released", columns=["age", "sex", "days"])], "secret_patients"
    )
    explanation = north.bridge.explain(request)
    response = north.bridge.submit_step(request)
    (output,) = response.outputs
    assert (response.outcome, output.columns) == ("restrict", ["sex"])
    assert [obligation.code for obligation in output.obligations] == ["min_group_rows"]
    assert (explanation.outcome, explanation.outputs) == (response.outcome, response.outputs)
    assert {"days_stay", "personal_column"} <= {cause.code for cause in response.causes}
    assert response.governed_inputs == [f"{NORTH}/secret_patients"]
    assert north.read("secret_patients", response.intent).admitted
    assert not north.read("secret_patients", response.intent, b"changed").admitted
    # The narrower permits are those that a later process goes on under.
    study_harness.restart(north)
    assert north.bridge.get_step(response.intent).outputs == response.outputs
    materialization = north.record_outputs(response)["released"]
    for coalition in ("home", "study"):
        version = north.get_latest_version("released", coalition)
        assert (version["columns_withheld"], version["generation"]) == (["age", "days"], 1)
        assert [restriction["code"] for restriction in version["governance"]["restrictions"]] == [
            "min_group_rows"
        ]
        bundle = study_harness.directory / f"{coalition}.bundle"
        north.comity("lineage", "export", "released", "--out", bundle, "--coalition", coalition)
        roots = next(row["roots"] for row in north.comity("coalition", "list") if row["name"] == coalition)
        assert run_comity("verify", bundle, "--roots", roots, "--json").json["level"] == "re-judged"
    sidecar = decode_sidecar(base64.b64decode(materialization.sidecar))
    study = institute.reader().get_coalition()["coalition"]
    assert {decode_record(record).header.coalition.hex() for record in sidecar.records} == {study}
    study_harness.wait_until_connected(north, "study")
    assert institute.step("pooled", f"{NORTH}/released").outcome == "execute"


def test_column_withheld_by_one_coalition_is_recorded_in_neither(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness, NO_DAYS)
    north.materialize("secret_patients")
    response = north.step([OutputSpec("released", columns=["sex", "days"])], "secret_patients")
    start = north.bridge.start_output(StartRequest(response.intent, "released")).start
    with pytest.raises(NodeError, match="does not allow the column days"):
        north.bridge.record_materialization(
            MaterializationRequest(
                response.intent, start, "released", DIGEST, 1, "text/csv", columns=["sex", "days"]
            )
        )
    cause = CodedReason("column_not_permitted")
    north.bridge.record_discard(
        DiscardRequest(response.intent, start, "released", DIGEST, 1, "text/csv", [cause])
    )
    for coalition in ("home", "study"):
        records = [
            record
            for record in north.list_records(coalition, "actuation")
            if b"released" in record.body_bytes
        ]
        assert [record.header.outcome for record in records] == ["staged"]


def test_step_is_refused_if_coalitions_permit_no_common_column(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness, NO_DAYS, NOTHING_PERSONAL)
    north.materialize("secret_patients")
    response = north.step([OutputSpec("released", columns=["age", "days"])], "secret_patients")
    assert response.outcome == "refuse"
    assert "extent_empty" in [cause.code for cause in response.causes]
    with pytest.raises(NodeError, match="not been permitted by every coalition"):
        north.bridge.start_output(StartRequest(response.intent, "released"))


@pytest.mark.parametrize("refusing_coalition", ["home", "study"])
def test_refusal_in_one_coalition_withdraws_pending_intent_in_other(
    study_harness: StudyHarness, refusing_coalition: str
) -> None:
    rules = [build_asset_rule("released", REFUSED), build_asset_rule("released", DEFERRED, APPROVED)]
    north, _ = create_clinic_and_institute(
        study_harness, *(rules if refusing_coalition == "home" else reversed(rules))
    )
    response = north.step("released")
    assert (response.outcome, [cause.code for cause in response.causes]) == ("refuse", ["not_wanted"])
    assert list_intent_statuses(north, "study" if refusing_coalition == "home" else "home") == ["withdrawn"]


def test_table_may_omit_digest_only_if_both_coalitions_allow_it(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    institute = study_harness.member(INSTITUTE)
    allowed = "plain\nunbound = true"
    study_harness.create_coalition(
        "home", [north], build_policy_toml({"*/both": allowed, "*/inner": allowed, "*/outer": "plain"})
    )
    study_harness.create_coalition(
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
    north.materialize("both")
    assert north.read("both", north.step("inner", "both").intent, b"").media_type == "text/csv"
    assert north.comity("why", "both", "--coalition", "home")["refused"] == []


def test_step_awaits_approvals_from_both_coalitions_in_parallel(study_harness: StudyHarness) -> None:
    rule = build_asset_rule("released", DEFERRED, APPROVED)
    north, institute = create_clinic_and_institute(study_harness, rule, rule)
    approve_at_home = create_approver(north, "home")
    approve_in_study = create_approver(institute, "study")
    request = north.build_step_request("released", wait_s=0.0)
    response = north.bridge.submit_step(request)
    wait_until_truthy(
        lambda: list_intent_statuses(north, "home") == list_intent_statuses(north, "study") == ["deferred"]
    )
    approve_in_study(response.intent)
    wait_until_truthy(lambda: list_intent_statuses(north, "study") == ["permitted"])
    assert north.bridge.submit_step(request).outcome == "defer"
    with pytest.raises(NodeError, match="not been permitted by every coalition"):
        north.bridge.start_output(StartRequest(response.intent, "released"))
    approve_at_home(north.reader("home").list_intents()[0]["intent"])
    assert north.bridge.get_step(response.intent, 10.0).outcome == "execute"


JOINT_OUTPUTS = (
    OutputSpec("secret_patients", columns=list(PATIENTS), reads=[]),
    OutputSpec("released", columns=["age", "sex"], reads=["secret_patients"]),
    OutputSpec("secret_other", reads=["secret_patients"]),
)


def test_partners_decide_only_on_outputs_their_coalition_governs(study_harness: StudyHarness) -> None:
    north, institute = create_clinic_and_institute(
        study_harness, build_asset_rule("secret_patients", SMALL_GROUPS), NOTHING_PERSONAL
    )
    response = north.step(JOINT_OUTPUTS)
    assert {output.asset.partition("/")[2]: output.columns for output in response.outputs} == {
        "secret_patients": list(PATIENTS),
        "released": ["sex"],
        "secret_other": [],
    }
    north.record_outputs(response)
    (seen,) = institute.reader().list_intents()
    assert [asset["asset"] for asset in seen["assets"]] == [f"{NORTH}/released"]
    get_run_status = north.get_latest_version("released", "study")["governance"]
    assert [restriction["code"] for restriction in get_run_status["restrictions"]] == ["min_group_rows"]


def test_output_is_skipped_if_another_coalition_refuses_its_parent(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness, "", build_asset_rule("released", REFUSED))
    children = (
        OutputSpec("secret_child", reads=["released"]),
        OutputSpec("secret_last", reads=["secret_child"]),
    )
    response = north.step([*JOINT_OUTPUTS, *children])
    assert [output.asset for output in response.outputs] == [
        f"{NORTH}/secret_patients",
        f"{NORTH}/secret_other",
    ]
    assert (response.outcome, response.left_waiting) == ("restrict", [])


def test_internal_outputs_proceed_while_partner_is_down(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(joint_decision, "QUORUM_GRACE_S", 1)
    north, institute = create_clinic_and_institute(study_harness)
    institute.stop()
    assert north.step(JOINT_OUTPUTS, together=True, wait_s=0.0).outcome in ("defer", "held")
    response = north.step(JOINT_OUTPUTS, wait_s=20.0, code="ab" * 32)
    assert (response.outcome, [entry.asset for entry in response.left_waiting]) == (
        "restrict",
        [f"{NORTH}/released"],
    )
    assert set(north.record_outputs(response)) == {"secret_patients", "secret_other"}
    assert sorted(list_intent_statuses(north, "study")) == ["held", "withdrawn"]


def test_held_run_waits_for_every_coalition_and_withdraws_intents_when_ended(
    study_harness: StudyHarness,
) -> None:
    north, _ = create_clinic_and_institute(study_harness, build_asset_rule("released", DEFERRED, APPROVED))
    approve = create_approver(north, "home")

    def launch(run: str) -> None:
        step = LaunchStepSpec("released", [OutputSpec("released")])
        request = LaunchRequest(
            "dagster", run, "job", DIGEST, [step], purpose="study", context=CONTEXT, holds=True
        )
        north.bridge.submit_launch(request)
        wait_until_truthy(
            lambda: (
                "deferred" in list_intent_statuses(north, "home")
                and "asking" not in list_intent_statuses(north, "study")
            )
        )

    def get_run_status(run: str) -> str:
        return north.bridge.get_run_statuses(RunStatusRequest([run]))[0].standing

    launch("first")
    assert get_run_status("first") == "waits"
    assert len(north.bridge.abandon_run(AbandonRunRequest("first")).withdrawn) == 1
    assert list_intent_statuses(north, "home") == ["withdrawn"]
    launch("second")
    approve(north.reader("home").list_waiting_intents()[0]["intent"])
    wait_until_truthy(lambda: get_run_status("second") == "decided")


def test_batched_partitions_are_started_and_recorded_in_both_coalitions(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness)
    days = [f"2026-01-{day:02}" for day in range(1, 11)]
    response = north.step([OutputSpec("released", day) for day in days])
    first = north.bridge.start_output(StartRequest(response.intent, "released", days[0], also=days[1:]))
    first_request, *other_requests = (
        MaterializationRequest(response.intent, started.start, "released", DIGEST, 1, "text/csv", day)
        for day, started in zip(days, (first, *first.also), strict=True)
    )
    assert len(north.bridge.record_materialization(replace(first_request, also=other_requests)).also) == len(
        other_requests
    )
    assert [len(north.list_records(coalition, "actuation")) for coalition in ("home", "study")] == [
        len(days)
    ] * 2

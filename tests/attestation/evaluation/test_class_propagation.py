"""Tests that column classes propagate downstream, and that only a policy or the owners can lower them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from comity.attestation.evaluation.evaluation_context import CompiledPolicy
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.policy.rules import compile_rules
from comity.attestation.state_machines.evaluation_context import build_evaluation_context
from comity.attestation.state_machines.stricter_policies import find_newly_withheld_columns
from comity.attestation.state_machines.vote_request_records import gather_supporting_records
from comity.protocol.bodies.execution import (
    ColumnAnnotation,
    Content,
    GroupEvaluation,
    OutputPartition,
    PartitionGroup,
)
from comity.protocol.bodies.governance import AssetRule, ColumnClass
from comity.protocol.bodies.outcome import Obligation, OutcomeKind, convert_ranges_to_indices
from comity.protocol.decision_inputs.column_classes import compute_column_key, drop_withheld_columns
from comity.protocol.decision_inputs.editions import Edition, find_limit_violation
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import copy_execution_records, obtain_permit
from memory_coalition import INSTITUTE, NORTH, START, MemoryCoalition, build_policy_body

BASE = '@id("base") permit(principal, action, resource);\n'
RULES = f"""{BASE}
@id("stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when {{ resource.column_class == "personal" }};
@id("unclassed") @mode("restrict") @reason("not_classed")
forbid(principal, action == Action::"include", resource in DataClass::"strict")
when {{ resource.column_class == "" }};
"""
WIDE = tuple(f"question {number}" for number in range(3_000))
WITHOUT = Obligation("without_class", {"class": "personal"})


def build_asset_rule(name: str, data_class: str = "internal", /, **columns: str) -> AssetRule:
    return AssetRule(f"*/{name}", data_class, tuple(ColumnClass(*column) for column in columns.items()))


ENTRIES = (
    build_asset_rule("patients", name="personal", phone="personal", note="free_text", time="plain"),
    build_asset_rule("staff", note="personal", team="plain"),
    build_asset_rule("lowered", "outgoing", name="plain", time="plain"),
    build_asset_rule("out/**", "outgoing"),
    build_asset_rule("strict", "strict"),
)


class Clinic:
    """A clinic that has made `patients`, and an institute."""

    def __init__(self, *more: AssetRule, edition: Edition = Edition.THIRD) -> None:
        self.policy = build_policy_body(RULES, assets=(*more, *ENTRIES, build_asset_rule("**")))
        self.memory_coalition = MemoryCoalition((NORTH, INSTITUTE), self.policy, edition=edition)
        self.runs = 0
        self.patients = self.materialize("patients", ("name", "phone", "note", "time"))

    def intent(self, *groups: PartitionGroup) -> Any:
        self.runs += 1
        return self.memory_coalition[groups[0].asset.partition("/")[0]].intent(
            groups=groups, run=str(self.runs)
        )

    def materialize(self, *arguments: Any, has: Sequence[str] | None = None, **more: Any) -> bytes:
        intent = self.intent(build_output(*arguments, **more))
        content = {} if has is None else {"content": Content(sha256(b""), 1, "text/csv", columns=tuple(has))}
        version = self.memory_coalition[intent.header.member].record_materialization(
            obtain_permit(self.memory_coalition, intent), **content
        )
        copy_execution_records(self.memory_coalition, NORTH, INSTITUTE)
        return version.id

    def evaluate(self, *groups: PartitionGroup) -> tuple[GroupEvaluation, ...]:
        return next(iter(self.memory_coalition.decide(self.intent(*groups)).votes.values())).body.judgements

    def list_kept_columns(self, *arguments: Any, **more: Any) -> list[str]:
        group = build_output(*arguments, **more)
        return list_kept_columns(group, self.evaluate(group)[0])

    def build_context(self, group: PartitionGroup) -> Any:
        tracked = self.memory_coalition.decide(self.intent(group))
        record_set = self.memory_coalition[tracked.intent.member].record_set
        dependency_records = gather_supporting_records(tracked.intent, record_set, START, ()).to_dict()
        return build_evaluation_context(
            record_set.get_governance(), record_set, tracked.intent, tracked.ask, dependency_records
        )


def build_output(
    name: str, columns: Sequence[str] = (), *inputs: bytes, by: str = NORTH, **more: Any
) -> PartitionGroup:
    return PartitionGroup(
        f"{by}/{name}", (OutputPartition(generation=1),), tuple(columns), tuple(sorted(inputs)), **more
    )


def list_kept_columns(group: PartitionGroup, evaluation: GroupEvaluation) -> list[str]:
    return [group.columns[i] for i in sorted(convert_ranges_to_indices(evaluation.outcome.extent.columns))]


def evaluate_under(case: Any, *policies: Any) -> GroupEvaluation:
    edition = case.governance.edition
    bundles = tuple(
        CompiledPolicy(bytes(32), policy, compile_rules(policy.rules), edition) for policy in policies
    )
    return evaluate_vote_request(
        replace(case, governance=replace(case.governance, policies=bundles))
    ).classes[0]


@pytest.fixture
def clinic() -> Clinic:
    return Clinic()


@pytest.mark.slow
def test_class_propagates_by_column_name_and_cause_reports_origin(clinic: Clinic) -> None:
    version_id = clinic.patients
    for name, column in (("a", "name"), ("b", "NAME"), ("c", "Name")):
        version_id = clinic.materialize(name, (column, "time"), version_id)
    group = build_output("out/x", ("name", "phone", "time"), version_id)
    (evaluation,) = clinic.evaluate(group)
    # No table on the way had `phone`, so this is another column.
    assert list_kept_columns(group, evaluation) == ["phone", "time"]
    (cause,) = evaluation.outcome.causes
    assert cause.parameters == {
        "columns": "name",
        "column_classes": "personal",
        "classed_in": f"{NORTH}/patients",
    }
    assert evaluation.state.column_classes == ()


@pytest.mark.slow
@pytest.mark.parametrize("is_declared", [True, False])
def test_class_propagates_to_column_renamed_by_join(*, is_declared: bool) -> None:
    columns = ("name_x", "name_1", "time_y", "namesake")
    for edition, left in (
        (Edition.FOURTH, ["time_y", "namesake"]),
        (Edition.THIRD, ["name_1", "time_y", "namesake"]),
    ):
        clinic = Clinic(edition=edition)
        joined = clinic.materialize("joined", columns if is_declared else (), clinic.patients, has=columns)
        assert clinic.list_kept_columns("out/x", columns[1:], joined) == left
    assert Clinic(edition=Edition.FOURTH).list_kept_columns("out/x", ("name_x_right", "time")) == [
        "name_x_right",
        "time",
    ]


def test_second_edition_has_no_propagation_or_column_annotations() -> None:
    old = Clinic(edition=Edition.SECOND)
    (evaluation,) = old.evaluate(build_output("out/x", ("name", "time"), old.patients))
    assert (evaluation.outcome.mode, evaluation.state.column_classes) == (OutcomeKind.EXECUTE, ())
    intent = old.memory_coalition.decide(old.intent(build_output("a"))).intent.body
    annotated_intent = msgspec.structs.replace(
        intent, classes=(build_output("a", column_notes=(ColumnAnnotation("x", ("y",)),)),)
    )
    assert find_limit_violation(annotated_intent, Edition.SECOND) is not None
    assert find_limit_violation(annotated_intent, Edition.THIRD) is None


def test_version_from_older_edition_gets_classes_from_policy_entry() -> None:
    old = Clinic(edition=Edition.SECOND)
    group = build_output("out/x", ("name", "time"), old.patients)
    case = old.build_context(group)
    evaluation = evaluate_vote_request(
        replace(case, governance=replace(case.governance, edition=Edition.THIRD))
    ).classes[0]
    assert list_kept_columns(group, evaluation) == ["time"]


def test_column_with_two_classes_is_evaluated_for_both(clinic: Clinic) -> None:
    joined_id = clinic.materialize(
        "both", ("note", "team"), clinic.patients, clinic.materialize("staff", ("note", "team"))
    )
    state = clinic.memory_coalition[NORTH].record_set.get(joined_id).header.governance
    assert [column_class.column_class for column_class in state.column_classes] == ["free_text", "personal"]
    assert clinic.list_kept_columns("out/x", ("note", "team"), joined_id) == ["team"]
    assert clinic.list_kept_columns("out/y", ("note", "time"), clinic.patients) == ["note", "time"]


def test_entry_matches_column_names_case_insensitively() -> None:
    clinic = Clinic(build_asset_rule("mail", "outgoing", Straße="personal", time="plain"))
    assert clinic.list_kept_columns("mail", ("STRASSE", "time")) == ["time"]


def test_entry_lowers_class_for_its_asset_and_downstream_assets(clinic: Clinic) -> None:
    assert clinic.list_kept_columns("lowered", ("name", "phone", "time"), clinic.patients) == ["name", "time"]
    lowered_id = clinic.materialize("lowered", ("name", "phone", "time"), clinic.patients)
    # `phone` was withheld, so it has no class to pass on.
    assert clinic.list_kept_columns("out/x", ("name", "phone"), lowered_id) == ["name", "phone"]


def test_policy_cannot_lower_class_assigned_by_another_policy(clinic: Clinic) -> None:
    group = build_output("lowered", ("name", "time"), clinic.patients)
    case = clinic.build_context(group)
    lowering_policy = build_policy_body(BASE, assets=(ENTRIES[2],))
    classifying_policy = build_policy_body(
        RULES, assets=(ENTRIES[0], build_asset_rule("lowered", "outgoing"))
    )
    assert list_kept_columns(group, evaluate_under(case, lowering_policy, classifying_policy)) == ["time"]
    assert list_kept_columns(
        group, evaluate_under(case, clinic.policy, build_policy_body(BASE, assets=()))
    ) == ["name", "time"]


def test_column_annotation_can_raise_but_not_lower_class(clinic: Clinic) -> None:
    notes = (
        ColumnAnnotation("name", ("plain",)),
        ColumnAnnotation("phone", ("harmless",)),
        ColumnAnnotation("time", ("personal",)),
    )
    columns = ("name", "phone", "time", "day")
    assert clinic.list_kept_columns("out/x", columns, clinic.patients, column_notes=notes) == ["day"]
    assert clinic.list_kept_columns("lowered", ("name", "time"), column_notes=notes) == ["name"]
    assert clinic.list_kept_columns("strict", ("phone",), column_notes=notes) == []


@pytest.mark.parametrize("columns", [(), ("who", "time")])
def test_class_propagates_through_declared_column_rename(clinic: Clinic, columns: tuple[str, ...]) -> None:
    version_id = clinic.materialize(
        "a", columns, clinic.patients, column_notes=(ColumnAnnotation("who", sources=("NAME",)),)
    )
    assert clinic.list_kept_columns("out/x", ("who", "time"), version_id) == ["time"]


def test_classes_propagate_through_step_without_declared_columns(clinic: Clinic) -> None:
    unknown = clinic.materialize("a", (), clinic.patients)
    assert clinic.list_kept_columns("out/x", ("name", "phone", "time"), unknown) == ["time"]
    recorded = clinic.materialize("b", (), clinic.patients, has=("name", "time"))
    assert clinic.list_kept_columns("out/y", ("name", "phone", "time"), recorded) == ["phone", "time"]


def test_step_without_declared_columns_cannot_export_withheld_column(clinic: Clinic) -> None:
    (evaluation,) = clinic.evaluate(build_output("out/x", (), clinic.patients))
    assert (evaluation.outcome.mode, evaluation.outcome.obligations) == (OutcomeKind.RESTRICT, (WITHOUT,))
    within = clinic.materialize("out/y", (), clinic.patients, has=("note", "time"))
    assert clinic.evaluate(build_output("out/next", (), within))[0].outcome.mode is OutcomeKind.EXECUTE
    unchecked_id = clinic.materialize("out/z", (), clinic.patients, has=("Name", "time"))
    (reader,) = clinic.evaluate(build_output("next", (), unchecked_id))
    assert [cause.code for cause in reader.outcome.causes] == ["column_not_permitted"]


def test_classes_propagate_between_outputs_of_one_intent(clinic: Clinic) -> None:
    groups = (
        build_output("a", (), clinic.patients),
        build_output("b", (), parents=(0,), column_notes=(ColumnAnnotation("who", sources=("name",)),)),
        build_output("out/c", ("who", "time"), parents=(1,)),
        build_output("out/d", (), parents=(1,)),
        build_output("out/e", (), parents=(3,)),
    )
    _, _, declared, undeclared, last = clinic.evaluate(*groups)
    assert list_kept_columns(groups[2], declared) == ["time"]
    assert (undeclared.outcome.obligations, last.outcome.obligations) == ((WITHOUT,), ())


def test_owner_rules_see_propagated_classes(clinic: Clinic) -> None:
    rules = f"""{BASE}@id("mine") @mode("restrict") @reason("text")
    forbid(principal, action == Action::"include", resource is Column)
    when {{ resource.column_class == "free_text" }};"""
    version_id = clinic.materialize("a", ("note", "time"), clinic.patients)
    clinic.memory_coalition.distribute_records(clinic.memory_coalition[NORTH].owner_policy(rules=rules))
    assert clinic.list_kept_columns("b", ("note", "time"), version_id, by=INSTITUTE) == ["time"]


@pytest.mark.slow
def test_lowering_class_by_transition_requires_all_owners(clinic: Clinic) -> None:
    coalition = clinic.memory_coalition
    columns = ("name", "time")
    pooled = clinic.materialize("pooled", columns, clinic.patients, by=INSTITUTE)
    coalition.distribute_records(coalition[INSTITUTE].transition(f"{INSTITUTE}/out/*"))
    assert clinic.list_kept_columns("out/x", columns, pooled, by=INSTITUTE) == ["time"]
    release = coalition[NORTH].transition(f"{INSTITUTE}/out/*")
    coalition.distribute_records(release)
    assert clinic.list_kept_columns("out/y", columns, pooled, by=INSTITUTE) == ["name", "time"]
    revocation = coalition[NORTH].revoke(release.id)
    coalition.distribute_records(revocation, recipients=[NORTH])
    # The institute still relies on the release. Even a step that leaves the column out would lose its class.
    tracked = coalition.decide(clinic.intent(build_output("out/z", (), pooled, by=INSTITUTE)))
    assert "release_struck" in {
        cause.code for cause in tracked.votes[NORTH].body.judgements[0].outcome.causes
    }
    coalition.distribute_records(revocation)
    assert clinic.list_kept_columns("out/w", columns, pooled, by=INSTITUTE) == ["time"]


@pytest.mark.slow
def test_wide_table_propagates_classes_by_reference_to_policy_entry() -> None:
    clinic = Clinic(
        build_asset_rule("survey", **{name: ("personal", "plain")[n % 2] for n, name in enumerate(WIDE)})
    )
    copy = clinic.materialize("copy", WIDE, clinic.materialize("survey", WIDE))
    group = build_output("out/x", (*WIDE, "new"), copy)
    case = clinic.build_context(group)
    assert list_kept_columns(group, evaluate_under(case, clinic.policy)) == [*WIDE[1::2], "new"]
    # The policy no longer has that listing, so nobody knows which columns of `copy` it meant.
    assert list_kept_columns(group, evaluate_under(case, build_policy_body(RULES, assets=ENTRIES))) == ["new"]
    (undeclared,) = clinic.evaluate(build_output("out/y", (), copy))
    assert "columns_undeclared" in {cause.code for cause in undeclared.outcome.causes}


@pytest.mark.slow
def test_class_applies_to_all_columns_when_list_overflows_header(clinic: Clinic) -> None:
    notes = tuple(ColumnAnnotation(name, ("personal",)) for name in WIDE[::2])
    version_id = clinic.materialize("a", WIDE, column_notes=notes)
    assert clinic.list_kept_columns("out/x", (*WIDE[:4], "new"), version_id) == ["new"]


@pytest.mark.slow
def test_overflow_drops_origins_but_keeps_classes() -> None:
    clinic = Clinic(*(build_asset_rule(f"t{n}", **{f"c{n}": "personal"}) for n in range(40)))
    tables = [build_output(f"t{n}", (f"c{n}",)) for n in range(40)]
    (merged,) = clinic.evaluate(*tables, build_output("all", parents=tuple(range(40))))[
        -1
    ].state.column_classes
    assert (merged.origin, merged.to_key_set()) == (None, {compute_column_key(f"c{n}") for n in range(40)})


def test_refuses_when_column_classes_exceed_limit(clinic: Clinic) -> None:
    notes = tuple(ColumnAnnotation(f"c{n}", (f"class{n}",)) for n in range(33))
    (evaluation,) = clinic.evaluate(build_output("a", column_notes=notes))
    assert evaluation.outcome.mode is OutcomeKind.REFUSE
    assert "classes_many" in {cause.code for cause in evaluation.outcome.causes}


def test_stricter_policy_applies_to_columns_with_propagated_class(clinic: Clinic) -> None:
    record_set = clinic.memory_coalition[NORTH].record_set
    version = record_set.get(clinic.materialize("a", ("name", "time"), clinic.patients))
    stricter_policy = build_policy_body(RULES, assets=(build_asset_rule("a", "outgoing"), *ENTRIES))
    bundles = (CompiledPolicy(bytes(32), stricter_policy, compile_rules(RULES), Edition.THIRD),)
    assert find_newly_withheld_columns(
        record_set, replace(record_set.get_governance(), policies=bundles), version
    ) == ("name",)


def build_rule_with_columns(rule: AssetRule, *names: str) -> AssetRule:
    return msgspec.structs.replace(
        rule, column_classes=tuple(ColumnClass(name, "personal") for name in names)
    )


MAILS = ("Email", "contact_email", "contactEMail_x", "EMAIL 2", "born", "Born_1")
OTHERS = ("emails", "email_count", "voicemail", "first_born")
NAMES = ("*email", "*e_mail", "born")


def test_entry_wildcard_matches_trailing_words_of_column_names() -> None:
    clinic = Clinic(
        build_rule_with_columns(build_asset_rule("export", "outgoing"), *NAMES), edition=Edition.FOURTH
    )
    assert clinic.list_kept_columns("export", (*MAILS, *OTHERS)) == list(OTHERS)
    (evaluation,) = clinic.evaluate(
        build_output("export", (), clinic.materialize("read", has=("contact_email", "days")))
    )
    assert evaluation.outcome.obligations == (WITHOUT,)
    (column_class,) = evaluation.state.column_classes
    assert drop_withheld_columns((*MAILS, *OTHERS), column_class.keys) == list(OTHERS)
    # Voters compare the columns of a version with exact keys.
    assert compute_column_key("contact_email") in column_class.to_key_set()


@pytest.mark.parametrize("columns", [(), ("contact_email", "days")], ids=["undeclared", "declared"])
def test_wildcard_class_propagates_only_for_columns_in_input(columns: tuple[str, ...]) -> None:
    clinic = Clinic(build_rule_with_columns(build_asset_rule("people"), *NAMES), edition=Edition.FOURTH)
    people = clinic.materialize("people", columns, has=("contact_email", "days"))
    notes = (ColumnAnnotation("to", sources=("contact_email",)),)
    requested_columns = ("contact_email", "to", "work_email", "days")
    assert clinic.list_kept_columns("out/x", requested_columns, people, column_notes=notes) == [
        "work_email",
        "days",
    ]


@pytest.mark.slow
def test_only_assigning_policy_can_lower_wildcard_class() -> None:
    lowering_rule = build_asset_rule("export", "outgoing", email="plain", days="plain")
    clinic = Clinic(build_rule_with_columns(lowering_rule, *NAMES), edition=Edition.FOURTH)
    group = build_output("export", ("email", "days"))
    assert clinic.list_kept_columns("out/x", group.columns, clinic.materialize("export", group.columns)) == [
        "email",
        "days",
    ]
    classifying_policy = build_policy_body(
        RULES, assets=(build_rule_with_columns(build_asset_rule("export", "outgoing"), *NAMES),)
    )
    assert list_kept_columns(
        group,
        evaluate_under(
            clinic.build_context(group), build_policy_body(BASE, assets=(lowering_rule,)), classifying_policy
        ),
    ) == ["days"]


def test_stricter_policy_applies_to_columns_matched_by_wildcard() -> None:
    clinic = Clinic(edition=Edition.FOURTH)
    record_set = clinic.memory_coalition[NORTH].record_set
    version = record_set.get(clinic.materialize("a", has=("work_email", "time")))
    stricter_policy = build_policy_body(
        RULES, assets=(build_rule_with_columns(build_asset_rule("a", "outgoing"), *NAMES),)
    )
    for edition, columns in ((Edition.FOURTH, ("work_email",)), (Edition.THIRD, ())):
        bundles = (CompiledPolicy(bytes(32), stricter_policy, compile_rules(RULES), edition),)
        assert (
            find_newly_withheld_columns(
                record_set, replace(record_set.get_governance(), policies=bundles), version
            )
            == columns
        )

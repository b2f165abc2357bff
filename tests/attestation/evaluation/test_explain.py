"""Tests the search for minimal sets of needs that would unblock a deferred step.

Each set is confirmed by evaluating the intent again on the assumption that its needs are met.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from comity.attestation.evaluation import unblocking_needs as unblocking_module
from comity.attestation.evaluation.evaluation_context import AssumedNeeds, EvaluationContext, EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.evaluation.unblocking_needs import (
    DeferralExplanation,
    assume_need_met,
    assume_needs_met,
    explain_deferral,
)
from comity.attestation.state_machines.evaluation_context import build_evaluation_context
from comity.attestation.state_machines.vote_request_records import gather_supporting_records
from comity.protocol.bodies.execution import ScopeEpoch, VoteRequest
from comity.protocol.bodies.outcome import Need, OutcomeKind
from comity.protocol.limits import UNBLOCK_SEARCH_MAX
from comity.protocol.serialization.envelope import SignedRecord
from memory_coalition import INSTITUTE, NORTH, RULES, START, MemoryCoalition, build_policy_body

BASE = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);
"""
EITHER = (
    BASE
    + """
@id("either") @mode("defer") @reason("approval_missing")
@needs("approval(class=data-steward); approval(class=data-protection-officer)")
forbid(principal, action == Action::"materialize", resource is Asset)
unless { context.approvals.containsAny(["data-steward", "data-protection-officer"]) };
"""
)
TWO_NEEDS_RULES = (
    BASE
    + """
@id("one") @mode("defer") @reason("approval_missing") @needs("approval(class=data-steward)")
forbid(principal, action == Action::"materialize", resource is Asset)
unless { context.approvals.contains("data-steward") };

@id("two") @mode("defer") @reason("tier_low") @needs("tier(at_least=1)")
forbid(principal, action == Action::"materialize", resource is Asset) when { context.tier < 1 };
"""
)
STEPWISE = (
    BASE
    + """
@id("first") @mode("defer") @reason("tier_low") @needs("tier(at_least=1)")
forbid(principal, action == Action::"materialize", resource is Asset) when { context.tier < 1 };

@id("then") @mode("defer") @reason("approval_missing") @needs("approval(class=data-steward)")
forbid(principal, action == Action::"materialize", resource is Asset)
when { context.tier >= 1 } unless { context.approvals.contains("data-steward") };
"""
)


def build_context(
    coalition: MemoryCoalition, intent: SignedRecord, offered: Sequence[SignedRecord] = ()
) -> EvaluationContext:
    """The case of an ask that is never sent."""
    organization = coalition[intent.header.member]
    record_set = organization.record_set
    record_set.admit((*offered, intent))
    filed_intent = record_set.get(intent.id)
    assert filed_intent is not None
    dependency_records = gather_supporting_records(
        filed_intent,
        record_set,
        START,
        [r for offered_record in offered if (r := record_set.get(offered_record.id)) is not None],
    )
    epoch = record_set.epoch
    body = VoteRequest(
        salt=bytes(32),
        intent=intent.id,
        t=START,
        epochs=(ScopeEpoch(scope=epoch.coalition, epoch=epoch.id),),
        relied=tuple(sorted(dependency_records.listed)),
        lineage=bool(dependency_records.lineage),
    )
    vote_request = organization.node.create_verified_record(
        record_set.directory, body, at=START, subject=(intent.id,)
    )
    governance = record_set.get_governance()
    assert governance is not None
    return build_evaluation_context(
        governance, record_set, filed_intent, vote_request, dependency_records.to_dict()
    )


def explain(rules: str, *assets: str) -> DeferralExplanation:
    coalition = MemoryCoalition(policy=build_policy_body(rules))
    return explain_deferral(build_context(coalition, coalition[INSTITUTE].intent(*assets)))


def list_need_codes(explanation: DeferralExplanation) -> list[set[str]]:
    return [
        {f"{need.code}:{next(iter(need.parameters.values()), '')}" for need in unblocking_set}
        for unblocking_set in explanation.unblocking_sets
    ]


def list_modes(explanation: DeferralExplanation) -> list[OutcomeKind]:
    assert not isinstance(explanation.evaluation, EvaluationFault)
    return [group.outcome.mode for group in explanation.evaluation.classes]


def test_permitted_intent_has_no_unblocking_needs() -> None:
    explanation = explain(BASE, "plain/a")
    assert list_modes(explanation) == [OutcomeKind.EXECUTE]
    assert explanation.unblocking_sets == ()


def test_refused_intent_has_no_unblocking_needs() -> None:
    coalition = MemoryCoalition()
    explanation = explain_deferral(build_context(coalition, coalition[NORTH].intent("forbidden/x")))
    assert list_modes(explanation) == [OutcomeKind.REFUSE]
    assert explanation.unblocking_sets == ()


def test_either_of_two_approvals_unblocks() -> None:
    explanation = explain(EITHER, "plain/a")
    assert list_need_codes(explanation) == [
        {"approval:data-protection-officer"},
        {"approval:data-steward"},
    ] or list_need_codes(explanation) == [{"approval:data-steward"}, {"approval:data-protection-officer"}]


def test_two_required_needs_form_one_unblocking_set() -> None:
    assert list_need_codes(explain(TWO_NEEDS_RULES, "plain/a")) == [{"approval:data-steward", "tier:1"}]


def test_finds_need_that_appears_only_after_another_is_met() -> None:
    explanation = explain(STEPWISE, "plain/a")
    assert list_need_codes(explanation) == [{"approval:data-steward", "tier:1"}]


def test_unblocking_set_can_include_weight_and_ticket() -> None:
    coalition = MemoryCoalition(policy=build_policy_body(BASE, weight_min=900_000))
    coalition.distribute_records(coalition[INSTITUTE].credential("operator/7f3a"))
    intent = coalition[INSTITUTE].intent("plain/a", who="operator/7f3a")
    unblocking_codes = list_need_codes(explain_deferral(build_context(coalition, intent)))
    assert unblocking_codes == [
        {"corroboration:900000", "launch_ticket:spiffe://institute.example/operator/7f3a"}
    ]


def test_unblocking_set_must_resolve_every_deferred_output() -> None:
    explanation = explain(RULES, "pooled", "guarded", "plain/a")
    assert list_modes(explanation).count(OutcomeKind.DEFER) == 2
    assert list_need_codes(explanation) == [{"approval:data-protection-officer", "tier:1"}]


def test_refused_output_does_not_prevent_unblocking_another() -> None:
    explanation = explain(RULES, "pooled", "forbidden/x")
    assert sorted(list_modes(explanation)) == [OutcomeKind.DEFER, OutcomeKind.REFUSE]
    assert list_need_codes(explanation) == [{"approval:data-protection-officer"}]


def test_unblocking_set_is_sufficient_and_minimal() -> None:
    coalition = MemoryCoalition()
    case = build_context(coalition, coalition[INSTITUTE].intent("pooled", "guarded"))
    (unblocking_set,) = explain_deferral(case).unblocking_sets

    def is_unblocked(needs: Sequence[Need]) -> bool:
        evaluation = evaluate_vote_request(replace(case, assumed_needs=assume_needs_met(needs)))
        assert not isinstance(evaluation, EvaluationFault)
        return all(group.outcome.mode is not OutcomeKind.DEFER for group in evaluation.classes)

    assert is_unblocked(unblocking_set)
    for left_out in unblocking_set:
        assert not is_unblocked([need for need in unblocking_set if need is not left_out])


def test_search_does_not_try_sets_of_four_needs() -> None:
    rules = BASE + "".join(
        f"""
@id("r{name}") @mode("defer") @reason("approval_missing") @needs("approval(class={name})")
forbid(principal, action == Action::"materialize", resource is Asset)
unless {{ context.approvals.contains("{name}") }};
"""
        for name in ("a", "b", "c", "d")
    )
    explanation = explain(rules, "plain/a")
    assert explanation.unblocking_sets == ()
    assert explanation.complete


@pytest.mark.slow
def test_search_stops_at_evaluation_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"c{index}" for index in range(13)]
    rules = BASE + "".join(
        f"""
@id("r{name}") @mode("defer") @reason("approval_missing") @needs("approval(class={name})")
forbid(principal, action == Action::"materialize", resource is Asset)
unless {{ context.approvals.contains("{name}") }};
"""
        for name in names
    )
    evaluated_needs: list[AssumedNeeds] = []

    def counting_evaluate(case: EvaluationContext) -> Any:
        evaluated_needs.append(case.assumed_needs)
        return evaluate_vote_request(case)

    monkeypatch.setattr(unblocking_module, "evaluate_vote_request", counting_evaluate)
    explanation = explain(rules, "plain/a")
    assert not explanation.complete
    assert len(evaluated_needs) == UNBLOCK_SEARCH_MAX


@pytest.mark.parametrize(
    "need",
    [
        Need("credential", {"id": "00"}),
        Need("record", {"id": "00"}),
        Need("consent", {"member": NORTH}),
        Need("approval"),
        Need("tier", {"at_least": 4}),
        Need("tier", {"at_least": "1"}),
        Need("transition", {"member": NORTH, "type": "release"}),
        Need("something_of_a_policy", {"x": 1}),
    ],
)
def test_unsupported_need_cannot_be_assumed(need: Need) -> None:
    assert assume_need_met(need) is None


def test_assumes_highest_needed_tier() -> None:
    assert assume_needs_met([Need("tier", {"at_least": 2}), Need("tier", {"at_least": 1})]).tier == 2


def test_assumed_needs_do_not_affect_real_evaluation() -> None:
    coalition = MemoryCoalition()
    case = build_context(coalition, coalition[INSTITUTE].intent("pooled"))
    assert case.assumed_needs == AssumedNeeds()
    assert msgspec.json.encode(evaluate_vote_request(case).trace) == msgspec.json.encode(
        explain_deferral(case).evaluation.trace
    )

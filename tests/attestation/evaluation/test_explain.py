"""Tests the search for minimal sets of needs that would unblock a deferred step.

Each set is confirmed by evaluating the intent again on the assumption that its needs are met.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from comity.attestation.evaluation import unblocking_needs as explaining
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
BOTH = (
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


def case_of(
    world: MemoryCoalition, intent: SignedRecord, offered: Sequence[SignedRecord] = ()
) -> EvaluationContext:
    """The case of an ask that is never sent."""
    organization = world[intent.header.member]
    holdings = organization.holdings
    holdings.admit((*offered, intent))
    filed = holdings.get(intent.id)
    assert filed is not None
    relied = gather_supporting_records(
        filed, holdings, START, [r for o in offered if (r := holdings.get(o.id)) is not None]
    )
    epoch = holdings.epoch
    body = VoteRequest(
        salt=bytes(32),
        intent=intent.id,
        t=START,
        epochs=(ScopeEpoch(scope=epoch.coalition, epoch=epoch.id),),
        relied=tuple(sorted(relied.listed)),
        lineage=bool(relied.lineage),
    )
    ask = organization.node.create_verified_record(holdings.directory, body, at=START, subject=(intent.id,))
    governance = holdings.get_governance()
    assert governance is not None
    return build_evaluation_context(governance, holdings, filed, ask, relied.to_dict())


def explained(rules: str, *assets: str) -> DeferralExplanation:
    world = MemoryCoalition(policy=build_policy_body(rules))
    return explain_deferral(case_of(world, world[INSTITUTE].intent(*assets)))


def codes(explanation: DeferralExplanation) -> list[set[str]]:
    return [
        {f"{need.code}:{next(iter(need.parameters.values()), '')}" for need in lift}
        for lift in explanation.unblocking_sets
    ]


def modes(explanation: DeferralExplanation) -> list[OutcomeKind]:
    assert not isinstance(explanation.evaluation, EvaluationFault)
    return [each.outcome.mode for each in explanation.evaluation.classes]


def test_permitted_intent_has_no_unblocking_needs() -> None:
    explanation = explained(BASE, "plain/a")
    assert modes(explanation) == [OutcomeKind.EXECUTE]
    assert explanation.unblocking_sets == ()


def test_refused_intent_has_no_unblocking_needs() -> None:
    world = MemoryCoalition()
    explanation = explain_deferral(case_of(world, world[NORTH].intent("forbidden/x")))
    assert modes(explanation) == [OutcomeKind.REFUSE]
    assert explanation.unblocking_sets == ()


def test_either_of_two_approvals_unblocks() -> None:
    explanation = explained(EITHER, "plain/a")
    assert codes(explanation) == [{"approval:data-protection-officer"}, {"approval:data-steward"}] or codes(
        explanation
    ) == [{"approval:data-steward"}, {"approval:data-protection-officer"}]


def test_two_required_needs_form_one_unblocking_set() -> None:
    assert codes(explained(BOTH, "plain/a")) == [{"approval:data-steward", "tier:1"}]


def test_finds_need_that_appears_only_after_another_is_met() -> None:
    explanation = explained(STEPWISE, "plain/a")
    assert codes(explanation) == [{"approval:data-steward", "tier:1"}]


def test_unblocking_set_can_include_weight_and_ticket() -> None:
    world = MemoryCoalition(policy=build_policy_body(BASE, weight_min=900_000))
    world.distribute_records(world[INSTITUTE].credential("operator/7f3a"))
    intent = world[INSTITUTE].intent("plain/a", who="operator/7f3a")
    lifts = codes(explain_deferral(case_of(world, intent)))
    assert lifts == [{"corroboration:900000", "launch_ticket:spiffe://institute.example/operator/7f3a"}]


def test_unblocking_set_must_resolve_every_deferred_output() -> None:
    explanation = explained(RULES, "pooled", "guarded", "plain/a")
    assert modes(explanation).count(OutcomeKind.DEFER) == 2
    assert codes(explanation) == [{"approval:data-protection-officer", "tier:1"}]


def test_refused_output_does_not_prevent_unblocking_another() -> None:
    explanation = explained(RULES, "pooled", "forbidden/x")
    assert sorted(modes(explanation)) == [OutcomeKind.DEFER, OutcomeKind.REFUSE]
    assert codes(explanation) == [{"approval:data-protection-officer"}]


def test_unblocking_set_is_sufficient_and_minimal() -> None:
    world = MemoryCoalition()
    case = case_of(world, world[INSTITUTE].intent("pooled", "guarded"))
    (lift,) = explain_deferral(case).unblocking_sets

    def lifted(needs: Sequence[Need]) -> bool:
        judgement = evaluate_vote_request(replace(case, assumed_needs=assume_needs_met(needs)))
        assert not isinstance(judgement, EvaluationFault)
        return all(each.outcome.mode is not OutcomeKind.DEFER for each in judgement.classes)

    assert lifted(lift)
    for left_out in lift:
        assert not lifted([need for need in lift if need is not left_out])


def test_search_does_not_try_sets_of_four_needs() -> None:
    rules = BASE + "".join(
        f"""
@id("r{name}") @mode("defer") @reason("approval_missing") @needs("approval(class={name})")
forbid(principal, action == Action::"materialize", resource is Asset)
unless {{ context.approvals.contains("{name}") }};
"""
        for name in ("a", "b", "c", "d")
    )
    explanation = explained(rules, "plain/a")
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
    judged: list[AssumedNeeds] = []

    def counted(case: EvaluationContext) -> Any:
        judged.append(case.assumed_needs)
        return evaluate_vote_request(case)

    monkeypatch.setattr(explaining, "evaluate_vote_request", counted)
    explanation = explained(rules, "plain/a")
    assert not explanation.complete
    assert len(judged) == UNBLOCK_SEARCH_MAX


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
    world = MemoryCoalition()
    case = case_of(world, world[INSTITUTE].intent("pooled"))
    assert case.assumed_needs == AssumedNeeds()
    assert msgspec.json.encode(evaluate_vote_request(case).trace) == msgspec.json.encode(
        explain_deferral(case).evaluation.trace
    )

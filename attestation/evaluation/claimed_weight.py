"""Detects a step that an edition before the seventh permits only because of what its requester claims about itself.

Such an edition must keep counting those claims, so an owner's node can't vote against the step. It withholds its vote,
its files, and its keys instead.

Spec: docs/spec/weighting.md section 2.
"""

from __future__ import annotations

from dataclasses import replace

from comity.attestation.evaluation.evaluation_context import EvaluationContext, EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.protocol.bodies.execution import GroupEvaluation
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.verified import filter_by_body_type


def explain_claimed_weight(context: EvaluationContext, owner: str) -> str:
    """Return why `owner` doesn't accept the weight of a partner's step, or an empty string if it does."""
    if context.governance.edition >= Edition.SEVENTH or context.intent.member == owner:
        return ""
    if not _has_weight_threshold(context) or not _reads_data_of(context, owner):
        return ""
    claimed = evaluate_vote_request(context)
    confirmed = evaluate_vote_request(replace(context, uses_newest_weights=True))
    if isinstance(claimed, EvaluationFault) or isinstance(confirmed, EvaluationFault):
        return "the step's weight could not be evaluated"
    for before, after in zip(claimed.classes, confirmed.classes, strict=True):
        if before.outcome.mode.rank >= OutcomeKind.RESTRICT.rank and _get_terms(before) != _get_terms(after):
            return (
                f"without the requester's own claims, the step's weight is {after.weight} ppm, which is too low."
                " To certify the requester, first run: comity coalition upgrade"
            )
    return ""


def _has_weight_threshold(context: EvaluationContext) -> bool:
    """Check whether any policy may depend on the weight, which spares most steps two evaluations."""
    policies = [bundle.policy for bundle in context.governance.policies]
    rules = [policy.rules for policy in policies]
    rules += [r.body.rules for r in filter_by_body_type(OwnerPolicy, context.dependency_records.values())]
    rules += [r.body.rules for r in filter_by_body_type(OwnerPolicy, context.candidates)]
    return any(policy.weight_min for policy in policies) or any("weight" in text for text in rules)


def _reads_data_of(context: EvaluationContext, owner: str) -> bool:
    body = context.intent.body
    inputs = map(context.dependency_records.get, body.collect_input_ids())
    states = [record.header.governance for record in inputs if record is not None]
    states += [crossing.state for group in body.classes for crossing in group.crossings]
    return any(state is not None and owner in state.owners for state in states)


def _get_terms(evaluation: GroupEvaluation) -> tuple[object, ...]:
    return evaluation.outcome.mode, evaluation.outcome.extent, evaluation.outcome.obligations

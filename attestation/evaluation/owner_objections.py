"""Finds the permits of an older edition that rely on approvals or reviews that the data's owner didn't give.

The owner can't vote differently from the other members, so it abstains, and withholds its files and keys.

Spec: docs/spec/decision.md section 2.1.
"""

from __future__ import annotations

from dataclasses import replace

from comity.attestation.evaluation.evaluation_context import EvaluationContext, EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.decision_inputs.code_reviews import REVIEWED
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.verified import filter_by_body_type


def lacks_owner_approval(context: EvaluationContext, owner: str) -> bool:
    """Check whether a partner's step would be allowed less if the seventh edition's approvals applied to `owner`."""
    if context.governance.edition >= Edition.SEVENTH or context.intent.member == owner:
        return False
    observations = filter_by_body_type(Observation, context.dependency_records.values())
    if not any(record.body.claim in ("approval", REVIEWED) for record in observations):
        return False
    actual = evaluate_vote_request(context)
    strict = evaluate_vote_request(replace(context, protected_owner=owner))
    if isinstance(actual, EvaluationFault) or isinstance(strict, EvaluationFault):
        return True
    pairs = ((a.outcome, b.outcome) for a, b in zip(actual.classes, strict.classes, strict=True))
    return any(
        (allowed.mode, allowed.extent, allowed.obligations) != (due.mode, due.extent, due.obligations)
        for allowed, due in pairs
        if allowed.mode.rank >= OutcomeKind.RESTRICT.rank
    )

"""Determines which attestation evidence a coalition accepts, and when a step's evidence must be renewed.

This module also determines which trust tier to assume for a step in a dry run.

Spec: docs/spec/evidence.md sections 2 and 4.
"""

from __future__ import annotations

from collections.abc import Iterable

from comity.attestation.evaluation.evaluation_context import AssumedNeeds
from comity.attestation.state_machines.tracked_intent import TrackedIntent
from comity.node.client.evidence_schemas import StepMeasurement
from comity.node.core.challenges import RENEW_S
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import ContextMeasurement, PartitionGroup
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.decision_inputs.editions import Edition


def supports_device_evidence(core: CoalitionCore) -> bool:
    """Check whether a coalition's protocol version supports hardware attestation.

    The same version adds support for attestation challenges (nonces that prove freshness) and lock files.
    """
    return core.record_set.edition >= Edition.THIRD


def uses_challenges(core: CoalitionCore) -> bool:
    return supports_device_evidence(core) and not core.is_sole_member


def has_device_evidence(core: CoalitionCore, context: StepMeasurement | None) -> bool:
    """Check whether a step will provide hardware attestation evidence, and this coalition supports that evidence."""
    return context is not None and bool(context.device) and supports_device_evidence(core)


def build_dry_run_assumptions(
    core: CoalitionCore, context: StepMeasurement | None, tier: int = 0
) -> AssumedNeeds:
    """Return the attestation evidence that a dry run assumes a step will have.

    The evidence is assumed to be fresh if the coalition uses attestation challenges. Its trust tier is `tier` if that
    is given, and otherwise the highest tier that the step's hardware can provide.
    """
    best = (
        0
        if context is None or not has_device_evidence(core, context)
        else 2
        if context.device == "tpm2"
        else 3
    )
    return AssumedNeeds(tier=tier or best, fresh=uses_challenges(core))


def has_freshness_rule(core: CoalitionCore) -> bool:
    """Check whether any rule may require a step's attestation evidence to be recent (`context.fresh` in Cedar).

    Both the coalition's policies and the owners' own rules are searched.
    """
    texts = [bundle.policy.rules for bundle in core.policies]
    texts += [record.body.rules for record in core.record_set.list_by_type(OwnerPolicy)]
    return any("fresh" in text for text in texts)


def build_context_measurement(
    core: CoalitionCore, context: StepMeasurement, sources: Iterable[bytes]
) -> ContextMeasurement:
    return context.to_context_measurement(sources, with_lock=supports_device_evidence(core))


def collect_source_digests(groups: Iterable[PartitionGroup]) -> set[bytes]:
    return {group.source for group in groups if group.source is not None}


def has_different_evidence(core: CoalitionCore, tracked: TrackedIntent, context: StepMeasurement) -> bool:
    """Check whether the evidence attached to an intent differs from what a step now reports about its own code.

    `context` is the step's current measurement of its code. The result is also true if the intent has no evidence, or
    if its evidence comes from attestation hardware.
    """
    evidence = tracked.get_attestation()
    measured = build_context_measurement(core, context, collect_source_digests(tracked.intent.body.classes))
    return evidence is None or (evidence.body.type, evidence.body.context) != ("software", measured)


def needs_fresh_evidence(core: CoalitionCore, tracked: TrackedIntent) -> bool:
    """Check whether an intent's evidence should be renewed to satisfy a rule that depends on its freshness."""
    evidence = tracked.get_attestation()
    is_old = evidence is not None and core.clock.now() - evidence.header.at >= (
        RENEW_S if evidence.body.challenges else 1
    )
    return is_old and uses_challenges(core) and has_freshness_rule(core)

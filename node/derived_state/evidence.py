"""Says which evidence a coalition appraises, which tier a dry run supposes, and when an intent needs new evidence.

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


def appraises_devices(core: CoalitionCore) -> bool:
    """Whether a coalition judges by an edition that knows devices, challenges and lock files."""
    return core.holdings.edition >= Edition.THIRD


def is_challenged(core: CoalitionCore) -> bool:
    return appraises_devices(core) and not core.is_alone


def has_device(core: CoalitionCore, context: StepMeasurement | None) -> bool:
    """Whether a step is about to give the evidence of a device, and this coalition appraises it."""
    return context is not None and bool(context.device) and appraises_devices(core)


def foreseen(core: CoalitionCore, context: StepMeasurement | None, tier: int = 0) -> AssumedNeeds:
    """The evidence that a dry run supposes: fresh, and of a given tier or of the highest that the device can give."""
    best = 0 if context is None or not has_device(core, context) else 2 if context.device == "tpm2" else 3
    return AssumedNeeds(tier=tier or best, fresh=is_challenged(core))


def rules_read_freshness(core: CoalitionCore) -> bool:
    """Whether a rule of the coalition or of an owner may depend on `context.fresh`."""
    texts = [bundle.policy.rules for bundle in core.policies]
    texts += [record.body.rules for record in core.holdings.every(OwnerPolicy)]
    return any("fresh" in text for text in texts)


def measurement_in(
    core: CoalitionCore, context: StepMeasurement, sources: Iterable[bytes]
) -> ContextMeasurement:
    return context.measurement(sources, with_lock=appraises_devices(core))


def sources_named(classes: Iterable[PartitionGroup]) -> set[bytes]:
    return {group.source for group in classes if group.source is not None}


def has_other_evidence(core: CoalitionCore, tracked: TrackedIntent, context: StepMeasurement) -> bool:
    """Whether the evidence of an intent is not the software measurement of this context."""
    held = tracked.evidence()
    measured = measurement_in(core, context, sources_named(tracked.intent.body.classes))
    return held is None or (held.body.type, held.body.context) != ("software", measured)


def is_aging(core: CoalitionCore, tracked: TrackedIntent) -> bool:
    """Whether new evidence would keep an intent fresh, or make it so, for a rule that reads freshness."""
    held = tracked.evidence()
    is_old = held is not None and core.clock.now() - held.header.at >= (
        RENEW_S if held.body.challenges else 1
    )
    return is_old and is_challenged(core) and rules_read_freshness(core)

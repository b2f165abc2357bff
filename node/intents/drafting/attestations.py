"""Signs attestation evidence about a step's execution context, and replaces the evidence while the step waits.

Spec: docs/spec/evidence.md sections 2 and 4.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.requester import EvidenceArrived
from comity.node.client.evidence_schemas import StepMeasurement
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.evidence import build_context_measurement, uses_challenges
from comity.node.messages.validation_errors import describe_validation_error
from comity.protocol.bodies.execution import Attestation
from comity.protocol.decision_inputs.evidence import compute_evidence_binding
from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.limits import CHALLENGE_AGE_S_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord


def sign_attestation(
    core: CoalitionCore,
    intent: bytes,
    context: StepMeasurement,
    sources: Iterable[bytes],
    challenges: Sequence[bytes] | None = None,
    key: bytes = b"",
    hardware_quote: bytes = b"",
) -> SignedRecord:
    """Sign an attestation record, which is evidence about the code and machine that run a step.

    If the caller passes no `hardware_quote`, the evidence consists only of what the step measured in software.

    Args:
        challenges: The IDs of the challenges to include, which show that the evidence is fresh. Defaults to the
            challenges that the node received recently.

    Raises:
        `RequestRefusedError`: `form_invalid` or `evidence_unwritable`.
    """
    now = core.clock.now()
    identity = core.identity.signing_identity
    measurement = build_context_measurement(core, context, sources)
    if challenges is None:
        is_recent = uses_challenges(core) and now - core.challenges.requested_at <= CHALLENGE_AGE_S_MAX
        challenges = core.challenges.ids if is_recent else ()
    tracked = core.requester.peek(intent)
    previous = tracked.get_attestation() if tracked is not None else None
    # Use a strictly later timestamp, because the timestamp determines which evidence is newer.
    at = max(now, previous.header.at + 1) if previous is not None else now
    try:
        body = Attestation(
            salt=NO_SALT,
            type=context.device if hardware_quote and context.device else "software",
            intent=intent,
            context=measurement,
            binding=compute_evidence_binding(intent, identity.signer.key_id, key, measurement, challenges),
            context_key=key,
            challenges=tuple(challenges),
            blob=hardware_quote,
        )
        record = identity.create_record("attestation", body, at, subject=(intent,))
        decode_body(record)
    except (LocalProtocolError, DecodeError) as exc:
        raise RequestRefusedError("evidence_unwritable", describe_validation_error(exc), 422) from exc
    return record


def replace_evidence(
    core: CoalitionCore, intent: bytes, evidence: SignedRecord, *, lapsed: bool = False
) -> None:
    """Attach new attestation evidence to an intent, and request a new vote if necessary.

    A new vote is requested in any of these cases:

    - The evidence describes a different execution context (the code and machine) than before.
    - The permit is no longer usable (`lapsed`).
    - The permit is bound to the key of a different process.
    """
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is None:
        return
    dependency_ids = tracked.ask.body.relied if tracked.ask is not None else ()
    previous = next((record.body for record in core.record_set.get_all(dependency_ids, Attestation)), None)
    new = decode_body(evidence, Attestation)
    if previous is None or (previous.type, previous.context) != (new.type, new.context):
        needs_new_vote = True
    else:
        needs_new_vote = not tracked.is_waiting() and (lapsed or previous.context_key != new.context_key)
    core.dispatch_requester_event(EvidenceArrived(intent, evidence, needs_new_vote))

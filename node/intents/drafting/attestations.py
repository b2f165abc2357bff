"""Writes the evidence of a step's context, and replaces it while the step waits.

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
    quoted: bytes = b"",
) -> SignedRecord:
    """Sign the evidence of a context. Without `quoted` it is a software measurement.

    Args:
        challenges: those that the evidence answers; by default the recent ones.

    Raises:
        Refused: `form_invalid`, `evidence_unwritable`.
    """
    now, author, measured = (
        core.clock.now(),
        core.identity.author,
        build_context_measurement(core, context, sources),
    )
    if challenges is None:
        is_recent = uses_challenges(core) and now - core.challenges.asked_at <= CHALLENGE_AGE_S_MAX
        challenges = core.challenges.ids if is_recent else ()
    tracked = core.requester.peek(intent)
    before = tracked.get_attestation() if tracked is not None else None
    # A later time says which evidence is the newer one.
    at = max(now, before.header.at + 1) if before is not None else now
    try:
        body = Attestation(
            salt=NO_SALT,
            type=context.device if quoted and context.device else "software",
            intent=intent,
            context=measured,
            binding=compute_evidence_binding(intent, author.signer.key_id, key, measured, challenges),
            context_key=key,
            challenges=tuple(challenges),
            blob=quoted,
        )
        record = author.create_record("attestation", body, at, subject=(intent,))
        decode_body(record)
    except (LocalProtocolError, DecodeError) as exc:
        raise RequestRefusedError("evidence_unwritable", describe_validation_error(exc), 422) from exc
    return record


def replace_evidence(
    core: CoalitionCore, intent: bytes, written: SignedRecord, *, lapsed: bool = False
) -> None:
    """Give an intent new evidence. The members are asked again if the context is another one.

    A permit is also replaced if it has lapsed, or if it names the key of another process.
    """
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is None:
        return
    relied = tracked.ask.body.relied if tracked.ask is not None else ()
    before = next((record.body for record in core.holdings.get_all(relied, Attestation)), None)
    new = decode_body(written, Attestation)
    if before is None or (before.type, before.context) != (new.type, new.context):
        asks = True
    else:
        asks = not tracked.is_waiting() and (lapsed or before.context_key != new.context_key)
    core.dispatch_requester_event(EvidenceArrived(intent, written, asks))

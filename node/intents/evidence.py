"""Writes the evidence of a step's context, and replaces it while the step waits.

Spec: docs/spec/evidence.md sections 2 and 4.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.judgement.case import Grants
from comity.attestation.machines.pursuit import Pursuit
from comity.attestation.machines.requester_events import Attested
from comity.node.client.evidence_forms import ContextForm
from comity.node.client.problems import Refused
from comity.node.core.challenges import RENEW_S
from comity.node.core.core import Core
from comity.node.messages.misfits import misfit
from comity.protocol.editions import Edition
from comity.protocol.envelope import SignedRecord
from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.evidence import binding_of
from comity.protocol.execution import Attestation, ContextMeasurement
from comity.protocol.limits import CHALLENGE_AGE_S_MAX
from comity.protocol.records import decode_body


def appraises_devices(core: Core) -> bool:
    """Whether a coalition judges by an edition that knows devices, challenges and lock files."""
    return core.holdings.edition >= Edition.THIRD


def is_challenged(core: Core) -> bool:
    return appraises_devices(core) and not core.is_alone


def has_device(core: Core, context: ContextForm | None) -> bool:
    """Whether a step is about to give the evidence of a device, and this coalition appraises it."""
    return context is not None and bool(context.device) and appraises_devices(core)


def foreseen(core: Core, context: ContextForm | None, tier: int = 0) -> Grants:
    """The evidence that a dry run supposes: fresh, and of a given tier or of the highest that the device can give."""
    best = 0 if context is None or not has_device(core, context) else 2 if context.device == "tpm2" else 3
    return Grants(tier=tier or best, fresh=is_challenged(core))


def rules_read_freshness(core: Core) -> bool:
    """Whether a rule of the coalition or of an owner may depend on `context.fresh`."""
    governance = core.holdings.governance()
    texts = [bundle.policy.rules for bundle in governance.bundles] if governance is not None else []
    texts += [record.body.rules for record in core.holdings.state.of_kind("owner_policy")]
    return any("fresh" in text for text in texts)


def measurement_in(core: Core, context: ContextForm) -> ContextMeasurement:
    return context.measurement(with_lock=appraises_devices(core))


def attestation(
    core: Core,
    intent: bytes,
    context: ContextForm,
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
    now, author, measured = core.clock.now(), core.identity.author, measurement_in(core, context)
    if challenges is None:
        is_recent = is_challenged(core) and now - core.challenges.asked_at <= CHALLENGE_AGE_S_MAX
        challenges = core.challenges.ids if is_recent else ()
    pursuit = core.requester.peek(intent)
    before = pursuit.evidence() if pursuit is not None else None
    # A later time says which evidence is the newer one.
    at = max(now, before.header.at + 1) if before is not None else now
    try:
        body = Attestation(
            salt=NO_SALT,
            type=context.device if quoted and context.device else "software",
            intent=intent,
            context=measured,
            binding=binding_of(intent, author.signer.key_id, key, measured, challenges),
            context_key=key,
            challenges=tuple(challenges),
            blob=quoted,
        )
        record = author.write("attestation", body, at, subject=(intent,))
        decode_body(record)
    except (LocalProtocolError, DecodeError) as exc:
        raise Refused("evidence_unwritable", misfit(exc), 422) from exc
    return record


def replace_evidence(core: Core, intent: bytes, written: SignedRecord, *, lapsed: bool = False) -> None:
    """Give an intent new evidence. The members are asked again if the context is another one.

    A permit is also replaced if it has lapsed, or if it names the key of another process.
    """
    pursuit = core.requester.pursuit(intent)
    if pursuit is None:
        return
    asked = [core.holdings.get(i) for i in pursuit.ask.body.relied] if pursuit.ask is not None else []
    before = next(
        (each.body for each in asked if each is not None and isinstance(each.body, Attestation)), None
    )
    new = cast("Attestation", decode_body(written))
    if before is None or (before.type, before.context) != (new.type, new.context):
        asks = True
    else:
        asks = not pursuit.is_waiting() and (lapsed or before.context_key != new.context_key)
    core.request(Attested(intent, written, asks))


def is_of_another(core: Core, pursuit: Pursuit, context: ContextForm) -> bool:
    """Whether the evidence of an intent is not the software measurement of this context."""
    held = pursuit.evidence()
    return held is None or (held.body.type, held.body.context) != ("software", measurement_in(core, context))


def is_aging(core: Core, pursuit: Pursuit) -> bool:
    """Whether new evidence would keep an intent fresh, or make it so, for a rule that reads freshness."""
    held = pursuit.evidence()
    is_old = held is not None and core.clock.now() - held.header.at >= (
        RENEW_S if held.body.challenges else 1
    )
    return is_old and is_challenged(core) and rules_read_freshness(core)

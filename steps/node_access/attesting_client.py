"""Sends a step's evidence from the device in `COMITY_ATTESTER` to the node, and signs the outputs of that step.

The context computes the binding itself, and its key never leaves the process. So a node cannot have the device vouch
for another key. Spec: docs/spec/evidence.md.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from comity.node.client import (
    MaterializationRequest,
    MaterializationResponse,
    NodeClient,
    NodeError,
    StepMeasurement,
    StepRequest,
    StepResponse,
)
from comity.node.client.evidence_schemas import (
    ChallengesRequest,
    CoalitionChallenges,
    EvidenceRequest,
    EvidenceResponse,
)
from comity.protocol.decision_inputs.evidence import compute_evidence_binding, encode_output_statement
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.encoding import encode

if TYPE_CHECKING:
    from nacl.signing import SigningKey

    from comity.steps.evidence.devices import AttestationDevice

ATTESTER_VARIABLE: Final = "COMITY_ATTESTER"
"""Environment variable: the device that signs a step's attestation evidence, such as `tpm2`, `snp`, `tdx`, or
`nitro:PROGRAM`."""
CERTIFICATE_VARIABLE: Final = "COMITY_TPM_CERTIFICATE"
"""Environment variable: the path to the TPM's endorsement certificate, in DER or PEM format."""
ANSWER_S: Final = 5.0
"""Longest wait for the votes on new evidence."""


class DeviceFailedError(NodeError):
    """The device gave no evidence, so the node got none."""

    default_code = "device_failed"


def get_configured_device() -> AttestationDevice | None:
    """The device that `COMITY_ATTESTER` names. An unknown kind raises `ConfigError`."""
    named = os.environ.get(ATTESTER_VARIABLE, "").strip()
    if named in ("", "software"):
        return None
    from comity.steps.evidence.devices import parse_attester

    return parse_attester(named, os.environ.get(CERTIFICATE_VARIABLE, ""))


def with_device_kind(context: StepMeasurement) -> StepMeasurement:
    """Raises: ConfigError: as `own_device`."""
    device = get_configured_device()
    return context if device is None else replace(context, device=device.kind)


class AttestingClient(NodeClient):
    """A client for one step. It attests after the step is submitted, and again if the node says that it is time."""

    _context: StepMeasurement | None = None
    _device: AttestationDevice | None = None
    _key: SigningKey | None = None
    _form: StepRequest | None = None

    def submit_step(self, form: StepRequest) -> StepResponse:
        """Raises: ConfigError: as `own_device`. NodeError: of the device or of the node."""
        self._form, self._context, self._device = form, form.context, get_configured_device()
        if form.context is None or self._device is None:
            return super().submit_step(form)
        from nacl.signing import SigningKey

        self._context = replace(form.context, device=self._device.kind)
        self._key = self._key or SigningKey.generate()
        answer = super().submit_step(replace(form, context=self._context, wait_s=0.0))
        if not answer.intent or answer.outcome == "refuse":
            return answer
        self._attest(answer.intent, self._context)
        return super().get_step(answer.intent, max(form.wait_s, ANSWER_S))

    def get_step(self, intent: str, wait_s: float = 0.0) -> StepResponse:
        answer = super().get_step(intent, wait_s)
        if not answer.attest or self._context is None:
            return answer
        self._attest(intent, self._context)
        return super().get_step(intent, min(wait_s, ANSWER_S))

    def record_materialization(self, form: MaterializationRequest) -> MaterializationResponse:
        return super().record_materialization(self._sign_materialization(form))

    def sign_statement(self, statement: bytes) -> bytes:
        """The signature of the attested context over a statement; empty if no device attests this process."""
        return self._key.sign(statement).signature if self._key is not None else b""

    def _sign_materialization(self, form: MaterializationRequest) -> MaterializationRequest:
        if self._key is None:
            return form
        statement = encode_output_statement(
            form.asset, form.partition, bytes.fromhex(form.digest), form.size, form.bound_by
        )
        return replace(
            form,
            signature=self._key.sign(statement).signature,
            also=list(map(self._sign_materialization, form.also)),
        )

    def _attest(self, intent: str, context: StepMeasurement) -> None:
        """Give evidence in each coalition that decides on the step."""
        device, key = self._device, bytes(self._key.verify_key) if self._key is not None else b""
        code = self._form.sources if self._form is not None else None
        digests = (
            {digest.hex() for digest in code.compute_digests(code.assets).values()} if code else set[str]()
        )
        try:
            asked = ChallengesRequest(intent, *(device.get_identity() if device is not None else ()))
            for request in self._post("/v1/challenges", asked, list[CoalitionChallenges]):
                named, node_key = bytes.fromhex(request.intent), bytes.fromhex(request.node_key)
                answered = [bytes.fromhex(challenge) for challenge in request.challenges]
                sources = sorted(digests.intersection(request.sources))
                measured = context.to_context_measurement(map(bytes.fromhex, sources))
                binding = compute_evidence_binding(named, node_key, key, measured, answered)
                quoted = (
                    encode(device.generate_quote(binding, request.wrapped)) if device is not None else b""
                )
                form = EvidenceRequest(request.intent, context, request.challenges, key, quoted, sources)
                self._post("/v1/evidence", form, EvidenceResponse)
        except ConfigError as exc:
            raise DeviceFailedError(str(exc)) from exc

"""Sends a step's hardware attestation evidence to the node, and signs the step's outputs.

The evidence comes from the device in `COMITY_ATTESTER`, and is bound to the signing key of the step's process. The
step's process computes this binding and never shares its key. A node therefore can't make the device attest a different
key. See docs/spec/evidence.md.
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
VOTE_WAIT_S: Final = 5.0
"""How long to wait for the members' votes after submitting new evidence."""


class DeviceFailedError(NodeError):
    """Raised when the attestation device produces no evidence to send to the node."""

    default_code = "device_failed"


def get_configured_device() -> AttestationDevice | None:
    """Return the attestation device that `COMITY_ATTESTER` specifies, or `None` if no hardware is configured.

    Raises:
        `ConfigError`: if the kind of device is unknown.
    """
    attester = os.environ.get(ATTESTER_VARIABLE, "").strip()
    if attester in ("", "software"):
        return None
    from comity.steps.evidence.devices import parse_attester

    return parse_attester(attester, os.environ.get(CERTIFICATE_VARIABLE, ""))


def with_device_kind(context: StepMeasurement) -> StepMeasurement:
    """Return `context`, the description of a step's code and runtime, with the attestation device's kind added.

    If no device is configured, `context` is returned unchanged.

    Raises:
        `ConfigError`: if `COMITY_ATTESTER` is invalid.
    """
    device = get_configured_device()
    return context if device is None else replace(context, device=device.kind)


class AttestingClient(NodeClient):
    """A node client for one step that sends attestation evidence after submitting the step.

    It sends new evidence whenever the node requests it.
    """

    _context: StepMeasurement | None = None
    _device: AttestationDevice | None = None
    _key: SigningKey | None = None
    _step_request: StepRequest | None = None

    def submit_step(self, form: StepRequest) -> StepResponse:
        """Submit a step's intent, and send attestation evidence if a device is configured.

        Raises:
            `ConfigError`: if `COMITY_ATTESTER` is invalid.
            `NodeError`: if the device or the node fails.
        """
        self._step_request, self._context, self._device = form, form.context, get_configured_device()
        if form.context is None or self._device is None:
            return super().submit_step(form)
        from nacl.signing import SigningKey

        self._context = replace(form.context, device=self._device.kind)
        self._key = self._key or SigningKey.generate()
        response = super().submit_step(replace(form, context=self._context, wait_s=0.0))
        if not response.intent or response.outcome == "refuse":
            return response
        self._attest(response.intent, self._context)
        return super().get_step(response.intent, max(form.wait_s, VOTE_WAIT_S))

    def get_step(self, intent: str, wait_s: float = 0.0) -> StepResponse:
        response = super().get_step(intent, wait_s)
        if not response.attest or self._context is None:
            return response
        self._attest(intent, self._context)
        return super().get_step(intent, min(wait_s, VOTE_WAIT_S))

    def record_materialization(self, form: MaterializationRequest) -> MaterializationResponse:
        return super().record_materialization(self._sign_materialization(form))

    def sign_statement(self, statement: bytes) -> bytes:
        """Sign the bytes `statement` with this process's key, which an attestation device has vouched for.

        Returns empty bytes if no device attests the process.
        """
        return self._key.sign(statement).signature if self._key is not None else b""

    def _sign_materialization(self, request: MaterializationRequest) -> MaterializationRequest:
        if self._key is None:
            return request
        from comity.protocol.decision_inputs.evidence import encode_output_statement

        statement = encode_output_statement(
            request.asset, request.partition, bytes.fromhex(request.digest), request.size, request.bound_by
        )
        return replace(
            request,
            signature=self._key.sign(statement).signature,
            also=list(map(self._sign_materialization, request.also)),
        )

    def _attest(self, intent: str, context: StepMeasurement) -> None:
        """Send attestation evidence to each coalition that votes on the step."""
        device = self._device
        key = bytes(self._key.verify_key) if self._key is not None else b""
        step_sources = self._step_request.sources if self._step_request is not None else None
        digests = (
            {digest.hex() for digest in step_sources.compute_digests(step_sources.assets).values()}
            if step_sources
            else set[str]()
        )
        try:
            from comity.protocol.decision_inputs.evidence import compute_evidence_binding

            challenges_request = ChallengesRequest(
                intent, *(device.get_identity() if device is not None else ())
            )
            for challenge_set in self._post("/v1/challenges", challenges_request, list[CoalitionChallenges]):
                intent_id = bytes.fromhex(challenge_set.intent)
                node_key = bytes.fromhex(challenge_set.node_key)
                challenges = [bytes.fromhex(challenge) for challenge in challenge_set.challenges]
                sources = sorted(digests.intersection(challenge_set.sources))
                measurement = context.to_context_measurement(map(bytes.fromhex, sources))
                binding = compute_evidence_binding(intent_id, node_key, key, measurement, challenges)
                evidence = (
                    encode(device.generate_quote(binding, challenge_set.wrapped))
                    if device is not None
                    else b""
                )
                evidence_request = EvidenceRequest(
                    challenge_set.intent, context, challenge_set.challenges, key, evidence, sources
                )
                self._post("/v1/evidence", evidence_request, EvidenceResponse)
        except ConfigError as exc:
            raise DeviceFailedError(str(exc)) from exc

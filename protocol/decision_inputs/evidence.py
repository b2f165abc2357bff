"""Defines the attestation data that a step and its verifiers must encode identically.

This covers hardware evidence, the digest that binds the evidence to an intent, and the signed statement about an
output.

Spec: docs/spec/evidence.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from comity.protocol.limits import MEMBERS_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, encode
from comity.protocol.serialization.identifiers import sha256

Hardware: TypeAlias = Literal["tpm2", "snp", "snp_vtpm", "tdx", "nitro"]
"""The kinds of attestation evidence that are signed by hardware."""

HARDWARE_EVIDENCE_BYTES_MAX: Final = 65_536
"""The maximum size of encoded evidence. An Intel TDX quote is 5 kB, and a boot event log is about 20 kB."""

_EvidenceBytes: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=HARDWARE_EVIDENCE_BYTES_MAX)]

PCRS: Final = (0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 11, 12, 13, 14, 15)
"""The registers that a TPM quote must cover. PCR 10 is excluded because it changes with every file that Linux opens,
and PCRs from 16 up are excluded because software can reset them.
"""


class HardwareEvidence(CanonicalStruct, frozen=True):
    """Attestation evidence produced by hardware, as stored in the `blob` of an attestation record.

    Attributes:
        report: the report, quote, or document, in the vendor's format. For a TPM, this is a `TPMS_ATTEST`.
        certificates: the machine's certificate files. For a TPM, the first is the endorsement key's certificate.
        event_log: for Intel TDX, the event log of its measurement registers.
        signature: for a TPM, the `TPMT_SIGNATURE`.
        key: for a TPM, the `TPMT_PUBLIC` of the attestation key.
        registers: for a TPM, the values of the quoted registers, concatenated in order.
        secrets: for a TPM, the secrets that it unwrapped from challenges.
    """

    report: _EvidenceBytes
    certificates: Annotated[tuple[_EvidenceBytes, ...], msgspec.Meta(max_length=16)] = ()
    event_log: _EvidenceBytes = b""
    signature: _EvidenceBytes = b""
    key: _EvidenceBytes = b""
    registers: _EvidenceBytes = b""
    secrets: Annotated[tuple[_EvidenceBytes, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()


def compute_evidence_binding(
    intent: bytes, node_key: bytes, context_key: bytes, context: CanonicalStruct, challenges: Sequence[bytes]
) -> bytes:
    """Compute the digest that prevents attestation evidence from being reused for anything else.

    The digest covers the intent, the node's key, the key and measurements of the environment that runs the step, and
    the members' challenges (nonces).
    """
    fields = {
        "challenges": list(challenges),
        "context": sha256(encode(context)),
        "context_key": context_key,
        "domain": "comity evidence binding v1",
        "intent": intent,
        "node_key": node_key,
    }
    return sha256(encode(fields))


def compute_tpm_digest(certificate: bytes, key: bytes) -> bytes:
    """Compute the digest that identifies a TPM's endorsement certificate and attestation key in a challenge."""
    return sha256(encode({"certificate": certificate, "domain": "comity tpm v1", "key": key}))


def encode_output_statement(
    asset: str, partition: str, digest: bytes, size: int, bound_by: str | None
) -> bytes:
    """Return the bytes that a step's hardware-attested environment signs to confirm that it produced a version."""
    fields = {
        "asset": asset,
        "bound_by": bound_by or "",
        "digest": digest,
        "partition": partition,
        "size": size,
    }
    return encode({**fields, "domain": "comity output v1"})

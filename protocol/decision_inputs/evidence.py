"""Defines the bytes that a step and its verifiers share: a device's quote, its binding to an intent, a signed output.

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
"""The kinds of evidence that a device signs."""

HARDWARE_EVIDENCE_BYTES_MAX: Final = 65_536
"""Encoded evidence. A quote of Intel TDX has 5 kB, and the event log of a boot about 20 kB."""

_EvidenceBytes: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=HARDWARE_EVIDENCE_BYTES_MAX)]

PCRS: Final = (0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 11, 12, 13, 14, 15)
"""The registers that the quote of a TPM has to cover. 10 changes with every file that Linux opens, and from 16 on
software can reset them."""


class HardwareEvidence(CanonicalStruct, frozen=True):
    """The evidence of a device, as the `blob` of an attestation has it.

    Attributes:
        report: the report, quote or document, in the form of its maker. For a TPM it is a `TPMS_ATTEST`.
        certificates: files of certificates that the machine has. For a TPM, the first is that of the endorsement key.
        event_log: for Intel TDX, the log of its registers.
        signature, key, registers: for a TPM, the `TPMT_SIGNATURE`, the `TPMT_PUBLIC` of the attestation key, and the
            values of the quoted registers, joined in their order.
        secrets: for a TPM, the secrets that it has unwrapped from challenges.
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
    """The digest that ties evidence to one intent, one node, one context and the challenges that it answers."""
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
    """The digest by which a challenge names an endorsement certificate and an attestation key."""
    return sha256(encode({"certificate": certificate, "domain": "comity tpm v1", "key": key}))


def encode_output_statement(
    asset: str, partition: str, digest: bytes, size: int, bound_by: str | None
) -> bytes:
    """The bytes that a context signs about a version that it has made."""
    fields = {
        "asset": asset,
        "bound_by": bound_by or "",
        "digest": digest,
        "partition": partition,
        "size": size,
    }
    return encode({**fields, "domain": "comity output v1"})

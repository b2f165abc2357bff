"""Verifies attestation evidence from an Azure confidential virtual machine.

The evidence has two parts. An AMD SEV-SNP hardware report vouches for the key of a virtual TPM, and that key signs a
quote that contains the expected nonce.

Spec: docs/spec/tpm.md.
"""

from __future__ import annotations

import base64
import hashlib
from contextlib import suppress
from typing import Final, Literal

import msgspec

from comity.attestation.evidence import snp, tpm
from comity.attestation.evidence.byte_readers import ByteCursor, compare_nonce, quote_evidence_text
from comity.attestation.evidence.signatures import RsaKey
from comity.attestation.evidence.verdict import EvidenceVerdict, InvalidEvidenceError, VerifierContext
from comity.protocol.decision_inputs.evidence import HardwareEvidence

_BRACKETS_MAX: Final = 64
"""The maximum number of opening brackets in the JSON. This bounds its nesting depth, so that results never depend on
the available stack size.
"""


class _Quote(msgspec.Struct, frozen=True):
    message: str
    signature: str
    pcrs: list[str]


class _AzureEvidence(msgspec.Struct, frozen=True):
    version: Literal[1, 2]
    hcl_report: str
    tpm_quote: _Quote
    vcek: str = ""


def _require_shallow_json(text: bytes) -> bytes:
    if text.count(b"[") + text.count(b"{") > _BRACKETS_MAX:
        raise ValueError("too many brackets in the JSON document")
    return text


def _decode_base64url(text: str) -> bytes:
    return base64.b64decode(text.rstrip("=") + "=" * (-len(text.rstrip("=")) % 4), b"-_", validate=True)


def _parse_attestation_key(runtime: bytes) -> RsaKey:
    try:
        keys = msgspec.json.decode(_require_shallow_json(runtime))["keys"]
        (key,) = (entry for entry in keys if entry["kid"] == "HCLAkPub")
        return RsaKey(
            int.from_bytes(_decode_base64url(key["n"])), int.from_bytes(_decode_base64url(key["e"]))
        )
    except (msgspec.DecodeError, ValueError, LookupError, TypeError, AttributeError):
        raise InvalidEvidenceError(
            "form",
            "The runtime data must contain exactly one RSA key named HCLAkPub. Azure uses that name for the"
            " virtual TPM's attestation key.",
        ) from None


def extract_snp_report(evidence: bytes) -> bytes:
    """Return the unverified SEV-SNP report in Azure's evidence, or empty bytes if there is none."""
    with suppress(msgspec.DecodeError, ValueError):
        return _decode_base64url(
            msgspec.json.decode(_require_shallow_json(evidence), type=_AzureEvidence).hcl_report
        )[32 : 32 + 1184]
    return b""


def verify(quoted: HardwareEvidence, context: VerifierContext, verdict: EvidenceVerdict) -> None:
    try:
        _verify_report_and_quote(quoted, context, verdict)
    except InvalidEvidenceError as error:
        if error.line.check == "form" and (
            b'"td_quote"' in quoted.report or extract_snp_report(quoted.report)[:1] == b"\x81"
        ):
            raise InvalidEvidenceError("form", "Azure evidence for Intel TDX is not supported.") from None
        raise


def _verify_report_and_quote(
    quoted: HardwareEvidence, context: VerifierContext, verdict: EvidenceVerdict
) -> None:
    try:
        evidence = msgspec.json.decode(_require_shallow_json(quoted.report), type=_AzureEvidence)
        hcl = ByteCursor(_decode_base64url(evidence.hcl_report), "The HCL report")
        vcek = _decode_base64url(evidence.vcek)
        quote = evidence.tpm_quote
        message, signature, values = map(bytes.fromhex, (quote.message, quote.signature, "".join(quote.pcrs)))
    except (msgspec.DecodeError, ValueError) as error:
        raise InvalidEvidenceError(
            "form", f"This is not valid Azure JSON evidence: {quote_evidence_text(str(error))}."
        ) from None
    _ = hcl.read_bytes(32)
    report = hcl.read_bytes(1184)
    _ = hcl.read_bytes(16)
    runtime = hcl.read_bytes(hcl.read_uint_le(4))
    # The header specifies the hash algorithm, but it isn't signed, so try each algorithm instead.
    digests = [hashlib.new(name, runtime).digest() for name in ("sha256", "sha384", "sha512")]
    digest = next((hashed for hashed in digests if report.startswith(hashed, 0x50)), digests[0])
    snp.verify_report(report, (vcek, *quoted.certificates), digest, context, verdict)
    if any(report[0x30:0x34]):
        raise InvalidEvidenceError(
            "machine",
            "The report is not from VMPL 0, the VM's most privileged level, so the guest could have chosen"
            " the key.",
        )
    if not _parse_attestation_key(runtime).is_valid_signature(signature, message, 256):
        raise InvalidEvidenceError(
            "machine",
            "The quote was not signed by the virtual TPM that the report attests. A quote (a TPM's signed"
            " measurements) must come from the same VM as the hardware report.",
        )
    verdict.add_line("machine", "The report attests the virtual TPM that signed the quote.")
    attest = tpm.parse_tpm_quote(message)
    compare_nonce(attest.nonce, context.nonce, verdict, 0 if attest.nonce == context.nonce else 64)
    tpm.verify_registers(attest, values, 256, verdict)

"""Dispatches hardware evidence to its verifier, recognizes endorsement and root files, and lists caveats.

Each verifier is imported when evidence of its kind first arrives.
"""

from __future__ import annotations

from importlib import import_module
from typing import Final

from comity.attestation.evidence.verdict import EvidenceVerdict, InvalidEvidenceError, VerifierContext
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.evidence import Hardware, HardwareEvidence

_MODULES: Final = {"tpm2": "tpm", "snp": "snp", "snp_vtpm": "azure", "tdx": "tdx", "nitro": "nitro"}
_SNP_IGNORED: Final = "HOST_DATA, the firmware version at launch, and `--firmware alias-check`"
_IGNORED_BEFORE_FOURTH_EDITION: Final = {"snp": _SNP_IGNORED, "snp_vtpm": _SNP_IGNORED, "tdx": "MRCONFIGID"}
_FIRMWARE_ONLY_CAVEAT: Final = (
    "a SEV-SNP measurement covers the kernel and initrd only with measured direct boot. Otherwise it covers"
    " only the firmware, and every machine with that firmware has the same platform digest regardless of"
    " what is on its disk"
)


def verify_evidence(kind: Hardware, quoted: HardwareEvidence, context: VerifierContext) -> EvidenceVerdict:
    """Verify hardware evidence of the given kind. Invalid input produces a tier 0 verdict instead of an exception."""
    verifier = import_module(f"comity.attestation.evidence.{_MODULES[kind]}")
    verdict = EvidenceVerdict()
    try:
        verifier.verify(quoted, context, verdict)
    except InvalidEvidenceError as error:
        verdict.lines.append(error.line)
    except (ValueError, LookupError, TypeError, ArithmeticError) as error:
        # No known input reaches this handler, but a parser bug must not let one member crash the other voters.
        verdict.add_line("form", f"The verifier failed on this evidence with {type(error).__name__}.", 0)
    return verdict


def list_platform_caveats(kind: str, edition: Edition) -> list[str]:
    """Return warnings for a publisher about what the platform digest doesn't cover for this kind of evidence."""
    caveats = [_FIRMWARE_ONLY_CAVEAT] if kind == "snp" else []
    if edition < Edition.FOURTH and kind in _IGNORED_BEFORE_FOURTH_EDITION:
        caveats.append(
            f"this coalition ignores {_IGNORED_BEFORE_FOURTH_EDITION[kind]} until it is upgraded with `comity coalition"
            " upgrade`"
        )
    return caveats


def is_endorsement(kind: Hardware, data: bytes) -> bool:
    """Check whether a file contains anything that the verifier for `kind` can use. Verifiers ignore other files."""
    from comity.attestation.evidence.certificates import parse_x509_file
    from comity.attestation.evidence.tdx_collateral import unpack_collateral

    return bool(parse_x509_file(data) or (kind == "tdx" and unpack_collateral((data,))[1]))


def find_root_certificates(data: bytes) -> dict[bytes, bytes]:
    """Return the self-issued certificates in a file as DER, keyed by the digests of their public keys."""
    from comity.attestation.evidence.certificates import parse_certificates

    return {root.key_digest: root.der for root in parse_certificates(data) if root.issuer == root.subject}

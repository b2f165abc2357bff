"""Selects the hardware vendors' files (endorsements) that are needed to verify attestation evidence.

These files include certificates, revocation lists, and signed firmware information. Only the requester's node selects
them. Voters evaluate the files without depending on how they were selected.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import suppress

from comity.attestation.evidence import azure, snp, tdx_collateral
from comity.attestation.evidence.certificates import (
    Certificate,
    CertificatePool,
    SignedX509,
    normalize_x509_name,
    parse_certificates,
    parse_x509_file,
)
from comity.protocol.decision_inputs.evidence import HARDWARE_EVIDENCE_BYTES_MAX, HardwareEvidence
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.encoding import decode


def select_needed_endorsements(kind: str, blob: bytes, files: Sequence[bytes]) -> list[int]:
    """Return the indices of the vendor files (endorsements) that are needed to verify some hardware evidence.

    `files` must be ordered newest first. A file is selected if it contains a relevant certificate, revocation list, or
    vendor statement that no newer file provides.
    """
    quoted = HardwareEvidence(b"")
    with suppress(DecodeError):
        quoted = decode(blob, HardwareEvidence, HARDWARE_EVIDENCE_BYTES_MAX)
    report = azure.extract_snp_report(quoted.report) if kind == "snp_vtpm" else quoted.report
    issuers = _collect_tpm_issuer_names(quoted, files) if kind == "tpm2" else None
    embedded = b"".join(x509.der for x509 in parse_certificates(report[report.find(b"-----BEGIN") :]))

    def is_relevant(document: SignedX509) -> bool:
        if not isinstance(document, Certificate):
            return issuers is None or normalize_x509_name(document.issuer) in issuers
        if issuers is not None:
            return normalize_x509_name(document.subject) in issuers
        return snp.CHIP_ID_EXTENSION not in document.extensions or snp.matches_report_chip(document, report)

    covered: set[Hashable] = set()
    indices: list[int] = []
    for index, file in enumerate(files):
        parts, statements = tdx_collateral.unpack_collateral((file,))
        signed = filter(is_relevant, (document for part in parts for document in parse_x509_file(part)))
        contents = (statement.content for statement in statements)
        provided: set[Hashable] = {
            x509.der if isinstance(x509, Certificate) else x509.issuer for x509 in signed
        }
        provided |= {(info.id, info.fmspc) for info in contents if info.fmspc.lower() in embedded.hex()}
        if provided - covered:
            covered |= provided
            indices.append(index)
    return indices


def _collect_tpm_issuer_names(
    quoted: HardwareEvidence, files: Sequence[bytes]
) -> set[tuple[tuple[bytes, ...], ...]]:
    """Return the normalized names of all certificate authorities above a TPM's own certificates."""
    names = {normalize_x509_name(leaf.issuer) for leaf in CertificatePool(quoted.certificates).certificates}
    authorities = CertificatePool(files).certificates
    while (
        new_names := {
            normalize_x509_name(ca.issuer) for ca in authorities if normalize_x509_name(ca.subject) in names
        }
        - names
    ):
        names.update(new_names)
    return names

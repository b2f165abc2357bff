"""Verifies AMD SEV-SNP reports that are signed with a chip's key (VCEK) or a cloud provider's key (VLEK).

Spec: docs/spec/hardware.md.
"""

from __future__ import annotations

from typing import Final

from comity.attestation.evidence.byte_readers import ByteCursor, compare_nonce
from comity.attestation.evidence.certificates import Certificate, CertificatePool, get_common_name
from comity.attestation.evidence.chains import CertificateChain, ChainSearch
from comity.attestation.evidence.signatures import EcKey
from comity.attestation.evidence.verdict import EvidenceVerdict, InvalidEvidenceError, VerifierContext
from comity.protocol.decision_inputs.evidence import HardwareEvidence

ROOTS: Final = {
    bytes.fromhex("9f056bee44377e29308cb5ffa895bdfb62d18881fa6bed8d6f075b0204089cb9"): "milan",
    bytes.fromhex("429a69c9422aa258ee4d8db5fcda9c6470ef15f8cd5a9cebd6cbc7d90b863831"): "genoa",
    bytes.fromhex("4f125410563a2ab9a50356f9243f6fe0b6f73de98603f53f90339c70e9d7ad08"): "turin",
}
_AMD: Final = "1.3.6.1.4.1.3704.1."
# Each firmware version component's certificate extension, mapped to its byte offset in the report.
_TCB: Final = {"3.1": 0x180, "3.2": 0x181, "3.3": 0x186, "3.8": 0x187}
_TCB_TURIN: Final = {"3.1": 0x181, "3.2": 0x182, "3.3": 0x183, "3.8": 0x187, "3.9": 0x180}
_MIGRATION = 1 << 18
_DEBUG = 1 << 19
_ALIAS_CHECK = 1 << 5
_LAUNCH_TCB_OFFSET: Final = 0x1F0 - 0x180
"""The offset from the reported firmware version to the version at guest launch, which has the same layout."""
CHIP_ID_EXTENSION: Final = _AMD + "4"
"""The VCEK certificate extension that identifies the chip."""


def verify(quoted: HardwareEvidence, context: VerifierContext, verdict: EvidenceVerdict) -> None:
    verify_report(quoted.report, quoted.certificates, None, context, verdict)
    compare_nonce(quoted.report[0x50:0x90], context.nonce, verdict, 64)


def verify_report(
    report: bytes,
    certificates: tuple[bytes, ...],
    report_data: bytes | None,
    context: VerifierContext,
    verdict: EvidenceVerdict,
) -> None:
    """Verify an AMD SEV-SNP attestation report, leaving the caller to check the nonce.

    If `report_data` is given, the report's field for caller-supplied data must contain those bytes, padded with zeros.
    """
    cursor = ByteCursor(report, "The report")
    version, _, policy, _, vmpl, algorithm = (cursor.read_uint_le(size) for size in (4, 4, 8, 32, 4, 4))
    _, r, s, reserved = (cursor.read_uint_le(size) for size in (0x268, 72, 72, 368))
    cursor.require_end()
    signer = {0: "VCEK", 1: "VLEK"}.get(report[0x48] >> 2 & 7)
    if version not in (2, 3, 4, 5) or algorithm != 1 or reserved or not signer:
        raise InvalidEvidenceError(
            "form", "This is not a signed SEV-SNP report in a supported version (2 to 5)."
        )
    verdict.add_line("form", f"This is a version {version} SEV-SNP report.")
    pool = CertificatePool((*certificates, *context.endorsements))
    search = ChainSearch(pool, {*ROOTS, *context.roots}, context.t, context.edition)
    chain = _find_signing_chain(report, r, s, signer, search)
    leaf = chain.certificates[0]
    product = ROOTS.get(chain.root.key_digest) or get_common_name(leaf.issuer).split(b"-")[-1].decode(
        "latin-1"
    )
    if product.lower() not in ROOTS.values():
        raise InvalidEvidenceError(
            "chain",
            f"The {signer} issuer does not match a supported processor (Milan, Genoa, or Turin). The"
            f" {signer} is the AMD key that signs the attestation report.",
        )
    chain.report_root(verdict, "AMD", ROOTS)
    if chain.certificates[-2] in chain.without_crl:
        verdict.add_line(
            "revocation",
            "No current AMD revocation list was provided, so a revoked certificate could go undetected.",
        )
    else:
        verdict.add_line("revocation", "None of the certificates are on the current revocation list.")
    verdict.add_line("signature", f"The report is signed by the {signer}.")
    if report_data is not None and report[0x50:0x90] != report_data.ljust(64, b"\0"):
        raise InvalidEvidenceError(
            "machine",
            "The report attests different data than the rest of the evidence contains, so the parts of the"
            " evidence come from two different machines.",
        )
    verdict.add_line("machine", f"The {signer} matches the machine and firmware in the report.")
    if policy & _DEBUG:
        raise InvalidEvidenceError("debug", "The guest allows debugging, so its host can read its memory.")
    verdict.add_line("debug", "Debugging is disabled for the guest.")
    _report_guest_configuration(verdict, policy, vmpl)
    verdict.boot["measurement"] = report[0x90:0xC0]
    numbers = [report[at] for at in _get_tcb_layout(leaf).values()]
    if search.has_fourth_edition:
        if any(host_data := report[0xC0:0xE0]):
            verdict.boot["host_data"] = host_data
        # Use the older of the two versions, because a guest that launched on older firmware may have been attacked
        # then.
        numbers = [min(report[at], report[at + _LAUNCH_TCB_OFFSET]) for at in _get_tcb_layout(leaf).values()]
        verdict.alias_check = bool(report[0x40] & _ALIAS_CHECK)
    verdict.firmware = f"{product.lower()}:" + ".".join(map(str, numbers))


def _report_guest_configuration(verdict: EvidenceVerdict, policy: int, vmpl: int) -> None:
    """Record in `verdict` whether an AMD SEV-SNP report shows that other code could access the attested VM.

    Such code is either a migration agent, which can export the VM's memory, or more privileged code inside the VM.
    """
    if policy & _MIGRATION:
        verdict.add_line(
            "configuration", "The guest allows a migration agent, which can export its memory.", 2
        )
    elif vmpl:
        advice = "If there is no such code, request VMPL 0, for example with `snpguest report --vmpl 0`."
        verdict.add_line(
            "configuration",
            f"The report is from VMPL {vmpl}, so more privileged code may be running in the guest. {advice}",
            2,
        )
    else:
        verdict.add_line(
            "configuration", "The report is from VMPL 0, and the guest does not allow a migration agent."
        )


def matches_report_chip(leaf: Certificate, report: bytes) -> bool:
    """Check whether an AMD chip certificate (VCEK) could belong to the chip that produced an SEV-SNP report.

    If the host machine hid the chip ID in the report, every certificate matches.
    """
    chip = report[0x1A0:0x1E0]
    # Some certificates have two bytes of DER before the 64-byte chip ID. Turin's chip ID is 8 bytes.
    return not any(chip) or leaf.extensions[CHIP_ID_EXTENSION][-64:] in (chip, chip[:8])


def _matches_report_firmware(leaf: Certificate, report: bytes) -> bool:
    offsets = _get_tcb_layout(leaf).items()
    return all(leaf.extensions.get(_AMD + oid, b"")[-1:] == report[at : at + 1] for oid, at in offsets)


def _get_tcb_layout(leaf: Certificate) -> dict[str, int]:
    return _TCB_TURIN if _AMD + "3.9" in leaf.extensions else _TCB


def _find_signing_chain(report: bytes, r: int, s: int, signer: str, search: ChainSearch) -> CertificateChain:
    """Find the certificate whose key signed an AMD SEV-SNP report, and return its chain to a trusted root.

    Candidates are selected by the report's chip ID and firmware version. If the host hid the chip ID, the certificate
    whose key verifies the signature is used.
    """
    extension_id = _AMD + ("4" if signer == "VCEK" else "5")
    chip = report[0x1A0:0x1E0]
    leaves = [leaf for leaf in search.pool.certificates if extension_id in leaf.extensions]
    if not leaves:
        raise InvalidEvidenceError(
            "chain",
            f"The {signer} certificate is missing. Add it as an endorsement (a supporting file from the"
            " hardware vendor). It certifies the AMD key that signs the attestation report.",
        )
    if signer == "VCEK":
        leaves = [leaf for leaf in leaves if matches_report_chip(leaf, report)]
    if not leaves:
        chip_id = chip if any(chip[8:]) else chip[:8]
        raise InvalidEvidenceError(
            "machine",
            "None of the VCEK certificates match this chip. AMD issues a separate VCEK (signing key)"
            f" certificate for each processor. Add the certificate for chip {chip_id.hex()}.",
        )
    leaves = [leaf for leaf in leaves if _matches_report_firmware(leaf, report)]
    failure = InvalidEvidenceError("signature", f"The report is not signed by the {signer}.")
    if not leaves:
        raise InvalidEvidenceError(
            "machine",
            f"The {signer} is for a different firmware version. Download the current certificate from AMD."
            f" The {signer} is the key that signs attestation reports, and it changes with the firmware.",
        )
    for leaf in leaves:
        search.count_search_step()
        if isinstance(leaf.key, EcKey) and leaf.key.is_valid_signature(r, s, report[:0x2A0], 384):
            try:
                return search.find_chain(leaf)
            except InvalidEvidenceError as error:
                failure = error
    raise failure

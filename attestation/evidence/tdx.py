"""Verifies Intel TDX quotes of versions 4 and 5.

`attestation/evidence/tdx_collateral.py` evaluates the firmware.

Spec: docs/spec/hardware.md.
"""

from __future__ import annotations

from typing import Final

from comity.attestation.evidence import event_log, tdx_collateral
from comity.attestation.evidence.byte_readers import ByteCursor, compare_nonce
from comity.attestation.evidence.certificates import CertificatePool, parse_certificates
from comity.attestation.evidence.chains import ChainSearch
from comity.attestation.evidence.signatures import EcKey, is_valid_raw_ecdsa
from comity.attestation.evidence.verdict import EvidenceVerdict, InvalidEvidenceError, VerifierContext
from comity.protocol.decision_inputs.evidence import HardwareEvidence
from comity.protocol.serialization.identifiers import sha256

ROOTS: Final = (bytes.fromhex("a0af031289f5d5d4132f9186068a7fc13628633ba235777472e29b6b6c67a49e"),)
ENCLAVE_SIGNER: Final = bytes.fromhex("dc9e2a7c6f948f17474e34a7fc43ed030f7c1563f1babddf6340c82e0e54a8c5")
"""The signer of Intel's quoting enclave. A host can get its own enclave certified, so the signer is checked even when
no collateral is available.
"""

_BODY_BYTES: Final = {2: 584, 3: 648, 4: 885}
_ENCLAVE_DATA = 6
_PCK_CHAIN = 5
_UNTRUSTED = 0xFF
_SEPT_VE_DISABLE = 1 << 28
_MIGRATABLE = 1 << 29


def _read_final_section(cursor: ByteCursor, kind: int) -> ByteCursor:
    if cursor.read_uint_le(2) != kind:
        raise InvalidEvidenceError(
            "form",
            "The quote does not contain its PCK certificates. A quote (the signed attestation report) needs"
            " them to prove that it comes from an Intel processor.",
        )
    section = ByteCursor(cursor.read_bytes(cursor.read_uint_le(4)), cursor.name)
    cursor.require_end()
    return section


def _check_quoting_enclave(enclave: bytes, key: bytes, auth_data: bytes) -> None:
    """Check that the key that signed a TDX quote is vouched for by Intel's production quoting enclave.

    The quoting enclave is the component that signs quotes. Its own report must contain a hash of the key, and must show
    that the enclave comes from Intel and isn't in debug mode.
    """
    if enclave[320:] != sha256(key + auth_data) + bytes(32):
        raise InvalidEvidenceError(
            "machine",
            "The attestation key and the PCK come from different machines. The PCK is the key that Intel"
            " certified for the processor, and it must vouch for the key that signed the evidence.",
        )
    if (enclave[128:160], enclave[256:258]) != (ENCLAVE_SIGNER, b"\2\0") or enclave[48] & 2:
        raise InvalidEvidenceError(
            "machine",
            "The quoting enclave is not from Intel or is running in debug mode. This component signs the"
            " attestation evidence, so the evidence cannot be trusted.",
        )


def verify(quoted: HardwareEvidence, context: VerifierContext, verdict: EvidenceVerdict) -> None:
    cursor = ByteCursor(quoted.report, "The quote")
    version, key_type, tee, _ = (cursor.read_uint_le(size) for size in (2, 2, 4, 40))
    kind, size = (2, 584) if version == 4 else (cursor.read_uint_le(2), cursor.read_uint_le(4))  # noqa: PLR2004
    if (version, key_type, tee) not in ((4, 2, 0x81), (5, 2, 0x81)) or _BODY_BYTES.get(kind) != size:
        raise InvalidEvidenceError(
            "form",
            "This is not a version 4 or 5 TDX quote with an ECDSA P-256 key. Comity supports no other"
            " format of Intel attestation report.",
        )
    body = cursor.read_bytes(size)
    signed = quoted.report[: cursor.at]
    rest = ByteCursor(cursor.read_bytes(cursor.read_uint_le(4)), cursor.name)
    if any(quoted.report[cursor.at :]):
        cursor.require_end()
    signature = rest.read_bytes(64)
    key = rest.read_bytes(64)
    rest = _read_final_section(rest, _ENCLAVE_DATA)
    enclave = rest.read_bytes(384)
    enclave_signature = rest.read_bytes(64)
    auth_data = rest.read_bytes(rest.read_uint_le(2))
    if not (certificates := parse_certificates(_read_final_section(rest, _PCK_CHAIN).data)):
        raise InvalidEvidenceError(
            "form",
            "The quote's PCK certificate cannot be parsed. This Intel certificate identifies the processor"
            " that produced the quote (the signed attestation report).",
        )
    verdict.add_line("form", f"This is a version {version} TDX quote.")

    files, statements = tdx_collateral.unpack_collateral((*quoted.certificates, *context.endorsements))
    search = ChainSearch(
        CertificatePool(files, certificates), {*ROOTS, *context.roots}, context.t, context.edition
    )
    chain = search.find_chain(certificates[0])
    chain.report_root(verdict, "Intel", ROOTS)
    if not is_valid_raw_ecdsa(certificates[0].key, enclave_signature, enclave, 256):
        raise InvalidEvidenceError(
            "signature",
            "The quoting enclave's report is not signed by the PCK, the key that Intel certified for this"
            " processor. The quoting enclave is the Intel component that signs attestation evidence, so the"
            " evidence cannot be trusted.",
        )
    _check_quoting_enclave(enclave, key, auth_data)
    verdict.add_line("machine", "Intel's quoting enclave on this machine certifies the attestation key.")
    if not is_valid_raw_ecdsa(EcKey(256, b"\4" + key), signature, signed, 256):
        raise InvalidEvidenceError(
            "signature",
            "The quote is not signed by its attestation key. A quote is the hardware's attestation report,"
            " and it cannot be trusted without a valid signature.",
        )
    verdict.add_line("signature", "The quote is signed by its attestation key.")
    compare_nonce(body[520:584], context.nonce, verdict, 64)
    _check_attributes(body, verdict)
    registers = [body[at : at + 48] for at in range(328, 520, 48)]
    if quoted.event_log:
        event_log.replay_event_log(quoted.event_log, registers, verdict)
    tdx_collateral.evaluate_tdx_firmware(statements, search, chain, body, enclave, verdict)
    if chain.without_crl:
        verdict.add_line(
            "revocation",
            "Add the current revocation lists for Intel's root CA and PCK CA.",
            2,
            depends_on_time=True,
        )
    else:
        verdict.add_line("revocation", "None of the certificates are on the current revocation lists.")
    verdict.boot.update(mrtd=body[136:184], rtmr0=registers[0], rtmr1=registers[1], rtmr2=registers[2])
    if search.has_fourth_edition and any(configuration := body[184:232]):
        verdict.boot["mrconfigid"] = configuration
    verdict.registers["rtmr3"] = registers[3]


def _check_attributes(body: bytes, verdict: EvidenceVerdict) -> None:
    attributes = int.from_bytes(body[120:128], "little")
    if attributes & _UNTRUSTED:
        raise InvalidEvidenceError(
            "debug", "The guest allows debugging or profiling, so its host can observe it."
        )
    verdict.add_line("debug", "Debugging is disabled for the guest.")
    if attributes & _MIGRATABLE or any(body[600:648]):
        verdict.add_line("configuration", "The guest can be migrated or has an unverified service TD.", 2)
    elif not attributes & _SEPT_VE_DISABLE:
        verdict.add_line(
            "configuration", "The host can inject faults. Start the guest with SEPT_VE_DISABLE.", 2
        )
    else:
        verdict.add_line("configuration", "The guest cannot be migrated and has SEPT_VE_DISABLE set.")

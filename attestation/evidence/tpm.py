"""Verifies TPM 2.0 quotes and their registers, and distinguishes hardware TPMs from software TPMs by vendor.

Whether the attestation key is in the certified TPM is checked later, during evaluation.

Spec: docs/spec/tpm.md.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final, NamedTuple

from comity.attestation.evidence.byte_readers import ByteCursor, compare_nonce
from comity.attestation.evidence.certificates import (
    Certificate,
    CertificatePool,
    parse_certificates,
    quote_common_name,
)
from comity.attestation.evidence.chains import ChainSearch
from comity.attestation.evidence.signatures import EcKey, RsaKey
from comity.attestation.evidence.verdict import EvidenceVerdict, InvalidEvidenceError, VerifierContext
from comity.protocol.decision_inputs.evidence import PCRS, HardwareEvidence
from comity.protocol.serialization.identifiers import sha256

MAGIC: Final = b"\xffTCG"

# Constants from part 2 of the TPM 2.0 Library specification.
_RSA = 0x1
_SHA256 = 0xB
_NULL = 0x10
_RSASSA = 0x14
_RSAPSS = 0x16
_ECDSA = 0x18
_ECC = 0x23
_QUOTE = 0x8018
_SHA2: Final = {_SHA256: 256, 0xC: 384, 0xD: 512}
_BANK_BYTES: Final = {0x4: 20, _SHA256: 32, 0xC: 48, 0xD: 64, 0x12: 32}
_CURVES: Final = {3: 256, 4: 384, 5: 521}
_ENDORSEMENT: Final = bytes.fromhex("4000000b")
_ATTRIBUTES: Final = 0x50032
"""The required key attributes: fixedTPM, fixedParent, sensitiveDataOrigin, restricted, and sign."""
_DECRYPT: Final = 0x20000
_SELECTION_BYTES_MAX: Final = 8

HARDWARE_VENDORS: Final = frozenset(
    "amd atml brcm csco flys hisi hpe hpi ifx intc len nsg nsm ntc ntz qcom rocc seal sece smsc smsn sns stm txn wec".split()  # noqa: E501, SIM905
)
"""The TCG vendor IDs of the makers of TPM chips and of TPMs that are built into processors."""
SOFTWARE_VENDORS: Final = frozenset({"amzn", "goog", "ibm", "msft", "qemu", "vmw"})
_VENDOR_ID: Final = re.compile(rb"\x06\x05\x67\x81\x05\x02\x01[\x0c\x13]\x0bid:([0-9A-Fa-f]{8})")
_DATE_VERSION: Final = re.compile(r"20[1-3]\d(0\d|1[0-2])[0-3]\d")
"""Matches a firmware version that is a date. TCG's reference code uses such versions, and therefore so do libtpms and
the IBM and Microsoft simulators.
"""


class TpmQuote(NamedTuple):
    """The parsed `TPMS_ATTEST` structure of a TPM quote.

    `selected` contains the bank and number of each quoted register, in the order in which the digest covers them.
    """

    signer: bytes
    nonce: bytes
    firmware: int
    selected: list[tuple[int, int]]
    digest: bytes


def _read_sized_buffer(cursor: ByteCursor) -> bytes:
    return cursor.read_bytes(cursor.read_uint_be(2))


def parse_tpm_quote(message: bytes) -> TpmQuote:
    cursor = ByteCursor(message, "The quote")
    if cursor.read_bytes(4) != MAGIC or cursor.read_uint_be(2) != _QUOTE:
        raise InvalidEvidenceError(
            "form", "The message is not a TPM 2.0 quote (a signed report of the machine's measurements)."
        )
    signer = _read_sized_buffer(cursor)
    nonce = _read_sized_buffer(cursor)
    _clock = cursor.read_bytes(17)
    firmware = cursor.read_uint_be(8)
    selected: list[tuple[int, int]] = []
    for count in range(cursor.read_uint_be(4)):
        bank = cursor.read_uint_be(2)
        size = cursor.read_uint_be(1)
        if count >= len(_BANK_BYTES) or bank not in _BANK_BYTES or size > _SELECTION_BYTES_MAX:
            raise InvalidEvidenceError(
                "form",
                "The quote selects invalid TPM registers. A quote (the TPM's signed report) must list its"
                " measurement registers in a supported format.",
            )
        bits = cursor.read_uint_le(size)
        selected += [(bank, number) for number in range(8 * size) if bits >> number & 1]
    digest = _read_sized_buffer(cursor)
    cursor.require_end()
    return TpmQuote(signer, nonce, firmware, selected, digest)


def verify_registers(attest: TpmQuote, values: bytes, sha: int, verdict: EvidenceVerdict) -> None:
    """Check register values against the digest in a signed TPM quote, and record them in `verdict`."""
    cursor = ByteCursor(values, "The list of register values")
    quoted = {(bank, number): cursor.read_bytes(_BANK_BYTES[bank]) for bank, number in attest.selected}
    cursor.require_end()
    if hashlib.new(f"sha{sha}", values).digest() != attest.digest:
        raise InvalidEvidenceError(
            "signature",
            "The register values do not match the TPM's quote. The measurements in the evidence are not the"
            " ones that the TPM signed.",
        )
    covered = {f"pcr{number}": quoted[_SHA256, number] for number in PCRS if (_SHA256, number) in quoted}
    if missing := ", ".join(str(number) for number in PCRS if f"pcr{number}" not in covered):
        verdict.add_line("configuration", f"The quote omits these SHA-256 registers: {missing}.", 1)
    else:
        verdict.add_line("configuration", "The quote covers the boot registers, and their values match.")
    for name, value in covered.items():
        (verdict.registers if name == "pcr15" else verdict.boot)[name] = value


def _parse_attestation_key(public: bytes) -> tuple[EcKey | RsaKey, int, int]:
    """Parse a `TPMT_PUBLIC` structure, and return the key, its signature scheme, and the scheme's hash algorithm."""
    cursor = ByteCursor(public, "The attestation key")
    kind = cursor.read_uint_be(2)
    _name = cursor.read_uint_be(2)
    attributes = cursor.read_uint_be(4)
    _policy = _read_sized_buffer(cursor)
    if attributes & (_ATTRIBUTES | _DECRYPT) != _ATTRIBUTES:
        raise InvalidEvidenceError(
            "signature",
            "The attestation key must be a restricted signing key that cannot be exported from its TPM.",
        )
    cipher, scheme, digest, size = (cursor.read_uint_be(2) for _ in range(4))
    key: EcKey | RsaKey | None = None
    if kind == _RSA and scheme in (_RSASSA, _RSAPSS):
        exponent = cursor.read_uint_be(4)
        modulus = _read_sized_buffer(cursor)
        key = RsaKey(int.from_bytes(modulus), exponent or 65_537) if size == 8 * len(modulus) else None
    elif kind == _ECC and scheme == _ECDSA and size in _CURVES and cursor.read_uint_be(2) == _NULL:
        x, y = (_read_sized_buffer(cursor).rjust((_CURVES[size] + 7) // 8, b"\0") for _ in range(2))
        key = EcKey(_CURVES[size], b"\4" + x + y)
    if key is None or cipher != _NULL or digest not in _SHA2:
        raise InvalidEvidenceError(
            "form", "The attestation key must use ECDSA, RSASSA, or RSAPSS with SHA-2."
        )
    cursor.require_end()
    return key, scheme, digest


def _check_signature(quoted: HardwareEvidence) -> int:
    """Verify a TPM quote's signature, and return the size in bits of the hash that it uses.

    The TPM uses the same hash for the digest of the registers.
    """
    key, scheme, digest = _parse_attestation_key(quoted.key)
    cursor = ByteCursor(quoted.signature, "The signature")
    sha = _SHA2[digest]
    if (cursor.read_uint_be(2), cursor.read_uint_be(2)) != (scheme, digest):
        raise InvalidEvidenceError(
            "signature", "The signature and the attestation key use different algorithms."
        )
    parts = [_read_sized_buffer(cursor) for _ in range(2 if scheme == _ECDSA else 1)]
    cursor.require_end()
    if isinstance(key, EcKey):
        is_valid = key.is_valid_signature(
            int.from_bytes(parts[0]), int.from_bytes(parts[1]), quoted.report, sha
        )
    else:
        # A TPM's PSS salt is either as long as the hash or as long as the key allows.
        salts = (sha // 8, len(parts[0]) - sha // 8 - 2) if scheme == _RSAPSS else (None,)
        is_valid = any(key.is_valid_signature(parts[0], quoted.report, sha, salt) for salt in salts)
    if not is_valid:
        raise InvalidEvidenceError(
            "signature",
            "The quote is not signed by the attestation key. A quote is the TPM's report of the machine's"
            " measurements, and it cannot be trusted without a valid signature.",
        )
    return sha


def _get_certificate_names(certificate: Certificate | None) -> bytes:
    """Return a certificate's raw subject alternative name, followed by its issuer.

    TCG puts the TPM's vendor and model in the alternative name.
    """
    return certificate.extensions.get("2.5.29.17", b"") + certificate.issuer if certificate else b""


def _get_tpm_vendor(certificate: Certificate | None) -> str:
    match = _VENDOR_ID.search(_get_certificate_names(certificate))
    name = bytes.fromhex(match[1].decode()).rstrip(b"\0 ").lower() if match else b""
    return name.decode() if name.isalnum() else "unknown"


def _evaluate_tpm_vendor(
    quoted: HardwareEvidence, attest: TpmQuote, leaf: Certificate | None, context: VerifierContext
) -> tuple[str, int]:
    """Determine whether a quote comes from a hardware TPM, and return an explanation and the highest allowed tier.

    The tier is 2 for a certified hardware TPM with a verifiable firmware version, 0 if its certificate is revoked, and
    1 otherwise.
    """
    vendor = _get_tpm_vendor(leaf)
    root = ""
    problem = "It has no endorsement certificate."
    try:
        if leaf:
            pool = CertificatePool((*quoted.certificates, *context.endorsements))
            search = ChainSearch(pool, context.roots, context.t, context.edition)
            root = quote_common_name(search.find_chain(leaf).root.subject)
    except InvalidEvidenceError as error:
        if error.line.check == "revocation":
            return error.line.text, 0
        problem = error.line.text
    if _DATE_VERSION.fullmatch(version := f"{attest.firmware >> 32:08x}"):
        return f"This is a software TPM: its firmware version, {version}, identifies a simulator.", 1
    if vendor in SOFTWARE_VENDORS or b"swtpm" in _get_certificate_names(leaf).lower():
        return "This is a software TPM: its certificate identifies swtpm or a virtual TPM vendor.", 1
    if not root:
        return f"There is no proof that this is a hardware TPM. {problem}", 1
    if vendor not in HARDWARE_VENDORS:
        return f"The vendor in the endorsement certificate is not a known hardware TPM vendor: {vendor}.", 1
    # For keys outside the endorsement and platform hierarchies, a TPM adds a secret number to its firmware version.
    if attest.signer != b"\0\x0b" + sha256(_ENDORSEMENT + b"\0\x0b" + sha256(quoted.key)):
        return (
            (
                "The firmware version cannot be verified, because the key is not a primary key in the"
                " endorsement hierarchy."
            ),
            1,
        )
    return (
        f"The manually added root certificate {root} certifies this as a hardware TPM from {vendor.upper()}.",
        2,
    )


def verify(quoted: HardwareEvidence, context: VerifierContext, verdict: EvidenceVerdict) -> None:
    attest = parse_tpm_quote(quoted.report)
    verdict.add_line("form", "The evidence is a TPM 2.0 quote.")
    sha = _check_signature(quoted)
    verdict.add_line(
        "signature", "The quote is signed by the attestation key, which is a restricted signing key."
    )
    compare_nonce(attest.nonce, context.nonce, verdict)
    verify_registers(attest, quoted.registers, sha, verdict)
    leaf = next(iter(parse_certificates(quoted.certificates[0])), None) if quoted.certificates else None
    verdict.firmware = f"tpm-{_get_tpm_vendor(leaf)}:{attest.firmware}"
    verdict.add_line("maker", *_evaluate_tpm_vendor(quoted, attest, leaf, context))

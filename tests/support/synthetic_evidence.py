"""Builds deterministic AWS Nitro, AMD SEV-SNP, and Intel TDX evidence that chains to test root certificates.

`build_nitro_evidence`, `build_snp_evidence`, and `build_tdx_evidence` take a nonce, a time, and options that alter the
evidence. The same arguments always produce the same bytes. `machine` is the name of the simulated machine, from which
its keys are derived. All machines of the same kind and product share a root. This module shares no code with the
verifiers.
"""

from __future__ import annotations

import base64
import json
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from hashlib import sha256, sha384
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, utils

from comity.attestation.evidence.verdict import VerifierContext
from comity.protocol.decision_inputs.evidence import Hardware, HardwareEvidence

DAY = 86_400
LONG_VALIDITY = (0, 4_102_444_800)
"""The validity period of long-lived certificates, 1970 to 2100, which keeps them identical at any test time."""


@dataclass(frozen=True)
class SyntheticEvidence:
    """Synthetic hardware evidence with its endorsements. `root` is the digest of the test root's public key."""

    kind: Hardware
    quoted: HardwareEvidence
    endorsements: tuple[bytes, ...]
    root: bytes
    root_pem: bytes

    def build_verifier_context(self, t: int, nonce: bytes | None) -> VerifierContext:
        return VerifierContext(t, nonce, self.endorsements, frozenset({self.root}))


def compute_fake_measurement(name: str) -> bytes:
    """Return 48 deterministic bytes that serve as the measurement called `name`."""
    return sha384(name.encode()).digest()


# DER and certificates


def encode_der(tag: int, *parts: bytes) -> bytes:
    body = b"".join(parts)
    size = len(body).to_bytes((len(body).bit_length() + 7) // 8 or 1)
    return bytes([tag]) + (size if len(body) < 128 else bytes([128 + len(size)]) + size) + body


def encode_der_sequence(*parts: bytes) -> bytes:
    return encode_der(0x30, *parts)


def encode_der_integer(number: int) -> bytes:
    return encode_der(2, number.to_bytes(number.bit_length() // 8 + 1))


def encode_der_oid(dotted: str) -> bytes:
    first, second, *rest = map(int, dotted.split("."))
    septets = [
        arc >> shift & 127 | (128 if shift else 0)
        for arc in (40 * first + second, *rest)
        for shift in range(max(arc.bit_length() - 1, 0) // 7 * 7, -1, -7)
    ]
    return encode_der(6, bytes(septets))


def _encode_der_time(t: int) -> bytes:
    text = f"{datetime.fromtimestamp(t, UTC):%Y%m%d%H%M%SZ}".encode()
    return encode_der(0x17, text[2:]) if text < b"2050" else encode_der(0x18, text)


def encode_pem(*certificates: bytes, label: bytes = b"CERTIFICATE") -> bytes:
    template = b"-----BEGIN %b-----\n%b-----END %b-----\n"
    return b"".join(
        template % (label, base64.encodebytes(certificate), label) for certificate in certificates
    )


@cache
def _derive_private_key(seed: str, bits: int) -> ec.EllipticCurvePrivateKey:
    curve = ec.SECP256R1() if bits == 256 else ec.SECP384R1()
    return ec.derive_private_key(int.from_bytes(compute_fake_measurement(seed)[:31]), curve)


@dataclass(frozen=True)
class EcdsaSigner:
    """A certificate subject or issuer, with a common name and an ECDSA key derived from the name and `seed`."""

    name: str
    bits: int = 384
    seed: str = ""

    @property
    def subject(self) -> bytes:
        return encode_der_sequence(
            encode_der(
                0x31, encode_der_sequence(encode_der_oid("2.5.4.3"), encode_der(0x0C, self.name.encode()))
            )
        )

    @property
    def point(self) -> bytes:
        numbers = _derive_private_key(self.name + self.seed, self.bits).public_key().public_numbers()
        return numbers.x.to_bytes(self.bits // 8) + numbers.y.to_bytes(self.bits // 8)

    @property
    def key_info(self) -> bytes:
        curve = encode_der_oid("1.2.840.10045.3.1.7" if self.bits == 256 else "1.3.132.0.34")
        return encode_der_sequence(
            encode_der_sequence(encode_der_oid("1.2.840.10045.2.1"), curve),
            encode_der(3, b"\0\4", self.point),
        )

    @property
    def digest(self) -> bytes:
        return sha256(self.key_info).digest()

    @property
    def algorithm(self) -> bytes:
        return encode_der_sequence(encode_der_oid("1.2.840.10045.4.3." + ("2" if self.bits == 256 else "3")))

    def sign(self, data: bytes) -> bytes:
        scheme = ec.ECDSA(
            hashes.SHA256() if self.bits == 256 else hashes.SHA384(), deterministic_signing=True
        )
        return _derive_private_key(self.name + self.seed, self.bits).sign(data, scheme)

    def sign_raw(self, data: bytes) -> bytes:
        return b"".join(n.to_bytes(self.bits // 8) for n in utils.decode_dss_signature(self.sign(data)))

    def _sign_der_structure(self, *parts: bytes) -> bytes:
        return encode_der_sequence(
            encode_der_sequence(*parts),
            self.algorithm,
            encode_der(3, b"\0", self.sign(encode_der_sequence(*parts))),
        )

    def certify(
        self,
        other: EcdsaSigner,
        extensions: Mapping[str, bytes],
        valid: tuple[int, int] = LONG_VALIDITY,
        serial: int | None = None,
    ) -> bytes:
        listed = [
            encode_der_sequence(encode_der_oid(name), encode_der(4, value))
            for name, value in extensions.items()
        ]
        return self._sign_der_structure(
            encode_der(0xA0, encode_der_integer(2)),
            encode_der_integer(int.from_bytes(other.digest[:8]) if serial is None else serial),
            self.algorithm,
            self.subject,
            encode_der_sequence(*map(_encode_der_time, valid)),
            other.subject,
            other.key_info,
            encode_der(0xA3, encode_der_sequence(*listed)),
        )

    def build_revocation_list(
        self, revoked: Sequence[EcdsaSigner], valid: tuple[int, int] = LONG_VALIDITY
    ) -> bytes:
        entries = [
            encode_der_sequence(
                encode_der_integer(int.from_bytes(revoked_item.digest[:8])), _encode_der_time(valid[0])
            )
            for revoked_item in revoked
        ]
        listed = encode_der_sequence(*entries) if entries else b""
        return self._sign_der_structure(
            encode_der_integer(1), self.algorithm, self.subject, *map(_encode_der_time, valid), listed
        )


_P = (3 << 1022) + 1037
_Q = (7 << 1021) + 309


class RsaSigner(EcdsaSigner):
    """A signer that uses RSA-PSS with SHA-384, as AMD does. The salt is fixed, and all instances share one key."""

    @property
    def key_info(self) -> bytes:
        key = encode_der_sequence(encode_der_integer(_P * _Q), encode_der_integer(65_537))
        return encode_der_sequence(
            encode_der_sequence(encode_der_oid("1.2.840.113549.1.1.1"), encode_der(5)),
            encode_der(3, b"\0", key),
        )

    @property
    def algorithm(self) -> bytes:
        sha = encode_der_sequence(encode_der_oid("2.16.840.1.101.3.4.2.2"), encode_der(5))
        mask = encode_der_sequence(encode_der_oid("1.2.840.113549.1.1.8"), sha)
        parameters = encode_der_sequence(
            encode_der(0xA0, sha), encode_der(0xA1, mask), encode_der(0xA2, encode_der_integer(48))
        )
        return encode_der_sequence(encode_der_oid("1.2.840.113549.1.1.10"), parameters)

    def sign(self, data: bytes) -> bytes:
        return _sign_rsa_pss(data)


@cache
def _sign_rsa_pss(data: bytes) -> bytes:
    salt = compute_fake_measurement("salt")
    digest = sha384(bytes(8) + sha384(data).digest() + salt).digest()
    mask = b"".join(sha384(digest + n.to_bytes(4)).digest() for n in range(5))[:207]
    masked = (int.from_bytes(b"\1" + salt) ^ int.from_bytes(mask)) % 2 ** (207 * 8 - 1)
    message = int.from_bytes(masked.to_bytes(207) + digest + b"\xbc")
    return pow(message, pow(65_537, -1, (_P - 1) * (_Q - 1)), _P * _Q).to_bytes(256)


CA_EXTENSIONS = {"2.5.29.19": encode_der_sequence(encode_der(1, b"\xff"))}
LEAF_EXTENSIONS = {"2.5.29.19": encode_der_sequence()}


def _build_evidence(
    kind: Hardware, quoted: HardwareEvidence, endorsements: Sequence[bytes], root: EcdsaSigner
) -> SyntheticEvidence:
    return SyntheticEvidence(
        kind, quoted, tuple(endorsements), root.digest, encode_pem(root.certify(root, CA_EXTENSIONS))
    )


# AWS Nitro


def encode_cbor(value: Any) -> bytes:
    def encode_header(kind: int, size: int) -> bytes:
        if size < 24:
            return bytes([kind << 5 | size])
        power = next(power for power in range(4) if size < 256 ** (1 << power))
        return bytes([kind << 5 | 24 + power]) + size.to_bytes(1 << power)

    match value:
        case None:
            return b"\xf6"
        case int():
            return encode_header(0, value)
        case bytes():
            return encode_header(2, len(value)) + value
        case str():
            return encode_header(3, len(value)) + value.encode()
        case list():
            return encode_header(4, len(value)) + b"".join(map(encode_cbor, value))
        case _:
            return encode_header(5, len(value)) + b"".join(
                encode_cbor(key) + encode_cbor(item) for key, item in value.items()
            )


def build_nitro_evidence(
    nonce: bytes | None,
    t: int,
    *,
    machine: str = "a",
    pcrs: Mapping[int, bytes] | None = None,
    debug: bool = False,
    signer: str | None = None,
    fields: Mapping[str, Any] | None = None,
    open_map: bool = False,
) -> SyntheticEvidence:
    """Build an AWS Nitro attestation document with the timestamp `t`.

    `signer` is the name of the machine that signs the document, and `fields` overrides fields of the document.
    """
    root = EcdsaSigner("test.nitro-enclaves")
    instance = EcdsaSigner(f"instance-{machine}")
    registers = {
        n: compute_fake_measurement(f"pcr{n}") if n < 3 and not debug else bytes(48) for n in range(16)
    }
    document = {
        "module_id": f"enclave-{machine}",
        "digest": "SHA384",
        "timestamp": t * 1000,
        "pcrs": {**registers, **(pcrs or {})},
        "certificate": instance.certify(
            EcdsaSigner("enclave", seed=machine), LEAF_EXTENSIONS, (t - 3, t + 3 * 3600)
        ),
        "cabundle": [root.certify(root, CA_EXTENSIONS), root.certify(instance, CA_EXTENSIONS)],
        "public_key": None,
        "user_data": None,
        "nonce": nonce,
        **(fields or {}),
    }
    payload = b"\xbf" + encode_cbor(document)[1:] + b"\xff" if open_map else encode_cbor(document)
    protected = b"\xa1\x01\x38\x22"
    signature = EcdsaSigner("enclave", seed=signer or machine).sign_raw(
        encode_cbor(["Signature1", protected, b"", payload])
    )
    return _build_evidence(
        "nitro", HardwareEvidence(report=encode_cbor([protected, {}, payload, signature])), (), root
    )


# AMD SEV-SNP


def build_snp_evidence(  # noqa: PLR0913
    nonce: bytes,
    t: int,
    *,
    machine: str = "a",
    product: str = "Milan",
    vlek: bool = False,
    firmware: Sequence[int] = (4, 0, 24, 219, 1),
    measurement: bytes = compute_fake_measurement("measurement"),
    debug: bool = False,
    revoked: bool = False,
    signer: str | None = None,
    valid: tuple[int, int] = LONG_VALIDITY,
    patch: Mapping[int, bytes] | None = None,
    rsa: bool = False,
) -> SyntheticEvidence:
    """Build an AMD SEV-SNP report with its VCEK or VLEK certificate.

    The endorsements are the certificate chain and a revocation list that is valid at time `t`. `firmware` contains the
    BL, TEE, SNP, and UCODE versions and, for Turin, the FMC version. `patch` overwrites bytes of the report before it
    is signed.
    """
    root = (RsaSigner if rsa else EcdsaSigner)(f"Test-ARK-{product}")
    issuer = EcdsaSigner(f"SEV-VLEK-{product}" if vlek else f"SEV-{product}")
    name = "SEV-VLEK" if vlek else "SEV-VCEK"
    turin = product == "Turin"
    chip = (compute_fake_measurement(machine) * 2)[: 8 if turin else 64]
    amd = "1.3.6.1.4.1.3704.1."
    arcs = ("3.1", "3.2", "3.3", "3.8", "3.9")[: 4 + turin]
    extensions = {amd + arc: encode_der_integer(number) for arc, number in zip(arcs, firmware, strict=False)}
    extensions |= {amd + "5": encode_der(0x16, b"cloud.example")} if vlek else {amd + "4": chip}
    boot, tee, snp_version, microcode = firmware[:4]
    tcb = (
        [firmware[4], boot, tee, snp_version, 0, 0, 0, microcode]
        if turin
        else [boot, tee, 0, 0, 0, 0, snp_version, microcode]
    )
    report = bytearray(0x2A0)
    struct.pack_into("<IIQ32xII", report, 0, 5 if turin else 3, 0, 0x30000 | debug << 19, 0, 1)
    parts = {
        0x48: bytes([vlek << 2]),
        0x50: nonce,
        0x90: measurement,
        0x180: bytes(tcb),
        0x1F0: bytes(tcb),
        0x1A0: b"" if vlek else chip,
    }
    for offset, part in (*parts.items(), *(patch or {}).items()):
        report[offset : offset + len(part)] = part
    r, s = utils.decode_dss_signature(EcdsaSigner(name, seed=f"{signer or machine}{tcb}").sign(bytes(report)))
    report += r.to_bytes(72, "little") + s.to_bytes(72, "little") + bytes(368)
    leaf = issuer.certify(EcdsaSigner(name, seed=f"{machine}{tcb}"), extensions, valid, serial=0)
    chain = encode_pem(root.certify(issuer, CA_EXTENSIONS), root.certify(root, CA_EXTENSIONS))
    listed = root.build_revocation_list([issuer] * revoked, _compute_validity_period(t))
    return _build_evidence(
        "snp", HardwareEvidence(report=bytes(report), certificates=(leaf,)), (chain, listed), root
    )


def _compute_validity_period(t: int) -> tuple[int, int]:
    """Return a 30-day period that starts the day before `t`, so that endorsements are identical throughout a day."""
    return (t // DAY - 1) * DAY, (t // DAY + 29) * DAY


# Intel TDX

INTEL_ROOT = EcdsaSigner("Test SGX Root CA", 256)
PCK_AUTHORITY = EcdsaSigner("Test SGX PCK Platform CA", 256)
TCB_SIGNER = EcdsaSigner("Intel SGX TCB Signing", 256)
_ENCLAVE_SIGNER = "DC9E2A7C6F948F17474E34A7FC43ED030F7C1563F1BABDDF6340C82E0E54A8C5"
BOOT_EVENTS = tuple((index, compute_fake_measurement(f"event{index}")) for index in range(3))


def create_pck_signer(machine: str = "a") -> EcdsaSigner:
    return EcdsaSigner("Test SGX PCK Certificate", 256, machine)


def build_tcb_level(
    status: str, sgx: int = 3, pcesvn: int = 11, tdx: Sequence[int] = (5, 0, 2)
) -> dict[str, Any]:
    """Build one level of an Intel TCB info document. The defaults exactly match `build_tdx_evidence`'s machines."""
    components = [{"svn": number} for number in (*tdx, *[0] * (16 - len(tdx)))]
    tcb = {"sgxtcbcomponents": [{"svn": sgx}] * 16, "pcesvn": pcesvn, "tdxtcbcomponents": components}
    return {"tcb": tcb, "tcbStatus": status}


def build_tdx_collateral(
    t: int,
    status: str = "UpToDate",
    *,
    module_status: str = "UpToDate",
    enclave_status: str = "UpToDate",
    revoked: Sequence[EcdsaSigner] = (),
    signer: EcdsaSigner = TCB_SIGNER,
    info: Mapping[str, Any] | None = None,
    identity: Mapping[str, Any] | None = None,
    bundle: bool = False,
) -> tuple[bytes, ...]:
    """Build Intel TDX collateral that is valid at time `t`.

    The collateral consists of the TCB info, the enclave identity, the issuer chain, and two revocation lists. If
    `bundle` is true, they are combined into one JSON document.
    """
    first, last = (
        f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%dT%H:%M:%SZ}"
        for timestamp in _compute_validity_period(t)
    )
    date_fields = {"issueDate": first, "nextUpdate": last, "tcbEvaluationDataNumber": 17}
    module = {"mrsigner": "00" * 48, "attributes": "00" * 8, "attributesMask": "FF" * 8}
    module_levels = [{"tcb": {"isvsvn": 5}, "tcbStatus": module_status}]
    platform = {
        "id": "TDX", "version": 3, **date_fields, "fmspc": "B0C06F000000", "pceId": "0000", "tdxModule": module,
        "tdxModuleIdentities": [{"id": "TDX_01", **module, "tcbLevels": module_levels}],
        "tcbLevels": [build_tcb_level(status)], **(info or {}),
    }  # fmt: skip
    enclave = {
        "id": "TD_QE", "version": 2, **date_fields, "miscselect": "00000000", "miscselectMask": "FFFFFFFF",
        "attributes": "11" + "00" * 15, "attributesMask": "FB" + "FF" * 7 + "00" * 8, "mrsigner": _ENCLAVE_SIGNER,
        "isvprodid": 2, "tcbLevels": [{"tcb": {"isvsvn": 4}, "tcbStatus": enclave_status}], **(identity or {}),
    }  # fmt: skip
    texts = [json.dumps(document, separators=(",", ":")) for document in (platform, enclave)]
    signatures = [signer.sign_raw(text.encode()).hex() for text in texts]
    chain = encode_pem(
        INTEL_ROOT.certify(TCB_SIGNER, LEAF_EXTENSIONS), INTEL_ROOT.certify(INTEL_ROOT, CA_EXTENSIONS)
    )
    lists = [
        issuer.build_revocation_list(revoked, _compute_validity_period(t))
        for issuer in (INTEL_ROOT, PCK_AUTHORITY)
    ]
    if bundle:
        joined = {"root_ca_crl": lists[0].hex(), "pck_crl": lists[1].hex()}
        for name, text, signature in zip(("tcb_info", "qe_identity"), texts, signatures, strict=True):
            joined |= {name: text, f"{name}_signature": signature, f"{name}_issuer_chain": chain.decode()}
        return (json.dumps(joined).encode(),)
    served = zip(("tcbInfo", "enclaveIdentity"), texts, signatures, strict=True)
    return (
        *(f'{{"{name}":{text},"signature":"{signature}"}}'.encode() for name, text, signature in served),
        chain,
        *lists,
    )


def build_event_log(events: Sequence[tuple[int, bytes]]) -> bytes:
    """Build a CCEL event log without padding. Each event is an RTMR index and a SHA-384 digest."""
    header = b"Spec ID Event03\0" + struct.pack("<I4BIHHB", 0, 0, 2, 0, 2, 1, 12, 48, 0)
    entries = [struct.pack("<IIIH48sI4x", index + 1, 13, 1, 12, digest, 4) for index, digest in events]
    return struct.pack("<II20xI", 1, 3, len(header)) + header + b"".join(entries)


def _build_pck_chain(machine: str) -> bytes:
    sgx = "1.2.840.113741.1.13.1"
    tcb = [
        encode_der_sequence(encode_der_oid(f"{sgx}.2.{n}"), encode_der_integer(3 if n < 17 else 11))
        for n in range(1, 18)
    ]
    fields = {
        "2": encode_der_sequence(*tcb),
        "3": encode_der(4, bytes(2)),
        "4": encode_der(4, bytes.fromhex("b0c06f000000")),
    }
    extension = encode_der_sequence(
        *(encode_der_sequence(encode_der_oid(f"{sgx}.{arc}"), value) for arc, value in fields.items())
    )
    above = (INTEL_ROOT.certify(authority, CA_EXTENSIONS) for authority in (PCK_AUTHORITY, INTEL_ROOT))
    return (
        encode_pem(
            PCK_AUTHORITY.certify(create_pck_signer(machine), {**LEAF_EXTENSIONS, sgx: extension}), *above
        )
        + b"\0"
    )


def build_tdx_evidence(  # noqa: PLR0913
    nonce: bytes,
    t: int,
    *,
    machine: str = "a",
    body_type: int | None = None,
    status: str = "UpToDate",
    mrtd: bytes = compute_fake_measurement("mrtd"),
    events: Sequence[tuple[int, bytes]] = BOOT_EVENTS,
    debug: bool = False,
    revoked: bool = False,
    signer: str | None = None,
    patch: Mapping[int, bytes] | None = None,
    enclave_patch: Mapping[int, bytes] | None = None,
) -> SyntheticEvidence:
    """Build an Intel TDX quote with its event log and collateral.

    The quote has version 4, or version 5 if `body_type` is 2, 3, or 4. `signer` is the name of the machine whose
    attestation key signs the quote. `patch` and `enclave_patch` overwrite bytes of the TD report and the enclave
    report.
    """
    registers = [bytes(48)] * 4
    for index, digest in events:
        registers[index] = sha384(registers[index] + digest).digest()
    body = bytearray({3: 648, 4: 885}.get(body_type or 2, 584))
    enclave = bytearray(384)
    parts = {
        0: bytes([5, 1, 2]),
        120: bytes([debug, 0, 0, 0x10]),
        136: mrtd,
        328: b"".join(registers),
        520: nonce,
    }
    bound = bytes(range(32))
    key = EcdsaSigner("attestation key", 256, signer or machine)
    binding = sha256(EcdsaSigner("attestation key", 256, machine).point + bound).digest()
    enclave_parts = {48: b"\x15", 128: bytes.fromhex(_ENCLAVE_SIGNER), 256: b"\2\0\4\0", 320: binding}
    for report, default_parts, overrides in ((body, parts, patch), (enclave, enclave_parts, enclave_patch)):
        for offset, part in (*default_parts.items(), *(overrides or {}).items()):
            report[offset : offset + len(part)] = part
    vendor = bytes.fromhex("939a7233f79c4ca9940a0db3957f0607")
    header = struct.pack("<HHI4x16s20x", 5 if body_type else 4, 2, 0x81, vendor)
    signed = header + (struct.pack("<HI", body_type, len(body)) if body_type else b"") + body
    chain = _build_pck_chain(machine)
    data = (
        bytes(enclave)
        + create_pck_signer(machine).sign_raw(bytes(enclave))
        + struct.pack("<H32sHI", 32, bound, 5, len(chain))
        + chain
    )
    rest = key.sign_raw(signed) + key.point + struct.pack("<HI", 6, len(data)) + data
    quoted = HardwareEvidence(
        report=signed + struct.pack("<I", len(rest)) + rest, event_log=build_event_log(events)
    )
    return _build_evidence(
        "tdx",
        quoted,
        build_tdx_collateral(t, status, revoked=[create_pck_signer(machine)] * revoked),
        INTEL_ROOT,
    )

"""A pure-Python TPM that verifies as hardware under a test root, and builders for TPM certificates.

The same arguments always produce the same bytes. Keys are derived from their names, so they provide no security. This
module doesn't import pytest.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from comity.protocol.decision_inputs.evidence import PCRS, Hardware, HardwareEvidence

START = datetime(1970, 1, 1, tzinfo=UTC)
END = datetime(2100, 1, 1, tzinfo=UTC)
ECDSA = ec.ECDSA(SHA256(), deterministic_signing=True)


def sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def add_length_prefix(data: bytes) -> bytes:
    return len(data).to_bytes(2) + data


@cache
def derive_private_key(name: str) -> ec.EllipticCurvePrivateKey:
    return ec.derive_private_key(int.from_bytes(sha256(name.encode())[:31]), ec.SECP256R1())


def derive_public_point(name: str) -> bytes:
    return (
        derive_private_key(name).public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)[1:]
    )


def _build_x509_name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common)])


def _encode_spki(key) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


@dataclass(frozen=True)
class ManufacturerRoot:
    """The test root CA of a TPM manufacturer.

    Use `certificate` as an endorsement, and `digest` to identify the root in `VerifierContext.roots`.
    """

    name: str = "Test root of TPMs"

    @property
    def digest(self) -> bytes:
        return sha256(_encode_spki(derive_private_key(self.name).public_key()))

    @property
    def certificate(self) -> bytes:
        authority = x509.BasicConstraints(ca=True, path_length=None)
        return self._issue_certificate(
            _build_x509_name(self.name), derive_private_key(self.name).public_key(), authority, END
        )

    def issue_endorsement_certificate(
        self, key, manufacturer: str = "IFX", model: str = "SLB9670", until: datetime = END
    ) -> bytes:
        """Return an endorsement certificate for `key`. `manufacturer` is the TCG vendor ID, such as IFX."""
        values = ("id:" + manufacturer.encode().ljust(4, b"\0").hex().upper(), model, "id:00070055")
        oids = (x509.ObjectIdentifier(f"2.23.133.2.{number}") for number in (1, 2, 3))
        tpm = x509.Name([x509.NameAttribute(oid, value) for oid, value in zip(oids, values, strict=True)])
        return self._issue_certificate(
            x509.Name([]), key, x509.SubjectAlternativeName([x509.DirectoryName(tpm)]), until
        )

    def build_revocation_list(self, *certificates: bytes) -> bytes:
        """Return a DER revocation list that revokes `certificates`."""
        serials = [x509.load_der_x509_certificate(der).serial_number for der in certificates]
        revoked = [x509.RevokedCertificateBuilder(serial, START, []).build() for serial in serials]
        builder = x509.CertificateRevocationListBuilder(_build_x509_name(self.name), START, END, [], revoked)
        return self._sign_deterministically(
            builder.sign(derive_private_key(self.name), SHA256()).tbs_certlist_bytes
        )

    def _issue_certificate(
        self, subject: x509.Name, key, extension: x509.ExtensionType, until: datetime
    ) -> bytes:
        serial = int.from_bytes(sha256(_encode_spki(key))[:8])
        builder = x509.CertificateBuilder(_build_x509_name(self.name), subject, key, serial, START, until)
        signed_certificate = builder.add_extension(extension, critical=True).sign(
            derive_private_key(self.name), SHA256()
        )
        return self._sign_deterministically(signed_certificate.tbs_certificate_bytes)

    def _sign_deterministically(self, content: bytes) -> bytes:
        """Sign DER content deterministically, because the signatures from the `cryptography` builders are random."""
        bits = b"\0" + derive_private_key(self.name).sign(content, ECDSA)
        body = content + bytes.fromhex("300a06082a8648ce3d040302") + bytes([3, len(bits)]) + bits
        return b"\x30" + (
            b"\x82" + add_length_prefix(body) if len(body) > 255 else bytes([0x81, len(body)]) + body
        )


ROOT = ManufacturerRoot()


@dataclass
class FakeTpm:
    """A software TPM that implements the attestation device interface.

    TPMs with different names have different keys. They have the same PCR values until a register is extended.
    """

    name: str = "tpm"
    manufacturer: str = "IFX"
    model: str = "SLB9670"
    firmware: int = 0x0007_0055_0011_CB00
    root: ManufacturerRoot = ROOT
    attributes: int = 0x50472
    hierarchy: int = 0x4000000B
    pcrs: dict[int, bytes] = field(
        default_factory=lambda: {n: sha256(bytes([n])) for n in PCRS} | {15: bytes(32)}
    )
    kind: Hardware = "tpm2"

    def extend(self, register: int, digest: bytes) -> None:
        self.pcrs[register] = sha256(self.pcrs[register] + digest)

    def get_identity(self) -> tuple[bytes, bytes]:
        certificate = self.root.issue_endorsement_certificate(
            derive_private_key(f"{self.name} ek").public_key(), self.manufacturer, self.model
        )
        point = derive_public_point(f"{self.name} ak")
        head = struct.pack(">HHI6H", 0x23, 0xB, self.attributes, 0, 0x10, 0x18, 0xB, 3, 0x10)
        return certificate, head + add_length_prefix(point[:32]) + add_length_prefix(point[32:])

    def generate_quote(self, nonce: bytes, wrapped: Sequence[bytes] = ()) -> HardwareEvidence:
        certificate, key = self.get_identity()
        name = b"\0\x0b" + sha256(key)
        registers = b"".join(self.pcrs[number] for number in sorted(self.pcrs))
        report = (
            b"\xffTCG\x80\x18"
            + add_length_prefix(b"\0\x0b" + sha256(self.hierarchy.to_bytes(4) + name))
            + add_length_prefix(nonce)
            + struct.pack(">QIIBQIHB", 1000, 1, 0, 1, self.firmware, 1, 0xB, 3)
            + sum(1 << number for number in self.pcrs).to_bytes(3, "little")
            + add_length_prefix(sha256(registers))
        )
        secrets = (self._unwrap_secret(name, wrapped_secret) for wrapped_secret in wrapped)
        return HardwareEvidence(
            report=report,
            certificates=(certificate,),
            signature=self.sign_report(report),
            key=key,
            registers=registers,
            secrets=tuple(secret for secret in secrets if secret is not None),
        )

    def sign_report(self, report: bytes) -> bytes:
        r, s = utils.decode_dss_signature(derive_private_key(f"{self.name} ak").sign(report, ECDSA))
        return b"\0\x18\0\x0b" + add_length_prefix(r.to_bytes(32)) + add_length_prefix(s.to_bytes(32))

    def _unwrap_secret(self, name: bytes, wrapped: bytes) -> bytes | None:
        proof = wrapped[4:36]
        ciphertext = wrapped[36:-70]
        x = wrapped[-66:-34]
        y = wrapped[-32:]
        try:
            other = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), b"\4" + x + y)
        except ValueError:
            return None
        shared = derive_private_key(f"{self.name} ek").exchange(ec.ECDH(), other)
        seed = sha256(b"\0\0\0\1" + shared + b"IDENTITY\0" + x + derive_public_point(f"{self.name} ek")[:32])
        integrity = hmac.digest(seed, b"\0\0\0\1INTEGRITY\0\0\0\1\0", "sha256")
        if proof != hmac.digest(integrity, ciphertext + name, "sha256"):
            return None
        storage = hmac.digest(seed, b"\0\0\0\1STORAGE\0" + name + b"\0\0\0\x80", "sha256")[:16]
        stream = Cipher(algorithms.AES(storage), modes.ECB()).encryptor().update(bytes(16) + ciphertext)  # noqa: S305
        return bytes(a ^ b for a, b in zip(ciphertext, stream, strict=False))[2:]

"""Implements TPM2_MakeCredential in software, wrapping a secret so that only one TPM and key can unwrap it.

Spec: docs/spec/tpm.md.
"""

from __future__ import annotations

import hmac
import os
from typing import Final

from comity.protocol.errors import DecodeError
from comity.protocol.serialization.identifiers import sha256

SECRET_BYTES_MAX: Final = 32
_RSA_BITS = 2048
_EXPONENT = 65_537
_SHA256: Final = b"\0\x0b"
_IDENTITY: Final = b"IDENTITY\0"


def wrap_secret_for_tpm(certificate: bytes, key: bytes, secret: bytes) -> bytes:
    """Wrap a secret so that only the TPM with the given endorsement certificate and attestation key can unwrap it.

    `key` is the attestation key's `TPMT_PUBLIC` structure.

    Returns:
        A `TPM2B_ID_OBJECT` followed by a `TPM2B_ENCRYPTED_SECRET`.

    Raises:
        `DecodeError`: if the certificate, the key, or the secret is unusable.
    """
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

    if key[2:4] != _SHA256 or not 0 < len(secret) <= SECRET_BYTES_MAX:
        raise DecodeError(
            f"a TPM challenge must be 1 to {SECRET_BYTES_MAX} bytes, and the key's name algorithm must be"
            " SHA-256 (this is the hash that the TPM uses to identify the key)"
        )
    try:
        seed, encrypted_seed = _generate_seed(certificate)
    except ValueError as error:
        raise DecodeError(
            "the endorsement certificate has no usable RSA-2048 or P-256 key (this is the manufacturer's"
            " certificate for the TPM)"
        ) from error
    name = _SHA256 + sha256(key)
    # CFB mode is built from single blocks, because its import path differs between versions of `cryptography`.
    blocks = Cipher(algorithms.AES(_derive_key(seed, b"STORAGE\0" + name, 16)), modes.ECB()).encryptor()  # noqa: S305
    plaintext = _prefix_with_length(secret)
    ciphertext = b""
    for at in range(0, len(plaintext), 16):
        stream = blocks.update(ciphertext[-16:] or bytes(16))
        ciphertext += bytes(a ^ b for a, b in zip(plaintext[at : at + 16], stream, strict=False))
    mac = hmac.digest(_derive_key(seed, b"INTEGRITY\0", 32), ciphertext + name, "sha256")
    return _prefix_with_length(_prefix_with_length(mac) + ciphertext) + _prefix_with_length(encrypted_seed)


def _generate_seed(certificate: bytes) -> tuple[bytes, bytes]:
    """Generate a seed, and return it with the bytes from which the TPM's endorsement key can recover it."""
    from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
    from cryptography.hazmat.primitives.hashes import SHA256

    from comity.attestation.evidence.certificates import parse_certificates
    from comity.attestation.evidence.signatures import EcKey, RsaKey

    key = next((parsed.key for parsed in parse_certificates(certificate)), None)
    if (
        isinstance(key, RsaKey)
        and key.modulus.bit_length() == _RSA_BITS
        and key.modulus & 1
        and key.exponent == _EXPONENT
    ):
        seed = os.urandom(32)
        scheme = padding.OAEP(padding.MGF1(SHA256()), SHA256(), _IDENTITY)
        return seed, rsa.RSAPublicNumbers(key.exponent, key.modulus).public_key().encrypt(seed, scheme)
    if isinstance(key, EcKey):
        ephemeral_key = ec.generate_private_key(ec.SECP256R1())
        shared = ephemeral_key.exchange(
            ec.ECDH(), ec.EllipticCurvePublicKey.from_encoded_point(ephemeral_key.curve, key.point)
        )
        point = ephemeral_key.public_key().public_numbers()
        x = point.x.to_bytes(32)
        y = point.y.to_bytes(32)
        return sha256(b"\0\0\0\1" + shared + _IDENTITY + x + key.point[1:33]), _prefix_with_length(
            x
        ) + _prefix_with_length(y)
    raise ValueError(key)


def _derive_key(seed: bytes, purpose: bytes, size: int) -> bytes:
    """Derive a key with KDFa from the TPM 2.0 Library specification, up to the size of one SHA-256 digest."""
    return hmac.digest(seed, b"\0\0\0\1" + purpose + (8 * size).to_bytes(4), "sha256")[:size]


def _prefix_with_length(data: bytes) -> bytes:
    return len(data).to_bytes(2) + data

"""Checks the ECDSA and RSA signatures in hardware evidence, and restricts the allowed curves and key sizes.

This is the only module in its package that calls `cryptography`, and it uses only the primitives.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, TypeAlias

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils

_HASHES: Final = {256: hashes.SHA256(), 384: hashes.SHA384(), 512: hashes.SHA512()}
_CURVES: Final = {256: ec.SECP256R1(), 384: ec.SECP384R1(), 521: ec.SECP521R1()}
_RSA_BITS: Final = range(2047, 4097)
_RSA_EXPONENTS: Final = range(3, 2**32, 2)


@dataclass(frozen=True, slots=True)
class EcKey:
    """A public key on the NIST curve of size `bits`. `point` is uncompressed: the byte 4, followed by x and y."""

    bits: int
    point: bytes

    def is_valid_signature(self, r: int, s: int, data: bytes, sha: int) -> bool:
        """Check an ECDSA signature over `data`. `sha` is the size of the SHA-2 hash in bits."""
        if self.point[:1] != b"\4" or max(r, s).bit_length() > self.bits:
            return False
        try:
            key = ec.EllipticCurvePublicKey.from_encoded_point(_CURVES[self.bits], self.point)
            key.verify(utils.encode_dss_signature(r, s), data, ec.ECDSA(_HASHES[sha]))
        except (InvalidSignature, ValueError, KeyError):
            return False
        return True


@dataclass(frozen=True, slots=True)
class RsaKey:
    modulus: int
    exponent: int = 65_537

    def is_valid_signature(self, signature: bytes, data: bytes, sha: int, salt: int | None = None) -> bool:
        """Check an RSA signature over `data`, using PSS if the `salt` length is given and PKCS #1 v1.5 otherwise."""
        bits = self.modulus.bit_length()
        if bits not in _RSA_BITS or self.exponent not in _RSA_EXPONENTS or not self.modulus & 1:
            return False
        if len(signature) != (bits + 7) // 8 or (salt or 0) > len(signature):
            return False
        try:
            scheme = padding.PKCS1v15() if salt is None else padding.PSS(padding.MGF1(_HASHES[sha]), salt)
            key = rsa.RSAPublicNumbers(self.exponent, self.modulus).public_key()
            key.verify(signature, data, scheme, _HASHES[sha])
        except (InvalidSignature, ValueError, KeyError):
            return False
        return True


EvidenceKey: TypeAlias = EcKey | RsaKey | None
"""A public key from hardware evidence. `None` represents a key of an unsupported algorithm, which verifies nothing."""


def is_valid_raw_ecdsa(key: EvidenceKey, signature: bytes, data: bytes, bits: int) -> bool:
    """Check an ECDSA signature that is encoded as big-endian `r` followed by `s`.

    `bits` is the size of both the curve and the hash.
    """
    if not isinstance(key, EcKey) or key.bits != bits or len(signature) != bits // 4:
        return False
    r = int.from_bytes(signature[: bits // 8])
    s = int.from_bytes(signature[bits // 8 :])
    return key.is_valid_signature(r, s, data, bits)

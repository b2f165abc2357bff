"""Validates Ed25519 and P-256 keys, signs records, and contains the only function that verifies signatures.

OpenSSL and libsodium disagree about crafted Ed25519 keys, and OpenSSL accepts a small-order key for which one signature
is valid for every message. All nodes therefore verify signatures with the same function and the same documented rules,
which are those of libsodium, called through PyNaCl (docs/spec/signatures.md). Keys are validated when they are
admitted.

An organization key can also be a P-256 key, because many key management services and devices don't support Ed25519.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final, Protocol

import nacl.bindings
import nacl.exceptions

from comity.protocol.bodies.governance import PublicKey
from comity.protocol.errors import ConfigError, VerificationError
from comity.protocol.serialization.envelope import (
    PAYLOAD_TYPE,
    Header,
    Signature,
    SignedRecord,
    assemble_record,
    encode_dsse_pae,
    encode_header,
)
from comity.protocol.serialization.identifiers import sha256

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey

ED25519: Final = "ed25519"
P256: Final = "p256"
SUITES: Final = frozenset({ED25519, P256})
"""The signature suites that this version can verify. Each signature specifies its suite, and each epoch lists the
suites that it accepts.
"""

_ED25519_KEY_BYTES: Final = 32
_SIGNATURE_BYTES: Final = 64
"""The size of a signature, which is the same in both suites."""
_P256_KEY_BYTES: Final = 33
_P256_SCALAR_BYTES: Final = 32
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_CACHED_KEYS_MAX: Final = 4_096
"""The number of keys whose validation result and ID are cached. Validating a key costs as much as a signature, and a
coalition has few keys.
"""
_KEY_ID_DOMAIN: Final = b"comity key v1\x00"


@lru_cache(maxsize=_CACHED_KEYS_MAX)
def compute_key_id(key: PublicKey) -> bytes:
    """Return a public key's ID: the SHA-256 of a domain separator, the suite, a zero byte, and the key."""
    return sha256(_KEY_ID_DOMAIN + key.suite.encode() + b"\x00" + key.value)


@lru_cache(maxsize=_CACHED_KEYS_MAX)
def find_key_problem(key: PublicKey) -> str | None:
    """Return the reason why a public key is not acceptable, or `None` if it is.

    An Ed25519 key must be the canonical encoding of a point in the prime-order group, other than the identity. A P-256
    key must be a compressed curve point, so that each key has exactly one encoding and one ID.
    """
    if key.suite not in SUITES:
        return f"unsupported signature suite {key.suite!r}"
    if key.suite == P256:
        if len(key.value) != _P256_KEY_BYTES:
            return f"a P-256 key must be {_P256_KEY_BYTES} bytes, got {len(key.value)}"
        return None if _load_p256_key(key.value) is not None else "the key is not a compressed P-256 point"
    if len(key.value) != _ED25519_KEY_BYTES:
        return f"an Ed25519 key must be {_ED25519_KEY_BYTES} bytes, got {len(key.value)}"
    if not nacl.bindings.crypto_core_ed25519_is_valid_point(key.value):
        return "the key is not a canonical point in the prime-order group"
    return None


def find_holder_key_problem(key: PublicKey) -> str | None:
    """Return the reason why a key is not acceptable for a node, a person, or an agent, or `None` if it is.

    These keys must be Ed25519. Other signature algorithms are allowed only for keys that an epoch lists. A member whose
    Comity release lacks an algorithm therefore finds out when it reads the epoch, and never disagrees with other
    members about whether a credential is valid.
    """
    if key.suite == P256:
        return "this key must be an Ed25519 key, because P-256 is supported only for organization keys"
    return find_key_problem(key)


def verify_signature(key: PublicKey, message: bytes, signature: bytes) -> bool:
    """Check whether `signature` is the key's signature over `message`. Never raises, even for untrusted input."""
    if find_key_problem(key) is not None or len(signature) != _SIGNATURE_BYTES:
        return False
    if key.suite == P256:
        return signature == normalize_to_low_s(signature) and _verify_ecdsa(key.value, message, signature)
    try:
        nacl.bindings.crypto_sign_open(signature + message, key.value)
    except (nacl.exceptions.BadSignatureError, nacl.exceptions.CryptoError):
        return False
    return True


def normalize_to_low_s(signature: bytes) -> bytes:
    """Return a P-256 signature `r || s` with `s` replaced by the smaller of `s` and `-s` modulo the curve order.

    ECDSA accepts both values, but Comity accepts only the smaller.
    """
    r = signature[:_P256_SCALAR_BYTES]
    s = int.from_bytes(signature[_P256_SCALAR_BYTES:])
    if len(signature) != _SIGNATURE_BYTES or not _P256_ORDER // 2 < s < _P256_ORDER:
        return signature
    return r + (_P256_ORDER - s).to_bytes(_P256_SCALAR_BYTES)


def _load_p256_key(value: bytes) -> EllipticCurvePublicKey | None:
    # Import lazily, because most coalitions have no P-256 key and the import would slow down every command.
    from cryptography.hazmat.primitives.asymmetric import ec

    try:
        return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), value)
    except ValueError:
        return None


def _verify_ecdsa(value: bytes, message: bytes, signature: bytes) -> bool:
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric import ec, utils
    from cryptography.hazmat.primitives.hashes import SHA256

    key = _load_p256_key(value)
    r = int.from_bytes(signature[:_P256_SCALAR_BYTES])
    s = int.from_bytes(signature[_P256_SCALAR_BYTES:])
    if key is None:
        return False
    try:
        key.verify(utils.encode_dss_signature(r, s), message, ec.ECDSA(SHA256()))
    except InvalidSignature:
        return False
    return True


class Signer(Protocol):
    """An object that can sign with a private key, which may be stored in a file, an agent, or a hardware token."""

    @property
    def public_key(self) -> PublicKey: ...

    @property
    def key_id(self) -> bytes: ...

    def sign(self, message: bytes) -> bytes: ...


class SigningKey:
    """An in-memory Ed25519 private key. The secret never appears in a repr, log, or error message."""

    __slots__ = ("_key_id", "_public", "_secret")

    def __init__(self, seed: bytes) -> None:
        if len(seed) != _ED25519_KEY_BYTES:
            raise ConfigError(f"An Ed25519 seed must be {_ED25519_KEY_BYTES} bytes, got {len(seed)}.")
        public, self._secret = nacl.bindings.crypto_sign_seed_keypair(seed)
        self._public = PublicKey(suite=ED25519, value=public)
        self._key_id = compute_key_id(self._public)

    @classmethod
    def from_seed(cls, seed: bytes) -> SigningKey:
        """Create a key from a 32-byte seed (RFC 8032, section 5.1.5)."""
        return cls(seed)

    @property
    def public_key(self) -> PublicKey:
        return self._public

    @property
    def key_id(self) -> bytes:
        return self._key_id

    def sign(self, message: bytes) -> bytes:
        """Return a deterministic 64-byte signature of `message` (RFC 8032, section 5.1.6)."""
        return nacl.bindings.crypto_sign(message, self._secret)[:_SIGNATURE_BYTES]

    def __repr__(self) -> str:
        return f"SigningKey({self._key_id.hex()[:16]})"


def sign_header(header_bytes: bytes, signer: Signer) -> Signature:
    """Sign the DSSE pre-authentication encoding of a record header."""
    message = encode_dsse_pae(PAYLOAD_TYPE, header_bytes)
    return Signature(key=signer.key_id, suite=signer.public_key.suite, value=signer.sign(message))


def sign_record(header: Header, body_bytes: bytes, signer: Signer) -> SignedRecord:
    """Sign a record using `signer`, whose key must be the one that the header specifies.

    Raises:
        `LocalProtocolError`, `DecodeError`: if the header or body is not in a format that this version writes.
    """
    header_bytes = encode_header(header)
    return assemble_record(header_bytes, body_bytes, (sign_header(header_bytes, signer),))


def add_signature(record: SignedRecord, signer: Signer) -> SignedRecord:
    """Return the record with `signer`'s signature added, or unchanged if it has a valid signature from that key.

    This is used for epochs, which have one signature per member.
    """
    message = encode_dsse_pae(PAYLOAD_TYPE, record.header_bytes)
    existing = (
        s.value for s in record.signatures if (s.key, s.suite) == (signer.key_id, signer.public_key.suite)
    )
    if any(verify_signature(signer.public_key, message, value) for value in existing):
        return record
    others = tuple(s for s in record.signatures if s.key != signer.key_id)
    signatures = tuple(sorted((*others, sign_header(record.header_bytes, signer))))
    return assemble_record(record.header_bytes, record.body_bytes, signatures)


def merge_signatures(left: SignedRecord, right: SignedRecord) -> SignedRecord:
    """Merge two copies of a record into one record that has the signatures of both.

    Raises:
        `VerificationError`: if `left` and `right` are not copies of the same record.
    """
    if left.id != right.id:
        raise VerificationError(
            "record_foreign", "cannot merge signatures from two different records", right.id
        )
    by_key = {s.key: s for s in (*left.signatures, *right.signatures)}
    return assemble_record(left.header_bytes, left.body_bytes, tuple(by_key[key] for key in sorted(by_key)))

"""Tests Ed25519 signing: verification always follows libsodium's rules, and keys are validated on admission."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

import nacl.bindings
import pytest
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from hypothesis import given
from hypothesis import strategies as st

from comity.attestation.authority.signing import (
    ED25519,
    SigningKey,
    add_signature,
    compute_key_id,
    find_key_problem,
    merge_signatures,
    sign_header,
    verify_signature,
)
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.errors import ConfigError, VerificationError
from comity.protocol.serialization.envelope import assemble_record, encode_dsse_pae
from sample_records import NORTH, SOUTH, build_sample_records, derive_sample_key, derive_sample_seed

ORDER = 2**252 + 27742317777372353535851937790883648493
FIELD = 2**255 - 19
IDENTITY = (1).to_bytes(32, "little")
TORSION = bytes.fromhex("c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a")
"""A point of order 8."""
SEED = bytes(range(32))
SIGNER = SigningKey.from_seed(SEED)
MESSAGE = b"admit this"


def build_public_key(value: bytes) -> PublicKey:
    return PublicKey(suite=ED25519, value=value)


def derive_scalar(seed: bytes) -> int:
    """The secret scalar of a seed (RFC 8032, section 5.1.5)."""
    part = bytearray(hashlib.sha512(seed).digest()[:32])
    part[0] &= 248
    part[31] = part[31] & 127 | 64
    return int.from_bytes(part, "little")


def craft_signature(
    point_r: bytes, nonce: int, key_bytes: bytes, secret: int, message: bytes = MESSAGE
) -> bytes:
    """A signature whose S fits the equation for these R and A, whatever R and A are."""
    challenge = int.from_bytes(hashlib.sha512(point_r + key_bytes + message).digest(), "little")
    return point_r + ((nonce + challenge * secret) % ORDER).to_bytes(32, "little")


def multiply_base_point(scalar: int) -> bytes:
    return nacl.bindings.crypto_scalarmult_ed25519_base_noclamp(scalar.to_bytes(32, "little"))


def is_accepted_by_openssl(key_bytes: bytes, signature: bytes, message: bytes = MESSAGE) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(key_bytes).verify(signature, message)
    except InvalidSignature:
        return False
    return True


# The rule


def test_verification_matches_wycheproof_vectors(vectors: Path) -> None:
    suite: dict[str, Any] = json.loads(
        (vectors / "ed25519" / "wycheproof_ed25519_test.json").read_text(encoding="utf-8")
    )
    failed_cases: list[int] = []
    case_count = 0
    for group in suite["testGroups"]:
        public_key = build_public_key(bytes.fromhex(group["publicKey"]["pk"]))
        for case in group["tests"]:
            case_count += 1
            is_valid = verify_signature(public_key, bytes.fromhex(case["msg"]), bytes.fromhex(case["sig"]))
            if is_valid != (case["result"] == "valid"):
                failed_cases.append(case["tcId"])
    assert failed_cases == []
    assert case_count == suite["numberOfTests"] == 151


@pytest.mark.slow
@given(st.binary(min_size=32, max_size=32), st.binary(max_size=200))
def test_signature_is_deterministic_and_also_verifies_with_openssl(seed: bytes, message: bytes) -> None:
    signer = SigningKey.from_seed(seed)
    signature = signer.sign(message)
    assert verify_signature(signer.public_key, message, signature)
    assert is_accepted_by_openssl(signer.public_key.value, signature, message)
    assert signer.sign(message) == signature


@given(at=st.integers(0, 63), bit=st.integers(0, 7), in_message=st.booleans())
def test_bit_flip_in_signature_or_message_fails_verification(at: int, bit: int, *, in_message: bool) -> None:
    message = bytearray(64)
    signature = bytearray(SIGNER.sign(bytes(64)))
    (message if in_message else signature)[at] ^= 1 << bit
    assert not verify_signature(SIGNER.public_key, bytes(message), bytes(signature))


def test_rejects_s_above_group_order() -> None:
    signature = SIGNER.sign(MESSAGE)
    more = int.from_bytes(signature[32:], "little") + ORDER
    assert not verify_signature(SIGNER.public_key, MESSAGE, signature[:32] + more.to_bytes(32, "little"))


def test_rejects_r_with_small_order_component() -> None:
    """The equation holds only when it is multiplied by the cofactor; this rule does not multiply."""
    point = multiply_base_point(12345)
    assert verify_signature(
        SIGNER.public_key,
        MESSAGE,
        craft_signature(point, 12345, SIGNER.public_key.value, derive_scalar(SEED)),
    )
    moved = nacl.bindings.crypto_core_ed25519_add(point, TORSION)
    signature = craft_signature(moved, 12345, SIGNER.public_key.value, derive_scalar(SEED))
    assert not verify_signature(SIGNER.public_key, MESSAGE, signature)


def test_rejects_small_order_r_that_openssl_accepts() -> None:
    signature = craft_signature(IDENTITY, 0, SIGNER.public_key.value, derive_scalar(SEED))
    assert is_accepted_by_openssl(SIGNER.public_key.value, signature)
    assert not verify_signature(SIGNER.public_key, MESSAGE, signature)


@pytest.mark.parametrize("length", [0, 1, 32, 63, 65, 4_096])
def test_signature_must_be_64_bytes(length: int) -> None:
    assert not verify_signature(SIGNER.public_key, MESSAGE, (SIGNER.sign(MESSAGE) * 64)[:length])


# Keys


def test_rejects_identity_key_that_openssl_accepts() -> None:
    """The trap: under the identity as key, OpenSSL accepts one signature for every message."""
    signature = craft_signature(multiply_base_point(7), 7, IDENTITY, 0)
    for message in (b"", MESSAGE, b"anything else"):
        assert is_accepted_by_openssl(IDENTITY, signature, message)
        assert not verify_signature(build_public_key(IDENTITY), message, signature)
    assert find_key_problem(build_public_key(IDENTITY)) is not None


def list_small_order_keys() -> list[bytes]:
    """All eight points of small order, and their spellings that are not canonical."""
    points = {IDENTITY}
    point = TORSION
    for _ in range(7):
        points.add(point)
        point = nacl.bindings.crypto_core_ed25519_add(point, TORSION)
    assert len(points) == 8
    spellings = set(points)
    for canonical in points:
        y = int.from_bytes(canonical, "little") & (1 << 255) - 1
        sign = canonical[31] & 0x80
        for other in (y, y + FIELD):
            if other < 1 << 255:
                for sign_byte in (sign, sign ^ 0x80):
                    data = bytearray(other.to_bytes(32, "little"))
                    data[31] |= sign_byte
                    spellings.add(bytes(data))
    return sorted(spellings)


@pytest.mark.parametrize(
    "value", list_small_order_keys(), ids=lambda value: value.hex()[:8] + value.hex()[-4:]
)
def test_rejects_small_order_key(value: bytes) -> None:
    assert find_key_problem(build_public_key(value)) is not None
    assert not verify_signature(
        build_public_key(value), MESSAGE, craft_signature(multiply_base_point(7), 7, value, 0)
    )


def test_rejects_key_with_small_order_component() -> None:
    mixed_order_key = nacl.bindings.crypto_core_ed25519_add(SIGNER.public_key.value, TORSION)
    assert find_key_problem(build_public_key(mixed_order_key)) is not None


@pytest.mark.parametrize("y", [FIELD, FIELD + 3, FIELD + 18, 2**255 - 1])
def test_rejects_non_canonical_key_encoding(y: int) -> None:
    for sign in (0, 1 << 255):
        assert find_key_problem(build_public_key((y | sign).to_bytes(32, "little"))) is not None


def test_rejects_key_that_is_not_on_curve() -> None:
    assert find_key_problem(build_public_key((2).to_bytes(32, "little"))) is not None


@pytest.mark.parametrize("length", [0, 31, 33, 64])
def test_key_must_be_32_bytes(length: int) -> None:
    assert "32 bytes" in (find_key_problem(build_public_key(b"\x01" * length)) or "")


def test_rejects_key_with_unknown_suite() -> None:
    valid_key = SIGNER.public_key.value
    assert find_key_problem(PublicKey(suite="ed25519ph", value=valid_key)) is not None
    assert not verify_signature(
        PublicKey(suite="ml-dsa-65", value=valid_key), MESSAGE, SigningKey(SEED).sign(MESSAGE)
    )


@pytest.mark.parametrize("name", [NORTH, SOUTH, "anybody"])
def test_accepts_valid_key(name: str) -> None:
    assert find_key_problem(derive_sample_key(name).public_key) is None


def test_key_id_hashes_suite_and_key_bytes() -> None:
    public_key = SIGNER.public_key
    assert (
        compute_key_id(public_key) == hashlib.sha256(b"comity key v1\0ed25519\0" + public_key.value).digest()
    )
    # The zero byte keeps suite and key apart.
    assert compute_key_id(PublicKey("a", b"b" * 4)) != compute_key_id(PublicKey("ab", b"b" * 3))


def test_seed_is_not_exposed_in_repr_or_errors() -> None:
    for text in (repr(SIGNER), str(SIGNER), f"{SIGNER}"):
        assert SEED.hex() not in text
        assert SEED.hex()[:16] not in text
    with pytest.raises(ConfigError) as caught:
        SigningKey.from_seed(SEED[:31])
    assert SEED.hex()[:16] not in str(caught.value)


# Records


def test_record_signature_covers_pre_authentication_encoding() -> None:
    vote = build_sample_records()["vote"]
    signer = SigningKey.from_seed(derive_sample_seed(f"{NORTH}/node/n1"))
    signed = encode_dsse_pae("application/vnd.comity.record.v1+msgpack", vote.header_bytes)
    assert vote.signatures[0].value == signer.sign(signed)
    assert sign_header(vote.header_bytes, signer) == vote.signatures[0]
    assert not verify_signature(signer.public_key, vote.header_bytes, vote.signatures[0].value)


def test_added_signatures_are_deduplicated_and_sorted() -> None:
    genesis = build_sample_records()["epoch"]
    singly_signed_record = assemble_record(genesis.header_bytes, genesis.body_bytes, genesis.signatures[:1])
    signed_by_member = {
        name: add_signature(singly_signed_record, derive_sample_key(name)) for name in (NORTH, SOUTH)
    }
    assert sorted(len(record.signatures) for record in signed_by_member.values()) == [1, 2]
    assert add_signature(genesis, derive_sample_key(SOUTH)) == genesis
    third = add_signature(genesis, derive_sample_key("third"))
    assert [s.key for s in third.signatures] == sorted(
        derive_sample_key(n).key_id for n in (NORTH, SOUTH, "third")
    )


def test_signatures_merge_only_between_copies_of_same_record() -> None:
    genesis = build_sample_records()["epoch"]
    partial_records = [
        assemble_record(genesis.header_bytes, genesis.body_bytes, (s,)) for s in genesis.signatures
    ]
    assert merge_signatures(*partial_records) == merge_signatures(*partial_records[::-1]) == genesis
    with pytest.raises(VerificationError, match="record_foreign"):
        merge_signatures(genesis, build_sample_records()["vote"])

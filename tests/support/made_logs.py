"""Logs without a node: the recursive definitions of RFC 9162, section 2.1, and checkpoints under a test key."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256
from random import Random

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.signing import SigningKey
from comity.attestation.logs.notes import Checkpoint, sign_note
from comity.attestation.logs.origins import SignedCheckpoint, build_log_origin
from comity.attestation.logs.tree import RangeHasher
from comity.protocol.bodies.governance import NodeCertificate

MEMBER = "north.example"
COALITION = sha256(b"coalition").digest()
KEY, OTHER_KEY = (SigningKey.from_seed(sha256(name).digest()) for name in (b"north", b"south"))
ORIGIN = build_log_origin(MEMBER, COALITION, KEY.public_key)


def ids(count: int, seed: int = 0) -> list[bytes]:
    chance = Random(seed)
    return [chance.randbytes(32) for _ in range(count)]


def _split(size: int) -> int:
    power = 1
    while power * 2 < size:
        power *= 2
    return power


def rfc_root(leaves: Sequence[bytes]) -> bytes:
    if len(leaves) < 2:
        return sha256(b"".join(b"\x00" + each for each in leaves)).digest()
    k = _split(len(leaves))
    return sha256(b"\x01" + rfc_root(leaves[:k]) + rfc_root(leaves[k:])).digest()


def rfc_path(index: int, leaves: Sequence[bytes]) -> list[bytes]:
    if len(leaves) == 1:
        return []
    k = _split(len(leaves))
    if index < k:
        return [*rfc_path(index, leaves[:k]), rfc_root(leaves[k:])]
    return [*rfc_path(index - k, leaves[k:]), rfc_root(leaves[:k])]


def rfc_proof(old: int, leaves: Sequence[bytes], *, is_known: bool = True) -> list[bytes]:
    if old == len(leaves):
        return [] if is_known else [rfc_root(leaves)]
    k = _split(len(leaves))
    if old <= k:
        return [*rfc_proof(old, leaves[:k], is_known=is_known), rfc_root(leaves[k:])]
    return [*rfc_proof(old - k, leaves[k:], is_known=False), rfc_root(leaves[:k])]


def hashes_of(leaves: Sequence[bytes]) -> RangeHasher:
    return lambda first, end: rfc_root(leaves[first:end])


def flipped(data: bytes, at: int = 0) -> bytes:
    changed = bytearray(data)
    changed[at] ^= 1
    return bytes(changed)


def wrong_proofs(proof: Sequence[bytes]) -> list[list[bytes]]:
    """The proof with one hash changed, left out, repeated or added."""
    wrong = [[*proof, bytes(32)], [bytes(32), *proof]]
    for at, digest in enumerate(proof):
        wrong += (
            [*proof[:at], *other, *proof[at + 1 :]] for other in ([flipped(digest)], [], [digest, digest])
        )
    return wrong


def certificate(key: SigningKey = KEY, member: str = MEMBER) -> NodeCertificate:
    return NodeCertificate(NO_SALT, f"spiffe://{member}/node/n1", key.public_key, bytes(32), 1, 2)


def signed(size: int, root: bytes, origin: str = ORIGIN, key: SigningKey = KEY) -> SignedCheckpoint:
    checkpoint = Checkpoint(origin, size, root)
    return SignedCheckpoint(checkpoint, sign_note(str(checkpoint), origin, key), certificate(key))

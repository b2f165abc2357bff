"""A reference Merkle tree (RFC 9162, section 2.1) and signed checkpoints, for testing logs without a node."""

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


def generate_record_ids(count: int, seed: int = 0) -> list[bytes]:
    rng = Random(seed)
    return [rng.randbytes(32) for _ in range(count)]


def _compute_split_point(size: int) -> int:
    power = 1
    while power * 2 < size:
        power *= 2
    return power


def compute_rfc_root(leaves: Sequence[bytes]) -> bytes:
    if len(leaves) < 2:
        return sha256(b"".join(b"\x00" + leaf for leaf in leaves)).digest()
    k = _compute_split_point(len(leaves))
    return sha256(b"\x01" + compute_rfc_root(leaves[:k]) + compute_rfc_root(leaves[k:])).digest()


def compute_rfc_inclusion_proof(index: int, leaves: Sequence[bytes]) -> list[bytes]:
    if len(leaves) == 1:
        return []
    k = _compute_split_point(len(leaves))
    if index < k:
        return [*compute_rfc_inclusion_proof(index, leaves[:k]), compute_rfc_root(leaves[k:])]
    return [*compute_rfc_inclusion_proof(index - k, leaves[k:]), compute_rfc_root(leaves[:k])]


def compute_rfc_consistency_proof(old: int, leaves: Sequence[bytes], *, is_known: bool = True) -> list[bytes]:
    if old == len(leaves):
        return [] if is_known else [compute_rfc_root(leaves)]
    k = _compute_split_point(len(leaves))
    if old <= k:
        return [
            *compute_rfc_consistency_proof(old, leaves[:k], is_known=is_known),
            compute_rfc_root(leaves[k:]),
        ]
    return [*compute_rfc_consistency_proof(old - k, leaves[k:], is_known=False), compute_rfc_root(leaves[:k])]


def make_subtree_hasher(leaves: Sequence[bytes]) -> RangeHasher:
    return lambda first, end: compute_rfc_root(leaves[first:end])


def flip_bit(data: bytes, index: int = 0) -> bytes:
    changed = bytearray(data)
    changed[index] ^= 1
    return bytes(changed)


def build_corrupted_proofs(proof: Sequence[bytes]) -> list[list[bytes]]:
    """Return variants of `proof` in which one hash is changed, omitted, repeated, or added."""
    corrupted_proofs = [[*proof, bytes(32)], [bytes(32), *proof]]
    for index, digest in enumerate(proof):
        corrupted_proofs += (
            [*proof[:index], *other, *proof[index + 1 :]]
            for other in ([flip_bit(digest)], [], [digest, digest])
        )
    return corrupted_proofs


def build_node_certificate(key: SigningKey = KEY, member: str = MEMBER) -> NodeCertificate:
    return NodeCertificate(NO_SALT, f"spiffe://{member}/node/n1", key.public_key, bytes(32), 1, 2)


def build_signed_checkpoint(
    size: int, root: bytes, origin: str = ORIGIN, key: SigningKey = KEY
) -> SignedCheckpoint:
    checkpoint = Checkpoint(origin, size, root)
    return SignedCheckpoint(checkpoint, sign_note(str(checkpoint), origin, key), build_node_certificate(key))

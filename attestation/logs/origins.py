"""Builds the name (origin) of a node's log and its keys, and verifies that a log's own node signed a checkpoint.

Spec: docs/spec/logs.md section 2.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from comity.attestation.authority.signing import compute_key_id
from comity.attestation.logs.notes import (
    COSIGNATURE_KEY_TYPE,
    SIGNATURE_KEY_TYPE,
    Checkpoint,
    SignedNote,
    Verifier,
    parse_checkpoint,
    parse_note,
)
from comity.protocol.bodies.governance import NodeCertificate, PublicKey
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.identifiers import get_member_id

_MEMBER_CHARS: Final = 170
"""The maximum length of a member's name in a log's name (origin), so that the origin fits in a record parameter."""
_ID_HEX_DIGITS: Final = 32
"""The number of hex digits of each ID in a log's name (origin). With only 16, a coalition's creator could draft two
coalitions in which one key has the same log name.
"""
_ORIGIN: Final = re.compile(
    rf"([^/]+)/log/([0-9a-f]{{{_ID_HEX_DIGITS}}})/([0-9a-f]{{{_ID_HEX_DIGITS}}})(?:/[0-9]{{1,12}})?"
)


def build_log_origin(member: str, coalition: bytes, key: PublicKey, reset_at: int = 0) -> str:
    """Return the name (origin) of a node's log, which is specific to the coalition and the node's key.

    Args:
        reset_at: the time at which the node restarted after losing its store, or 0 if it never did. Such a node can't
            continue its earlier log, so it needs a new name.
    """
    origin = (
        f"{member[:_MEMBER_CHARS]}/log/{coalition.hex()[:_ID_HEX_DIGITS]}/"
        f"{compute_key_id(key).hex()[:_ID_HEX_DIGITS]}"
    )
    return f"{origin}/{reset_at}" if reset_at else origin


def is_origin_in_coalition(origin: str, coalition: bytes) -> bool:
    """Check whether the log name `origin` belongs to `coalition`."""
    match = _ORIGIN.fullmatch(origin)
    return match is not None and match[2] == coalition.hex()[:_ID_HEX_DIGITS]


def build_cosigner_verifier(node: str, key: PublicKey) -> Verifier:
    """Return the named public key for verifying a node's cosignatures on checkpoints.

    A node also cosigns its own checkpoints, in order to timestamp them.
    """
    return Verifier(node.removeprefix("spiffe://"), COSIGNATURE_KEY_TYPE, key)


@dataclass(frozen=True, slots=True)
class SignedCheckpoint:
    """A checkpoint with a valid signature from the node that owns the log.

    `note` is the checkpoint's signed text. It contains only that node's signature, without any cosignatures.
    """

    checkpoint: Checkpoint
    note: SignedNote
    certificate: NodeCertificate


def verify_checkpoint(data: bytes, certificates: Iterable[NodeCertificate]) -> SignedCheckpoint | None:
    """Parse a signed note and return its checkpoint, or `None` unless the log's own node signed it.

    The signing key must be the key that the log's name (origin) identifies, and must appear in `certificates`.
    """
    try:
        note = parse_note(data)
        checkpoint = parse_checkpoint(note)
    except DecodeError:
        return None
    origin_match = _ORIGIN.fullmatch(checkpoint.origin)
    if origin_match is None or note.text != str(checkpoint) or not checkpoint.size:
        return None
    for certificate in certificates:
        signer = (
            get_member_id(certificate.node)[:_MEMBER_CHARS],
            compute_key_id(certificate.key).hex()[:_ID_HEX_DIGITS],
        )
        if signer == (origin_match[1], origin_match[3]):
            verifier = Verifier(checkpoint.origin, SIGNATURE_KEY_TYPE, certificate.key)
            own_note = SignedNote(
                note.text, tuple(line for line in note.lines if line.matches_verifier(verifier))[:1]
            )
            if own_note.is_signed_by(verifier):
                return SignedCheckpoint(checkpoint, own_note, certificate)
    return None

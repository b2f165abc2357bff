"""Schemas for accountability records: checkpoints, cosignatures, proofs of misbehavior, and erasures.

Spec: docs/spec/accountability.md.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from comity.protocol.limits import RECORD_BYTES_MAX, SIGNED_NOTE_BYTES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import Code, Digest, Natural, Salt, ShortText


class Checkpoint(CanonicalStruct, frozen=True):
    """A node's statement of the size and Merkle root of one of its logs (RFC 9162, section 2.1).

    `signature` is the node key's signature over the checkpoint's text in the C2SP tlog-checkpoint format, so tools that
    support that format can verify the checkpoint without this record.
    """

    salt: Salt
    log: Literal["execution", "governance"]
    origin: ShortText
    size: Natural
    root: Digest
    signature: Annotated[bytes, msgspec.Meta(min_length=64, max_length=SIGNED_NOTE_BYTES_MAX)]
    critical: tuple[ShortText, ...] = ()


class Cosignature(CanonicalStruct, frozen=True):
    """A witness node's confirmation that a log was only appended to, up to a given checkpoint.

    The header's subject identifies the checkpoint. `signature` is a C2SP cosignature/v1 signature over the checkpoint's
    text, and its timestamp is the header's `at`.
    """

    salt: Salt
    checkpoint: Digest
    signature: Annotated[bytes, msgspec.Meta(min_length=64, max_length=SIGNED_NOTE_BYTES_MAX)]
    critical: tuple[ShortText, ...] = ()


class MisbehaviorProof(CanonicalStruct, frozen=True):
    """Proof that an author contradicted itself, consisting of two complete records that can't both be honest.

    `rule` is `two_votes`, `two_asks`, or `two_actuations`. A verifier doesn't need to trust whoever submitted the
    proof.
    """

    salt: Salt
    rule: Code
    records: Annotated[
        tuple[Annotated[bytes, msgspec.Meta(max_length=RECORD_BYTES_MAX)], ...],
        msgspec.Meta(min_length=2, max_length=2),
    ]
    critical: tuple[ShortText, ...] = ()


class ErasureRecord(CanonicalStruct, frozen=True):
    """A statement that another record's body was erased, and why. The header's subject identifies that record."""

    salt: Salt
    ground: Code
    critical: tuple[ShortText, ...] = ()

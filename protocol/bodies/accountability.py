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

    The `subject` field of the record's header identifies the checkpoint. `signature` signs the checkpoint's text in the
    C2SP cosignature/v1 format, with the header's `at` field as the timestamp.
    """

    salt: Salt
    checkpoint: Digest
    signature: Annotated[bytes, msgspec.Meta(min_length=64, max_length=SIGNED_NOTE_BYTES_MAX)]
    critical: tuple[ShortText, ...] = ()


class MisbehaviorProof(CanonicalStruct, frozen=True):
    """Proof that an author contradicted itself, consisting of two complete records that can't both be honest.

    `rule` says what the records are: votes (`two_votes`), vote requests (`two_asks`), or materialization records
    (`two_actuations`). A verifier can check the records directly, without trusting whoever submitted the proof.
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

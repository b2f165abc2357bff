"""Deletion records, in which a writer states that it deleted a version's files, or searched and found none.

A deletion record has the outcome `withdrawn` in its header, which makes every member fetch it, as with a revocation.
However, it never affects a vote, because its header doesn't refer to the version by record ID.

Spec: docs/spec/lineage.md section 5.1.
"""

from __future__ import annotations

from typing import Final

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import Observation
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord, filter_by_body_type

DELETED: Final = "deleted"
EXCHANGE = "exchange"
STORE = "store"
"""The locations of a version's files: the copies for partners, and the writer's own store."""


def compute_deletion_subject(version: bytes) -> bytes:
    return sha256(DELETED.encode() + version)


def sign_deletion_record(
    identity: SigningIdentity, version: bytes, location: str, files: int, at: int
) -> SignedRecord:
    """Sign a record stating that `files` files of a version were deleted from `location`, and that none remain."""
    body = Observation(
        NO_SALT, DELETED, parameters={"files": files, "place": location, "version": version.hex()}
    )
    return identity.create_record(
        "observation", body, at, subject=(compute_deletion_subject(version),), outcome="withdrawn"
    )


def list_deletion_records(
    record_set: RecordSet, version: bytes, writer: str, location: str
) -> list[VerifiedRecord[Observation]]:
    """Return the records stating that a version's files were deleted from `location`.

    Only records from the writer's node are included, because only that node can have observed the deletion.
    """
    observations = filter_by_body_type(
        Observation, record_set.list_adverse_records({compute_deletion_subject(version)})
    )
    expected = (writer, "node", DELETED, location)
    return [
        r
        for r in observations
        if (r.member, r.role, r.body.claim, r.body.parameters.get("place")) == expected
    ]

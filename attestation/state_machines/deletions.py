"""The record by which a writer says that it has deleted the files of a version, or has looked and found none.

It is adverse by its outcome, so every member pulls it. Its subject is not the version, so no judgement reads it.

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
EXCHANGE, STORE = "exchange", "store"
"""The places: the copies for partners, and the writer's own files."""


def compute_deletion_subject(version: bytes) -> bytes:
    return sha256(DELETED.encode() + version)


def sign_deletion_record(
    identity: SigningIdentity, version: bytes, location: str, files: int, at: int
) -> SignedRecord:
    """Sign that some files of a version were deleted in a place, and that none was left there."""
    body = Observation(
        NO_SALT, DELETED, parameters={"files": files, "place": location, "version": version.hex()}
    )
    return identity.create_record(
        "observation", body, at, subject=(compute_deletion_subject(version),), outcome="withdrawn"
    )


def list_deletion_records(
    record_set: RecordSet, version: bytes, writer: str, location: str
) -> list[VerifiedRecord[Observation]]:
    """The deletions of a version in a place. Only the node of its writer can have seen them."""
    observations = filter_by_body_type(
        Observation, record_set.list_adverse_records({compute_deletion_subject(version)})
    )
    expected = (writer, "node", DELETED, location)
    return [
        r
        for r in observations
        if (r.member, r.role, r.body.claim, r.body.parameters.get("place")) == expected
    ]

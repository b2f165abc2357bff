"""Defines the observation in which a node passes on an export job's report that it uploaded a version's file.

Other members can fetch any record, so the observation contains only a salted digest of the report. The node stores the
report itself, and discloses it to its own organization, such as in audit reports.

Spec: docs/spec/execution.md section 3.3.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, Final

import msgspec

from comity.protocol.bodies.execution import MaterializationRecord, Observation
from comity.protocol.bodies.workloads import VerifiedRecordLike
from comity.protocol.errors import DecodeError
from comity.protocol.limits import STRING_BYTES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, decode, encode
from comity.protocol.serialization.identifiers import Digest, Natural, Salt, sha256

DELIVERY_CLAIM: Final = "delivery_reported"
LOCATION_CHARS_MAX: Final = 4_096
"""The maximum length of a source or destination. It fits a 1,024-byte S3 key even if every byte is percent-encoded."""
FINGERPRINT_PATTERN: Final = r"\A(?:[0-9A-F]{40}|[0-9A-F]{64})\Z"
"""Matches an OpenPGP key's fingerprint, which has 64 digits since version 5 of the key format."""
_DOMAIN_V1: Final = b"comity delivery v1"
_DOMAIN_V2: Final = b"comity delivery v2"


class Delivery(CanonicalStruct, frozen=True):
    """An export job's report of where it uploaded a file, with the digest and size of the uploaded bytes.

    The node adds the key and name of the recipient at that destination, if the file had one. The details have
    version 2 if the job reported that it encrypted the file, or sent it within a ZIP file. The destination, digest, and
    size are then those of the encrypted file or the ZIP file.
    """

    salt: Salt
    destination: Annotated[str, msgspec.Meta(min_length=1, max_length=LOCATION_CHARS_MAX)]
    sha256: Digest
    size: Natural
    recipient: str = ""
    recipient_name: str = ""
    key_fingerprint: Annotated[str, msgspec.Meta(pattern=FINGERPRINT_PATTERN)] = ""
    name_in_zip: Annotated[str, msgspec.Meta(max_length=LOCATION_CHARS_MAX)] = ""

    def compute_digest(self) -> bytes:
        """Compute the digest that the observation has in `shown`."""
        domain = _DOMAIN_V2 if self.key_fingerprint or self.name_in_zip else _DOMAIN_V1
        return sha256(domain + encode(self))


def is_delivery_observation(
    version: VerifiedRecordLike, record: VerifiedRecordLike, claims: Collection[str] = (DELIVERY_CLAIM,)
) -> bool:
    """Check whether `record` makes one of `claims` about a committed version, and comes from the version's writer.

    The node may have renewed its key since it signed the version, so the two authorities can differ. The caller must
    check that the record's authority is a node certificate and not a person's credential.
    """
    if not isinstance(version.body, MaterializationRecord) or version.header.outcome != "promoted":
        return False
    if not isinstance(record.body, Observation) or record.body.claim not in claims:
        return False
    header = record.header
    return (header.member, header.outcome, header.subject) == (
        version.header.member,
        "observed",
        (version.id,),
    )


def read_delivery(version: VerifiedRecordLike, record: VerifiedRecordLike, details: bytes) -> Delivery | None:
    """Return the delivery that `record` reports about a version, given the encoded `Delivery` as `details`.

    The result is `None` if `is_delivery_observation` rejects the record, or if `details` isn't what the node signed.
    """
    if not isinstance(record.body, Observation) or not is_delivery_observation(version, record):
        return None
    try:
        delivery = decode(details, Delivery, STRING_BYTES_MAX)
    except DecodeError:
        return None
    return delivery if delivery.compute_digest() == record.body.shown else None

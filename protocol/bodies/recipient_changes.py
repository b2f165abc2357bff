"""Defines the observation in which a node states that a member became, or ceased to be, a recipient of a share.

Any member that knows a record's ID can fetch it, so the observation contains only a salted digest of the change. The
node stores the change itself, and discloses it to its own organization, such as in audit reports.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

from comity.protocol.bodies.execution import Observation
from comity.protocol.errors import DecodeError
from comity.protocol.limits import STRING_BYTES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, decode, encode
from comity.protocol.serialization.identifiers import AssetId, MemberId, Salt, sha256

RECIPIENT_CLAIM: Final = "recipient_changed"
RECIPIENT_SUBJECT: Final = sha256(b"comity share recipients")
"""The only subject of the observation. It is the same for all assets, so that the header names none of them."""
_DOMAIN: Final = b"comity recipient change v1"

ChangeKind: TypeAlias = Literal["added", "removed", "found_present", "found_absent"]
"""`added` and `removed` are signed before they take effect. The other two state that the node found a member to be a
recipient, or not to be one, although its log didn't say so. The time of such a change is unknown."""


class RecipientChange(CanonicalStruct, frozen=True):
    """A change to one recipient of one share. `is_for_all` is true if the operator's request named no recipients."""

    salt: Salt
    asset: AssetId
    to: MemberId
    change: ChangeKind
    is_for_all: bool = False

    @property
    def gives_access(self) -> bool:
        return self.change in ("added", "found_present")

    def compute_digest(self) -> bytes:
        """Compute the digest that the observation has in `shown`."""
        return sha256(_DOMAIN + encode(self))


def decode_recipient_change(details: bytes) -> RecipientChange | None:
    try:
        return decode(details, RecipientChange, STRING_BYTES_MAX)
    except DecodeError:
        return None


def read_recipient_change(observation: Observation, details: bytes) -> RecipientChange | None:
    """Decode `details`, or return `None` if it isn't the change whose digest the observation contains."""
    change = decode_recipient_change(details)
    return change if change is not None and change.compute_digest() == observation.shown else None

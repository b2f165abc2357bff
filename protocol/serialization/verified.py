"""The type of verified records. It is separate, so that nobody can pass an unverified record instead.

Only `comity.attestation.authority.verification` constructs it. A test checks the source of every other module for this.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, TypeAlias, TypeGuard

from comity.protocol.bodies.execution import Permit, Refusal
from comity.protocol.errors import LocalProtocolError
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.body_decoding import B, B_co, DecodedRecord
from comity.protocol.serialization.encoding import CanonicalStruct

Role: TypeAlias = Literal["members", "organization", "ballot", "node", "subject"]


@dataclass(frozen=True, slots=True)
class VerifiedRecord(DecodedRecord[B_co]):
    """A record whose signature verified under a key that its author answers for.

    Attributes:
        role: which sort of the author's keys signed it.
        root_key: the id of the organization's key that the authority over the signing key comes from.
        valid_from, valid_until: when the signing key was in force, by every record between it and that root.
    """

    role: Role
    root_key: bytes
    valid_from: int = 0
    valid_until: int = INT_MAX

    def is_in_force(self, t: int) -> bool:
        """Whether the signing key was in force at `t`: from the first second to before the last."""
        return self.valid_from <= t < self.valid_until

    def is_adverse(self) -> bool:
        return self.record.kind.is_adverse(self.record.header.outcome)

    def as_type(self, body_type: type[B]) -> VerifiedRecord[B]:
        """The same record, for a caller that knows its kind from an earlier check.

        Raises:
            LocalProtocolError: it is of another kind.
        """
        if not has_body_type(self, body_type):
            raise LocalProtocolError(
                f"expected {body_type.__name__}, got a record of kind {self.header.kind}"
            )
        return self


AnyRecord: TypeAlias = VerifiedRecord[CanonicalStruct]
"""A verified record of whatever kind."""
Decision: TypeAlias = VerifiedRecord[Permit | Refusal]


def has_body_type(record: AnyRecord | None, body_type: type[B]) -> TypeGuard[VerifiedRecord[B]]:
    """Whether there is a record, and its body has the form of a kind."""
    return record is not None and isinstance(record.body, body_type)


def is_decision(record: AnyRecord | None) -> TypeGuard[Decision]:
    return record is not None and isinstance(record.body, Permit | Refusal)


def filter_by_body_type(body_type: type[B], records: Iterable[AnyRecord | None]) -> list[VerifiedRecord[B]]:
    """The records of one kind among some records, in their order."""
    return [record for record in records if has_body_type(record, body_type)]

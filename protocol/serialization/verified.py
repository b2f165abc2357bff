"""Defines `VerifiedRecord`, a distinct type that prevents unverified records from being passed by mistake.

Only `comity.attestation.authority.verification` creates instances. A test checks that no other module does.
"""

# mypy reports the covariant parameter of the generated `__replace__` without a line number.
# mypy: disable-error-code="misc"
from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, TypeAlias, TypeGuard

from comity.protocol.bodies.execution import Permit, Refusal
from comity.protocol.errors import LocalProtocolError
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.body_decoding import B_co, DecodedRecord
from comity.protocol.serialization.encoding import CanonicalStruct

Role: TypeAlias = Literal["members", "organization", "ballot", "node", "subject"]


@dataclass(frozen=True, slots=True)
class VerifiedRecord(DecodedRecord[B_co]):
    """A record whose signature has been verified against a key that the authoring member is responsible for.

    The signing key may be the member's organization key. Otherwise, it is authorized by a chain of records that leads
    back to an organization key.

    Attributes:
        role: which kind of key signed the record.
        root_key: the ID of the organization key at the start of the chain.
        valid_from: the start of the period in which the signing key is valid, taking the whole chain into account.
        valid_until: the end of that period.
    """

    role: Role
    root_key: bytes
    valid_from: int = 0
    valid_until: int = INT_MAX

    def is_in_force(self, t: int) -> bool:
        """Check whether the signing key was valid at time `t`, meaning that `valid_from <= t < valid_until`."""
        return self.valid_from <= t < self.valid_until

    def is_adverse(self) -> bool:
        return self.record.kind.is_adverse(self.record.header.outcome)

    def as_type[B: CanonicalStruct](self, body_type: type[B]) -> VerifiedRecord[B]:
        """Return this record with its type narrowed to `body_type`, for callers that already know its kind.

        Raises:
            `LocalProtocolError`: if the record is of another kind.
        """
        if not has_body_type(self, body_type):
            raise LocalProtocolError(
                f"expected {body_type.__name__}, got a record of kind {self.header.kind}"
            )
        return self


AnyRecord: TypeAlias = VerifiedRecord[CanonicalStruct]
"""A verified record of any kind."""
Decision: TypeAlias = VerifiedRecord[Permit | Refusal]


def has_body_type[B: CanonicalStruct](
    record: AnyRecord | None, body_type: type[B]
) -> TypeGuard[VerifiedRecord[B]]:
    """Check whether `record` is not `None` and its body is an instance of `body_type`."""
    return record is not None and isinstance(record.body, body_type)


def is_decision(record: AnyRecord | None) -> TypeGuard[Decision]:
    return record is not None and isinstance(record.body, Permit | Refusal)


def filter_by_body_type[B: CanonicalStruct](
    body_type: type[B], records: Iterable[AnyRecord | None]
) -> list[VerifiedRecord[B]]:
    """Return the records whose body is an instance of `body_type`, in their original order."""
    return [record for record in records if has_body_type(record, body_type)]

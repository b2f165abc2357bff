"""The type of verified records. It is separate, so that nobody can pass an unverified record instead.

Only `comity.attestation.authority.verification` constructs it. A test checks the source of every other module for this.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Generic, Literal, TypeAlias, TypeGuard, TypeVar

from comity.protocol.encoding import Form
from comity.protocol.envelope import Header, SignedRecord
from comity.protocol.limits import INT_MAX

B_co = TypeVar("B_co", bound=Form, covariant=True)
B = TypeVar("B", bound=Form)

Role: TypeAlias = Literal["members", "organization", "ballot", "node", "subject"]


@dataclass(frozen=True, slots=True)
class VerifiedRecord(Generic[B_co]):
    """A record whose signature verified under a key that its author answers for.

    Attributes:
        record: the record as it came.
        body: its body in the form of its kind.
        role: which sort of the author's keys signed it.
        root_key: the id of the organization's key that the authority over the signing key comes from.
        valid_from, valid_until: when the signing key was in force, by every record between it and that root.
    """

    record: SignedRecord
    body: B_co
    role: Role
    root_key: bytes
    valid_from: int = 0
    valid_until: int = INT_MAX

    @property
    def id(self) -> bytes:
        return self.record.id

    @property
    def header(self) -> Header:
        return self.record.header

    @property
    def member(self) -> str:
        return self.record.header.member

    @property
    def authority(self) -> bytes | None:
        return self.record.header.authority

    def in_force(self, t: int) -> bool:
        """Whether the signing key was in force at `t`: from the first second to before the last."""
        return self.valid_from <= t < self.valid_until

    def is_adverse(self) -> bool:
        return self.record.kind.is_adverse(self.record.header.outcome)


AnyRecord: TypeAlias = VerifiedRecord[Any]
"""A verified record of whatever kind."""


def is_a(record: AnyRecord | None, form: type[B]) -> TypeGuard[VerifiedRecord[B]]:
    """Whether there is a record, and its body has the form of a kind."""
    return record is not None and isinstance(record.body, form)


def only(form: type[B], records: Iterable[AnyRecord | None]) -> list[VerifiedRecord[B]]:
    """The records of one kind among some records, in their order."""
    return [record for record in records if is_a(record, form)]

"""Read the body of a record in the form of its kind. Nothing here verifies a record."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Generic, TypeVar, overload

from comity.protocol.errors import DecodeError
from comity.protocol.serialization.encoding import CanonicalStruct, decode
from comity.protocol.serialization.envelope import Header, SignedRecord
from comity.protocol.serialization.kinds import KIND_BY_BODY_TYPE

B = TypeVar("B", bound=CanonicalStruct)
B_co = TypeVar("B_co", bound=CanonicalStruct, covariant=True)


@dataclass(frozen=True, slots=True)
class DecodedRecord(Generic[B_co]):
    """A record as it came, with its body in the form of its kind.

    That is enough to show or to prune a record of the own store, which was verified when it was stored. Only a
    `VerifiedRecord` counts in a decision.
    """

    record: SignedRecord
    body: B_co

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


R = TypeVar("R", bound=DecodedRecord[CanonicalStruct])


@overload
def decode_body(record: SignedRecord) -> CanonicalStruct: ...
@overload
def decode_body(record: SignedRecord, body_type: type[B]) -> B: ...
def decode_body(record: SignedRecord, body_type: type[CanonicalStruct] = CanonicalStruct) -> CanonicalStruct:
    """Read the body of a record in the form of its kind.

    Raises:
        DecodeError: the kind has another form than `form`; the body is absent, sealed, malformed, or over the limit of
            its kind; or the header has a critical field that is not known here.
    """
    if not issubclass(record.kind.form, body_type):
        raise DecodeError(
            f"expected a record of kind {KIND_BY_BODY_TYPE[body_type]}, got {record.header.kind}"
        )
    if record.body_bytes is None:
        raise DecodeError(f"the {record.header.kind} record has no body")
    if record.header.body.form != "clear":
        raise DecodeError("cannot decode the record, because the body is sealed")
    return decode(record.body_bytes, record.kind.form, record.kind.bytes_max)


def try_decode_record(record: SignedRecord | None, body_type: type[B]) -> DecodedRecord[B] | None:
    """A record with its body; None if there is no record, or if `decode_body` cannot read it."""
    try:
        return DecodedRecord(record, decode_body(record, body_type)) if record is not None else None
    except DecodeError:
        return None

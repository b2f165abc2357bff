"""Decodes a record's body using the schema for the record's kind, without verifying the record."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Generic, TypeVar, overload

from comity.protocol.errors import DecodeError
from comity.protocol.serialization.encoding import CanonicalStruct, decode
from comity.protocol.serialization.envelope import Header, SignedRecord
from comity.protocol.serialization.kinds import KIND_BY_BODY_TYPE

# Covariance is explicit, because type checkers infer that a dataclass with `__replace__` is invariant.
B_co = TypeVar("B_co", bound=CanonicalStruct, covariant=True)


@dataclass(frozen=True, slots=True)
class DecodedRecord(Generic[B_co]):  # noqa: UP046
    """A signed record together with its decoded body.

    This is sufficient for displaying or pruning a record from the node's own store, because the record was verified
    when it was stored. Decisions use only a `VerifiedRecord`.
    """

    record: SignedRecord
    body: B_co  # type: ignore[misc]  # a parameter of the generated `__replace__`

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


@overload
def decode_body(record: SignedRecord) -> CanonicalStruct: ...
@overload
def decode_body[B: CanonicalStruct](record: SignedRecord, body_type: type[B]) -> B: ...
def decode_body(record: SignedRecord, body_type: type[CanonicalStruct] = CanonicalStruct) -> CanonicalStruct:
    """Decode a record's body using the schema for the record's kind.

    Raises:
        `DecodeError`: if the kind's schema is not `body_type`; if the body is absent, sealed, malformed, or over the
            kind's size limit; or if the header has a critical field that this version doesn't support.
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


def try_decode_record[B: CanonicalStruct](
    record: SignedRecord | None, body_type: type[B]
) -> DecodedRecord[B] | None:
    """Return the record with its decoded body, or `None` if `record` is `None` or its body can't be decoded."""
    try:
        return DecodedRecord(record, decode_body(record, body_type)) if record is not None else None
    except DecodeError:
        return None

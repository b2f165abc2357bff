"""Encodes and decodes a record's envelope (signed header, signatures, and body), and computes the record's ID.

Only the *header* is signed. It contains the author, the kind, the coalition, and the digest of the body. The *body* is
sent alongside the header, and can be sealed or erased without invalidating the signature, the ID, or any proof that
refers to the ID.

The signature covers the DSSE v1 pre-authentication encoding of the header's bytes (see protocol.md in
https://github.com/secure-systems-lab/dsse). A record's ID is the SHA-256 of that same encoding. Header and body bytes
are stored exactly as received and are never re-encoded.

Spec: docs/spec/record.md.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Literal, TypeAlias, cast

import msgspec

from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.errors import DecodeError
from comity.protocol.limits import (
    BODY_BYTES_MAX,
    HEADER_BYTES_MAX,
    RECORD_BYTES_MAX,
    SCOPES_MAX,
    SIGNATURES_MAX,
    SUBJECTS_MAX,
)
from comity.protocol.serialization.encoding import (
    CanonicalStruct,
    decode,
    decode_value,
    encode,
    try_decode_fast,
)
from comity.protocol.serialization.identifiers import (
    DIGEST_BYTES,
    Code,
    Digest,
    KeyId,
    MemberId,
    Natural,
    Realm,
    RecordId,
    ShortText,
    Timestamp,
    sha256,
)
from comity.protocol.serialization.kinds import KINDS, RecordKind

PAYLOAD_TYPE: Final = "application/vnd.comity.record.v1+msgpack"
SIGNATURE_BYTES_MAX: Final = 4_096
SUITE_BYTES_MAX: Final = 32
_encode_parts: Final = msgspec.msgpack.Encoder().encode
"""Encodes the parts of a record, whose order and types are fixed, four times as fast as `pack`."""


class BodyReference(CanonicalStruct, frozen=True):
    """The digest and size of a record's body, which the signed header stores to identify the body.

    Both cover all of the body's bytes, including its salt (unpredictable bytes that prevent guessing the body from its
    digest).
    """

    form: Literal["clear", "sealed"]
    digest: Digest
    size: Annotated[int, msgspec.Meta(ge=0, le=BODY_BYTES_MAX)]


class Header(CanonicalStruct, frozen=True):
    """The signed part of a record. The header has the same schema for every record kind.

    For some kinds, the record's body can be erased later. Anything that must survive erasure, such as `outcome` and
    `governance`, is therefore in the header.

    Attributes:
        member: the organization that authored the record.
        key: the signing key, which is one of the keys that `member` is responsible for.
        authority: the ID of the node certificate or credential that authorizes the key. Absent for an organization key.
        coalition: the ID of the coalition's first (genesis) epoch record. Absent only in that record itself.
        name: the name of a numbered sequence of this author's records.
        number: the record's position in that sequence. If two different records have the same author, kind, name, and
            number, both are ignored.
        subject: the records that this record is about.
        outcome: the result that the record reports. The result determines whether voters treat the record as a reason
            not to allow a step (docs/spec/record.md section 4).
        governance: in a materialization record, the data's owners, classes, and restrictions.
    """

    v: Literal[1]
    kind: Code
    member: MemberId
    key: KeyId
    at: Timestamp
    realm: Realm
    body: BodyReference
    authority: Digest | None = None
    coalition: Digest | None = None
    scopes: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=SCOPES_MAX)] = ()
    name: ShortText = ""
    number: Natural = 0
    subject: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=SUBJECTS_MAX)] = ()
    outcome: Code | None = None
    governance: GovernanceState | None = None
    critical: Annotated[tuple[ShortText, ...], msgspec.Meta(max_length=16)] = ()


@dataclass(frozen=True, slots=True, order=True)
class Signature:
    """One signature on a record, with its signature suite and the ID of the signing key."""

    key: bytes
    suite: str
    value: bytes


@dataclass(frozen=True, slots=True)
class SignedRecord:
    """A well-formed record whose signatures have not been verified yet.

    Attributes:
        id: the SHA-256 of the header's pre-authentication encoding.
        header_bytes: the header exactly as it was signed.
        body_bytes: the body that the header commits to, or `None` if the body was erased or omitted.
        signatures: one signature per key, sorted by key ID.
    """

    id: RecordId
    header: Header
    header_bytes: bytes
    body_bytes: bytes | None
    signatures: tuple[Signature, ...]
    kind: RecordKind = field(repr=False)

    def __hash__(self) -> int:
        return hash(self.id)

    def to_bytes(self) -> bytes:
        """Encode the record for transfer as an array of payload type, header, signatures, and body.

        An absent body is encoded as empty bytes.
        """
        signatures = [[signature.key, signature.suite, signature.value] for signature in self.signatures]
        return _encode_parts([PAYLOAD_TYPE, self.header_bytes, signatures, self.body_bytes or b""])


def encode_dsse_pae(payload_type: str, payload: bytes) -> bytes:
    """Return the DSSE v1 pre-authentication encoding (PAE) of a payload.

    The format is `"DSSEv1" SP LEN(type) SP type SP LEN(body) SP body`, with lengths in ASCII decimal.
    """
    type_bytes = payload_type.encode()
    return b"DSSEv1 %d %s %d %s" % (len(type_bytes), type_bytes, len(payload), payload)


def compute_record_id(header_bytes: bytes) -> RecordId:
    return sha256(encode_dsse_pae(PAYLOAD_TYPE, header_bytes))


def encode_header(header: Header) -> bytes:
    """Return the canonical bytes of a header, ready to be signed."""
    return encode(header)


def build_body_reference(body_bytes: bytes, form: Literal["clear", "sealed"] = "clear") -> BodyReference:
    return BodyReference(form=form, digest=sha256(body_bytes), size=len(body_bytes))


def _is_sorted_and_unique(values: tuple[bytes, ...]) -> bool:
    """Check whether `values` is sorted and has no duplicates.

    Most records have at most one value, so that case skips the sort.
    """
    return len(values) < 2 or list(values) == sorted(set(values))  # noqa: PLR2004 - two values can be out of order


def assemble_record(
    header_bytes: bytes, body_bytes: bytes | None, signatures: tuple[Signature, ...]
) -> SignedRecord:
    """Build a record from its header, body, and signatures, without verifying the signatures.

    The body may be `None` only for the kinds of record whose body may be erased.

    Raises:
        `DecodeError`: if the header is malformed or doesn't match a known kind; if the body is missing or doesn't match
            the header's digest and size; or if there are no signatures. Also if the signing keys, or the IDs in the
            header's `subject` or `scopes` field, are unsorted or duplicated.
    """
    header = decode(header_bytes, Header, HEADER_BYTES_MAX)
    kind = KINDS.get(header.kind)
    if kind is None:
        raise DecodeError(f"unknown record kind {header.kind!r}")
    is_genesis = header.kind == "epoch" and header.number == 0
    if (header.coalition is None) != is_genesis:
        raise DecodeError(
            "the coalition field must be omitted on a genesis epoch (a coalition's first epoch) and set on"
            " every other record"
        )
    if not _is_sorted_and_unique(header.subject):
        raise DecodeError("the record header's subjects must be sorted and unique")
    if not _is_sorted_and_unique(header.scopes):
        raise DecodeError("the record header's scopes must be sorted and unique")
    if header.outcome is None and kind.polarity == "by_outcome":
        raise DecodeError(f"the header of this {header.kind} record is missing its outcome")
    if header.outcome is not None and header.outcome not in kind.outcomes:
        raise DecodeError(f"{header.outcome!r} is not a valid outcome for {header.kind} records")
    if (header.governance is not None) != (header.kind == "actuation"):
        raise DecodeError(
            "in record headers, the governance state must be set on materialization records and omitted on"
            " all others"
        )
    if body_bytes is not None:
        if len(body_bytes) != header.body.size or sha256(body_bytes) != header.body.digest:
            raise DecodeError("the body does not match the digest and size in the header")
    elif not kind.erasable:
        raise DecodeError(f"the body of this {header.kind} record is missing")
    if not signatures or not _is_sorted_and_unique(tuple(signature.key for signature in signatures)):
        raise DecodeError("signatures must be present and sorted by key, with one signature per key")
    return SignedRecord(compute_record_id(header_bytes), header, header_bytes, body_bytes, signatures, kind)


_Suite: TypeAlias = Annotated[str, msgspec.Meta(max_length=SUITE_BYTES_MAX)]
_Signature: TypeAlias = tuple[Digest, _Suite, Annotated[bytes, msgspec.Meta(max_length=SIGNATURE_BYTES_MAX)]]
_Signatures: TypeAlias = Annotated[tuple[_Signature, ...], msgspec.Meta(max_length=SIGNATURES_MAX)]
_EncodedRecord: TypeAlias = tuple[str, bytes, _Signatures, bytes]
"""The wire format of a record: payload type, header, signatures (key ID, suite, and value), and body."""
_ENCODED_RECORD: Final[Any] = _EncodedRecord  # msgspec accepts this as a type, but mypy sees a special form


def peek_record_id(data: bytes) -> RecordId | None:
    """Return the ID of an encoded record without decoding its header or body.

    Return `None` if the fast decoder can't read the data or if the payload type is unknown. In that case, use
    `decode_record`.
    """
    parts: _EncodedRecord | None = try_decode_fast(data, _ENCODED_RECORD, RECORD_BYTES_MAX)
    if parts is None:
        return None
    payload_type, header_bytes, _, _ = parts
    return compute_record_id(header_bytes) if payload_type == PAYLOAD_TYPE else None


def decode_record(data: bytes) -> SignedRecord:
    """Decode a record's envelope and header, and check its body against the digest in the header.

    This doesn't verify signatures or decode the body.

    Raises:
        `DecodeError`: if the data is malformed, noncanonical, or over a limit, has an unknown payload type or kind, or
            has a body that doesn't match the header.
    """
    parts: _EncodedRecord | None = try_decode_fast(data, _ENCODED_RECORD, RECORD_BYTES_MAX)
    if parts is not None and parts[0] == PAYLOAD_TYPE:
        _, header_bytes, signature_fields, body = parts
        return assemble_record(
            header_bytes, body or None, tuple(Signature(*fields) for fields in signature_fields)
        )
    # The fast path failed. Decode without a schema, so that the error can explain what is wrong.
    value: Any = decode_value(data, RECORD_BYTES_MAX)
    match value:
        case [str(payload_type), bytes(header_bytes), list(), bytes(body)]:
            raw_signatures = cast("list[Any]", value[2])
        case _:
            raise DecodeError("a record must be an array of payload type, header, signatures, and body")
    if payload_type != PAYLOAD_TYPE:
        raise DecodeError(f"unsupported payload type {payload_type[:80]!r}")
    if len(raw_signatures) > SIGNATURES_MAX:
        raise DecodeError(
            f"the record has {len(raw_signatures)} signatures, but the limit is {SIGNATURES_MAX}"
        )
    signatures: list[Signature] = []
    for raw_signature in raw_signatures:
        match raw_signature:
            case [bytes(key), str(suite), bytes(signature)] if (
                len(key) == DIGEST_BYTES and len(suite) <= SUITE_BYTES_MAX
            ):
                if len(signature) > SIGNATURE_BYTES_MAX:
                    raise DecodeError("a signature is too long")
                signatures.append(Signature(key, suite, signature))
            case _:
                raise DecodeError("a signature must be an array of key ID, suite, and value")
    return assemble_record(header_bytes, body or None, tuple(signatures))

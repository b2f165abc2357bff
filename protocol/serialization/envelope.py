"""Encodes and decodes a record's envelope (signed header, signatures and body), and computes the record's id.

A record has two parts. The *header* is signed: it names the author, the kind, the coalition and the digest of the
body. The *body* travels beside the header. It can be sealed or erased, and the signature, the id and every proof
over the id stay valid.

The signature covers the pre-authentication encoding of DSSE v1 (https://github.com/secure-systems-lab/dsse,
protocol.md) over the header's bytes. The id of a record is the SHA-256 of exactly this encoding. Header and body
bytes are kept as they came and never encoded again.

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
"""Writes the parts of a record, whose order and types are fixed, in a quarter of the time that `pack` takes."""


class BodyReference(CanonicalStruct, frozen=True):
    """The header's commitment to the body: the digest and length of the body's bytes, salt included."""

    form: Literal["clear", "sealed"]
    digest: Digest
    size: Annotated[int, msgspec.Meta(ge=0, le=BODY_BYTES_MAX)]


class Header(CanonicalStruct, frozen=True):
    """The signed part of a record. It has the same form for every kind.

    Attributes:
        coalition: the id of the genesis epoch record. Only that record itself has none.
        member, key: the author: an organization and one of the keys that it answers for.
        authority: the id of the node certificate or credential that vouches for the key. Absent if the key is the
            organization's own.
        name, number: the order of an author's records under one name. If two different records have the same author,
            kind, name and number, neither counts.
        subject: the records that this record is about.
        outcome: the part of a body that decides whether the record is adverse (docs/spec/record.md section 4). It
            stays when the body is erased.
        governance: the governance state of the data that an actuation made. It stays when the body is erased.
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
    """One signature, naming its suite and the id of its key."""

    key: bytes
    suite: str
    value: bytes


@dataclass(frozen=True, slots=True)
class SignedRecord:
    """A well-formed record whose signatures are not verified yet.

    Attributes:
        id: SHA-256 of the pre-authentication encoding.
        header_bytes: the header as it was signed.
        body_bytes: the body that the header commits to, or None if the body was erased or left out.
        signatures: in the order of their key ids, one per key.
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
        """The record as it travels: an array of payload type, header, signatures and body (empty if absent)."""
        signatures = [[signature.key, signature.suite, signature.value] for signature in self.signatures]
        return _encode_parts([PAYLOAD_TYPE, self.header_bytes, signatures, self.body_bytes or b""])

    # Aliases for the names in earlier releases.
    encoded = to_bytes


def encode_dsse_pae(payload_type: str, payload: bytes) -> bytes:
    """DSSE v1 PAE: `"DSSEv1" SP LEN(type) SP type SP LEN(body) SP body`, lengths in ASCII decimal."""
    type_bytes = payload_type.encode()
    return b"DSSEv1 %d %s %d %s" % (len(type_bytes), type_bytes, len(payload), payload)


def compute_record_id(header_bytes: bytes) -> RecordId:
    return sha256(encode_dsse_pae(PAYLOAD_TYPE, header_bytes))


def encode_header(header: Header) -> bytes:
    """The bytes of a header that are to be signed."""
    return encode(header)


def build_body_reference(body_bytes: bytes, form: Literal["clear", "sealed"] = "clear") -> BodyReference:
    return BodyReference(form=form, digest=sha256(body_bytes), size=len(body_bytes))


def _is_sorted_and_unique(values: tuple[bytes, ...]) -> bool:
    """Most records have no value here, or one, and need no sorting."""
    return len(values) < 2 or list(values) == sorted(set(values))  # noqa: PLR2004 - two can be out of order


def assemble_record(
    header_bytes: bytes, body_bytes: bytes | None, signatures: tuple[Signature, ...]
) -> SignedRecord:
    """Join the parts of a record, without verifying signatures. Only a record of an erasable kind may lack its body.

    Raises:
        DecodeError: the header is malformed or does not fit a known kind; the body is missing or has another digest or
            size than the header states; nobody signed; or subjects, scopes or signing keys are unsorted or repeated.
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
"""An encoded record: payload type, header, signatures (key id, suite, value) and body."""
_ENCODED_RECORD: Final[Any] = _EncodedRecord  # a type to msgspec, and a special form to mypy


def peek_record_id(data: bytes) -> RecordId | None:
    """The id of an encoded record, without decoding its header and body.

    None if the fast decoder cannot read the data, or the payload type is unknown. Call `decode_record` then.
    """
    parts: _EncodedRecord | None = try_decode_fast(data, _ENCODED_RECORD, RECORD_BYTES_MAX)
    if parts is None:
        return None
    payload_type, header_bytes, _, _ = parts
    return compute_record_id(header_bytes) if payload_type == PAYLOAD_TYPE else None


def decode_record(data: bytes) -> SignedRecord:
    """Decode a record, and check its body against the header's digest. No signature is verified, and no body decoded.

    Raises:
        DecodeError: malformed, not canonical, over a limit, of an unknown payload type or kind, or with a wrong body.
    """
    parts: _EncodedRecord | None = try_decode_fast(data, _ENCODED_RECORD, RECORD_BYTES_MAX)
    if parts is not None and parts[0] == PAYLOAD_TYPE:
        _, header_bytes, signature_fields, body = parts
        return assemble_record(
            header_bytes, body or None, tuple(Signature(*fields) for fields in signature_fields)
        )
    # The fast path did not apply. Read a value of any type, so that the error can say what is wrong.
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

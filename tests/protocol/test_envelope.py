"""Tests the record envelope: the signed bytes, the record ID, and consistency between its parts."""

from __future__ import annotations

import hashlib
from typing import Any

import msgspec
import pytest

from comity.attestation.authority.signing import add_signature
from comity.protocol.errors import DecodeError
from comity.protocol.limits import BODY_BYTES_MAX, HEADER_BYTES_MAX, SIGNATURES_MAX, VOTE_BYTES_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import decode_value, encode
from comity.protocol.serialization.envelope import (
    PAYLOAD_TYPE,
    Signature,
    SignedRecord,
    assemble_record,
    build_body_reference,
    compute_record_id,
    decode_record,
    encode_dsse_pae,
    encode_header,
)
from comity.protocol.serialization.kinds import KINDS
from reference_encoding import encode_with_reference
from sample_records import (
    NORTH,
    SOUTH,
    SampleSigner,
    build_sample_records,
    derive_sample_digest,
    derive_sample_key,
)

RECORDS = build_sample_records()
GENESIS = RECORDS["epoch"].id
NODE = SampleSigner(NORTH, f"{NORTH}/node/n1", derive_sample_digest("certificate"), GENESIS)
SIGNATURES = (Signature(b"k" * 32, "ed25519", b"s" * 64),)

every_kind = pytest.mark.parametrize("kind", RECORDS)


def test_pre_authentication_encoding_matches_dsse() -> None:
    """The vector of DSSE v1, protocol.md."""
    assert (
        encode_dsse_pae("http://example.com/HelloWorld", b"hello world")
        == b"DSSEv1 29 http://example.com/HelloWorld 11 hello world"
    )
    assert encode_dsse_pae("é", b"") == b"DSSEv1 2 \xc3\xa9 0 "


@pytest.mark.mostly_slow(8)
@every_kind
def test_record_id_is_digest_of_signed_bytes(kind: str) -> None:
    record = RECORDS[kind]
    length = str(len(record.header_bytes)).encode()
    signed = b"DSSEv1 40 application/vnd.comity.record.v1+msgpack " + length + b" " + record.header_bytes
    assert record.id == compute_record_id(record.header_bytes) == hashlib.sha256(signed).digest()


@pytest.mark.mostly_slow(8)
@every_kind
def test_signed_record_round_trips_byte_for_byte(kind: str) -> None:
    record = RECORDS[kind]
    decoded_record = decode_record(record.to_bytes())
    assert decoded_record == record
    assert decoded_record.to_bytes() == record.to_bytes()
    assert (decoded_record.header_bytes, decoded_record.body_bytes) == (
        record.header_bytes,
        record.body_bytes,
    )


def test_every_record_kind_has_sample_record() -> None:
    assert set(RECORDS) == set(KINDS)


def decode_parts(record: SignedRecord) -> list[Any]:
    value = decode_value(record.to_bytes(), 1 << 20)
    assert isinstance(value, list)
    return value


# The body


def test_body_that_does_not_match_header_digest_is_rejected() -> None:
    vote = RECORDS["vote"]
    assert vote.body_bytes is not None
    changed = bytes([vote.body_bytes[0] ^ 1]) + vote.body_bytes[1:]
    for body in (changed, vote.body_bytes + b"\x00", vote.body_bytes[:-1], RECORDS["ask"].body_bytes):
        with pytest.raises(DecodeError, match="body does not match the digest and size"):
            assemble_record(vote.header_bytes, body, vote.signatures)


def test_body_that_does_not_match_header_size_is_rejected() -> None:
    body = b"\x80"
    header = NODE.build_header("vote", body)
    header = msgspec.structs.replace(header, body=msgspec.structs.replace(header.body, size=2))
    with pytest.raises(DecodeError, match="body does not match the digest and size"):
        assemble_record(encode_header(header), body, SIGNATURES)


@pytest.mark.mostly_slow(8)
@every_kind
def test_only_erasable_kinds_decode_without_body(kind: str) -> None:
    record = RECORDS[kind]
    erased_parts = decode_parts(record)
    erased_parts[3] = b""
    if record.kind.erasable:
        erased_record = decode_record(encode(erased_parts))
        assert erased_record.id == record.id
        assert erased_record.body_bytes is None
        assert erased_record.header.governance == record.header.governance
        with pytest.raises(DecodeError, match="has no body"):
            decode_body(erased_record)
    else:
        with pytest.raises(DecodeError, match=r"the body of this \w+ record is missing"):
            decode_record(encode(erased_parts))


def test_sealed_body_is_not_decoded_as_plaintext() -> None:
    vote = RECORDS["vote"]
    assert vote.body_bytes is not None
    header = msgspec.structs.replace(vote.header, body=build_body_reference(vote.body_bytes, "sealed"))
    sealed = assemble_record(encode_header(header), vote.body_bytes, vote.signatures)
    with pytest.raises(DecodeError, match="sealed"):
        decode_body(sealed)


def test_body_of_wrong_kind_is_rejected() -> None:
    body = RECORDS["ask"].body_bytes or b""
    with pytest.raises(DecodeError, match="not a Vote"):
        decode_body(assemble_record(encode_header(NODE.build_header("vote", body)), body, SIGNATURES))


def test_vote_body_has_smaller_size_limit() -> None:
    body = b"\x00" * (VOTE_BYTES_MAX + 1)
    with pytest.raises(DecodeError, match=f"{VOTE_BYTES_MAX + 1} bytes, but the limit is {VOTE_BYTES_MAX}"):
        decode_body(assemble_record(encode_header(NODE.build_header("vote", body)), body, SIGNATURES))
    with pytest.raises(DecodeError, match="malformed"):
        decode_body(assemble_record(encode_header(NODE.build_header("permit", body)), body, SIGNATURES))


# Signatures


def test_signatures_must_be_present_unique_and_sorted_by_key() -> None:
    genesis = RECORDS["epoch"]
    assert len(genesis.signatures) == 2
    for signatures in (genesis.signatures[::-1], genesis.signatures[:1] * 2, ()):
        with pytest.raises(DecodeError, match="signatures must be present and sorted"):
            assemble_record(genesis.header_bytes, genesis.body_bytes, signatures)


def test_too_many_signatures_are_rejected() -> None:
    value = decode_parts(RECORDS["epoch"])
    value[2] = [[i.to_bytes(32, "big"), "ed25519", b"s"] for i in range(SIGNATURES_MAX + 1)]
    with pytest.raises(DecodeError, match="65 signatures"):
        decode_record(encode(value))
    value[2] = value[2][:-1]
    assert len(decode_record(encode(value)).signatures) == SIGNATURES_MAX


@pytest.mark.parametrize(
    "item",
    [
        [b"k" * 31, "ed25519", b""],
        [b"k" * 32, "x" * 33, b""],
        [b"k" * 32, "ed25519", b"s" * 4_097],
        [b"k" * 32],
        ["k", "ed25519", b""],
        {"key": 1},
        [b"k" * 32, "ed25519", b"", 1],
    ],
    ids=lambda item: repr(item)[:30],
)
def test_signature_must_have_three_size_limited_parts(item: Any) -> None:
    value = decode_parts(RECORDS["vote"])
    value[2] = [item]
    with pytest.raises(DecodeError, match="signature"):
        decode_record(encode(value))


@pytest.mark.parametrize(
    "value",
    [
        [],
        {},
        1,
        b"",
        ["a"],
        [PAYLOAD_TYPE, b"", [], b"", b""],
        [PAYLOAD_TYPE, "", [], b""],
        [b"", b"", [], b""],
    ],
    ids=repr,
)
def test_record_must_be_four_element_array(value: Any) -> None:
    with pytest.raises(DecodeError, match="array of payload type"):
        decode_record(encode(value))


def test_unknown_payload_type_is_rejected() -> None:
    value = decode_parts(RECORDS["vote"])
    value[0] = "application/vnd.comity.record.v2+msgpack"
    with pytest.raises(DecodeError, match="payload type"):
        decode_record(encode(value))


# The header


def build_record(kind: str, **changes: Any) -> SignedRecord:
    return assemble_record(encode_header(NODE.build_header(kind, b"\x80", **changes)), b"\x80", SIGNATURES)


def test_only_genesis_epoch_omits_coalition() -> None:
    assert build_record("epoch", coalition=None, number=0).header.coalition is None
    assert build_record("epoch", coalition=GENESIS, number=1).header.coalition == GENESIS
    for kind, changes in (
        ("epoch", {"coalition": None, "number": 1}),
        ("epoch", {"coalition": GENESIS, "number": 0}),
        ("vote", {"coalition": None}),
        ("policy", {"coalition": None, "number": 0}),
    ):
        with pytest.raises(DecodeError, match="coalition"):
            build_record(kind, **changes)


@pytest.mark.parametrize("field", ["subject", "scopes"])
def test_id_lists_must_be_sorted_and_unique(field: str) -> None:
    low, high = sorted((derive_sample_digest("a"), derive_sample_digest("b")))
    assert getattr(build_record("vote", **{field: (low, high)}).header, field) == (low, high)
    for invalid_order in ((high, low), (low, low)):
        with pytest.raises(DecodeError, match="sorted and unique"):
            build_record("vote", **{field: invalid_order})


def test_header_outcome_must_be_valid_for_record_kind() -> None:
    assert build_record("observation", outcome="failed").kind.is_adverse("failed")
    with pytest.raises(DecodeError, match="missing its outcome"):
        build_record("observation")
    with pytest.raises(DecodeError, match="not a valid outcome"):
        build_record("observation", outcome="promoted")
    with pytest.raises(DecodeError, match="not a valid outcome"):
        build_record("vote", outcome="passed")


def test_governance_state_is_required_on_materialization_records_only() -> None:
    state = RECORDS["actuation"].header.governance
    assert build_record("actuation", outcome="staged", governance=state).header.governance == state
    for kind, changes in (("actuation", {"outcome": "staged"}), ("vote", {"governance": state})):
        with pytest.raises(DecodeError, match="governance state"):
            build_record(kind, **changes)


def test_unknown_record_kind_is_rejected() -> None:
    with pytest.raises(DecodeError, match="unknown record kind"):
        build_record("decree")


def test_unknown_critical_header_field_is_rejected() -> None:
    plain: Any = decode_value(encode_header(NODE.build_header("vote", b"\x80")), HEADER_BYTES_MAX)
    assert (
        assemble_record(encode_with_reference({**plain, "later": 1}), b"\x80", SIGNATURES).header.kind
        == "vote"
    )
    with pytest.raises(DecodeError, match="critical"):
        assemble_record(
            encode_with_reference({**plain, "later": 1, "critical": ["later"]}), b"\x80", SIGNATURES
        )


def test_unknown_header_fields_are_preserved_and_affect_id() -> None:
    plain: Any = decode_value(encode_header(NODE.build_header("vote", b"\x80")), HEADER_BYTES_MAX)
    header = encode_with_reference({**plain, "later": [1, {"a": b"b"}]})
    record = assemble_record(header, b"\x80", SIGNATURES)
    assert decode_record(record.to_bytes()).header_bytes == header
    assert record.id != assemble_record(encode_header(record.header), b"\x80", SIGNATURES).id


def test_header_and_body_sizes_are_limited() -> None:
    with pytest.raises(DecodeError, match=f"the limit is {HEADER_BYTES_MAX}"):
        assemble_record(b"\x00" * (HEADER_BYTES_MAX + 1), b"", SIGNATURES)
    header: Any = decode_value(encode_header(NODE.build_header("vote", b"\x80")), HEADER_BYTES_MAX)
    header["body"] = {**header["body"], "size": BODY_BYTES_MAX + 1}
    with pytest.raises(DecodeError, match="not a Header"):
        assemble_record(encode_with_reference(header), b"\x80", SIGNATURES)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("v", 2),
        ("v", True),
        ("kind", "Vote"),
        ("kind", "vote\n"),
        ("member", "Clinic.example"),
        ("member", "clinic.example\n"),
        ("at", -1),
        ("realm", "staging"),
        ("realm", "preview/"),
        ("key", b"k"),
    ],
)
def test_invalid_header_field_value_is_rejected(field: str, value: Any) -> None:
    header: Any = decode_value(encode_header(NODE.build_header("vote", b"\x80")), HEADER_BYTES_MAX)
    with pytest.raises(DecodeError, match="not a Header"):
        assemble_record(encode_with_reference({**header, field: value}), b"\x80", SIGNATURES)


def test_record_id_is_independent_of_signatures() -> None:
    genesis = RECORDS["epoch"]
    singly_signed_record = assemble_record(genesis.header_bytes, genesis.body_bytes, genesis.signatures[:1])
    assert singly_signed_record.id == genesis.id
    assert (
        add_signature(singly_signed_record, derive_sample_key(SOUTH)).id
        == add_signature(singly_signed_record, derive_sample_key(NORTH)).id
        == genesis.id
    )

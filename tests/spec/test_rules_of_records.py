"""Tests the boundary values of the body size limits in `docs/spec/record.md`, section 5."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from comity.attestation.authority.signing import sign_header
from comity.protocol.errors import DecodeError
from comity.protocol.limits import (
    BODY_BYTES_MAX,
    MATERIALIZATION_BYTES_MAX,
    VOTE_BYTES_MAX,
    VOTE_REQUEST_BODY_BYTES_MAX,
)
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import decode_value, encode, pack
from comity.protocol.serialization.envelope import (
    SignedRecord,
    assemble_record,
    build_body_reference,
    encode_header,
)
from sample_records import build_sample_records, derive_sample_key

BOUNDS = {
    "vote": VOTE_BYTES_MAX,
    "ask": VOTE_REQUEST_BODY_BYTES_MAX,
    "actuation": MATERIALIZATION_BYTES_MAX,
    "intent": BODY_BYTES_MAX,
    "credential": BODY_BYTES_MAX,
}


def build_record_of_size(kind: str, size: int) -> SignedRecord:
    """The golden record of a kind with an unknown field, so that its body has so many bytes."""
    record = build_sample_records()[kind]
    body: Any = decode_value(record.body_bytes or b"", BODY_BYTES_MAX)
    padding_size = size - len(encode({**body, "zzz": bytes(70_000)})) + 70_000
    data = (
        pack({**body, "zzz": bytes(padding_size)})
        if padding_size > 65_535
        else pack({**body, "zzz": bytes(padding_size + 2)})
    )
    assert len(data) == size
    header = msgspec.structs.replace(record.header, body=build_body_reference(data))
    header_bytes = encode_header(header)
    return assemble_record(
        header_bytes, data, (sign_header(header_bytes, derive_sample_key(record.header.member)),)
    )


@pytest.mark.parametrize("kind", BOUNDS)
def test_body_size_limit_is_enforced_per_record_kind(kind: str) -> None:
    """The largest is read; one byte more is not, whoever signed it."""
    largest_record = build_record_of_size(kind, BOUNDS[kind])
    assert isinstance(decode_body(largest_record), largest_record.kind.form)
    if BOUNDS[kind] < BODY_BYTES_MAX:
        with pytest.raises(DecodeError):
            decode_body(build_record_of_size(kind, BOUNDS[kind] + 1))

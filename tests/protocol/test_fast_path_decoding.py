"""Tests that the record decoder's fast path agrees with its slow path on valid and corrupted records."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.protocol.errors import DecodeError
from comity.protocol.serialization import envelope
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from sample_records import build_sample_records

RECORDS = {kind: record.to_bytes() for kind, record in build_sample_records().items()}


def read(data: bytes) -> SignedRecord | str:
    try:
        return decode_record(data)
    except DecodeError as exc:
        return str(exc)


def read_closely(data: bytes) -> SignedRecord | str:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(envelope, "try_decode_fast", lambda *_: None)
        return read(data)


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("kind", RECORDS)
def test_valid_record_is_decoded_by_fast_path(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_on_slow_path(*_: object) -> None:
        raise AssertionError("looked at closely")

    monkeypatch.setattr(envelope, "decode_value", fail_on_slow_path)
    assert isinstance(read(RECORDS[kind]), SignedRecord)


@pytest.mark.slow
@given(
    kind=st.sampled_from(sorted(RECORDS)),
    offset=st.integers(min_value=0),
    bit=st.integers(1, 255),
    near=st.booleans(),
)
def test_fast_and_slow_paths_agree_on_mutated_bytes(kind: str, offset: int, bit: int, *, near: bool) -> None:
    data = bytearray(RECORDS[kind])
    # Near the beginning stand the types and lengths.
    offset %= min(len(data), 64) if near else len(data)
    data[offset] ^= bit
    assert read(bytes(data)) == read_closely(bytes(data))


@pytest.mark.slow
@given(kind=st.sampled_from(sorted(RECORDS)), end=st.integers(min_value=0), more=st.binary(max_size=4))
def test_fast_and_slow_paths_agree_on_truncated_and_extended_bytes(kind: str, end: int, more: bytes) -> None:
    data = RECORDS[kind]
    data = data[: end % (len(data) + 1)] + more
    assert read(data) == read_closely(data)

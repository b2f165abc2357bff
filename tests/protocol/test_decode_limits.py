"""Tests that the decoder checks an encoded value's size and depth before allocating the value."""

from __future__ import annotations

import tracemalloc
from typing import Any

import msgpack
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.protocol.bodies.execution import Vote, VoteRequest
from comity.protocol.errors import DecodeError
from comity.protocol.limits import DEPTH_MAX, INTENT_PARTITIONS_MAX, VALUES_MAX
from comity.protocol.serialization.encoded_size import check_encoded_limits
from comity.protocol.serialization.encoding import decode, decode_value, encode, pack
from strategies import values

MIB = 1_048_576


def count_values(value: Any) -> int:
    """Values in a value, keys and the whole counted."""
    if isinstance(value, list):
        return 1 + sum(map(count_values, value))
    if isinstance(value, dict):
        return 1 + sum(1 + count_values(item) for item in value.values())
    return 1


def encode_array_header(size: int) -> bytes:
    return b"\xdd" + size.to_bytes(4, "big")


@pytest.mark.slow
@given(values)
def test_size_scan_stops_at_end_of_value(value: Any) -> None:
    """Appended bytes are not looked at, and a value that lacks its last byte is left to the codec."""
    data = pack(value)
    check_encoded_limits(data + encode_array_header(INTENT_PARTITIONS_MAX + 1), INTENT_PARTITIONS_MAX)
    check_encoded_limits(data[:-1], INTENT_PARTITIONS_MAX)
    longest = max((len(v) for v in _list_arrays(value)), default=0)
    if longest:
        with pytest.raises(DecodeError, match="an array has"):
            check_encoded_limits(data, longest - 1)


def _list_arrays(value: Any) -> list[list[Any]]:
    if isinstance(value, dict):
        return [nested_array for item in value.values() for nested_array in _list_arrays(item)]
    if isinstance(value, list):
        return [value, *(nested_array for item in value for nested_array in _list_arrays(item))]
    return []


@given(st.integers(-(2**63), 2**63 - 1))
def test_msgspec_and_msgpack_encode_integers_identically(number: int) -> None:
    assert msgspec.msgpack.encode(number) == msgpack.packb(number)


@pytest.mark.slow
def test_total_value_count_is_limited() -> None:
    rows = [[0] * 9_999 for _ in range(26)]
    full: list[Any] = [*rows, [0] * (VALUES_MAX - count_values([*rows, []]))]
    assert count_values(full) == VALUES_MAX
    assert decode_value(encode(full), MIB) == full
    full[-1].append(0)
    with pytest.raises(DecodeError, match=rf"too many values \(the limit is {VALUES_MAX}\)"):
        decode_value(encode(full), MIB)


@pytest.mark.parametrize("inner", [b"\x81\xa0", b"\x91", b"\xdc\x00\x01", b"\xde\x00\x01\xa0"])
def test_excessive_depth_is_rejected_before_decoding(inner: bytes) -> None:
    with pytest.raises(DecodeError, match=f"nested more than {DEPTH_MAX} levels"):
        decode_value(inner * (DEPTH_MAX + 1) + b"\x00", MIB)


@pytest.mark.parametrize(
    "data",
    [
        encode_array_header(9_900) + (b"\x81\xa0" * 500 + b"\x80") * 9_900,
        encode_array_header(9_900) + (encode_array_header(1_000) + b"\x80" * 1_000) * 9_900,
        encode_array_header(10_000) * 1_000 + b"\x00" * MIB,
    ],
    ids=["chains", "empties", "lengths that lie"],
)
@pytest.mark.mostly_slow(3)
def test_malicious_input_is_rejected_with_bounded_memory(data: bytes) -> None:
    tracemalloc.start()
    try:
        for read in (lambda: decode_value(data, 16 * MIB), lambda: decode(data, Vote, 16 * MIB)):
            with pytest.raises(DecodeError):
                read()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 4 * MIB


def test_invalid_struct_with_large_unknown_field_is_rejected() -> None:
    """An unknown field of a short record is counted like everything else."""
    vote_request = {"unknown": [[{}] * 900] * 5, "v": 1}
    with pytest.raises(DecodeError, match="not a VoteRequest"):
        decode(encode(vote_request), VoteRequest, MIB)

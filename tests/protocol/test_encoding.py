"""Tests canonical MessagePack, in which each value has exactly one valid encoding."""

from __future__ import annotations

import json
import math
import time
from pathlib import Path
from typing import Annotated, Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.limits import DEPTH_MAX, INT_MAX, INT_MIN, INTENT_PARTITIONS_MAX, STRING_BYTES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, decode, decode_value, encode, pack
from comity.protocol.serialization.identifiers import Int
from reference_encoding import encode_noncanonical_variant, encode_with_reference, list_noncanonical_variants
from strategies import values

MIB = 1_048_576
VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parents[1] / "vectors" / "encoding.json").read_text(encoding="utf-8")
)


class Inner(CanonicalStruct, frozen=True):
    name: str
    note: str = ""


class Outer(CanonicalStruct, frozen=True):
    """Every sort of optional field."""

    size: Annotated[int, msgspec.Meta(ge=0, le=99)]
    inner: Inner | None = None
    items: tuple[Inner, ...] = ()
    flag: bool = False
    count: Int = 0
    blob: bytes = b""
    table: dict[str, Int] = msgspec.field(default_factory=dict)
    critical: tuple[str, ...] = ()


def parse_vector_value(value: Any) -> Any:
    """A value of a vector: bytes are written as {"$hex": ...}."""
    if isinstance(value, dict):
        return (
            bytes.fromhex(value["$hex"])
            if set(value) == {"$hex"}
            else {k: parse_vector_value(v) for k, v in value.items()}
        )
    return [parse_vector_value(item) for item in value] if isinstance(value, list) else value


# The value model


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("case", VECTORS["accepted"], ids=lambda case: case["name"])
def test_canonical_encoding_is_accepted(case: dict[str, Any]) -> None:
    data = bytes.fromhex(case["hex"])
    value = parse_vector_value(case["value"])
    assert decode_value(data, MIB) == value
    assert type(decode_value(data, MIB)) is type(value)
    assert encode(value) == data == encode_with_reference(value)


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("case", VECTORS["rejected"], ids=lambda case: case["name"])
def test_non_canonical_encoding_is_rejected(case: dict[str, Any]) -> None:
    with pytest.raises(DecodeError):
        decode_value(bytes.fromhex(case["hex"]), MIB)


@pytest.mark.slow
@given(values)
def test_encoded_values_round_trip(value: Any) -> None:
    data = encode(value)
    assert decode_value(data, MIB) == value
    assert pack(decode_value(data, MIB)) == data
    # A form that is read straight into its type is compared with the bytes that msgspec writes.
    assert data == encode_with_reference(value) == msgspec.msgpack.Encoder(order="sorted").encode(value)
    with pytest.raises(DecodeError):
        decode_value(data[:-1], MIB)


@pytest.mark.slow
@given(values, st.data())
def test_overlong_encoding_of_any_part_is_rejected(value: Any, data: st.DataObject) -> None:
    variants = list_noncanonical_variants(value)
    if not variants:  # a boolean has one spelling
        return
    noncanonical_bytes = encode_noncanonical_variant(value, *data.draw(st.sampled_from(variants)))
    with pytest.raises(DecodeError):
        decode_value(noncanonical_bytes, MIB)


@pytest.mark.slow
@given(st.dictionaries(st.text(max_size=4), st.integers(0, 9), min_size=2, max_size=6), st.randoms())
def test_unsorted_map_keys_are_rejected(value: dict[str, int], rng: Any) -> None:
    keys = list(value)
    rng.shuffle(keys)
    data = bytes([0x80 | len(keys)]) + b"".join(
        encode_with_reference(k) + encode_with_reference(value[k]) for k in keys
    )
    if keys == sorted(value):
        assert decode_value(data, MIB) == value
    else:
        with pytest.raises(DecodeError, match="out of order"):
            decode_value(data, MIB)


@pytest.mark.slow
@given(values, st.binary(min_size=1, max_size=8))
def test_trailing_bytes_are_rejected(value: Any, more: bytes) -> None:
    with pytest.raises(DecodeError):
        decode_value(encode(value) + more, MIB)


# What cannot be said


@pytest.mark.parametrize(
    "value",
    [
        None,
        1.5,
        math.nan,
        [None],
        {"a": 0.0},
        INT_MAX + 1,
        INT_MIN - 1,
        {1: 2},
        {b"a": 1},
        "\ud800",
        "x" * (STRING_BYTES_MAX + 1),
        "é" * (STRING_BYTES_MAX // 2 + 1),
        "\ud800" * STRING_BYTES_MAX,
    ],
    ids=lambda value: repr(value)[:20],
)
def test_encoding_unsupported_value_raises(value: Any) -> None:
    with pytest.raises(LocalProtocolError):
        encode(value)


def build_nested_value(depth: int) -> Any:
    value: Any = 0
    for _ in range(depth):
        value = [value]
    return value


def test_depth_limit_applies_to_encoding_and_decoding() -> None:
    data = encode(build_nested_value(DEPTH_MAX))
    assert decode_value(data, MIB) == build_nested_value(DEPTH_MAX)
    with pytest.raises(LocalProtocolError, match="nested"):
        encode(build_nested_value(DEPTH_MAX + 1))
    with pytest.raises(DecodeError, match="nested"):
        decode_value(b"\x91" + data, MIB)


@pytest.mark.parametrize("tag", [b"\x91", b"\x81\xa1a"], ids=["arrays", "maps"])
def test_extreme_nesting_raises_decode_error_without_crashing(tag: bytes) -> None:
    with pytest.raises(DecodeError):
        decode_value(tag * 200_000, MIB)


def test_string_length_is_limited_in_bytes() -> None:
    longest = "é" * (STRING_BYTES_MAX // 2)
    assert decode_value(encode(longest), MIB) == longest
    with pytest.raises(DecodeError):
        decode_value(encode_with_reference(longest + "x"), MIB)


def test_total_input_size_is_limited() -> None:
    data = encode(b"x" * 100)
    assert decode_value(data, len(data)) == b"x" * 100
    with pytest.raises(DecodeError, match="bytes, but the limit is"):
        decode_value(data, len(data) - 1)


def test_array_length_is_limited() -> None:
    assert decode_value(encode([0] * INTENT_PARTITIONS_MAX), MIB) == [0] * INTENT_PARTITIONS_MAX
    with pytest.raises(DecodeError):
        decode_value(encode([0] * (INTENT_PARTITIONS_MAX + 1)), MIB)
    assert decode_value(encode([0] * (INTENT_PARTITIONS_MAX + 1)), MIB, INTENT_PARTITIONS_MAX + 1) == [0] * (
        INTENT_PARTITIONS_MAX + 1
    )


def test_inflated_length_prefixes_are_rejected_quickly() -> None:
    """Each level says that as many items follow as there are bytes: a list of that length, a thousand times."""
    size = 16 * MIB
    oversized_headers = b"".join(b"\xdd" + (size - 8).to_bytes(4, "big") for _ in range(1_000))
    data = oversized_headers + bytes(size - len(oversized_headers))
    before = time.thread_time()
    with pytest.raises(DecodeError):
        decode_value(data, size)
    assert time.thread_time() - before < 0.1


# Forms


def encode_fields(**fields: Any) -> bytes:
    return encode_with_reference(fields)


def test_empty_optional_field_is_omitted() -> None:
    assert encode(Outer(size=3)) == encode_fields(size=3)
    assert encode(Outer(size=3, inner=Inner("a"))) == encode_fields(size=3, inner={"name": "a"})


@pytest.mark.parametrize(
    "extra",
    [
        {"inner": {"name": "a", "note": ""}},
        {"items": []},
        {"flag": False},
        {"count": 0},
        {"blob": b""},
        {"table": {}},
        {"critical": []},
        {"unknown": ""},
        {"unknown": 0},
        {"unknown": {}},
        {"unknown": False},
        {"items": [{"name": "a"}, {"name": "b", "note": ""}]},
    ],
    ids=repr,
)
def test_explicitly_encoded_empty_field_is_rejected(extra: dict[str, Any]) -> None:
    with pytest.raises(DecodeError, match=r"the empty field .* must be omitted"):
        decode(encode_fields(size=3, **extra), Outer, MIB)


@pytest.mark.parametrize(
    "extra",
    [
        {"unknown": 1},
        {"unknown": {"a": []}},
        {"inner": {"name": "a", "unknown": True}},
        {"critical": ["size"]},
        {"items": [{"name": "a", "unknown": b"x"}]},
        {"table": {"critical": 5}, "unknown": 1},
    ],
    ids=repr,
)
def test_unknown_non_critical_field_is_ignored(extra: dict[str, Any]) -> None:
    assert decode(encode_fields(size=3, **extra), Outer, MIB).size == 3


@pytest.mark.parametrize(
    "extra",
    [
        {"unknown": 1, "critical": ["unknown"]},
        {"unknown": 1, "critical": ["size", "unknown"]},
        {"inner": {"name": "a", "unknown": 1, "critical": ["unknown"]}},
        {"items": [{"name": "a"}, {"name": "a", "unknown": 1, "critical": ["unknown"]}]},
    ],
    ids=repr,
)
def test_unknown_critical_field_is_rejected(extra: dict[str, Any]) -> None:
    with pytest.raises(DecodeError, match="critical field 'unknown'"):
        decode(encode_fields(size=3, **extra), Outer, MIB)


@pytest.mark.parametrize("critical", [5, True, "unknown", b"x", [1], [["unknown"]], {"unknown": 1}], ids=repr)
def test_critical_must_be_list_of_field_names(critical: Any) -> None:
    with pytest.raises(DecodeError):
        decode(encode_fields(size=3, inner={"name": "a", "unknown": 1, "critical": critical}), Outer, MIB)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"size": -1},
        {"size": 100},
        {"size": "3"},
        {"size": True},
        {"size": 3, "flag": 1},
        {"size": 3, "blob": "AAAA"},
        {"size": 3, "inner": ["a"]},
        {"size": 3, "table": {"a": "b"}},
    ],
    ids=repr,
)
def test_value_that_violates_schema_is_rejected(fields: dict[str, Any]) -> None:
    with pytest.raises(DecodeError, match="not a Outer"):
        decode(encode_fields(**fields), Outer, MIB)


NOT_VALUES = {
    "nil": b"\xc0",
    "a float": b"\xcb" + bytes(8),
    "2 to the 63rd": b"\xcf\x80" + bytes(7),
    "nothing as an extension": b"\xc7\x00\x05",
    "keys out of order": b"\x82\xa1b\x01\xa1a\x01",
    "a key twice": b"\x82\xa1a\x01\xa1a\x01",
    "bytes as key": b"\x81\xc4\x01a\x01",
    "17 arrays": b"\x91" * 17 + b"\x01",
    "a longer spelling": b"\xcc\x01",
}


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("field", ["unknown", "inner", "count", "table"])
@pytest.mark.parametrize("name", NOT_VALUES)
def test_unsupported_value_is_rejected_in_known_and_unknown_fields(field: str, name: str) -> None:
    """Nil is no way to leave a field out, and what this reader passes over is looked at all the same."""
    parts = {"size": b"\x03", field: NOT_VALUES[name]}
    data = bytes([0x80 | 2]) + b"".join(encode_with_reference(key) + parts[key] for key in sorted(parts))
    with pytest.raises(DecodeError):
        decode(data, Outer, MIB)


@pytest.mark.slow
def test_many_unknown_fields_with_long_critical_list_decode_quickly() -> None:
    fields: dict[str, Any] = {f"f{i:05}": 1 for i in range(60_000)}
    fields["critical"] = [f"g{i:05}" for i in range(INTENT_PARTITIONS_MAX)]
    data = encode({"size": 3, **fields})
    before = time.process_time()
    assert decode(data, Outer, 2 * MIB).size == 3
    assert time.process_time() - before < 2

"""Tests that every parser handles malicious input quickly, returning a value or raising `DecodeError`."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from comity.protocol.errors import DecodeError
from comity.protocol.exchange.bundle import Bundle, decode_bundle
from comity.protocol.exchange.frames import (
    FetchFrame,
    PageFrame,
    VoteRequestFrame,
    decode_request,
    decode_response,
    encode_frame,
)
from comity.protocol.limits import BODY_BYTES_MAX, BUNDLE_BYTES_MAX, FRAME_BYTES_MAX, RECORD_BYTES_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import decode_value, encode
from comity.protocol.serialization.envelope import Signature, assemble_record, decode_record, encode_header
from comity.protocol.serialization.identifiers import sha256
from sample_records import NORTH, SampleSigner, build_sample_records, derive_sample_digest
from strategies import values

pytestmark = pytest.mark.slow_file

RECORDS = build_sample_records()
KINDS = sorted(RECORDS)
BUNDLE = Bundle(
    coalition=RECORDS["epoch"].id,
    targets=(RECORDS["permit"].id,),
    epochs=(RECORDS["epoch"],),
    records=tuple(sorted((r for k, r in RECORDS.items() if k != "epoch"), key=lambda r: r.id)),
)
FRAMES = (
    encode_frame(VoteRequestFrame(ask=RECORDS["ask"].to_bytes(), records=(RECORDS["intent"].to_bytes(),))),
    encode_frame(FetchFrame(ids=(RECORDS["ask"].id,))),
    encode_frame(
        PageFrame(incarnation=b"i" * 16, position=7, records=(RECORDS["credential"].to_bytes(),), more=True)
    ),
)
EXAMPLES = settings(max_examples=max(200, settings().max_examples))
"""What is hostile hides in few places, so more is tried of it than of a law."""
CPU_S_MAX = 2.0
"""Of processor time, for the worst input of the largest size; a bomb takes minutes."""


def read_record(data: bytes) -> object:
    record = decode_record(data)
    return decode_body(record)


def read_value(data: bytes) -> object:
    return decode_value(data, RECORD_BYTES_MAX)


PARSERS: tuple[Callable[[bytes], object], ...] = (
    read_value,
    read_record,
    decode_bundle,
    decode_request,
    decode_response,
)


def try_parse(parse: Callable[[bytes], object], data: bytes) -> object:
    """The value, or None where it is refused. Anything but a DecodeError goes through and fails the test."""
    try:
        return parse(data)
    except DecodeError:
        return None


@pytest.mark.quick
@given(st.sampled_from(PARSERS), st.binary(max_size=200))
@example(read_record, b"")
def test_random_bytes_do_not_crash_parsers(parse: Callable[[bytes], object], data: bytes) -> None:
    try_parse(parse, data)


@EXAMPLES
@given(st.sampled_from(PARSERS), values)
def test_arbitrary_encoded_values_do_not_crash_parsers(parse: Callable[[bytes], object], value: Any) -> None:
    try_parse(parse, encode(value))


@st.composite
def mutated_inputs(draw: st.DrawFn, originals: list[bytes]) -> bytes:
    """A valid input with a few bytes flipped, cut out, doubled, or taken from another."""
    data = bytearray(draw(st.sampled_from(originals)))
    for _ in range(draw(st.integers(1, 4))):
        offset = draw(st.integers(0, max(len(data) - 1, 0)))
        length = draw(st.integers(1, 40))
        match draw(st.sampled_from(("flip", "set", "cut", "double", "insert", "splice"))):
            case "flip" if data:
                data[offset] ^= 1 << draw(st.integers(0, 7))
            case "set" if data:
                data[offset] = draw(
                    st.sampled_from((0x00, 0x80, 0x90, 0xA0, 0xC0, 0xC1, 0xC6, 0xCB, 0xDB, 0xDD, 0xDF, 0xFF))
                )
            case "cut":
                del data[offset : offset + length]
            case "double":
                data[offset:offset] = data[offset : offset + length]
            case "insert":
                data[offset:offset] = draw(st.binary(max_size=8))
            case _:
                other = draw(st.sampled_from(originals))
                data[offset : offset + length] = other[offset : offset + length]
    return bytes(data)


@EXAMPLES
@given(mutated_inputs([r.to_bytes() for r in RECORDS.values()]))
def test_mutated_record_is_rejected_or_round_trips(data: bytes) -> None:
    """A mutant that is still read has nothing in common with what was signed but what it kept."""
    try_parse(read_record, data)
    record = try_parse(decode_record, data)
    if record is not None:
        assert record.to_bytes() == data


@given(mutated_inputs([BUNDLE.to_bytes()]))
def test_mutated_bundle_is_rejected_or_round_trips(data: bytes) -> None:
    bundle = try_parse(decode_bundle, data)
    if bundle is not None:
        assert bundle.to_bytes() == data


@pytest.mark.quick
@given(mutated_inputs(list(FRAMES)))
def test_mutated_frame_does_not_crash_decoders(data: bytes) -> None:
    try_parse(decode_request, data)
    try_parse(decode_response, data)


@pytest.mark.quick
@given(st.sampled_from([r.header_bytes for r in RECORDS.values()]), st.integers(0, 10_000), st.integers(0, 7))
def test_header_bit_flip_is_rejected_or_changes_id(header: bytes, offset: int, bit: int) -> None:
    changed = bytearray(header)
    changed[offset % len(header)] ^= 1 << bit
    try:
        record = assemble_record(bytes(changed), None, (Signature(b"k" * 32, "ed25519", b"s"),))
    except DecodeError:
        return
    assert record.id not in {r.id for r in RECORDS.values()}


# Below the envelope: bodies and headers that are canonical and of the wrong shape


def list_paths(value: Any, path: tuple[Any, ...] = ()) -> list[tuple[Any, ...]]:
    """Every place in a value, the value itself first."""
    paths = [path]
    if isinstance(value, dict):
        for key in value:
            paths += list_paths(value[key], (*path, key))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            paths += list_paths(item, (*path, index))
    return paths


def replace_at_path(value: Any, path: tuple[Any, ...], new: Any) -> Any:
    if not path:
        return new
    if isinstance(value, dict):
        return {
            key: replace_at_path(item, path[1:], new) if key == path[0] else item
            for key, item in value.items()
        }
    return [
        replace_at_path(item, path[1:], new) if index == path[0] else item for index, item in enumerate(value)
    ]


ODD: tuple[Any, ...] = (
    [],
    {},
    "",
    b"",
    0,
    -1,
    2**63 - 1,
    -(2**63),
    "x" * 300,
    "\0",
    "é",
    bytes(32),
    bytes(33),
)
odd_values = st.one_of(
    values,
    st.sampled_from(ODD),
    st.builds(lambda key, item: {key: item, "critical": [key]}, st.text(max_size=4), values),
    st.builds(lambda critical: {"critical": critical, "strange": 1}, values),
)


@EXAMPLES
@given(st.sampled_from(KINDS), st.data())
def test_body_with_arbitrary_part_is_rejected_or_decodes_to_its_type(kind: str, data: st.DataObject) -> None:
    original = RECORDS[kind]
    value = decode_value(original.body_bytes or b"", BODY_BYTES_MAX)
    path = data.draw(st.sampled_from(list_paths(value)), label="place")
    body = encode(replace_at_path(value, path, data.draw(odd_values, label="new")))
    header = msgspec.structs.replace(
        original.header,
        body=msgspec.structs.replace(original.header.body, digest=sha256(body), size=len(body)),
    )
    record = assemble_record(encode_header(header), body, original.signatures)
    try:
        decoded_body = decode_body(record)
    except DecodeError:
        return
    assert isinstance(decoded_body, original.kind.form)
    # What a body means does not depend on who reads it: written again, it is the same, or longer by what is unknown.
    assert len(encode(decoded_body)) <= len(body)


@EXAMPLES
@given(st.sampled_from(KINDS), st.data())
def test_header_with_arbitrary_part_is_rejected_or_preserved(kind: str, data: st.DataObject) -> None:
    original = RECORDS[kind]
    value = decode_value(original.header_bytes, BODY_BYTES_MAX)
    path = data.draw(st.sampled_from(list_paths(value)), label="place")
    header = encode(replace_at_path(value, path, data.draw(odd_values, label="new")))
    try:
        record = assemble_record(header, original.body_bytes, original.signatures)
    except DecodeError:
        return
    assert record.header_bytes == header


# Slow bytes


def build_record(header: bytes, body: bytes) -> bytes:
    return encode(["application/vnd.comity.record.v1+msgpack", header, [[b"k" * 32, "ed25519", b"s"]], body])


def build_full_array(part: bytes, size: int) -> bytes:
    """An array of as many equal parts as fit."""
    count = size // len(part)
    return b"\xdd" + count.to_bytes(4, "big") + part * count


# Made where they are used: together they would fill hundreds of megabytes.
BOMBS: dict[str, tuple[Callable[[bytes], object], Callable[[], bytes]]] = {
    "arrays all the way down": (decode_bundle, lambda: b"\x91" * BUNDLE_BYTES_MAX),
    "maps all the way down": (decode_bundle, lambda: b"\x81\xa1a" * (BUNDLE_BYTES_MAX // 3)),
    "more items than an array may have": (
        decode_bundle,
        lambda: build_full_array(b"\x00", BUNDLE_BYTES_MAX - 5),
    ),
    "lengths that lie, in a bundle": (
        decode_bundle,
        lambda: b"\xdd\x03\xff\xff\xff" * 1_000 + bytes(BUNDLE_BYTES_MAX - 5_000),
    ),
    "lengths that lie, in a frame": (
        decode_request,
        lambda: b"\xdd\x00\x3f\xff\xff" * 1_000 + bytes(FRAME_BYTES_MAX - 5_000),
    ),
    "a record of noughts": (read_record, lambda: build_record(b"\x00" * 8_000, bytes(BODY_BYTES_MAX))),
    "empty maps": (read_value, lambda: build_full_array(b"\x80", 9_999)),
    "a map of many keys": (
        read_value,
        lambda: (
            b"\xdf"
            + (200_000).to_bytes(4, "big")
            + b"".join(b"\xa5" + b"%05x" % i + b"\x00" for i in range(200_000))
        ),
    ),
    "keys that stand twice": (
        read_value,
        lambda: b"\xdf" + (300_000).to_bytes(4, "big") + b"\xa1a\x00" * 300_000,
    ),
}


@pytest.mark.parametrize("name", BOMBS)
def test_decoding_bomb_stays_within_cpu_limit(name: str) -> None:
    parse, build_input = BOMBS[name]
    data = build_input()
    before = time.process_time()
    try_parse(parse, data)
    assert time.process_time() - before < CPU_S_MAX


def test_body_with_many_unknown_fields_decodes_quickly() -> None:
    names = [f"strange{i:06}" for i in range(40_000)]
    body = encode(
        {
            **dict.fromkeys(names, 1),
            "critical": [f"other{i:05}" for i in range(9_999)],
            "salt": bytes(32),
            "ground": "x",
        }
    )
    record = assemble_record(
        encode_header(
            SampleSigner(NORTH, NORTH, None, derive_sample_digest("c")).build_header("erased", body)
        ),
        body,
        (Signature(b"k" * 32, "ed25519", b"s"),),
    )
    before = time.process_time()
    decode_body(record)
    assert time.process_time() - before < CPU_S_MAX


@pytest.mark.quick
def test_oversized_input_is_rejected_before_parsing() -> None:
    for parse, size in (
        (read_record, RECORD_BYTES_MAX),
        (decode_bundle, BUNDLE_BYTES_MAX),
        (decode_request, FRAME_BYTES_MAX),
    ):
        with pytest.raises(DecodeError, match="but the limit is"):
            parse(bytes(size + 1))

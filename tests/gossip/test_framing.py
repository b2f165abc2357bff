"""Tests that any split of a byte stream decodes to the same frames, and that bad input raises one kind of error."""

from __future__ import annotations

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.gossip.framing import ENVELOPE_BYTES_MAX, Frame, FrameKind, FrameReader, encode_frame
from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.limits import FRAME_BYTES_MAX, INT_MAX

frames = st.builds(
    Frame, st.sampled_from(FrameKind), st.integers(min_value=0, max_value=INT_MAX), st.binary(max_size=300)
)


def add_length_prefix(value: object) -> bytes:
    body = bytes(msgpack.Packer().pack(value))
    return len(body).to_bytes(4, "big") + body


@pytest.mark.slow
@given(st.lists(frames, max_size=8), st.data())
def test_any_split_of_the_stream_gives_the_same_frames(sent: list[Frame], data: st.DataObject) -> None:
    stream = b"".join(map(encode_frame, sent))
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=12), label="cuts"))
    reader = FrameReader()
    read: list[Frame] = []
    for start, end in zip([0, *cuts], [*cuts, len(stream)], strict=True):
        read += reader.feed(stream[start:end])
    assert read == sent


@pytest.mark.slow
@given(st.lists(frames, min_size=1, max_size=4))
def test_feeding_one_byte_at_a_time_decodes_same_frames(sent: list[Frame]) -> None:
    reader = FrameReader()
    stream = b"".join(map(encode_frame, sent))
    assert [frame for i in range(len(stream)) for frame in reader.feed(stream[i : i + 1])] == sent


@given(st.lists(st.binary(max_size=60), max_size=6))
def test_hostile_bytes_raise_decode_errors_only(chunks: list[bytes]) -> None:
    reader = FrameReader(64)
    try:
        for chunk in chunks:
            reader.feed(chunk)
    except DecodeError:
        with pytest.raises(DecodeError):
            reader.feed(b"")


@given(frames, st.data())
def test_bit_flip_never_decodes_to_original_frame(frame: Frame, data: st.DataObject) -> None:
    """A flipped bit never yields the same frame again, nor any other error."""
    stream = bytearray(encode_frame(frame))
    bit_index = data.draw(st.integers(0, len(stream) * 8 - 1), label="bit")
    stream[bit_index // 8] ^= 1 << bit_index % 8
    try:
        read = FrameReader(1_000).feed(bytes(stream))
    except DecodeError:
        return
    assert read != [frame]


@pytest.mark.parametrize(
    "malformed_bytes",
    [
        add_length_prefix(None),
        add_length_prefix(7),
        add_length_prefix([1, 1, 0]),
        add_length_prefix([1, 1, 0, b"", b""]),
        add_length_prefix([2, 1, 0, b""]),
        add_length_prefix([True, 1, 0, b""]),
        add_length_prefix([1, 0, 0, b""]),
        add_length_prefix([1, 4, 0, b""]),
        add_length_prefix([1, True, 0, b""]),
        add_length_prefix([1, 1, -1, b""]),
        add_length_prefix([1, 1, 1 << 63, b""]),
        add_length_prefix([1, 1, True, b""]),
        add_length_prefix([1, 1, 0, "text"]),
        add_length_prefix([1, 1, 0, [b""]]),
        add_length_prefix({"version": 1}),
        b"\x00\x00\x00\x00",
        b"\x00\x00\x00\x06\xdc\x00\x04\x01\x01\x00",
        b"\x00\x00\x00\x07\x94\x01\x01\x00\xc5\x00\x00",
        b"\xff\xff\xff\xff",
    ],
    ids=lambda malformed_bytes: malformed_bytes.hex(),
)
def test_rejects_non_canonical_frame(malformed_bytes: bytes) -> None:
    with pytest.raises(DecodeError):
        FrameReader().feed(malformed_bytes)


def test_rejects_oversized_frame_before_buffering() -> None:
    largest_frame = encode_frame(Frame(FrameKind.REQUEST, INT_MAX, bytes(100)))
    assert len(FrameReader(100).feed(largest_frame)) == 1
    with pytest.raises(DecodeError):
        FrameReader(99).feed(largest_frame)
    with pytest.raises(DecodeError):
        FrameReader(100).feed((100 + ENVELOPE_BYTES_MAX + 1).to_bytes(4, "big"))
    reader = FrameReader(100)
    assert reader.feed(b"\x00\x00") == []
    with pytest.raises(DecodeError):
        reader.feed(b"\x10\x00")


def test_encodes_maximum_payload_and_rejects_out_of_range_frames() -> None:
    payload = bytes(FRAME_BYTES_MAX)
    (read,) = FrameReader().feed(encode_frame(Frame(FrameKind.RESPONSE, INT_MAX, payload)))
    assert read.payload == payload
    for invalid_frame in (Frame(FrameKind.REQUEST, 0, payload + b"\x00"), Frame(FrameKind.REQUEST, -1, b"")):
        with pytest.raises(LocalProtocolError):
            encode_frame(invalid_frame)
    with pytest.raises(LocalProtocolError):
        encode_frame(Frame(FrameKind.REQUEST, INT_MAX + 1, b""))


@pytest.mark.parametrize("request_id", [0, 127, 128, 256, 65_536, 0xC6_0001_0000, INT_MAX])
@pytest.mark.parametrize("size", [65_535, 65_536, 200_000])
def test_large_payload_encoding_matches_msgpack(request_id: int, size: int) -> None:
    frame = Frame(FrameKind.RESPONSE, request_id, b"\xc6" * size)
    stream = add_length_prefix([1, 2, request_id, frame.payload])
    assert encode_frame(frame) == stream
    reader = FrameReader()
    assert reader.feed(stream[:9]) + reader.feed(stream[9:] + stream + stream[:5]) == [frame, frame]
    assert reader.feed(stream[5:]) == [frame]
    with pytest.raises(DecodeError):
        FrameReader(size - 1).feed(stream)


@pytest.mark.parametrize(
    ("head", "size"),
    [
        ("94020100c600010000", 65_536),
        ("940101cc00c600010000", 65_536),
        ("95010100c600010000", 65_536),
        ("94010100db00010000", 65_536),
        ("94010100c600010000", 65_537),
        ("94010100c60000ffff", 65_535),
    ],
)
def test_rejects_large_non_canonical_frame(head: str, size: int) -> None:
    body = bytes.fromhex(head) + bytes(size)
    with pytest.raises(DecodeError):
        FrameReader().feed(len(body).to_bytes(4, "big") + body)


def test_frame_encoding_matches_test_vector() -> None:
    """The format, by hand: what another implementation has to write."""
    assert encode_frame(Frame(FrameKind.REQUEST, 300, b"ask")) == bytes.fromhex(
        "0000000b940101cd012cc40361736b"
    )

"""Encodes and decodes the frames that nodes exchange on a byte stream.

A frame is a four-byte big-endian length, followed by a canonical MessagePack array:

    [version, kind, request id, payload]

This module performs no I/O. One write may contain several frames, and one frame may arrive in many chunks.

Spec: docs/spec/peer.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.limits import FRAME_BYTES_MAX, INT_MAX
from comity.protocol.serialization.encoding import decode_value, pack

FRAME_VERSION: Final = 1
LENGTH_BYTES: Final = 4
ENVELOPE_BYTES_MAX: Final = 17
"""The maximum overhead of a frame body: the array header, the version, the kind, a nine-byte integer, and the five-byte
header of a long byte string.
"""

_FIELD_COUNT: Final = 4
_LONG_BYTES_MIN: Final = 65_536
"""The length from which MessagePack encodes a byte string as `_BIN32_MARKER`, a four-byte length, and the raw bytes.
Payloads of at least this length bypass the encoder and decoder, which would copy them several times.
"""
_BIN32_MARKER: Final = b"\xc6"
_PACKED_EMPTY_BYTES: Final = pack(b"")
_ID_OFFSET: Final = 3
_ID_BYTES: Final = {0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9}
"""The encoded length of a request ID, keyed by its first byte. Smaller IDs take a single byte."""


class FrameKind(IntEnum):
    """The type of a frame: a request, a response, or a report that a request failed."""

    REQUEST = 1
    RESPONSE = 2
    FAILURE = 3
    """The payload of a failure frame is the reason code in ASCII."""


@dataclass(frozen=True, slots=True)
class Frame:
    """One message on a stream between two nodes.

    `request_id` matches a response to its request, and is meaningful only within that stream.
    """

    kind: FrameKind
    request_id: int
    payload: bytes


_KINDS: Final = {int(kind): kind for kind in FrameKind}


def encode_frame(frame: Frame) -> bytes:
    """Encode a frame as bytes, including its length prefix.

    Raises:
        `LocalProtocolError`: if the request ID is out of range or the payload is too large.
    """
    if not 0 <= frame.request_id <= INT_MAX:
        raise LocalProtocolError(f"request ID {frame.request_id} is out of range")
    if len(frame.payload) > FRAME_BYTES_MAX:
        raise LocalProtocolError(
            f"the payload is {len(frame.payload)} bytes, but the limit is {FRAME_BYTES_MAX}"
        )
    if len(frame.payload) >= _LONG_BYTES_MIN:
        header = pack([FRAME_VERSION, int(frame.kind), frame.request_id, b""]).removesuffix(
            _PACKED_EMPTY_BYTES
        )
        header += _encode_bin32_header(len(frame.payload))
        return (len(header) + len(frame.payload)).to_bytes(LENGTH_BYTES, "big") + header + frame.payload
    body = pack([FRAME_VERSION, int(frame.kind), frame.request_id, frame.payload])
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


def _encode_bin32_header(payload_bytes: int) -> bytes:
    return _BIN32_MARKER + payload_bytes.to_bytes(LENGTH_BYTES, "big")


class FrameReader:
    """An incremental parser that splits a byte stream into frames.

    After an error, no more frames can be read, and the caller must close the stream.

    Args:
        payload_bytes_max: The maximum payload size. Larger payloads are never buffered.
    """

    def __init__(self, payload_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self._body_max = payload_bytes_max + ENVELOPE_BYTES_MAX
        self._payload_max = payload_bytes_max
        self._buffer = bytearray()
        self._broken = False

    def feed(self, data: bytes) -> list[Frame]:
        """Consume the next bytes of the stream and return the frames that they complete, in order.

        Raises:
            `DecodeError`: if a frame exceeds the size limit or is not a canonical frame of the supported version. Every
                later call raises the error too.
        """
        if self._broken:
            raise DecodeError("the stream is unusable after an earlier error")
        frames: list[Frame] = []
        start = 0
        view = memoryview(data)
        try:
            if self._buffer:
                self._buffer += data
                # Most reads end on a frame boundary, so the buffer is used only for a frame that arrives in chunks.
                received_bytes = len(self._buffer) - LENGTH_BYTES
                if received_bytes < 0 or received_bytes < self._read_frame_length(self._buffer, 0):
                    return []
                view, self._buffer = memoryview(self._buffer), bytearray()
            while len(view) - start >= LENGTH_BYTES:
                body = start + LENGTH_BYTES
                end = body + self._read_frame_length(view, start)
                if len(view) < end:
                    break
                frames.append(
                    self._decode_large_frame(view[body:end]) or self._decode_frame(bytes(view[body:end]))
                )
                start = end
        except DecodeError:
            self._broken = True
            raise
        self._buffer += view[start:]
        return frames

    def _read_frame_length(self, data: memoryview | bytearray, start: int) -> int:
        length = int.from_bytes(data[start : start + LENGTH_BYTES], "big")
        if length > self._body_max:
            raise DecodeError(f"the frame is {length} bytes, but the limit is {self._body_max}")
        return length

    def _decode_large_frame(self, body: memoryview) -> Frame | None:
        """Decode a frame that has a large payload, copying the payload only once.

        `body` is the frame's encoded bytes. Return `None` if this fast path doesn't apply: the frame must end with a
        payload of at least `_LONG_BYTES_MIN` bytes, and that payload must not exceed the reader's maximum size.
        """
        if len(body) < _LONG_BYTES_MIN:
            return None
        header = _ID_OFFSET + _ID_BYTES.get(body[_ID_OFFSET], 1)
        payload = body[header + len(_BIN32_MARKER) + LENGTH_BYTES :]
        if not _LONG_BYTES_MIN <= len(payload) <= self._payload_max:
            return None
        if bytes(body[header : -len(payload)]) != _encode_bin32_header(len(payload)):
            return None
        empty = self._decode_frame(bytes(body[:header]) + _PACKED_EMPTY_BYTES)
        return Frame(empty.kind, empty.request_id, bytes(payload))

    def _decode_frame(self, body: bytes) -> Frame:
        value = decode_value(body, self._body_max)
        if type(value) is not list or len(value) != _FIELD_COUNT:
            raise DecodeError("a frame must be an array of four elements")
        version, kind, request_id, payload = value
        if type(version) is not int or version != FRAME_VERSION:
            raise DecodeError(f"unsupported frame version {version!r} (expected {FRAME_VERSION})")
        if type(kind) is not int or kind not in _KINDS:
            raise DecodeError(f"unknown frame kind {kind!r}")
        if type(request_id) is not int or request_id < 0:
            raise DecodeError("a request ID must be a non-negative integer")
        if type(payload) is not bytes or len(payload) > self._payload_max:
            raise DecodeError("a payload must be a byte string within the size limit")
        return Frame(_KINDS[kind], request_id, payload)

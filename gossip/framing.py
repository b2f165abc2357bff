"""Frames on a byte stream: a length of four bytes, big-endian, and a canonical MessagePack array.

    [version, kind, request id, payload]

This module does no input or output. One write may hold several frames, and one frame may arrive in many pieces.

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
"""Array head, version, kind, an integer of nine bytes, and the five bytes before a long byte string."""

_FIELD_COUNT: Final = 4
_LONG_BYTES_MIN: Final = 65_536
"""MessagePack writes a byte string of this length or more as `_BIN32_MARKER`, a length of four bytes, and the bytes.
Such a payload bypasses the encoder and the decoder, which would copy it several times."""
_BIN32_MARKER: Final = b"\xc6"
_PACKED_EMPTY_BYTES: Final = pack(b"")
_ID_OFFSET: Final = 3
_ID_BYTES: Final = {0xCC: 2, 0xCD: 3, 0xCE: 5, 0xCF: 9}
"""The length of a request id by its first byte. Smaller ids take one byte."""


class FrameKind(IntEnum):
    """The kind of a frame: a request, its answer, or the failure of a request."""

    REQUEST = 1
    RESPONSE = 2
    FAILURE = 3
    """Its payload is the reason's code in ASCII."""


@dataclass(frozen=True, slots=True)
class Frame:
    """One frame. The id ties an answer to its request and means nothing beyond its stream."""

    kind: FrameKind
    request_id: int
    payload: bytes


_KINDS: Final = {int(kind): kind for kind in FrameKind}


def encode_frame(frame: Frame) -> bytes:
    """Write a frame with its length.

    Raises:
        LocalProtocolError: the request id or the payload is outside of its bounds.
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
    """Cuts a byte stream into frames. After an error the stream has no next frame: it must be closed.

    Args:
        payload_bytes_max: longest payload that is accepted; nothing longer is ever buffered.
    """

    def __init__(self, payload_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self._body_max = payload_bytes_max + ENVELOPE_BYTES_MAX
        self._payload_max = payload_bytes_max
        self._buffer = bytearray()
        self._broken = False

    def feed(self, data: bytes) -> list[Frame]:
        """The frames that these bytes complete, in order.

        Raises:
            DecodeError: a length beyond the bound, or a body that is not a canonical frame of this version;
                and on every later call.
        """
        if self._broken:
            raise DecodeError("the stream is unusable after an earlier error")
        frames: list[Frame] = []
        start = 0
        view = memoryview(data)
        try:
            if self._buffer:
                self._buffer += data
                # Most reads end at the end of a frame. Only a frame in pieces is collected here.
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
        """The frame, with one copy of its payload. None unless the body ends with a long payload within the bound."""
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

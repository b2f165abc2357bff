"""An independent canonical MessagePack encoder, for checking Comity's encoder against the specification.

It is based only on docs/spec/encoding.md and shares no code with Comity, so a test can miss an error only if both
encoders make the same mistake. It can also produce noncanonical encodings on purpose: alternative byte sequences that
MessagePack decodes to the same value, but that Comity must reject.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

Encoding = Callable[[], bytes]


def encode_with_reference(value: Any) -> bytes:
    """Return the canonical MessagePack encoding of `value`, without using Comity's encoder."""
    return b"".join(node[0]() for node in list_token_encodings(value))


def list_token_encodings(value: Any) -> list[list[Encoding]]:
    """Split `value` into its MessagePack tokens, in order, and return every valid encoding of each token.

    A token is a scalar or the header of a map or array. The canonical encoding of each token comes first.
    """
    if isinstance(value, dict):
        items = sorted(value.items(), key=lambda item: item[0].encode())
        parts = [_list_header_encodings(len(items), (0x80, 16), (0xDE, ">H"), (0xDF, ">I"))]
        for key, item in items:
            parts += [*list_token_encodings(key), *list_token_encodings(item)]
        return parts
    if isinstance(value, (list, tuple)):
        parts = [_list_header_encodings(len(value), (0x90, 16), (0xDC, ">H"), (0xDD, ">I"))]
        for item in value:
            parts += list_token_encodings(item)
        return parts
    return [_list_scalar_encodings(value)]


def _list_scalar_encodings(value: Any) -> list[Encoding]:
    if isinstance(value, bool):
        return [lambda: b"\xc3" if value else b"\xc2"]
    if isinstance(value, int):
        return _list_integer_encodings(value)
    if isinstance(value, str):
        data = value.encode()
        headers = _list_header_encodings(len(data), (0xA0, 32), (0xD9, ">B"), (0xDA, ">H"), (0xDB, ">I"))
        return [partial(_encode_with_header, head, data) for head in headers]
    if isinstance(value, bytes):
        headers = _list_header_encodings(len(value), None, (0xC4, ">B"), (0xC5, ">H"), (0xC6, ">I"))
        return [partial(_encode_with_header, head, value) for head in headers]
    raise TypeError(type(value).__name__)


def _encode_with_header(head: Encoding, data: bytes) -> bytes:
    return head() + data


def _pack_tagged_number(tag: int, struct_format: str, number: int) -> bytes:
    return bytes([tag]) + struct.pack(struct_format, number)


def _list_header_encodings(
    length: int, fixed: tuple[int, int] | None, *wide: tuple[int, str]
) -> list[Encoding]:
    encodings: list[Encoding] = []
    if fixed is not None and length < fixed[1]:
        encodings.append(lambda: bytes([fixed[0] | length]))
    for tag, struct_format in wide:
        if length < 1 << (8 * struct.calcsize(struct_format)):
            encodings.append(partial(_pack_tagged_number, tag, struct_format, length))
    return encodings


def _list_integer_encodings(value: int) -> list[Encoding]:
    encodings: list[Encoding] = []
    if -32 <= value < 128:
        encodings.append(lambda: struct.pack("b", value))
    unsigned = [(0xCC, ">B"), (0xCD, ">H"), (0xCE, ">I"), (0xCF, ">Q")]
    signed = [(0xD0, ">b"), (0xD1, ">h"), (0xD2, ">i"), (0xD3, ">q")]
    for tag, struct_format in [*unsigned, *signed] if value >= 0 else signed:
        try:
            data = bytes([tag]) + struct.pack(struct_format, value)
        except struct.error:
            continue
        encodings.append(partial(bytes, data))
    return encodings


def list_noncanonical_variants(value: Any) -> list[tuple[int, int]]:
    """Return a `(token index, encoding index)` pair for each noncanonical way to encode one token of `value`."""
    return [(i, j) for i, part in enumerate(list_token_encodings(value)) for j in range(1, len(part))]


def encode_noncanonical_variant(value: Any, part: int, variant: int) -> bytes:
    parts: Sequence[list[Encoding]] = list_token_encodings(value)
    return b"".join(p[variant if i == part else 0]() for i, p in enumerate(parts))

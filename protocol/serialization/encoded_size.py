"""Checks the depth and size of a MessagePack value from its type and length prefixes, before decoding it.

A one-byte map takes hundreds of bytes of memory once it is decoded, so limiting only the encoded size is not enough.

Spec: docs/spec/encoding.md section 5.
"""

from __future__ import annotations

from typing import Final

from comity.protocol.errors import DecodeError
from comity.protocol.limits import DEPTH_MAX, VALUES_MAX

_PLAIN, _BYTES, _ARRAY, _MAP, _END = range(5)
_SIZE_IN_FIRST_BYTE: Final = -1


def _build_format_table() -> tuple[tuple[int, int, int], ...]:
    """Build a table that maps the first byte of a MessagePack value to instructions for finding the value's size.

    Each entry has three parts:

    - The kind of value, such as a map or an array.
    - The width in bytes of the size field. For a scalar, this is the width of the value itself.
    - The bit mask that extracts the size, for formats that store the size in the first byte.

    The entries for extension types and for the unused byte `0xC1` say to stop scanning, because the decoder rejects
    those values and reads no further.
    """
    table = [(_PLAIN, 0, 0)] * 256
    table[0x80:0x90] = [(_MAP, _SIZE_IN_FIRST_BYTE, 0x0F)] * 16
    table[0x90:0xA0] = [(_ARRAY, _SIZE_IN_FIRST_BYTE, 0x0F)] * 16
    table[0xA0:0xC0] = [(_BYTES, _SIZE_IN_FIRST_BYTE, 0x1F)] * 32
    for first in (0xC1, 0xC7, 0xC8, 0xC9, *range(0xD4, 0xD9)):
        table[first] = (_END, 0, 0)
    for first, kind, width in (
        (0xC4, _BYTES, 1), (0xC5, _BYTES, 2), (0xC6, _BYTES, 4), (0xCA, _PLAIN, 4), (0xCB, _PLAIN, 8),
        (0xCC, _PLAIN, 1), (0xCD, _PLAIN, 2), (0xCE, _PLAIN, 4), (0xCF, _PLAIN, 8), (0xD0, _PLAIN, 1),
        (0xD1, _PLAIN, 2), (0xD2, _PLAIN, 4), (0xD3, _PLAIN, 8), (0xD9, _BYTES, 1), (0xDA, _BYTES, 2),
        (0xDB, _BYTES, 4), (0xDC, _ARRAY, 2), (0xDD, _ARRAY, 4), (0xDE, _MAP, 2), (0xDF, _MAP, 4),
    ):  # fmt: skip
        table[first] = (kind, width, 0)
    return tuple(table)


_FORMAT_TABLE: Final = _build_format_table()


def check_encoded_limits(data: bytes, array_max: int) -> None:
    """Check the nesting depth and element counts of an encoded MessagePack value without decoding it.

    Any other problem with the data is left for the codec to detect.

    Raises:
        `DecodeError`: if the value is nested deeper than `DEPTH_MAX`, contains more than `VALUES_MAX` values, or has an
            array that is longer than `array_max`.
    """
    position = 0
    values = 0
    end = len(data)
    # The number of values that remain in each enclosing array or map, with the innermost last.
    remaining_stack: list[int] = []
    remaining = 1
    while True:
        while not remaining:
            if not remaining_stack:
                return
            remaining = remaining_stack.pop()
        if position >= end:
            return
        remaining -= 1
        values += 1
        if values > VALUES_MAX:
            raise DecodeError(f"too many values (the limit is {VALUES_MAX})")
        first_byte = data[position]
        kind, width, mask = _FORMAT_TABLE[first_byte]
        position += 1
        if kind == _PLAIN:
            position += width
            continue
        if width == _SIZE_IN_FIRST_BYTE:
            size = first_byte & mask
        else:
            size = int.from_bytes(data[position : position + width], "big")
            position += width
        if kind == _BYTES:
            position += size
            continue
        if kind == _END:
            return
        if kind == _ARRAY and size > array_max:
            raise DecodeError(f"an array has {size} values, but the limit is {array_max}")
        remaining_stack.append(remaining)
        remaining = size if kind == _ARRAY else 2 * size
        if len(remaining_stack) > DEPTH_MAX:
            raise DecodeError(f"nested more than {DEPTH_MAX} levels deep")

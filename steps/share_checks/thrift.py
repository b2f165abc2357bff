"""Decodes Thrift's compact protocol, in which Parquet stores its footer, page headers, and indexes.

Arrow reads these structures too, but doesn't report where most of them are, or where they end.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

Struct: TypeAlias = dict[int, Any]
"""A structure's values by field number. Parquet's definitions are in `parquet.thrift`, in apache/parquet-format."""

_TRUE: Final = 1
_FALSE: Final = 2
_BYTE: Final = 3
_INTEGERS: Final = (4, 5, 6)
_DOUBLE: Final = 7
_BINARY: Final = 8
_LIST: Final = 9
_STRUCT: Final = 12
_LONG_LIST: Final = 15
"""In place of a list's length, this means that the length follows as a separate number."""


def decode_struct(data: bytes) -> tuple[Struct, int]:
    """Return the structure at the start of `data`, and its length in bytes.

    Raises:
        `IndexError`: if the data ends before the structure does.
        `ValueError`: if the data isn't a structure that Parquet could contain.
    """
    decoder = _Decoder(data)
    return decoder.read_struct(), decoder.position


class _Decoder:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self.position = 0

    def read_struct(self) -> Struct:
        fields: Struct = {}
        number = 0
        while header := self._read_byte():
            delta, kind = divmod(header, 16)
            number = number + delta if delta else self._read_integer()
            if number in fields:
                raise ValueError("repeated field")
            # A Boolean field has its value in its header.
            fields[number] = kind == _TRUE if kind in (_TRUE, _FALSE) else self._read_value(kind)
        return fields

    def _read_value(self, kind: int) -> Any:
        if kind in _INTEGERS:
            return self._read_integer()
        if kind == _STRUCT:
            return self.read_struct()
        if kind in (_BINARY, _DOUBLE):
            return self._read_bytes(self._read_unsigned() if kind == _BINARY else 8)
        if kind in (_TRUE, _FALSE, _BYTE):
            return self._read_byte()
        if kind != _LIST:
            raise ValueError("unsupported type")
        length, item_kind = divmod(self._read_byte(), 16)
        if length == _LONG_LIST:
            length = self._read_unsigned()
        return [self._read_value(item_kind) for _ in range(length)]

    def _read_byte(self) -> int:
        self.position += 1
        return self._data[self.position - 1]

    def _read_bytes(self, length: int) -> bytes:
        self.position += length
        if self.position > len(self._data):
            raise IndexError("truncated value")
        return self._data[self.position - length : self.position]

    def _read_unsigned(self) -> int:
        value = 0
        for shift in range(0, 64, 7):
            byte = self._read_byte()
            value |= (byte & 0x7F) << shift
            if not byte & 0x80:
                return value
        raise ValueError("integer too long")

    def _read_integer(self) -> int:
        zigzag = self._read_unsigned()
        return (zigzag >> 1) ^ -(zigzag & 1)

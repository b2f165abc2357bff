"""Many rows of text as one array of bytes, and the pieces in it that may be contact data.

NumPy compares all bytes with a sign fifty times as fast as a regular expression reads them.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from comity.steps.tables.arrow import pa, pc

_MARGIN: Final = 32
"""Line breaks before and after the rows, so that each byte has neighbours. The longest look ahead is 20 bytes."""
_IBAN_CHARS_MIN: Final = 15
"""Norway has the shortest IBANs."""
_SPACE: Final = ord(" ")


class TextBytes:
    """Each mask has one truth value for each byte."""

    def __init__(self, rows: Any) -> None:
        lines = pa.LargeListArray.from_arrays([0, len(rows)], rows)
        joined = pc.binary_join(lines, pa.scalar(b"\n", pa.large_binary()))[0].as_py()
        self.data = b"".join((b"\n" * _MARGIN, _unescaped(joined), b"\n" * _MARGIN))
        self.signs: Any = np.frombuffer(self.data, "uint8")
        self.digit = _among(self.signs, "0", "9")
        self.letter = _among(self.signs | _SPACE, "a", "z")
        self.in_word = self.digit | self.letter

    def places(self, *masks: tuple[int, Any]) -> Any:
        """The places at which all masks hold, each at its distance from the place."""
        end = len(self.signs) - _MARGIN
        holds = np.ones(end - _MARGIN, bool)
        for distance, mask in masks:
            holds &= mask[_MARGIN + distance : end + distance]
        return np.flatnonzero(holds) + _MARGIN

    def around_at_signs(self) -> Any:
        """The words with an `@`."""
        places: Any = np.flatnonzero(self.signs == ord("@")) if b"@" in self.data else []
        return self._pieces(places, with_groups=False)

    def around_plus_signs(self) -> Any:
        """The words with a `+` before a number, with the groups that follow."""
        if b"+" not in self.data:
            return self._pieces([], with_groups=True)
        first = _among(self.signs, "1", "9") | (self.signs == ord("("))
        return self._pieces(self.places((0, self.signs == ord("+")), (1, first)), with_groups=True)

    def around_country_codes(self) -> Any:
        """The words that begin with two letters and two digits, with the groups that follow."""
        letter, digit = self.letter, self.digit
        places = self.places((-1, ~self.in_word), (0, letter), (1, letter), (2, digit), (3, digit))
        for distance in range(len("DE00"), _IBAN_CHARS_MIN):
            places = places[self.in_word[places + distance] | (self.signs[places + distance] == _SPACE)]
        return self._pieces(places, with_groups=True)

    def _pieces(self, places: Any, *, with_groups: bool) -> Any:
        """The words at some places, in Arrow. With groups, a space within eight bytes after a digit ends no word."""
        if not len(places):
            return pa.array([], pa.large_binary())
        is_end = (self.signs <= _SPACE) | (self.signs == ord('"'))
        if with_groups:
            is_near = self.digit.copy()
            for distance in (1, 2, 4):
                is_near[distance:] = is_near[distance:] | is_near[:-distance]
            is_end &= ~(is_near & (self.signs == _SPACE))
        ends: Any = np.flatnonzero(is_end)
        after: Any = ends.searchsorted(places)
        after = after[np.diff(after, prepend=0) > 0]
        bounds = np.column_stack([ends[after - 1] + 1, ends[after]]).astype("int64").ravel()
        buffers = [None, pa.py_buffer(bounds), pa.py_buffer(self.data)]
        with_gaps = pa.Array.from_buffers(pa.large_binary(), len(bounds) - 1, buffers)
        return with_gaps.take(np.arange(0, len(bounds), 2))


def _among(signs: Any, first: str, last: str) -> Any:
    return signs - np.uint8(ord(first)) <= ord(last) - ord(first)


def _unescaped(data: bytes) -> bytes:
    """Text without the escapes of JSON, the `%40` of URLs, and no-break spaces. Most texts have none of them."""
    if b"\\" in data:
        # JSON within JSON has doubled its backslashes, once or twice.
        data = data.replace(b"\\\\", b"\\").replace(b"\\\\", b"\\")
        data = data.replace(b"\\n", b"\n").replace(b"\\r", b"\n").replace(b"\\t", b"\n")
        if b"\\u" in data:
            escaped = data.decode(errors="replace").encode("raw_unicode_escape")
            data = escaped.decode("raw_unicode_escape", "replace").encode(errors="replace")
    if b"%" in data:
        data = data.replace(b"%40", b"@")
    return data.replace(b"\xc2\xa0", b" ") if b"\xa0" in data else data
